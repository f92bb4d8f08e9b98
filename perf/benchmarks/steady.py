"""Measures what a write costs once checkpoints, compactions and cleaning have to keep up with the writes.

Each row fills a store, and saturates it until it has been overwritten 1.2 times, and with at least a million writes. Only
then does the measurement start. At the end, a member is killed and restarted. A chart shows each row's rate over time.
With three members, the leader is then killed, shut down and frozen, while a few clients write.

etcd always runs without a memory limit, because it needs more than most rows have. It has no cleaning, so its warm-up lasts
only a few compactions. The report is rewritten after each run.

The rows:
"""

import dataclasses
import os
import statistics

from common.chart import time_chart
from common.failover import FAILURES, WRITERS, failover_ms
from common.report import goal, number, ratio, table
from common.saturation import KEY_BYTES, RETENTION_S, VALUE_BYTES, Cost, Writer, add_warmup_flags, limited_servers, warm_up_server

TITLE = "The steady state"
DURATION = "25 minutes, and 20 more for a baseline"
NEEDS = "root, 10 GB of disk, and optionally etcd"

DISTRIBUTIONS = {"uniform": "uniform", "zipf": "Zipf", "queue": "ascending with deletions"}


@dataclasses.dataclass
class Row:
    keys: int
    memory_mib: int | None = 1024
    members: int = 1
    distribution: str = "uniform"
    # Flags of cored. etcd does not run a row that has any.
    flags: dict = dataclasses.field(default_factory=dict)

    def describe(self):
        words = [f"{self.keys:,} keys", DISTRIBUTIONS[self.distribution]]
        words.append(f"{self.memory_mib:,} MiB" if self.memory_mib else "no memory limit")
        if self.members > 1:
            words.append(f"{self.members} members")
        words += [f"--{flag.replace('_', '-')}={value}" for flag, value in self.flags.items()]
        return ", ".join(words)


# The index of `full` leaves just enough of its budget for the history between two compactions.
ROWS = {
    "small": Row(100_000),
    "large": Row(4_000_000),
    "full": Row(7_000_000),
    "low-memory": Row(1_000_000, memory_mib=256),
    "unlimited": Row(4_000_000, memory_mib=None),
    "zipf": Row(4_000_000, distribution="zipf"),
    "queue": Row(1_000_000, distribution="queue"),
    "three": Row(1_000_000, members=3),
    "throttled-2": Row(1_000_000, flags={"disk_iops": 3000, "cores": 2}),
    "throttled-16": Row(1_000_000, flags={"disk_iops": 3000, "cores": 16}),
}
__doc__ += "".join(f"  {name:<14}{row.describe()}\n" for name, row in ROWS.items())


@dataclasses.dataclass
class Result:
    cost: Cost
    # Pairs of the seconds under load and the writes per second, from the start of the warm-up.
    rates: list
    index_percent: float | None
    restart_s: float | None = None
    # The time without a put in each attempt, by the name in `FAILURES`.
    outages_ms: dict = dataclasses.field(default_factory=dict)


def measure(name, server, row, options, report, results):
    """Adds the result to `results`, even if a restart or a failover fails afterwards."""
    is_etcd = server == "etcd"
    flags = {"auto_compaction_retention": f"{RETENTION_S}s"}
    if not is_etcd:
        flags |= row.flags | dict(flag.split("=", 1) for flag in options.flag)
    memory_mib = None if is_etcd else row.memory_mib
    with limited_servers(f"{name}-{server}", options.binaries[server], row.members, options.loadgen, memory_mib, **flags) as servers:
        writer = Writer(servers, row.keys, row.distribution)
        writer.fill()
        warm_up_server(writer, server, options, report)
        cost = writer.measure(options.seconds)
        metrics = servers.metrics(0)
        index_percent = ratio(metrics.get("cored_index_bytes"), metrics.get("cored_index_limit_bytes", 0) / 100)
        result = results[name, server] = Result(cost, list(writer.rates), index_percent)
        print(f"{name}, {server}: {cost}", flush=True)
        for kill in range(options.kills):
            if kill > 0:
                # What must be replayed depends on the time since the last checkpoint.
                writer.write(options.seconds / 10)
            # With several members this is a follower, so that the time includes no election.
            member = (servers.leader() + 1) % row.members
            result.restart_s = max(servers.restart(member), result.restart_s or 0)
        if row.members > 1:
            for _ in range(options.failovers):
                for failure, signal_number in FAILURES.items():
                    outage_ms = failover_ms(servers, signal_number)
                    result.outages_ms.setdefault(failure, []).append(outage_ms)


def figures(rows, servers, results):
    lines = []
    for name in rows:
        for server in servers:
            if result := results.get((name, server)):
                cost = result.cost
                outside_us = None if server == "etcd" else cost.outside_us
                values = [cost.per_s, cost.cpu_us, outside_us, cost.written_per_byte, cost.longest_stop_ms, cost.peak_mib]
                lines.append([name, server, *map(number, [*values, result.index_percent, result.restart_s])])
    heading = [
        "row", "server", "writes per second", "CPU per write (µs)", "outside the cores", "written per byte", "longest stop (ms)",
        "peak memory (MiB)", "index (% of budget)", "restart (s)",
    ]  # fmt: skip
    return table(heading, lines)


def outage_ms(results, server, failure, summary=statistics.median):
    result = results.get(("three", server))
    attempts = result.outages_ms.get(failure) if result else None
    return summary(attempts) if attempts else None


