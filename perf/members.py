#!/usr/bin/env python3
"""Measures adding a member and the cross-member hash check, on three members with 100,000 and with a million keys.

Usage: perf/members.py [--cored PATH] [--loadgen PATH] [--rounds N] [--report FILE]

- the time from starting a learner until it can be promoted;
- the busiest member's CPU time for one hash check after a compaction, and its share of a core under continuous
  compactions: between checks the leader waits a minute, or 100 times the duration of the last check.
"""

import argparse
import os
import statistics
import subprocess
import sys
import tempfile
import time

from measure import process_seconds

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../tests"))
from harness import ROOT, Cluster, Process, call, free_ports, member_flags, until, url

KEYS = [100_000, 1_000_000]
CHECKED = "successfully checked hash on whole cluster"
PAUSE_MIN_S, PAUSES = 60, 100


def retry(request):
    """Returns the first successful response. A membership change is rejected for a few seconds after the previous one."""
    return until("a response", request, timeout_s=120, interval_s=0.01)


def join_s(cluster):
    leader, (client, peer) = cluster.clients[cluster.leader()], map(url, free_ports(2))
    added = retry(lambda: call(leader, "/v3/cluster/member/add", {"peerURLs": [peer], "isLearner": True}, 5))
    member = {"ID": added["member"]["ID"]}
    flags = member_flags("new", client, peer, data_dir=f"{member['ID']}.data",
                         initial_cluster=f"{cluster.initial_cluster},new={peer}", initial_cluster_state="existing")
    started = time.monotonic()
    process = Process([cluster.binary, *flags], "new.log")
    try:
        retry(lambda: call(leader, "/v3/cluster/member/promote", member, 5))
        took_s = time.monotonic() - started
        retry(lambda: call(leader, "/v3/cluster/member/remove", member, 5))
        return took_s
    finally:
        process.kill_and_wait()


def hash_check(cluster):
    """Returns the CPU time and the duration of one hash check in seconds, including the compaction."""
    leader = cluster.leader()
    revision = call(cluster.clients[leader], "/v3/kv/put", {"key": "YQ=="}, 5)["header"]["revision"]
    before, started = [process_seconds(process.pid) for process in cluster.processes], time.monotonic()
    call(cluster.clients[leader], "/v3/kv/compaction", {"revision": revision}, 5)
    with open(f"{cluster.name}-{leader}.log") as log:
        retry(lambda: CHECKED in log.read() or time.sleep(0.1))
    return max(process_seconds(process.pid) - it for process, it in zip(cluster.processes, before)), time.monotonic() - started


def measure(keys, options):
    cluster = Cluster(f"keys-{keys}", options.cored, log_level="info", compact_hash_check_time="200ms")
    try:
        fill = ["fill", f"--endpoints=127.0.0.1:{cluster.clients[cluster.leader()]}", f"--keys={keys}", "--val-size=256"]
        subprocess.run([options.loadgen, *fill, "--quiet"], stdout=subprocess.DEVNULL, check=True)
        joins = [join_s(cluster) for _ in range(options.rounds)]
        compared_s, took_s = hash_check(cluster)
    finally:
        cluster.kill()
    return (f"| {keys:,} | {statistics.median(joins):.2f} | {max(joins):.2f} | {1000 * compared_s:.0f} "
            f"| {100 * compared_s / max(PAUSE_MIN_S, PAUSES * took_s):.2f} |\n")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cored", type=os.path.abspath, default=f"{ROOT}/target/release/cored")
    parser.add_argument("--loadgen", type=os.path.abspath, default=f"{ROOT}/target/release/cored-loadgen")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--report", type=os.path.abspath,
                        default=f"{ROOT}/perf/reports/{time.strftime('%Y-%m-%d-%H%M')}-members.md")
    options = parser.parse_args()
    os.makedirs(f"{ROOT}/target/perf", exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="members.", dir=f"{ROOT}/target/perf") as directory:
        os.chdir(directory)
        rows = [measure(keys, options) for keys in KEYS]
    with open(options.report, "w") as file:
        file.write(
            f"# Adding a member, and the hash check, {time.strftime('%Y-%m-%d')}\n\n"
            f"- {os.cpu_count()} CPUs for all members, Linux {os.uname().release}\n"
            f"- `perf/members.py --rounds {options.rounds}`; values of 256 bytes, no other clients\n\n"
            "| keys | until promoted (s), median | longest | CPU per hash check (ms) | at most (% of a core) |\n"
            "|---:|---:|---:|---:|---:|\n" + "".join(rows))
    print(f"written: {options.report}")


if __name__ == "__main__":
    main()
