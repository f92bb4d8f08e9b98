"""Patroni manages a PostgreSQL primary and a replica. Restarting members or replacing etcd must not make it stop either."""

import json
import os
import signal
import sys
import threading
import time
import urllib.request

from harness import MEMBERS, free_ports
from members import ETCD, Members

NEEDS = ["patroni", "postgresql", ETCD]
ROUNDS = 5
TTL_S = 21
# PostgreSQL refuses to run as root. This user exists everywhere; the capability lets it read the binaries anywhere.
NOBODY = 65534
AS_NOBODY = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups", "--inh-caps=+dac_override",
             "--ambient-caps=+dac_override"]


class Server:
    """One PostgreSQL server with its Patroni."""

    def __init__(self, members, programs, name):
        self.members, self.programs, self.name = members, programs, name
        self.port, sql = free_ports(2)
        user = {"username": "postgres", "password": "test"}
        with open(f"{name}.json", "w") as file:
            json.dump({
                "scope": "test", "name": name, "etcd3": {"hosts": [url.split("/")[-1] for url in members.urls()]},
                "restapi": {"listen": f"127.0.0.1:{self.port}", "connect_address": f"127.0.0.1:{self.port}"},
                # Without `failsafe_mode`, a primary demotes itself immediately if its watch sees all members go down
                # just before it renews its lease.
                "bootstrap": {"dcs": {"ttl": TTL_S, "loop_wait": 1, "retry_timeout": 10, "failsafe_mode": True}},
                "postgresql": {
                    "listen": f"127.0.0.1:{sql}", "connect_address": f"127.0.0.1:{sql}", "data_dir": f"{name}.data",
                    "bin_dir": f"{programs}/postgresql/bin", "authentication": {"superuser": user, "replication": user},
                    "parameters": {"fsync": "off", "unix_socket_directories": "."}}}, file)
        self.start()

    def start(self):
        as_other = AS_NOBODY if os.geteuid() == 0 else []
        environment = os.environ | {"PYTHONPATH": f"{self.programs}/patroni"}
        self.process = self.members.run(
            self.name, *as_other, sys.executable, "-m", "patroni", f"{self.name}.json", env=environment)

    def status(self):
        """Patroni's status, or {} if it does not respond."""
        try:
            request = urllib.request.urlopen(f"http://127.0.0.1:{self.port}/patroni", timeout=5)
            return json.load(request)
        except (OSError, ValueError):
            return {}

    def role(self):
        found = self.status()
        return found.get("role") if found.get("state") in ("running", "streaming") else None

    def kill(self):
        """Kills Patroni and PostgreSQL, which would otherwise keep running."""
        self.members.stop(self.process)
        try:
            with open(f"{self.name}.data/postmaster.pid") as file:
                os.kill(int(file.readline()), signal.SIGKILL)
        except (OSError, ValueError):
            pass


class Watcher(threading.Thread):
    """Polls both servers. Two primaries are an error, and so is a PostgreSQL restart unless `may_stop` is set."""

    def __init__(self, servers, may_stop=False):
        super().__init__(daemon=True)
        self.servers, self.may_stop, self.stopped, self.error = servers, may_stop, threading.Event(), None
        self.started_at = [one.status()["postmaster_start_time"] for one in servers]
        self.start()

    def run(self):
        while not self.stopped.wait(0.05):
            # Query the first server twice, because the roles may change between two queries.
            roles = [one.status().get("role") for one in (*self.servers, self.servers[0])]
            if roles == ["primary"] * 3:
                self.error = "there are two primaries"
            for one, before in zip(self.servers, self.started_at):
                if not self.may_stop and one.status().get("postmaster_start_time", before) != before:
                    self.error = f"PostgreSQL of {one.name} was stopped"

    def stop(self):
        self.stopped.set()
        self.join()
        assert not self.error, self.error


def survive_restarts(members, servers):
    """Restarts the members and checks that PostgreSQL is unaffected."""
    watcher = Watcher(servers)
    one_by_one, together = [[at] for at in range(MEMBERS)], [range(MEMBERS)]
    for number in range(ROUNDS):
        for groups in one_by_one, together:
            for group in groups:
                members.restart(signal.SIGKILL if number % 2 else signal.SIGTERM, group)
            restarted = time.time()
            members.until("Patroni reconnects", lambda: watcher.error or all(
                one.role() and one.status().get("dcs_last_seen", 0) > restarted for one in servers))
            assert not watcher.error, f"members were restarted in groups {groups}, then {watcher.error}"
    watcher.stop()
    print(f"  all members were restarted {ROUNDS} times one after the other, and {ROUNDS} times together", flush=True)


def change_roles(members, servers):
    """Promotes the replica, first by a switchover and then by killing the primary."""
    watcher = Watcher(servers, may_stop=True)
    primary, replica = sorted(servers, key=Server.role)
    body = json.dumps({"leader": primary.name, "candidate": replica.name}).encode()
    urllib.request.urlopen(f"http://127.0.0.1:{primary.port}/switchover", body, timeout=60).close()
    members.until("the roles are changed", lambda: (primary.role(), replica.role()) == ("replica", "primary"))
    print("  the primary and the replica swapped roles", flush=True)
    replica.kill()
    members.until("the replica becomes the primary", lambda: primary.role() == "primary")
    replica.start()
    members.until("the old primary becomes a replica", lambda: replica.role() == "replica")
    watcher.stop()
    print("  the primary was killed, and the replica has taken its place", flush=True)


def replace_etcd(binary, programs):
    """Starts `binary` on the directory of a single etcd. Patroni ignores a member whose term is lower than before."""
    members = Members("replaced", ETCD, members=1)
    # Each restart raises the term.
    for _ in range(3):
        members.restart(signal.SIGTERM, [0])
    server = Server(members, programs, "pg2")
    try:
        members.until("a primary on etcd", lambda: server.role() == "primary" and server.status().get("dcs_last_seen"))
        watcher = Watcher([server])
        members.binary = binary
        members.restart(signal.SIGTERM, [0])
        # In `failsafe_mode`, a primary outlives its store, so Patroni must also be seen to use the new one.
        for _ in range(3):
            since = time.time()
            members.until("Patroni uses the new binary", lambda: watcher.error or server.status().get("dcs_last_seen", 0) > since)
        watcher.stop()
        assert server.role() == "primary", "the primary was demoted"
        print("  etcd's binary was replaced, and the primary has kept its role", flush=True)
    finally:
        server.kill()
        members.kill()


def test(members, programs):
    if os.geteuid() == 0:
        os.chown(".", NOBODY, NOBODY)
    servers = [Server(members, programs, name) for name in ("pg0", "pg1")]
    try:
        members.until("a primary and a replica", lambda: sorted(str(one.role()) for one in servers) == ["primary", "replica"])
        print("  there are a primary and a replica", flush=True)
        survive_restarts(members, servers)
        change_roles(members, servers)
    finally:
        for one in servers:
            one.kill()
    replace_etcd(members.binary, programs)
