#!/usr/bin/env python3
"""Runs the guide in deploy/README.md that migrates three kubeadm nodes from etcd, while a client writes and watches.

Usage: tests/kubernetes/kubeadm.py [BINARIES]     By default target/debug.

Needs root, `ip`, `curl` and PyYAML. `kube-apiserver` and `kubeadm` are found as in run.py, and etcd is the one built by
tests/clients/run.sh. nodes.py describes the nodes.

The guide's shell blocks run as written, by the rules of tests/readme.py. Only the first two nodes have an API server, so
the third skips the commands for it. The first attempt moves one API server, must fail to take over, and rolls back. The
second attempt goes through all steps.

The client creates, updates and deletes config maps throughout. In the end, the API servers must list exactly what it has
written. Its watches must have received every event once and in order, only ever resuming from their last resource version.
"""

import base64
import collections
import contextlib
import http.client
import itertools
import json
import os
import pathlib
import queue
import re
import subprocess
import sys
import tempfile
import threading
import time
import traceback

import yaml

sys.path.insert(0, os.path.join(os.path.dirname(os.path.abspath(__file__)), ".."))
import harness
import readme
from api import Api, find_binary
from harness import ROOT, print_log_tails
from nodes import CRICTL, Node, create_network

TIMEOUT_S = readme.TIMEOUT_S = 120
GUIDE = ROOT / "deploy/README.md"
ETCD = ROOT / "target/clients/server"
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
PKI = "/etc/kubernetes/pki/etcd"
COREDCTL = [
    "coredctl", "--endpoints=https://127.0.0.1:2379", f"--cacert={PKI}/ca.crt",
    f"--cert={PKI}/healthcheck-client.crt", f"--key={PKI}/healthcheck-client.key",
]  # fmt: skip

# `version` is the resource version. It is 0 for a writer that has missed the response, or has deleted the object.
Event = collections.namedtuple("Event", "type name value version")


def until(what, check):
    return harness.until(what, check, TIMEOUT_S, interval_s=0.1)


def connect(node):
    return Api(6443, node.address, "admin.pem")


class Balancer:
    """Chooses the API servers in turn. Like a load balancer, it skips one that has failed until that is ready again."""

    def __init__(self, nodes):
        self.ready = queue.Queue()
        for node in nodes:
            self.ready.put(connect(node))

    def take(self):
        return self.ready.get()

    def give_back(self, api):
        self.ready.put(api)

    def give_back_when_ready(self, api):
        # In the background, because a starting API server accepts connections seconds before it responds.
        def check():
            api.connection = None
            until(f"{api.host} is ready again", lambda: api.call("GET", "/readyz")[0] == 200)
            # The thread that uses it must do its own handshake. Python leaves a failed TLS write in the thread's error
            # queue, where it fails all later reads, and only a handshake clears it (CPython bug 148594).
            api.connection = None
            self.ready.put(api)

        threading.Thread(target=check, daemon=True, name="a health check").start()

    @contextlib.contextmanager
    def without(self, node):
        while (api := self.take()).host != node.address:
            self.give_back(api)
            time.sleep(0.01)
        yield
        self.give_back_when_ready(api)


class Writer(threading.Thread):
    """Writes one config map after the other. It retries a write until it has taken effect, so it knows all events."""

    def __init__(self, nodes):
        super().__init__(daemon=True, name="the writer")
        self.balancer, self.stopped = Balancer(nodes), threading.Event()
        self.events, self.times, self.retries = [], [], 0
        self.start()

    def run(self):
        for number in itertools.count():
            name = f"written-{number}"
            path = f"{CONFIG_MAPS}/{name}"
            body = {"metadata": {"name": name}, "data": {"value": "created"}}
            version = self.write("ADDED", name, "created", "POST", CONFIG_MAPS, body)
            # With the resource version as its condition, a retry cannot update twice.
            if version:
                body = {"metadata": {"name": name, "resourceVersion": str(version)}, "data": {"value": "updated"}}
                self.write("MODIFIED", name, "updated", "PUT", path, body)
                if number % 2:
                    self.write("DELETED", name, "updated", "DELETE", path, None)
            if self.stopped.is_set():
                return

    def write(self, kind, name, value, method, path, body):
        """Returns the new resource version, or 0."""
        for attempt in itertools.count():
            api = self.balancer.take()
            status, response = api.call(method, path, body)
            if status in (200, 201):
                version = int(response["metadata"].get("resourceVersion", 0))
                break
            if attempt > 0 and status == (404 if method == "DELETE" else 409):
                # An earlier attempt has taken effect.
                version = 0
                break
            assert status in (0, 429) or status >= 500, f"{method} {name}: {response}"
            if status:
                print(f"{api.host} fails a write: {status} {response}", flush=True)
            self.balancer.give_back_when_ready(api)
            self.retries += 1
        self.balancer.give_back(api)
        self.times.append(time.monotonic())
        self.events.append(Event(kind, name, value, version))
        return version

    def longest_pause_ms(self, first=0):
        """The longest time without a successful write before write number `first`, or before a later one."""
        times = self.times[max(first - 1, 0) :]
        return 1000 * max(later - earlier for earlier, later in zip(times, times[1:]))


