"""etcdctl talks to the cluster through etcd's gRPC proxy. A watch through the proxy must deliver all numbers in order."""

import subprocess

from harness import free_ports
from members import ETCD, TOOLS, check_updates

ETCDCTL = f"{TOOLS}/etcdctl"
NEEDS = [ETCD, ETCDCTL]


def test(members, _programs):
    port, = free_ports(1)
    members.run("proxy", ETCD, "grpc-proxy", "start", f"--listen-addr=127.0.0.1:{port}",
                "--endpoints=" + ",".join(members.urls()))
    etcdctl = [ETCDCTL, f"--endpoints=127.0.0.1:{port}"]

    def run(*words):
        done = subprocess.run([*etcdctl, *words], capture_output=True, text=True)
        return done.stdout.split() if done.returncode == 0 else None

    def read():
        output = run("get", "number", "--print-value-only")
        return output and int(output[0])

    members.until("the proxy responds", lambda: run("put", "number", "0"))
    members.run("watch", *etcdctl, "watch", "number", "--rev=1")
    check_updates(members, lambda number: members.until(f"put {number}", lambda: run("put", "number", str(number))), read)

    def watched():
        """The numbers that the watch delivered, without the duplicates caused by retried puts."""
        with open("watch.log") as file:
            return list(dict.fromkeys(int(word) for word in file.read().split()[2::3]))

    last = members.until("the last number", read)
    members.until("the watch has caught up", lambda: last in watched())
    assert watched() == list(range(last + 1)), f"the watch has seen {watched()}"
    print("  a watch through the proxy has seen all numbers in order", flush=True)
