#!/usr/bin/env python3
"""A short form of `perf/run capacity`, which checks counts instead of times. Needs root.

Usage: capacity.py DIRECTORY   with cored and cored-loadgen

10,000 nodes send twice as many updates as the disk allows writes. A member that ignored `--disk-iops` would use up that
limit, and its writes would then wait for the next period of the cgroup.
"""

import argparse
import os
import sys

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../perf"))
from benchmarks.capacity import PACED, Setup, measure
from common.system import scratch_directory
from harness import ROOT, Volume, skip

NODES, IOPS = 10_000, 500

directory = os.path.abspath(sys.argv[1])
options = argparse.Namespace(loadgen=f"{directory}/cored-loadgen", interval=2, intervals=3)
with scratch_directory(ROOT / "target/perf"):
    try:
        with Volume() as volume:
            volume.limit(IOPS, 1 << 30)
    except OSError as error:
        skip(f"a cgroup that can limit this disk ({error})")
        sys.exit()
    for members in 1, 3:
        run = measure(PACED, f"{directory}/cored", Setup(members, IOPS), NODES, options)
        assert (run.failures, run.compactions) == (0, 2), run
        assert run.writes_per_s < 0.93 * IOPS, f"the disk's limit is used up: {run}"
