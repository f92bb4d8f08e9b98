#!/usr/bin/env python3
"""Runs `cored-loadgen k8s-cluster`, the load of 100,000 Kubernetes nodes, on one cored and then on one etcd.

Each server first gets 2 GB of objects, and needs up to 10 GB of disk. The run has two compaction intervals, so memory is
flat if its peak in the second half is no higher than in the first. The report is rewritten after each server.
"""

import json
import os
import subprocess
import sys
import time

import bench
from bench import Servers, goal, number, ratio, table
from measure import status_mib
from soak import disk_mib

KINDS = {"all": "All requests", "lease": "Lease update", "pod": "Pod change", "page": "Page of 500", "compact": "Compaction",
         "event": "Watch event"}  # fmt: skip
SIZES = {"rss_mib": "resident", "anon_mib": "anonymous", "disk_mib": "disk"}
# The report shows the peaks of memory and disk usage in this many equal periods.
PERIODS = 10


def run(server, binary, options):
    """Returns the load generator's result, with `peaks`: {size: [its peak in each period]}."""
    window_s = 60 * options.minutes
    warmup_s = window_s / 20
    flags = f"k8s-cluster --keys {options.keys} --duration {window_s}s --warmup {warmup_s}s --compact-interval {window_s / 2}s"
    samples = []
    with Servers(server, binary, 1, options.loadgen, quota_backend_bytes=32 << 30) as servers, open("result", "w+") as output:
        process = servers.processes[0]
        print(f"{server}: {flags}", flush=True)
        loadgen = subprocess.Popen(servers.load_command(0, flags), stdout=output)
        try:
            while loadgen.poll() is None:
                assert process.poll() is None, f"the server exited with code {process.returncode}"
                try:
                    samples.append((time.time(), status_mib(process.pid) | {"disk_mib": disk_mib(f"{server}-0.data")}))
                except KeyError:
                    # The server is exiting, and no longer has memory.
                    continue
                time.sleep(window_s / PERIODS / 30)
        finally:
            loadgen.kill()
            loadgen.wait()
        output.seek(0)
        assert loadgen.returncode in (0, 3, 4), f"cored-loadgen exited with code {loadgen.returncode}"
        result = json.load(output)
    start = result["begun_unix_s"] + warmup_s
    periods = [[sizes for at, sizes in samples if (at - start) * PERIODS // window_s == period] for period in range(PERIODS)]
    return result | {"peaks": {size: [max((it[size] for it in period), default=0) for period in periods] for size in SIZES}}


def problems_of(server, result):
    due = result["kinds"]["all"]["ok"] + result["unsent"]
    counts = result["errors"] | {
        "no response": result["unanswered"], "missed event": result["watch"]["missed"],
        "event out of order": result["watch"]["out_of_order"],
        # A few requests become due just before the end.
        "due but not sent": result["unsent"] if result["unsent"] > 10 + due / 1000 else 0,
    }  # fmt: skip
    return [f"{server}: {count:,} × {what}" for what, count in counts.items() if count]


def text(results, options):
    def growth(peaks):
        return ratio(max(peaks[PERIODS // 2 :]), max(peaks[: PERIODS // 2]))

    body = (
        f"One member for {options.minutes:g} minutes under the [`k8s-cluster` preset](../README.md#the-load-generator) with "
        f"{options.keys:,} objects ({options.keys // 10:,} nodes). Latencies count from when a request was due. Resident "
        f"memory includes mapped files, which the kernel can reclaim.\n\n"
    )
    if cored := results.get("cored"):
        body += table(["cored", "measured", "goal", "met"], [
            goal("p99 of all requests (ms)", cored["kinds"]["all"]["response_ms"]["p99"], "≤", 25),
            goal("Problems: failed requests, missed events, or a lower rate", len(problems_of("", cored)), "≤", 0),
            *(goal(f"Peak of {SIZES[size]} memory: second half / first half", growth(cored["peaks"][size]), "≤", 1.1)
              for size in ("rss_mib", "anon_mib")),
        ]) + "\n"  # fmt: skip
    body += table(["kind", "server", "count", "per second", "p50 (ms)", "p99", "p99.9", "max"], [
        [label, server, f"{row['ok']:,}", number(row["per_s"]), *(number(row["response_ms"][it]) for it in ("p50", "p99", "p999", "max"))]
        for kind, label in KINDS.items() for server, result in results.items() for row in [result["kinds"][kind]]
    ])  # fmt: skip
    body += "\n" + table(["percent of a CPU", "server", "load generator", "other processes"], [
        [server, *(number(100 * cpu[it] / result["window_s"]) for it in ("server_s", "own_s")), number(cpu["foreign_percent"])]
        for server, result in results.items() if (cpu := result["cpu"])
    ])  # fmt: skip
    minutes = [f"{options.minutes * (period + 1) / PERIODS:.3g}" for period in range(PERIODS)]
    return body + "\n" + table(["peak (MiB) until minute", *minutes], [
        [f"{server}, {label}", *(f"{peak:,.0f}" for peak in result["peaks"][size])]
        for server, result in results.items() for size, label in SIZES.items()
    ])  # fmt: skip


def main():
    parser = bench.parser(__doc__, "large-cluster")
    parser.add_argument("--etcd-dir", type=os.path.abspath, help="without it, only cored runs")
    parser.add_argument("--keys", type=int, help="objects, ten per node; default: 1,000,000")
    parser.add_argument("--minutes", type=float, help="default: 10")
    options = parser.parse_args()
    options.keys = options.keys or (10_000 if options.quick else 1_000_000)
    options.minutes = options.minutes or (0.1 if options.quick else 10)
    binaries = {"cored": options.cored} | ({"etcd": f"{options.etcd_dir}/etcd"} if options.etcd_dir else {})
    results, problems = {}, []
    with bench.scratch_directory():
        for server, binary in binaries.items():
            with bench.noting(problems, server):
                results[server] = run(server, binary, options)
                problems += problems_of(server, results[server])
            bench.write_report(options, "A large Kubernetes cluster", text(results, options), problems)
    sys.exit(len(results) < len(binaries))


if __name__ == "__main__":
    main()
