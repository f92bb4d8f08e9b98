"""Finds how many Kubernetes nodes cored and etcd carry on a disk that is limited like a cloud volume.

The capacity is the largest number of nodes for which `cored-loadgen k8s-cluster` has no failed request, a p99 of writes
below 100 ms, and a p99 of pages below 1 s. A run lasts several compaction intervals, of which all but the first have a
compaction. The search doubles or halves the nodes, and then bisects.

A run stops early once so many writes were slow that it cannot meet its p99.

Each member has a volume of its own, which is limited once the objects have been written. cored runs with and
without that limit in `--disk-iops`, and finally with it at 80 % of its capacity. Needs root. The report is rewritten after
each run. With Kubernetes' interval, a search takes about two hours, and there are twelve.
"""

import collections
import contextlib
import dataclasses
import itertools
import json
import math
import os
import pathlib
import subprocess
import time

from common.chart import log_chart
from common.flags import integers
from common.report import goal, number, ratio, table
from common.servers import Servers
from common.stalls import parse_hlog, probe_disk, quantile
from common.system import CPUS
from common.volumes import LIMITS, create_volume

TITLE = "Capacity on a cloud disk"
DURATION = "about a day, or 40 minutes for docs/measurements.md"
NEEDS = "root, and optionally etcd"

# The server that is told its volume's limit. table.py finds its runs by this name.
PACED = "cored --disk-iops"
BYTES_PER_S = 125_000_000
WRITE_P99_MS = 100
PAGE_P99_MS = 1000
OBJECTS_PER_NODE = 10
RENEWAL_INTERVAL_S = 10
CHECK_INTERVAL_S = 30
# cored should carry this many times as many nodes as etcd, so etcd starts with that many times fewer.
GOAL_FACTOR = 10
# The load generator needs a hundred objects.
NODES_MIN = 10
# The machine limits a run in which the servers and the load generator use this share of its CPUs.
CPU_BOUND_SHARE = 0.75


@dataclasses.dataclass(frozen=True)
class Setup:
    members: int
    iops: int
    limit: str = "periodic"

    def __str__(self):
        return f"{self.members} member{'s' * (self.members > 1)}, {self.iops:,} IOPS, {self.limit}"


@dataclasses.dataclass
class Run:
    nodes: int
    write_p50_ms: float
    write_p99_ms: float
    write_max_ms: float
    # Of the busiest volume, during the warm-up and the window.
    writes_per_s: float
    bytes_per_s: float
    # The rest is missing from a run that was stopped early.
    page_p50_ms: float = None
    page_p99_ms: float = None
    page_max_ms: float = None
    compactions: int = None
    failures: int = None
    # In CPUs.
    server_cpu: float = None
    loadgen_cpu: float = None

    def is_carried(self):
        return self.failures == 0 and self.write_p99_ms < WRITE_P99_MS and self.page_p99_ms < PAGE_P99_MS


def has_watchers(servers):
    """The load generator creates its watchers once it has written all objects."""
    return servers.metrics(0)["etcd_debugging_mvcc_watcher_total"] > 0


def wait_or_give_up(loadgen, renewals):
    """Waits for the load generator. Instead, returns the latencies so far once 1 % of all its `renewals` were slow."""
    latencies = collections.Counter()
    unfinished = ""
    with open("latencies") as log:
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                loadgen.wait(timeout=CHECK_INTERVAL_S)
                return None
            *lines, unfinished = (unfinished + log.read()).split("\n")
            for *_, found in parse_hlog(line for line in lines if line.startswith("Tag=lease,")):
                latencies.update(found)
            if sum(count for ms, count in latencies.items() if ms >= WRITE_P99_MS) > renewals / 100:
                return latencies


def p99_bound(kind):
    """A run with fewer than 100 requests has no p99, so its maximum must meet the limit."""
    return kind["response_ms"]["p99"] or kind["response_ms"]["max"]


