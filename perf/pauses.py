#!/usr/bin/env python3
"""Measures how soon a member responds again after a pause of 300 ms, as happens in virtual machines.

Usage: perf/pauses.py [--cored PATH] [--pauses N]

Four clients write throughout. The goal is 100 ms. 150 pauses catch an executor that sleeps with runnable tasks.
"""

import argparse
import concurrent.futures
import os
import signal
import statistics
import sys
import tempfile
import threading
import time

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../tests"))
from harness import ROOT, TIMEOUT_S, Cluster, call

WRITERS = 4


def write(port, is_over):
    """Returns the times of the responses. The last one comes after `is_over` was set."""
    times, is_last = [], False
    while not is_last:
        is_last = is_over.is_set()
        assert call(port, "/v3/kv/put", {"key": "YQ=="}, TIMEOUT_S), "a put failed"
        times.append(time.monotonic())
    return times


def delays_s(cluster, pauses):
    """Returns, for each pause, the time until every writer has had a response."""
    is_over, resumed = threading.Event(), []
    with concurrent.futures.ThreadPoolExecutor(WRITERS) as pool:
        writers = [pool.submit(write, cluster.clients[0], is_over) for _ in range(WRITERS)]
        try:
            for _ in range(pauses):
                time.sleep(0.12)
                cluster.processes[0].send_signal(signal.SIGSTOP)
                time.sleep(0.3)
                resumed.append(time.monotonic())
                cluster.processes[0].send_signal(signal.SIGCONT)
        finally:
            is_over.set()
    return [max(next(it for it in writer.result() if it > at) for writer in writers) - at for at in resumed]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--cored", default=ROOT / "target/release/cored", type=os.path.abspath)
    parser.add_argument("--pauses", default=150, type=int)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(dir=ROOT / "target") as directory:
        os.chdir(directory)
        for io in ["auto", "threads"]:
            cluster = Cluster(io, options.cored, members=1, io=io)
            try:
                delays = delays_s(cluster, options.pauses)
            finally:
                cluster.kill()
            print(f"--io={io}: median {1000 * statistics.median(delays):.0f} ms, longest {1000 * max(delays):.0f} ms")


if __name__ == "__main__":
    main()
