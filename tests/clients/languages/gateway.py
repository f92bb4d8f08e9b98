"""Watches with `etcd3gw`, OpenStack's client for the JSON gateway, while several threads write.

The client parses each HTTP chunk as one JSON document. If that fails, its watcher exits silently.
"""

import os
import queue
import sys
from concurrent.futures import ThreadPoolExecutor

import etcd3gw
from etcd3gw.watch import Watcher

CA, TOKEN, ENDPOINT = sys.argv[1:]
WRITERS, WRITES = 8, 25


def connect():
    host, port = ENDPOINT.split(":")
    client = etcd3gw.client(host, int(port), protocol="https", ca_cert=CA, timeout=60)
    client.session.trust_env = False
    client.session.headers["Authorization"] = TOKEN
    return client


def watch(start_revision=None):
    events = queue.Queue()
    Watcher(connect(), "gw/", events.put, range_end="gw0", start_revision=start_revision)
    return events


def write(writer):
    client = connect()
    for i in range(WRITES):
        # One value is larger than any buffer of the server.
        client.put(f"gw/{writer}/{i}", "v" * (300_000 if i == 10 else 1))


def keys(events):
    return {events.get(timeout=60)["kv"]["key"].decode() for _ in range(WRITERS * WRITES)}


def main():
    live = [watch() for _ in range(4)]
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(WRITERS)))
    # These get the confirmation and the events together.
    resumed = [watch(start_revision=1) for _ in range(4)]
    expected = {f"gw/{writer}/{i}" for writer in range(WRITERS) for i in range(WRITES)}
    assert all(keys(events) == expected for events in live + resumed)


main()
# The threads of the watchers never exit.
os._exit(0)
