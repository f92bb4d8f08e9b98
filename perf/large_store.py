#!/usr/bin/env python3
"""Measures a store that is five times as large as the member's memory: 10 million values of 2 KiB in a cgroup of 4 GiB.

One member is filled, updated, read, killed and restarted, compacted and backed up, all within that limit. Then a learner
joins a member with a quarter of the keys, under writes. Needs root, for the cgroup and to drop the page cache, and three
times the store's size on disk. The report is rewritten after each part.
"""

import concurrent.futures
import contextlib
import os
import pathlib
import re
import subprocess
import sys
import time

import bench
from bench import Servers, goal, number, ratio, table
from harness import Process, b64, call, free_ports, member_flags, memory_cgroup, until, url
from measure import status_mib
from soak import disk_mib

VALUE_BYTES, LEASES, QUOTA_BYTES = 2048, 1000, 256 << 30
ROWS = {
    "keys": "Keys", "fill": "Fill (keys per second)", "updates": "Uniform updates, 256 clients (per second)",
    "amplification": "Bytes written per byte changed, during those", "update_p99": "5,000 updates per second: p99 (ms)",
    "reads": "Uniform reads, 64 clients (per second)", "cold_p99": "3,000 uniform reads per second: p99 (ms)",
    "cached_p99": "A cached key: p99 (ms)", "beside_p99": "The same beside those 3,000 reads", "elections": "Elections",
    "start": "Start after `kill -9`, with a cold page cache (s)", "compaction": "Compaction (s)", "backup": "Backup (s)",
    "anon": "Anonymous memory (MiB)", "index": "Index (MiB)", "cache": "Value cache (MiB)", "disk": "Disk (MiB)",
}  # fmt: skip


class Limited(Servers):
    """A single member that runs behind the command `wrapper`."""

    def __init__(self, name, binary, loadgen, wrapper):
        self.wrapper = wrapper
        super().__init__(name, binary, 1, loadgen, quota_backend_bytes=QUOTA_BYTES, log_level="info")

    def command(self, index):
        return [*self.wrapper, self.binary]

    def revision(self):
        response = call(self.clients[0], "/v3/kv/range", {"key": b64("x")})
        return response and response["header"]["revision"]

    def written_bytes(self):
        return int(re.search(r"^write_bytes: (\d+)", pathlib.Path(f"/proc/{self.processes[0].pid}/io").read_text(), re.M)[1])

    def run(self, flags):
        """Returns the rate and the p99 in milliseconds."""
        (result,) = self.load(0, flags)["kinds"].values()
        print(f"{self.name}: {flags}: {result['per_s']:,.0f} per second, p99 {result['response_ms']['p99']} ms", flush=True)
        return result["per_s"], result["response_ms"]["p99"]


