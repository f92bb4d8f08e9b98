#!/usr/bin/env python3
"""Archives and backups in a real S3 server: s3.py BINARIES [CHECK…]

`weed`, `age` and `age-keygen` must be in the PATH.
"""

import contextlib
import datetime
import http.client
import http.server
import itertools
import os
import pathlib
import random
import re
import signal
import subprocess
import sys
import tempfile
import threading
import time

from harness import Cluster, Process, b64, call, print_log_tails, run_checks, until, url
from seaweed import BUCKET, Store

BINARIES = pathlib.Path(sys.argv[1]).resolve()
NUMBERS = itertools.count()
# Stops the processes and threads of the current check.
CLEANUP = contextlib.ExitStack()


def coredctl(*arguments, **variables):
    command = [BINARIES / "coredctl", *arguments]
    return subprocess.run(command, env=VARIABLES | variables, text=True, capture_output=True, timeout=120)


def succeeds(*arguments, **variables):
    done = coredctl(*arguments, **variables)
    assert done.returncode == 0, f"{arguments}: {done.stderr}"
    return done.stdout


def fails(text, *arguments, **variables):
    done = coredctl(*arguments, **variables)
    assert done.returncode != 0 and text in done.stderr, f"{arguments}: {done.stdout}{done.stderr}"


class Member(Cluster):
    """A cluster of one. With arguments, `snapshot restore` creates its data."""

    def __init__(self, *restore):
        self.restore = restore
        super().__init__(f"member{next(NUMBERS)}", BINARIES / "cored", 1, cores=1)
        CLEANUP.callback(self.kill)
        self.endpoints = f"--endpoints={self.urls()[0]}"

    def start(self, index):
        if self.restore:
            flags = [flag for flag in self.arguments(index) if flag.startswith(("--name", "--data-dir", "--initial"))]
            succeeds("snapshot", "restore", *self.restore, *flags)
        return super().start(index)

    def call(self, path, **request):
        return call(self.clients[0], f"/v3/{path}", request, 60)

    def put(self, key, value="value"):
        return int(self.call("kv/put", key=b64(key), value=b64(value))["header"]["revision"])

    def revision(self):
        return int(self.call("kv/range", key=b64("a"))["header"]["revision"])

    def hash(self, revision):
        return self.call("maintenance/hashkv", revision=revision)["hash"]

    def page(self, path):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.clients[0])) as connection:
            connection.request("GET", path)
            return connection.getresponse().read().decode()

    @contextlib.contextmanager
    def writes(self):
        def write():
            while not is_over.wait(0.02):
                self.put(f"key{random.randrange(100)}", os.urandom(random.randrange(2000)))
                self.call("kv/deleterange", key=b64(f"key{random.randrange(300)}"))

        is_over = threading.Event()
        writer = threading.Thread(target=write)
        writer.start()
        try:
            yield
        finally:
            is_over.set()
            writer.join()


class Archive:
    def __init__(self, source, *flags):
        self.source = source
        self.prefix = f"archive{next(NUMBERS)}"
        self.arguments = [f"s3://{BUCKET}/{self.prefix}", *flags]

    def start(self, *flags, **variables):
        command = [BINARIES / "coredctl", "archive", *self.arguments, self.source.endpoints, *flags]
        archiver = Process(command, f"archiver{next(NUMBERS)}.log", env=VARIABLES | variables)
        CLEANUP.callback(archiver.kill_and_wait)
        return archiver

    def spans(self):
        listed = coredctl("archive", "list", *self.arguments).stdout
        return [(int(first), int(last)) for first, last in re.findall(r"restores  revisions (\d+) to (\d+)", listed)]

    def incarnations(self):
        return re.findall(r"^incarnation (\S+)", succeeds("archive", "list", *self.arguments), re.M)

    def saved_users(self):
        return coredctl("archive", "list", *self.arguments).stdout.count("users     revision")

    def catch_up(self):
        revision = self.source.revision()
        until(f"revision {revision} in the bucket", lambda: any(last >= revision for _, last in self.spans()), 90, 0.5)

    def restore(self, *flags):
        return Member("--archive", *self.arguments, *flags)

    def check(self, hashes=None):
        """It has no gap, and its ends and random revisions have the source's hashes."""
        assert "intact" in succeeds("archive", "verify", *self.arguments)
        [(first, last)] = self.spans()
        revisions = [first, last, *(random.randint(first, last) for _ in range(4))]
        for revision, expected in (hashes or {it: self.source.hash(it) for it in revisions}).items():
            restored = self.restore(f"--revision={revision}", "--keep-revision")
            assert (restored.revision(), restored.hash(revision)) == (revision, expected), f"revision {revision} differs"
            restored.kill()


