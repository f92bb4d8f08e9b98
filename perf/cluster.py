#!/usr/bin/env python3
"""Three members of etcd and three of cored on one machine and disk, under the same loads in turn.

Usage: perf/cluster.py --etcd-dir DIR [--cored PATH] [--loadgen PATH] [--rounds N] [--seconds N] [--kills N] [--report FILE]

- puts by 1,000 clients and by one, linearizable ranges through all members: CPU of all three members by operation, rate
  and latency;
- the longest gap between acknowledged puts of four writers with a one-second deadline, when the leader is killed, shut down
  or frozen. A frozen leader (SIGSTOP) closes no connections, so to its peers it looks like a lost machine;
- the CPU that a cluster uses when nobody asks it anything.

Ratios are taken within a round, where all rows follow each other within seconds, and then the median.
"""

import argparse
import base64
import http.client
import json
import os
import random
import shutil
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time

from measure import status_mib
from report import commit

ROOT = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
MEMBERS = 3
WRITERS = 4
IDLE_S = 5


def free_ports(count):
    """Below the ports that the kernel gives to outgoing connections."""
    sockets = []
    while len(sockets) < count:
        try:
            sockets.append(socket.create_server(("127.0.0.1", random.randrange(10000, 30000))))
        except OSError:
            pass
    ports = [one.getsockname()[1] for one in sockets]
    for one in sockets:
        one.close()
    return ports