def measure(server, binary, setup, nodes, options):
    interval_s = options.interval
    # The warm-up shifts the window, so that it includes the work of the last compaction.
    warmup_s = max(interval_s / 3, 1)
    flags = (f"k8s-cluster --keys {nodes * OBJECTS_PER_NODE} --compact-interval {interval_s}s --warmup {warmup_s}s "
             f"--duration {options.intervals * interval_s}s --hlog latencies")  # fmt: skip
    name = server.split()[0]
    with contextlib.ExitStack() as stack:
        volumes = [stack.enter_context(create_volume(setup.limit, f"{name}-{member}.data")) for member in range(setup.members)]
        wrappers = [volume.wrapper for volume in volumes]
        stated = {"disk_iops": setup.iops} if server == PACED else {}
        servers = Servers(name, binary, setup.members, options.loadgen, wrappers, quota_backend_bytes=64 << 30, **stated)
        stack.enter_context(servers)
        output = stack.enter_context(open("result", "w"))
        loadgen = subprocess.Popen(servers.load_command(None, flags) + ["--patience=10s"], stdout=output)
        stack.callback(loadgen.wait)
        stack.callback(loadgen.kill)
        while loadgen.poll() is None and not has_watchers(servers):
            time.sleep(0.2)
        for volume in volumes:
            volume.limit(setup.iops, BYTES_PER_S)
        began = time.monotonic()
        before = [volume.written() for volume in volumes]
        so_far = wait_or_give_up(loadgen, nodes * options.intervals * interval_s / RENEWAL_INTERVAL_S)
        seconds = time.monotonic() - began
        written = [[new - old for new, old in zip(volume.written(), first)] for volume, first in zip(volumes, before)]
    writes, written_bytes = max(written)
    if so_far:
        print(f"{server}, {setup}: {nodes:,} nodes are too many, after {seconds:.0f} s", flush=True)
        return Run(nodes, quantile(so_far, 0.5), quantile(so_far, 0.99), max(so_far), writes / seconds, written_bytes / seconds)
    assert loadgen.returncode in (0, 3, 4), f"cored-loadgen exited with code {loadgen.returncode}"
    result = json.loads(pathlib.Path("result").read_text())
    kinds = result["kinds"]
    run = Run(
        nodes=nodes,
        write_p50_ms=kinds["lease"]["response_ms"]["p50"],
        write_p99_ms=max(p99_bound(kinds[kind]) for kind in ("lease", "pod")),
        write_max_ms=max(kinds[kind]["response_ms"]["max"] for kind in ("lease", "pod")),
        page_p50_ms=kinds["page"]["response_ms"]["p50"],
        page_p99_ms=p99_bound(kinds["page"]),
        page_max_ms=kinds["page"]["response_ms"]["max"],
        compactions=kinds["compact"]["ok"],
        failures=sum(result["errors"].values()) + result["unanswered"] + result["watch"]["missed"] + result["watch"]["out_of_order"],
        writes_per_s=writes / seconds,
        bytes_per_s=written_bytes / seconds,
        server_cpu=result["cpu"]["server_s"] / result["window_s"],
        loadgen_cpu=result["cpu"]["own_s"] / result["window_s"],
    )
    print(f"{server}, {setup}: {run}", flush=True)
    return run


def capacity(runs):
    """The most nodes that were carried, below the fewest that were not. None if there is no such run."""
    limit = min((run.nodes for run in runs if not run.is_carried()), default=math.inf)
    return max((run.nodes for run in runs if run.nodes < limit), default=None)


def next_nodes(server, runs, options):
    """Returns the size of the search's next run, or None if it has ended."""
    divisor = GOAL_FACTOR if server == "etcd" else 1
    if options.nodes:
        has_next = len(runs) < len(options.nodes) and all(run.is_carried() for run in runs)
        return options.nodes[len(runs)] // divisor if has_next else None
    if not runs:
        return options.start // divisor
    low = capacity(runs)
    high = min((run.nodes for run in runs if not run.is_carried()), default=None)
    if high is None:
        return 2 * low
    if low is None:
        return high // 2 if high >= 2 * NODES_MIN else None
    return round(math.sqrt(low * high)) if high > options.precision * low else None


