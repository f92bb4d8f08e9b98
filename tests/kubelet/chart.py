#!/usr/bin/env python3
"""Takes one release of the Helm chart through its life, with TLS: node.sh BINARIES chart.py [EVENT…]

Clients write throughout. After each event, all members vote and have every acknowledged write.
"""

import base64
import http.client
import json
import os
import pathlib
import re
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))
from harness import ROOT, b64, until
from seaweed import BUCKET, Store

CHART = ROOT / "deploy/chart"
NAMESPACE = "test"
ARCHIVE = f"s3://{BUCKET}/kv"
# One small node holds all members.
VALUES = "image.tag=test,antiAffinity=preferred,cores=1,resources.requests.cpu=10m,resources.requests.memory=64Mi"
# The promises of deploy/README.md.
PAUSE_MAX_S = 2
ARCHIVE_DELAY_MAX_S = 10


def run(*command):
    done = subprocess.run(command, text=True, capture_output=True, timeout=400)
    assert done.returncode == 0, f"{' '.join(map(str, command))}: {done.stderr}"
    return done.stdout


def kubectl(*arguments):
    return run("kubectl", "-n", NAMESPACE, *arguments)


def get(*what):
    return json.loads(kubectl("get", *what, "-o", "json"))


def upgrade(values, *flags, chart=CHART):
    return run("helm", "upgrade", "kv", chart, "-n", NAMESPACE, "--reuse-values", "--set", values, *flags)


def wait(what, check):
    return until(what, check, 180, 0.5)


def pods():
    found = get("pods", "-l", "app.kubernetes.io/name=cored")["items"]
    return {pod["metadata"]["name"]: pod for pod in found if "deletionTimestamp" not in pod["metadata"]}


def container(pod):
    return pod["status"].get("containerStatuses", [{"ready": False, "state": {}, "restartCount": 0}])[0]


def ready():
    """The container of each ready member."""
    return {name: container(pod)["containerID"] for name, pod in pods().items() if container(pod)["ready"]}


class Release:
    """The installed chart, and three clients that put new keys through its service."""

    def __init__(self, *values, chart=CHART):
        kubectl("create", "namespace", NAMESPACE)
        kubectl("create", "secret", "generic", "s3", *(f"--from-literal={name}={it}" for name, it in STORE.variables.items()))
        kubectl("create", "secret", "generic", "age", "--from-file=key")
        values = ",".join([VALUES, f"backup.url={ARCHIVE},s3.secret=s3,s3.keySecret=age", *values])
        run("helm", "install", "kv", chart, "-n", NAMESPACE, "--set", values, "--wait")
        secret = get("secret", "kv-client")["data"]
        assert get("secret", "kv-tls")["data"]["tls.key"] not in secret.values()
        for name, content in secret.items():
            pathlib.Path(name).write_bytes(base64.b64decode(content))
        self.tls = ssl.create_default_context(cafile="ca.crt")
        self.tls.check_hostname = False
        # Helm's certificates lack extensions that Python demands since 3.13.
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.tls.load_cert_chain("tls.crt", "tls.key")
        self.address = get("service", "kv-client")["spec"]["clusterIP"]
        # When each key was acknowledged.
        self.acknowledged = {}
        self.is_over = threading.Event()
        for _ in range(3):
            threading.Thread(target=self.write, daemon=True).start()
        self.wait_for_write()

    def connect(self, address=None, timeout=20):
        return http.client.HTTPSConnection(address or self.address, 2379, context=self.tls, timeout=timeout)

    def call(self, connection, path, **request):
        """Returns the response, or None if the request fails."""
        try:
            connection.request("POST", f"/v3/{path}", json.dumps(request))
            response = connection.getresponse()
            if response.status == 200:
                return json.loads(response.read())
        except (OSError, http.client.HTTPException):
            pass
        connection.close()

    def write(self):
        connection = self.connect(timeout=1)
        while not self.is_over.wait(0.05):
            key = b64(os.urandom(9))
            if self.call(connection, "kv/put", key=key):
                self.acknowledged[key] = time.monotonic()

    def wait_for_write(self):
        count = len(self.acknowledged)
        until("a write", lambda: len(self.acknowledged) > count, 120)

    def longest_pause(self, since):
        times = [since, *sorted(it for it in self.acknowledged.copy().values() if it > since), time.monotonic()]
        return max(later - earlier for earlier, later in zip(times, times[1:]))

    def keys(self, address=None):
        found = wait("the keys", lambda: self.call(self.connect(address), "kv/range", key="AA==", range_end="AA=="))
        return {row["key"] for row in found["kvs"]}

    def check(self, members):
        states = lambda: [it.get("state") for it in (self.call(self.connect(), "roster/list") or {}).get("entries", [])]
        wait(f"{members} voters", lambda: len(ready()) == len(pods()) == members and states() == ["VOTER"] * members)
        self.wait_for_write()
        for name, pod in pods().items():
            lost = set(self.acknowledged.copy()) - self.keys(pod["status"]["podIP"])
            assert not lost, f"{name} lacks {len(lost)} acknowledged writes"


