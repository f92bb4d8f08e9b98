"""Measures how cored scales with its cores: the gain in throughput, on real and on slow CPUs, and the CPU time of each thread.

The gain is that of a single member with default flags over one with --cores 1. Slow CPUs emulate a machine with more CPUs than
this one; only they also run --baseline. The CPU times are those of a single member, and of the leader and a follower of three,
also with more cores than CPUs. The row about lease grants needs h2load.

Every member has 1 GiB, so that each measurement of saturated puts includes several checkpoints.
"""

import os
import pathlib
import re
import shutil
import statistics
import subprocess
import time

from common import slow_cpus
from common.flags import integers
from common.report import goal, number, ratio, table
from common.saturation import Writer, limited_servers
from common.servers import take_turns
from common.system import CPUS, thread_seconds
from harness import until

TITLE = "Scaling with cores"
DURATION = "20 minutes"
NEEDS = "root, cgroups of version 1 for the slow CPUs, and h2load (Debian: nghttp2-client) for one row"

MEMORY_MIB = 1024
# With that memory, a checkpoint is due after about 70,000 puts.
SATURATED_PUTS = 400_000
ROLES = ["single", "leader", "follower"]
KEY_COUNT = 40_000
KEYS = f"--key-prefix /registry/pods/ --key-size 21 --keys {KEY_COUNT}"
# A LeaseGrantRequest with a TTL of an hour, after gRPC's prefix.
GRANT = b"\0\0\0\0\3\x08\x90\x1c"

# The loads that measure the gain, in their order: label, flags, and the goal with two CPUs.
GAINS = [
    ("Puts, with a client that competes for the CPUs", "put --clients 200", 0.9),
    ("Puts, with a cheap client", "put --cheap --clients 1000", 1.5),
    ("Linearizable reads, with a cheap client", "range --cheap --clients 1000", 1.7),
]
CONFIGURATIONS = {"one core": {"cores": 1}, "default": {}}

# The rows of the tables: load, figure and label.
ROWS = [
    ("put", "cpu", "Saturated put: CPU of all threads (µs)"),
    ("put", "busiest", "Saturated put: CPU of the busiest thread (µs)"),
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


class Run:
    """The loads on one cluster. Figures go to `figures[load, figure, role, cores]`."""

    def __init__(self, servers, cores, options, figures):
        self.servers = servers
        self.cores = cores
        self.options = options
        self.figures = figures
        members = len(servers.processes)
        threads = max(1, cores // 2)
        threads = threads if members * cores + threads <= CPUS else 1
        self.puts = options.puts * threads
        self.saturated_puts = options.saturated_puts * threads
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
        """Runs `work`, which returns the number of its operations, and records each role's cost."""
        roles = {role: member for role, member in self.roles.items() if members is None or member in members}
        # The counters are read outside the times, because serving /metrics costs CPU time.
        counters = {role: self.counters(member) for role, member in roles.items()}
        before = {role: self.times(member) for role, member in roles.items()}
        started = time.monotonic()
        operations = work()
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
                "cpu": 1e6 * cpu_s, "busiest": 1e6 * busiest_s, "turns": turns,
                "log_writes": 1000 * log_writes, "excess": max(cores) / max(statistics.median(cores), 1e-6),
            }  # fmt: skip
            self.figures.update({(load, name, role, self.cores): value for name, value in figures.items()})
        print(f"{self.servers.name}: {load}, {took_s:.1f} s", flush=True)

    def requests(self, member, flags, count):
        count = max(1, round(count))

        def work():
            self.servers.load(member, f"{flags} --requests {count}")
            return count

        return work

    def idle(self):
        """One operation is 100 µs, so that µs per operation are percent of a CPU."""
        time.sleep(self.options.seconds)
        return self.options.seconds * 1e4

    def spread(self):
        """Restarts the members with --min-shards, and reads all keys evenly, so that each core gets as many."""
        self.servers.flags["min_shards"] = self.cores
        for member in range(len(self.servers.processes)):
            self.servers.shut_down(member)
            self.servers.restart(member)
        self.find_roles()
        self.servers.load(self.leader, f"range {KEYS} --cheap --clients 300 --warmup 0s --duration {self.options.spread_s}s")
        until("a shard on each core", lambda: self.servers.metrics(self.leader)["cored_shards"] == self.cores)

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
        return granted

    def fail_over(self):
        """Kills the leader, and reads from the follower as soon as there is a new leader."""
        self.servers.processes[self.leader].kill_and_wait()
        self.servers.wait_for_read(self.follower)
        self.read("failover", self.follower)

    def finish_checkpoints(self):
        """Keeps the checkpoint of earlier writes out of the next measurement, which does not write."""
        for member in range(len(self.servers.processes)):
            self.servers.post("maintenance/defragment", {}, member)

    def all_loads(self):
        seconds = self.options.seconds
        is_single = "single" in self.roles
        self.servers.load(self.leader, f"fill {KEYS} --clients 8")
        self.finish_checkpoints()
        time.sleep(seconds)
        self.measure("idle", self.idle)
        if is_single:
            moderate = f"put {KEYS} --rate 10000 --arrivals poisson --conns 32"
            self.requests(0, moderate, 15_000 * seconds)()
            self.measure("moderate", self.requests(0, moderate, 10_000 * seconds))
        if self.cores > 1:
            self.spread()
        self.measure("put", self.requests(self.leader, f"put {KEYS} {self.saturating}", self.saturated_puts))
        self.finish_checkpoints()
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
        goal("Page of 500 keys: CPU / that with 1 core", of("page", "cpu", "single", 1), "≤", 2),
        goal("Lease grant: busiest thread / that with 1 core", of("grant", "busiest", "single", 1), "≤", 0.5),
        goal("10,000 puts per second: log writes / those with 1 core", of("moderate", "log_writes", "single", 1), "≤", 2),
        *(goal(f"Idle: percent of a CPU, {role}", of("idle", "cpu", role), "≤", 0.5) for role in ROLES),
    ])  # fmt: skip


