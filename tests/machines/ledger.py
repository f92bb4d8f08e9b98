"""Clients that write, and know what a store must have afterwards. They do not know where the store runs."""

import base64
import contextlib
import random
import threading

from harness import b64, call, until

# Generous, because emulated CPUs on a busy machine can be a hundred times slower than real ones.
TIMEOUT_S = 300
CLIENTS = 4
PAIRS = 128
EVERYTHING = {"key": b64("\0"), "range_end": b64("\0")}


class DataLoss(AssertionError):
    """A store differs from what it has acknowledged."""


class Ledger:
    """Each write is a transaction that puts or deletes the keys a/N and z/N. Each N belongs to one client."""

    def __init__(self):
        # By N. `None` stands for deleted keys.
        self.values = dict.fromkeys(range(PAIRS))
        # The values of the writes that have failed since the last check. They may have been applied.
        self.uncertain = {pair: [] for pair in range(PAIRS)}
        # Of all acknowledged writes.
        self.revisions = []

    @contextlib.contextmanager
    def load(self, port):
        """Writes to this port in the background."""
        is_over = threading.Event()
        clients = [threading.Thread(target=self.run_client, args=(port, client, is_over)) for client in range(CLIENTS)]
        for client in clients:
            client.start()
        try:
            yield
        finally:
            is_over.set()
            for client in clients:
                client.join()

    def run_client(self, port, client, is_over):
        while not is_over.is_set():
            pair = random.randrange(client, PAIRS, CLIENTS)
            value = b64(random.randbytes(random.choice((8, 300, 3000, 10000)))) if random.random() < 0.9 else None
            keys = [{"key": b64(f"{prefix}/{pair}")} for prefix in "az"]
            writes = [{"request_put": key | {"value": value}} if value else {"request_delete_range": key} for key in keys]
            if response := call(port, "/v3/kv/txn", {"success": writes}, TIMEOUT_S):
                self.values[pair] = value
                self.revisions.append(int(response["header"]["revision"]))
            else:
                self.uncertain[pair].append(value)
                is_over.wait(0.1)

    def wait_for_writes(self, count, wait=lambda what, check: until(what, check, TIMEOUT_S)):
        target = len(self.revisions) + count
        wait(f"{count} writes", lambda: len(self.revisions) >= target)

    def write(self, port, count=40):
        with self.load(port):
            self.wait_for_writes(count)

    def revision(self):
        return max(self.revisions, default=1)

    def check(self, port, serializable=False):
        """Raises `DataLoss` unless the first response of the store has every acknowledged write, and no half of a write."""
        request = EVERYTHING | {"serializable": serializable}
        response = until("a read", lambda: call(port, "/v3/kv/range", request, TIMEOUT_S), TIMEOUT_S)
        revision = int(response["header"]["revision"])
        if revision < self.revision():
            raise DataLoss(f"the store is at revision {revision}, but has acknowledged {self.revision()}")
        found = {base64.b64decode(row["key"]).decode(): row["value"] for row in response.get("kvs", [])}
        for pair, acknowledged in self.values.items():
            value = found.get(f"a/{pair}")
            if value != found.get(f"z/{pair}") or value not in (acknowledged, *self.uncertain[pair]):
                raise DataLoss(f"a/{pair} or z/{pair} is wrong at revision {revision}")
            # What a client has read must stay, too.
            self.values[pair] = value
            self.uncertain[pair].clear()