def call(port, path, body, timeout=1):
    """The answer of the JSON gateway, or None."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    try:
        connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
        answer = connection.getresponse()
        return json.loads(answer.read()) if answer.status == 200 else None
    except (OSError, http.client.HTTPException, ValueError):
        return None
    finally:
        connection.close()


def cpu_s(process):
    with open(f"/proc/{process.pid}/stat") as file:
        fields = file.read().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class Cluster:
    def __init__(self, name, program, **more):
        self.name, self.program, self.more = name, program, more
        self.clients, self.peers = free_ports(MEMBERS), free_ports(MEMBERS)
        self.processes = [self.start(at) for at in range(MEMBERS)]
        self.leader()

    def command(self, at):
        return [self.program]

    def start(self, at):
        client, peer = (f"http://127.0.0.1:{ports[at]}" for ports in (self.clients, self.peers))
        members = ",".join(f"m{other}=http://127.0.0.1:{port}" for other, port in enumerate(self.peers))
        flags = {
            "name": f"m{at}", "data-dir": f"{self.name}-{at}.data", "listen-client-urls": client,
            "advertise-client-urls": client, "listen-peer-urls": peer, "initial-advertise-peer-urls": peer,
            "initial-cluster": members, "quota-backend-bytes": 8 << 30, "log-level": "warn", **self.more,
        }
        with open(f"{self.name}-{at}.log", "a") as log:
            command = self.command(at) + [f"--{flag}={value}" for flag, value in flags.items()]
            return subprocess.Popen(command, stdout=log, stderr=log)

    def leader(self):
        """Waits until all members name the same leader."""
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            said = [call(port, "/v3/maintenance/status", {}) for port in self.clients]
            if all(said) and len({one.get("leader") for one in said}) == 1 and said[0].get("leader"):
                own = [one["header"]["member_id"] for one in said]
                if said[0]["leader"] in own:
                    return own.index(said[0]["leader"])
            time.sleep(0.02)
        sys.exit(f"{self.name} has no leader:\n" + open(f"{self.name}-0.log").read()[-2000:])

    def cpu_s(self):
        return sum(map(cpu_s, self.processes))

    def load(self, loadgen, kind, ports, *flags):
        urls = ",".join(f"127.0.0.1:{port}" for port in ports)
        pids = [word for process in self.processes for word in ("--server-pid", str(process.pid))]
        command = [loadgen, kind, "--endpoints", urls, "--quiet", "--json", "-", *pids, *flags]
        done = subprocess.run(command, stdout=subprocess.PIPE)
        result = json.loads(done.stdout) if done.returncode in (0, 3) else {"kinds": {kind: {"ok": 0}}}
        row = result["kinds"][kind]
        assert row["ok"] > 0 == row["failed"], f"{self.name}: {done}"
        return {"cpu": result["cpu"]["server_us_per_op"], "rate": row["per_s"], "p50": row["response_ms"]["p50"],
                "p99": row["response_ms"]["p99"]}

    def without(self, how):
        """Signals the leader under write load, restarts it, and returns the longest time without a put in ms."""
        leader, stops, acknowledged = self.leader(), threading.Event(), []

        def write(number):
            port, body = number, {"key": base64.b64encode(b"w%d" % number).decode(), "value": "eA=="}
            connection = None
            while not stops.is_set():
                try:
                    if connection is None:
                        address = ("127.0.0.1", self.clients[port % MEMBERS])
                        connection = http.client.HTTPConnection(*address, timeout=1)
                    connection.request("POST", "/v3/kv/put", json.dumps(body))
                    answer = connection.getresponse()
                    answer.read()
                    if answer.status != 200:
                        raise OSError(answer.status)
                    acknowledged.append(time.monotonic())
                except (OSError, http.client.HTTPException):
                    connection, port = None, port + 1

        writers = [threading.Thread(target=write, args=(number,)) for number in range(WRITERS)]
        for writer in writers:
            writer.start()
        time.sleep(1)
        begun = time.monotonic()
        self.processes[leader].send_signal(how)
        time.sleep(5 if how == signal.SIGSTOP else 3)
        stops.set()
        ended = time.monotonic()
        for writer in writers:
            writer.join()
        if how == signal.SIGSTOP:
            self.processes[leader].kill()
        self.processes[leader].wait()
        self.processes[leader] = self.start(leader)
        self.leader()
        # With the end of the window, so that an outage that outlasts it is not overlooked.
        times = sorted(at for at in [*acknowledged, ended] if at > begun - 0.1)
        return 1000 * max(after - before for before, after in zip(times, times[1:]))

    def kill(self):
        for process in self.processes:
            process.kill()
            process.wait()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--etcd-dir", required=True)
    parser.add_argument("--cored", default=f"{ROOT}/target/release/cored")
    parser.add_argument("--loadgen", default=f"{ROOT}/target/release/cored-loadgen")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--report", default=f"{ROOT}/perf/reports/{time.strftime('%Y-%m-%d-%H%M')}-cluster.md")
    given = parser.parse_args()
    loadgen, report = os.path.abspath(given.loadgen), os.path.abspath(given.report)
    programs = {"etcd": os.path.abspath(f"{given.etcd_dir}/etcd"), "cored": os.path.abspath(given.cored)}
    os.makedirs(f"{ROOT}/target/perf", exist_ok=True)
    folder = tempfile.mkdtemp(prefix="cluster.", dir=f"{ROOT}/target/perf")
    os.chdir(folder)
    clusters = []
    try:
        for name, program in programs.items():
            clusters.append(Cluster(name, program))
        measured = measure(clusters, loadgen, given)
    finally:
        for cluster in clusters:
            cluster.kill()
        shutil.rmtree(folder)
    with open(report, "w") as file:
        file.write(text(measured, given))
    print(f"written: {report}")


def measure(clusters, loadgen, given):
    """Each row's figures, one a round."""
    window = ["--duration", f"{given.seconds}s", "--warmup", "1s"]
    many = ["--clients", "1000", "--conns", "99", *window]
    measured = {}

    def note(cluster, row, figures):
        print(f"{row:<8} {cluster.name:<6} " + "  ".join(f"{name} {it:,.4g}" for name, it in figures.items()), flush=True)
        for name, figure in figures.items():
            measured.setdefault((cluster.name, row, name), []).append(figure)

    for number in range(given.rounds):
        print(f"-- round {number + 1} of {given.rounds}", flush=True)
        order = clusters if number % 2 else clusters[::-1]
        for cluster in order:
            note(cluster, "put", cluster.load(loadgen, "put", cluster.clients, *many))
            note(cluster, "put", {"rss": max(status_mib(process.pid)["rss_mib"] for process in cluster.processes)})
        for cluster in order:
            leader = [cluster.clients[cluster.leader()]]
            note(cluster, "put-1", cluster.load(loadgen, "put", leader, "--clients", "1", *window))
        for cluster in order:
            note(cluster, "range", cluster.load(loadgen, "range", cluster.clients, *many))
        for cluster in order:
            time.sleep(2)
            before = cluster.cpu_s()
            time.sleep(IDLE_S)
            note(cluster, "idle", {"percent": 100 * (cluster.cpu_s() - before) / IDLE_S / MEMBERS})
    for number in range(given.kills):
        for cluster in clusters if number % 2 else clusters[::-1]:
            note(cluster, "kill", {"ms": cluster.without(signal.SIGKILL)})
            note(cluster, "stop", {"ms": cluster.without(signal.SIGTERM)})
            note(cluster, "freeze", {"ms": cluster.without(signal.SIGSTOP)})
    return measured