def details(figures, counts, role):
    rows = [(label, [figures.get((load, name, role, cores)) for cores in counts]) for load, name, label in ROWS]
    rows = [[label, *map(number, values)] for label, values in rows if any(value is not None for value in values)]
    return table([f"{role}, cores:", *counts], rows)


def measure_rates(options, report):
    """Returns, by load and configuration, the rate, the client's CPU time per call and the shards in use of each round."""
    results = {}
    for round_index in range(options.rounds):
        for configuration in take_turns(list(CONFIGURATIONS), round_index):
            name = f"{configuration.replace(' ', '-')}-{round_index + 1}"
            flags = CONFIGURATIONS[configuration] | {"auto_compaction_retention": "3s"}
            with report.step(name), limited_servers(name, options.cored, 1, options.loadgen, MEMORY_MIB, **flags) as servers:
                servers.load(0, "fill")
                for label, load, _ in GAINS:
                    result = servers.load(0, f"{load} --warmup {options.load_s}s --duration {options.load_s}s")
                    figures = {
                        "per_s": result["kinds"][load.split()[0]]["per_s"], "client_us": result["cpu"]["own_us_per_op"],
                        "shards": servers.metrics(0)["cored_shards"],
                    }  # fmt: skip
                    results.setdefault((label, configuration), {})[round_index] = figures
                    print(f"{name}: {load}: {figures}", flush=True)
            # Deleting the data may stall the disk, which must not fall into the next measurement.
            os.sync()
    return results


def gains(results):
    rows = []
    for label, _, bound in GAINS:
        one, default = (results.get((label, configuration), {}) for configuration in CONFIGURATIONS)
        ratios = [default[index]["per_s"] / one[index]["per_s"] for index in one if index in default]
        if not ratios:
            continue

        def median(rounds, figure):
            return number(statistics.median(figures[figure] for figures in rounds.values()))

        _, *verdict = goal(label, statistics.median(ratios), "≥", bound)
        shards = "; ".join(f"{figures['shards']:.0f}" for figures in default.values())
        measured = [median(one, "per_s"), median(default, "per_s"), median(default, "client_us")]
        rows.append([label, *measured, shards, "; ".join(map(number, ratios)), *verdict])
    heading = ["per second", "one core", "default", "client's µs", "shards", "gain by round", "gain", "goal with 2 CPUs", "met"]
    return table(heading, rows)


