#!/usr/bin/env python3
"""Counts the user-space instructions of all threads per operation, and fails if a load exceeds its budget.

Needs a release build, valgrind and cc. The profiles are written to target/instructions, for callgrind_annotate.

The client sends a fixed batch, waits for all responses, and repeats that. Callgrind is slow and a turn is limited by time, so
clock.c slows the core's clock down too: turns then have their usual size, and no periodic work is due during a measurement.
A busy machine can still split a batch or wake the core. That only adds instructions, so the lowest of several samples counts.
The sampling ends early once a load is within its budget.

The load `steady` includes that periodic work: each sample has one compaction and one checkpoint.
"""

import argparse
import collections
import mmap
import os
import pathlib
import platform
import random
import re
import signal
import subprocess
import sys
import tempfile

sys.path.insert(0, os.path.join(os.path.dirname(__file__), ".."))
from client import TIMEOUT_S, Connection, batch, field, revision, watch
from harness import ROOT, Process, free_ports, member_flags, print_log_tails, skip, until, url

# Instructions per operation on x86-64. The methods of `Loads` describe the loads.
BUDGETS = {"lone-put": 46_500, "put": 14_600, "put-deadline": 16_900, "range": 13_000, "update": 35_000, "event": 1_200,
           "steady": 25_800}
KEYS, VALUE = 10_000, b"v" * 256
CONNECTIONS, BATCH_CALLS = 10, 100
WARMUP_BATCHES, SAMPLE_BATCHES = 2, 8
# Each checkpoint has three versions of a key, on average, and half of them have been compacted.
STEADY_PUTS = 3 * KEYS
# While a core waits in io_uring, older versions of Valgrind run no other thread.
STEADY_FLAGS = {"checkpoint_wal_bytes": STEADY_PUTS * len(VALUE), "io": "threads"}
SAMPLES_MIN, SAMPLES_MAX = 3, 40
PROFILES = ROOT / "target/instructions"

# The first match in a function's name applies, and inlined code belongs to the function that contains it. A build with
# `--profile dist` has line numbers, so source files are matched first, also those of cored's own inlined code.
LAYERS = {
    "HTTP/2": "http2", "frontend": "frontend", "API": "(?:crates/|cored_)(?:api|metrics)", "protobuf": "prost|cored.proto",
    "engine": "engine", "store": "(?:crates/|cored_)store", "Raft, WAL": r"raft|wal\b",
    "tasks, I/O": "(?:crates/|cored_)net|(?:src/|cored::)(?:cores|monitoring|shared|logging)|governor|glommio|io.uring",
    "allocator": r"mimalloc|\b_?mi_", "memcpy": "mem(?:cpy|move|set|cmp)",
}  # fmt: skip

ADVICE = """\
To find the cause, compare this table with that of `tests/instructions/run.py --layers` on the previous commit, or read
`callgrind_annotate target/instructions/LOAD.callgrind`. If the cost is unavoidable, raise the budget in
tests/instructions/run.py, and give both counts and the reason in the commit."""


