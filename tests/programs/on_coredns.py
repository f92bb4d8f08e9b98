"""CoreDNS serves addresses that are stored in the cluster. A missing or a stale address is an error."""

import json
import socket
import struct

from harness import free_ports
from members import check_updates

NEEDS = ["coredns"]
NO_ERROR, NO_SUCH_NAME = 0, 3


def address(port):
    """The last part of the address of web.test, 0 if there is no such name, or None if CoreDNS fails to respond."""
    question = b"".join(bytes([len(part)]) + part for part in (b"web", b"test", b"")) + struct.pack("!HH", 1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
        client.settimeout(10)
        try:
            client.connect(("127.0.0.1", port))
            client.send(struct.pack("!6H", 1, 0x0100, 1, 0, 0, 0) + question)
            response = client.recv(512)
        except OSError:
            return None
    code, answers = response[3] & 15, struct.unpack("!H", response[6:8])[0]
    if code == NO_ERROR and answers == 1:
        return response[-1]
    return 0 if code in (NO_ERROR, NO_SUCH_NAME) else None


def test(members, programs):
    port, = free_ports(1)
    with open("Corefile", "w") as file:
        file.write(f".:{port} {{\n bind 127.0.0.1\n errors\n log\n etcd test {{\n  endpoint {' '.join(members.urls())}\n }}\n}}\n")
    members.run("coredns", f"{programs}/coredns")
    check_updates(
        members,
        lambda number: members.put(**{"/skydns/test/web": json.dumps({"host": f"10.0.0.{number}", "ttl": 1})}),
        lambda: address(port))
