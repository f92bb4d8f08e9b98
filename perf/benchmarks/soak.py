"""Checks that nothing grows in members on which everything churns, while their data stays bounded.

Each round churns connections, TLS, logins, leases, watchers, keys, users, members, leaders and backups at full speed. It then
deletes its data and samples the idle members, which are in the same state after every round. Two of the three members live
through the whole run, and the third is replaced again and again. The run fails if a resource grows, or a write is lost.

Each member has a memory limit, and a permanent store whose index fills half of its budget. Those keys are overwritten at
random and never deleted, so checkpoints keep writing deltas and cleaning values, and each new member has to copy them.

The log of slow requests grows until it holds 360 intervals of ten seconds, and then takes a few MiB. An idle interval gets no
entry, so that takes more than an hour. Only the samples after that are compared. A shorter run cannot tell whether a growing
heap is a leak.

Requests fail during elections, and on a busy machine. Only those that succeed are counted.
"""

import collections
import concurrent.futures
import contextlib
import http.client
import itertools
import json
import os
import random
import shutil
import ssl
import statistics
import subprocess
import threading
import time
import urllib.request

from common.report import bullets, table
from common.servers import TlsServers
from common.system import disk_mib, memory_mib, thread_names
from harness import b64, memory_cgroup, until, url

TITLE = "A soak test"
DURATION = "two hours"
NEEDS = "root"

LEADER, FOLLOWER, REPLACED = range(3)
SURVIVORS = {"leader": LEADER, "follower": FOLLOWER}
SERVER_FLAGS = {
    "cores": 2, "checkpoint_wal_bytes": 8 << 20, "bcrypt_cost": 4, "auth_token_ttl": 5,
    # Certificates are still verified, but name no user, which the JSON gateway would reject.
    "client_cert_auth": "false",
}  # fmt: skip
PASSWORD = "secret"
# The permanent store grows by this many keys at a time, until it has its size. Its values are too large for the index.
STORE_STEP_KEYS = 10_000
# A cached value of this size fills its block exactly. The live heap does not count a block's padding, and the cache does, so
# with padding, their difference would grow whenever the cache shrinks.
STORE_SHAPE = f"--keys {STORE_STEP_KEYS} --val-size 176"
# Only a cluster that is stuck takes this long for a step.
TIMEOUT_S = 300
REQUEST_TIMEOUT_S = 30
SETTLE_INTERVAL_S = 1.5
# As in crates/metrics/src/slow_requests.rs.
SLOW_LOG_INTERVAL_S = 10
SLOW_LOG_INTERVALS = 360
# These threads are started on demand, up to a limit, so their number shows only the largest burst so far.
THREAD_POOLS = ("read-values", "iou-wrk")

Resource = collections.namedtuple("Resource", "label slack")
# The slack is what a resource may gain without a leak: tables and pools keep the size of the largest burst so far.
RESOURCES = {
    "heap": Resource("Live heap (KiB)", 256),
    # This is a part of the live heap.
    "index": Resource("Index (KiB)", 256),
    "resident": Resource("Resident memory (KiB)", 16 << 10),
    "disk": Resource("Disk (KiB)", 64 << 10),
    "files": Resource("Open files", 2),
    "threads": Resource("Threads", 2),
    "series": Resource("Metric series", 0),
}

Sample = collections.namedtuple("Sample", "at_s is_warm churn members")


def add_flags(parser):
    parser.add_size("--minutes", float, default=120, quick=0, help="the length of the run, which has at least four rounds")
    parser.add_size("--round-seconds", float, default=30, quick=3, help="the churn between two samples")
    parser.add_argument("--memory", type=int, default=256, help="the MiB of each member; default: 256")
    parser.add_size("--index-percent", float, default=50, quick=2, help="how much of its budget the index takes")


def run(options, report):
    started = time.monotonic()
    samples = []
    findings = []
    with contextlib.ExitStack() as stack:
        wrappers = [stack.enter_context(memory_cgroup(options.memory)) for _ in range(3)]
        soak = stack.enter_context(Soak(options, wrappers))
        with report.step("churn"):
            soak.enable_auth()
            soak.fill_store(options.index_percent)
            while len(samples) < 4 or time.monotonic() < started + 60 * options.minutes:
                soak.churn(options.round_seconds)
                samples.append(soak.sample())
                print(f"round {len(samples)}: {samples[-1].members}", flush=True)
        findings.append(f"{len(samples)} rounds took {(time.monotonic() - started) / 60:.1f} minutes.")
        findings.append(
            f"Each member has {options.memory:,} MiB. At the end, the index of the {soak.store_keys:,} permanent keys takes "
            f"{soak.index_percent():.0f} % of its budget."
        )
        findings.append(f"{soak.failures:,} operations of the churn failed.")
        with report.step("verification"):
            findings.append(soak.verify())
    if len(samples) < 4:
        report.unknown.append("too few samples")
        return bullets(findings)
    return bullets(findings) + "\n" + compare(samples, report)


