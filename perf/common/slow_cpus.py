"""Emulates a machine with more CPUs than this one has, by making each of them slow. Needs root, and version 1 of cgroups.

Each thread of a process may use 8 % of a real CPU, and all of them together that much for each emulated CPU. Work that only
one thread can do then limits the rate, as it would on a large machine. Contention for cache lines does not show, and every
wake-up costs more, so only the ratios between such runs mean anything.
"""

import contextlib
import os
import pathlib
import tempfile
import threading

from common.system import thread_seconds
from harness import until

CONTROLLER = pathlib.Path("/sys/fs/cgroup/cpu")
PERIOD_US = 12_500
# The least that the kernel accepts.
QUOTA_US = 1000
PERCENT = 100 * QUOTA_US // PERIOD_US
# A new thread starts in the group of the thread that has created it, and shares that CPU until the next poll.
POLL_INTERVAL_S = 0.05


def is_supported():
    return os.access(CONTROLLER / "tasks", os.W_OK)


@contextlib.contextmanager
def slow_cpus(pid, count):
    """Confines a running process to `count` slow CPUs, until the block ends."""
    root = pathlib.Path(tempfile.mkdtemp(prefix="cored-", dir=CONTROLLER))
    has_ended = threading.Event()
    known = set()

    def poll():
        while not has_ended.wait(POLL_INTERVAL_S):
            # The load reports it if the process has exited.
            with contextlib.suppress(FileNotFoundError):
                confine_new_threads(pid, root, known)

    poller = threading.Thread(target=poll)
    with contextlib.ExitStack() as stack:
        stack.callback(remove, root)
        set_quota(root, count)
        # The load generator must not take the little time that the process has.
        (root / "cpu.shares").write_text("100000")
        confine_new_threads(pid, root, known)
        poller.start()
        stack.callback(poller.join)
        stack.callback(has_ended.set)
        yield


def confine_new_threads(pid, root, known):
    for thread, (name, _) in thread_seconds(pid).items():
        if thread in known:
            continue
        known.add(thread)
        if name.startswith("iou-"):
            # The kernel's I/O workers only wait for the disk, which is not slower.
            move(thread, CONTROLLER)
            continue
        group = root / str(thread)
        group.mkdir(exist_ok=True)
        set_quota(group, 1)
        move(thread, group)


def set_quota(group, cpus):
    (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
    (group / "cpu.cfs_quota_us").write_text(str(QUOTA_US * cpus))


def move(thread, group):
    """A thread that has exited is ignored."""
    with contextlib.suppress(ProcessLookupError):
        (group / "tasks").write_text(str(thread))


def remove(group):
    """Removes a group and its children. Their threads run at full speed again."""
    for child in group.iterdir():
        if child.is_dir():
            remove(child)

    def try_remove():
        for thread in (group / "tasks").read_text().split():
            move(thread, CONTROLLER)
        # It fails if one of those threads has just started another.
        with contextlib.suppress(OSError):
            group.rmdir()
        return not group.exists()

    until("an empty cgroup", try_remove)
