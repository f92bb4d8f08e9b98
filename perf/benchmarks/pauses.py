"""Measures the slowest request of a bystander during each everyday event, with three members.

One client puts a key at the leader, and another reads it at a follower, every 5 ms. They retry a request that fails, and the
retries count toward its time. The events run on one cluster for each server and round, in the order of --events' default.

The store and the memory are those of the row `three` of `steady`, and the same load overwrites the store until it is in its
steady state. That load and its compactions stop before the first event. The events that write many keys come after the
restart of a follower and the defragmentation, so that these two still find the store as the load has left it.

What the members log during each event is kept in pauses-logs in --dir. cored logs each request that takes over 50 ms.
"""

import argparse
import concurrent.futures
import contextlib
import dataclasses
import http.client
import json
import os
import pathlib
import shutil
import subprocess
import threading
import time

from benchmarks.steady import ROWS
from common.report import number, table
from common.saturation import RETENTION_S, VALUE_BYTES, Writer, add_warmup_flags, limited_servers, memory_limit, warm_up_server
from common.servers import take_turns
from harness import TIMEOUT_S, b64, call, free_ports, until, url

TITLE = "Pauses"
DURATION = "20 minutes"
NEEDS = "root, etcd and etcdctl"

INTERVAL_S = 0.005
GOAL_MS = 50
TXN_OPS = 10_000
STORE = ROWS["three"]
# The load's keys are numbers with leading zeros.
PREFIX = "0"
# The sizes with the default of --keys. They scale with that flag.
DELETED_KEYS = 200_000
LEASED_KEYS = 50_000
# Values of 40,000 bytes: more than the 256 MiB of WAL after which cored writes a checkpoint.
CHECKPOINT_PUTS = 8000
# Longer than the 30 s after which the balancer gathers the keys.
FALLING_S = 40

# By name: the label, and the method of `Run` that prepares the event and then runs it beside the bystanders.
EVENTS = {}


def event(label):
    def register(method):
        EVENTS[method.__name__.replace("_", "-")] = label, method
        return method

    return register


def scaled(size, options):
    return max(1, size * options.keys // STORE.keys)


@dataclasses.dataclass(order=True)
class Slowest:
    ms: float = 0
    began_unix_s: float = 0

    def __str__(self):
        began = time.strftime("%H:%M:%S", time.gmtime(self.began_unix_s))
        return f"{self.ms:.0f} ms from {began}.{int(self.began_unix_s % 1 * 1000):03}Z"


def bystander(port, path, request, stop):
    """Sends a request every 5 ms on one connection until `stop` is set, and returns the slowest."""
    body = json.dumps(request).encode()
    slowest = Slowest()
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)) as connection:

        def succeeds():
            try:
                connection.request("POST", path, body)
                response = connection.getresponse()
                response.read()
                return response.status == 200
            except (OSError, http.client.HTTPException):
                connection.close()
                return False

        while not stop.wait(INTERVAL_S):
            began_unix_s = time.time()
            began = time.monotonic()
            until(f"a bystander's {path}", succeeds, interval_s=INTERVAL_S)
            slowest = max(slowest, Slowest(1000 * (time.monotonic() - began), began_unix_s))
    return slowest