def compare(samples, report):
    """Compares the last third of the samples after the warm-up with the first third."""
    warm = [sample for sample in samples if sample.is_warm]
    is_warm = len(warm) >= 3
    compared = warm if is_warm else samples[len(samples) // 4 :]
    count = len(compared) // 3
    early, late = compared[:count], compared[-count:]
    rows = []
    growing = []
    heap_growth = {}
    for (resource, (label, slack)), member in itertools.product(RESOURCES.items(), SURVIVORS):
        before, after = ([sample.members[member][resource] for sample in part] for part in (early, late))
        growth = statistics.median(after) - statistics.median(before)
        if count < 3 or (resource == "heap" and not is_warm):
            reason = "too few samples" if count < 3 else "still warming up"
            verdict = f"**unknown**: {reason}"
            report.unknown.append(reason)
        # Caches fill and empty, so the ranges must be apart.
        elif min(after) <= max(before) + slack:
            verdict = "flat"
        else:
            verdict = "**growing**"
            growing.append(f"{label} of the {member}")
        if resource == "heap":
            heap_growth[member] = growth * 1024
        ranges = [f"{min(values):,} to {max(values):,}" for values in (before, after)]
        rows.append([f"{label}, {member}", *ranges, f"{growth:+,.0f}", f"{slack:,}", verdict])

    units = []
    for kind, total in sorted(samples[-1].churn.items()):
        before, after = (statistics.median(sample.churn[kind] for sample in part) for part in (early, late))
        per_unit = [f"{growth / (after - before):+,.2f}" if after > before else "–" for growth in heap_growth.values()]
        units.append([kind, f"{total:,}", f"{after - before:,.0f}", *per_unit])
    spans = [f"minutes {part[0].at_s / 60:.0f} to {part[-1].at_s / 60:.0f}" for part in (early, late)]
    with report.step("comparison"):
        assert not growing, f"these grow: {'; '.join(growing)}"
    return (
        "A resource grows if every late sample exceeds every early one by more than the slack. "
        "The members are named after their roles during the samples.\n\n"
        + table(["idle member", *spans, "change of median", "slack", "verdict"], rows)
        + "\nThe last two columns are the change of the live heap in bytes per unit, if that kind of churn had caused all of it.\n\n"
        + table(["churn", "total", "between the medians", *heap_growth], units)
    )


class Rejected(Exception):
    """The server has responded with an error."""


FAILURES = (Rejected, OSError, http.client.HTTPException)


def slow_log_interval():
    return int(time.time()) // SLOW_LOG_INTERVAL_S


def loopback_address():
    """Another address each time, because members keep state per address."""
    return f"127.{random.randrange(1, 255)}.{random.randrange(256)}.{random.randrange(1, 255)}"


def prefix(text):
    """The range of the keys below `text`, which ends with a slash."""
    return {"key": b64(text), "range_end": b64(text[:-1] + "0")}


class Client(http.client.HTTPSConnection):
    """A new TLS connection to the JSON gateway of a member."""

    def __init__(self, soak, member, token=None):
        address = soak.tls_urls[member].removeprefix("https://")
        super().__init__(address, context=soak.context, timeout=REQUEST_TIMEOUT_S, source_address=(loopback_address(), 0))
        self.soak, self.token = soak, token
        soak.count("TLS connections of the JSON gateway")

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.close()

    def open(self, path, request):
        """Returns the response, which has a line for each message."""
        self.request("POST", f"/v3/{path}", json.dumps(request), {"authorization": self.token} if self.token else {})
        response = self.getresponse()
        if response.status != 200:
            raise Rejected(f"{path}: {response.read().decode()}")
        return response

    def call(self, path, **request):
        return json.loads(self.open(path, request).read())

    def log_in(self, user):
        self.token = None
        self.token = self.call("auth/authenticate", name=user, password=PASSWORD)["token"]
        self.soak.count("logins")


def next_result(response):
    line = response.readline()
    if not line or "result" not in (message := json.loads(line)):
        raise Rejected(f"a stream ended with {line}")
    return message["result"]


class Soak(TlsServers):
    def __init__(self, options, wrappers):
        super().__init__("cored", options.cored, 3, options.loadgen, wrappers=wrappers, **SERVER_FLAGS)
        self.context = ssl.create_default_context(cafile=f"{self.certificates}/ca.crt")
        self.context.load_cert_chain(f"{self.certificates}/client.crt", f"{self.certificates}/client.key")
        self.lock = threading.Lock()
        self.counts = collections.Counter()
        self.started_s = time.monotonic()
        # The intervals of the log of slow requests in which there was churn.
        self.busy_intervals = set()
        self.failures = 0
        self.store_keys = 0
        self.numbers = itertools.count()
        # Only a member without data reads it.
        self.flags["initial_cluster_state"] = "existing"

    def count(self, kind, count=1):
        with self.lock:
            self.counts[kind] += count

    def unique(self):
        return f"{next(self.numbers):x}"

    @contextlib.contextmanager
    def root(self, member=None):
        with Client(self, random.choice([LEADER, FOLLOWER]) if member is None else member) as client:
            client.log_in("root")
            yield client

    def retry(self, what, step, member=None):
        """Repeats `step` with a new client until it returns a true value."""
        errors = collections.deque(maxlen=1)

        def attempt():
            for name, survivor in SURVIVORS.items():
                assert self.processes[survivor].poll() is None, f"the {name} has exited"
            try:
                with self.root(member) as client:
                    return step(client)
            except FAILURES as error:
                errors.append(error)

        try:
            return until(what, attempt, TIMEOUT_S)
        except AssertionError as error:
            raise AssertionError(f"{error}; last error: {list(errors)}") from None

    def enable_auth(self):
        def attempt():
            steps = {
                "user/add": {"name": "root", "password": PASSWORD}, "role/add": {"name": "root"},
                "user/grant": {"user": "root", "role": "root"}, "enable": {},
            }  # fmt: skip
            # An earlier attempt may have done a step.
            for path, request in steps.items():
                with contextlib.suppress(*FAILURES), Client(self, LEADER) as client:
                    client.call(f"auth/{path}", **request)
            with contextlib.suppress(*FAILURES), self.root():
                return True

        until("authentication", attempt, TIMEOUT_S)

    def index_percent(self):
        metrics = self.metrics(LEADER)
        return 100 * metrics["cored_index_bytes"] / metrics["cored_index_limit_bytes"]

    def fill_store(self, percent):
        while self.index_percent() < percent:
            # A key's first overwrite adds 16 bytes to the index. During the churn, that would look like a leak for hours.
            for _ in range(2):
                self.generate(f"fill --clients 4 {STORE_SHAPE}", self.store_prefix(self.store_keys))
            self.store_keys += STORE_STEP_KEYS
            # The first versions would count toward `percent`, although the churn removes them.
            self.retry("a compaction", self.compact_history)
            # Keys enter the index with a checkpoint.
            self.checkpoint(LEADER)

    @staticmethod
    def store_prefix(key):
        return f"s/{key // STORE_STEP_KEYS}/"

    def checkpoint(self, member):
        self.retry("a checkpoint", lambda client: client.call("maintenance/defragment") is not None, member)

    def churn(self, seconds):
        """Repeats each kind of churn in a thread of its own, at least once."""
        end = time.monotonic() + seconds
        first_interval = slow_log_interval()

        def repeat(step):
            while True:
                try:
                    step()
                except FAILURES:
                    with self.lock:
                        self.failures += 1
                if time.monotonic() >= end:
                    return

        steps = [
            self.write_keys, self.overwrite_store, self.watch_keys, self.serve_user, self.hold_lease, self.back_up,
            self.change_members,
        ]  # fmt: skip
        with concurrent.futures.ThreadPoolExecutor(len(steps)) as pool:
            list(pool.map(repeat, steps))
        self.busy_intervals.update(range(first_interval, slow_log_interval() + 1))

    def generate(self, flags, key_prefix=None):
        """Runs cored-loadgen on new connections, and returns its result. Without `key_prefix`, it uses new keys."""
        key_prefix = key_prefix or f"k/{self.unique()}/"
        files = {"cacert": "ca.crt", "cert": "client.crt", "key": "client.key"}
        command = [
            self.loadgen, "--key-size=24", *flags.split(), *(f"--{flag}={self.certificates}/{file}" for flag, file in files.items()),
            f"--endpoints={self.tls_urls[LEADER]},{self.tls_urls[FOLLOWER]}", f"--sources={loopback_address()}",
            f"--user=root:{PASSWORD}", "--keep", f"--key-prefix={key_prefix}",
            f"--patience={TIMEOUT_S}s", "--quiet", "--json=-",
        ]  # fmt: skip
        if not flags.startswith("fill"):
            command.append("--warmup=0s")
        done = subprocess.run(command, capture_output=True, text=True)
        if done.returncode == 1:
            raise Rejected(done.stderr)
        assert done.returncode in (0, 3), f"{flags}: exit code {done.returncode}: {done.stderr}{done.stdout}"
        result = json.loads(done.stdout)
        self.count("gRPC requests", max((kind["ok"] for kind in result["kinds"].values()), default=0))
        return result

    def write_keys(self):
        mix = "put=60,txn-cas=15,delete=10,range=10,lease-keepalive=5"
        size = random.choice([16, 256, 2048])
        result = self.generate(f"mix --mix {mix} --requests 3000 --clients 50 --keys 100000 --val-size {size} --verify")
        self.count("unique keys, read back", result["verify"]["keys"])

    def overwrite_store(self):
        key_prefix = self.store_prefix(random.randrange(self.store_keys))
        result = self.generate(f"put --requests 2000 --clients 50 --seed {random.getrandbits(32)} {STORE_SHAPE}", key_prefix)
        self.count("permanent keys overwritten", result["kinds"]["put"]["ok"])

    def watch_keys(self):
        result = self.generate("watch --requests 10 --clients 5 --watchers 300 --streams 30 --keys 10 --prev-kv")
        self.count("watchers", result["watch"]["watchers"])

    def serve_user(self):
        """The life of a user and its role. Its watcher is never canceled, and its connections just close."""
        name = f"user-{self.unique()}"
        keys = prefix(f"k/{name}/")
        with self.root() as root:
            root.call("auth/role/add", name=name)
            root.call("auth/role/grant", name=name, perm={"permType": "READWRITE", **keys})
            root.call("auth/user/add", name=name, password=PASSWORD)
            root.call("auth/user/grant", user=name, role=name)
            with Client(self, random.randrange(3)) as client:
                client.log_in(name)
                with Client(self, random.randrange(3), client.token) as watcher:
                    with watcher.open("watch", {"create_request": keys}) as events:
                        next_result(events)
                        self.count("watchers")
                        client.call("kv/put", key=keys["key"])
                        next_result(events)
                with contextlib.suppress(Rejected):
                    client.call("kv/put", key=b64("forbidden"))
            root.call("auth/user/delete", name=name)
            root.call("auth/role/delete", role=name)
        self.count("users and roles")

    def hold_lease(self):
        """Leases with a lock each. Half of them are revoked, and the others expire."""
        with self.root() as client:
            for is_revoked in (True, False):
                lease = client.call("lease/grant", TTL=2)["ID"]
                self.count("leases")
                client.call("lock/lock", name=b64(f"k/lock/{lease}"), lease=lease)
                client.call("lease/keepalive", ID=lease)
                if is_revoked:
                    client.call("lease/revoke", ID=lease)

    def back_up(self):
        """A backup in either format, a quarter of which are abandoned, and a compaction."""
        with self.root() as client, client.open("maintenance/snapshot", {"coredNative": random.random() < 0.5}) as chunks:
            is_abandoned = random.random() < 0.25
            while "remaining_bytes" in next_result(chunks) and not is_abandoned:
                pass
        self.count("backups")
        # The load generator reads and watches only at the latest revision.
        with self.root() as client:
            client.call("kv/compaction", revision=client.call("kv/range", key=b64("x"))["header"]["revision"])

    def change_members(self):
        """Adds and removes learners that never start, and replaces a running member. Ends with three running members."""
        for _ in range(10):
            learner = f"https://{loopback_address()}:1"
            self.add_member(learner, isLearner=True)
            self.remove_member(learner)
        self.make_leader(FOLLOWER)
        self.make_leader(REPLACED)
        peer_url = url(self.peers[REPLACED], "https")
        old = self.processes[REPLACED]
        # A leader is either killed, or asked to remove itself.
        if random.random() < 0.5:
            old.kill_and_wait()
        self.remove_member(peer_url)
        old.wait(TIMEOUT_S)
        self.count("elections")
        self.started.remove(old)
        shutil.rmtree(self.data_dir(REPLACED))
        os.remove(old.log)
        self.add_member(peer_url)
        self.processes[REPLACED] = self.start(REPLACED)
        self.retry("the new member", lambda client: client.call("kv/range", key=b64("x")), REPLACED)
        self.count("members replaced")

    @staticmethod
    def find_member(client, peer_url):
        members = client.call("cluster/member/list", linearizable=True)["members"]
        return next((member["ID"] for member in members if member["peerURLs"] == [peer_url]), None)

    def add_member(self, peer_url, **fields):
        def add(client):
            return self.find_member(client, peer_url) or client.call("cluster/member/add", peerURLs=[peer_url], **fields)

        self.retry("adding a member", add)

    def remove_member(self, peer_url):
        def remove(client):
            member = self.find_member(client, peer_url)
            return not member or client.call("cluster/member/remove", ID=member)

        self.retry("removing a member", remove)
        self.count("member IDs removed")

    def make_leader(self, wanted):
        def transfer(client):
            ids = [self.find_member(client, url(port, "https")) for port in self.peers]
            leader = client.call("maintenance/status").get("leader")
            if leader in ids and leader != ids[wanted]:
                with self.root(ids.index(leader)) as old:
                    old.call("maintenance/transfer-leadership", targetID=ids[wanted])
                self.count("elections")
            return leader == ids[wanted]

        self.retry("a transfer of leadership", transfer)

    def sample(self):
        """Brings the cluster into the state that it has after every round, and measures the survivors."""
        self.retry("deleting the data", self.delete_data)
        self.make_leader(LEADER)
        for member in SURVIVORS.values():
            self.checkpoint(member)
        # Memory, threads and files are released on timers. So measure until the heap and the counts have stopped falling.
        lowest = self.measure()
        while True:
            time.sleep(SETTLE_INTERVAL_S)
            before, now = lowest, self.measure()
            lowest = {name: {resource: min(before[name][resource], now[name][resource]) for resource in RESOURCES} for name in now}
            if all(lowest[name][it] == before[name][it] for name in now for it in ("heap", "files", "threads", "series")):
                is_warm = len(self.busy_intervals) >= SLOW_LOG_INTERVALS
                return Sample(time.monotonic() - self.started_s, is_warm, self.counts.copy(), lowest)

    @staticmethod
    def delete_data(client):
        """Also deletes what failed steps have left. Returns whether nothing is left."""
        leases = client.call("lease/leases").get("leases", [])
        for lease in leases:
            client.call("lease/revoke", ID=lease["ID"])
        for kind, field in ("user", "name"), ("role", "role"):
            for name in set(client.call(f"auth/{kind}/list")[f"{kind}s"]) - {"root"}:
                client.call(f"auth/{kind}/delete", **{field: name})
        client.call("kv/deleterange", **prefix("k/"))
        Soak.compact_history(client)
        return not leases

    @staticmethod
    def compact_history(client):
        # A compaction keeps the tombstones of its own revision.
        revision = client.call("kv/put", key=b64("x"))["header"]["revision"]
        return client.call("kv/compaction", revision=revision, physical=True)

    def measure(self):
        found = {}
        for name, member in SURVIVORS.items():
            pid = self.processes[member].pid
            with urllib.request.urlopen(f"{url(self.clients[member])}/metrics", timeout=TIMEOUT_S) as response:
                lines = response.read().decode().splitlines()
            series = dict(line.rsplit(" ", 1) for line in lines if not line.startswith("#"))
            found[name] = {
                "heap": int(float(series["cored_heap_live_bytes"]) - float(series["cored_value_cache_bytes"])) >> 10,
                "index": int(float(series["cored_index_bytes"])) >> 10,
                "resident": int(memory_mib(pid)["rss_mib"] * 1024),
                "disk": int(disk_mib(self.data_dir(member)) * 1024),
                "files": len(os.listdir(f"/proc/{pid}/fd")),
                "threads": sum(not name.startswith(THREAD_POOLS) for name in thread_names(pid)),
                "series": len(series),
            }
        return found

    def verify(self):
        hashes = {self.retry("a hash", lambda client: client.call("maintenance/hashkv"), it)["hash"] for it in range(3)}
        assert len(hashes) == 1, "the members have different data"
        count = self.retry("a count", lambda client: client.call("kv/range", **prefix("s/"), count_only=True)).get("count", 0)
        assert int(count) == self.store_keys, f"{count} of the {self.store_keys} permanent keys are left"
        for member in SURVIVORS.values():
            self.shut_down(member)
            subprocess.run([self.binary, "verify", self.data_dir(member)], check=True)
        return "All members have the same hash at the end, and `cored verify` passes for the two that lived through the run."
