#!/usr/bin/env python3
"""Starts servers for the scripts in tests/, perf/ and release/. Works with both cored and etcd.

Python scripts import this module. Shell scripts run it:

    harness.py ports COUNT                      print free ports
    harness.py flags NAME CLIENT_URL PEER_URL   print the flags of a single-member cluster, without --data-dir
    harness.py wait PID LOG                     wait until the server logs that it is ready
"""

import base64
import contextlib
import http.client
import json
import os
import pathlib
import random
import re
import socket
import subprocess
import sys
import tempfile
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
READY = "ready to serve client requests"
TIMEOUT_S = 60
MEMBERS = 3
# Below the kernel's ephemeral range, so that no outgoing connection takes a port while its server restarts.
UNUSED_PORTS = iter(random.sample(range(10000, 30000), 20000))


def free_ports(count):
    """Returns ports that are not in use. A process never gets the same port twice."""
    ports = []
    while len(ports) < count:
        port = next(UNUSED_PORTS)
        try:
            socket.create_server(("127.0.0.1", port)).close()
        except OSError:
            continue
        ports.append(port)
    return ports


def url(port, scheme="http"):
    return f"{scheme}://127.0.0.1:{port}"


def member_flags(name, client_urls, peer_url, **overrides):
    """Returns the flags of a single-member cluster. `data_dir="x"` in `overrides` becomes `--data-dir=x`."""
    flags = {
        "name": name, "listen_client_urls": client_urls, "advertise_client_urls": client_urls,
        "listen_peer_urls": peer_url, "initial_advertise_peer_urls": peer_url, "initial_cluster": f"{name}={peer_url}",
    }  # fmt: skip
    return [f"--{flag.replace('_', '-')}={value}" for flag, value in (flags | overrides).items()]


class Process(subprocess.Popen):
    """A child process whose output is appended to the file `log`."""

    def __init__(self, command, log, **options):
        self.log = os.path.abspath(log)
        with open(log, "ab") as file:
            # After a restart, the earlier output must not count as readiness.
            self.log_start = file.tell()
            super().__init__([str(word) for word in command], stdout=file, stderr=file, **options)

    def wait_ready(self, timeout_s=TIMEOUT_S):
        wait_ready(self.log, lambda: self.poll() is None, self.log_start, timeout_s)

    def kill_and_wait(self):
        self.kill()
        self.wait()


def wait_ready(log, is_running, offset=0, timeout_s=TIMEOUT_S):
    """Waits until a server logs that it is ready. Fails with the end of the log if it exits or times out."""
    deadline = time.monotonic() + timeout_s
    while True:
        # A shell may not have created the file yet.
        text = pathlib.Path(log).read_bytes()[offset:].decode(errors="replace") if os.path.exists(log) else ""
        if READY in text:
            return
        assert is_running(), f"the server exited before it was ready:\n{text[-3000:]}"
        assert time.monotonic() < deadline, f"the server was not ready within {timeout_s} s:\n{text[-3000:]}"
        time.sleep(0.02)


def until(what, check, timeout_s=TIMEOUT_S, interval_s=0.05):
    """Polls `check` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + timeout_s
    while not (result := check()):
        assert time.monotonic() < deadline, f"timed out after {timeout_s} s waiting for: {what}"
        time.sleep(interval_s)
    return result


def b64(data):
    return base64.b64encode(data if isinstance(data, bytes) else data.encode()).decode()


def call(port, path, body, timeout=1):
    """Sends a request to the JSON gateway. Returns the response, or None if the request fails."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    try:
        connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
        response = connection.getresponse()
        return json.loads(response.read()) if response.status == 200 else None
    except (OSError, http.client.HTTPException, ValueError):
        return None
    finally:
        connection.close()


class Cluster:
    """Running members, with data and logs in the current directory. `flags` are as in `member_flags`."""

    def __init__(self, name, binary, members=MEMBERS, **flags):
        self.name, self.binary = name, binary
        self.flags = {"quota_backend_bytes": 8 << 30, "log_level": "warn"} | flags
        self.clients, self.peers = free_ports(members), free_ports(members)
        self.initial_cluster = ",".join(f"m{index}={url(port)}" for index, port in enumerate(self.peers))
        self.processes = [self.start(index) for index in range(members)]
        self.leader()

    def command(self, index):
        """The command line of a member, without flags. Subclasses can wrap the binary."""
        return [self.binary]

    def arguments(self, index):
        """The flags of a member."""
        return member_flags(
            f"m{index}", url(self.clients[index]), url(self.peers[index]),
            data_dir=f"{self.name}-{index}.data", initial_cluster=self.initial_cluster, **self.flags,
        )  # fmt: skip

    def start(self, index):
        return Process(self.command(index) + self.arguments(index), f"{self.name}-{index}.log")

    def urls(self):
        return [url(port) for port in self.clients]

    def leader(self):
        """Waits until all members agree on a leader, and returns its index."""
        deadline = time.monotonic() + TIMEOUT_S
        while time.monotonic() < deadline:
            statuses = [call(port, "/v3/maintenance/status", {}) for port in self.clients]
            if all(statuses) and len({status.get("leader") for status in statuses}) == 1:
                ids = [status["header"]["member_id"] for status in statuses]
                if statuses[0].get("leader") in ids:
                    return ids.index(statuses[0]["leader"])
            time.sleep(0.02)
        raise AssertionError(f"{self.name} has no leader:\n" + open(f"{self.name}-0.log").read()[-2000:])

    def kill(self):
        for process in self.processes:
            process.kill_and_wait()


