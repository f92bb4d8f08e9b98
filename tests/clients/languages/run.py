#!/usr/bin/env python3
"""Tests a server with stock clients in other languages, over TLS and with authentication.

Usage: run.py [SERVER [python|java|node]…]

SERVER is the path of a `cored` or `etcd` binary. Without a SERVER, the clients are only installed, into target/clients.
Without names of languages, all are tested.

Each client first talks to a server with one member, and loses its permission while it runs. Then it writes to three members
while their leader is killed with kill -9. Then all go through the events in events.py, and readme.py runs.
"""

import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[1]))
import events
from harness import Process, b64, create_certificates, free_ports, member_flags, print_log_tails, url

TOOLS = Path(os.environ.get("CLIENTS_TOOLS", HERE.parents[2] / "target/clients"))
SERVER = Path(sys.argv[1]).resolve() if len(sys.argv) > 1 else None
# All servers and clients that were started.
PROCESSES = []
# Per language: the required tools, the files that pin versions, the command that installs the client into the current
# directory, and the command that runs a source file there, with the file's extension.
LANGUAGES = {
    "python": (
        [sys.executable],
        ["requirements.txt"],
        [sys.executable, "-m", "pip", "install", "-qq", "--no-cache-dir", "--target=.", "--requirement=requirements.txt"],
        [sys.executable],
        "py",
    ),
    "java": (
        ["java", "mvn"],
        ["pom.xml"],
        ["mvn", "--quiet", "--batch-mode", "-Dmaven.repo.local=repository", "enforcer:enforce",
         "dependency:build-classpath", "-Dmdep.outputFile=classpath"],
        ["java", "-Djava.util.logging.config.file=/dev/null", "-XX:TieredStopAtLevel=1",
         "--enable-native-access=ALL-UNNAMED", "--sun-misc-unsafe-memory-access=allow", "-cp", "@classpath"],
        "java",
    ),
    "node": (
        ["node", "npm"],
        ["package.json", "package-lock.json"],
        ["npm", "ci", "--silent", "--cache=cache"],
        ["node", "--no-deprecation"],
        "js",
    ),
}


def install(language):
    """Installs a client, unless the same versions are already installed."""
    needs, versions, command, _, _ = LANGUAGES[language]
    missing = [need for need in needs if not shutil.which(need)]
    if missing:
        sys.exit(f"{language} needs {' and '.join(missing)}; to skip it, name the languages to test")
    directory = TOOLS / language
    wanted = "".join((HERE / name).read_text() for name in versions)
    installed = directory / "installed"
    if not installed.exists() or installed.read_text() != wanted:
        shutil.rmtree(directory, ignore_errors=True)
        directory.mkdir(parents=True)
        for name in versions:
            shutil.copy(HERE / name, directory)
        subprocess.run(command, cwd=directory, check=True)
        installed.write_text(wanted)


class Member:
    def __init__(self, name):
        self.name = name
        client, peer = free_ports(2)
        self.client, self.peer = f"127.0.0.1:{client}", url(peer, "https")

    def start(self, cluster):
        flags = member_flags(
            self.name, f"https://{self.client}", self.peer, data_dir=f"{self.name}.etcd", bcrypt_cost=4,
            initial_cluster=",".join(f"{member.name}={member.peer}" for member in cluster),
            cert_file="server.crt", key_file="server.key",
            peer_cert_file="server.crt", peer_key_file="server.key", peer_trusted_ca_file="ca.crt",
        )  # fmt: skip
        self.process = Process([SERVER, *flags, "--peer-client-cert-auth"], f"{self.name}.log")
        PROCESSES.append(self.process)

    def wait_until_healthy(self):
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and self.process.poll() is None:
            try:
                with urllib.request.urlopen(f"https://{self.client}/health", context=trust(), timeout=5):
                    return
            except OSError:
                time.sleep(0.05)
        sys.exit(f"the member {self.name} is not healthy")

    def post(self, path, token="", **request):
        """Sends a request to the JSON gateway."""
        address, body = f"https://{self.client}/v3/{path}", json.dumps(request).encode()
        request = urllib.request.Request(address, body, {"Authorization": token} if token else {})
        with urllib.request.urlopen(request, context=trust(), timeout=10) as response:
            return json.load(response)

    def authenticate(self):
        return self.post("auth/authenticate", name="root", password="secret")["token"]


def trust():
    return ssl.create_default_context(cafile="ca.crt")


