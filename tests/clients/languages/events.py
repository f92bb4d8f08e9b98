"""Takes all clients through the same events, first with etcd and then with cored.

Each library runs in one `driver.*` process, which reads these commands and prints `reply ok` or `reply ERROR` for each:

    connect PORT [USER PASSWORD]
    watch KEY                       later prints `event VALUE [term TERM]`, and `ended KEY` if the library gives up
    put KEY VALUE
    close

Before each event, a client connects anew and watches a key. It has survived if that watcher gets the next write, and if it
can write. The drivers neither resume a watch nor log in again: only the libraries do.
"""

import contextlib
import http.client
import itertools
import json
import re
import signal
import socket
import subprocess
import time
from pathlib import Path

from harness import TIMEOUT_S, Cluster, Process, b64, call, free_ports, until, url

TOKEN_TTL_S = 5
ALL = ["python", "gateway", "java", "node", "proxy"]
# What does not survive an event with etcd. Everything else must, with both servers.
LOST_WITH_ETCD = {
    "a restart": {"watch": ["python", "gateway"]},
    "a replaced binary": {"watch": ["python", "gateway"]},
    "an expired token": {"put": ["python", "gateway"]},
    "a restart that loses the tokens": {"watch": ["python", "gateway", "node", "proxy"], "put": ["python", "gateway"]},
    "the same password": {"put": ["python", "gateway"]},
    "a different password": {"put": ALL},
}
# The watchers that survive with etcd but not with cored. docs/etcd.md lists these differences.
DIFFERENCES = {"a catch-up": ["python", "gateway"], "a different password": ALL}
# These report the end of a watch. The others may retry forever, which no test can wait for.
REPORT_END = ["python", "gateway"]
NUMBERS = itertools.count()


def is_cored(binary):
    return "cored" in subprocess.run([binary, "--version"], capture_output=True, text=True).stdout


class Library:
    def __init__(self, name, command, **options):
        self.name = name
        self.process = Process(command, f"driver-{name}.log", stdin=subprocess.PIPE, text=True, **options)
        self.commands = 0

    def output(self):
        assert self.process.poll() is None, f"the driver of {self.name} has exited"
        return Path(self.process.log).read_text(errors="replace")

    def send(self, *words):
        """Returns whether the command has succeeded."""
        print(*words, file=self.process.stdin, flush=True)
        self.commands += 1
        unread = lambda: re.findall(r"^reply (.*)\n", self.output(), re.MULTILINE)[self.commands - 1 :]
        return until(f"{self.name} replies to {words}", unread) == ["ok"]

    def kill(self):
        self.process.kill_and_wait()


