#!/usr/bin/env python3
"""Compares etcd and cored under the loads that most users have: a few hundred writes per second through Kubernetes.

Kubernetes' update is a transaction that compares a key's revision and puts 500 bytes. Three API servers watch its prefix
with prev_kv. The rows that compare.sh also has use the same loads. The row about the device counts all processes, so it
needs a quiet machine.
"""

import base64
import contextlib
import itertools
import os
import statistics
import sys
import threading
import time

import bench
from bench import Servers, b64, goal, number, ratio, table
from measure import disk_counts, status_mib

SERVERS = ["etcd", "cored"]
WATCHERS = "watch --watchers 1000 --streams 10 --conns 10 --key-prefix w/"
SATURATED = "--clients 1000 --conns 100"

# Each row's label, and its goal for cored / etcd.
ROWS = {
    "update": ("Kubernetes' update, saturated: CPU (µs)", 0.12),
    "update-500": ("The same at 500 per second: CPU (µs)", 0.25),
    "device": ("The same with three members and fresh logs: KiB written to the device", 1),
    "put-1": ("Put, one client: CPU (µs)", 0.25),
    "idle": ("Idle control plane (5 updates per second), three members: percent of a CPU each", 0.4),
    "event-rate": ("Watch event, 1,000 watchers, 300 puts per second: CPU (µs)", 0.25),
    "event": ("Watch event, 1,000 watchers, saturated: CPU (µs)", 0.25),
    "keepalive": ("Keepalive, saturated: CPU (µs)", 0.25),
    "page-quiet": ("Page of 500 among {pods:,} keys, over JSON: CPU (ms)", None),
    "page-busy": ("The same after 5,000 writes of other keys: CPU (ms)", None),
    "memory-before": ("Resident memory after {puts:,} puts of 256 bytes to {keys:,} keys (MiB)", None),
    "memory": ("The same after a compaction and {idle_s} s without requests (MiB)", 1),
    "put": ("Put, saturated: CPU (µs)", 0.12),
    "range": ("Range, saturated: CPU (µs)", 0.1),
}