def measure_slow_cpus(options, report):
    """Returns the cost of a put, by server and number of CPUs."""
    costs = {}
    counts = sorted(set(options.slow_cpus) - {0})
    if counts and not slow_cpus.is_supported():
        report.problems.append("Slow CPUs were left out, because they need the cpu controller of cgroups of version 1")
        return costs
    for cpus in counts:
        for server, binary in options.binaries.items():
            name = f"{server}-{cpus}-slow-cpus"
            flags = {"cores": cpus, "min_shards": cpus, "auto_compaction_retention": "10s"}
            with report.step(name), limited_servers(name, binary, 1, options.loadgen, MEMORY_MIB, **flags) as servers:
                writer = Writer(servers, options.slow_keys, clients=1000 * cpus, connections=4 * cpus)
                # On slow CPUs, it would take many minutes to reach the steady state.
                writer.fill()
                writer.warm_up(3 * options.slow_seconds)
                with slow_cpus.slow_cpus(servers.processes[0].pid, cpus):
                    # The first writes still use the room that the fast checkpoints have left.
                    writer.write(0.4 * options.slow_seconds)
                    costs[server, cpus] = writer.measure(options.slow_seconds)
                print(f"{name}: {costs[server, cpus]}", flush=True)
            os.sync()
    return costs


def slow_gains(costs):
    def gain(server, cpus):
        if (server, 1) in costs and (server, cpus) in costs:
            return costs[server, cpus].per_s / costs[server, 1].per_s
        return None

    rows = []
    for (server, cpus), cost in sorted(costs.items()):
        values = [cost.per_s, gain(server, cpus), cost.cpu_us, cost.outside_us, cost.written_per_byte, cost.longest_stop_ms]
        rows.append([server, cpus, *map(number, values)])
    heading = ["server", "CPUs", "puts per second", "gain", "CPU per put (µs)", "outside the cores", "written per byte", "longest stop (ms)"]
    verdict = table(["slow CPUs", "measured", "goal", "met"], [goal("Puts with eight / with one", gain("cored", 8), "≥", 5)])
    return f"{table(heading, rows)}\n{verdict}"


def text(results, costs, figures, counts, options):
    body = f"Every member has {MEMORY_MIB:,} MiB, and saturated puts are measured together with their checkpoints.\n"
    if results:
        body += (
            f"\n## Throughput\n\nA single member with default flags, against one with `--cores 1`. Both have 100,000 keys with values "
            f"of 256 bytes, and compact every 3 s. They take turns, and the gain is the median of the rounds.\n\n{gains(results)}"
        )
    if costs:
        body += (
            f"\n## Slow CPUs\n\nUniform puts in the steady state of a single member with {options.slow_keys:,} keys, which has a core "
            f"and a shard for each CPU. Each thread gets at most {slow_cpus.PERCENT} % of a real CPU, and the member that much for each "
            f"slow CPU. That makes every operation more expensive, so compare only these rows with each other.\n\n{slow_gains(costs)}"
        )
    if counts:
        body += (
            f"\n## CPU time\n\nEach figure comes from one run, on {CPUS} CPUs. The store has {KEY_COUNT:,} keys with values of 256 "
            f"bytes. Before the saturated loads, `--min-shards` spreads them over all cores.\n\n{goals(figures, counts)}"
        )
        body += "".join(f"\n{details(figures, counts, role)}" for role in ROLES)
    return body


def add_flags(parser):
    parser.add_size("--cores", integers, default="1,2,4,8,16", quick="1,2", help="the numbers of cores for the CPU times; 0 for none")
    parser.add_size("--rounds", int, default=5, quick=1, help="how often the gain is measured; 0 for never")
    parser.add_size("--slow-cpus", integers, default="1,2,4,8", quick="1,2", help="the numbers of slow CPUs; 0 for none")
    parser.add_size("--slow-keys", int, default=1_000_000, quick=10_000, help="the keys of the store on slow CPUs")
    parser.add_size("--slow-seconds", float, default=40, quick=0.5, help="the length of a measurement on slow CPUs")
    parser.add_baseline()


def run(options, report):
    counts = sorted(set(options.cores) - {0})
    options.puts = 4000 if options.quick else 80_000
    options.saturated_puts = 4000 if options.quick else SATURATED_PUTS
    options.seconds = 0.1 if options.quick else 2
    options.spread_s = 0.5 if options.quick else 8
    options.load_s = 0.3 if options.quick else 5
    results = measure_rates(options, report)
    costs = measure_slow_cpus(options, report)
    figures = {}
    for cores in counts:
        for members in 1, 3:
            name = f"{members}-members-{cores}-cores"
            flags = {"cores": cores, "warning_unary_request_duration": "60s"}
            with report.step(name), limited_servers(name, options.cored, members, options.loadgen, MEMORY_MIB, **flags) as servers:
                Run(servers, cores, options, figures).all_loads()
    return text(results, costs, figures, counts, options)