def text(results, margins, options, report):
    body = (
        f"The [`k8s-cluster` preset](../README.md#the-load-generator) for {options.intervals} compaction intervals of {options.interval:g} s, on "
        f"volumes of {BYTES_PER_S / 1e6:g} MB/s, whose limits the servers cannot see. "
        "The capacity is the largest number of nodes without failures, and with a p99 "
        f"below {WRITE_P99_MS} ms for writes and {PAGE_P99_MS:,} ms for pages. Latencies count from when a request was due. "
        f"All members and the load generator share the {CPUS} CPUs and one device. Each figure comes from one run.\n"
    )
    for setup, servers in results.items():
        found = {server: capacity(runs) for server, runs in servers.items()}
        body += f"\n## {setup}\n\n"
        for server, runs in servers.items():
            failed = min((run for run in runs if not run.is_carried()), key=lambda run: run.nodes, default=None)
            body += f"- {server} carries " + (f"{found[server]:,} nodes" if found[server] else "none of these sizes")
            if failed:
                body += f", {'but not' if found[server] else 'not even'} {failed.nodes:,}"
                if failed.failures is None:
                    body += ". That run was stopped once it could no longer meet the p99"
                elif (cpus := failed.server_cpu + failed.loadgen_cpu) >= CPU_BOUND_SHARE * CPUS:
                    body += f", which keep {cpus:.2f} of the {CPUS} CPUs busy"
            body += ".\n"
        # etcd's capacity is anywhere below its first failure, so this does not overstate the ratio.
        too_many = min((run.nodes for run in servers.get("etcd", []) if not run.is_carried()), default=None)
        goals = [goal("Capacity / the fewest nodes that etcd does not carry", ratio(found.get(PACED), too_many), "≥", GOAL_FACTOR)]
        if setup in margins:
            run, disk_p99_ms = margins[setup]
            label = f"p99 of writes with {run.nodes:,} nodes (ms); the disk's own is {number(disk_p99_ms)}"
            goals.append(goal(label, run.write_p99_ms, "≤", round(max(25, 1.5 * disk_p99_ms))))
        body += "\n" + table([PACED, "measured", "goal", "met"], goals)
        lines = {server: sorted((run.nodes, run.write_p99_ms) for run in runs) for server, runs in servers.items() if runs}
        if any(len(points) > 1 for points in lines.values()):
            svg = log_chart(f"p99 of writes (ms): {setup}", "nodes", lines, 10, ("limit", WRITE_P99_MS))
            chart = report.add_chart(f"{setup.members}-{setup.iops}-{setup.limit}", "The p99 of writes by the number of nodes", svg)
            body += f"\n{chart}\n"
        body += "\n" + table(
            ["server", "nodes", "p50 of writes (ms)", "p99", "max", "p50 of pages", "p99 of pages", "max of pages", "failures",
             "disk writes/s", "MB/s", "servers' CPUs", "load generator's"],
            [[server, f"{run.nodes:,}", *map(number, [run.write_p50_ms, run.write_p99_ms, run.write_max_ms]),
              *map(number, [run.page_p50_ms, run.page_p99_ms, run.page_max_ms]),
              "–" if run.failures is None else f"{run.failures:,}",
              *map(number, [run.writes_per_s, run.bytes_per_s / 1e6, run.server_cpu, run.loadgen_cpu])]
             for server, runs in servers.items() for run in sorted(runs, key=lambda run: run.nodes)],
        )  # fmt: skip
    return body


def at_margin(setup, runs, options):
    """Runs cored at 80 % of its capacity. Returns that run, and the p99 of the same writes on the idle, unlimited disk."""
    run = measure(PACED, options.cored, setup, round(0.8 * capacity(runs)), options)
    os.sync()
    latencies = probe_disk("probe", run.bytes_per_s / run.writes_per_s, run.writes_per_s, options.interval / 3)
    return run, quantile(latencies, 0.99)


def search(setup, binaries, runs, options):
    """Appends to `runs[server]`, and yields after each run.

    The servers take turns, so that a change in the machine affects all of them.
    """
    searching = list(binaries)
    while searching:
        server = searching.pop(0)
        nodes = next_nodes(server, runs[server], options)
        if nodes:
            runs[server].append(measure(server, binaries[server], setup, nodes, options))
            searching.append(server)
            yield


def add_flags(parser):
    parser.add_etcd(required=False)
    parser.add_baseline()
    parser.add_argument("--limits", nargs="+", choices=LIMITS, default=["periodic"], help="the others need qemu-storage-daemon; default: periodic")
    parser.add_argument("--members", type=integers, default=[1, 3], help="default: 1,3")
    parser.add_argument("--iops", type=integers, default=[3000, 500], help="default: 3000,500")
    parser.add_size("--interval", float, default=300, quick=1, help="seconds between compactions")
    parser.add_argument("--intervals", type=int, default=3, help="the length of a run; default: 3")
    parser.add_argument("--start", type=int, default=100_000, help="the nodes of a search's first run, for etcd a tenth; default: 100,000")
    parser.add_argument("--precision", type=float, default=1.2, help="a search ends when its bounds differ by this factor")
    parser.add_size("--nodes", integers, default=None, quick="1000", help="instead of a search, run these (etcd: a tenth) until one is too many")


def run(options, report):
    results = {}
    margins = {}
    binaries = {PACED: options.cored} | options.binaries
    for limit, iops, members in itertools.product(options.limits, options.iops, options.members):
        setup = Setup(members, iops, limit)
        runs = {server: [] for server in binaries}
        results[setup] = runs
        with report.step(setup):
            for _ in search(setup, binaries, runs, options):
                report.write(text(results, margins, options, report))
            if not options.nodes and capacity(runs[PACED]):
                margins[setup] = at_margin(setup, runs[PACED], options)
    return text(results, margins, options, report)