class Comparison:
    def __init__(self, options):
        self.options, self.figures, self.problems = options, {}, []
        self.binaries = {"etcd": f"{options.etcd_dir}/etcd", "cored": options.cored}
        self.numbers = itertools.count()
        self.pods, self.puts, self.keys, self.idle_s = (6000, 5000, 500, 1) if options.quick else (200_000, 10**6, 10**5, 60)

    def start(self, server, members=1):
        servers = Servers(f"{server}-{next(self.numbers)}", self.binaries[server], members, self.options.loadgen)
        servers.server = server
        return servers

    def note(self, row, servers, value):
        print(f"{row:<14}{servers.server:<6}{number(value):>9}", flush=True)
        self.figures.setdefault((row, servers.server), []).append(value)

    def alternate(self, pair, rows):
        """Measures each row on both servers, in the opposite order in every second round."""
        for done in range(self.options.rounds):
            for row, measure in rows.items():
                for servers in pair[:: -1 if done % 2 else 1]:
                    with bench.noting(self.problems, row):
                        self.note(row, servers, measure(servers))

    def updates(self, clients):
        """Each run has new keys, so that no comparison fails."""
        return (f"watch --mix txn-cas=100 --prev-kv --watchers 3 --streams 3 --conns 3 --key-space own --clients {clients} "
                f"--keys {clients} --key-prefix /registry/leases/{next(self.numbers)}/ --key-size 48 --val-size 500")

    def cpu_us(self, servers, kind, flags, member=0):
        """CPU time per operation over a whole run. The load generator's own figure is too coarse for low rates."""
        before_s = servers.cpu_s()
        result = servers.load(member, f"{flags} --warmup 0s")
        return 1e6 * (servers.cpu_s() - before_s) / result["kinds"][kind]["ok"]

    def saturated_us(self, servers, kind, flags):
        """CPU time per operation after a warm-up."""
        result = servers.load(0, f"{flags} --duration {self.options.seconds}s --warmup {self.options.seconds / 4}s")
        assert result["kinds"][kind]["ok"] > 0, f"{servers.name}: no {kind} succeeded"
        return 1e6 * result["cpu"]["server_s"] / result["kinds"][kind]["ok"]

    def one_member(self):
        seconds = self.options.seconds
        at_500 = f"--rate 500 --arrivals poisson --duration {seconds}s"
        with self.start("etcd") as etcd, self.start("cored") as cored:
            for servers in etcd, cored:
                servers.load(0, f"fill --keys {self.keys} --clients 16")
            # The low rates come first, so that they do not pay for background work after a saturated load.
            time.sleep(seconds)
            self.alternate([etcd, cored], {
                "update-500": lambda it: self.cpu_us(it, "txn-cas", f"{self.updates(50)} {at_500}"),
                "put-1": lambda it: self.cpu_us(it, "put", f"put --keys {self.keys} --duration {seconds}s"),
            })  # fmt: skip
            self.alternate([etcd, cored], {
                "event-rate": lambda it: self.saturated_us(it, "event", f"{WATCHERS} --rate 300 --clients 50"),
                "event": lambda it: self.cpu_us(it, "event", f"{WATCHERS} --requests {round(400 * seconds)} --clients 10"),
                "keepalive": lambda it: self.saturated_us(it, "lease-keepalive", f"lease-keepalive --lease-ttl 3600 {SATURATED}"),
                "range": lambda it: self.saturated_us(it, "range", f"range --keys {self.keys} {SATURATED}"),
            })  # fmt: skip
            self.alternate([etcd, cored], {
                "update": lambda it: self.saturated_us(it, "txn-cas", self.updates(1000)),
                "put": lambda it: self.saturated_us(it, "put", f"put --keys {self.keys} {SATURATED}"),
            })  # fmt: skip

    def three_members(self, server):
        seconds = 3 * self.options.seconds
        with self.start(server, members=3) as servers:
            time.sleep(self.options.seconds)
            flags = f"{self.updates(3)} --rate 5 --requests {max(2, round(5 * seconds))}"
            started, before_s = time.monotonic(), servers.cpu_s()
            servers.load(None, flags)
            self.note("idle", servers, 100 * (servers.cpu_s() - before_s) / (time.monotonic() - started) / 3)
            os.sync()
            before = disk_counts(".")
            assert before, "the device has no counters"
            result = servers.load(None, f"{self.updates(50)} --rate 500 --arrivals poisson --requests {round(500 * seconds)}")
            os.sync()
            self.note("device", servers, 1024 * (disk_counts(".")["disk_mib"] - before["disk_mib"]) / result["kinds"]["txn-cas"]["ok"])

    def page_ms(self, servers, revision):
        """Reads the first ten pages of a list. Takes the lowest of three rounds, to exclude background work."""
        rounds = []
        for _ in range(3):
            key, before_s = b"/registry/pods/", servers.cpu_s()
            for _ in range(10):
                request = {"key": b64(key), "range_end": b64("/registry/pods0"), "limit": 500, "revision": revision}
                key = base64.b64decode(servers.post("kv/range", request)["kvs"][-1]["key"]) + b"\0"
            rounds.append(1000 * (servers.cpu_s() - before_s) / 10)
        return min(rounds)

    def pages(self, server):
        with self.start(server) as servers:
            servers.load(0, f"fill --key-prefix /registry/pods/ --key-size 34 --val-size 100 --keys {self.pods} --clients 4")
            revision = servers.post("kv/range", {"key": b64("x")})["header"]["revision"]
            self.note("page-quiet", servers, self.page_ms(servers, revision))
            servers.load(0, "fill --key-prefix /registry/leases/ --key-size 40 --val-size 100 --keys 5000 --fill-txn 1 --clients 64")
            self.note("page-busy", servers, self.page_ms(servers, revision))

    def memory(self, servers):
        """Returns a timer that takes the last figure. Other rows can run until then."""
        servers.load(0, f"put --keys {self.keys} --requests {self.puts} {SATURATED}")
        resident = lambda row: self.note(row, servers, status_mib(servers.processes[0].pid)["rss_mib"])
        resident("memory-before")
        revision = servers.post("kv/range", {"key": b64("x")})["header"]["revision"]
        servers.post("kv/compaction", {"revision": revision, "physical": True})
        timer = threading.Timer(self.idle_s, resident, ["memory"])
        timer.daemon = True
        timer.start()
        return timer

    def measure(self):
        for server in SERVERS:
            for rows in self.three_members, self.pages:
                with bench.noting(self.problems, f"{rows.__name__} of {server}"):
                    rows(server)
        with contextlib.ExitStack() as running:
            timers = []
            for server in SERVERS:
                with bench.noting(self.problems, f"memory of {server}"):
                    timers.append(self.memory(running.enter_context(self.start(server))))
            with bench.noting(self.problems, "one member"):
                self.one_member()
            for timer in timers:
                timer.join()

    def text(self):
        def median(values):
            values = [value for value in values if value is not None]
            return statistics.median(values) if values else None

        rows = []
        for row, (label, bound) in ROWS.items():
            etcd, cored = (self.figures.get((row, server), []) for server in SERVERS)
            relative = median(map(ratio, cored, etcd))
            verdict = goal(label, relative, "≤", bound)[1:] if bound else [number(relative), "", ""]
            rows.append([label.format(**vars(self)), number(median(etcd)), number(median(cored)), *verdict])
            if row == "page-busy":
                busy = [ratio(*(median(self.figures.get((it, server), [])) for it in (row, "page-quiet"))) for server in SERVERS]
                rows.append(["The same / the page without them", *map(number, busy), "", *goal("", busy[1], "≤", 2)[2:]])
        return (f"CPU is the server's time per operation. The rows about one member's CPU are medians of {self.options.rounds} "
                f"rounds of {self.options.seconds} s, and their ratio is the median of cored / etcd within each round.\n\n"
                + table(["load", "etcd", "cored", "ratio", "goal", "met"], rows))


def main():
    parser = bench.parser(__doc__, "control-plane")
    parser.add_argument("--etcd-dir", type=os.path.abspath, required=True)
    parser.add_argument("--rounds", type=int, help="default: 3")
    parser.add_argument("--seconds", type=float, help="the length of a measurement; default: 2.5")
    options = parser.parse_args()
    options.rounds = options.rounds or (1 if options.quick else 3)
    options.seconds = options.seconds or (0.3 if options.quick else 2.5)
    comparison = Comparison(options)
    with bench.scratch_directory():
        comparison.measure()
    bench.write_report(options, "The loads of a control plane: etcd and cored", comparison.text(), comparison.problems)
    sys.exit(bool(comparison.problems))


if __name__ == "__main__":
    main()
