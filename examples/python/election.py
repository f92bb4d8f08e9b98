"""Waits until it is the leader, and leads for as long as it has its lease. Usage: election.py HOST:PORT NAME

This client has no elections, so it follows the rule of the others: each candidate has a key, and the oldest key leads.
"""

import contextlib
import sys
import time

import etcd3

client = etcd3.client(*sys.argv[1].rsplit(":", 1), timeout=5)
name = sys.argv[2]
lease = client.lease(ttl=10)
key = f"election/{lease.id:x}".encode()
created = client.put(key, name, lease=lease).header.revision

while lease.refresh()[0].TTL > 0:
    candidates = client.get_prefix_response("election/", sort_order="ascend", sort_target="create")
    if not candidates.kvs or candidates.kvs[0].key == key:
        break
    with contextlib.suppress(etcd3.exceptions.WatchTimedOut):
        client.watch_once(candidates.kvs[0].key, timeout=2, start_revision=candidates.header.revision + 1)

# A leader that was paused may have been replaced, so its writes are conditional on its key.
txn = client.transactions
is_leader, _ = client.transaction([txn.create(key) == created], [txn.put("work/owner", name)], [])
if is_leader:
    print(name, "leads")
    while lease.refresh()[0].TTL > 0:
        time.sleep(2)
sys.exit("the lease is lost")
