"""Compares etcd and cored under a typical Kubernetes control plane: a few hundred writes per second.

Kubernetes' update is a transaction that compares a key's revision and puts 500 bytes. Three API servers watch its prefix
with prev_kv. At 500 per second, the load comes from etcd's Go client (tests/clients/apiserver), which needs Go: an API
server's 60 connections, with mutual TLS also between the members. All other rows use cored-loadgen without TLS. The row about
the device counts all processes, so it needs a quiet machine.
"""

import base64
import contextlib
import itertools
import os
import statistics
import subprocess
import threading
import time

from common import ROOT
from common.report import goal, number, ratio, table
from common.servers import Servers, TlsServers, take_turns
from common.system import device_written_kib, memory_mib
from harness import b64

TITLE = "The loads of a control plane: etcd and cored"
DURATION = "15 minutes"
NEEDS = "etcd, Go and openssl"

SERVERS = ["etcd", "cored"]
WATCHERS = "watch --watchers 1000 --streams 10 --conns 10 --key-prefix w/"
SATURATED = "--clients 1000 --conns 100"
TWO_ADDRESSES = "--sources 127.0.0.1,127.0.0.2"
API_SERVER = "./apiserver"

# Each row's label, and its goal for cored / etcd.
MAIN_ROWS = {
    "put": ("Put, saturated, from two addresses: CPU (µs)", 0.11),
    "range": ("Range, saturated, from two addresses: CPU (µs)", 0.11),
    "put-1": ("Put, one client: CPU (µs)", 0.22),
    "go-1": ("Kubernetes' update at 500 per second, Go client with TLS: CPU (µs)", 0.33),
    "go-3": ("The same with three members: CPU of all (µs)", 0.33),
}
ROWS = MAIN_ROWS | {
    "update": ("Kubernetes' update, saturated: CPU (µs)", 0.12),
    "device": ("The same at 500 per second, three members with fresh logs: KiB written to the device", 1),
    "idle": ("Idle control plane (5 updates per second), three members: percent of a CPU each", 0.4),
    "event-rate": ("Watch event, 1,000 watchers, 300 puts per second: CPU (µs)", 0.25),
    "event": ("Watch event, 1,000 watchers, saturated: CPU (µs)", 0.25),
    "keepalive": ("Keepalive, saturated: CPU (µs)", 0.25),
    "page-quiet": ("Page of 500 among {pods:,} keys, over JSON: CPU (ms)", None),
    "page-busy": ("The same after 5,000 writes of other keys: CPU (ms)", None),
    "memory-before": ("Resident memory after {puts:,} puts of 256 bytes to {keys:,} keys (MiB)", None),
    "memory": ("The same after a compaction and {idle_s} s without requests (MiB)", 1),
}


