#!/usr/bin/env python3
"""Runs the shell blocks of pages in order, as a new user would: in an empty directory, with built binaries.

Usage: readme.py [BINARIES [PAGE...]]     By default target/release and README.md.

BINARIES is a directory with cored, coredctl and cored-loadgen. etcd, etcdctl and etcdutl are the ones built by
tests/clients/run.sh. Only those that the pages use must exist.

Rules for pages:

- All blocks marked `sh` run in one shell, so variables and functions are kept. `cargo run` and `cargo build` use the
  existing binaries.
- Every command must exit with 0 and print no error of the JSON API. Its output must contain the text after `# →`:
  `etcdctl get greeting  # → hello`.
- Servers, watches and similar commands keep running in the background until the block ends. A server runs
  until a comment in a later block mentions Ctrl-C or the page ends, and must then exit with 0.
- `<!-- not run: why -->` on the line before a block skips it.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time

from harness import READY

TIMEOUT_S = 60
SERVER = re.compile(r"^(cargo run --release|cored( --.*)?|etcd --.*)$", re.DOTALL)
LONG_RUNNING = re.compile(
    r"\b((?:etcdctl|coredctl) (watch|elect|lease keep-alive|archive|make-mirror)|post (watch|election/observe))\b"
)
# etcd's binaries, and the names that tests/clients/build.sh gives them.
ETCD = {"etcd": "server", "etcdctl": "etcdctl", "etcdutl": "etcdutl"}

# Replaces cargo, since the binaries are already built.
CARGO = """#!/bin/sh
case "$*" in
  "run --release") exec cored ;;
  "run --release -p cored-loadgen -- "*) shift 5; exec cored-loadgen "$@" ;;
  "build --release"*) ;;
  *) echo "tests/readme.py does not know cargo $*" >&2; exit 2 ;;
esac
"""


def blocks(page):
    """The shell blocks of a page that must run, each with the number of its first line."""
    found, lines = [], open(page, encoding="utf-8").read().split("\n")
    starts = (number for number, line in enumerate(lines) if line.strip() == "```sh")
    for start in starts:
        end = lines.index("```", start)
        if not lines[start - 1].startswith("<!-- not run:"):
            found.append((start + 2, lines[start + 1 : end]))
    return found


def commands(first, lines):
    """Groups lines into complete commands, as bash parses them."""
    text, start = "", first
    for number, line in enumerate(lines, first):
        text += line + "\n"
        check = subprocess.run(["bash", "-n"], input=text, capture_output=True, text=True)
        if check.returncode == 0 and not check.stderr and not line.endswith("\\"):
            if text.strip():
                yield start, text
            text, start = "", number + 1
    if text:
        sys.exit(f"line {start}: this command is incomplete:\n{text}")


class Command:
    """A command in the page's shell. Its output goes to a file."""

    def __init__(self, shell, where, text):
        self.where, self.text = where, text
        self.expected = re.findall(r"#.*→ (.*)", text)
        code = re.sub(r"\s+#.*", "", text.strip())
        self.is_server = bool(SERVER.match(code))
        self.in_background = self.is_server or bool(LONG_RUNNING.search(code))
        self.base = os.path.join(shell.scratch, str(len(os.listdir(shell.scratch))))
        with open(self.base + ".sh", "w", encoding="utf-8") as script:
            script.write(text)
        # Source the script, so that its variables are kept. With `set -m`, a background command has its own process
        # group.
        run = f". {self.base}.sh >{self.base}.out 2>&1 </dev/null"
        run = f"{{ {run}; echo $? >{self.base}.rc; }}"
        if self.in_background:
            shell.background.append(self)
        shell.stdin.write(f"{run} & echo $! >{self.base}.pid\n" if self.in_background else f"{run}\n")
        shell.stdin.flush()

    def read(self, kind):
        try:
            with open(self.base + kind, encoding="utf-8", errors="replace") as file:
                return file.read()
        except FileNotFoundError:
            return ""

    def fail(self, why):
        sys.exit(f"{self.where}: {why}\n{self.text}--- its output:\n{self.read('.out')[-4000:]}")

    def wait(self, reached, why):
        deadline = time.monotonic() + TIMEOUT_S
        while not reached():
            if time.monotonic() > deadline:
                self.fail(why)
            time.sleep(0.02)

    def check(self):
        """Waits until the command exits. If it keeps running, waits for the expected output."""
        if self.in_background:
            for part in self.expected + [READY] * self.is_server:
                self.wait(lambda: part in self.read(".out") or self.read(".rc"), f"no {part!r}")
        else:
            self.wait(lambda: self.read(".rc").endswith("\n"), "did not exit")
            if self.read(".rc") != "0\n":
                self.fail(f"exited with {self.read('.rc').strip()}")
        for part in self.expected + [READY] * self.is_server:
            if part not in self.read(".out"):
                self.fail(f"no {part!r}")
        if re.search(r'"code": ?\d+, ?"message"', self.read(".out")):
            self.fail("returned an API error")

    def signal(self, number):
        """Sends a signal to the command and its child processes. Returns whether there are any."""
        try:
            os.killpg(int(self.read(".pid")), number)
            return True
        except (ProcessLookupError, ValueError):
            return False

    def stop(self):
        """Stops the command as Ctrl-C does."""
        self.wait(lambda: self.read(".pid").endswith("\n"), "did not start")
        self.signal(signal.SIGINT)
        if re.search(r"&\s*(#.*)?$", self.text.strip()):
            # A shell that runs a script starts such commands so that they ignore Ctrl-C.
            self.signal(signal.SIGTERM)
        self.wait(lambda: not self.signal(0), "did not exit after Ctrl-C")
        # The signal also kills the shell that runs etcd, so no exit code is recorded.
        if self.is_server and not self.text.startswith("etcd "):
            if self.read(".rc") != "0\n":
                self.fail(f"exited with {self.read('.rc').strip()} after Ctrl-C")


