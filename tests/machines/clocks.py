"""Three guests form a cluster. Their clocks are stepped and paused while clients hold locks."""

import contextlib
import http.client
import json
import signal
import time

from guest import Guest, Machine, Member
from harness import READY, b64, until
from ledger import TIMEOUT_S

RELEASES = "oldoldstable", "stable", "unstable"
SHORT_TTL_S = 4
# Longer than the test, but shorter than a step of a clock.
LONG_TTL_S = 3 * 3600


def leader(members):
    def find():
        for member in members:
            status = member.try_call("maintenance/status")
            if status and status.get("leader") == status["header"]["member_id"]:
                return member

    return until("a leader", find, TIMEOUT_S)


def lock(member, name, ttl_s):
    """Returns the lease and the key of a lock that nobody renews."""

    def attempt():
        lease = member.call("lease/grant", TTL=ttl_s)["ID"]
        # The lease of a failed attempt must not keep the next one waiting.
        response = member.try_call("lock/lock", name=b64(name), lease=lease)
        if not response:
            member.try_call("lease/revoke", ID=lease)
        return response and (lease, response["key"])

    return until("a lock", attempt, TIMEOUT_S)


def is_held(member, key):
    return "kvs" in member.call("kv/range", key=key)


def step_clocks(members):
    """A lease expires, but not early, whatever the time of day."""
    first = leader(members)
    for hours in 6, -30:
        began = time.monotonic()
        _, key = lock(first, "stepped", SHORT_TTL_S)
        for member in members:
            member.guest.run(f"date -s @$(($(date +%s) + {hours * 3600 * (1 if member is first else -1)}))")
        until("the lease expires", lambda: not is_held(first, key), TIMEOUT_S, 0.2)
        # On a busy host, a guest calibrates its clock poorly.
        assert time.monotonic() - began >= 0.8 * SHORT_TTL_S, f"a step of {hours} hours has shortened a lease"


def pause_leader(members, pause, resume):
    """The lock passes to another client during the pause. The old leader must not tell the first one that it still has it."""
    old = leader(members)
    other = next(member for member in members if member is not old)
    lease, key = lock(old, "paused", SHORT_TTL_S)
    fenced = {
        "compare": [{"key": key, "target": "CREATE", "result": "GREATER", "create_revision": 0}],
        "success": [{"request_put": {"key": b64("fenced")}}],
    }
    # Each request, and whether its response claims that the lock is held.
    requests = [
        ("kv/range", {"key": key}, lambda response: "kvs" in response),
        ("kv/txn", fenced, lambda response: response.get("succeeded")),
        ("lease/keepalive", {"ID": lease}, lambda response: int(response.get("result", {}).get("TTL", 0)) > 0),
        ("lease/timetolive", {"ID": lease}, lambda response: int(response.get("TTL", 0)) > 0),
    ]
    connections = [http.client.HTTPConnection("127.0.0.1", old.port, timeout=TIMEOUT_S) for _ in requests]
    for connection in connections:
        connection.request("GET", "/version")
        connection.getresponse().read()

    pause(old.guest)
    until("the lease expires", lambda: not is_held(other, key), TIMEOUT_S, 0.2)
    successor, _ = lock(other, "paused", LONG_TTL_S)
    # These are the first thing that it sees when it continues.
    for connection, (path, request, _) in zip(connections, requests):
        connection.request("POST", f"/v3/{path}", json.dumps(request))
    resume(old.guest)
    for connection, (path, _, claims_lock) in zip(connections, requests):
        # After a long pause, it closes a connection as idle.
        with contextlib.closing(connection), contextlib.suppress(ConnectionError):
            response = json.loads(connection.getresponse().read())
            assert not claims_lock(response), f"{path}: {response}"
    assert not is_held(old, key) and not is_held(old, b64("fenced"))
    other.call("lease/revoke", ID=successor)


def clocks(binaries, rounds):
    with contextlib.ExitStack() as stack:
        members = [Member(stack.enter_context(Guest(Machine(it), binaries)), name=it, cores=1) for it in RELEASES]
        for member in members:
            member.spawn(initial_cluster=",".join(f"{it.name}={it.peer_url}" for it in members))
        for member in members:
            member.process.wait_for(READY)
        _, kept = lock(members[0], "kept", LONG_TTL_S)
        for _ in range(rounds):
            step_clocks(members)
            # The guest's clocks stop, as in a live migration.
            pause_leader(members, lambda guest: guest.monitor("stop"), lambda guest: guest.monitor("cont"))
            # Its clocks continue, as on an overloaded host.
            pause_leader(members, lambda guest: guest.qemu.send_signal(signal.SIGSTOP), lambda guest: guest.qemu.send_signal(signal.SIGCONT))
        assert all(is_held(member, kept) for member in members), "a lease has expired early"
    return f"{2 * rounds} steps of each clock, {2 * rounds} pauses"