def seconds(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began


def drop_caches():
    os.sync()
    pathlib.Path("/proc/sys/vm/drop_caches").write_text("3")


def serve(member, keys, window_s, found):
    """Fills the member and runs the loads."""
    shape = f"--keys {keys} --val-size {VALUE_BYTES}"
    window = f"--duration {window_s}s"
    found["keys"], found["fill"] = keys, keys / seconds(lambda: member.load(0, f"fill {shape} --clients 4"))
    for index in range(LEASES):
        lease = member.post("lease/grant", {"TTL": 36000})["ID"]
        member.post("kv/put", {"key": b64(f"{index * keys // LEASES:08}/leased"), "lease": lease})
    term = member.post("maintenance/status", {})["raftTerm"]
    written, revision = member.written_bytes(), int(member.revision())
    found["updates"], _ = member.run(f"put {shape} --clients 256 --duration {3 * window_s}s")
    found["amplification"] = (member.written_bytes() - written) / ((int(member.revision()) - revision) * VALUE_BYTES)
    _, found["update_p99"] = member.run(f"put {shape} --rate 5000 {window}")
    drop_caches()
    found["reads"], _ = member.run(f"range {shape} --clients 64 {window}")
    cached = f"range --keys 1 --rate 500 --conns 4 {window}"
    _, found["cached_p99"] = member.run(cached)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        cold = pool.submit(member.run, f"range {shape} --rate 3000 --seed 7 {window}")
        found["beside_p99"], found["cold_p99"] = member.run(cached)[1], cold.result()[1]
    found["elections"] = int(member.post("maintenance/status", {})["raftTerm"]) - int(term)
    metrics = member.metrics(0)
    found |= {name: ratio(metrics.get(f"cored_{metric}_bytes"), 2**20) for name, metric in [("index", "index"), ("cache", "value_cache")]}
    found["anon"], found["disk"] = status_mib(member.processes[0].pid)["anon_mib"], disk_mib(f"{member.name}-0.data")


def maintain(member, save, found):
    """Restarts the member, compacts it, and backs it up with the command `save`."""

    def start():
        member.processes[0] = member.start(0)
        until("a linearizable read", member.revision, timeout_s=1800, interval_s=0.01)

    member.kill()
    drop_caches()
    found["start"] = seconds(start)
    assert len(member.post("lease/leases", {})["leases"]) == LEASES
    compaction = {"revision": member.revision(), "physical": True}
    found["compaction"] = seconds(lambda: until("a compaction", lambda: call(member.clients[0], "/v3/kv/compaction", compaction, 1800)))
    found["backup"] = seconds(lambda: subprocess.run([*save, "backup", f"--endpoints={url(member.clients[0])}"], check=True))
    os.remove("backup")


def join(options, keys):
    """Returns the seconds until a learner can be promoted, and those of a durable copy of the leader's files."""
    shape = f"--keys {keys} --val-size {VALUE_BYTES}"
    with Servers("leader", options.cored, 1, options.loadgen, quota_backend_bytes=QUOTA_BYTES, log_level="info") as leader:
        leader.load(0, f"fill {shape} --clients 4")
        leader.post("maintenance/defragment", {})
        drop_caches()
        copy_s = seconds(lambda: subprocess.run("cp -r --reflink=never leader-0.data/member/checkpoint copy && sync", shell=True, check=True))
        drop_caches()
        client, peer = map(url, free_ports(2))
        member = {"ID": leader.post("cluster/member/add", {"peerURLs": [peer], "isLearner": True})["member"]["ID"]}
        flags = member_flags("new", client, peer, data_dir="new.data", quota_backend_bytes=QUOTA_BYTES,
                             initial_cluster=f"{leader.initial_cluster},new={peer}", initial_cluster_state="existing")  # fmt: skip
        with contextlib.ExitStack() as stack:
            stack.callback(Process(leader.load_command(0, f"put {shape} --rate 2000 --duration 1h"), "writes.log").kill_and_wait)
            stack.callback(Process([options.cored, *flags], "new.log").kill_and_wait)
            return seconds(lambda: until("a promotion", lambda: call(leader.clients[0], "/v3/cluster/member/promote", member), 1800)), copy_s


def text(results, joined, options):
    cored = results["cored"]
    body = (
        f"One member in a memory cgroup of {options.memory_mib:,} MiB, with values of 2 KiB and {LEASES:,} leases. cored's backup "
        "is in its native format. The updates end before cleaning begins, so they write less than in the steady state, "
        "which `large_cluster.py` measures.\n\n"
    ) + table(["cored", "measured", "goal", "met"], [
        goal("Uniform updates per second", cored.get("updates"), "≥", 10000),
        goal("Start (s)", cored.get("start"), "≤", 5),
        goal("Elections", cored.get("elections"), "≤", 0),
        goal("p99 of a cached key beside cold reads / alone", ratio(cored.get("beside_p99"), cored.get("cached_p99")), "≤", 2),
        goal("Time for a new member / a plain copy", joined and ratio(*joined), "≤", 2),
    ]) + "\n" + table(["", *results], [[label, *(number(it.get(row)) for it in results.values())] for row, label in ROWS.items()])  # fmt: skip
    if joined:
        body += (f"\nWith {options.keys // 4:,} keys and 2,000 updates per second, a new member could be promoted after "
                 f"{joined[0]:.1f} s. Copying the files with `cp` and `sync`, without load, took {joined[1]:.1f} s.\n")  # fmt: skip
    if "backup" in cored:
        scale = 100e9 / (cored["keys"] * VALUE_BYTES)
        body += (
            "\n**Projection to 100 GB, not measured.** Index, start and backup grow with the number of keys, and a request "
            f"still needs at most one read per value. The index would take {scale * cored['index']:,.0f} MiB, for which a member needs "
            f"{4 * scale * cored['index'] / 1024:.0f} GiB of memory. A start would take {scale * cored['start']:.0f} s, and a backup "
            f"{scale * cored['backup'] / 60:.0f} minutes.\n"
        )  # fmt: skip
    return body


def main():
    parser = bench.parser(__doc__, "large-store")
    parser.add_argument("--etcd-dir", type=os.path.abspath, help="without it, only cored runs")
    parser.add_argument("--keys", type=int, help="default: 10,000,000")
    parser.add_argument("--etcd-keys", type=int, help="default: the same")
    parser.add_argument("--memory-mib", type=int, default=4096)
    parser.add_argument("--seconds", type=float, help="of each load; default: 20")
    options = parser.parse_args()
    options.keys = options.keys or (20_000 if options.quick else 10_000_000)
    window_s = options.seconds or (1 if options.quick else 20)
    servers = {"cored": (options.cored, options.keys, [f"{options.cored}ctl", "snapshot", "save", "--native"])}
    if options.etcd_dir:
        servers["etcd"] = f"{options.etcd_dir}/etcd", options.etcd_keys or options.keys, [f"{options.etcd_dir}/etcdctl", "snapshot", "save"]
    results, joined, problems = {}, None, []
    with bench.scratch_directory():
        for server, (binary, keys, save) in servers.items():
            found = results[server] = {}
            with bench.noting(problems, server), memory_cgroup(options.memory_mib) as wrapper:
                with Limited(server, binary, options.loadgen, wrapper) as member:
                    serve(member, keys, window_s, found)
                    maintain(member, save, found)
            if server == "cored":
                with bench.noting(problems, "new member"):
                    joined = join(options, options.keys // 4)
            bench.write_report(options, "A store larger than memory", text(results, joined, options), problems)
    sys.exit(bool(problems))


if __name__ == "__main__":
    main()