class Run:
    """The events on one cluster."""

    def __init__(self, servers, memory_mib, options):
        self.servers = servers
        self.memory_mib = memory_mib
        self.options = options
        self.writer = Writer(servers, options.keys)
        self.keys = self.writer.shape
        # The first revision that `write_history` has written.
        self.history_start = None

    def reach_steady_state(self, server, report):
        self.writer.fill()
        # Automatic compactions would continue, and add their pauses to those of every event.
        with self.servers.compacting(RETENTION_S):
            warm_up_server(self.writer, server, self.options, report)
        self.find_roles()
        # This waits for the earlier compactions, which etcd has queued. The put gives it a revision that is not yet compacted.
        self.post("kv/put", {"key": b64("bystander")})
        self.compact()

    def compact(self):
        request = {"revision": self.servers.revision(self.leader), "physical": True}
        self.servers.post("kv/compaction", request, self.leader, timeout_s=300)

    def write_history(self):
        """Writes one more version of each key, unless an earlier event has done so."""
        if self.history_start is None:
            self.history_start = self.servers.revision(self.leader) + 1
            self.writer.fill()

    def find_roles(self):
        self.leader = self.servers.leader()
        self.follower = (self.leader + 1) % 3
        self.other = (self.leader + 2) % 3

    def measure(self, name):
        """Returns the slowest put and the slowest read of an event."""
        self.log_path = pathlib.Path(self.options.logs, f"{self.servers.name}-{name}.log")
        _, method = EVENTS[name]
        method(self)
        put, read = self.slowest
        print(f"{self.servers.name}: {name}: put {put}, read {read}", flush=True)
        return put.ms, read.ms

    @contextlib.contextmanager
    def bystanders(self, writer=None):
        """Measures during its block and a little longer, because work may continue in the background."""
        writer = self.leader if writer is None else writer
        # What the preparation has written must not count.
        os.sync()
        time.sleep(self.options.margin_s)
        log_sizes = {process.log: os.path.getsize(process.log) for process in self.servers.processes}
        stop = threading.Event()
        key = {"key": b64("bystander")}
        with concurrent.futures.ThreadPoolExecutor() as pool:
            put = pool.submit(bystander, self.servers.clients[writer], "/v3/kv/put", key | {"value": b64("1")}, stop)
            read = pool.submit(bystander, self.servers.clients[self.follower], "/v3/kv/range", key, stop)
            try:
                yield
                time.sleep(self.options.margin_s)
            finally:
                stop.set()
        self.slowest = put.result(), read.result()
        with open(self.log_path, "w") as kept:
            print(f"The leader was m{self.leader}. The slowest put at m{writer}: {put.result()}.", file=kept)
            print(f"The slowest read at m{self.follower}: {read.result()}.", file=kept)
            for log, size in log_sizes.items():
                with open(log, errors="replace") as lines:
                    lines.seek(size)
                    print(f"--- {os.path.basename(log)}\n{lines.read()}", file=kept)

    def etcdctl_command(self, *words):
        endpoint = url(self.servers.clients[self.leader])
        return [f"{self.options.etcd_dir}/etcdctl", f"--endpoints={endpoint}", "--command-timeout=5m", *map(str, words)]

    def etcdctl(self, *words):
        done = subprocess.run(self.etcdctl_command(*words), stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True)
        assert done.returncode == 0, f"etcdctl {words[0]}: {done.stderr[-300:]}"

    def post(self, path, request):
        return self.servers.post(path, request, self.leader)

    def member_id(self, member):
        return self.servers.post("maintenance/status", {}, member)["header"]["member_id"]

    @event("Nothing")
    def nothing(self):
        with self.bystanders():
            time.sleep(scaled(5, self.options))

    @event("Status")
    def status(self):
        with self.bystanders():
            self.etcdctl("endpoint", "status", "--cluster")

    @event("A list of all keys")
    def list(self):
        with self.bystanders():
            self.etcdctl("get", "--prefix", PREFIX)

    @event("`HashKV`")
    def hashkv(self):
        with self.bystanders():
            self.post("maintenance/hashkv", {})

    @event("`etcdctl snapshot save`, to the same disk")
    def backup(self):
        with self.bystanders():
            self.etcdctl("snapshot", "save", "backup.db")
        os.remove("backup.db")

    @event("The other follower is killed and restarts")
    def follower_restart(self):
        with self.bystanders():
            self.servers.restart(self.other)

    @event("Defragmentation of the leader")
    def defragmentation(self):
        with self.bystanders():
            self.post("maintenance/defragment", {})

    @event("A watch that replays one version of each key")
    def watch(self):
        self.write_history()
        last_key = f"{PREFIX}/last"
        self.post("kv/put", {"key": b64(last_key), "value": b64("1")})
        command = self.etcdctl_command("watch", "--prefix", PREFIX, f"--rev={self.history_start}")
        with self.bystanders(), subprocess.Popen(command, stdout=subprocess.PIPE) as watcher:
            try:
                subprocess.run(["grep", "-qx", last_key], stdin=watcher.stdout, check=True, timeout=300)
            finally:
                watcher.kill()

    @event("Writes of 20 MB/s, until after a checkpoint")
    def checkpoint(self):
        flags = f"--key-prefix large/ --key-size 16 --keys 100 --val-size 40000 --rate 500 --requests {scaled(CHECKPOINT_PUTS, self.options)}"
        with self.bystanders():
            self.servers.load(self.leader, f"put {flags}")

    @event("Compaction of one version of each key")
    def compaction(self):
        self.write_history()
        with self.bystanders():
            self.compact()

    @event("Deleting {deleted:,} keys")
    def delete(self):
        self.servers.load(self.leader, f"fill --key-prefix d/ --key-size 16 --keys {scaled(DELETED_KEYS, self.options)} --clients 8")
        with self.bystanders():
            self.etcdctl("del", "--prefix", "d/")

    @event("Revoking a lease with {leased:,} keys")
    def revoke(self):
        lease = self.post("lease/grant", {"TTL": 3600})["ID"]
        count = scaled(LEASED_KEYS, self.options)
        for first in range(0, count, 1000):
            keys = (f"l/{index:08}" for index in range(first, min(count, first + 1000)))
            self.post("kv/txn", {"success": [{"request_put": {"key": b64(key), "value": b64("1"), "lease": lease}} for key in keys]})
        with self.bystanders():
            self.post("lease/revoke", {"ID": lease})

    @event(f"A transaction with {TXN_OPS:,} puts")
    def txn(self):
        with self.bystanders():
            self.servers.load(self.leader, f"fill --key-prefix t/ --key-size 16 --val-size 100 --keys {TXN_OPS} --fill-txn {TXN_OPS}")

    @event("200 clients begin to write")
    def rising_load(self):
        with self.bystanders():
            self.servers.load(self.leader, f"put {self.keys} --clients 200 --warmup 0s --duration {scaled(12, self.options)}s")

    @event("The load falls to 500 puts a second")
    def falling_load(self):
        self.servers.load(self.leader, f"put {self.keys} --cheap --clients 1000 --warmup 0s --duration {scaled(6, self.options)}s")
        with self.bystanders():
            self.servers.load(self.leader, f"put {self.keys} --rate 500 --warmup 0s --duration {scaled(FALLING_S, self.options)}s")

    @event("A learner joins, and is promoted")
    def join(self):
        servers = self.servers
        client, peer = free_ports(2)

        def change(path, request):
            """etcd rejects a change until all members have been connected for some seconds."""
            return until(path, lambda: call(servers.clients[self.leader], f"/v3/cluster/member/{path}", request, TIMEOUT_S))

        with memory_limit(self.memory_mib) as wrapper, contextlib.ExitStack() as cleanup:
            with self.bystanders():
                added = change("add", {"peerURLs": [url(peer)], "isLearner": True})["member"]["ID"]
                servers.start_added(client, peer, wrapper)
                cleanup.callback(servers.discard_last)
                change("promote", {"ID": added})
                servers.wait_for_read(3)
            change("remove", {"ID": added})

    @event("The other follower takes the lead")
    def transfer(self):
        with self.bystanders():
            self.post("maintenance/transfer-leadership", {"targetID": self.member_id(self.other)})

    @event("The leader shuts down and restarts (the put is at a follower)")
    def leader_restart(self):
        with self.bystanders(writer=self.other):
            self.servers.shut_down(self.leader)
            self.servers.restart(self.leader)