class Loads:
    """The method of each load runs one batch, and returns its number of operations."""

    def __init__(self, server):
        self.server = server
        port = server.port
        self.random = random.Random(1)
        self.connections = [Connection(port) for _ in range(CONNECTIONS)]
        self.api_servers = [watch(port, b"/registry/", 1, prev_kv=True) for _ in range(3)]
        self.streams = [watch(port, b"w/", 100, prev_kv=False) for _ in range(10)]
        self.revisions = {b"/registry/leases/kube-node-lease/node-%010d" % node: 0 for node in range(BATCH_CALLS)}

    def fill(self):
        """Writes all keys, and then reads enough for the sampler of hot keys to skip most requests, as under load."""
        for first in range(0, KEYS, 50):
            puts = (field(2, field(1, b"%08d" % number) + field(2, VALUE)) for number in range(first, first + 50))
            batch(self.connections[:1], "KV/Txn", [b"".join(field(2, put) for put in puts)])
        for _ in range(1000):
            batch(self.connections[:1], "KV/Txn", [field(2, field(1, field(1, b"none"))) * 120])

    def key(self):
        return field(1, b"%08d" % self.random.randrange(KEYS))

    def lone_put(self):
        """One put at a time, so each pays for whole turns."""
        return sum(len(batch(self.connections[:1], "KV/Put", [self.key() + field(2, VALUE)])) for _ in range(20))

    def put(self, has_deadline=False):
        return len(batch(self.connections, "KV/Put", [self.key() + field(2, VALUE) for _ in range(BATCH_CALLS)], has_deadline))

    def put_deadline(self):
        return self.put(has_deadline=True)

    def range(self):
        return len(batch(self.connections, "KV/Range", [self.key() for _ in range(BATCH_CALLS)]))

    def update(self):
        """Kubernetes' update: a transaction with a deadline, which three API servers watch."""
        marker = b"%016x" % self.random.getrandbits(64)
        requests = [
            # If the key's mod_revision is the known one, put 500 bytes. Otherwise get the key.
            field(1, field(2, 2) + field(3, key) + field(6, known))
            + field(2, field(2, field(1, key) + field(2, marker.ljust(500, b"v"))))
            + field(3, field(1, field(1, key)))
            for key, known in self.revisions.items()
        ]
        self.revisions = dict(zip(self.revisions, map(revision, batch(self.connections, "KV/Txn", requests, has_deadline=True))))
        for stream in self.api_servers:
            stream.receive(lambda messages: sum(it.count(marker) for it in messages) == BATCH_CALLS)
        return BATCH_CALLS

    def event(self):
        """One put for 1,000 watchers. The operation is an event."""
        batch(self.connections[:1], "KV/Put", [field(1, b"w/key") + field(2, VALUE)])
        return sum(len(it.receive(lambda messages: len(messages) == 100)) for it in self.streams)

    def steady(self):
        """Puts, and the compaction and the checkpoint that follow from them."""
        before = self.server.manifests()
        operations = sum(self.put_deadline() for _ in range(STEADY_PUTS // BATCH_CALLS))
        [response] = batch(self.connections[:1], "KV/Range", [self.key()])
        batch(self.connections[:1], "KV/Compact", [field(1, revision(response) - STEADY_PUTS // 2)])
        # The next tick finds that the WAL has reached its limit.
        self.server.execute(b"t")
        is_replaced = lambda manifests: manifests and manifests.isdisjoint(before)
        until("the checkpoint is replaced", lambda: is_replaced(self.server.manifests()), TIMEOUT_S)
        return operations


class Server:
    """A member with one core under callgrind, with its files in the current directory."""

    def __init__(self, binary, **flags):
        compile_library = ["cc", "-std=gnu23", "-O2", "-shared", "-fPIC"]
        subprocess.run([*compile_library, ROOT / "tests/instructions/clock.c", "-o", "clock.so"], check=True)
        # A vDSO is mapped as it is, so it must have a single segment.
        single_segment = ["-nostdlib", "-Wl,-z,noseparate-code,-z,norelro,--hash-style=both"]
        subprocess.run([*compile_library, *single_segment, ROOT / "tests/instructions/vdso.c", "-o", "vdso.so"], check=True)
        with open("command", "w+b", buffering=0) as file:
            file.write(b".")
            self.command = mmap.mmap(file.fileno(), 1)
        self.port, peer = free_ports(2)
        callgrind = ("valgrind --tool=callgrind --instr-atstart=no --compress-strings=no "
                     "--compress-pos=no --callgrind-out-file=profile --vgdb=no --fair-sched=yes").split()  # fmt: skip
        flags = member_flags("one", url(self.port), url(peer), data_dir="data", cores=1, **flags)
        files = {"LD_PRELOAD": "clock.so", "VDSO_FILE": "vdso.so", "COMMAND_FILE": "command"}
        environment = os.environ | {name: os.path.abspath(file) for name, file in files.items()}
        self.process = Process([*callgrind, binary, *flags], "server.log", env=environment)

    def execute(self, letter):
        """Waits until the core has executed one of clock.c's commands."""
        self.command[:] = letter
        until("the core reads its clock", lambda: self.command[:] == b"." or self.process.poll() is not None, TIMEOUT_S, 0.005)
        assert self.process.poll() is None, "the server exited"

    def manifests(self):
        return set(pathlib.Path("data/member/checkpoint").glob("*.manifest"))

    def sample(self, load, batches):
        """Returns the instructions per operation, the number of operations, and the profile."""
        self.execute(b"0")
        operations = sum(load() for _ in range(batches))
        self.execute(b"d")
        [path] = pathlib.Path().glob("profile.*")
        profile = path.read_text()
        path.unlink()
        return int(re.search(r"^totals: (\d+)", profile, re.MULTILINE)[1]) / operations, operations, profile


def measure(server, names):
    """Returns the lowest sample of each load."""
    server.process.wait_ready(TIMEOUT_S)
    loads, results = Loads(server), {}
    server.execute(b"s")
    for name in names:
        # The lone put comes first, and sees an idle server.
        if name != "lone-put" and results.keys() <= {"lone-put"}:
            server.execute(b"-")
            loads.fill()
        load = getattr(loads, name.replace("-", "_"))
        # A batch of `steady` takes so long that it needs no repetitions.
        is_long = name == "steady"
        batches = 1 if is_long else SAMPLE_BATCHES
        server.execute(b"-" if is_long else b"+")
        for _ in range(WARMUP_BATCHES):
            load()
        server.execute(b"+")
        samples = sorted(server.sample(load, batches) for _ in range(1 if is_long else SAMPLES_MIN))
        while len(samples) < SAMPLES_MAX and samples[0][0] > BUDGETS[name]:
            samples = sorted([*samples, server.sample(load, batches)])
        results[name] = count, _, profile = samples[0]
        (PROFILES / f"{name}.callgrind").write_text(profile)
        verdict = "ok" if count <= BUDGETS[name] else "OVER BUDGET"
        print(f"{name:<13}{count:7,.0f} instructions (highest sample {samples[-1][0]:6,.0f}), budget {BUDGETS[name]:6,}: {verdict}", flush=True)
    return results


def measure_on_new_server(binary, names, **flags):
    with tempfile.TemporaryDirectory(dir=PROFILES) as directory:
        os.chdir(directory)
        server = Server(binary, **flags)
        try:
            return measure(server, names)
        except (AssertionError, OSError):
            print_log_tails()
            raise
        finally:
            server.process.kill_and_wait()


def by_layer(profile):
    """Sums each source line's own instructions. See "Callgrind Format Specification" in Valgrind's manual."""
    layer = lambda text: next((name for name, pattern in LAYERS.items() if re.search(pattern, text)), None)
    sums, lines = collections.Counter(), iter(profile.splitlines())
    of_file = of_function = of_inlined = None
    for line in lines:
        if line.startswith("fl="):
            of_file = layer(line.removeprefix(f"fl={ROOT}"))
        elif line.startswith("fn="):
            of_function, of_inlined = of_file or layer(line), None
        elif line.startswith(("fi=", "fe=")):
            of_inlined = layer(line[3:].removeprefix(str(ROOT)))
        elif line.startswith("calls="):
            # The next line has the cost of the callee.
            next(lines)
        elif line[:1].isdigit():
            sums[of_inlined or of_function or "other"] += int(line.split()[1])
    return sums


def print_layers(results):
    columns = [(by_layer(profile), operations) for _, operations, profile in results.values()]
    print(f"\n{'':<13}" + "".join(f"{name:>13}" for name in results))
    for layer in [*LAYERS, "other"]:
        print(f"{layer:<13}" + "".join(f"{sums[layer] / operations:13,.0f}" for sums, operations in columns))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("server", type=os.path.abspath, nargs="?", default=f"{ROOT}/target/release/cored")
    parser.add_argument("--load", choices=BUDGETS, action="append", help="only this load; can be repeated")
    parser.add_argument("--layers", action="store_true", help="print the instructions by layer, as after a failure")
    options = parser.parse_args()
    if platform.machine() != "x86_64":
        return skip("the budgets are for x86-64")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    PROFILES.mkdir(parents=True, exist_ok=True)
    names = [name for name in BUDGETS if name in (options.load or BUDGETS)]
    results = measure_on_new_server(options.server, [name for name in names if name != "steady"])
    if "steady" in names:
        results |= measure_on_new_server(options.server, ["steady"], **STEADY_FLAGS)
    exceeded = [name for name, (count, _, _) in results.items() if count > BUDGETS[name]]
    if exceeded or options.layers:
        print_layers(results)
    if exceeded:
        sys.exit(f"\nOver budget: {', '.join(exceeded)}.\n{ADVICE}")


if __name__ == "__main__":
    main()