@contextlib.contextmanager
def memory_cgroup(mib):
    """Yields a prefix for commands that limits their memory, including the page cache. Needs root."""
    version_1 = os.path.isdir("/sys/fs/cgroup/memory")
    root, limit = ("/sys/fs/cgroup/memory", "memory.limit_in_bytes") if version_1 else ("/sys/fs/cgroup", "memory.max")
    group = tempfile.mkdtemp(prefix="cored-", dir=root)
    try:
        pathlib.Path(group, limit).write_text(str(mib << 20))
        yield ["sh", "-c", 'echo $$ > "$0/cgroup.procs" && exec "$@"', group]
    finally:
        os.rmdir(group)


class Volume:
    """A cgroup that can limit the disk of the current directory like a cloud volume. Needs root.

    `wrapper` is the prefix for commands that run in it. Reads and writes are limited separately. Version 1 of cgroups does
    not limit what the kernel writes back from the page cache by itself, but it does limit what a sync writes.
    """

    def __init__(self):
        self.is_version_1 = os.path.isdir("/sys/fs/cgroup/blkio")
        self.group = pathlib.Path(tempfile.mkdtemp(prefix="cored-", dir="/sys/fs/cgroup" + "/blkio" * self.is_version_1))
        # A real volume tells its guest nothing, so an empty directory hides the limits.
        enter = 'echo $$ > "$0/cgroup.procs" && mount -t tmpfs none "$0" && exec "$@"'
        self.wrapper = ["unshare", "--mount", "sh", "-c", enter, str(self.group)]
        number = os.stat(".").st_dev
        device = pathlib.Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}").resolve()
        # A partition cannot be limited.
        self.device = ((device.parent if (device / "partition").exists() else device) / "dev").read_text().strip()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        # The kernel's I/O workers leave the group shortly after their process has ended.
        until("an empty cgroup", lambda: not (self.group / "cgroup.procs").read_text())
        self.group.rmdir()

    def limit(self, iops, bytes_per_s):
        if not self.is_version_1:
            (self.group / "io.max").write_text(f"{self.device} riops={iops} wiops={iops} rbps={bytes_per_s} wbps={bytes_per_s}")
            return
        for direction in "read", "write":
            (self.group / f"blkio.throttle.{direction}_iops_device").write_text(f"{self.device} {iops}")
            (self.group / f"blkio.throttle.{direction}_bps_device").write_text(f"{self.device} {bytes_per_s}")

    def written(self):
        """The operations and the bytes written so far."""
        if self.is_version_1:
            files = [f"blkio.throttle.io_{name}" for name in ("serviced", "service_bytes")]
            found = [re.search(rf"^{self.device} Write (\d+)", (self.group / file).read_text(), re.MULTILINE) for file in files]
        else:
            text = (self.group / "io.stat").read_text()
            found = [re.search(rf"^{self.device} .*\b{name}=(\d+)", text, re.MULTILINE) for name in ("wios", "wbytes")]
        return [int(match[1]) if match else 0 for match in found]


def create_certificates(directory, names, hosts="IP:127.0.0.1", key="rsa:2048", common_name=None):
    """Writes ca.crt, and NAME.crt and NAME.key for each name. The common name defaults to NAME."""

    def openssl(arguments):
        done = subprocess.run(["openssl", *arguments.split()], cwd=directory, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    # Python rejects a CA without a key usage.
    openssl(f"req -x509 -newkey {key} -nodes -days 9 -subj /CN=ca -addext keyUsage=critical,keyCertSign,cRLSign "
            "-keyout ca.key -out ca.crt")
    for name in names:
        openssl(f"req -newkey {key} -nodes -subj /CN={common_name or name} -addext subjectAltName={hosts} "
                f"-keyout {name}.key -out {name}.csr")
        openssl(f"x509 -req -in {name}.csr -copy_extensions copy -CA ca.crt -CAkey ca.key -CAcreateserial -days 9 "
                f"-out {name}.crt")


def print_log_tails(directory="."):
    """Prints the end of each log in a directory, to explain a failure."""
    for log in sorted(pathlib.Path(directory).glob("*.log")):
        print(f"--- the end of {log}\n{log.read_text(errors='replace')[-3000:]}", file=sys.stderr)


class Skipped(Exception):
    """Raised by a check that cannot run here, with the reason. In CI, the check then fails."""


def skip(reason):
    """Reports that a test cannot run here. In CI, that is a failure."""
    if "CI" in os.environ:
        sys.exit(f"CI skips no test: {reason}")
    print(f"skipped: {reason}", flush=True)


def run_checks(checks):
    """Runs a dictionary of named checks, prints the results, and exits with 1 if any failed."""
    counts = {"passed": 0, "failed": 0, "skipped": 0}
    for name, check in checks.items():
        started, result, reason = time.monotonic(), "passed", ""
        try:
            check()
        except Skipped as skipped:
            result, reason = "failed" if "CI" in os.environ else "skipped", f": {skipped}"
        except Exception as error:
            result, reason = "failed", f": {type(error).__name__} {error}"
        counts[result] += 1
        print(f"{name}: {result}{reason} ({time.monotonic() - started:.0f} s)", flush=True)
    print(", ".join(f"{count} {result}" for result, count in counts.items()))
    sys.exit(counts["failed"] > 0)


def main():
    command, arguments = sys.argv[1:2], sys.argv[2:]
    if command == ["ports"]:
        print(*free_ports(int(arguments[0])))
    elif command == ["flags"]:
        print(*member_flags(*arguments))
    elif command == ["wait"]:
        wait_ready(arguments[1], lambda: os.path.exists(f"/proc/{arguments[0]}"), timeout_s=30)
    else:
        sys.exit(__doc__)


if __name__ == "__main__":
    main()
