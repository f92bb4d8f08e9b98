"""Compares etcd and cored with one member and with three, on a small store, for docs/measurements.md.

- memory after the same number of puts, and that of an idle store;
- puts from 1, 8 and 1,000 clients and at a moderate rate, and linearizable ranges: throughput, latency, and the CPU time
  of all members;
- with one member: etcd's own load tool, and the restart after kill -9;
- with three: the latency of puts at fixed rates, which double until the cluster cannot keep up.

The loads overwrite existing keys, and both servers compact twice during each measurement.
Ratios are computed within a round, whose rows follow each other within seconds. The report shows their medians.
A maximum is the largest of all rounds, because a median of maxima would hide a rare pause.
"""

import contextlib
import re
import statistics
import subprocess
import time

from common.chart import log_chart
from common.report import goal, number, ratio, table
from common.servers import Servers, take_turns
from common.system import memory_mib
from harness import b64, call, until

TITLE = "One member and three: etcd and cored"
DURATION = "15 minutes"
NEEDS = "etcd and its tool `benchmark`"

SIZES = {1: "One member", 3: "Three members"}
SATURATED = "--clients 1000 --conns 99"
MODERATE_RATE = 2000
FIRST_RATE = 500
# A cluster keeps up with a rate if it completes this share of it.
KEEPS_UP = 0.97
# What is reported of each latency, by the load generator's names.
QUANTILES = ("p50", "p99", "max")


def latency_labels(row, load, unit="ms"):
    return {f"{row} {quantile}": f"{load}: {quantile} ({unit})" for quantile in QUANTILES}


# The label of each figure. table.py finds the figures by their labels.
FIGURES = {
    "put rate": "put, 1,000 clients: per second",
    "put cpu": "put, 1,000 clients: CPU (µs)",
    **latency_labels("put", "put, 1,000 clients"),
    "benchmark rate": "put, 1,000 clients of etcd's benchmark: per second",
    "moderate cpu": f"put, {MODERATE_RATE:,} per second: CPU (µs)",
    **latency_labels("moderate", f"put, {MODERATE_RATE:,} per second"),
    "put-8 rate": "put, 8 clients: per second",
    **latency_labels("put-8", "put, 8 clients"),
    **latency_labels("put-1", "put, one client", "µs"),
    "range rate": "range, 1,000 clients: per second",
    "range cpu": "range, 1,000 clients: CPU (µs)",
    **latency_labels("range", "range, 1,000 clients"),
    "memory rss": "RSS of the largest member after {puts:,} puts (MiB)",
    "idle rss": "RSS of the largest member, idle with {keys:,} keys (MiB)",
    "idle percent": "idle: percent of a CPU, each member",
    "restart ms": "restart of the idle store after kill -9 (ms)",
    "restart max": "restart: worst attempt (ms)",
}


def rss_mib(servers):
    return max(memory_mib(process.pid)["rss_mib"] for process in servers.processes)


