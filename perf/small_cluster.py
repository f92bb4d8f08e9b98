#!/usr/bin/env python3
"""Runs a long mixed load on three members whose store is several times larger than their memory limit.

Usage: perf/small_cluster.py [--cored PATH] [--loadgen PATH] [--minutes N] [--rate N] [--mib N] [--keys N] [--report FILE]

Each member has its own cgroup, so this needs root. The store is filled within that limit. The report has a row for
every five minutes: no request may take more than a second, and memory and disk must stay flat.
"""

import argparse
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time

from measure import status_mib
from report import table
from soak import disk_mib

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../tests"))
from harness import MEMBERS, ROOT, Cluster, memory_cgroup

ROW_MINUTES = 5
VALUE_BYTES = 1000
MIX = "put=35,txn-cas=10,delete=5,range=50"
SAMPLE_S = 2
COLUMNS = ["minute", "requests", "failed", "p50 (ms)", "p99 (ms)", "longest (ms)", "checkpoints",
           "anonymous memory (MiB)", "`wal/` (MiB)", "disk (MiB)"]


class SmallCluster(Cluster):
    def __init__(self, binary, mib):
        self.groups = contextlib.ExitStack()
        self.wrappers = [self.groups.enter_context(memory_cgroup(mib)) for _ in range(MEMBERS)]
        super().__init__("cored", binary, auto_compaction_retention="1m", log_level="info")

    def command(self, at):
        return [*self.wrappers[at], self.binary]

    def sample(self):
        """Memory, WAL size and disk usage in MiB, each the maximum over all members."""
        assert all(process.poll() is None for process in self.processes), "a member exited"
        return (max(status_mib(process.pid)["anon_mib"] for process in self.processes),
                max(disk_mib(f"cored-{at}.data/member/wal") for at in range(MEMBERS)),
                max(disk_mib(f"cored-{at}.data") for at in range(MEMBERS)))

    def checkpoints(self):
        return sum(open(f"cored-{at}.log").read().count("created a checkpoint") for at in range(MEMBERS))

    def kill(self):
        super().kill()
        self.groups.close()


def measure(cluster, options):
    """The rows of the report."""
    urls = ",".join(f"127.0.0.1:{port}" for port in cluster.clients)
    loadgen = [options.loadgen, "--endpoints", urls, "--quiet", "--patience", "60s"]
    store = ["--keys", str(options.keys), "--val-size", str(VALUE_BYTES)]
    subprocess.run([*loadgen, "fill", *store, "--clients", "3"], check=True)
    rows = []
    for minute in range(ROW_MINUTES, options.minutes + 1, ROW_MINUTES):
        loads = {
            "mix": ["--mix", MIX, "--rate", str(options.rate), "--clients", "3000", "--conns", "12", *store],
            "watch": ["--rate", "20", "--watchers", "30", "--keys", "100", "--key-prefix", "w/"],
            "lease-keepalive": ["--rate", "30", "--clients", "100"],
        }
        window = ["--duration", f"{ROW_MINUTES}m", "--warmup", "0s", "--seed", str(minute)]
        running = [subprocess.Popen([*loadgen, load, *flags, *window, "--json", f"{load}.json"], stdout=subprocess.DEVNULL)
                   for load, flags in loads.items()]
        before, samples = cluster.checkpoints(), []
        while any(process.poll() is None for process in running):
            samples.append(cluster.sample())
            time.sleep(SAMPLE_S)
        assert all(process.returncode in (0, 3) for process in running), "a load could not run, or missed an event"
        results = {load: json.load(open(f"{load}.json"))["kinds"] for load in loads}
        kinds = [kind for result in results.values() for name, kind in result.items() if name not in ("all", "event")]
        mixed = results["mix"]["all"]["response_ms"]
        row = [minute, sum(kind["ok"] for kind in kinds), sum(kind["failed"] for kind in kinds), mixed["p50"], mixed["p99"],
               max(kind["response_ms"]["max"] for kind in kinds), cluster.checkpoints() - before, *map(max, zip(*samples))]
        rows.append([f"{it:,.1f}" if it < 10 and it % 1 else f"{it:,.0f}" for it in row])
        print(*(f"{column} {it};" for column, it in zip(COLUMNS, rows[-1])), flush=True)
    return rows


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cored", type=os.path.abspath, default=f"{ROOT}/target/release/cored")
    parser.add_argument("--loadgen", type=os.path.abspath, default=f"{ROOT}/target/release/cored-loadgen")
    parser.add_argument("--minutes", type=int, default=60)
    parser.add_argument("--rate", type=int, default=1000, help="requests per second")
    parser.add_argument("--mib", type=int, default=512, help="memory limit per member")
    parser.add_argument("--keys", type=int, default=2_200_000)
    default = f"{ROOT}/perf/reports/{time.strftime('%Y-%m-%d-%H%M')}-small-cluster.md"
    parser.add_argument("--report", type=os.path.abspath, default=default)
    options = parser.parse_args()
    os.makedirs(f"{ROOT}/target/perf", exist_ok=True)
    directory = tempfile.mkdtemp(prefix="small-cluster.", dir=f"{ROOT}/target/perf")
    os.chdir(directory)
    cluster = SmallCluster(options.cored, options.mib)
    try:
        rows = measure(cluster, options)
    finally:
        cluster.kill()
        for at in range(MEMBERS):
            shutil.copy(f"cored-{at}.log", f"{ROOT}/target/perf/small-cluster-{at}.log")
        shutil.rmtree(directory)
    with open(options.report, "w") as file:
        file.write(
            f"# Three members in {options.mib} MiB each, {time.strftime('%Y-%m-%d')}\n\n"
            f"- {os.cpu_count()} CPUs and one disk for all members and the load, Linux {os.uname().release}\n"
            f"- `perf/small_cluster.py --minutes {options.minutes} --rate {options.rate} --mib {options.mib} --keys {options.keys}`\n"
            f"- values of {VALUE_BYTES} bytes, random keys, {MIX}; watchers, leases, and a compaction each minute\n\n"
            "Latencies are measured from each request's scheduled time. Checkpoints are summed over all members. Memory and disk are the "
            f"highest values of any member.\n\n" + "\n".join(table(COLUMNS, rows))
        )
    print(f"written: {options.report}")


if __name__ == "__main__":
    main()
