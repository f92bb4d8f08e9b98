"""Measures one member under the load of 100,000 Kubernetes nodes.

The load is `cored-loadgen k8s-cluster`, first on cored and then on etcd.
Each server first gets 2 GB of objects, and needs up to 10 GB of disk. The history is largest after two of the run's four
compaction intervals, so memory is flat if its peak in the second half is no higher than in the first.
After cored has stopped, a probe repeats the writes of its WAL on the idle disk, for a tenth of the time.
The report is rewritten after each server.
"""

import collections
import contextlib
import json
import os
import pathlib
import subprocess
import time

from common.report import goal, number, ratio, table
from common.servers import Servers
from common.stalls import Threads, parse_hlog, probe_disk, quantile
from common.system import disk_mib, memory_mib

TITLE = "A large Kubernetes cluster"
DURATION = "25 minutes"
NEEDS = "10 GB of disk, and optionally etcd"

KINDS = {"all": "All requests", "lease": "Lease update", "pod": "Pod change", "page": "Page of 500", "compact": "Compaction",
         "event": "Watch event"}  # fmt: skip
SIZES = {"rss_mib": "resident", "anon_mib": "anonymous", "uncached_mib": "anonymous without the cache", "disk_mib": "disk",
         "used_mib": "live data and history", "wal_mib": "WAL"}  # fmt: skip
# The report shows the peaks of memory and disk usage in this many equal periods.
PERIODS = 10
COUNTERS = {"changed_bytes": "etcd_debugging_mvcc_total_put_size_in_bytes", "wal_bytes": "etcd_disk_wal_write_bytes_total",
            "wal_writes": "cored_wal_groups_total", "collected": "etcd_debugging_mvcc_db_compaction_keys_total"}  # fmt: skip
# The background thread has work if it is busy for more than this share of a second. The scrub, which never stops, needs less.
BACKGROUND_SHARE = 0.1
PHASES = {"quiet": "Requests without background work", "background": "Requests during background work", "probe": "The disk alone"}


def sample(servers, threads, seconds):
    """Observes the threads for this long, and then reads the sizes and counters."""
    observed = threads.observe(seconds)
    metrics = servers.metrics(0)
    memory = memory_mib(servers.processes[0].pid)
    counters = {ours: metrics.get(name, 0) for ours, name in COUNTERS.items()}
    return {
        **memory,
        **counters,
        "at": time.time(),
        "threads": observed,
        "written_bytes": servers.written_bytes(),
        "disk_mib": disk_mib(servers.data_dir(0)),
        "uncached_mib": memory["anon_mib"] - metrics.get("cored_value_cache_bytes", 0) / 2**20,
        "used_mib": metrics["etcd_mvcc_db_total_size_in_use_in_bytes"] / 2**20,
        "wal_mib": disk_mib(f"{servers.data_dir(0)}/member/wal"),
        "files": checkpoint_files(servers.data_dir(0)),
    }


def checkpoint_files(data_dir):
    """Their sizes by name. No file is modified, so its largest size is what was written to it."""
    sizes = {}
    for path in pathlib.Path(data_dir).glob("member/checkpoint/*"):
        with contextlib.suppress(FileNotFoundError):
            sizes[path.name] = path.stat().st_size
    return sizes


def file_bytes_written(samples, suffix):
    largest = collections.Counter()
    for it in samples:
        largest |= it["files"]
    return sum(size - samples[0]["files"].get(name, 0) for name, size in largest.items() if name.endswith(suffix))


def measure(server, binary, options):
    """Returns the load generator's result, with `peaks` ({size: [its peak in each period]}) and `amplification` by part.

    For cored, it also has `cores` (see `blocked_cores`), `phases` (see `split_latencies`) and `wal` (bytes per write, and
    writes per second).
    """
    window_s = 60 * options.minutes
    warmup_s = window_s / 20
    flags = f"k8s-cluster --keys {options.keys} --duration {window_s}s --warmup {warmup_s}s --compact-interval {window_s / 4}s"
    samples = []
    with Servers(server, binary, 1, options.loadgen, quota_backend_bytes=32 << 30) as servers, open("result", "w+") as output:
        process = servers.processes[0]
        threads = Threads(process.pid)
        print(f"{server}: {flags}", flush=True)
        loadgen = subprocess.Popen(servers.load_command(0, f"{flags} --hlog latencies"), stdout=output)
        try:
            while loadgen.poll() is None:
                assert process.poll() is None, f"the server exited with code {process.returncode}"
                try:
                    samples.append(sample(servers, threads, min(1, window_s / PERIODS / 3)))
                except (KeyError, OSError):
                    # The server is exiting, or too busy to respond.
                    continue
        finally:
            loadgen.kill()
            loadgen.wait()
        output.seek(0)
        assert loadgen.returncode in (0, 3, 4), f"cored-loadgen exited with code {loadgen.returncode}"
        # The files are deleted only after the probe, because freeing them stalls the disk for a long time.
        process.kill_and_wait()
        return evaluate(server, json.load(output), samples, warmup_s, window_s)


