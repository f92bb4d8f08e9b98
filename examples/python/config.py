"""Prints the configuration below config/, and then every change to it. Usage: config.py HOST:PORT"""

import sys
import time

import etcd3
import grpc


def read_all(client):
    current = client.get_prefix_response("config/")
    print("RESET")
    for kv in current.kvs:
        print("PUT", kv.key.decode(), kv.value.decode())
    return current.header.revision


client = etcd3.client(*sys.argv[1].rsplit(":", 1), timeout=5)
# All changes up to this revision have been printed.
revision = None
while True:
    try:
        revision = revision or read_all(client)
        events, _ = client.watch_prefix("config/", start_revision=revision + 1)
        for event in events:
            kind = "PUT" if isinstance(event, etcd3.events.PutEvent) else "DELETE"
            print(kind, event.key.decode(), event.value.decode())
            revision = event.mod_revision
    except etcd3.exceptions.RevisionCompactedError:
        revision = None
    except (etcd3.exceptions.Etcd3Exception, grpc.RpcError) as error:
        print("reconnecting:", repr(error), file=sys.stderr)
        time.sleep(1)
