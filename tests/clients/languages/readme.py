"""Runs the Python of examples/README.md as it is shown, after its install line, in a new virtual environment. Usage: readme.py SERVER"""

import fcntl
import os
import re
import socket
import struct
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from harness import ROOT, Process, b64, call, until

SERVER = sys.argv[1]
README = (ROOT / "examples/README.md").read_text()
SIOCSIFFLAGS = 0x8914
IFF_UP = 1


def install():
    (line,) = re.findall(r"`(pip install .*?)`", README)
    subprocess.run([sys.executable, "-m", "venv", "venv"], check=True)
    subprocess.run(["sh", "-c", f". venv/bin/activate && {line}"], stdout=subprocess.DEVNULL, check=True)


def run():
    (code,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    processes = [Process([SERVER], "readme-server.log")]
    try:
        processes[0].wait_ready()
        program = Process(["venv/bin/python", "-I", "-u", "-c", code], "readme.log")
        processes.append(program)
        until("the program lists itself", lambda: program.poll() is not None or "instance " in Path(program.log).read_text())
        assert program.poll() is None, "the program has exited"
        (instance,) = call(2379, "/v3/kv/range", {"key": b64("services/"), "range_end": b64("services0")}, 60)["kvs"]
        ttls = []

        def is_renewed():
            ttls.append(int(call(2379, "/v3/lease/timetolive", {"ID": instance["lease"]}, 60).get("TTL", 0)))
            return ttls[-1] > min(ttls)

        until("the program renews its lease", is_renewed)
    finally:
        for process in processes:
            process.kill_and_wait()


if "README_ALONE" in os.environ:
    with socket.socket() as control:
        fcntl.ioctl(control, SIOCSIFFLAGS, struct.pack("16sH22x", b"lo", IFF_UP))
else:
    install()
    # The README names the default port. It is free in a separate network namespace, if the system allows one.
    alone = ["unshare", "--net"] + ["--map-root-user"] * (os.geteuid() != 0)
    if subprocess.run([*alone, "true"], stderr=subprocess.DEVNULL).returncode == 0:
        os.execvpe(alone[0], [*alone, sys.executable, *sys.argv], os.environ | {"README_ALONE": "1"})
run()
print("PASS: python, the README", flush=True)