def has_printed(process, text):
    return text in pathlib.Path(process.log).read_text()


def stop(archiver):
    archiver.send_signal(signal.SIGTERM)
    assert archiver.wait(60) == 0, pathlib.Path(archiver.log).read_text()


def proxy(fault):
    """Returns the URL of a proxy to the store. `fault` gets each PUT's path and status, and returns the status to send."""

    class Handler(http.server.BaseHTTPRequestHandler):
        def forward(self):
            connection = http.client.HTTPConnection("127.0.0.1", STORE.port)
            body = self.rfile.read(int(self.headers.get("content-length", 0)))
            connection.request(self.command, self.path, body, dict(self.headers))
            response = connection.getresponse()
            self.send_response_only(fault(self.path, response.status) if self.command == "PUT" else response.status)
            for name, value in {"etag": "any", **{name.lower(): value for name, value in response.getheaders()}}.items():
                if name != "transfer-encoding":
                    self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.read())

        do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = forward

    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever).start()
    CLEANUP.callback(server.shutdown)
    return url(server.server_port)


def backups():
    """A backup of several parts is restored, also by way of `age`, and its upload shows progress in little memory."""
    source = Member()
    for number in range(100):
        revision = source.put(f"key{number}", os.urandom(1 << 20))
    plain, encrypted = (f"s3://{BUCKET}/backups/{name}" for name in ("a b%.snap", "secret.snap"))
    succeeds("snapshot", "save", plain, source.endpoints, "--native")
    slow = VARIABLES | {"AWS_ENDPOINT_URL": proxy(lambda _, status: time.sleep(0.2) or status)}
    saver = Process([BINARIES / "coredctl", "snapshot", "save", encrypted, source.endpoints, "--key-file=key"], "save.log", env=slow)
    _, status, usage = os.wait4(saver.pid, 0)
    assert status == 0 and has_printed(saver, f"Uploading {encrypted}: ")
    assert usage.ru_maxrss < 80 << 10, f"{usage.ru_maxrss} KiB"
    subprocess.run("age -d -i key -o by-age.snap".split(), input=STORE.request("GET", "backups/secret.snap"), check=True)
    for arguments in [plain], [encrypted, "--key-file=key"], ["by-age.snap"]:
        assert Member(*arguments, "--keep-revision").hash(revision) == source.hash(revision)
    fails("needs a --key-file", "snapshot", "status", encrypted)
    fails("not found", "snapshot", "restore", f"s3://{BUCKET}/missing")


def kills():
    """Archivers are killed at any moment, and responses are lost."""
    archive = Archive(Member(), "--key-file=key")
    lossy = proxy(lambda path, status: 503 if status == 200 and path.endswith(".changes") else status)
    with archive.source.writes():
        archiver = archive.start()
        archive.catch_up()
        stop(archiver)
        for _ in range(8):
            archiver = archive.start("--snapshot-every=2s")
            time.sleep(random.uniform(0, 4))
            archiver.kill_and_wait()
        archiver = archive.start()
        archive.catch_up()
        stop(archiver)
        archiver = archive.start(AWS_ENDPOINT_URL=lossy)
        archive.source.put("one more")
        archive.catch_up()
    assert not has_printed(archiver, "another archiver")
    stop(archiver)
    archive.check()
    assert not list(pathlib.Path("caches").glob("*/*")), "a cache remains"
    for name in STORE.names(archive.prefix):
        assert STORE.request("GET", f"{archive.prefix}/{name}").startswith(b"age-encryption.org/v1"), name
    fails("needs a --key-file", "archive", archive.arguments[0], archive.source.endpoints)


