#!/usr/bin/env python3
"""Measures the cost of TLS: etcd and cored, each with a plain and a TLS port, alternately under the same loads.

Usage: perf/tls.py --etcd-dir DIR [--cored PATH] [--loadgen PATH] [--rounds N] [--seconds N] [--report FILE]

- puts by 1,000 clients on 100 connections, with and without TLS: CPU of the server per operation;
- 1,000 puts per second over TLS, alone and alongside 100 new clients per second, each with a full handshake (RSA, 2,048
  bits) and one request: latency from each put's scheduled time.

Ratios are computed within a round, whose rows follow each other within seconds. The report shows their medians.
"""

import argparse
import json
import os
import shutil
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../tests"))
from harness import ROOT, Process, create_certificates, free_ports, member_flags, url


def handshakes(port, per_second):
    """Connects new clients, one after the other, until this process is killed."""
    context = ssl.create_default_context(cafile="ca.crt")
    due = time.monotonic()
    while True:
        with socket.create_connection(("127.0.0.1", port)) as plain:
            with context.wrap_socket(plain, server_hostname="127.0.0.1") as client:
                client.sendall(b"GET /health HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
                assert client.recv(15) == b"HTTP/1.1 200 OK"
        due += 1 / per_second
        time.sleep(max(0, due - time.monotonic()))


class Server:
    def __init__(self, name, binary):
        self.name = name
        self.plain, self.secure, peer = free_ports(3)
        clients = f"{url(self.plain)},{url(self.secure, 'https')}"
        flags = member_flags("one", clients, url(peer), data_dir=f"{name}.data", cert_file="server.crt", key_file="server.key")
        self.process = Process([binary, *flags], f"{name}.log")
        self.process.wait_ready()

    def put(self, loadgen, secure, *flags):
        endpoint = url(self.secure, "https") if secure else url(self.plain)
        command = [loadgen, "put", "--endpoints", endpoint, "--cacert", "ca.crt", "--quiet", "--json", "-",
                   "--server-pid", str(self.process.pid), *flags]
        done = subprocess.run(command, stdout=subprocess.PIPE)
        # Exit code 3 may also mean that a busy machine did not reach the rate.
        result = json.loads(done.stdout) if done.returncode in (0, 3) else {"kinds": {"put": {"ok": 0}}}
        assert result["kinds"]["put"]["ok"] > 0 == result["kinds"]["put"]["failed"], f"{self.name}: {done}"
        return result


def main():
    if sys.argv[1:2] == ["handshakes"]:
        handshakes(int(sys.argv[2]), 100)
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--etcd-dir", required=True)
    parser.add_argument("--cored", default=f"{ROOT}/target/release/cored")
    parser.add_argument("--loadgen", default=f"{ROOT}/target/release/cored-loadgen")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--report", default=f"{ROOT}/perf/reports/{time.strftime('%Y-%m-%d-%H%M')}-tls.md")
    options = parser.parse_args()
    loadgen, report = os.path.abspath(options.loadgen), os.path.abspath(options.report)
    binaries = {"etcd": os.path.abspath(f"{options.etcd_dir}/etcd"), "cored": os.path.abspath(options.cored)}
    os.makedirs(f"{ROOT}/target/perf", exist_ok=True)
    directory = tempfile.mkdtemp(prefix="tls.", dir=f"{ROOT}/target/perf")
    os.chdir(directory)
    create_certificates(".", ["server"])
    servers = []
    try:
        servers = [Server(name, binary) for name, binary in binaries.items()]
        measured = measure(servers, loadgen, options)
    finally:
        for server in servers:
            server.process.kill()
        shutil.rmtree(directory)
    with open(report, "w") as file:
        file.write(text(measured, options))
    print(f"written: {report}")


def measure(servers, loadgen, options):
    """The results of each row, one value per round."""
    window = ["--duration", f"{options.seconds}s", "--warmup", "1s"]
    many = ["--clients", "1000", "--conns", "100", *window]
    paced = ["--rate", "1000", "--arrivals", "poisson", *window]
    measured = {}
    for number in range(options.rounds):
        print(f"-- round {number + 1} of {options.rounds}", flush=True)
        for server in servers if number % 2 else servers[::-1]:
            for secure in (False, True):
                result = server.put(loadgen, secure, *many)
                measured.setdefault((server.name, "cpu", secure), []).append(result["cpu"]["server_us_per_op"])
                measured.setdefault((server.name, "rate", secure), []).append(result["kinds"]["put"]["per_s"])
            for with_handshakes in (False, True):
                clients = subprocess.Popen([__file__, "handshakes", str(server.secure)]) if with_handshakes else None
                result = server.put(loadgen, True, *paced)
                if clients:
                    assert clients.poll() is None, "the handshake load exited"
                    clients.kill()
                    clients.wait()
                measured.setdefault((server.name, "p99", with_handshakes), []).append(result["kinds"]["put"]["response_ms"]["p99"])
    return measured


def text(measured, options):
    median = statistics.median

    def ratio(above, below):
        return median(a / b for a, b in zip(measured[above], measured[below]))

    def row(name, key, unit):
        values = " | ".join(f"{median(measured[(server, *key)]):,.{unit}f}" for server in ("etcd", "cored"))
        return f"| {name} | {values} | {ratio(('cored', *key), ('etcd', *key)):.2f} |\n"

    def goal(name, value, most):
        return f"| {name} | {value:.2f} | ≤ {most} | {'yes' if value <= most else '**no**'} |\n"

    cpu, p99 = ("cored", "cpu"), ("cored", "p99")
    return (
        f"# TLS: etcd and cored, {time.strftime('%Y-%m-%d')}\n\n"
        f"- {os.cpu_count()} CPUs, Linux {os.uname().release}; load average {os.getloadavg()[1]:.1f} at the end\n"
        f"- {options.rounds} rounds of {options.seconds} s; `perf/tls.py --rounds {options.rounds} --seconds {options.seconds}`\n"
        "- TLS 1.3, AES-GCM, a key of 2,048 bits (RSA); keys of 8 bytes, values of 256 bytes\n\n"
        "Medians over the rounds. A ratio is the median of the ratios within each round.\n\n"
        "| | ratio | goal | met |\n|---|---:|---:|---:|\n"
        + goal("put with TLS, 1,000 in flight: server CPU, cored / etcd", ratio((*cpu, True), ("etcd", "cpu", True)), 0.2)
        + goal("the same, cored with TLS / cored without", ratio((*cpu, True), (*cpu, False)), 1.35)
        + goal("p99 of 1,000 puts per second, with / without 100 new clients per second", ratio((*p99, True), (*p99, False)), 1.2)
        + "\n| load | etcd | cored | ratio |\n|---|---:|---:|---:|\n"
        + row("put, 1,000 in flight, plain: server CPU (µs)", ("cpu", False), 1)
        + row("put, 1,000 in flight, TLS: server CPU (µs)", ("cpu", True), 1)
        + row("put, 1,000 in flight, plain: per second", ("rate", False), 0)
        + row("put, 1,000 in flight, TLS: per second", ("rate", True), 0)
        + row("1,000 puts per second, TLS: p99 from scheduled time (ms)", ("p99", False), 2)
        + row("the same with 100 new clients per second (ms)", ("p99", True), 2)
    )


main()