class Proxy:
    """etcd's gRPC proxy, with a library's commands. Each is a new etcdctl, but the proxy has one stream for all watchers."""

    name = "proxy"

    def __init__(self, tools):
        self.tools = tools
        self.processes = []

    def output(self):
        return Path("proxy-clients.log").read_text()

    def send(self, command, *words):
        if command == "connect":
            (port,) = free_ports(1)
            flags = [f"--listen-addr=127.0.0.1:{port}", f"--endpoints={url(words[0])}"]
            self.processes.append(Process([self.tools / "server", "grpc-proxy", "start", *flags], "proxy.log"))
            self.etcdctl = [self.tools / "etcdctl", f"--endpoints=127.0.0.1:{port}", "--dial-timeout=30s"]
            if words[1:]:
                self.etcdctl.append("--user=" + ":".join(words[1:]))
            until("the proxy listens", lambda: is_listening(port))
        elif command == "watch":
            self.processes.append(Process([*self.etcdctl, "watch", *words], "proxy-clients.log"))
        elif command == "put":
            return Process([*self.etcdctl, "put", *words], "proxy-clients.log").wait() == 0
        else:
            self.kill()
        return True

    def kill(self):
        while self.processes:
            self.processes.pop().kill_and_wait()


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Store(Cluster):
    """A cluster whose clients all use the member `home`."""

    def __init__(self, name, binary, members):
        self.home = 0
        self.login = []
        self.seen = {}
        # With these, the server soon needs a snapshot for a member that lags.
        flags = {"snapshot_count": 100, "snapshot_catchup_entries": 10}
        if is_cored(binary):
            flags["checkpoint_wal_bytes"] = 4 << 20
        super().__init__(name, binary, members, log_level="info", bcrypt_cost=4, auth_token_ttl=TOKEN_TTL_S, **flags)

    def close(self):
        self.kill()

    def token(self):
        return self.try_post("auth/authenticate", {"name": "root", "password": "root"}).get("token")

    def try_post(self, path, request, token=None):
        """Returns the response of `home`, which may be an error, or an empty one if there is none."""
        headers = {"Authorization": token} if token else {}
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.clients[self.home], timeout=30)) as connection:
            try:
                connection.request("POST", f"/v3/{path}", json.dumps(request), headers)
                return json.load(connection.getresponse())
            except (OSError, http.client.HTTPException, ValueError):
                return {}

    def post(self, path, **request):
        """Retries a request until it succeeds. The cluster ID must stay, and no counter may fall."""

        def attempt():
            response = self.try_post(path, request, self.login and self.token())
            return "header" in response and response

        response = until(f"a response to {path}", attempt)
        fields = response | response["header"]
        if path in ("kv/put", "maintenance/status"):
            assert self.seen.setdefault("cluster_id", fields["cluster_id"]) == fields["cluster_id"], "the cluster ID has changed"
            # With several members, the index includes entries that a new leader may discard.
            index = {"raftIndex"} if len(self.clients) == 1 else set()
            for name in fields.keys() & ({"revision", "raft_term", "raftTerm"} | index):
                assert int(fields[name]) >= self.seen.get(name, 0), f"{name} has fallen from {self.seen[name]}: {response}"
                self.seen[name] = int(fields[name])
        return response

    def write(self, key):
        """Writes a value that is part of no other, and returns it."""
        value = f"<{key}:{next(NUMBERS)}>"
        self.post("kv/put", key=b64(key), value=b64(value))
        self.post("maintenance/status")
        return value

    def restart(self, index, signal_number=signal.SIGTERM):
        self.processes[index].send_signal(signal_number)
        self.processes[index].wait(TIMEOUT_S)
        self.processes[index] = self.start(index)

    def use_follower(self):
        """Makes a follower the home of the next clients, and returns the leader."""
        leader = self.leader()
        if leader == self.home:
            self.home = (leader + 1) % len(self.clients)
            # One member may lag behind another.
            self.seen = {}
        return leader

    def fall_behind(self):
        """Pauses `home` while the others discard entries. Returns whether it has then copied their state."""
        process = self.processes[self.home]
        others = [port for port in self.clients if port != self.clients[self.home]]
        process.send_signal(signal.SIGSTOP)
        for _ in range(3):
            # In all, more messages than a leader sends without an acknowledgment.
            for _ in range(200):
                call(others[0], "/v3/kv/put", {"key": b64("filler"), "value": b64("x" * 20_000)}, TIMEOUT_S)
            # cored writes a checkpoint for this, and then evicts the entries beyond its limit.
            for port in others:
                call(port, "/v3/maintenance/defragment", {}, TIMEOUT_S)
        process.send_signal(signal.SIGCONT)
        self.post("kv/range", key=b64("filler"), count_only=True)
        log = Path(process.log).read_bytes()[process.log_start :]
        return b"applied snapshot" in log or b"the checkpoint was replaced" in log

    def expire_tokens(self):
        """Returns whether a token that is newer than those of the clients has expired. Polling would renew it."""
        token = until("a token", self.token)
        time.sleep(TOKEN_TTL_S + 2)
        return "invalid auth token" in self.try_post("kv/range", {"key": b64("x")}, token).get("message", "")


