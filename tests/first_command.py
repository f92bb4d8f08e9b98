#!/usr/bin/env python3
"""Runs the README's first command verbatim, with the real cargo. It must serve a put, and exit with 0 on Ctrl-C.

The environment gives the server free ports and a temporary directory, so that a developer's own server is not affected.
tests/readme.py covers the defaults.
"""

import os
import signal
import tempfile

from harness import ROOT, TIMEOUT_S, Process, b64, call, free_ports, member_flags, url

BUILD_TIMEOUT_S = 3600

command = (ROOT / "README.md").read_text().split("```sh\n")[1].splitlines()[0]
client, peer = free_ports(2)
(ROOT / "target").mkdir(exist_ok=True)
with tempfile.TemporaryDirectory(dir=ROOT / "target", prefix="first-command.") as directory:
    environment = dict(os.environ)
    for flag in member_flags("default", url(client), url(peer), data_dir=f"{directory}/data"):
        name, value = flag.removeprefix("--").split("=", 1)
        environment["ETCD_" + name.upper().replace("-", "_")] = value
    server = Process(["bash", "-c", f"exec {command}"], f"{directory}/log", cwd=ROOT, env=environment)
    try:
        server.wait_ready(BUILD_TIMEOUT_S)
        key, value = b64("greeting"), b64("hello")
        assert call(client, "/v3/kv/put", {"key": key, "value": value}, TIMEOUT_S), "the put failed"
        assert call(client, "/v3/kv/range", {"key": key}, TIMEOUT_S)["kvs"][0]["value"] == value
        server.send_signal(signal.SIGINT)
        assert server.wait(TIMEOUT_S) == 0, f"it exited with {server.returncode} after Ctrl-C"
    finally:
        server.kill_and_wait()
print(f"`{command}` served a put.")
