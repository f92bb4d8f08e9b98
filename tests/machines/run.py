#!/usr/bin/env python3
"""Runs cored on other kernels, with power cuts, disk errors and clocks of their own: run.py BINARIES [SCENARIO…]

The short form runs each scenario on the machine that lists it below. With CORED_MACHINE_ROUNDS=N, every scenario runs N rounds
on every kernel, with both file systems. `cargo xtask machines` provides the tools, and $KERNELS from `get-kernels.sh`. gVisor needs root.

A scenario is a function of a running `Guest` with an empty disk, and of the number of rounds. It returns a summary.
"""

import concurrent.futures
import dataclasses
import os
import pathlib
import shutil
import subprocess
import sys
import time
import traceback

HERE = pathlib.Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parent))
import kernels
import power
from clocks import clocks
from guest import Guest, Machine
from harness import print_log_tails

# Recent kernels lack the memory controller of cgroup v1.
MACHINES = {
    Machine("oldoldstable", 1, "xfs"): [kernels.basics, power.cut_in_start, power.cut_in_conversion, power.cut_of_the_machine],
    Machine("oldstable", 1, "ext4"): [
        kernels.basics, power.cut_in_first_start, power.cut_in_restore, power.cut_in_delta, power.cut_in_downgrade, power.disk_errors,
    ],
    Machine("stable", 2, "xfs"): [kernels.basics, kernels.memory_plan, power.cut_in_checkpoint, power.cut_in_copy],
    Machine("unstable", 2, "ext4", cpus=2): [
        kernels.basics, kernels.locked_memory, power.cut_under_load, power.ignored_flushes,
    ],
}  # fmt: skip


def gvisor(binaries, rounds):
    sandbox = ["runsc", f"--root={os.getcwd()}/runsc", "--network=none", "--ignore-cgroups", "--overlay2=none", "do", "--force-overlay=false"]
    if subprocess.run([*sandbox, sys.executable, "-B", HERE / "gvisor.py", binaries, str(rounds)]).returncode != 0:
        print_log_tails()
        raise AssertionError("the script in the sandbox has failed")
    return f"{rounds} kills"


def run(scenario, place, argument):
    began = time.monotonic()
    try:
        summary = scenario(argument, ROUNDS or 1)
    except Exception as error:
        raise AssertionError(f"{scenario.__name__} ({place}) has failed. Its logs and disks are in {os.getcwd()}") from error
    print(f"{scenario.__name__} ({place}): {summary} ({time.monotonic() - began:.0f} s)\n", end="", flush=True)


def run_in_guest(machine, scenarios):
    if selected := list(filter(is_selected, scenarios)):
        with Guest(machine, BINARIES) as guest:
            for scenario in selected:
                run(scenario, machine, guest)
                guest.reset()


def is_selected(scenario):
    return not NAMES or scenario.__name__ in NAMES


BINARIES, NAMES = pathlib.Path(sys.argv[1]).resolve(), sys.argv[2:]
ROUNDS = int(os.environ.get("CORED_MACHINE_ROUNDS", 0))
IN_GUESTS = list(dict.fromkeys(scenario for scenarios in MACHINES.values() for scenario in scenarios))
ON_THE_HOST = {clocks: "three guests", gvisor: "runsc"}
assert set(NAMES) <= {it.__name__ for it in (*IN_GUESTS, *ON_THE_HOST)}, "unknown scenario"
if ROUNDS:
    # XFS in Linux 5.10 reports a failed flush as a success, so a member there acknowledges a write during a cut of its disk.
    hides_errors = Machine("oldoldstable", 1, "xfs")
    machines = [dataclasses.replace(machine, file_system=it) for machine in MACHINES for it in ("ext4", "xfs")]
    MACHINES = {machine: MACHINES[machine] if machine == hides_errors else IN_GUESTS for machine in machines}

directory = HERE.parent.parent / "target/machines"
shutil.rmtree(directory, ignore_errors=True)
directory.mkdir(parents=True)
os.chdir(directory)
with concurrent.futures.ThreadPoolExecutor(len(os.sched_getaffinity(0))) as pool:
    jobs = [pool.submit(run_in_guest, machine, scenarios) for machine, scenarios in MACHINES.items()]
    jobs += [pool.submit(run, scenario, place, BINARIES) for scenario, place in ON_THE_HOST.items() if is_selected(scenario)]
failures = [job.exception() for job in jobs if job.exception()]
for failure in failures:
    traceback.print_exception(failure)
if failures:
    sys.exit(1)
shutil.rmtree(directory)
