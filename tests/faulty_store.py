"""A store that misbehaves: a proxy to a real S3 server, which still checks each signature and checksum."""

import contextlib
import http.client
import http.server
import socket
import ssl
import sys
import threading
import time

CHUNK_BYTES = 16384


class FaultyStore(http.server.ThreadingHTTPServer):
    """Calls `fault` with each `Request`, and forwards those for which it returns a false value.

    With `certificate`, the name of a `.crt` and a `.key` file, it serves TLS.
    """

    request_queue_size = 128

    def __init__(self, store_port, fault=None, certificate=None):
        super().__init__(("127.0.0.1", 0), Request)
        self.store_port = store_port
        self.fault = fault
        self.bytes_per_s = None
        self.url = f"{'https' if certificate else 'http'}://127.0.0.1:{self.server_port}"
        if certificate:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(f"{certificate}.crt", f"{certificate}.key")
            self.socket = context.wrap_socket(self.socket, server_side=True)
        threading.Thread(target=self.serve_forever).start()

    def limit(self, bytes_per_s):
        """Slows each transfer, with the packets and buffers of a real link. Those of loopback hold a whole upload."""
        self.bytes_per_s = bytes_per_s
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, request, client_address):
        # Clients are killed, and time out.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class Request(http.server.BaseHTTPRequestHandler):
    """Has `command`, `path`, `headers` and `body`. The methods that end it return True."""

    def serve(self):
        size = int(self.headers.get("content-length", 0))
        chunks = (self.rfile.read(min(CHUNK_BYTES, size - at)) for at in range(0, size, CHUNK_BYTES))
        self.body = b"".join(map(self.pace, chunks))
        if len(self.body) == size and not (self.server.fault and self.server.fault(self)):
            self.reply(*self.forward())

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def forward(self):
        """Returns the status, the headers and the body of the real server's response."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.server.store_port)) as connection:
            connection.request(self.command, self.path, self.body, dict(self.headers))
            response = connection.getresponse()
            headers = {name.lower(): value for name, value in response.getheaders()}
            headers.pop("transfer-encoding", None)
            return response.status, headers, response.read()

    def reply(self, status, headers, body):
        """A body that is shorter than the `content-length` in `headers` is an interrupted response."""
        self.send_response_only(status)
        for name, value in {"content-length": len(body), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            for at in range(0, len(body), CHUNK_BYTES):
                self.wfile.write(self.pace(body[at : at + CHUNK_BYTES]))
        return True

    def fail(self, status, code):
        return self.reply(status, {}, f"<Error><Code>{code}</Code></Error>".encode())

    def stall(self):
        """Sends nothing more, until the client closes the connection."""
        self.rfile.read(1)
        return True

    def pace(self, chunk):
        if bytes_per_s := self.server.bytes_per_s:
            time.sleep(len(chunk) / bytes_per_s)
        return chunk
