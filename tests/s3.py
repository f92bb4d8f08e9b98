#!/usr/bin/env python3
"""Archives and backups in a real S3 server: s3.py BINARIES [CHECK…]

`weed`, `age` and `age-keygen` must be in the PATH.
"""

import collections
import contextlib
import datetime
import http.client
import itertools
import os
import pathlib
import random
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

from faulty_store import FaultyStore
from harness import Cluster, Process, b64, call, create_certificates, print_log_tails, run_checks, until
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


def faulty_store(fault=None, certificate=None):
    return CLEANUP.enter_context(FaultyStore(STORE.port, fault, certificate))


def queued(pattern="*"):
    return list(pathlib.Path("caches").glob(f"coredctl-queue-*/{pattern}"))


def proxy(fault):
    """Returns the URL of a proxy to the store. `fault` gets each PUT's path and status, and returns the status to send."""

    def change_status(request):
        if request.command != "PUT":
            return False
        status, headers, body = request.forward()
        return request.reply(fault(request.path, status), {"etag": "any", **headers}, body)

    return faulty_store(change_status).url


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
    # A starting store can leave a request without a response.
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
        assert len(list(pathlib.Path("caches").glob("coredctl-queue-*"))) == 1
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


def expiry():
    """The store deletes the objects of a request in the worst order, and fails halfway. What it keeps stays restorable."""
    archive = Archive(Member())
    requests, faults = [], []

    def delete_backwards(request):
        if "?delete" not in request.path:
            return False
        names = re.findall("<Key>(.*?)</Key>", request.body.decode())
        requests.append(names)
        # The last change file goes first, and the oldest snapshot last.
        names = sorted(names, key=lambda name: (name.endswith(".changes"), name), reverse=True)
        is_failing = len(requests) in (1, 3)
        for name in names[: len(names) // 2] if is_failing else names:
            STORE.request("DELETE", name)
            verified = coredctl("archive", "verify", *archive.arguments)
            if verified.returncode != 0:
                faults.append(f"without {name}: {verified.stderr}")
        return request.fail(403, "AccessDenied") if is_failing else False

    with archive.source.writes():
        archiver = archive.start("--snapshot-every=1s", "--keep=1s", AWS_ENDPOINT_URL=faulty_store(delete_backwards).url)
        until("several deletions", lambda: faults or len(requests) > 6, 180)
    stop(archiver)
    assert not faults, faults[0]
    assert has_printed(archiver, "cannot delete expired files")
    assert not any(name.endswith("/0000000000000000001.changes") for name in STORE.names(archive.prefix))
    archive.check()


def slow_link():
    """At 8 Mbit/s, each transfer takes longer than the timeout, and is not repeated."""
    source = Member()
    for number in range(7):
        revision = source.put(f"key{number}", os.urandom(1 << 20))
    transfers = []
    store = faulty_store(lambda it: transfers.append(it.command) if it.command in ("GET", "PUT") else None)
    store.limit(1_000_000)
    variables = {"AWS_ENDPOINT_URL": store.url, "AWS_TIMEOUT": "6s"}
    backup = f"s3://{BUCKET}/slow.snap"
    succeeds("snapshot", "save", backup, source.endpoints, "--native", **variables)
    succeeds("snapshot", "status", backup, **variables)
    assert transfers == ["PUT", "GET"], transfers
    assert Member(backup, "--keep-revision").hash(revision) == source.hash(revision)


def retries():
    """Each kind of request meets each transient fault once. A permanent error is not retried."""
    source = Member()
    revision = source.put("key", os.urandom(100_000))

    def half(request):
        status, headers, body = request.forward()
        return request.reply(status, {**headers, "content-length": len(body)}, body[: len(body) // 2])

    faults = {
        "silence": lambda it: it.stall(),
        "a closed connection": lambda it: True,
        "a lost response": lambda it: it.forward(),
        "half a response": half,
        "silence after half a response": lambda it: half(it) and it.stall(),
        "RequestTimeout": lambda it: it.fail(400, "RequestTimeout"),
        "BadDigest": lambda it: it.fail(400, "BadDigest"),
        "OperationAborted": lambda it: it.fail(409, "OperationAborted"),
        "SlowDown": lambda it: it.fail(503, "SlowDown"),
        "an error with 200": lambda it: it.fail(200 if it.command == "POST" else 500, "InternalError"),
    }
    for number, (name, fault) in enumerate(faults.items()):
        attempts = collections.Counter()

        def once(request, fault=fault, attempts=attempts):
            kind = request.command, "uploadId" in request.path
            attempts[kind] += 1
            return attempts[kind] == 1 and fault(request)

        variables = {"AWS_ENDPOINT_URL": faulty_store(once).url, "AWS_TIMEOUT": "2s"}
        backup = f"s3://{BUCKET}/retried{number}.snap"
        succeeds("snapshot", "save", backup, source.endpoints, "--native", **variables)
        assert f'"revision":{revision},' in succeeds("snapshot", "status", backup, "-w", "json", **variables), name
        assert attempts["GET", False] > 1 and attempts["POST", True] > 1, f"{name}: {attempts}"

    paths = []
    denying = faulty_store(lambda it: paths.append(it.path) or it.fail(403, "AccessDenied"))
    fails("AccessDenied", "snapshot", "status", backup, AWS_ENDPOINT_URL=denying.url)
    assert len(paths) == 1
    silent = faulty_store(lambda it: it.stall())
    fails("without progress", "snapshot", "status", backup, AWS_ENDPOINT_URL=silent.url, AWS_TIMEOUT="200ms")


def conflicts():
    """No response but an object with other content makes the only archiver exit."""
    archive = Archive(Member())
    store = faulty_store()
    archiver = archive.start(AWS_ENDPOINT_URL=store.url, AWS_MAX_ATTEMPTS="2")
    archive.catch_up()
    for command, status, code in ("PUT", 409, "ConditionalRequestConflict"), ("PUT", 412, "PreconditionFailed"), ("HEAD", 404, ""):
        left = [None] * (2 if command == "HEAD" else 10)

        def fault(request, command=command, status=status, code=code, left=left):
            return request.command == command and left and not left.pop() and request.fail(status, code)

        store.fault = fault
        archive.source.put("key")
        until("the faults", lambda left=left: not left or archiver.poll() is not None)
        assert archiver.poll() is None, status
        archive.catch_up()
    stop(archiver)
    archive.check()


def object_lock():
    """As a bucket with a retention period does, the store rejects an upload without a checksum."""
    archive = Archive(Member())
    revision = archive.source.put("key")
    store = faulty_store(lambda it: it.command == "PUT" and "x-amz-checksum-sha256" not in it.headers and it.fail(400, "InvalidRequest"))
    save = "snapshot", "save", f"s3://{BUCKET}/locked.snap", archive.source.endpoints
    succeeds(*save, AWS_ENDPOINT_URL=store.url)
    assert Member(save[2], "--keep-revision").revision() == revision
    fails("InvalidRequest", *save, AWS_ENDPOINT_URL=store.url, AWS_REQUEST_CHECKSUM_CALCULATION="when_required")
    archiver = archive.start(AWS_ENDPOINT_URL=store.url)
    archive.catch_up()
    stop(archiver)


def private_ca():
    """Each CA of `AWS_CA_BUNDLE` is trusted, and no other."""
    for name in "own", "other":
        os.mkdir(name)
        create_certificates(name, ["store"])
    pathlib.Path("bundle").write_text("".join("\ufeff" + pathlib.Path(name, "ca.crt").read_text() for name in ("other", "own")))
    save = "snapshot", "save", f"s3://{BUCKET}/private.snap", Member().endpoints
    endpoint = faulty_store(certificate="own/store").url
    succeeds(*save, AWS_ENDPOINT_URL=endpoint, AWS_CA_BUNDLE="bundle")
    succeeds(*save, AWS_ENDPOINT_URL=endpoint, SSL_CERT_FILE="own/ca.crt")
    fails("invalid peer certificate", *save, AWS_ENDPOINT_URL=endpoint, AWS_CA_BUNDLE="other/ca.crt", SSL_CERT_FILE="own/ca.crt")


def restarts():
    """Archivers are killed while the store rejects their files. Each next one uploads those, even without a source."""
    source = Member()
    archive = Archive(source, "--key-file=key")
    store = faulty_store()
    variables = {"AWS_ENDPOINT_URL": store.url, "AWS_MAX_ATTEMPTS": "1"}
    unavailable = lambda it: it.fail(503, "ServiceUnavailable")
    is_queued = lambda key: any(key.encode() in path.read_bytes() for path in queued("*.changes"))

    def queue_and_kill(archiver, key):
        revision = source.put(key)
        until("the change is queued", lambda: is_queued(key))
        archiver.kill_and_wait()
        return revision

    # Not even the first snapshot is stored.
    store.fault = lambda it: ".changes" in it.path and unavailable(it)
    archiver = archive.start(**variables)
    until("the snapshot is queued", lambda: queued("*.snapshot"))
    first = queue_and_kill(archiver, "before the first upload")
    store.fault = unavailable
    archiver = archive.start(**variables)
    until("it waits for the store", lambda: has_printed(archiver, "retrying"))
    store.fault = None
    until("it resumes", lambda: has_printed(archiver, f"Archiving from revision {first + 1}"))

    store.fault = unavailable
    last = queue_and_kill(archiver, "during the outage")
    hashes = {revision: source.hash(revision) for revision in (first, last)}
    source.kill()
    store.fault = None
    fails("needs a --key-file", "archive", archive.arguments[0], source.endpoints, **variables)
    archiver = archive.start(**variables)
    until("the queue is uploaded", lambda: not queued())
    archiver.kill_and_wait()
    archive.check(hashes)


def stale_queues():
    """A queue is not uploaded if another archiver has continued the archive, or if that was deleted."""
    archive = Archive(Member())
    store = faulty_store()
    for is_deleted, warning in (False, "another archiver has written"), (True, "does not continue the archive"):
        archiver = archive.start(AWS_ENDPOINT_URL=store.url)
        archive.source.put("stored")
        archive.catch_up()
        store.fault = lambda it: it.command == "PUT" and it.fail(503, "ServiceUnavailable")
        archive.source.put("only queued")
        until("the change is queued", lambda: b"only queued" in b"".join(map(pathlib.Path.read_bytes, queued("*.changes"))))
        archiver.kill_and_wait()
        store.fault = None
        if is_deleted:
            for name in STORE.names(archive.prefix):
                STORE.request("DELETE", f"{archive.prefix}/{name}")
        else:
            # With another endpoint, it does not take that queue.
            archiver = archive.start()
            archive.catch_up()
            stop(archiver)
        archiver = archive.start(AWS_ENDPOINT_URL=store.url)
        archive.source.put("afterwards")
        archive.catch_up()
        stop(archiver)
        assert has_printed(archiver, warning) and not queued()
        assert bool(list(pathlib.Path("caches").glob("unused-*/*.changes"))) == is_deleted
        archive.check()


def mistakes():
    source = Member()
    start = "archive", f"s3://{BUCKET}/mistakes", source.endpoints
    fails("SignatureDoesNotMatch", *start, AWS_SECRET_ACCESS_KEY="wrong")
    fails("ignores If-None-Match", *start, AWS_ENDPOINT_URL=proxy(lambda *_: 200))
    fails("must begin with https://", *start, AWS_ENDPOINT_URL=f"127.0.0.1:{STORE.port}")
    fails("AWS_PROFILE", *start, AWS_PROFILE="backup")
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
        for cache in pathlib.Path("caches").iterdir():
            shutil.rmtree(cache)
        for log in pathlib.Path().glob("*[0-9].log"):
            log.unlink()


with tempfile.TemporaryDirectory(dir=BINARIES.parent) as directory:
    os.chdir(directory)
    os.mkdir("caches")
    subprocess.run(["age-keygen", "-o", "key"], check=True, capture_output=True)
    STORE = Store()
    VARIABLES = {"TMPDIR": f"{directory}/caches", **STORE.variables}
    checks = backups, kills, outage, rivals, histories, losses, leases, gap, expiry, mistakes
    checks += slow_link, retries, conflicts, object_lock, private_ca, restarts, stale_queues
    checks = {check.__name__: check for check in checks}
    try:
        run_checks({name: lambda name=name: run(checks[name]) for name in sys.argv[2:] or checks})
    finally:
        STORE.kill()
