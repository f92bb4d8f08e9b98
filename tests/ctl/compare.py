#!/usr/bin/env python3
"""Runs each command in the file `lines` with etcdctl and etcdutl, and with coredctl invoked under those names, and compares
the output. Also checks the file `transcript` with coredctl under its own name.

Usage: compare.py BINARIES [PATTERN]

BINARIES is a directory with cored and coredctl. etcd's tools are the ones built by tests/clients/run.sh. There are two
servers with the same flags, one for each side, so that both sides always see the same state. Values that always differ are masked:
ports, times and lease IDs. With PATTERN, only lines that match it are compared; all are executed.
"""

import concurrent.futures
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, ".."))
from harness import ROOT, Process, create_certificates, free_ports, member_flags, url

TIMEOUT_S = 20

# Shell functions that the commands can use.
PRELUDE = r"""
ids() { awk 'NR == 1 { print $2 }' "$1"; }
lines() {
  local count=$1 line
  shift
  mkfifo pipe
  "$@" > pipe &
  exec 3< pipe
  for _ in $(seq "$count"); do IFS= read -r line <&3; printf '%s\n' "$line"; done
  kill $!
  wait $!
  local status=$?
  exec 3<&-
  rm pipe
  return $status
}
"""


class Side:
    """A server, and the tools that work with it."""

    def __init__(self, directory, server, tools):
        self.directory, self.masked = directory, []
        self.client, self.tls, peer = free_ports(3)
        names = os.path.join(directory, "names")
        work = os.path.join(directory, "work")
        os.makedirs(names)
        os.makedirs(work)
        for name, tool in tools.items():
            os.symlink(tool, os.path.join(names, name))
        certificates = os.path.dirname(directory)
        for name in ("ca.crt", "client.crt", "client.key"):
            os.symlink(os.path.join(certificates, name), os.path.join(work, name))
        # Both sides advertise the same addresses, so they get the same IDs. Nothing connects to these addresses.
        # Members are listed by ID, and an added member's is random. With this token, the first member's ID starts with
        # 24 zero bits, so it always comes first.
        flags = member_flags(
            "one", f"{url(self.client)},{url(self.tls, 'https')}", url(3),
            listen_peer_urls=url(peer), advertise_client_urls=url(2), data_dir=f"{directory}/data.etcd", bcrypt_cost=4,
            cert_file=f"{certificates}/server.crt", key_file=f"{certificates}/server.key",
            trusted_ca_file=f"{certificates}/ca.crt", initial_cluster_token=19927590,
        )  # fmt: skip
        command = [server, *flags, "--client-cert-auth"]
        # A new cluster takes its term from the clock. So one is founded, and each side starts from a copy of it.
        data = f"{directory}/data.etcd"
        founded = os.path.join(certificates, "founded.etcd")
        if not os.path.exists(founded):
            founder = Process(command, f"{directory}/log")
            try:
                founder.wait_ready()
            finally:
                founder.terminate()
                founder.wait()
            os.rename(data, founded)
        shutil.copytree(founded, data, ignore=shutil.ignore_patterns("reserve"))
        self.process = Process(command, f"{directory}/log")
        self.environment = {
            "PATH": f"{names}:{os.environ['PATH']}",
            "HOME": work,
            "LC_ALL": "C.UTF-8",
            "ROOT": str(ROOT),
            "TLS": f"https://127.0.0.1:{self.tls}",
            "ETCDCTL_ENDPOINTS": f"127.0.0.1:{self.client}",
        }

    def run(self, line):
        """Executes a line. Returns standard output, the first line of standard error, and the exit code."""
        command = subprocess.Popen(
            ["bash", "-c", PRELUDE + line],
            cwd=os.path.join(self.directory, "work"),
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            out, err = command.communicate(timeout=TIMEOUT_S)
        except subprocess.TimeoutExpired:
            os.killpg(command.pid, signal.SIGKILL)
            out, err = command.communicate()
            err = b"timed out\n" + err
        out, err = (text.decode("utf-8", "backslashreplace") for text in (out, err))
        numbers = [int(number, 16) for number in re.findall(r"(?:lease|Member) +([0-9a-f]+) (?:granted|added)", out)]
        numbers += map(int, re.findall(r'"ID"(?: : |:)(\d+)(?:,"TTL"|\n"TTL")', out))
        for number in numbers:
            self.masked += [f"{number:016x}", f"{number:x}", str(number)]
        # Skip log lines (JSON from etcdctl, timestamped from etcdutl) and complaints from stty, which the tools call.
        messages = [text for text in err.splitlines() if text and not re.match(r"\{|\d+-\d+-\d+T|stty", text)]
        return self.mask(out), self.mask(messages[0] if messages else ""), command.returncode

    def mask(self, text):
        """Masks values that differ between any two runs."""
        for number in self.masked:
            text = text.replace(number, "RANDOM")
        text = re.sub(rf"127\.0\.0\.1:({self.client}|{self.tls})\b", "127.0.0.1:PORT", text)
        # Keys of locks and elections end with the ID of a lease.
        text = re.sub(r"\b([el]/)[0-9a-f]{10,16}\b", r"\1RANDOM", text)
        text = re.sub(r'"key":"(bC|ZS)[89][\w+/=]+"', r'"key":"\1"', text)
        text = re.sub(r'"lease":\d+', '"lease":RANDOM', text)
        text = re.sub(r"\b(\d+m)?\d+(\.\d+)?(ms|µs|s)\b", "TIME", text)
        text = re.sub(r"Member +", "Member ", text)
        # protobuf's text form has one or two spaces, which depends on the build of etcdctl.
        text = re.sub(r"(memberID:\d+) +(alarm:\w+) *", r"\1 \2", text)
        return text


def normalize(line, text):
    """Masks values that only certain commands print."""
    if "endpoint status" in line:
        # Sizes and log indexes depend on timing.
        text = re.sub(r'("(?:dbSize|dbSizeInUse|raftIndex|raftAppliedIndex)":)\d+', r"\1N", text)
        text = re.sub(r'("(?:DBSize|DBSizeInUse|RaftIndex|RaftAppliedIndex)" : )\d+', r"\1N", text)
        text = re.sub(r"[\d.]+ [kM]?B, [\d.]+ [kM]?B, \d+%", "SIZES", text)
        text = re.sub(r"\d+, \d+, , ", "INDEXES", text)
        if "table" in line:
            text = re.sub(r"\d+", "N", re.sub(r"[\d.]+ [kM]?B|\d+%", "N", text))
    if "table" in line and re.search("TIME|HASH |RANDOM|DB SIZE", text):
        # Column widths depend on the masked values.
        text = re.sub(r"[ ─]+", " ", text)
    if "timetolive" in line:
        # The remaining seconds of 300, as a number and as protobuf's field 3.
        if "xxd" in line:
            text = "".join(row[10:49].replace(" ", "") for row in text.splitlines())
        text = re.sub(r"\b2[89]\d\b|18(9[89a-f]|a[0-9ab])02", "TTL", text)
    if "hashkv" in line and "--rev" not in line:
        # The hash covers keys with random lease IDs.
        text = re.sub(r"\b\d{7,10}\b", "HASH", text)
    return text


def transcript(side):
    """Executes the file `transcript` on a new server. Returns the number of commands, and how many were wrong."""
    with open(os.path.join(HERE, "transcript"), encoding="utf-8") as file:
        text = "".join(line for line in file if not line.startswith("#"))
    count, failed = 0, 0
    for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
        line, _, expected = part.partition("\n")
        found = side.run(line)[0]
        count += 1
        if found != expected:
            failed += 1
            print(f"FAIL {line}\n--- expected\n{expected}--- found\n{found}")
    return count, failed


def main():
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    binaries, pattern = os.path.abspath(sys.argv[1]), re.compile(sys.argv[2] if len(sys.argv) > 2 else "")
    tools = os.environ.get("CLIENTS_TOOLS", f"{ROOT}/target/clients")
    theirs = {name: os.path.join(tools, name) for name in ("etcdctl", "etcdutl")}
    ours = {name: os.path.join(binaries, "coredctl") for name in theirs}
    server = os.environ.get("CTL_SERVER", os.path.join(binaries, "cored"))
    for path in (server, *theirs.values(), *ours.values()):
        if not os.access(path, os.X_OK):
            sys.exit(f"{path} is missing\n\n{__doc__}")
    with open(os.path.join(HERE, "lines"), encoding="utf-8") as file:
        lines = [line.rstrip("\n") for line in file if line.strip() and not line.startswith("#")]

    run_started, failed, count = time.monotonic(), 0, 0
    # In the directory of the binaries: the usual temporary directory may be in memory, where O_DIRECT does not work.
    with tempfile.TemporaryDirectory(dir=binaries, prefix="ctl.") as directory:
        create_certificates(directory, ["server", "client"], key="ec -pkeyopt ec_paramgen_curve:P-256")
        alone, sides = {"coredctl": ours["etcdctl"]}, []
        try:
            for name, tools in (("etcd", theirs), ("cored", ours), ("alone", alone)):
                sides.append(Side(os.path.join(directory, name), server, tools))
            for side in sides:
                side.process.wait_ready()
            with concurrent.futures.ThreadPoolExecutor(3) as pool:
                own = None if pattern.pattern else pool.submit(transcript, sides[2])
                for line in lines:
                    started = time.monotonic()
                    expected, found = pool.map(lambda side, line=line: side.run(line), sides[:2])
                    if os.environ.get("CTL_TIMES") and time.monotonic() - started > 0.3:
                        print(f"{time.monotonic() - started:.1f} s {line}")
                    if not pattern.search(line):
                        continue
                    count += 1
                    expected, found = ([normalize(line, str(part)) for part in result] for result in (expected, found))
                    if expected != found:
                        failed += 1
                        print(f"FAIL {line}")
                        for what, a, b in zip(("output", "error", "exit code"), expected, found):
                            if a != b:
                                print(f"  {what} of etcd:  {a!r}\n  {what} of cored: {b!r}")
                own_count, own_failed = own.result() if own else (0, 0)
        finally:
            for side in sides:
                side.process.kill_and_wait()
    print(f"command lines: {count - failed} the same, {failed} different; transcript: {own_failed} of {own_count} wrong; "
          f"{time.monotonic() - run_started:.0f} s")
    sys.exit(failed + own_failed > 0)


main()
