#!/usr/bin/env python3
"""Runs the programs in examples/, all languages together.

Usage: examples.py [SERVER]     The path of cored or etcd. Without it, they are only built, into target/examples.

Needs Go, pip and protoc.
"""

import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile

from harness import ROOT, TIMEOUT_S, Cluster, Process, b64, call, print_log_tails, until

SOURCES = ROOT / "examples"
BUILT = ROOT / "target/examples"
COMMANDS = {
    "go": lambda program: [BUILT / "go" / program],
    "python": lambda program: [sys.executable, "-u", SOURCES / f"python/{program}.py"],
    "rust": lambda program: [BUILT / "rust/debug" / program],
}


def build():
    for language, command in {
        "go": ["go", "build", "-buildvcs=false", "-o", f"{BUILT}/go/", "./..."],
        "python": [sys.executable, "-m", "pip", "install", "-qq", "--upgrade", f"--target={BUILT}/python", "-r", "requirements.txt"],
        "rust": ["cargo", "build", "--locked", f"--target-dir={BUILT}/rust"],
    }.items():
        subprocess.run(command, cwd=SOURCES / language, check=True)


def post(path, **request):
    response = call(SERVER.clients[0], f"/v3/{path}", request, TIMEOUT_S)
    assert response, f"{path} has failed"
    return response


def put(key, value):
    return post("kv/put", key=b64(key), value=b64(value))["header"]["revision"]


def keys_in(folder):
    return post("kv/range", key=b64(f"{folder}/"), range_end=b64(f"{folder}0")).get("kvs", [])


def start(language, program, *arguments):
    command = [*COMMANDS[language](program), f"127.0.0.1:{SERVER.clients[0]}", *arguments]
    process = Process(command, f"{program}-{language}.log", env=os.environ | {"PYTHONPATH": f"{BUILT}/python"})
    CLEANUP.callback(process.kill_and_wait)
    return process


def output(process):
    return pathlib.Path(process.log).read_text()


def check_config():
    """A watch misses nothing while it is disconnected, and starts over after a compaction."""
    put("config/a", "1")
    watchers = [start(language, "config") for language in COMMANDS]
    expected = []

    def expect(*lines):
        expected.extend(lines)
        for watcher in watchers:
            until(f"{lines} in {watcher.log}", lambda: lines[-1] in output(watcher))
            printed = [line.strip() for line in output(watcher).splitlines() if line.startswith(("RESET", "PUT", "DELETE"))]
            assert printed == expected, f"{watcher.log}: {printed}"

    @contextlib.contextmanager
    def disconnected():
        for watcher in watchers:
            watcher.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, watcher.pid, os.WSTOPPED)
        SERVER.kill()
        SERVER.processes = [SERVER.start(0)]
        SERVER.leader()
        yield
        for watcher in watchers:
            watcher.send_signal(signal.SIGCONT)

    expect("RESET", "PUT config/a 1")
    put("config/b", "2")
    expect("PUT config/b 2")
    with disconnected():
        post("kv/deleterange", key=b64("config/b"))
        put("config/a", "3")
    expect("DELETE config/b", "PUT config/a 3")
    with disconnected():
        put("config/a", "4")
        post("kv/compaction", revision=put("config/a", "5"))
    expect("RESET", "PUT config/a 5")


def check_registry():
    """The instances that run outlive a later one that was killed."""
    for language, address in [*zip(COMMANDS, COMMANDS), ("go", "killed")]:
        instance = start(language, "registry", address)
        until(f"{address} is registered", lambda: f"instance {address}" in output(instance))
    instance.kill_and_wait()
    expected = [b64(language) for language in COMMANDS]
    until("only the killed instance has expired", lambda: [kv["value"] for kv in keys_in("services/web")] == expected)


def check_election():
    """Each language waits for its turn, and exits when its lease is gone."""
    post("election/campaign", name=b64("election"), lease=post("lease/grant", TTL=600)["ID"])
    waiting = []
    for language in COMMANDS:
        waiting.append(start(language, "election", language))
        until(f"{language} campaigns", lambda: len(keys_in("election")) == 1 + len(waiting))
    candidates = list(waiting)

    def depose():
        post("lease/revoke", ID=post("election/leader", name=b64("election"))["kv"]["lease"])

    for language in COMMANDS:
        assert not any("leads" in output(candidate) for candidate in waiting), "two leaders"
        depose()
        leader = waiting.pop(0)
        until(f"{language} leads", lambda: "leads" in output(leader))
        assert keys_in("work")[0]["value"] == b64(language)
    depose()
    assert [candidate.wait(TIMEOUT_S) for candidate in candidates] == [1] * len(candidates)


if len(sys.argv) == 1:
    sys.exit(build())
binary = os.path.abspath(sys.argv[1])
with tempfile.TemporaryDirectory(dir=BUILT) as directory, contextlib.ExitStack() as CLEANUP:
    os.chdir(directory)
    SERVER = Cluster("server", binary, members=1)
    CLEANUP.callback(SERVER.kill)
    try:
        check_config()
        check_registry()
        check_election()
    except BaseException:
        print_log_tails()
        raise
print("The examples work.")
