"""Reads what Linux knows about the machine, a process or a directory, and prepares the disk for a run."""

import contextlib
import os
import pathlib
import re
import signal
import sys
import tempfile

from common import ROOT

CPUS = len(os.sched_getaffinity(0))


@contextlib.contextmanager
def scratch_directory(parent):
    """Changes into a new directory in `parent`, and deletes it afterwards, also on SIGTERM."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    os.makedirs(parent, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="bench.", dir=parent) as directory:
        os.chdir(directory)
        try:
            yield
        finally:
            os.chdir(ROOT)


def drop_caches():
    """Empties the page cache of the whole machine. Needs root."""
    os.sync()
    pathlib.Path("/proc/sys/vm/drop_caches").write_text("3")


def cpu_model():
    model = re.search(r"model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text())
    return model[1] if model else os.uname().machine


def process_counters(pid, file):
    """The numbers in a file of /proc/PID whose lines look like `VmRSS: 123 kB`, by name."""
    text = pathlib.Path(f"/proc/{pid}/{file}").read_text()
    return {name: int(value) for name, value in re.findall(r"^(\w+):\s+(\d+)", text, re.MULTILINE)}


def memory_mib(pid):
    """The resident memory of a process, and its anonymous part."""
    status = process_counters(pid, "status")
    return {"rss_mib": status["VmRSS"] / 1024, "anon_mib": status["RssAnon"] / 1024}


def thread_names(pid):
    """Threads that exit meanwhile are ignored."""
    names = []
    for thread in os.listdir(f"/proc/{pid}/task"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            names.append(pathlib.Path(f"/proc/{pid}/task/{thread}/comm").read_text().strip())
    return names


def thread_seconds(pid):
    """{thread ID: (name, CPU time)}"""
    found = {}
    for task in pathlib.Path(f"/proc/{pid}/task").iterdir():
        try:
            found[int(task.name)] = (task / "comm").read_text().strip(), int((task / "schedstat").read_text().split()[0]) / 1e9
        except OSError:
            # The thread has exited.
            continue
    return found


def device_written_kib(directory):
    """What all processes have written to the device that holds the directory."""
    device = os.stat(directory).st_dev
    fields = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat").read_text().split()
    sectors_written = int(fields[6])
    return sectors_written / 2


def disk_mib(directory):
    """Disk space of the files below a directory. Files that disappear meanwhile are ignored."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(os.path.join(parent, name)).st_blocks * 512
    return total / 2**20
