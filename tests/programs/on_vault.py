"""Two Vault servers store a secret in the cluster, and a lock there decides which of them is active."""

import http.client
import json

from harness import free_ports
from members import check_updates

NEEDS = ["vault"]


class Server:
    def __init__(self, members, programs, name):
        self.token, (self.port, peers) = "", free_ports(2)
        with open(f"{name}.json", "w") as file:
            json.dump({
                "storage": {"etcd": {"address": ",".join(members.urls()), "etcd_api": "v3", "ha_enabled": "true",
                                     "lock_timeout": "5s"}},
                "listener": {"tcp": {"address": f"127.0.0.1:{self.port}", "tls_disable": True}},
                "api_addr": f"http://127.0.0.1:{self.port}", "cluster_addr": f"https://127.0.0.1:{peers}",
                "disable_mlock": True, "disable_cache": True}, file)
        self.process = members.run(name, f"{programs}/vault/bin/vault", "server", f"-config={name}.json")

    def call(self, method, path, body=None):
        """Returns the status and the body. The status is 0 if there is no response."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=20)
        try:
            connection.request(method, f"/v1/{path}", body and json.dumps(body), {"x-vault-token": self.token})
            response = connection.getresponse()
            return response.status, json.loads(response.read() or b"{}")
        except (OSError, http.client.HTTPException):
            return 0, {}
        finally:
            connection.close()


def secret(servers):
    """The number in the secret, 0 if there is no secret, or None if no server responds."""
    for status, response in (one.call("GET", "secret/number") for one in servers):
        if status in (200, 404):
            return response["data"]["number"] if status == 200 else 0
    return None


def test(members, programs):
    servers = [Server(members, programs, name) for name in ("vault-0", "vault-1")]

    def until_done(what, servers, *call):
        """Retries a call until it succeeds on one of the servers."""
        return members.until(what, lambda: next((
            response or True for status, response in (one.call(*call) for one in servers) if status in (200, 204)), None))

    initialized = until_done("Vault is initialized", servers[:1], "POST", "sys/init", {"secret_shares": 1, "secret_threshold": 1})
    for one in servers:
        one.token = initialized["root_token"]
        until_done("Vault is unsealed", [one], "POST", "sys/unseal", {"key": initialized["keys"][0]})
    until_done("secrets can be stored", servers, "POST", "sys/mounts/secret", {"type": "kv"})
    check_updates(
        members,
        lambda number: until_done(f"store {number}", servers, "POST", "secret/number", {"number": number}),
        lambda: secret(servers))

    before = secret(servers)
    active, standby = sorted(servers, key=lambda one: one.call("GET", "sys/health")[0])
    members.stop(active.process)
    members.until("the other server becomes active", lambda: standby.call("GET", "sys/health")[0] == 200)
    assert secret([standby]) == before
    print("  the active server was killed, and the other one has taken its place", flush=True)