class Comparison:
    def __init__(self, options, report):
        self.options = options
        self.figures = {}
        self.report = report
        self.rows = MAIN_ROWS if options.main_rows else ROWS
        self.numbers = itertools.count()
        self.pods = 6000 if options.quick else 200_000
        self.puts = 5000 if options.quick else 10**6
        self.keys = 500 if options.quick else 10**5
        self.idle_s = 1 if options.quick else 60

    def start(self, server, members=1, kind=Servers):
        servers = kind(f"{server}-{next(self.numbers)}", self.options.binaries[server], members, self.options.loadgen)
        servers.server = server
        return servers

    def note(self, row, servers, value):
        print(f"{row:<14}{servers.server:<6}{number(value):>9}", flush=True)
        self.figures.setdefault((row, servers.server), []).append(value)

    def alternate(self, pair, rows):
        """Measures each row on both servers, in the opposite order in every second round."""
        for round_index in range(self.options.rounds):
            for row in rows:
                if row not in self.rows:
                    continue
                for servers in take_turns(pair, round_index):
                    with self.report.step(row):
                        self.note(row, servers, rows[row](servers))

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
        result = servers.load(0, f"{flags} --duration {self.options.seconds}s --warmup {self.options.seconds / 10}s")
        assert result["kinds"][kind]["ok"] > 0, f"{servers.name}: no {kind} succeeded"
        return 1e6 * result["cpu"]["server_s"] / result["kinds"][kind]["ok"]

    def go_client_us(self, servers):
        """CPU time per update, without that for opening and closing the connections."""
        command = [API_SERVER, f"-endpoints={','.join(servers.tls_urls)}", f"-certificates={servers.certificates}",
                   f"-prefix=/registry-{next(self.numbers)}", f"-duration={self.options.seconds}s"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as client:
            client.stdout.readline()
            before_s = servers.cpu_s()
            updates = client.stdout.readline()
            spent_s = servers.cpu_s() - before_s
        assert client.returncode == 0, f"{servers.name}: the Go client exited with code {client.returncode}"
        return 1e6 * spent_s / int(updates)

    def go_client(self, members):
        with self.start("etcd", members, TlsServers) as etcd, self.start("cored", members, TlsServers) as cored:
            self.alternate([etcd, cored], {f"go-{members}": self.go_client_us})

    def one_member(self):
        seconds = self.options.seconds
        keys = f"--keys {self.keys}"
        with self.start("etcd") as etcd, self.start("cored") as cored:
            for servers in etcd, cored:
                servers.load(0, f"fill --keys {self.keys} --clients 16")
            # The low rates come first, so that they do not pay for background work after a saturated load.
            time.sleep(seconds / 2)
            self.alternate([etcd, cored], {"put-1": lambda servers: self.cpu_us(servers, "put", f"put {keys} --duration {seconds}s")})
            self.alternate([etcd, cored], {
                "event-rate": lambda servers: self.saturated_us(servers, "event", f"{WATCHERS} --rate 300 --clients 50"),
                "event": lambda servers: self.cpu_us(servers, "event", f"{WATCHERS} --requests {round(400 * seconds)} --clients 10"),
                "keepalive": lambda servers: self.saturated_us(servers, "lease-keepalive", f"lease-keepalive --lease-ttl 3600 {SATURATED}"),
                "range": lambda servers: self.saturated_us(servers, "range", f"range {keys} {SATURATED} {TWO_ADDRESSES}"),
            })  # fmt: skip
            self.alternate([etcd, cored], {
                "update": lambda servers: self.saturated_us(servers, "txn-cas", self.updates(1000)),
                "put": lambda servers: self.saturated_us(servers, "put", f"put {keys} {SATURATED} {TWO_ADDRESSES}"),
            })  # fmt: skip

    def three_members(self, server):
        seconds = self.options.seconds
        with self.start(server, members=3) as servers:
            time.sleep(seconds / 2)
            flags = f"{self.updates(3)} --rate 5 --requests {max(2, round(5 * seconds))}"
            started = time.monotonic()
            before_s = servers.cpu_s()
            servers.load(None, flags)
            self.note("idle", servers, 100 * (servers.cpu_s() - before_s) / (time.monotonic() - started) / 3)
            os.sync()
            before_kib = device_written_kib(".")
            result = servers.load(None, f"{self.updates(50)} --rate 500 --arrivals poisson --requests {round(500 * seconds)}")
            os.sync()
            self.note("device", servers, (device_written_kib(".") - before_kib) / result["kinds"]["txn-cas"]["ok"])

    def page_ms(self, servers, revision):
        """Reads the first ten pages of a list. Takes the lowest of three rounds, to exclude background work."""
        rounds = []
        for _ in range(3):
            key = b"/registry/pods/"
            before_s = servers.cpu_s()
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
        resident = lambda row: self.note(row, servers, memory_mib(servers.processes[0].pid)["rss_mib"])
        resident("memory-before")
        revision = servers.post("kv/range", {"key": b64("x")})["header"]["revision"]
        servers.post("kv/compaction", {"revision": revision, "physical": True})
        timer = threading.Timer(self.idle_s, resident, ["memory"])
        timer.daemon = True
        timer.start()
        return timer

    def measure(self):
        for members in 1, 3:
            with self.report.step(f"the Go client with {members} members"):
                self.go_client(members)
        other_rows = [] if self.options.main_rows else SERVERS
        for server in other_rows:
            for rows in self.three_members, self.pages:
                with self.report.step(f"{rows.__name__} of {server}"):
                    rows(server)
        with contextlib.ExitStack() as running:
            timers = []
            for server in other_rows:
                with self.report.step(f"memory of {server}"):
                    timers.append(self.memory(running.enter_context(self.start(server))))
            with self.report.step("one member"):
                self.one_member()
            for timer in timers:
                timer.join()

    def text(self):
        def median(values):
            values = [value for value in values if value is not None]
            return statistics.median(values) if values else None

        rows = []
        for row, (label, bound) in self.rows.items():
            etcd, cored = (self.figures.get((row, server), []) for server in SERVERS)
            relative = median(map(ratio, cored, etcd))
            verdict = goal(label, relative, "≤", bound)[1:] if bound else [number(relative), "", ""]
            rows.append([label.format(**vars(self)), number(median(etcd)), number(median(cored)), *verdict])
            if row == "page-busy":
                busy = []
                for server in SERVERS:
                    busy_ms = median(self.figures.get(("page-busy", server), []))
                    quiet_ms = median(self.figures.get(("page-quiet", server), []))
                    busy.append(ratio(busy_ms, quiet_ms))
                rows.append(["The same / the page without them", *map(number, busy), "", *goal("", busy[1], "≤", 2)[2:]])
        return (f"CPU is the server's time per operation. Every unary gRPC call has a deadline. The rows in µs are "
                f"medians of {self.options.rounds} rounds of {self.options.seconds:g} s, and their ratio is the median of cored / etcd "
                f"within each round.\n\n"
                + table(["load", "etcd", "cored", "ratio", "goal", "met"], rows))


def add_flags(parser):
    parser.add_etcd(required=True)
    parser.add_size("--rounds", int, default=3, quick=1, help="how often each load is measured")
    parser.add_size("--seconds", float, default=10, quick=0.3, help="the length of a measurement")
    parser.add_argument("--main-rows", action="store_true", help="only puts, ranges and the Go client")


def run(options, report):
    subprocess.run(["go", "-C", f"{ROOT}/tests/clients", "build", "-o", os.path.abspath(API_SERVER), "./apiserver"], check=True)
    comparison = Comparison(options, report)
    comparison.measure()
    return comparison.text()
