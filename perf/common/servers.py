"""Starts etcd or cored in the current directory, and runs cored-loadgen against it."""

import concurrent.futures
import contextlib
import json
import os
import re
import subprocess
import threading
import time
import urllib.request

from common.system import process_counters
from harness import TIMEOUT_S, Cluster, b64, call, create_certificates, free_ports, until, url


def take_turns(servers, round_index):
    """Reverses their order in every second round, so that none always runs first."""
    return servers[::-1] if round_index % 2 else servers


class Servers(Cluster):
    """A cluster to put load on. At the end of a `with` block, its members are killed and their data is deleted.

    `wrappers` has a command prefix for each member, such as one that enters a cgroup.
    """

    def __init__(self, name, binary, members, loadgen, wrappers=None, **flags):
        self.loadgen = loadgen
        self.wrappers = wrappers or [[]] * members
        self.started = []
        try:
            super().__init__(name, binary, members, **flags)
            for member in range(members):
                self.wait_for_read(member)
        except BaseException:
            self.__exit__()
            raise

    def command(self, index):
        return [*self.wrappers[index], self.binary]

    def start(self, index):
        self.started.append(super().start(index))
        return self.started[-1]

    def start_added(self, client_port, peer_port, wrapper):
        """Starts a member that has been added to the cluster."""
        member = len(self.clients)
        self.clients.append(client_port)
        self.peers.append(peer_port)
        self.wrappers.append(wrapper)
        self.initial_cluster += f",m{member}={url(peer_port)}"
        self.flags["initial_cluster_state"] = "existing"
        self.processes.append(self.start(member))

    def discard_last(self):
        """Undoes `start_added`, after the member has been removed from the cluster."""
        self.processes.pop().kill_and_wait()
        for per_member in self.clients, self.peers, self.wrappers:
            per_member.pop()
        self.initial_cluster = self.initial_cluster.rpartition(",")[0]
        subprocess.run(["rm", "-rf", self.data_dir(len(self.clients))], check=True)

    def shut_down(self, member):
        self.processes[member].terminate()
        self.processes[member].wait()

    def restart(self, member, timeout_s=TIMEOUT_S):
        """Kills the member if it is running. Returns the seconds from its start to its first linearizable read."""
        self.processes[member].kill_and_wait()
        started = time.monotonic()
        self.processes[member] = self.start(member)
        self.wait_for_read(member, timeout_s)
        return time.monotonic() - started

    def wait_for_read(self, member, timeout_s=TIMEOUT_S):
        until("a linearizable read", lambda: self.revision(member), timeout_s, interval_s=0.005)

    def revision(self, member=0):
        """The revision of a linearizable read, or None if the read fails."""
        response = call(self.clients[member], "/v3/kv/range", {"key": b64("x")})
        return int(response["header"]["revision"]) if response else None

    @contextlib.contextmanager
    def compacting(self, interval_s):
        """Compacts the whole history at this interval, but only during its block."""
        has_ended = threading.Event()

        def compact():
            while not has_ended.wait(interval_s):
                # It fails if nothing was written since the last one.
                call(self.clients[0], "/v3/kv/compaction", {"revision": self.revision()})

        with concurrent.futures.ThreadPoolExecutor() as pool:
            compactions = pool.submit(compact)
            try:
                yield
            finally:
                has_ended.set()
            compactions.result()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for process in self.started:
            process.kill_and_wait()
        for member in range(len(self.clients)):
            subprocess.run(["rm", "-rf", self.data_dir(member)], check=True)

    def data_dir(self, member):
        return f"{self.name}-{member}.data"

    def written_bytes(self, member=0):
        return process_counters(self.processes[member].pid, "io")["write_bytes"]

    def cpu_s(self, member=None):
        """The CPU time of a member, or of all, including threads that have exited. Unlike /proc, it is not rounded."""
        processes = self.processes if member is None else [self.processes[member]]
        # The clock that clock_getcpuclockid(3) returns.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in processes)

    def metrics(self, member):
        """The values of the series that have no labels, by name."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.clients[member]}/metrics", timeout=30) as response:
            return {name: float(value) for name, value in re.findall(r"^(\w+) (\S+)", response.read().decode(), re.MULTILINE)}

    def post(self, path, request, member=0, timeout_s=120):
        response = call(self.clients[member], f"/v3/{path}", request, timeout=timeout_s)
        assert response is not None, f"{self.name}: {path} failed"
        return response

    def load_command(self, member, flags):
        """The command line of cored-loadgen. The member `None` stands for all.

        The keys stay for the next load. They have 8 bytes and no prefix, unless `flags` says otherwise.
        """
        ports = self.clients if member is None else [self.clients[member]]
        endpoints = ",".join(url(port) for port in ports)
        pids = ",".join(str(process.pid) for process in self.processes if process.poll() is None)
        return [self.loadgen, "--keep", "--key-prefix=", "--key-size=8", *flags.split(), f"--endpoints={endpoints}",
                f"--server-pid={pids}", "--patience=60s", "--quiet", "--json=-"]

    def load(self, member, flags, timeout_s=None):
        """Runs cored-loadgen, and returns its result. Fails if a request has failed, an event is missing, or it did nothing."""
        try:
            done = subprocess.run(self.load_command(member, flags), stdout=subprocess.PIPE, timeout=timeout_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"{self.name}: {flags}: stopped after {timeout_s} s") from None
        assert done.returncode in (0, 3), f"{self.name}: {flags}: exit code {done.returncode}"
        result = json.loads(done.stdout)
        assert not result["errors"] and not result["unanswered"], f"{self.name}: {flags}: {result['errors']}"
        assert not result["invalid"], f"{self.name}: {flags}: {result['invalid']}"
        return result


class TlsServers(Servers):
    """Members with mutual TLS for peers and on `tls_urls`, as kubeadm configures them. The usual ports stay without TLS.

    The certificates are in the directory `certificates`: ca.crt, and client.crt and client.key for clients.
    """

    def __init__(self, name, binary, members, loadgen, **overrides):
        self.certificates = "certificates"
        if not os.path.exists(self.certificates):
            os.mkdir(self.certificates)
            create_certificates(self.certificates, ["member", "client"])
        self.tls_urls = [url(port, "https") for port in free_ports(members)]
        files = {"cert_file": "member.crt", "key_file": "member.key", "trusted_ca_file": "ca.crt"}
        flags = {flag: f"{self.certificates}/{file}" for flag, file in files.items()} | {"client_cert_auth": "true"}
        flags |= {f"peer_{flag}": value for flag, value in flags.items()}
        super().__init__(name, binary, members, loadgen, **(flags | overrides))

    def arguments(self, index):
        flags = []
        for flag in super().arguments(index):
            if flag.startswith("--listen-client-urls="):
                flag += f",{self.tls_urls[index]}"
            elif "-peer-urls=" in flag or flag.startswith("--initial-cluster="):
                flag = flag.replace("http://", "https://")
            flags.append(flag)
        return flags
