#!/usr/bin/env python3
"""Compares three-member clusters of etcd and cored on one machine and disk, alternating between them under the same loads.

Usage: perf/cluster.py --etcd-dir DIR [--cored PATH] [--loadgen PATH] [--rounds N] [--seconds N] [--kills N] [--report FILE]

- puts from 1,000 clients and from one, and linearizable ranges across all members: total CPU per operation, throughput
  and latency;
- the longest gap between acknowledged puts of four writers with a one-second deadline, when the leader is killed, shut down
  or frozen. A frozen leader (SIGSTOP) closes no connections, so to its peers it looks like a lost machine;
- the CPU usage of an idle cluster.

Ratios are computed within a round, whose rows follow each other within seconds. The report shows their medians.
"""

import argparse
import http.client
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time

from measure import process_seconds, status_mib
from report import commit

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../tests"))
from harness import MEMBERS, ROOT, Cluster, b64

WRITERS = 4
IDLE_S = 5


class MeasuredCluster(Cluster):
    def cpu_s(self):
        return sum(process_seconds(process.pid) for process in self.processes)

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

    def failover_ms(self, signal_number):
        """Signals the leader under write load, restarts it, and returns the longest gap between acknowledged puts."""
        leader, stopped, acknowledged = self.leader(), threading.Event(), []

        def write(number):
            port, body = number, {"key": b64(f"w{number}"), "value": "eA=="}
            connection = None
            while not stopped.is_set():
                try:
                    if connection is None:
                        address = ("127.0.0.1", self.clients[port % MEMBERS])
                        connection = http.client.HTTPConnection(*address, timeout=1)
                    connection.request("POST", "/v3/kv/put", json.dumps(body))
                    response = connection.getresponse()
                    response.read()
                    if response.status != 200:
                        raise OSError(response.status)
                    acknowledged.append(time.monotonic())
                except (OSError, http.client.HTTPException):
                    connection, port = None, port + 1

        writers = [threading.Thread(target=write, args=(number,)) for number in range(WRITERS)]
        for writer in writers:
            writer.start()
        time.sleep(1)
        started = time.monotonic()
        self.processes[leader].send_signal(signal_number)
        time.sleep(5 if signal_number == signal.SIGSTOP else 3)
        stopped.set()
        ended = time.monotonic()
        for writer in writers:
            writer.join()
        if signal_number == signal.SIGSTOP:
            self.processes[leader].kill()
        self.processes[leader].wait()
        self.processes[leader] = self.start(leader)
        self.leader()
        # With the end of the window, so that an outage that outlasts it is not overlooked.
        times = sorted(at for at in [*acknowledged, ended] if at > started - 0.1)
        return 1000 * max(after - before for before, after in zip(times, times[1:]))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--etcd-dir", required=True)
    parser.add_argument("--cored", default=f"{ROOT}/target/release/cored")
    parser.add_argument("--loadgen", default=f"{ROOT}/target/release/cored-loadgen")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--report", default=f"{ROOT}/perf/reports/{time.strftime('%Y-%m-%d-%H%M')}-cluster.md")
    options = parser.parse_args()
    loadgen, report = os.path.abspath(options.loadgen), os.path.abspath(options.report)
    binaries = {"etcd": os.path.abspath(f"{options.etcd_dir}/etcd"), "cored": os.path.abspath(options.cored)}
    os.makedirs(f"{ROOT}/target/perf", exist_ok=True)
    directory = tempfile.mkdtemp(prefix="cluster.", dir=f"{ROOT}/target/perf")
    os.chdir(directory)
    clusters = []
    try:
        for name, binary in binaries.items():
            clusters.append(MeasuredCluster(name, binary))
        measured = measure(clusters, loadgen, options)
    finally:
        for cluster in clusters:
            cluster.kill()
        shutil.rmtree(directory)
    with open(report, "w") as file:
        file.write(text(measured, options))
    print(f"written: {report}")


def measure(clusters, loadgen, options):
    """The results of each row, one value per round."""
    window = ["--duration", f"{options.seconds}s", "--warmup", "1s"]
    many = ["--clients", "1000", "--conns", "99", *window]
    measured = {}

    def note(cluster, row, figures):
        print(f"{row:<8} {cluster.name:<6} " + "  ".join(f"{name} {it:,.4g}" for name, it in figures.items()), flush=True)
        for name, figure in figures.items():
            measured.setdefault((cluster.name, row, name), []).append(figure)

    for number in range(options.rounds):
        print(f"-- round {number + 1} of {options.rounds}", flush=True)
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
    for number in range(options.kills):
        for cluster in clusters if number % 2 else clusters[::-1]:
            note(cluster, "kill", {"ms": cluster.failover_ms(signal.SIGKILL)})
            note(cluster, "stop", {"ms": cluster.failover_ms(signal.SIGTERM)})
            note(cluster, "freeze", {"ms": cluster.failover_ms(signal.SIGSTOP)})
    return measured


def text(measured, options):
    median = statistics.median

    def ratio(row, name):
        return median(a / b for a, b in zip(measured["cored", row, name], measured["etcd", row, name]))

    def line(label, row, name, digits):
        values = " | ".join(f"{median(measured[server, row, name]):,.{digits}f}" for server in ("etcd", "cored"))
        return f"| {label} | {values} | {ratio(row, name):.2f} |\n"

    def goal(label, value, sign, bound):
        met = value <= bound if sign == "≤" else value >= bound
        return f"| {label} | {value:.2f} | {sign} {bound} | {'yes' if met else '**no**'} |\n"

    return (
        f"# Three members: etcd and cored, {time.strftime('%Y-%m-%d')}\n\n"
        f"- {os.cpu_count()} CPUs shared by both clusters and the load generator, Linux {os.uname().release}\n"
        f"- cored: commit {commit()}\n"
        f"- `perf/cluster.py --rounds {options.rounds} --seconds {options.seconds} --kills {options.kills}`\n"
        "- keys of 8 bytes, values of 256 bytes; CPU is per operation, summed over all three members\n\n"
        "Medians over the rounds; a ratio is the median of cored / etcd within each round.\n\n"
        "| | measured | goal | met |\n|---|---:|---:|---:|\n"
        + goal("put, 1,000 in flight: CPU, ratio", ratio("put", "cpu"), "≤", 0.3)
        + goal("the same: puts per second, ratio", ratio("put", "rate"), "≥", 3)
        + goal("put, 1 client: p50, ratio", ratio("put-1", "p50"), "≤", 0.5)
        + goal("linearizable range through all members: CPU, ratio", ratio("range", "cpu"), "≤", 0.4)
        + goal("kill -9 of the leader: ms without a put", median(measured["cored", "kill", "ms"]), "≤", 300)
        + goal("orderly stop of the leader: ms without a put", median(measured["cored", "stop", "ms"]), "≤", 50)
        + goal("idle: percent of a core, each member", median(measured["cored", "idle", "percent"]), "≤", 1)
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