def text(measured, given):
    middle = statistics.median

    def ratio(row, name):
        return middle(a / b for a, b in zip(measured["cored", row, name], measured["etcd", row, name]))

    def line(label, row, name, digits):
        values = " | ".join(f"{middle(measured[server, row, name]):,.{digits}f}" for server in ("etcd", "cored"))
        return f"| {label} | {values} | {ratio(row, name):.2f} |\n"

    def goal(label, value, sign, bound):
        met = value <= bound if sign == "≤" else value >= bound
        return f"| {label} | {value:.2f} | {sign} {bound} | {'yes' if met else '**no**'} |\n"

    return (
        f"# Three members: etcd and cored, {time.strftime('%Y-%m-%d')}\n\n"
        f"- {os.cpu_count()} CPUs for the members of both and the load, Linux {os.uname().release}\n"
        f"- cored: commit {commit()}\n"
        f"- `perf/cluster.py --rounds {given.rounds} --seconds {given.seconds} --kills {given.kills}`\n"
        "- keys of 8 bytes, values of 256 bytes; CPU is that of all three members, an operation\n\n"
        "Medians over the rounds; a ratio is cored by etcd within each round, then the median.\n\n"
        "| | measured | goal | met |\n|---|---:|---:|---:|\n"
        + goal("put, 1,000 in flight: CPU, ratio", ratio("put", "cpu"), "≤", 0.3)
        + goal("the same: puts a second, ratio", ratio("put", "rate"), "≥", 3)
        + goal("put, 1 client: p50, ratio", ratio("put-1", "p50"), "≤", 0.5)
        + goal("linearizable range through all members: CPU, ratio", ratio("range", "cpu"), "≤", 0.4)
        + goal("kill -9 of the leader: ms without a put", middle(measured["cored", "kill", "ms"]), "≤", 300)
        + goal("orderly stop of the leader: ms without a put", middle(measured["cored", "stop", "ms"]), "≤", 50)
        + goal("idle: percent of a core, each member", middle(measured["cored", "idle", "percent"]), "≤", 1)
        + "\n| load | etcd | cored | ratio |\n|---|---:|---:|---:|\n"
        + line("put, 1,000 in flight: CPU (µs)", "put", "cpu", 1)
        + line("put, 1,000 in flight: a second", "put", "rate", 0)
        + line("put, 1,000 in flight: p99 (ms)", "put", "p99", 1)
        + line("put, 1,000 in flight: RSS of the largest member (MiB)", "put", "rss", 0)
        + line("put, 1 client: p50 (ms)", "put-1", "p50", 3)
        + line("put, 1 client: p99 (ms)", "put-1", "p99", 3)
        + line("range, 1,000 in flight: CPU (µs)", "range", "cpu", 1)
        + line("range, 1,000 in flight: a second", "range", "rate", 0)
        + line("kill -9 of the leader: ms without a put", "kill", "ms", 0)
        + line("orderly stop of the leader: ms without a put", "stop", "ms", 0)
        + line("frozen leader: ms without a put", "freeze", "ms", 0)
        + line("idle: percent of a core, each member", "idle", "percent", 2)
    )


if __name__ == "__main__":
    main()