class Watch(threading.Thread):
    """Watches the config maps from now on, first at `nodes[0]`. When its API server stops, it resumes at the next one."""

    def __init__(self, nodes):
        super().__init__(daemon=True, name="a watch")
        self.balancer, self.events, self.opened = Balancer(nodes), [], 0
        self.start_version = int(list_config_maps(nodes[0], "?limit=1")["metadata"]["resourceVersion"])
        self.start()

    def version(self):
        return self.events[-1].version if self.events else self.start_version

    def run(self):
        while True:
            api = self.balancer.take()
            # A watch needs a connection without a timeout.
            api.connection = None
            try:
                response = api.open("GET", f"{CONFIG_MAPS}?watch=true&resourceVersion={self.version()}", timeout=None)
                assert response.status in (200, 429) or response.status >= 500, response.read()
                if response.status == 200:
                    self.opened += 1
                    self.receive(response)
            except (OSError, http.client.HTTPException):
                pass
            self.balancer.give_back_when_ready(api)

    def receive(self, response):
        for line in response:
            if not line.endswith(b"\n"):
                return
            event = json.loads(line)
            assert event["type"] != "ERROR", f"the client would have to list again: {event}"
            metadata, data = event["object"]["metadata"], event["object"]["data"]
            self.events.append(Event(event["type"], metadata["name"], data["value"], int(metadata["resourceVersion"])))


def list_config_maps(node, query=""):
    def attempt():
        status, response = connect(node).call("GET", CONFIG_MAPS + query)
        return status == 200 and response

    return until(f"{node.name} lists the config maps", attempt)


class Client:
    """A writer and its watches."""

    def __init__(self, nodes):
        self.nodes, self.watches = nodes, [Watch(nodes)]
        self.writer = Writer(nodes)
        self.reported = 0

    def report(self, what):
        """Waits for new writes, and until the watches have received them. Prints the longest pause since the last call.

        An API server has no events from before its start. The watches must pass that point before the other one stops.
        """
        count = len(self.writer.events)
        until("writes continue", lambda: len(self.writer.events) > count + 20)
        latest = max(event.version for event in self.writer.events[count:])
        until("the watches catch up", lambda: all(watch.version() >= latest for watch in self.watches))
        reported, self.reported = self.reported, len(self.writer.events)
        print(f"{what}: at most {self.writer.longest_pause_ms(reported):.0f} ms without a write", flush=True)

    def stop_and_check(self):
        self.writer.stopped.set()
        until("the writer stops", lambda: not self.writer.is_alive())
        written, first = self.writer.events, self.watches[0]
        stored = {event.name: event for event in written}
        expected = {name: event.value for name, event in stored.items() if event.type != "DELETED"}
        for node in self.nodes:
            listed = {item["metadata"]["name"]: item["data"]["value"] for item in list_config_maps(node)["items"]}
            assert listed == expected, f"{node.name} differs in {sorted(listed.items() ^ expected.items())[:10]}"

        until("the watch receives the last event", lambda: first.events[-1][:3] == written[-1][:3])
        for write, event in itertools.zip_longest(written, first.events):
            is_same = write and event and write[:3] == event[:3] and write.version in (0, event.version)
            assert is_same, f"the client wrote {write}, but its watch received {event}"
        versions = [event.version for event in first.events]
        assert versions == sorted(set(versions)), "the resource versions do not increase"
        for watch in self.watches[1:]:
            until("a later watch receives the last event", lambda: watch.version() >= first.version())
            later = [event for event in first.events if event.version > watch.start_version]
            assert watch.events == later, "the watches differ"