def check_archiver_key():
    volumes = get("deployment", "kv-backup")["spec"]["template"]["spec"]["volumes"]
    secrets = [get("secret", it["secret"]["secretName"])["data"] for it in volumes if "secret" in it]
    key = get("secret", "kv-tls")["data"]["tls.key"]
    assert not any(key in secret.values() for secret in secrets), "the archiver has the members' key"


def lose_volume(pod):
    kubectl("delete", "pvc", f"data-{pod}", "--wait=false")
    kubectl("delete", "pod", pod)
    RELEASE.check(3)


def volume():
    status = kubectl("exec", "kv-0", "--", "coredctl", "endpoint", "status", "--cluster", "-w", "json")
    [leader] = [it for it in json.loads(status) if it["Status"]["leader"] == it["Status"]["header"]["member_id"]]
    lose_volume(leader["Endpoint"].removeprefix("https://").split(".")[0])


def resize():
    before = ready()
    for members in 5, 3, 5:
        upgrade(f"members={members}")
        RELEASE.check(members)
    # This deletes two pods before their members are removed.
    run("helm", "rollback", "kv", "-n", NAMESPACE)
    RELEASE.check(3)
    assert ready() == before, "a member that stayed has restarted"
    assert not get("jobs", "-l", "app.kubernetes.io/component=init")["items"], "an upgrade could create an empty cluster"


def update():
    """A rollout stops at the member that it breaks. While another is down, none starts, but new flags reach that one."""
    upgrade("flags={--no-such-flag}")
    wait("kv-2 crashes", lambda: container(pods().get("kv-2", {"status": {}}))["restartCount"])
    upgrade("flags={--log-level=info}", "--wait")
    RELEASE.check(3)

    kubectl("set", "image", "pod/kv-0", "cored=registry.example/missing:1")
    wait("kv-0 is down", lambda: "kv-0" not in ready())
    others = ready()
    assert "Not ready: kv-0" in upgrade("flags={--no-such-flag}")
    kubectl("delete", "pod", "kv-0")
    wait("kv-0 crashes", lambda: container(pods().get("kv-0", {"status": {}}))["restartCount"])
    upgrade("flags={--log-level=warn}")
    RELEASE.check(3)
    assert others.items() <= ready().items(), "a second member was stopped"

    upgrade("flags={--log-level=info,--max-txn-ops=200}", "--wait")
    RELEASE.check(3)
    assert not others.items() & ready().items(), "the update has not resumed"


def restart():
    kubectl("delete", "pod", *pods())
    wait("a quorum runs", lambda: sum("running" in container(pod)["state"] for pod in pods().values()) >= 2)
    began = time.monotonic()
    RELEASE.wait_for_write()
    took_s = time.monotonic() - began
    print(f"writes resumed {took_s:.1f} s after a quorum ran")
    assert took_s < 15, "the members have waited for a DNS cache"
    RELEASE.check(3)