def evaluate(server, result, samples, warmup_s, window_s):
    """Adds the samples' figures to the load generator's result, and probes the disk."""
    start = result["begun_unix_s"] + warmup_s
    periods = [[it for it in samples if (it["at"] - start) * PERIODS // window_s == period] for period in range(PERIODS)]
    window = sum(periods, [])
    assert len(window) > 1, "the server's metrics were unavailable"
    grown = {name: window[-1][name] - window[0][name] for name in ("at", "written_bytes", *COUNTERS)}
    result["peaks"] = {size: [max((it[size] for it in period), default=0) for period in periods] for size in SIZES}
    parts = {"WAL": grown["wal_bytes"], "values": file_bytes_written(window, ".values"), "index": file_bytes_written(window, ".blocks")}
    written = {"all": grown["written_bytes"], **parts, "other": grown["written_bytes"] - sum(parts.values())}
    result["amplification"] = {part: ratio(size, grown["changed_bytes"]) for part, size in written.items()}
    if server == "cored":
        result["cores"] = blocked_cores(window)
        result["phases"] = split_latencies(samples, result["begun_unix_s"])
        result["wal"] = grown["wal_bytes"] / grown["wal_writes"], grown["wal_writes"] / grown["at"]
        os.sync()
        result["phases"]["probe"] = window_s / 10, probe_disk("probe", *result["wal"], window_s / 10)
    return result


def blocked_cores(samples):
    """Returns {core: (major faults, seconds blocked by kernel function)}."""
    cores = {}
    for name in sorted(samples[0]["threads"].keys() - {"background"}):
        blocked_s = collections.Counter()
        for before, after in zip(samples, samples[1:]):
            for where, share in after["threads"][name]["blocked"].items():
                blocked_s[where] += share * (after["at"] - before["at"])
        cores[name] = samples[-1]["threads"][name]["major_faults"] - samples[0]["threads"][name]["major_faults"], blocked_s
    return cores


def split_latencies(samples, begun_s):
    """Returns {phase: (seconds, latencies)} for the requests that completed in seconds with and without background work."""
    busy = [
        (before["at"] - begun_s, after["at"] - begun_s) for before, after in zip(samples, samples[1:])
        if after["threads"]["background"]["busy"] > BACKGROUND_SHARE or after["collected"] > before["collected"]
    ]  # fmt: skip
    lengths_s = collections.defaultdict(dict)
    latencies = collections.defaultdict(collections.Counter)
    for kind, start_s, length_s, found in parse_hlog(pathlib.Path("latencies").read_text().splitlines()):
        if kind != "event":
            phase = "background" if any(begin < start_s + length_s and start_s < end for begin, end in busy) else "quiet"
            lengths_s[phase][start_s] = length_s
            latencies[phase].update(found)
    return {phase: (sum(lengths_s[phase].values()), latencies[phase]) for phase in ("quiet", "background")}


def problems_of(server, result):
    due = result["kinds"]["all"]["ok"] + result["unsent"]
    counts = result["errors"] | {
        "no response": result["unanswered"], "missed event": result["watch"]["missed"],
        "event out of order": result["watch"]["out_of_order"],
        # A few requests become due just before the end.
        "due but not sent": result["unsent"] if result["unsent"] > 10 + due / 1000 else 0,
    }  # fmt: skip
    return [f"{server}: {count:,} × {what}" for what, count in counts.items() if count]


def stalls_text(cored):
    write_bytes, per_s = cored["wal"]
    return (
        f"Background work is a checkpoint, the removal of its predecessor's files, or a compaction. The disk alone got "
        f"{per_s:,.0f} durable writes of {write_bytes / 1024:.0f} KiB per second, as from the WAL, just after the run. The goal "
        f"for the p99 is 25 ms, or three times the disk's if that is more. The time blocked is estimated from samples.\n\n"
    ) + table(["latency", "seconds", "p50 (ms)", "p99", "p99.9", "max"], [
        [PHASES[phase], f"{seconds:.0f}", *(number(quantile(latencies, it)) for it in (0.5, 0.99, 0.999, 1))]
        for phase, (seconds, latencies) in cored["phases"].items()
    ]) + "\n" + table(["core", "major faults", "blocked (s)", "mostly in"], [
        [name, f"{faults:,}", number(sum(blocked_s.values())),
         ", ".join([f"`{where}` {number(seconds)}" for where, seconds in blocked_s.most_common() if where != "0"][:3])]
        for name, (faults, blocked_s) in cored["cores"].items()
    ])  # fmt: skip


def text(results, options):
    def growth(peaks):
        return ratio(max(peaks[PERIODS // 2 :]), max(peaks[: PERIODS // 2]))

    body = (
        f"One member for {options.minutes:g} minutes under the [`k8s-cluster` preset](../README.md#the-load-generator) with "
        f"{options.keys:,} objects ({options.keys // 10:,} nodes). Latencies count from when a request was due. etcd's resident "
        f"memory includes its mapped file, which the kernel can reclaim.\n\n"
    )
    if cored := results.get("cored"):
        peaks = cored["peaks"]
        p99 = {phase: quantile(latencies, 0.99) for phase, (_, latencies) in cored["phases"].items()}
        body += table(["cored", "measured", "goal", "met"], [
            goal("p99 of all requests (ms)", cored["kinds"]["all"]["response_ms"]["p99"], "≤", max(25, round(3 * p99["probe"]))),
            goal("p99 during background work / without", ratio(p99["background"], p99["quiet"]), "≤", 1.5),
            goal("Bytes written per byte changed", cored["amplification"]["all"], "≤", 3.5),
            goal("Problems: failed requests, missed events, or a lower rate", len(problems_of("", cored)), "≤", 0),
            goal("Peak of anonymous memory without the cache (MiB)", max(peaks["uncached_mib"]), "≤", 763),
            goal("The same: second half / first half", growth(peaks["uncached_mib"]), "≤", 1.1),
            goal("Peak of the disk without the WAL / of live data and history",
                 (max(peaks["disk_mib"]) - max(peaks["wal_mib"])) / max(peaks["used_mib"]), "≤", 2),
        ]) + "\n" + stalls_text(cored) + "\n"  # fmt: skip
    rows = []
    for kind, label in KINDS.items():
        for server, result in results.items():
            requests = result["kinds"][kind]
            latencies = [number(requests["response_ms"][name]) for name in ("p50", "p99", "p999", "max")]
            rows.append([label, server, f"{requests['ok']:,}", number(requests["per_s"]), *latencies])
    body += table(["kind", "server", "count", "per second", "p50 (ms)", "p99", "p99.9", "max"], rows)
    body += "\n" + table(["percent of a CPU", "server", "load generator", "other processes"], [
        [server, *(number(100 * cpu[it] / result["window_s"]) for it in ("server_s", "own_s")), number(cpu["foreign_percent"])]
        for server, result in results.items() if (cpu := result["cpu"])
    ])  # fmt: skip
    body += "\n" + table(["bytes written per byte changed", "all", "WAL", "values", "index", "other"], [
        [server, *map(number, result["amplification"].values())] for server, result in results.items()
    ])  # fmt: skip
    minutes = [f"{options.minutes * (period + 1) / PERIODS:.3g}" for period in range(PERIODS)]
    return body + "\n" + table(["peak (MiB) until minute", *minutes], [
        [f"{server}, {label}", *(f"{peak:,.0f}" for peak in result["peaks"][size])]
        for server, result in results.items() for size, label in SIZES.items()
    ])  # fmt: skip


def add_flags(parser):
    parser.add_etcd(required=False)
    parser.add_baseline()
    parser.add_size("--keys", int, default=1_000_000, quick=10_000, help="objects, ten per node")
    parser.add_size("--minutes", float, default=10, quick=0.1, help="the length of each server's load")


def run(options, report):
    results = {}
    for server, binary in options.binaries.items():
        with report.step(server):
            results[server] = measure(server, binary, options)
            report.problems += problems_of(server, results[server])
        report.write(text(results, options))
    return text(results, options)