class Guide:
    """Runs the shell blocks of the guide's steps, in one shell for each node."""

    def __init__(self, nodes):
        self.shells = {node: node.open_shell() for node in nodes}
        self.without_api_server = nodes[2]
        lines = GUIDE.read_text().split("\n")
        # The blocks below each heading of the fourth level, by the heading's first word.
        self.steps = collections.defaultdict(list)
        for first, block in readme.blocks(GUIDE):
            heading = next(line for line in reversed(lines[: first - 1]) if re.match("##+ ", line))
            if heading.startswith("#### "):
                self.steps[heading.split()[1].rstrip(".")].append(list(readme.commands(first, block)))
        self.unused = {(step, index) for step, blocks in self.steps.items() for index in range(len(blocks))}

    def run(self, step, nodes, block=0):
        """Runs a block on one node after the other. Returns the output of the last command."""
        self.unused.discard((step, block))
        for node in nodes:
            for number, text in self.steps[step][block]:
                if node is self.without_api_server:
                    text = text.replace(" ../manifests/kube-apiserver.yaml", "")
                    if re.search("kube-apiserver|:6443", text):
                        continue
                output = self.command(node, text, f"{GUIDE}:{number}")
        return output

    def command(self, node, text, where="a command of the test"):
        command = readme.Command(self.shells[node], f"{where}, on {node.name}", text)
        command.check()
        return command.read(".out")


def create_control_plane(nodes):
    """Starts three etcd members as `kubeadm init` and `kubeadm join` do, and two API servers."""
    first, members = nodes[0], []
    for node in nodes:
        peer_url = f"https://{node.address}:2380"
        members.append(f"{node.name}={peer_url}")
        flags = {}
        if node is not first:
            node.copy_keys(first)
            flags = {"initial-cluster": ",".join(members), "initial-cluster-state": "existing"}
        node.kubeadm("certs all")
        node.kubeadm("etcd local", extraArgs=[{"name": name, "value": value} for name, value in flags.items()])
        if node is not first:
            # etcd rejects this until its members have been connected for five seconds.
            add = [*first.enter, *COREDCTL, "member", "add", node.name, f"--peer-urls={peer_url}"]
            until(f"etcd adds {node.name}", lambda: subprocess.run(add, capture_output=True).returncode == 0)
        node.kubelet.start()
        node.kubelet.wait_ready(TIMEOUT_S)
    for node in nodes[:2]:
        node.kubeadm("control-plane apiserver")
        node.kubelet.wait_ready(TIMEOUT_S)

    first.kubeadm("kubeconfig super-admin")
    user = yaml.safe_load(first.path("/etc/kubernetes/super-admin.conf").read_text())["users"][0]["user"]
    parts = [base64.b64decode(user[f"client-{part}-data"]) for part in ("certificate", "key")]
    pathlib.Path("admin.pem").write_bytes(b"".join(parts))
    until("the default namespace", lambda: connect(first).call("GET", "/api/v1/namespaces/default")[0] == 200)


def start_standby(guide, nodes, token=None):
    guide.run("1", nodes)
    if token:
        for node in nodes:
            guide.command(node, f"TOKEN={token}")
    guide.run("2", nodes)
    guide.run("3", nodes)
    for node in nodes:
        node.kubelet.wait_ready(TIMEOUT_S)
    # The standby presents its own certificate to etcd, so it must not admit a client without one.
    curl = "curl -sSf --cacert $ETCDCTL_CACERT https://127.0.0.1:12379/version"
    guide.command(nodes[0], f"{curl} --cert $ETCDCTL_CERT --key $ETCDCTL_KEY && ! {curl}")


def roll_back(guide, nodes, client):
    """With one API server that has not moved, neither the dry run nor the takeover may succeed."""
    start_standby(guide, nodes)
    guide.run("4", nodes[:1])
    client.report("one API server moves")
    status = guide.run("3", nodes[:1])
    assert re.search(r"^direct    .*/registry/", status, re.M), status
    # Without any client, that API server only renews its own leases.
    with client.writer.balancer.without(nodes[1]):
        for ((_, text),) in guide.steps["5"]:
            output = guide.command(nodes[0], "! " + text.partition("#")[0])
            print(output, end="")
            assert re.search(r"^direct    .*/registry/", output, re.M), output
    guide.run("Roll", nodes[:1])
    guide.run("Roll", nodes, block=1)
    client.report("the takeover is rejected, and the migration is rolled back")


