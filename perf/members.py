#!/usr/bin/env python3
"""Three members of cored with 100,000 and with a million keys: a new member, and the comparison of members.

Usage: perf/members.py [--cored PATH] [--loadgen PATH] [--rounds N] [--report FILE]

- the time from the start of a learner until it can be promoted;
- the CPU of the busiest member for one comparison after a compaction, and its share if there are compactions all the
  time: the leader waits a minute, or 100 times as long as the last comparison took.
"""

import argparse
import os
import statistics
import subprocess
import tempfile
import time

from cluster import ROOT, Cluster, call, cpu_s, free_ports

KEYS = [100_000, 1_000_000]
CHECKED = "successfully checked hash on whole cluster"
PAUSE_MIN_S, PAUSES = 60, 100


def until(ask):
    """The first answer. Changes of members are refused for some seconds after the last one."""
    deadline = time.monotonic() + 120
    while not (answer := ask()):
        assert time.monotonic() < deadline, "no answer"
        time.sleep(0.01)
    return answer


def join_s(cluster):
    leader, (client, peer) = cluster.clients[cluster.leader()], (f"http://127.0.0.1:{port}" for port in free_ports(2))
    added = until(lambda: call(leader, "/v3/cluster/member/add", {"peerURLs": [peer], "isLearner": True}, 5))
    member = {"ID": added["member"]["ID"]}
    others = ",".join(f"m{at}=http://127.0.0.1:{port}" for at, port in enumerate(cluster.peers))
    flags = {
        "name": "new", "data-dir": f"{member['ID']}.data", "listen-client-urls": client, "advertise-client-urls": client,
        "listen-peer-urls": peer, "initial-advertise-peer-urls": peer, "initial-cluster": f"{others},new={peer}",
        "initial-cluster-state": "existing",
    }
    began = time.monotonic()
    process = subprocess.Popen([cluster.program, *(f"--{flag}={it}" for flag, it in flags.items())], stderr=subprocess.DEVNULL)
    try:
        until(lambda: call(leader, "/v3/cluster/member/promote", member, 5))
        took_s = time.monotonic() - began
        until(lambda: call(leader, "/v3/cluster/member/remove", member, 5))
        return took_s
    finally:
        process.kill()
        process.wait()


def comparison(cluster):
    """Its CPU and its duration in seconds, with the compaction itself."""
    leader = cluster.leader()
    revision = call(cluster.clients[leader], "/v3/kv/put", {"key": "YQ=="}, 5)["header"]["revision"]
    before, began = [cpu_s(process) for process in cluster.processes], time.monotonic()
    call(cluster.clients[leader], "/v3/kv/compaction", {"revision": revision}, 5)
    with open(f"{cluster.name}-{leader}.log") as log:
        until(lambda: CHECKED in log.read() or time.sleep(0.1))
    return max(cpu_s(process) - it for process, it in zip(cluster.processes, before)), time.monotonic() - began


def measure(keys, given):
    cluster = Cluster(f"keys-{keys}", given.cored, **{"log-level": "info", "compact-hash-check-time": "200ms"})
    try:
        fill = ["fill", f"--endpoints=127.0.0.1:{cluster.clients[cluster.leader()]}", f"--keys={keys}", "--val-size=256"]
        subprocess.run([given.loadgen, *fill, "--quiet"], stdout=subprocess.DEVNULL, check=True)
        joins = [join_s(cluster) for _ in range(given.rounds)]
        compared_s, took_s = comparison(cluster)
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
    given = parser.parse_args()
    os.makedirs(f"{ROOT}/target/perf", exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="members.", dir=f"{ROOT}/target/perf") as folder:
        os.chdir(folder)
        rows = [measure(keys, given) for keys in KEYS]
    with open(given.report, "w") as file:
        file.write(
            f"# A new member, and the comparison of members, {time.strftime('%Y-%m-%d')}\n\n"
            f"- {os.cpu_count()} CPUs for all members, Linux {os.uname().release}\n"
            f"- `perf/members.py --rounds {given.rounds}`; values of 256 bytes, no other clients\n\n"
            "| keys | until promoted (s), median | longest | CPU of a comparison (ms) | at most (% of a core) |\n"
            "|---:|---:|---:|---:|---:|\n" + "".join(rows))
    print(f"written: {given.report}")


if __name__ == "__main__":
    main()