class Cluster:
    def __init__(self, names):
        self.members = [Member(name) for name in names]
        for member in self.members:
            member.start(self.members)

    def add_users(self, names):
        """Adds users that may read and write the keys below their own names, and turns authentication on."""
        for member in self.members:
            member.wait_until_healthy()
        first = self.members[0]
        for name in ["root", *names]:
            first.post("auth/user/add", name=name, password="secret")
            first.post("auth/role/add", name=name)
            first.post("auth/user/grant", user=name, role=name)
        for name in names:
            # The second is where the Python client has its locks.
            for key, end in [(f"{name}/", f"{name}0"), (f"/locks/{name}", "")]:
                permission = {"permType": "READWRITE", "key": b64(key), "range_end": b64(end)}
                first.post("auth/role/grant", name=name, perm=permission)
        first.post("auth/enable")

    def revoke(self, name):
        first = self.members[0]
        first.post("auth/role/revoke", first.authenticate(), role=name, key=b64(f"{name}/"), range_end=b64(f"{name}0"))

    def leader(self):
        while True:
            for member in self.members:
                status = member.post("maintenance/status", member.authenticate())
                if status["header"]["member_id"] == status.get("leader"):
                    return member


def source(language, name):
    """The command that runs a source file of this directory."""
    *_, command, extension = LANGUAGES[language]
    return [*command, HERE / f"{name}.{extension}"]


def options(language):
    """The options with which a process finds the installed client."""
    directory = TOOLS / language
    return {"cwd": directory, "env": os.environ | {"PYTHONPATH": str(directory), "NODE_PATH": str(directory / "node_modules")}}


def run(language, members, cue, action):
    """Runs a client. When it prints `cue`, calls `action` and lets the client continue."""
    count, started = "one member" if len(members) == 1 else "three members", time.monotonic()
    command = [*source(language, "client"), Path("ca.crt").resolve(), language, *(member.client for member in members)]
    client = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options(language))
    PROCESSES.append(client)
    watchdog = threading.Timer(120, client.kill)
    watchdog.daemon = True
    watchdog.start()
    printed = client.stdout.readline().strip()
    if printed == cue:
        action()
        client.communicate("done\n")
    watchdog.cancel()
    if client.wait() != 0 or printed != cue:
        sys.exit(f"FAIL: {language}, {count}")
    print(f"PASS: {language}, {count}, {time.monotonic() - started:.1f} s", flush=True)


def watch_with_etcd3gw(member):
    command = [sys.executable, HERE / "gateway.py", Path("ca.crt").resolve(), member.authenticate(), member.client]
    subprocess.run(command, env={**os.environ, "PYTHONPATH": str(TOOLS / "python")}, check=True, timeout=180)
    print("PASS: python, etcd3gw", flush=True)


def test(languages):
    alone = Cluster(["alone"])
    three = Cluster(["a", "b", "c"])
    for cluster in [alone, three]:
        cluster.add_users(languages)
    for language in languages:
        run(language, alone.members, "revoke", lambda: alone.revoke(language))
    if "python" in languages:
        watch_with_etcd3gw(three.leader())
    for language in languages:
        leader = three.leader()
        others = [member for member in three.members if member != leader]
        run(language, [leader, *others], "kill", leader.process.kill)
        leader.process.wait()
        leader.start(three.members)
        leader.wait_until_healthy()
    for member in alone.members + three.members:
        member.process.kill_and_wait()


def test_events(languages):
    clients = [events.Library(language, source(language, "driver"), **options(language)) for language in languages]
    if "python" in languages:
        clients.append(events.Library("gateway", [*source("python", "driver"), "gateway"], **options("python")))
    clients.append(events.Proxy(TOOLS))
    try:
        events.test(clients, TOOLS / "server", SERVER)
    finally:
        for client in clients:
            client.kill()


def main():
    languages = sys.argv[2:] or list(LANGUAGES)
    if not set(languages) <= set(LANGUAGES):
        sys.exit(__doc__)
    for language in languages:
        install(language)
    if not all((TOOLS / name).exists() for name in ("server", "etcdctl")):
        subprocess.run([HERE.parent / "build.sh", TOOLS], check=True)
    if not SERVER:
        return
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    # The usual temporary directory may be in memory, where O_DIRECT does not work.
    with tempfile.TemporaryDirectory(prefix="languages.", dir=TOOLS) as directory:
        os.chdir(directory)
        passed = False
        try:
            # All members share one certificate.
            create_certificates(".", ["server"], hosts="DNS:localhost,IP:127.0.0.1")
            test(languages)
            test_events(languages)
            if "python" in languages:
                subprocess.run([sys.executable, HERE / "readme.py", SERVER], check=True)
            passed = True
        finally:
            for process in PROCESSES:
                process.kill()
                process.wait()
            if not passed:
                print_log_tails()


main()
