"""Measures a store that is seven times as large as the memory: 2 million values of 15 KB in 4 GiB.

One member is filled, and updated until its garbage must be cleaned as fast as it arises. In that steady state, with a
compaction every five seconds, it is updated, read, backed up, killed and restarted. Then a learner joins a member with a
quarter of the keys, in the same state. Needs root, for the cgroup and to drop the page cache, curl, and twice the store's
size on disk. The report is rewritten after each server.
"""

import concurrent.futures
import contextlib
import functools
import os
import subprocess
import time

from common.report import goal, number, ratio, table
from common.servers import Servers
from common.system import disk_mib, drop_caches, memory_mib
from harness import Process, b64, call, free_ports, member_flags, memory_cgroup, until, url

TITLE = "A store larger than memory"
DURATION = "25 minutes for cored"
NEEDS = "root, curl, 60 GB of disk, and optionally etcd"

LEASES = 1000
QUOTA_BYTES = 256 << 30
COMPACTION_INTERVAL_S = 5
# Cleaning begins at 1.5 times the live values.
WARMUP_UPDATES_PER_KEY = 0.6
ROWS = {
    "fill": "Fill (MB/s)", "warmup": "Updates before the measurements, per key",
    "updates": "Uniform updates, 256 clients (per second)", "amplification": "Bytes written per byte changed, during those",
    "garbage": "Garbage in the segments after those (%)", "update_p99": "1,000 updates per second: p99 (ms)",
    "reads": "Uniform reads, 64 clients (per second)", "cold_p99": "1,000 uniform reads per second: p99 (ms)",
    "cached_p99": "A cached key: p99 (ms)", "beside_p99": "The same beside those 1,000 reads", "elections": "Elections",
    "anon": "Anonymous memory (MiB)", "index": "Index (MiB)", "cache": "Value cache (MiB)", "disk": "Disk (MiB)",
    "backup": "Backup beside 200 updates per second (s)", "start": "Start after `kill -9`, with a cold page cache (s)",
}  # fmt: skip


