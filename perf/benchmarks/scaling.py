"""Measures how cored scales with its cores: a single member, and the leader and a follower of three.

It reads the CPU time of each thread, so it also works with more cores than CPUs. Its ceilings are projections; see
perf/README.md. The row about lease grants needs h2load.
"""

import pathlib
import re
import shutil
import statistics
import subprocess
import time

from common.chart import log_chart
from common.flags import integers
from common.report import goal, number, ratio, table
from common.servers import Servers
from common.system import CPUS

TITLE = "Scaling with cores"
DURATION = "5 minutes"
NEEDS = "h2load (Debian: nghttp2-client) for one row"

ROLES = ["single", "leader", "follower"]
KEY_COUNT = 40_000
KEYS = f"--key-prefix /registry/pods/ --key-size 21 --keys {KEY_COUNT}"
MOVED = "moves keys to another lane"
# The balancer is done if it has moved no range for this long.
SETTLED_S = 2
# A LeaseGrantRequest with a TTL of an hour, after gRPC's prefix.
GRANT = b"\0\0\0\0\3\x08\x90\x1c"

# The rows of the tables: load, figure and label.
ROWS = [
    ("put", "cpu", "Saturated put: CPU of all threads (µs)"),
    ("put", "busiest", "Saturated put: CPU of the busiest thread (µs)"),
    ("put", "ceiling", "Saturated put: projected ceiling (1,000 per second)"),
    ("put", "rate", "Saturated put: measured rate (1,000 per second)"),
    ("put", "excess", "Saturated put: busiest core / median"),
    ("lone", "turns", "One client's put: turns"),
    ("lone", "cpu", "One client's put: CPU (µs)"),
    ("read", "excess", "Reads: busiest core / median"),
    ("failover", "excess", "Reads right after a failover: busiest core / median"),
    ("page", "cpu", "Page of 500 keys: CPU (µs)"),
    ("grant", "busiest", "Lease grant: CPU of the busiest thread (µs)"),
    ("moderate", "log_writes", "10,000 puts per second: log writes per 1,000 puts"),
    ("idle", "cpu", "Idle: percent of a CPU"),
]


def thread_seconds(pid):
    """{thread ID: (name, CPU time)}"""
    found = {}
    for task in pathlib.Path(f"/proc/{pid}/task").iterdir():
        try:
            found[int(task.name)] = (task / "comm").read_text().strip(), int((task / "schedstat").read_text().split()[0]) / 1e9
        except OSError:
            # The thread has exited.
            continue
    return found


