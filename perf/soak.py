#!/usr/bin/env python3
"""Background tasks for the soak test in perf/big.sh. Uses only HTTP and /proc.

    soak.py sample OPTIONS --pid PID --dir DIR     record memory and disk use every --interval seconds
    soak.py leases OPTIONS --port PORT             create leases with keys; revoke half of them, let the others expire

Both run for --seconds. `leases` then waits until all leases must have expired, and reports how many keys are left.
"""

import argparse
import http.client
import json
import os
import sys
import time

from measure import append, status_mib

sys.path.insert(0, os.path.join(os.path.dirname(__file__), "../tests"))
from harness import b64

# Leases granted per second, with one key each.
LEASES_PER_S = 20
TTL_S = 5
# How much later than its TTL a lease may expire.
GRACE_S = 10


class Client:
    """The JSON gateway. Sends one request at a time."""

    def __init__(self, port):
        self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)

    def post(self, path, request):
        self.connection.request("POST", "/v3/" + path, json.dumps(request), {"content-type": "application/json"})
        response = self.connection.getresponse()
        text = response.read()
        if response.status != 200:
            raise ValueError(f"{path}: {response.status} {text.decode(errors='replace').strip()}")
        return json.loads(text)


def disk_mib(directory):
    """Disk space of the files below a directory. Files that disappear meanwhile are ignored."""
    total = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                total += os.stat(os.path.join(parent, name)).st_blocks * 512
            except FileNotFoundError:
                pass
    return total / 2**20


def sample(options):
    started = time.monotonic()
    number = 0
    while (at_s := number * options.interval) <= options.seconds:
        time.sleep(max(0.0, started + at_s - time.monotonic()))
        line = {"row": options.row, "server": options.server, "round": number, "at_s": at_s}
        line |= status_mib(options.pid)
        line["disk_mib"] = disk_mib(options.dir)
        line["threads"] = len(os.listdir(f"/proc/{options.pid}/task"))
        line["files"] = len(os.listdir(f"/proc/{options.pid}/fd"))
        append(options.out, line, quiet=number % 6 != 0)
        number += 1


def leases(options):
    client = Client(options.port)
    started = time.monotonic()
    held, granted, revoked = [], 0, 0
    while (now := time.monotonic()) - started < options.seconds:
        for _ in range(LEASES_PER_S):
            lease = client.post("lease/grant", {"TTL": TTL_S})["ID"]
            client.post("kv/put", {"key": b64("l/" + lease), "value": b64(lease), "lease": lease})
            granted += 1
            held.append(lease)
        # Revoke every second lease after one second. The others expire.
        for lease in held[: max(0, len(held) - LEASES_PER_S) : 2]:
            client.post("lease/revoke", {"ID": lease})
            revoked += 1
        held = held[-LEASES_PER_S:]
        time.sleep(max(0.0, now + 1 - time.monotonic()))
    last = held[-1] if held else None
    time.sleep(TTL_S + GRACE_S)
    everything = {"key": b64("l/"), "range_end": b64("l0"), "count_only": True}
    left = int(client.post("kv/range", everything).get("count", 0))
    alive = last and int(client.post("lease/timetolive", {"ID": last}).get("TTL", 0)) > 0
    line = {"row": options.row, "server": options.server, "round": 1, "leases": granted, "revoked": revoked,
            "keys_left": left, "last_alive": int(bool(alive))}
    append(options.out, line)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parts = parser.add_subparsers(dest="part", required=True)
    for name in ("sample", "leases"):
        part = parts.add_parser(name)
        part.add_argument("--out", required=True)
        part.add_argument("--row", required=True)
        part.add_argument("--server", required=True)
        part.add_argument("--seconds", type=float, required=True)
        if name == "sample":
            part.add_argument("--pid", type=int, required=True)
            part.add_argument("--dir", required=True)
            part.add_argument("--interval", type=float, default=10)
        else:
            part.add_argument("--port", type=int, required=True)
    options = parser.parse_args()
    {"sample": sample, "leases": leases}[options.part](options)


if __name__ == "__main__":
    try:
        main()
    except (OSError, ValueError, KeyError) as error:
        sys.exit(f"soak.py: {error}")
