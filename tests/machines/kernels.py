"""What depends on the kernel: io_uring, limits and cgroups."""

import re
import urllib.request

from guest import Member
from harness import url
from ledger import TIMEOUT_S, Ledger

# The promises of docs/operations/configuration.md.
MEMLOCK_PER_CORE_KIB = 256
MEMLOCK_MIN_KIB = 512


def metrics(member):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url(member.port)}/metrics", timeout=TIMEOUT_S) as page:
        return page.read().decode()


def basics(guest, rounds):
    """A member gets io_uring within the documented limit, finds its cgroup, survives kill -9, and shuts down."""
    ledger = Ledger()
    member = Member(guest, checkpoint_wal_bytes=300_000)
    member.start({"memlock_kib": 8 * MEMLOCK_PER_CORE_KIB, "memory_mib": 200}, cores=8)
    page = metrics(member)
    assert 'sockets="io_uring"' in page, [line for line in member.process.lines if "I/O methods" in line]
    assert float(re.search(r"^cored_memory_limit_bytes (.*)", page, re.MULTILINE)[1]) == 200 << 20
    for io in ("threads", "uring") * rounds:
        with ledger.load(member.port):
            ledger.wait_for_writes(40)
            member.stop()
        ledger.check(member.start(io=io).port)
    assert member.ctl("snapshot", "save", guest.directory / "backup")
    assert member.stop("TERM") == 0
    guest.run(f"cored verify {member.data_dir}")
    return f"Linux {guest.run('uname -r')}"


def locked_memory(guest, _):
    """A member starts even if only some of its rings fit. Some kernels, such as 6.18, count rings toward the limit."""
    member = Member(guest).start({"memlock_kib": MEMLOCK_MIN_KIB}, cores=16)
    Ledger().write(member.port, 1)
    return re.search(r'sockets="(\w+)"', metrics(member))[1]
