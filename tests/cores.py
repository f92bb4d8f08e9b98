#!/usr/bin/env python3
"""Checks that no core does more than twice its share, for every load of the load generator.

Each load starts on an empty member, so all its connections and keys are on one core at first. `--min-shards` makes it use all
cores, also if no CPU is free. A core's work is its thread's CPU time, which also works with more cores than CPUs. A load that
takes less than 0.75 CPUs in total may be too light to divide, so that passes too, with a remark.
"""

import argparse
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

from harness import ROOT, Cluster, Process, print_log_tails

SATURATING = "--clients 1000 --conns 60"
RATE = "--rate 100000"
LOADS = {
    "put": SATURATING, "range": SATURATING, "txn-cas": SATURATING, "delete": SATURATING, "lease-keepalive": SATURATING,
    "mix": f"{SATURATING} --mix put=30,range=50,lease-keepalive=20", "fill": f"{SATURATING} --keys 20000000 --val-size 32 --fill-txn 1",
    "watch": "--watchers 2000 --streams 60 --conns 60 --clients 16",
    "k8s-nodes": f"{RATE} --conns 60 --key-prefix /registry/leases/kube-node-lease/ --key-size 40",
    "k8s-cluster": f"{RATE} --keys 20000 --val-size 256 --watchers 20",
    "config-watch": "--rate 2000 --conns 60 --key-prefix config/ --key-size 16",
    "locks": f"{SATURATING} --key-prefix locks/ --key-size 16",
    **{f"ycsb-{letter}": SATURATING for letter in "abcdef"},
}  # fmt: skip
# The balancer needs two seconds of load, and then moves some ranges.
SETTLING_S, TIMEOUT_S = 3, 30
BUSY_CPUS = 0.75


def core_seconds(pid, cores):
    """The CPU time of each core. Threads that a core starts inherit its name, but have higher IDs."""
    found = {}
    for task in sorted(pathlib.Path(f"/proc/{pid}/task").iterdir(), key=lambda task: int(task.name)):
        try:
            found.setdefault((task / "comm").read_text().strip(), int((task / "schedstat").read_text().split()[0]) / 1e9)
        except OSError:
            # The thread has exited.
            continue
    return [found[f"core-{core}"] for core in range(cores)]


def check(load, options):
    """Returns whether some second after the first ones meets the rule."""
    member = Cluster(load, f"{options.directory}/cored", 1, cores=options.cores, min_shards=options.cores)
    target = f"--keep --key-prefix= --endpoints http://127.0.0.1:{member.clients[0]} --quiet"
    if load in ("range", "delete") or load.startswith("ycsb-"):
        subprocess.run([f"{options.directory}/cored-loadgen", "fill", "--val-size=32", *target.split()], stdout=subprocess.DEVNULL, check=True)
    flags = f"{load} {target} {LOADS[load]}"
    flags += "" if load == "fill" else " --warmup 0s --duration 1h"
    loadgen = Process([f"{options.directory}/cored-loadgen", *flags.split()], f"{load}-loadgen.log")
    try:
        time.sleep(SETTLING_S)
        for second in range(SETTLING_S + 1, TIMEOUT_S):
            before = core_seconds(member.processes[0].pid, options.cores)
            time.sleep(1)
            spent = [now - then for now, then in zip(core_seconds(member.processes[0].pid, options.cores), before)]
            assert loadgen.poll() is None, f"{load}: the load generator has exited"
            shares = max(spent) * options.cores / sum(spent)
            # A light load must last, so that a pause of the machine does not pass.
            is_light = sum(spent) < BUSY_CPUS and second > TIMEOUT_S / 3
            if shares <= 2 or is_light:
                break
        print(f"{load:<16} after {second:2} s, the busiest core does {shares:.1f} times its share of {sum(spent):.2f} CPUs"
              + ", which is too light a load" * (shares > 2 and is_light), flush=True)  # fmt: skip
        return shares <= 2 or is_light
    finally:
        loadgen.kill_and_wait()
        member.kill()


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=os.path.abspath, help="with cored and cored-loadgen")
    parser.add_argument("loads", nargs="*", default=LOADS)
    parser.add_argument("--cores", type=int, default=4)
    options = parser.parse_args()
    usage = subprocess.check_output([f"{options.directory}/cored-loadgen", "--help"], text=True)
    listed = re.findall(r"^ +- ([\w-]+): ", usage.partition("Options:")[0], re.MULTILINE)
    assert sorted(listed) == sorted(LOADS), f"the load generator has these loads: {listed}"
    os.makedirs(ROOT / "target", exist_ok=True)
    failed = []
    for load in options.loads:
        with tempfile.TemporaryDirectory(prefix="cores.", dir=ROOT / "target") as directory:
            os.chdir(directory)
            if not check(load, options):
                print_log_tails()
                failed.append(load)
    sys.exit(f"one core does too much: {failed}" if failed else 0)


if __name__ == "__main__":
    main()