def run(page, shell):
    servers = []
    for first, lines in blocks(page):
        background = []
        for number, text in commands(first, lines):
            while servers and re.search(r"#.*Ctrl-C", text):
                servers.pop().stop()
            if not re.sub(r"(?m)^\s*#.*", "", text).strip():
                continue
            print(f"{page}:{number}: {text.strip().splitlines()[0]}", flush=True)
            command = Command(shell, f"{page}:{number}", text)
            command.check()
            if command.is_server:
                servers.append(command)
            elif command.in_background:
                background.append(command)
        for command in background:
            command.stop()
    for server in servers:
        server.stop()


def main():
    root = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
    binaries, *pages = sys.argv[1:] or [f"{root}/target/release"]
    binaries, pages = os.path.abspath(binaries), pages or [f"{root}/README.md"]
    clients = os.environ.get("CLIENTS_TOOLS", f"{root}/target/clients")
    etcd = {name: os.path.join(clients, file) for name, file in ETCD.items()}
    own = {name: f"{binaries}/{name}" for name in ("cored", "coredctl", "cored-loadgen")}
    code = "\n".join(line for page in pages for _, lines in blocks(page) for line in lines)
    for name, path in (etcd | own).items():
        if re.search(rf"\b{name}\b", code) and not os.access(path, os.X_OK):
            sys.exit(f"{path} is missing\n\n{__doc__}")
    # Use a separate network namespace, where no port is taken, if the system allows it.
    alone = ["unshare", "--net", "--kill-child"] + ["--map-root-user"] * (os.geteuid() != 0)
    if "README_ALONE" in os.environ:
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    elif subprocess.run([*alone, "true"], stderr=subprocess.DEVNULL, check=False).returncode == 0:
        os.environ["README_ALONE"] = "1"
        os.execvp(alone[0], [*alone, sys.executable, __file__, binaries, *pages])

    # In the directory of the binaries: the usual temporary directory may be in memory, where O_DIRECT does not work.
    with tempfile.TemporaryDirectory(dir=binaries, prefix="readme.") as directory:
        tools, scratch, home = (os.path.join(directory, name) for name in ("tools", "scratch", "home"))
        for path in (tools, scratch, home):
            os.mkdir(path)
        for name, path in etcd.items():
            os.symlink(path, os.path.join(tools, name))
        with open(os.path.join(tools, "cargo"), "w") as cargo:
            cargo.write(CARGO)
        os.chmod(cargo.name, 0o755)
        environment = {"PATH": f"{tools}:{binaries}:{os.environ['PATH']}", "HOME": home, "LC_ALL": "C.UTF-8"}
        # A background job ignores Ctrl-C, and the commands would inherit that.
        signal.signal(signal.SIGINT, signal.default_int_handler)
        shell = subprocess.Popen(
            ["bash", "--norc"], stdin=subprocess.PIPE, stderr=subprocess.DEVNULL, cwd=home, env=environment, text=True
        )
        shell.scratch, shell.background = scratch, []
        shell.stdin.write("set -m\n")
        try:
            for page in pages:
                run(os.path.relpath(page), shell)
        finally:
            for command in shell.background:
                command.signal(signal.SIGKILL)
            shell.stdin.close()
            shell.wait()


if __name__ == "__main__":
    main()