class Events:
    def __init__(self, clients, is_etcd):
        self.clients = clients
        self.is_etcd = is_etcd

    def wait_for_watchers(self, store, clients, key):
        """Not every client tells when its watcher exists, so this writes until all have received a value."""
        values = []

        def are_watching():
            values.append(store.write(key))
            return all(any(value in client.output() for value in values) for client in clients)

        until(f"{[client.name for client in clients]} watch {key}", are_watching, interval_s=0.2)

    @contextlib.contextmanager
    def event(self, name, store):
        """Checks what survives the body of the `with` statement."""
        started = time.monotonic()
        key = f"key-{next(NUMBERS)}."
        for client in self.clients:
            connect = ["connect", store.clients[store.home], *store.login]
            # On a busy machine, a token can expire before its first use.
            until(f"{client.name} watches", lambda: client.send(*connect) and client.send("watch", key))
        self.wait_for_watchers(store, self.clients, key)
        yield
        value = store.write(key)
        lost = LOST_WITH_ETCD.get(name, {})
        differences = [] if self.is_etcd else DIFFERENCES.get(name, [])
        for client in self.clients:
            if client.name not in lost.get("watch", []) + differences:
                until(f"the watch of {client.name} survives {name}", lambda: value in client.output())
            elif client.name in REPORT_END and (self.is_etcd or client.name in differences):
                until(f"the watch of {client.name} ends after {name}", lambda: f"ended {key}" in client.output())
            if client.name not in lost.get("put", []):
                until(f"{client.name} writes after {name}", lambda: client.send("put", "written", "x"))
            terms = [int(term) for term in re.findall(rf"<{key}:\d+> term (\d+)\n", client.output())]
            assert terms == sorted(terms), f"{client.name} has seen the terms {terms} around {name}"
            client.send("close")
        server = "etcd" if self.is_etcd else "cored"
        print(f"PASS: {server}, {name}, {time.monotonic() - started:.1f} s", flush=True)

    def without_authentication(self, store):
        with self.event("a compaction", store):
            store.write("other")
            store.post("kv/compaction", revision=store.seen["revision"], physical=True)
        with self.event("a restart", store):
            store.restart(store.home)
        leader = store.use_follower()
        with self.event("a new leader", store):
            old = store.post("maintenance/status")["leader"]
            store.processes[leader].kill_and_wait()
            until("another member leads", lambda: store.post("maintenance/status").get("leader", old) != old)
        store.processes[leader] = store.start(leader)
        store.use_follower()
        # This comes last: with such frequent snapshots, etcd may not start again after it has received one.
        with self.event("a catch-up", store):
            until("the member copies the state of another", store.fall_behind, 3 * TIMEOUT_S)

    def with_authentication(self, store):
        store.post("auth/role/add", name="root")
        for user, password in ("root", "root"), ("app", "secret"):
            store.post("auth/user/add", name=user, password=password)
            store.post("auth/user/grant", user=user, role="root")
        store.post("auth/enable")
        store.login = ["app", "secret"]
        with self.event("an expired token", store):
            until("the tokens expire", store.expire_tokens)
            key = f"key-{next(NUMBERS)}."
            for client in self.clients:
                client.send("watch", key)
            # etcd rejects this second watcher unless the library logs in again. cored accepts it on an existing stream.
            accepted = ["java"] if self.is_etcd else ["java", "python", "node", "proxy"]
            self.wait_for_watchers(store, [client for client in self.clients if client.name in accepted], key)
        with self.event("a restart that loses the tokens", store):
            store.restart(store.home, signal.SIGKILL)
        with self.event("the same password", store):
            store.post("auth/user/changepw", name="app", password="secret")
        with self.event("a different password", store):
            store.post("auth/user/changepw", name="app", password="different")

    def replace_binary(self, store, binary):
        # Each restart raises the term.
        for _ in range(3):
            store.restart(0)
            store.leader()
        with self.event("a replaced binary", store):
            store.binary = binary
            store.restart(0)


def test(clients, etcd, server):
    for name, binary in [("etcd", etcd), ("cored", server)] if is_cored(server) else [("etcd", server)]:
        events = Events(clients, is_etcd=name == "etcd")
        with contextlib.closing(Store(name, binary, members=3)) as store:
            events.without_authentication(store)
        with contextlib.closing(Store(f"{name}-auth", binary, members=3)) as store:
            events.with_authentication(store)
        with contextlib.closing(Store(f"{name}-single", etcd, members=1)) as store:
            events.replace_binary(store, binary)
