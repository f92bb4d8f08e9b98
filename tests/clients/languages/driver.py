"""Executes the commands of events.py with the client `etcd3` or, given the argument `gateway`, with `etcd3gw`."""

import sys
import threading

import etcd3
import etcd3gw
from etcd3gw.watch import Watcher


def say(line):
    # One write, so that the lines of different threads do not mix.
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


class Grpc:
    def __init__(self, port, user=None, password=None):
        self.client = etcd3.client("127.0.0.1", port, user=user, password=password, timeout=30)
        # The client sends its token twice: as metadata, and as credentials, which gRPC rejects without TLS.
        self.client.call_credentials = None
        self.client.watcher._credentials = None

    def watch(self, key):
        def report(response):
            if isinstance(response, Exception):
                say(f"ended {key}")
                return
            for event in response.events:
                say(f"event {event.value.decode()} term {response.header.raft_term}")

        assert self.client.add_watch_callback(key, report) >= 0, "the watcher was rejected"

    def close(self):
        self.client.close()


class Gateway:
    def __init__(self, port, user=None, password=None):
        self.client = etcd3gw.client("127.0.0.1", int(port), timeout=30, api_path="/v3/")
        self.client.session.trust_env = False
        self.watchers = []
        if user:
            login = self.client.post(self.client.get_url("auth/authenticate"), json={"name": user, "password": password})
            self.client.session.headers["Authorization"] = login["token"]

    def watch(self, key):
        watcher = Watcher(self.client, key, lambda event: say(f"event {event['kv']['value'].decode()}"))
        self.watchers.append(watcher)

        def report_end():
            # The client does not report that its thread has exited.
            watcher._executor.shutdown()
            say(f"ended {key}")

        threading.Thread(target=report_end, daemon=True).start()

    def close(self):
        for watcher in self.watchers:
            watcher.stop()


# Closing a channel raises an exception in the thread of its watchers.
threading.excepthook = lambda _: None
for line in sys.stdin:
    command, *arguments = line.split()
    try:
        if command == "connect":
            connection = (Gateway if sys.argv[1:] == ["gateway"] else Grpc)(*arguments)
        elif command == "watch":
            connection.watch(*arguments)
        elif command == "put":
            connection.client.put(*arguments)
        else:
            connection.close()
        say("reply ok")
    except Exception as error:
        say(f"reply {error!r}")