def migrate(guide, nodes, client):
    start_standby(guide, nodes, token="cored-2")
    client.report("the standby starts")
    for node in nodes[:2]:
        guide.run("4", [node])
        client.report(f"the API server of {node.name} moves")

    # The first watch is at node1 by now. This one shows what the takeover does to the other API server.
    client.watches.append(Watch([nodes[1], nodes[0]]))
    rehearsal = guide.run("5", nodes[:1])
    assert re.search(r"^pause     about \d+ ms", rehearsal, re.M), rehearsal
    client.report("the dry run")
    print(rehearsal + guide.run("5", nodes[:1], block=1), end="")
    client.report("the takeover")
    guide.run("6", nodes)
    client.report("etcd stops")

    for node in nodes:
        guide.run("7", [node])
        client.report(f"{node.name} returns to kubeadm's layout")
    guide.run("8", nodes)
    assert not guide.unused, f"these blocks have not run: {guide.unused}"


def check_layout(nodes, originals):
    """Only the image may have changed, and a member must also run with a manifest that kubeadm generates anew."""
    for node in nodes:
        found = node.manifests()
        image = re.search("image: registry.example/etcd:.*", found["etcd.yaml"])[0]
        expected = originals[node] | {"etcd.yaml": re.sub("image: .*", image, originals[node]["etcd.yaml"])}
        assert found == expected, f"{node.name} has other manifests: {found}"
        assert os.listdir(node.path("/var/lib/etcd")) == ["member"]
        node.kubelet.wait_ready(TIMEOUT_S)

    # As after `kubeadm upgrade`, this manifest's --initial-cluster names only its own member.
    nodes[2].kubeadm("etcd local", imageRepository="registry.example", imageTag="next-root")
    nodes[2].kubelet.wait_ready(TIMEOUT_S)
    listed = nodes[2].run(*COREDCTL, "member", "list")
    members = sorted(line.split(", ")[2:5] for line in listed.splitlines())
    assert members == [[it.name, f"https://{it.address}:2380", f"https://{it.address}:2379"] for it in nodes], listed


def test(binaries):
    started = time.monotonic()
    tools = pathlib.Path("tools").resolve()
    tools.mkdir()
    (tools / "etcd").symlink_to(binaries / "cored")
    (tools / "coredctl").symlink_to(binaries / "coredctl")
    (tools / "crictl").write_text(CRICTL)
    (tools / "crictl").chmod(0o755)
    os.environ["PATH"] = f"{tools}:{os.environ['PATH']}"
    images = {
        "registry.k8s.io/etcd": ETCD,
        "registry.k8s.io/kube-apiserver": find_binary("kube-apiserver"),
        "registry.example/etcd": tools / "etcd",
    }
    create_network()
    nodes = [Node(number, images) for number in (1, 2, 3)]
    create_control_plane(nodes)
    originals = {node: node.manifests() for node in nodes}
    print(f"the control plane is ready after {time.monotonic() - started:.0f} s", flush=True)

    guide, client = Guide(nodes), Client(nodes[:2])
    client.report("with etcd alone")
    roll_back(guide, nodes, client)
    assert {node: node.manifests() for node in nodes} == originals, "the rollback has not restored the manifests"
    migrate(guide, nodes, client)
    check_layout(nodes, originals)
    client.report("a member restarts with a new manifest from kubeadm")
    client.stop_and_check()
    writer = client.writer
    print(f"PASS: {len(writer.events)} writes with {writer.retries} retries, and each event once in a watch that resumed "
          f"{client.watches[0].opened - 1} times. At most {writer.longest_pause_ms():.0f} ms without a write. "
          f"{time.monotonic() - started:.0f} s")


def fail(failure):
    """Exits immediately if any thread fails."""
    print_log_tails()
    print(f"--- {failure.thread.name} has failed", file=sys.stderr)
    traceback.print_exception(failure.exc_type, failure.exc_value, failure.exc_traceback)
    sys.stdout.flush()
    os._exit(1)


def main():
    binaries = pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else ROOT / "target/debug").resolve()
    if "KUBEADM_DIRECTORY" not in os.environ:
        if os.geteuid() != 0:
            return harness.skip("the nodes need root")
        assert ETCD.exists(), f"{ETCD} is missing"
        # Beside the binaries, because the usual temporary directory may be in memory, where O_DIRECT does not work.
        with tempfile.TemporaryDirectory(dir=binaries, prefix="kubeadm.") as directory:
            # The nodes must reach each other directly.
            environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
            # When the first process of these namespaces exits, the kernel kills all others.
            unshare = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
            command = [*unshare, sys.executable, __file__, binaries]
            sys.exit(subprocess.run(command, env=environment | {"KUBEADM_DIRECTORY": directory}).returncode)
    os.chdir(os.environ["KUBEADM_DIRECTORY"])
    threading.excepthook = fail
    try:
        test(binaries)
    except BaseException:
        print_log_tails()
        raise


if __name__ == "__main__":
    main()
