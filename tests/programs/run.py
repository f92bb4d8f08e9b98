#!/usr/bin/env python3
"""Runs applications that use etcd against a three-member cluster while its members fail and restart.

Usage: tests/programs/run.py [SERVER [PROGRAM...]]     By default target/debug/cored and all programs.

SERVER can also be etcd, as a baseline. The applications are taken from PROGRAMS_DIR, by default target/programs, where
`tests/programs/get.sh target/programs` installs them. Missing ones are skipped, or fail in CI.

Each application serves a number that is stored in the cluster. The members are killed, stopped and paused, one at a time
and all together, and the number is incremented. The application must soon return each new number, and never an older one.
"""

import importlib
import os
import signal
import sys
import tempfile
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, ".."))
from harness import ROOT, print_log_tails, skip
from members import Members

SERVER = os.path.abspath(sys.argv[1] if len(sys.argv) > 1 else f"{ROOT}/target/debug/cored")
PROGRAMS = os.path.abspath(os.environ.get("PROGRAMS_DIR", f"{ROOT}/target/programs"))
ALL = ["coredns", "grpc_proxy", "patroni", "traefik", "vault"]


def test(name):
    """Runs the test of one application in a temporary directory."""
    module, started = importlib.import_module(f"on_{name}"), time.monotonic()
    for needed in module.NEEDS:
        if not os.path.exists(os.path.join(PROGRAMS, needed)):
            return skip(f"{name} needs {os.path.join(PROGRAMS, needed)}")
    with tempfile.TemporaryDirectory(prefix=f"cored-{name}-") as directory:
        os.chdir(directory)
        members = Members(os.path.basename(SERVER), SERVER)
        try:
            module.test(members, PROGRAMS)
        except BaseException:
            print_log_tails()
            raise
        finally:
            members.kill()
            os.chdir("/")
    print(f"{name}: passed in {time.monotonic() - started:.0f} s", flush=True)


# Unwind on SIGTERM, so that the test kills its child processes.
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
for each in sys.argv[2:] or ALL:
    test(each)
