"""What several benchmarks share: options, servers, loads and the parts of a report."""

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
import urllib.request

from report import commit, cpu_model

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../tests"))
from harness import ROOT, Cluster, b64, call, create_certificates, free_ports, until, url

CPUS = len(os.sched_getaffinity(0))


def parser(description, kind):
    """The common options. `kind` is the end of the report's name."""
    options = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    options.add_argument("--cored", type=os.path.abspath, default=f"{ROOT}/target/release/cored")
    options.add_argument("--loadgen", type=os.path.abspath, default=f"{ROOT}/target/release/cored-loadgen")
    options.add_argument("--quick", action="store_true", help="a smoke test, whose report goes to target/perf")
    options.add_argument("--report", type=os.path.abspath, help=f"default: perf/reports/DATE-{kind}.md")
    options.set_defaults(report_name=f"{time.strftime('%Y-%m-%d-%H%M')}-{kind}.md")
    return options


@contextlib.contextmanager
def scratch_directory():
    """Changes into a directory on the repository's disk, and deletes it afterwards."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.makedirs(f"{ROOT}/target/perf", exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench.", dir=f"{ROOT}/target/perf") as directory:
        os.chdir(directory)
        yield
        os.chdir(ROOT)


class Servers(Cluster):
    """A cluster to put load on. At the end of a `with` block, its members are killed and their data is deleted."""

    def __init__(self, name, binary, members, loadgen, **flags):
        self.loadgen, self.started = loadgen, []
        try:
            super().__init__(name, binary, members, **flags)
            for member in range(members):
                self.wait_for_read(member)
        except BaseException:
            self.__exit__()
            raise

    def start(self, index):
        self.started.append(super().start(index))
        return self.started[-1]

    def wait_for_read(self, member):
        until("a linearizable read", lambda: call(self.clients[member], "/v3/kv/range", {"key": b64("x")}), interval_s=0.005)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for index, process in enumerate(self.started):
            process.kill_and_wait()
            subprocess.run(["rm", "-rf", f"{self.name}-{index}.data"], check=True)

    def cpu_s(self, member=None):
        """The CPU time of a member, or of all, including threads that have exited. Unlike /proc, it is not rounded."""
        processes = self.processes if member is None else [self.processes[member]]
        # The clock that clock_getcpuclockid(3) returns.
        return sum(time.clock_gettime(~process.pid << 3 | 2) for process in processes)

    def metrics(self, member):
        """The values of the series that have no labels, by name."""
        with urllib.request.urlopen(f"http://127.0.0.1:{self.clients[member]}/metrics", timeout=30) as response:
            return {name: float(value) for name, value in re.findall(r"^(\w+) (\S+)", response.read().decode(), re.MULTILINE)}

    def post(self, path, request, member=0):
        response = call(self.clients[member], f"/v3/{path}", request, timeout=120)
        assert response is not None, f"{self.name}: {path} failed"
        return response

    def load_command(self, member, flags):
        """The command line of cored-loadgen. The member `None` stands for all."""
        ports = self.clients if member is None else [self.clients[member]]
        endpoints = ",".join(f"127.0.0.1:{port}" for port in ports)
        pids = ",".join(str(process.pid) for process in self.processes if process.poll() is None)
        return [self.loadgen, *flags.split(), f"--endpoints={endpoints}", f"--server-pid={pids}", "--patience=60s",
                "--quiet", "--json=-"]

    def load(self, member, flags):
        """Runs cored-loadgen, and returns its result. Fails if a request has failed or an event is missing."""
        done = subprocess.run(self.load_command(member, flags), stdout=subprocess.PIPE)
        assert done.returncode in (0, 3), f"{self.name}: {flags}: exit code {done.returncode}"
        result = json.loads(done.stdout)
        assert not result["errors"] and not result["unanswered"], f"{self.name}: {flags}: {result['errors']}"
        return result


class TlsServers(Servers):
    """Members with mutual TLS for peers and on `tls_urls`, as kubeadm configures them. The usual ports stay without TLS.

    The certificates are in the directory `certificates`: ca.crt, and client.crt and client.key for clients.
    """

    def __init__(self, name, binary, members, loadgen):
        self.certificates = "certificates"
        if not os.path.exists(self.certificates):
            os.mkdir(self.certificates)
            create_certificates(self.certificates, ["member", "client"])
        self.tls_urls = [url(port, "https") for port in free_ports(members)]
        files = {"cert_file": "member.crt", "key_file": "member.key", "trusted_ca_file": "ca.crt"}
        flags = {flag: f"{self.certificates}/{file}" for flag, file in files.items()} | {"client_cert_auth": "true"}
        super().__init__(name, binary, members, loadgen, **flags, **{f"peer_{flag}": it for flag, it in flags.items()})

    def arguments(self, index):
        flags = []
        for flag in super().arguments(index):
            if flag.startswith("--listen-client-urls="):
                flag += f",{self.tls_urls[index]}"
            elif "-peer-urls=" in flag or flag.startswith("--initial-cluster="):
                flag = flag.replace("http://", "https://")
            flags.append(flag)
        return flags


def table(heading, rows):
    """A Markdown table that is also aligned in a terminal."""
    rows = [[str(cell) for cell in row] for row in [heading, *rows]]
    widths = [max(3, *map(len, column)) for column in zip(*rows)]
    rows.insert(1, ["-" * widths[0], *("-" * (width - 1) + ":" for width in widths[1:])])
    return "".join(f"| {' | '.join([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])])} |\n" for row in rows)


def number(value):
    """About three significant digits, or a dash for a missing value."""
    return "–" if value is None else f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def ratio(value, base):
    return None if value is None or not base else value / base


def goal(label, value, sign, bound):
    """A row with the columns label, measured, goal and met."""
    met = value is not None and (value <= bound if sign == "≤" else value >= bound)
    return [label, number(value), f"{sign} {bound}", "–" if value is None else "yes" if met else "**no**"]


def report_path(options):
    return options.report or f"{ROOT}/{'target/perf' if options.quick else 'perf/reports'}/{options.report_name}"


def write_report(options, title, body, problems, prints=True):
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    facts = [f"{CPUS} CPUs ({cpu_model()}) and {memory_gib:.0f} GiB for the servers and the load generator, Linux {os.uname().release}",
             f"cored: commit {commit()}"]
    if getattr(options, "etcd_dir", None):
        facts.append(subprocess.check_output([f"{options.etcd_dir}/etcd", "--version"], text=True).splitlines()[0])
    command = " ".join([f"perf/{os.path.basename(sys.argv[0])}", *sys.argv[1:]])
    # Paths mean nothing on another machine.
    facts.append("`" + re.sub(r" --(cored|loadgen|etcd-dir|report|baseline)[= ]\S+", "", command) + "`")
    text = f"# {title}, {time.strftime('%Y-%m-%d')}\n\n" + "".join(f"- {fact}\n" for fact in facts) + f"\n{body}"
    if problems:
        text += "\n## Problems\n\n" + "".join(f"- {problem}\n" for problem in problems)
    with open(report_path(options), "w") as file:
        file.write(text)
    if prints:
        print(f"\n{text}\nwritten: {report_path(options)}", flush=True)


@contextlib.contextmanager
def noting(problems, what):
    """Adds a failure to `problems` instead of raising it, so that the other rows are still measured."""
    try:
        yield
    except (AssertionError, OSError, subprocess.SubprocessError) as error:
        problems.append(f"{what}: {error}")
        print(problems[-1], file=sys.stderr, flush=True)