def text(results, options):
    """`results[event, server]` has the slowest put and read of each round."""
    rows = []
    for name in options.events:
        rounds = {server: results.get((name, server), []) for server in options.servers}
        cells = ["; ".join(number(it[kind]) for it in rounds[server]) or "–" for server in options.servers for kind in (0, 1)]
        worst = {server: max(map(max, found)) for server, found in rounds.items() if found}
        verdict = "–"
        if "cored" in worst:
            verdict = "yes" if worst["cored"] <= min(GOAL_MS, worst.get("etcd", GOAL_MS)) else "**no**"
        label, _ = EVENTS[name]
        label = label.format(deleted=scaled(DELETED_KEYS, options), leased=scaled(LEASED_KEYS, options))
        rows.append([label, *cells, verdict])
    columns = [f"{server}: {kind}" for server in options.servers for kind in ("put", "read")]
    return (
        f"Three members hold {options.keys:,} keys with values of {VALUE_BYTES} bytes. Each cored member has {STORE.memory_mib:,} MiB, "
        "and etcd has no memory limit. The store is first overwritten until it is in its steady state, and then that load stops."
        "\n\nOne client puts a key at the leader, and another reads it at a follower, every 5 ms, over HTTP/1.1. The table has their "
        f"slowest request in ms, in each round. The goal is at most {GOAL_MS} ms, and no more than etcd.\n\n{table(['event', *columns, 'met'], rows)}"
    )


