"""Registers an address for as long as this process runs, and lists all instances. Usage: registry.py HOST:PORT ADDRESS"""

import sys
import time

import etcd3

client = etcd3.client(*sys.argv[1].rsplit(":", 1), timeout=5)
address = sys.argv[2]

lease = client.lease(ttl=10)
client.put(f"services/web/{address}", address, lease=lease)
for value, _ in client.get_prefix("services/web/"):
    print("instance", value.decode())

while lease.refresh()[0].TTL > 0:  # If this process dies, its key expires.
    time.sleep(2)
sys.exit("the lease is lost")