def outage():
    """The store is killed, and the source compacts meanwhile."""
    source = Member()
    archive = Archive(source)
    # A starting store can leave a request hanging.
    archiver = archive.start(AWS_TIMEOUT="10s")
    with source.writes():
        until("a report", lambda: re.search("^cored_backup_last_timestamp_seconds [1-9]", source.page("/metrics"), re.M))
        STORE.kill()
        try:
            during = source.put("during")
            until("the condition", lambda: "backup_old" in source.page("/health/conditions") and source.revision() > during + 99)
            hashes = {revision: source.hash(revision) for revision in (during, source.revision())}
            assert source.call("kv/compaction", revision=during + 10)
        finally:
            STORE.start()
    archive.catch_up()
    archive.check(hashes)
    until("no condition", lambda: "backup_old" not in source.page("/health/conditions"))
    stop(archiver)


def rivals():
    """Of three archivers, one is left. It exits too, after a pause for longer than the archive keeps its files."""
    archive = Archive(Member())
    flags = "--snapshot-every=1s", "--keep=1s"
    with archive.source.writes():
        archivers = [archive.start(*flags) for _ in range(3)]
        running = lambda: [it for it in archivers if it.poll() is None]
        until("two exit", lambda: len(running()) <= 1)
        [paused] = running()
        assert all(it is paused or has_printed(it, "another archiver") for it in archivers)
        archive.catch_up()
        paused.send_signal(signal.SIGSTOP)
        revision = archive.source.revision()
        archiver = archive.start(*flags)
        until("its files expire", lambda: any(first > revision + 200 for first, _ in archive.spans()), 90, 0.5)
        paused.send_signal(signal.SIGCONT)
        assert paused.wait(60) == 15 and has_printed(paused, "another archiver")
    archive.catch_up()
    stop(archiver)
    archive.check()


def histories():
    """Times and users are restored. A restored cluster gets its own chain, which never expires the old one."""
    source = Member()
    archive = Archive(source)
    now = lambda: "--at=" + datetime.datetime.now(datetime.timezone.utc).isoformat()
    archiver = archive.start()
    revision = source.put("first")
    archive.catch_up()
    while_running = now()
    assert archive.saved_users() == 1
    # Only a later check shows that alice did not exist at that time. The archiver makes one for each revision.
    source.put("checked")
    archive.catch_up()
    succeeds("user", "add", "alice", "--no-password", source.endpoints)
    until("the user is saved", lambda: archive.saved_users() == 2)
    source.put("second")
    archive.catch_up()
    stop(archiver)
    source.put("third")
    while_stopped = now()
    archiver = archive.start()
    archive.catch_up()
    stop(archiver)
    fails("was not connected", "snapshot", "restore", "--archive", *archive.arguments, while_stopped)
    fails("is not encrypted", "archive", *archive.arguments, "--key-file=key", Member().endpoints)

    archive.source = archive.restore()
    assert "alice" in succeeds("user", "list", archive.source.endpoints)
    archiver = archive.start()
    last = archive.source.put("after the restore")
    archive.catch_up()
    stop(archiver)
    old, new = (f"--incarnation={name}" for name in archive.incarnations())
    fails(new, "snapshot", "restore", "--archive", *archive.arguments)
    assert archive.restore(new, "--keep-revision").hash(last) == archive.source.hash(last)
    assert archive.restore(old, while_running, "--keep-revision").revision() == revision
    restored = archive.restore(old, while_running)
    assert restored.revision() > last and "alice" not in succeeds("user", "list", restored.endpoints)

    archiver = archive.start("--snapshot-every=1s", "--keep=1s")
    first = new.removeprefix("--incarnation=") + "/0000000000000000001.changes"
    until("its own files expire", lambda: first not in STORE.names(archive.prefix))
    stop(archiver)
    assert "intact" in succeeds("archive", "verify", *archive.arguments)
    assert archive.restore(old, while_running, "--keep-revision").revision() == revision


