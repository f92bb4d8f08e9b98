#!/usr/bin/env python3
"""Runs in gVisor, whose network the host cannot reach: gvisor.py BINARIES ROUNDS

A cluster survives kill -9 under load. Its backup is restored, and a new cluster takes over from it.
"""

import pathlib
import subprocess
import sys

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))
from harness import Cluster, until
from ledger import TIMEOUT_S, Ledger

binaries, rounds = pathlib.Path(sys.argv[1]), int(sys.argv[2])


def ctl(cluster, *arguments):
    command = [binaries / "coredctl", f"--endpoints={cluster.urls()[0]}", "--dial-timeout=5m", "--command-timeout=5m", *arguments]
    return subprocess.run(command, stdout=subprocess.DEVNULL).returncode == 0


ledger = Ledger()
cluster = Cluster("gvisor", binaries / "cored", cores=1, checkpoint_wal_bytes=300_000)
for _ in range(rounds):
    with ledger.load(cluster.clients[0]):
        ledger.wait_for_writes(100)
        cluster.kill()
    cluster.processes = [cluster.start(index) for index in range(3)]
    for port in cluster.clients:
        ledger.check(port)

assert ctl(cluster, "snapshot", "save", "gvisor.backup")
assert ctl(cluster, "snapshot", "restore", "gvisor.backup", "--keep-revision", "--data-dir=restored-0.data")
restored = Cluster("restored", binaries / "cored", 1, cores=1)
ledger.check(restored.clients[0])
restored.kill()

standby = Cluster("standby", binaries / "cored", 1, cores=1, follow=cluster.urls()[0])
until("the takeover", lambda: ctl(standby, "follow", "take-over", "--allow-direct-writes"), TIMEOUT_S)
cluster.kill()
ledger.check(standby.clients[0])
standby.kill()
