"""A minimal gRPC client that sends a whole batch of calls in one write, so that the server always gets the same batches.

Its headers are those of etcd's Go client, which adds every field to the HPACK table.
"""

import socket
import struct

DATA, HEADERS, RST_STREAM, SETTINGS, GOAWAY, WINDOW_UPDATE = 0, 1, 3, 4, 7, 8
END_STREAM, ACK, END_HEADERS = 1, 1, 4
INITIAL_WINDOW_SIZE, WINDOW_BYTES = 4, 1 << 30
TABLE_BYTES, ENTRY_OVERHEAD_BYTES, FIRST_INDEX = 4096, 32, 62
# `:method: POST` and `:scheme: http` from HPACK's static table.
POST_HTTP = b"\x83\x86"
# Trailers with the status 0 are shorter, and those with an error message longer.
TRAILER_BYTES_MAX = 20
TIMEOUT_S = 120


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def field(number, value):
    """A protobuf field with an integer or with bytes."""
    if isinstance(value, int):
        return bytes([number << 3]) + varint(value)
    return bytes([number << 3 | 2]) + varint(len(value)) + value


def revision(response):
    """Field 3 of the header, which is the first field of a response and has only integers."""
    rest = iter(response[2:])
    while True:
        tag, number, shift, byte = next(rest), 0, 0, 128
        while byte > 127:
            byte = next(rest)
            number, shift = number | (byte & 127) << shift, shift + 7
        if tag == 3 << 3:
            return number


def hpack_integer(kind, bits, number):
    prefix_max = (1 << bits) - 1
    return bytes([kind | number]) if number < prefix_max else bytes([kind | prefix_max]) + varint(number - prefix_max)


def frame(kind, flags, stream, payload):
    return struct.pack(">IBI", len(payload) << 8 | kind, flags, stream) + payload


class Connection:
    def __init__(self, port):
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        settings = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, WINDOW_BYTES))
        window = frame(WINDOW_UPDATE, 0, 0, struct.pack(">I", WINDOW_BYTES))
        self.socket.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + settings + window + frame(SETTINGS, ACK, 0, b""))
        self.file, self.table, self.stream, self.data = self.socket.makefile("rb"), [], -1, b""

    def call(self, method, messages, has_deadline=False, is_unary=True):
        """The frames of a call, which the caller must send in order."""
        self.stream += 2
        deadline = [("grpc-timeout", f"{33_999_999 - self.stream}u")] if has_deadline else []
        fields = [(":path", f"/etcdserverpb.{method}"), (":authority", "127.0.0.1:2379"), ("content-type", "application/grpc"),
                  ("user-agent", "grpc-go/1.83.2"), ("te", "trailers"), *deadline, ("client-api-version", "3.7")]  # fmt: skip
        block = POST_HTTP + b"".join(self.header(*it) for it in fields)
        body = b"".join(struct.pack(">BI", 0, len(it)) + it for it in messages)
        return frame(HEADERS, END_HEADERS, self.stream, block) + frame(DATA, END_STREAM if is_unary else 0, self.stream, body)

    def header(self, name, value):
        if (name, value) in self.table:
            return hpack_integer(0x80, 7, FIRST_INDEX + self.table.index((name, value)))
        string = lambda text: bytes([len(text)]) + text.encode()
        names = [it for it, _ in self.table]
        start = hpack_integer(0x40, 6, FIRST_INDEX + names.index(name)) if name in names else b"\x40" + string(name)
        self.table.insert(0, (name, value))
        while sum(len(name) + len(value) + ENTRY_OVERHEAD_BYTES for name, value in self.table) > TABLE_BYTES:
            self.table.pop()
        return start + string(value)

    def receive(self, is_complete):
        """Reads messages until `is_complete` accepts their list, and returns it."""
        messages = []
        while not is_complete(messages):
            head = self.file.read(9)
            assert head, "the server closed the connection"
            length_and_kind, flags, _ = struct.unpack(">IBI", head)
            kind, payload = length_and_kind & 255, self.file.read(length_and_kind >> 8)
            is_error = kind == HEADERS and flags & END_STREAM and len(payload) >= TRAILER_BYTES_MAX
            assert not is_error and kind not in (RST_STREAM, GOAWAY), f"a call failed: {payload}"
            if kind == DATA:
                self.data += payload
            while len(self.data) >= (end := 5 + int.from_bytes(self.data[1:5], "big")):
                messages.append(self.data[5:end])
                self.data = self.data[end:]
        return messages


def batch(connections, method, requests, has_deadline=False):
    """Spreads the requests evenly over the connections, and returns the responses."""
    each = len(requests) // len(connections)
    writes = [
        b"".join(connection.call(method, [request], has_deadline) for request in requests[index * each : (index + 1) * each])
        for index, connection in enumerate(connections)
    ]
    for connection, frames in zip(connections, writes):
        connection.socket.sendall(frames)
    return [response for it in connections for response in it.receive(lambda messages: len(messages) == each)]


def watch(port, prefix, watchers, prev_kv):
    """Returns a new connection with this many watchers of a prefix that ends with a slash."""
    connection = Connection(port)
    create = field(1, field(1, prefix) + field(2, prefix[:-1] + b"0") + field(6, int(prev_kv)))
    connection.socket.sendall(connection.call("Watch/Watch", [create] * watchers, is_unary=False))
    connection.receive(lambda messages: len(messages) == watchers)
    return connection