class Member(Servers):
    """A single member that runs behind the command `wrapper`, for `keys` values of `value_bytes`."""

    def __init__(self, name, binary, wrapper, keys, options):
        self.keys = keys
        self.value_bytes = options.value_bytes
        self.shape = f"--keys {keys} --val-size {self.value_bytes}"
        self.timeout_s = options.etcd_timeout if name == "etcd" else 1800
        super().__init__(name, binary, 1, options.loadgen, [wrapper], quota_backend_bytes=QUOTA_BYTES, log_level="info")

    def run(self, flags):
        """Returns the rate and the p99 in milliseconds."""
        (result,) = self.load(0, flags)["kinds"].values()
        print(f"{self.name}: {flags}: {result['per_s']:,.0f} per second, p99 {result['response_ms']['p99']} ms", flush=True)
        return result["per_s"], result["response_ms"]["p99"]

    def fill(self):
        """Returns the rate in MB/s."""
        per_request = max(1, min(100, (1 << 20) // self.value_bytes))
        took_s = seconds(lambda: self.load(0, f"fill {self.shape} --clients 4 --fill-txn {per_request}"))
        return self.keys * self.value_bytes / 1e6 / took_s

    def warm_up(self):
        """Updates until cleaning runs, or until the timeout. Returns the updates per key."""
        first = self.revision()
        deadline = time.monotonic() + self.timeout_s
        with self.updating("--clients 256 --seed 3"):
            while time.monotonic() < deadline and (self.revision() or 0) - first < WARMUP_UPDATES_PER_KEY * self.keys:
                time.sleep(0.5)
        return (until("a revision", self.revision) - first) / self.keys

    @contextlib.contextmanager
    def updating(self, flags):
        load = Process(self.load_command(0, f"put {self.shape} {flags} --duration 10h"), "updates.log")
        try:
            yield
            assert load.poll() is None, f"{self.name}: the load generator has exited"
        finally:
            load.kill_and_wait()


def seconds(work):
    began = time.monotonic()
    work()
    return time.monotonic() - began


def serve(member, window_s, found):
    shape = member.shape
    window = f"--duration {window_s}s"
    term = member.post("maintenance/status", {})["raftTerm"]
    written = member.written_bytes()
    revision = member.revision()
    found["updates"], _ = member.run(f"put {shape} --clients 256 --warmup 0s --duration {3 * window_s}s")
    found["amplification"] = (member.written_bytes() - written) / ((member.revision() - revision) * member.value_bytes)
    metrics = member.metrics(0)
    found["garbage"] = ratio(metrics.get("cored_segment_garbage_bytes"), metrics.get("cored_segment_bytes", 0) / 100)
    _, found["update_p99"] = member.run(f"put {shape} --rate 1000 --seed 5 --duration {2 * window_s}s")
    drop_caches()
    found["reads"], _ = member.run(f"range {shape} --clients 64 {window}")
    cached = f"range --keys 1 --rate 500 --conns 4 {window}"
    _, found["cached_p99"] = member.run(cached)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        cold = pool.submit(member.run, f"range {shape} --rate 1000 --seed 7 {window}")
        found["beside_p99"] = member.run(cached)[1]
        found["cold_p99"] = cold.result()[1]
    found["elections"] = int(member.post("maintenance/status", {})["raftTerm"]) - int(term)
    metrics = member.metrics(0)
    found |= {name: ratio(metrics.get(f"cored_{metric}_bytes"), 2**20) for name, metric in [("index", "index"), ("cache", "value_cache")]}
    found["anon"] = memory_mib(member.processes[0].pid)["anon_mib"]
    found["disk"] = disk_mib(member.data_dir(0))


def back_up(member):
    """Receives a snapshot in etcd's format, and discards it."""
    command = ["curl", "--silent", "--http2-prior-knowledge", "--header", "content-type: application/grpc", "--data-binary", "@-",
               "--max-time", str(member.timeout_s), "--output", os.devnull, "--dump-header", "-", "--write-out", "%{size_download}",
               f"{url(member.clients[0])}/etcdserverpb.Maintenance/Snapshot"]  # fmt: skip
    output = subprocess.run(command, input=bytes(5), stdout=subprocess.PIPE).stdout.decode()
    assert "grpc-status: 0" in output, f"the backup was stopped after {member.timeout_s} s or failed, at {int(output.split()[-1]) / 1e9:.1f} GB"


def measure(member, window_s, found, report):
    found["fill"] = member.fill()
    for index in range(LEASES):
        lease = member.post("lease/grant", {"TTL": 36000})["ID"]
        member.post("kv/put", {"key": b64(f"{index * member.keys // LEASES:08}/leased"), "lease": lease})
    with member.compacting(COMPACTION_INTERVAL_S):
        found["warmup"] = member.warm_up()
        with report.step(member.name):
            serve(member, window_s, found)
        with report.step(member.name), member.updating("--rate 200 --seed 9"):
            found["backup"] = seconds(lambda: back_up(member))
    member.kill()
    drop_caches()
    found["start"] = member.restart(0, member.timeout_s)
    assert len(member.post("lease/leases", {})["leases"]) == LEASES


def join(options, keys):
    """Returns the seconds until a learner can be promoted, and the size of the files that it has copied, in GB."""
    with contextlib.ExitStack() as stack:
        wrapper, new_wrapper = (stack.enter_context(memory_cgroup(options.memory_mib)) for _ in range(2))
        leader = stack.enter_context(Member("leader", options.cored, wrapper, keys, options))
        leader.fill()
        stack.enter_context(leader.compacting(COMPACTION_INTERVAL_S))
        leader.warm_up()
        drop_caches()
        client, peer = map(url, free_ports(2))
        member = {"ID": leader.post("cluster/member/add", {"peerURLs": [peer], "isLearner": True})["member"]["ID"]}
        flags = member_flags("new", client, peer, data_dir="new.data", quota_backend_bytes=QUOTA_BYTES,
                             initial_cluster=f"{leader.initial_cluster},new={peer}", initial_cluster_state="existing")  # fmt: skip
        stack.enter_context(leader.updating("--rate 1000"))
        stack.callback(subprocess.run, ["rm", "-rf", "new.data"], check=True)
        stack.callback(Process([*new_wrapper, options.cored, *flags], "new.log").kill_and_wait)
        # The response waits until the member votes. A call that timed out could have promoted it, and all later ones would fail.
        promote = functools.partial(call, leader.clients[0], "/v3/cluster/member/promote", member, timeout=600)
        took_s = seconds(lambda: until("a promotion", promote, 1800))
        return took_s, disk_mib("new.data") * 2**20 / 1e9


def text(results, joined, options):
    cored = results["cored"]
    body = (
        f"One member in a memory cgroup of {options.memory_mib:,} MiB, with {options.keys:,} values of {options.value_bytes:,} bytes "
        f"({options.keys * options.value_bytes / 1e9:g} GB), {LEASES:,} leases, and a compaction every {COMPACTION_INTERVAL_S} s. cored "
        f"cleans its segments once a third of them is garbage, which takes half an update per key. The backup is in etcd's "
        f"format, and is discarded. etcd gets {options.etcd_timeout} s each for the first updates, the backup and the start.\n\n"
    ) + table(["cored", "measured", "goal", "met"], [
        goal("Start (s)", cored.get("start"), "≤", 5),
        goal("Elections", cored.get("elections"), "≤", 0),
        goal("p99 of a cached key beside cold reads / alone", ratio(cored.get("beside_p99"), cored.get("cached_p99")), "≤", 2),
    ]) + "\n" + table(["", *results], [[label, *(number(it.get(row)) for it in results.values())] for row, label in ROWS.items()])  # fmt: skip
    if joined:
        body += (f"\nWith {options.keys // 4:,} keys in the same steady state, and 1,000 updates per second, a new cored member "
                 f"could be promoted after {joined[0]:.1f} s. It then had {joined[1]:.1f} GB of files.\n")  # fmt: skip
    return body


def add_flags(parser):
    parser.add_etcd(required=False)
    parser.add_argument("--etcd-timeout", type=int, default=1800, help="seconds for each of etcd's long steps, except for the fill")
    parser.add_size("--keys", int, default=2_000_000, quick=10_000, help="the size of the store")
    parser.add_argument("--value-bytes", type=int, default=15_000)
    parser.add_argument("--memory-mib", type=int, default=4096)
    parser.add_size("--seconds", float, default=20, quick=1, help="the length of the shortest loads")


def run(options, report):
    results = {}
    joined = None
    for server, binary in options.binaries.items():
        results[server] = {}
        with report.step(server), memory_cgroup(options.memory_mib) as wrapper:
            with Member(server, binary, wrapper, options.keys, options) as member:
                measure(member, options.seconds, results[server], report)
        if server == "cored":
            with report.step("new member"):
                joined = join(options, options.keys // 4)
        report.write(text(results, joined, options))
    return text(results, joined, options)
