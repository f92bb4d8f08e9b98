"""Saturates a cluster with writes until it is in its steady state, and measures what a write then costs."""

import contextlib
import dataclasses

from common.servers import Servers
from common.system import thread_seconds
from harness import memory_cgroup

KEY_BYTES = 8
VALUE_BYTES = 256
# Cleaning begins once half of the keys have been overwritten and compacted, and then takes as long again to reach its pace.
WARMUP_WRITES_PER_KEY = 1.2
# A small store needs several checkpoints and compactions all the same.
WARMUP_WRITES_MIN = 1_000_000
RETENTION_S = 3
# etcd has no cleaning, so its rate is level after a few compactions.
ETCD_WARMUP_S = 5 * RETENTION_S
FILL_TIMEOUT_S = 300
QUOTA_BYTES = 64 << 30


@dataclasses.dataclass
class Cost:
    """CPU times and written bytes are the sums of all members. A deletion counts as a write of its key."""

    per_s: float
    cpu_us: float
    # The part of `cpu_us` that other threads than the cores have used.
    outside_us: float
    written_per_byte: float
    longest_stop_ms: float
    # The highest resident memory that any member has had since it started.
    peak_mib: float


def memory_limit(mib):
    """Like `memory_cgroup`, but `None` means no limit."""
    return memory_cgroup(mib) if mib else contextlib.nullcontext([])


@contextlib.contextmanager
def limited_servers(name, binary, members, loadgen, memory_mib, **flags):
    """Yields `Servers` of which each has a cgroup with `memory_mib`, or no limit if that is `None`."""
    with contextlib.ExitStack() as stack:
        wrappers = [stack.enter_context(memory_limit(memory_mib)) for _ in range(members)]
        yield stack.enter_context(Servers(name, binary, members, loadgen, wrappers, **{"quota_backend_bytes": QUOTA_BYTES} | flags))


class Writer:
    """Writes to the leader of `servers` in a closed loop. `distribution` is uniform, zipf or queue."""

    def __init__(self, servers, keys, distribution="uniform", clients=1000, connections=10):
        self.servers = servers
        self.keys = keys
        self.distribution = distribution
        self.shape = f"--keys {keys} --key-size {KEY_BYTES} --val-size {VALUE_BYTES}"
        self.concurrency = f"--clients {clients} --conns {connections}"
        self.runs = 0
        self.deletions = 0
        self.elapsed_s = 0
        # Pairs of the seconds under load and the writes per second.
        self.rates = []

    def fill(self):
        self.servers.load(self.servers.leader(), f"fill {self.shape} --clients 4", FILL_TIMEOUT_S)

    def warm_up(self, limit_s):
        """Writes until the state is steady, or for `limit_s`. Returns whether it is steady."""
        writes = max(round(WARMUP_WRITES_PER_KEY * self.keys), WARMUP_WRITES_MIN)
        return count_writes(self.write(limit_s, f"--requests {writes}")) >= writes

    def write(self, seconds, flags=""):
        """Returns the load generator's result."""
        load = f"put --key-space {self.distribution}"
        if self.distribution == "queue":
            load = f"mix --mix put=50,delete=50 --key-space queue:{self.deletions}"
        # With the same seed, each run would write the same keys as the one before.
        self.runs += 1
        flags += f" {self.shape} {self.concurrency} --cheap --seed {self.runs} --warmup 0s --duration {seconds}s"
        result = self.servers.load(self.servers.leader(), f"{load} {flags}")
        self.deletions += count(result, "delete")
        for point in result["history"]["points"]:
            self.rates.append((self.elapsed_s + point["start_s"] + point["length_s"], point["ok"] / point["length_s"]))
        self.elapsed_s += result["window_s"]
        return result

    def measure(self, seconds):
        before = self.usage()
        result = self.write(seconds)
        cpu_s, cores_s, written_bytes = (now - then for now, then in zip(self.usage(), before))
        writes = count_writes(result)
        assert writes > 0, f"{self.servers.name}: no write has succeeded"
        return Cost(
            per_s=writes / result["window_s"],
            cpu_us=1e6 * cpu_s / writes,
            outside_us=1e6 * (cpu_s - cores_s) / writes,
            written_per_byte=written_bytes / (writes * KEY_BYTES + count(result, "put") * VALUE_BYTES),
            longest_stop_ms=result["longest_stop_ms"],
            peak_mib=max(result["resident_peak_kib"]) / 1024,
        )

    def usage(self):
        """The CPU time of all members, that of their cores, and the bytes that they have written."""
        cores_s = 0
        for process in self.servers.processes:
            cores_s += sum(core_seconds(thread_seconds(process.pid)))
        written_bytes = sum(self.servers.written_bytes(member) for member in range(len(self.servers.processes)))
        return self.servers.cpu_s(), cores_s, written_bytes


def add_warmup_flags(parser):
    parser.add_size("--warmup", float, default=240, quick=0.5, help="the most seconds of a warm-up")
    parser.add_argument("--baseline-warmup", type=float, help="the same for a slower baseline; default: --warmup")


def warm_up_server(writer, server, options, report):
    """Warms up within the limit that the flags give to `server`, and reports it if that was too short."""
    limit_s = options.warmup
    if server == "etcd":
        limit_s = min(limit_s, ETCD_WARMUP_S)
    if server == "baseline" and options.baseline_warmup:
        limit_s = options.baseline_warmup
    if not writer.warm_up(limit_s) and server != "etcd":
        report.problems.append(f"{writer.servers.name}: the warm-up was cut off after {limit_s:g} s")


def core_seconds(threads):
    """The CPU time of each core. Threads that a core starts inherit its name, and the core has the lowest ID."""
    cores = {}
    for _, (name, seconds) in sorted(threads.items()):
        if name.startswith("core-"):
            cores.setdefault(name, seconds)
    return list(cores.values())


def count(result, kind):
    return result["kinds"][kind]["ok"] if kind in result["kinds"] else 0


def count_writes(result):
    return count(result, "put") + count(result, "delete")