def restore():
    """The archiver gets no chance to upload the rest. Later, the member that got the data loses its volume, and must not get it again."""
    global RELEASE
    old = RELEASE
    wait("a snapshot", lambda: any(name.endswith(".snapshot") for name in STORE.names("kv")))
    count = len(STORE.names("kv"))
    wait("uploads", lambda: len(STORE.names("kv")) > count + 1)
    count = len(old.acknowledged)
    wait("writes that are not uploaded", lambda: len(old.acknowledged) > count + 200)
    old.is_over.set()
    STORE.kill()
    lost_at = time.monotonic()
    kubectl("delete", "namespace", NAMESPACE)
    STORE.start()
    RELEASE = Release(f"restore.url={ARCHIVE}")
    RELEASE.check(3)
    missing = set(old.acknowledged) - RELEASE.keys()
    behind_s = lost_at - min((old.acknowledged[key] for key in missing), default=lost_at)
    print(f"the restored cluster is {behind_s:.1f} s behind")
    assert behind_s <= ARCHIVE_DELAY_MAX_S
    wait("the restored cluster is archived", lambda: sum(name.endswith(".snapshot") for name in STORE.names("kv")) == 2)
    lose_volume("kv-0")


def releases():
    """The previous release, with its own chart, is upgraded to this one and downgraded again."""
    global RELEASE
    RELEASE.is_over.set()
    kubectl("delete", "namespace", NAMESPACE)
    previous_chart = pathlib.Path(os.environ["PREVIOUS"], "chart")
    RELEASE = Release(f"image.tag=previous,backup.url=s3://{BUCKET}/upgraded", chart=previous_chart)

    def check(release, storage):
        def has_versions(pod):
            status = RELEASE.call(RELEASE.connect(pod["status"]["podIP"]), "maintenance/status")
            return status and status["coredVersion"].startswith(release) and status["coredStorageVersion"] == storage

        RELEASE.check(3)
        wait(f"release {release} with the format of {storage}", lambda: all(map(has_versions, pods().values())))

    def check_archiver(prefix):
        count = len(STORE.names(prefix))
        wait(f"uploads to {prefix}", lambda: len(STORE.names(prefix)) > count + 1)

    def has_delta(name, pod):
        """Takes a backup, which starts with a checkpoint."""
        connection = RELEASE.connect(pod["status"]["podIP"])
        connection.request("POST", "/v3/maintenance/snapshot", "{}")
        connection.getresponse().read()
        deltas = re.findall(r"created a checkpoint.*deltas\W+(\d+)", kubectl("logs", name))
        return deltas and deltas[-1] != "0"

    def objects():
        return {it["metadata"]["uid"] for it in get("statefulsets,deployments,services,pvc")["items"]}

    check("0.8", "0.8")
    check_archiver("upgraded")
    installed = objects()
    began = time.monotonic()
    upgrade(f"image.tag=test,backup.url=s3://{BUCKET}/upgraded", "--wait")
    check("0.9", "0.9")
    check_archiver_key()
    check_archiver("upgraded")
    wait("all checkpoints have deltas", lambda: all(has_delta(*it) for it in pods().items()))
    kubectl("exec", "kv-0", "--", "coredctl", "downgrade", "enable", "0.8")
    check("0.9", "0.8")
    upgrade(f"image.tag=previous,backup.url=s3://{BUCKET}/downgraded", "--wait", chart=previous_chart)
    check("0.8", "0.8")
    check_archiver("downgraded")
    assert objects() == installed, "an object was replaced"
    print(f"the longest pause of the upgrade and the downgrade was {RELEASE.longest_pause(began):.1f} s")


EVENTS = {event.__name__: event for event in (volume, resize, update, restart, restore, releases)}

assert socket.gethostname() == "node", "it must run through tests/kubelet/node.sh"
os.chdir(tempfile.mkdtemp(dir="/var/lib"))
run("age-keygen", "-o", "key")
STORE = Store(socket.gethostbyname("node"))
try:
    RELEASE = Release()
    RELEASE.check(3)
    check_archiver_key()
    for name in sys.argv[1:] or EVENTS:
        began = time.monotonic()
        EVENTS[name]()
        pause_s = RELEASE.longest_pause(began)
        print(f"{name}: {time.monotonic() - began:.0f} s, with a longest pause of {pause_s:.1f} s", flush=True)
        assert pause_s <= PAUSE_MAX_S or name in ("restart", "restore", "releases")
except Exception:
    subprocess.run(["kubectl", "-n", NAMESPACE, "get", "pods,pvc,events"])
    subprocess.run(f"tail -n 25 /var/log/pods/{NAMESPACE}_*/*/*.log | cut -c -400", shell=True)
    raise