def losses():
    """Corrupt and deleted objects are named, and the next archiver continues."""
    archive = Archive(Member())
    archiver = archive.start()
    for content in b"", b"x" * 5000:
        archive.source.put("a")
        archive.catch_up()
        stop(archiver)
        snapshot = max(name for name in STORE.names(archive.prefix) if name.endswith(".snapshot"))
        STORE.request("PUT", f"{archive.prefix}/{snapshot}", content)
        fails(f"{archive.arguments[0]}/{snapshot}", "snapshot", "restore", "--archive", *archive.arguments)
        archiver = archive.start()
        until("a new snapshot", lambda: has_printed(archiver, "Snapshot saved"))
    for name in STORE.names(archive.prefix):
        STORE.request("DELETE", f"{archive.prefix}/{name}")
    archive.source.put("b")
    assert archiver.wait(60) != 0 and has_printed(archiver, "was deleted")
    archiver = archive.start()
    archive.catch_up()
    stop(archiver)
    archive.check()


def leases():
    """A stop keeps a new lease's TTL."""
    source = Member()
    archive = Archive(source)
    archiver = archive.start()
    archive.catch_up()
    source.call("lease/grant", ID=7, TTL=86400)
    source.call("kv/put", key=b64("leased"), lease=7)
    stop(archiver)
    archiver = archive.start()
    source.put("later")
    archive.catch_up()
    stop(archiver)
    assert archive.restore().call("lease/timetolive", ID=7)["grantedTTL"] == "86400"


def gap():
    """An archiver dies between a gap and its snapshot. The next one saves it, although the source is idle."""
    source = Member()
    archive = Archive(source)
    for _ in range(2):
        for _ in range(3):
            revision = source.put("compacted")
        assert source.call("kv/compaction", revision=revision)
        archiver = archive.start()
        archive.catch_up()
        stop(archiver)
    snapshot = max(name for name in STORE.names(archive.prefix) if name.endswith(".snapshot"))
    STORE.request("DELETE", f"{archive.prefix}/{snapshot}")
    fails("has no revision", "snapshot", "restore", "--archive", *archive.arguments)
    archive.start()
    archive.catch_up()
    assert archive.restore("--keep-revision").hash(revision) == source.hash(revision)


def mistakes():
    source = Member()
    start = "archive", f"s3://{BUCKET}/mistakes", source.endpoints
    fails("SignatureDoesNotMatch", *start, AWS_SECRET_ACCESS_KEY="wrong")
    fails("ignores If-None-Match", *start, AWS_ENDPOINT_URL=proxy(lambda *_: 200))
    fails("must begin with https://", *start, AWS_ENDPOINT_URL="localhost:1")
    fails("no archive snapshot", "snapshot", "restore", "--archive", f"s3://{BUCKET}/mistakes")
    fails("SignatureDoesNotMatch", "snapshot", "save", f"s3://{BUCKET}/a", source.endpoints, AWS_SECRET_ACCESS_KEY="wrong")
    assert not re.search("^cored_backup_last_timestamp_seconds [1-9]", source.page("/metrics"), re.M)


def run(check):
    try:
        with CLEANUP:
            check()
    except Exception:
        print_log_tails()
        raise
    finally:
        for log in pathlib.Path().glob("*[0-9].log"):
            log.unlink()


with tempfile.TemporaryDirectory(dir=BINARIES.parent) as directory:
    os.chdir(directory)
    os.mkdir("caches")
    subprocess.run(["age-keygen", "-o", "key"], check=True, capture_output=True)
    STORE = Store()
    VARIABLES = {"TMPDIR": f"{directory}/caches", **STORE.variables}
    checks = {check.__name__: check for check in (backups, kills, outage, rivals, histories, losses, leases, gap, mistakes)}
    try:
        run_checks({name: lambda name=name: run(checks[name]) for name in sys.argv[2:] or checks})
    finally:
        STORE.kill()
