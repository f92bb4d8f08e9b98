"""What depends on the kernel: io_uring, limits and cgroups."""

import contextlib
import os
import re
import socket
import urllib.request

from guest import Member
from harness import b64, url
from ledger import TIMEOUT_S, Ledger

# The promises of docs/operations/configuration.md.
MEMLOCK_PER_CORE_KIB = 256
MEMLOCK_MIN_KIB = 512
MEMORY_MIN_MIB = 256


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


def memory_plan(guest, rounds):
    """A short soak under `memory.high` of cgroup v2, which also counts socket buffers: strangers stop reading, while clients write."""
    if guest.machine.cgroup == 1:
        return "needs cgroup v2"
    ledger = Ledger()
    member = Member(guest, name="planned").start({"memory_mib": MEMORY_MIN_MIB, "v2_limit": "high"})
    assert float(re.search(r"^cored_memory_limit_bytes (.*)", metrics(member), re.MULTILINE)[1]) == MEMORY_MIN_MIB << 20
    with contextlib.ExitStack() as strangers, ledger.load(member.port):
        for number in range(40 * rounds):
            member.call("kv/put", key=b64(f"large/{number % 8}"), value=b64(os.urandom(250_000)))
            for _ in range(2):
                stranger = strangers.enter_context(socket.create_connection(("127.0.0.1", member.port), TIMEOUT_S))
                stranger.sendall(b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n" * 200)
                # Reading a little makes the kernel enlarge the sender's buffer.
                stranger.makefile("rb").read(100_000)
        ledger.wait_for_writes(40)
        sockets_bytes = int(guest.run(f"sed -n 's/^sock //p' /sys/fs/cgroup/{member.name}/memory.stat"))
    budget = re.search(r'^cored_memory_budget_bytes{consumer="connections"} (.*)', metrics(member), re.MULTILINE)[1]
    assert sockets_bytes < 4 * float(budget), sockets_bytes
    assert not member.process.count("memory is short")
    ledger.check(member.port)
    return f"{sockets_bytes >> 20} MiB in socket buffers"
