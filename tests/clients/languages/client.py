"""The test that README.md describes, with the client `etcd3`."""

import queue
import select
import sys
import time

import etcd3
import grpc

CA, USER, *ENDPOINTS = sys.argv[1:]


def connect(password="secret", endpoints=ENDPOINTS):
    host, port = ("ipv4:" + ",".join(endpoints)).rsplit(":", 1)
    # The certificate is for this name; a list of addresses has none.
    options = {"grpc.default_authority": "localhost"}.items()
    return etcd3.client(host, port, ca_cert=CA, user=USER, password=password, timeout=10, grpc_options=options)


def error_of(call):
    """Returns the error message of a call that must fail."""
    try:
        call()
    except grpc.RpcError as error:
        return error.details()
    raise AssertionError("the call was not rejected")


def one_member():
    wrong = error_of(lambda: connect(password="wrong"))
    assert wrong == "etcdserver: authentication failed, invalid user ID or password", wrong
    client = connect()
    for key, value in [("b", "2"), ("a", "1")]:
        client.put(f"{USER}/{key}", value)
    assert client.get(f"{USER}/a")[0] == b"1"
    assert [value for value, _ in client.get_prefix(f"{USER}/")] == [b"1", b"2"]

    txn = client.transactions
    for expected in [True, False]:
        succeeded, _ = client.transaction(
            compare=[txn.value(f"{USER}/a") == "1"],
            success=[txn.put(f"{USER}/a", "3")],
            failure=[txn.delete(f"{USER}/a")],
        )
        assert succeeded == expected
    assert client.get(f"{USER}/a")[0] is None

    lease = client.lease(60)
    client.put(f"{USER}/leased", "x", lease)
    assert lease.refresh()[0].TTL == 60 and lease.keys == [f"{USER}/leased".encode()]
    lease.revoke()
    assert client.get(f"{USER}/leased")[0] is None

    events = queue.Queue()
    watch = client.add_watch_prefix_callback(f"{USER}/watched/", events.put)
    for i in range(100):
        client.put(f"{USER}/watched/{i % 7}", str(i))
    client.delete_prefix(f"{USER}/watched/")
    seen = []
    while len(seen) < 107:
        seen += events.get(timeout=10).events
    assert [event.value for event in seen] == [str(i).encode() for i in range(100)] + [b""] * 7
    client.cancel_watch(watch)

    with client.lock(USER) as lock:
        assert lock.is_acquired() and not connect().lock(USER).acquire(timeout=0)
    assert not lock.is_acquired()

    print("revoke", flush=True)
    sys.stdin.readline()
    denied = error_of(lambda: client.get(f"{USER}/a"))
    assert denied == "etcdserver: permission denied", denied


def three_members():
    client = connect()
    written = 0

    def write():
        """Writes the next key, retrying until it is acknowledged."""
        nonlocal written
        deadline = time.monotonic() + 30
        while True:
            try:
                client.put(f"{USER}/{written:06}", str(written))
                written += 1
                return
            except (etcd3.exceptions.Etcd3Exception, grpc.RpcError):
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.05)

    # The watch has delivered all events up to this revision. It may fail before its first event.
    revision = client.get_prefix_response(f"{USER}/").header.revision
    events = queue.Queue()
    client.add_watch_prefix_callback(f"{USER}/", events.put)
    for _ in range(100):
        write()
    print("kill", flush=True)
    while not select.select([sys.stdin], [], [], 0)[0]:
        write()
    for _ in range(100):
        write()
    expected = [str(i).encode() for i in range(written)]
    assert [value for value, _ in client.get_prefix(f"{USER}/")] == expected

    seen = []
    while expected[-1] not in seen:
        response = events.get(timeout=30)
        if isinstance(response, Exception):
            # The member was killed. This client does not resume watches by itself.
            client.add_watch_prefix_callback(f"{USER}/", events.put, start_revision=revision + 1)
        else:
            seen += [event.value for event in response.events]
            revision = response.header.revision
    # A write that was not acknowledged may still have been applied.
    assert list(dict.fromkeys(seen)) == expected


one_member() if len(ENDPOINTS) == 1 else three_members()