def names_of(choices):
    """The type of a flag that selects some of `choices`. They keep their order."""

    def parse(text):
        if unknown := set(text.split(",")) - set(choices):
            raise argparse.ArgumentTypeError(f"{', '.join(sorted(unknown))}: choose from {', '.join(choices)}")
        return [name for name in choices if name in text.split(",")]

    return parse


def add_flags(parser):
    parser.add_etcd(required=True)
    parser.add_baseline()
    parser.add_argument("--servers", type=names_of(["cored", "baseline", "etcd"]), help="such as cored; default: all")
    parser.add_argument("--events", type=names_of(EVENTS), default=",".join(EVENTS), help=f"default: {', '.join(EVENTS)}")
    parser.add_size("--keys", int, default=STORE.keys, quick=10_000, help="the size of the store; the events scale with it")
    add_warmup_flags(parser)
    parser.add_size("--rounds", int, default=2, quick=1, help="how often each server runs")
    parser.add_argument("--flag", action="append", default=[], metavar="NAME=VALUE", help="for cored, such as min-shards=2")


def run(options, report):
    options.servers = [server for server in options.binaries if server in (options.servers or options.binaries)]
    options.margin_s = 0.2 if options.quick else 2
    options.logs = f"{options.dir}/pauses-logs"
    shutil.rmtree(options.logs, ignore_errors=True)
    os.mkdir(options.logs)
    results = {}
    for round_index in range(options.rounds):
        for server in take_turns(options.servers, round_index):
            flags = {"max_txn_ops": TXN_OPS}
            if server != "etcd":
                flags |= {"log_level": "info", "warning_unary_request_duration": f"{GOAL_MS}ms"}
            if server == "cored":
                for flag in options.flag:
                    flag_name, _, value = flag.partition("=")
                    flags[flag_name.replace("-", "_")] = value
            cluster = f"{server}-{round_index + 1}"
            binary = options.binaries[server]
            memory_mib = None if server == "etcd" else STORE.memory_mib
            with report.step(cluster), limited_servers(cluster, binary, 3, options.loadgen, memory_mib, **flags) as servers:
                events = Run(servers, memory_mib, options)
                events.reach_steady_state(server, report)
                for name in options.events:
                    # If a member has exited, this fails, and skips the events that would each wait for it.
                    events.find_roles()
                    with report.step(f"{cluster}: {name}"):
                        slowest = events.measure(name)
                        results.setdefault((name, server), []).append(slowest)
            report.write(text(results, options))
            # Deleting the data may stall the disk, which must not fall into the next measurement.
            os.sync()
    print(f"the members' logs: {options.logs}")
    return text(results, options)
