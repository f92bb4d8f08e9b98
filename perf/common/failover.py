"""Measures for how long a cluster acknowledges no put when its leader fails."""

import http.client
import json
import signal
import threading
import time

from harness import b64, until

WRITERS = 4
# The signal for each way in which a leader fails. A frozen leader closes no connections, so to its peers it looks like a
# lost machine.
FAILURES = {"killed": signal.SIGKILL, "shut down": signal.SIGTERM, "frozen": signal.SIGSTOP}


class Writers:
    """Clients that put continuously. Each uses one member until a request fails, and then the next."""

    def __init__(self, ports):
        self.ports = ports
        self.is_running = True
        # When each acknowledged put was sent, and when it was acknowledged.
        self.puts = []
        self.threads = [threading.Thread(target=self.write, args=(index,)) for index in range(WRITERS)]

    def __enter__(self):
        for thread in self.threads:
            thread.start()
        return self

    def __exit__(self, *_):
        self.is_running = False
        for thread in self.threads:
            thread.join()

    def write(self, index):
        body = json.dumps({"key": b64(f"w{index}"), "value": "eA=="})
        connection = None
        while self.is_running:
            try:
                connection = connection or http.client.HTTPConnection("127.0.0.1", self.ports[index % len(self.ports)], timeout=1)
                sent_at = time.monotonic()
                connection.request("POST", "/v3/kv/put", body)
                response = connection.getresponse()
                response.read()
                if response.status != 200:
                    raise OSError(response.status)
                self.puts.append((sent_at, time.monotonic()))
            except (OSError, http.client.HTTPException):
                connection = None
                index = index + 1

    def wait_for_writes(self):
        """Waits until a put that is sent at least 0.3 s from now has been acknowledged."""
        since = time.monotonic() + 0.3
        until("writes resume", lambda: self.puts and self.puts[-1][0] > since)


def failover_ms(servers, signal_number):
    """Signals the leader under write load, restarts it, and returns the longest gap between acknowledged puts."""
    leader = servers.leader()
    with Writers(servers.clients) as writers:
        writers.wait_for_writes()
        before = len(writers.puts)
        servers.processes[leader].send_signal(signal_number)
        if signal_number != signal.SIGSTOP:
            servers.processes[leader].wait()
        writers.wait_for_writes()
    servers.restart(leader)
    times = sorted(acknowledged_at for _, acknowledged_at in writers.puts[before - 1 :])
    return 1000 * max(after - before for before, after in zip(times, times[1:]))