class Run:
    """The loads on one cluster. Figures go to `figures[load, figure, role, cores]`."""

    def __init__(self, servers, cores, options, figures):
        self.servers = servers
        self.cores = cores
        self.options = options
        self.figures = figures
        members = len(servers.processes)
        threads = max(1, cores // 2)
        self.has_cpus = members * cores + threads <= CPUS
        threads = threads if self.has_cpus else 1
        self.puts = options.puts * threads
        # So many requests in flight that each of 16 cores gets batches, as it would at its limit.
        self.saturating = f"--clients 4000 --conns {max(32, 2 * cores)} --threads {threads}"
        self.find_roles()

    def find_roles(self):
        self.leader = self.servers.leader()
        members = len(self.servers.processes)
        self.follower = (self.leader + 1) % members
        self.roles = {"single": 0} if members == 1 else {"leader": self.leader, "follower": self.follower}

    def counters(self, member):
        metrics = self.servers.metrics(member)
        return [metrics["cored_core_turns_total"], metrics["cored_wal_groups_total"]]

    def times(self, member):
        return self.servers.cpu_s(member), thread_seconds(self.servers.processes[member].pid)

    def measure(self, load, work, members=None):
        """Runs `work`, which returns its operations and their rate per second, and records each role's cost."""
        roles = {role: member for role, member in self.roles.items() if members is None or member in members}
        # The counters are read outside the times, because serving /metrics costs CPU time.
        counters = {role: self.counters(member) for role, member in roles.items()}
        before = {role: self.times(member) for role, member in roles.items()}
        started = time.monotonic()
        operations, per_s = work()
        took_s = time.monotonic() - started
        after = {role: self.times(member) for role, member in roles.items()}
        for role, member in roles.items():
            first_s, earlier = before[role]
            last_s, threads = after[role]
            cpu_s = (last_s - first_s) / operations
            turns, log_writes = ((now - then) / operations for now, then in zip(self.counters(member), counters[role]))
            spent = [(name, seconds - earlier.get(tid, (name, 0))[1]) for tid, (name, seconds) in sorted(threads.items())]
            # Threads that a core starts inherit its name. The core has the lowest ID.
            cores = [next(seconds for name, seconds in spent if name == f"core-{core}") for core in range(self.cores)]
            busiest_s = max(seconds for _, seconds in spent) / operations
            figures = {
                "cpu": 1e6 * cpu_s, "busiest": 1e6 * busiest_s, "ceiling": ratio(1e-3, busiest_s), "turns": turns,
                "log_writes": 1000 * log_writes, "excess": max(cores) / max(statistics.median(cores), 1e-6),
                "rate": per_s / 1000 if self.has_cpus else None,
            }  # fmt: skip
            self.figures.update({(load, name, role, self.cores): value for name, value in figures.items()})
        print(f"{self.servers.name}: {load}, {took_s:.1f} s", flush=True)

    def requests(self, member, flags, count):
        count = max(1, round(count))
        kind = flags.split()[0]
        return lambda: (count, self.servers.load(member, f"{flags} --requests {count}")["kinds"][kind]["per_s"])

    def idle(self):
        """One operation is 100 µs, so that µs per operation are percent of a CPU."""
        time.sleep(self.options.seconds)
        return self.options.seconds * 1e4, 1e4

    def spread(self):
        """Reads all keys evenly until the balancer is done. Reads load the cores more than the load generator."""
        log = pathlib.Path(self.servers.processes[self.leader].log)
        flags = f"range {KEYS} --serializable --keys-only --range-keys 48 --clients 300 --conns 32 --warmup 0s"
        command = self.servers.load_command(self.leader, f"{flags} --duration {self.options.spread_s}s")
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as reader:
            # The balancer first needs some reports of the load.
            moves = log.read_text().count(MOVED)
            since = time.monotonic() + 3
            while reader.poll() is None and time.monotonic() < since + SETTLED_S:
                time.sleep(0.2)
                if (now := log.read_text().count(MOVED)) != moves:
                    moves = now
                    since = time.monotonic()
            reader.terminate()
        print(f"{self.servers.name}: {moves} ranges have moved", flush=True)

    def read(self, load, member):
        flags = f"range {KEYS} --range-keys 100 --keys-only --clients 512 --conns {max(32, 2 * self.cores)}"
        self.measure(load, self.requests(member, flags, self.puts / 8), [member])

    def grant(self):
        pathlib.Path("grant").write_bytes(GRANT)
        url = f"http://127.0.0.1:{self.servers.clients[0]}/etcdserverpb.Lease/LeaseGrant"
        headers = ["-H", "content-type: application/grpc", "-H", "te: trailers"]
        command = ["h2load", "-c32", "-m125", f"-n{max(32, self.puts // 2)}", "-d", "grant", *headers, url]
        output = subprocess.check_output(command, text=True, timeout=120)
        granted = int(re.search(r"(\d+) succeeded", output)[1])
        assert granted > 0, "no lease was granted"
        return granted, float(re.search(r"([\d.]+) req/s", output)[1])

    def fail_over(self):
        """Kills the leader, and reads from the follower as soon as there is a new leader."""
        self.servers.processes[self.leader].kill_and_wait()
        self.servers.wait_for_read(self.follower)
        self.read("failover", self.follower)

    def all_loads(self):
        seconds = self.options.seconds
        is_single = "single" in self.roles
        self.servers.load(self.leader, f"fill {KEYS} --clients 8")
        for member in range(len(self.servers.processes)):
            # Writes a checkpoint, which would otherwise fall into a measurement.
            self.servers.post("maintenance/defragment", {}, member)
        time.sleep(seconds)
        self.measure("idle", self.idle)
        if is_single:
            moderate = f"put {KEYS} --rate 10000 --arrivals poisson --conns 32"
            self.requests(0, moderate, 15_000 * seconds)()
            self.measure("moderate", self.requests(0, moderate, 10_000 * seconds))
        if self.cores > 1:
            self.spread()
        self.measure("put", self.requests(self.leader, f"put {KEYS} {self.saturating}", self.puts))
        self.read("read", self.follower)
        if is_single:
            page = f"range {KEYS} --range-keys {KEY_COUNT} --limit 500 --clients 16 --conns 16"
            self.measure("page", self.requests(0, page, self.puts / 100))
            if shutil.which("h2load"):
                self.measure("grant", self.grant)
        self.measure("lone", self.requests(self.leader, f"put {KEYS}", 250 * seconds))
        assert self.servers.leader() == self.leader, "the leader has changed, so the roles may be mixed up"
        if not is_single:
            self.fail_over()


def goals(figures, counts):
    most = counts[-1]

    def of(load, name, role, base=None):
        value = figures.get((load, name, role, most))
        return value if base is None else ratio(value, figures.get((load, name, role, base)))

    return table([f"with {most} cores", "measured", "goal with 16", "met"], [
        goal("One client's put: a follower's turns / those with 2 cores", of("lone", "turns", "follower", 2), "≤", 1.5),
        goal("Reads at a follower: busiest core / median", of("read", "excess", "follower"), "≤", 2),
        goal("The same right after a failover", of("failover", "excess", "follower"), "≤", 2),
        *(goal(f"Saturated put: CPU / that with 1 core, {role}", of("put", "cpu", role, 1), "≤", 1.5) for role in ROLES),
        *(goal(f"Projected ceiling of puts / that with 1 core, {role}", of("put", "ceiling", role, 1), "≥", 10) for role in ROLES),
        goal("Page of 500 keys: CPU / that with 1 core", of("page", "cpu", "single", 1), "≤", 2),
        goal("Lease grant: busiest thread / that with 1 core", of("grant", "busiest", "single", 1), "≤", 0.5),
        goal("10,000 puts per second: log writes / those with 1 core", of("moderate", "log_writes", "single", 1), "≤", 2),
        *(goal(f"Idle: percent of a CPU, {role}", of("idle", "cpu", role), "≤", 0.5) for role in ROLES),
    ])  # fmt: skip


def details(figures, counts, role):
    rows = [(label, [figures.get((load, name, role, cores)) for cores in counts]) for load, name, label in ROWS]
    rows = [[label, *map(number, values)] for label, values in rows if any(value is not None for value in values)]
    return table([f"{role}, cores:", *counts], rows)


def svg_chart(ceilings, counts):
    """`ceilings` is {role: [(cores, thousands per second)]}. Both axes are logarithmic, so that perfect scaling is a straight line."""
    first = next(iter(ceilings.values()))[0]
    linear = [(cores, first[1] * cores / first[0]) for cores in counts]
    return log_chart("Projected ceiling of puts (1,000 per second)", "cores", ceilings, 2, ("linear scaling", linear))


def text(figures, counts, report):
    body = (
        f"A ceiling is 1 / the busiest thread's CPU time per operation. **It is a projection, not a measured rate.** Rates "
        f"are shown only where the {CPUS} CPUs suffice for all cores and the load generator. Each figure comes from one run. "
        f"The store has {KEY_COUNT:,} keys with values of 256 bytes. Before the saturated loads, reads make the balancer "
        f"spread them.\n\n{goals(figures, counts)}"
    )
    points = {role: [(cores, figures.get(("put", "ceiling", role, cores))) for cores in counts] for role in ROLES}
    ceilings = {role: measured for role in ROLES if (measured := [point for point in points[role] if point[1]])}
    if ceilings:
        chart = report.add_chart("ceilings", "The ceilings by the number of cores", svg_chart(ceilings, counts))
        body += f"\n## Projected ceiling of puts\n\n{chart}\n"
    body += "\n## All figures\n" + "".join(f"\n{details(figures, counts, role)}" for role in ROLES)
    return body


def add_flags(parser):
    parser.add_size("--cores", integers, default="1,2,4,8,16", quick="1,2", help="the numbers of cores")


def run(options, report):
    counts = sorted(options.cores)
    options.puts = 4000 if options.quick else 80_000
    options.seconds = 0.1 if options.quick else 2
    options.spread_s = 0.5 if options.quick else 12
    figures = {}
    for cores in counts:
        for members in 1, 3:
            name = f"{members}-members-{cores}-cores"
            flags = {"cores": cores, "log_level": "debug", "warning_unary_request_duration": "60s"}
            with report.step(name), Servers(name, options.cored, members, options.loadgen, **flags) as servers:
                Run(servers, cores, options, figures).all_loads()
    return text(figures, counts, report)
