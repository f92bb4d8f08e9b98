#!/usr/bin/env python3
"""Measures how much one member of etcd and of cored holds in the same memory, and how soon it starts after a crash.

In a memory cgroup, each server is filled without compaction until it is killed, is full or times out. cored is stopped
earlier, once it holds three times as much as etcd. Needs root.
"""

import os
import statistics
import subprocess

import bench
from bench import Servers, goal, number, ratio, table
from cluster import SATURATED, restart_ms, rss_mib
from harness import b64, call, memory_cgroup

VALUE_BYTES = 60
TXN_PUTS = 125
ENOUGH = 3
STARTS = 3


class LimitedServer(Servers):
    """One member in a cgroup, with etcd's default quota."""

    def __init__(self, name, binary, loadgen, wrapper):
        self.wrapper = wrapper
        super().__init__(name, binary, 1, loadgen, quota_backend_bytes=2 << 30)

    def command(self, index):
        return [*self.wrapper, self.binary]

    def put_all(self, keys, **fields):
        """Puts the keys in one transaction, and returns whether that succeeded."""
        value = b64(os.urandom(VALUE_BYTES))
        puts = [{"request_put": {"key": b64(key), "value": value, **fields}} for key in keys]
        return call(self.clients[0], "/v3/kv/txn", {"success": puts}, timeout=60) is not None


# Each load adds a batch to the `held` versions. It returns the batch's size, or 0 if the server has failed.


def one_key(server, held):
    puts = 50_000
    flags = f"put --keys 1 --val-size {VALUE_BYTES} --clients 200 --requests {puts}"
    done = subprocess.run(server.load_command(0, flags), capture_output=True)
    return puts if done.returncode == 0 else 0


def many_keys(server, held):
    return TXN_PUTS * server.put_all(f"/config/{(held + it) % 10_000:05}" for it in range(TXN_PUTS))


def leased_keys(server, held):
    lease = call(server.clients[0], "/v3/lease/grant", {"TTL": 36_000}, timeout=60)
    if lease is None:
        return 0
    return TXN_PUTS * server.put_all((f"/events/{held + it:016}" for it in range(TXN_PUTS)), lease=lease["ID"])


LOADS = {"Versions of one key": one_key, "Versions of 10,000 keys": many_keys, "Keys with leases": leased_keys}


def fill(server, load, enough):
    """Returns the number of versions that the server has accepted, and how the load ended."""
    held = 0
    while held < enough:
        if added := load(server, held):
            held += added
            continue
        try:
            server.processes[0].wait(5)
        except subprocess.TimeoutExpired:
            alarms = call(server.clients[0], "/v3/maintenance/alarm", {}, timeout=5) or {}
            return held, "full" if alarms.get("alarms") else "times out"
        return held, "killed"
    return held, "still serves"


def capacity(options, binaries, load):
    """Returns {server: (versions, how the load ended)}."""
    found, enough = {}, 100_000 if options.quick else float("inf")
    for name, binary in binaries.items():
        with memory_cgroup(options.memory_mib) as wrapper, LimitedServer(name, binary, options.loadgen, wrapper) as server:
            found[name] = fill(server, load, enough)
        print(load.__name__, name, *found[name], flush=True)
        enough = min(enough, ENOUGH * found[name][0])
    return found


def resident_mib(options, name, binary):
    puts = 5000 if options.quick else 300_000
    with Servers(name, binary, 1, options.loadgen) as servers:
        servers.load(0, f"put {SATURATED} --keys {puts // 3} --requests {puts}")
        return rss_mib(servers)


def start_ms(options, name, binary):
    """The median for stores of 1.0, 1.1 and 1.2 million keys, because the time depends on the last checkpoint's age."""
    times_ms = []
    for tenths in range(10, 10 + STARTS):
        with Servers(name, binary, 1, options.loadgen) as servers:
            servers.load(0, f"fill --keys {tenths * (1000 if options.quick else 100_000)} --clients 16")
            times_ms.append(restart_ms(servers, 0))
    print("start", name, *map(number, times_ms), flush=True)
    return statistics.median(times_ms)


def main():
    parser = bench.parser(__doc__, "memory")
    parser.add_argument("--etcd-dir", type=os.path.abspath, required=True)
    parser.add_argument("--memory-mib", type=int, default=256)
    parser.add_argument("--baseline", type=os.path.abspath, help="an earlier cored, with which to compare the start")
    options = parser.parse_args()
    binaries = {"etcd": f"{options.etcd_dir}/etcd", "cored": options.cored}
    starting = {"cored": options.cored} | ({"baseline": options.baseline} if options.baseline else {})
    with bench.scratch_directory():
        held = {label: capacity(options, binaries, load) for label, load in LOADS.items()}
        resident = {name: resident_mib(options, name, binary) for name, binary in binaries.items()}
        started = {name: start_ms(options, name, binary) for name, binary in starting.items()}
    body = (
        f"One member in a cgroup of {options.memory_mib} MiB, with values of {VALUE_BYTES} bytes, a quota of 2 GiB and no "
        f"compaction. {TXN_PUTS} keys share a lease.\n\n"
    )
    body += table(["held", *binaries], [
        [label, *(f"{versions:,}, {end}" for versions, end in found.values())] for label, found in held.items()
    ])  # fmt: skip
    body += "\nWithout a limit, and with values of 256 bytes:\n\n" + table(["", "server", "measured"], [
        *(["Resident after 300,000 puts (MiB)", name, number(mib)] for name, mib in resident.items()),
        *(["Start after `kill -9`, a million keys just written (ms)", name, number(ms)] for name, ms in started.items()),
    ])  # fmt: skip
    body += "\n" + table(["cored", "measured", "goal", "met"], [
        *(goal(f"{label} / etcd's", ratio(it["cored"][0], it["etcd"][0]), "≥", 2) for label, it in held.items()),
        goal("Resident memory / etcd's", ratio(resident["cored"], resident["etcd"]), "≤", 1),
        goal("Start / the baseline's", ratio(started["cored"], started.get("baseline")), "≤", 0.5),
    ])  # fmt: skip
    bench.write_report(options, "What a member holds in its memory", body, [])


if __name__ == "__main__":
    main()