class Comparison:
    def __init__(self, options):
        self.options = options
        self.figures = {}
        self.names = [name for name in ("etcd", "cored", "baseline") if name in options.binaries]
        # The latencies in ms, by server and rate.
        self.curves = {server: {} for server in self.names}
        self.compaction_s = max(1, round(options.seconds / 2))
        self.puts = 5000 if options.quick else 300_000
        self.keys = 1000 if options.quick else 100_000

    def start(self, server, members, **flags):
        return Servers(server, self.options.binaries[server], members, self.options.loadgen, **flags)

    def note(self, row, servers, **figures):
        shown = "  ".join(f"{name} {number(value)}" for name, value in figures.items())
        print(f"{len(servers.processes)} × {servers.name:<9}{row:<10}{shown}", flush=True)
        for name, value in figures.items():
            if value is not None:
                self.figures.setdefault((len(servers.processes), f"{row} {name}", servers.name), []).append(value)

    def load(self, row, servers, member, kind, flags, latency_unit_ms=1):
        seconds = self.options.seconds
        result = servers.load(member, f"{kind} {flags} --keys {self.keys} --duration {seconds}s --warmup {seconds / 20}s")
        found = result["kinds"][kind]
        latencies = {name: ratio(found["response_ms"][name], latency_unit_ms) for name in QUANTILES}
        self.note(row, servers, rate=found["per_s"], cpu=result["cpu"]["server_us_per_op"], **latencies)

    def sweep(self, clusters):
        seconds = self.options.seconds
        remaining = list(clusters)
        rate = FIRST_RATE
        while remaining:
            for servers in list(remaining):
                flags = f"put {SATURATED} --rate {rate} --keys {self.keys} --duration {seconds}s --warmup {seconds / 5}s"
                found = servers.load(None, flags)["kinds"]["put"]
                self.note(f"at {rate}", servers, rate=found["per_s"], p99=found["response_ms"]["p99"])
                if found["per_s"] >= KEEPS_UP * rate:
                    self.curves[servers.name][rate] = found["response_ms"]
                else:
                    remaining.remove(servers)
            rate *= 2

    def benchmark(self, servers):
        """The tool takes a number of puts instead of a time, so a run that was too short is repeated with more."""
        total = round(self.options.seconds * self.summary(1, "put rate", servers.name))
        while True:
            flags = (f"--endpoints 127.0.0.1:{servers.clients[0]} --conns 99 --clients 1000 put --total {total} "
                     f"--key-size 8 --val-size 256 --key-space-size {self.keys}")
            done = subprocess.run([f"{self.options.etcd_dir}/benchmark", *flags.split()], capture_output=True, text=True, check=True)
            summary = re.search(r"Requests/sec:\s+([\d.]+)", done.stdout)
            assert summary and "Error distribution" not in done.stdout, done.stdout
            rate = float(summary[1])
            if total >= self.options.seconds * rate:
                break
            total = round(1.2 * self.options.seconds * rate)
        self.note("benchmark", servers, rate=rate)

    def idle(self, clusters):
        for servers in clusters:
            servers.load(0, f"fill --keys {self.keys} --clients 16")
            # A member that still frees the fill's old versions is not idle.
            last_put = {"key": b64("x"), "revision": servers.revision() - 1}
            until("the fill is compacted", lambda: not call(servers.clients[0], "/v3/kv/range", last_put))
        # Background work settles in the first half.
        time.sleep(self.options.seconds / 2)
        before_s = [servers.cpu_s() for servers in clusters]
        time.sleep(self.options.seconds / 2)
        for servers, before in zip(clusters, before_s):
            percent = 100 * (servers.cpu_s() - before) / (self.options.seconds / 2) / len(servers.processes)
            self.note("idle", servers, rss=rss_mib(servers), percent=percent)

    def measure(self, members):
        for server in self.names:
            with self.start(server, members) as servers:
                servers.load(None, f"put {SATURATED} --keys {self.keys} --requests {self.puts}")
                self.note("memory", servers, rss=rss_mib(servers))
        compaction = {"auto_compaction_mode": "periodic", "auto_compaction_retention": f"{self.compaction_s}s"}
        with contextlib.ExitStack() as stack:
            clusters = [stack.enter_context(self.start(server, members, **compaction)) for server in self.names]

            def turns(rounds):
                for round_index in range(rounds):
                    yield from take_turns(clusters, round_index)

            # The light loads come first, so that they do not pay for background work after a saturated one.
            self.idle(clusters)
            if members == 1:
                for servers in turns(self.options.kills):
                    restart_ms = 1000 * servers.restart(0)
                    self.note("restart", servers, ms=restart_ms, max=restart_ms)
            for servers in turns(self.options.rounds):
                self.load("put-1", servers, servers.leader(), "put", "--clients 1", latency_unit_ms=0.001)
            for servers in turns(self.options.rounds):
                self.load("moderate", servers, None, "put", f"{SATURATED} --rate {MODERATE_RATE}")
            if members == 3:
                self.sweep(clusters)
            else:
                for servers in turns(self.options.rounds):
                    self.load("put-8", servers, None, "put", "--clients 8")
            for kind in ["put"] if members == 1 else ["range", "put"]:
                for servers in turns(self.options.rounds):
                    self.load(kind, servers, None, kind, SATURATED)
            if members == 1:
                for servers in turns(1):
                    self.benchmark(servers)

    def summary(self, members, figure, server):
        """The median of the rounds, or the largest of their maxima."""
        values = self.figures.get((members, figure, server))
        if not values:
            return None
        return max(values) if figure.endswith(" max") else statistics.median(values)

    def ratio(self, members, figure):
        if figure.endswith(" max"):
            return ratio(self.summary(members, figure, "cored"), self.summary(members, figure, "etcd"))
        etcd, cored = (self.figures.get((members, figure, server), []) for server in ("etcd", "cored"))
        ratios = [ours / theirs for theirs, ours in zip(etcd, cored)]
        return statistics.median(ratios) if ratios else None

    def curves_text(self, report):
        rates = sorted({rate for curve in self.curves.values() for rate in curve})
        if not rates:
            return ""
        lines = {server: [(rate, it["p99"]) for rate, it in self.curves[server].items() if it["p99"]] for server in ("cored", "etcd")}
        svg = log_chart("Put latency with three members, p99 (ms)", "puts per second", lines, 10)
        columns = [(server, quantile) for quantile in QUANTILES for server in self.names]
        rows = []
        for rate in rates:
            rows.append([f"{rate:,}", *(number(self.curves[server].get(rate, {}).get(quantile)) for server, quantile in columns)])
        return (
            "Each rate runs once, with at most 1,000 puts in flight. Latency counts from when a put was due. A curve ends at the "
            f"last rate of which the cluster completes {KEEPS_UP:.0%}.\n\n"
            + report.add_chart("latency", "Latency against load", svg) + "\n\n"
            + table(["puts per second", *(f"{server}, {quantile} (ms)" for server, quantile in columns)], rows) + "\n"
        )  # fmt: skip

    def text(self, report):
        options = self.options
        body = (
            f"Keys have 8 bytes and values 256. CPU is the time per operation, summed over the members. Loads are medians of "
            f"{options.rounds} rounds of {options.seconds:g} s, restarts of {options.kills} attempts, and a ratio is the "
            f"median of cored / etcd within each round. A maximum is the largest of all rounds, and its ratio that of the two "
            f"maxima. Memory and etcd's benchmark are measured once. Both servers compact "
            f"every {self.compaction_s} s, except for the memory after {self.puts:,} puts.\n\n"
        )
        for members, title in SIZES.items():
            rows = []
            for figure, label in FIGURES.items():
                if (members, figure, "cored") in self.figures:
                    cells = [number(self.summary(members, figure, server)) for server in self.names]
                    rows.append([label.format(puts=self.puts, keys=self.keys), *cells, number(self.ratio(members, figure))])
            body += table([title, *self.names, "cored / etcd"], rows) + "\n"
        body += self.curves_text(report)
        return body + table(["cored with three members", "measured", "goal", "met"], [
            goal("put, 1,000 clients: CPU / etcd's", self.ratio(3, "put cpu"), "≤", 0.3),
            goal("the same: puts per second / etcd's", self.ratio(3, "put rate"), "≥", 3),
            goal("put, one client: p50 / etcd's", self.ratio(3, "put-1 p50"), "≤", 0.5),
            goal("range, 1,000 clients: CPU / etcd's", self.ratio(3, "range cpu"), "≤", 0.4),
            goal(FIGURES["idle percent"], self.summary(3, "idle percent", "cored"), "≤", 1),
        ])  # fmt: skip


def add_flags(parser):
    parser.add_etcd(required=True)
    parser.add_baseline()
    parser.add_size("--rounds", int, default=3, quick=1, help="how often each load is measured")
    parser.add_size("--seconds", float, default=10, quick=0.3, help="the length of a measurement")
    parser.add_size("--kills", int, default=5, quick=1, help="how often the restart is measured")


def run(options, report):
    comparison = Comparison(options)
    for members, title in SIZES.items():
        with report.step(title):
            comparison.measure(members)
    return comparison.text(report)