def failover_text(options, results):
    if outage_ms(results, "cored", "killed") is None:
        return ""
    lines = []
    for failure in FAILURES:
        for label, summary in ("ms without a put", statistics.median), ("worst attempt (ms)", max):
            cells = [number(outage_ms(results, server, failure, summary)) for server in options.binaries]
            lines.append([f"leader {failure}: {label}", *cells])
    return (
        f"## Failover\n\nThese are the members of the row `three`, after its load has stopped. {WRITERS} clients put in a loop, "
        "and turn to the next member after an error or a second without a response. An outage is the longest time between two "
        f"acknowledged puts, and the median of {options.failovers} attempts is shown.\n\n"
        f"{table(['failover', *options.binaries], lines)}\n"
    )


def goals(results, has_baseline):
    def of(server):
        """Each goal's label, value and upper bound."""

        def cost(name, figure, of_server=server):
            result = results.get((name, of_server))
            return getattr(result.cost, figure) if result else None

        def cpu(name, of_server=server):
            return cost(name, "cpu_us", of_server)

        limited = [results[name, server] for name, row in ROWS.items() if row.memory_mib == 1024 and (name, server) in results]
        restarts = [result.restart_s for result in limited if result.restart_s]
        return [
            ("CPU per put / etcd's: large", ratio(cpu("large"), cpu("large", "etcd")), 0.15),
            ("CPU per put / etcd's: small", ratio(cpu("small"), cpu("small", "etcd")), 0.11),
            ("CPU per put: large / small", ratio(cpu("large"), cpu("small")), 2),
            ("CPU per put: full / small", ratio(cpu("full"), cpu("small")), 3),
            ("Bytes written per byte: large", cost("large", "written_per_byte"), 4.5),
            ("Longest stop (ms): throttled-2", cost("throttled-2", "longest_stop_ms"), 40),
            ("Longest stop (ms): throttled-16", cost("throttled-16", "longest_stop_ms"), 40),
            ("Longest restart with 1 GiB (s)", max(restarts, default=None), 5),
            ("Leader killed: ms without a put", outage_ms(results, server, "killed"), 300),
            ("Leader shut down: ms without a put", outage_ms(results, server, "shut down"), 50),
        ]

    heading = ["goal", "measured", "bound", "met"]
    lines = [goal(label, value, "≤", bound) for label, value, bound in of("cored")]
    if has_baseline:
        heading.append("baseline")
        for line, (_, value, _) in zip(lines, of("baseline")):
            line.append(number(value))
    return table(heading, lines)


def text(rows, options, report, results):
    body = (
        f"Keys have {KEY_BYTES} bytes, and values {VALUE_BYTES}. The leader has 1,000 writes in flight on 10 connections, and "
        f"compacts every {RETENTION_S} s. The figures are those of the last {options.seconds:g} s of each line in the charts. CPU "
        "time and written bytes are the sums of all members. A deletion counts as a write of its key. The longest stop is the "
        "longest time without any response. A restart lasts from the start of the process after `kill -9` to its first "
        f"linearizable read, and the longest of {options.kills} is shown. etcd has no memory limit.\n\n"
        f"{figures(rows, options.binaries, results)}\n{failover_text(options, results)}"
        f"## Goals\n\n{goals(results, bool(options.baseline))}\n## The rate over time\n"
    )
    for name, row in rows.items():
        lines = {server: results[name, server].rates for server in options.binaries if (name, server) in results}
        if lines:
            chart = time_chart(f"{name}: writes per second", "seconds after the store was filled", lines)
            body += f"\n**{name}**: {row.describe()}\n\n{report.add_chart(name, f'Writes per second over time: {name}', chart)}\n"
    return body


def row_names(text):
    names = text.split(",")
    if not set(names) <= set(ROWS):
        raise ValueError(text)
    return names


def add_flags(parser):
    parser.add_etcd(required=False)
    parser.add_baseline()
    parser.add_size("--rows", row_names, default=",".join(ROWS), quick="small,queue,three", help="the rows to run")
    parser.add_size("--scale", float, default=1, quick=0.01, help="a factor for the keys of every row")
    add_warmup_flags(parser)
    parser.add_size("--seconds", float, default=20, quick=1, help="the length of a measurement")
    parser.add_size("--kills", int, default=3, quick=1, help="how often a member is killed and restarted")
    parser.add_size("--failovers", int, default=3, quick=1, help="how often the leader of three fails in each way")
    parser.add_argument("--flag", action="append", default=[], metavar="NAME=VALUE", help="a flag for cored and the baseline")


def run(options, report):
    rows = {name: dataclasses.replace(ROWS[name], keys=max(1, round(ROWS[name].keys * options.scale))) for name in options.rows}
    results = {}
    # Rows that differ only in their memory are the same for etcd. This has the first one of each kind.
    etcd_rows = {}
    for name, row in rows.items():
        for server in options.binaries:
            if server == "etcd":
                if row.flags:
                    continue
                first = etcd_rows.setdefault((row.keys, row.members, row.distribution), name)
                if (first, server) in results:
                    results[name, server] = results[first, server]
                    continue
            with report.step(f"{name}, {server}"):
                measure(name, server, row, options, report, results)
            report.write(text(rows, options, report, results))
            # Deleting the data may stall the disk, which must not fall into the next measurement.
            os.sync()
    return text(rows, options, report, results)
