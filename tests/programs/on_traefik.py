"""Traefik's only route and the header that it adds are stored in the cluster. A missing route is an error."""

import http.client
import json

from harness import free_ports
from members import check_updates

NEEDS = ["traefik"]
ROUTE = {
    "traefik/http/routers/all/rule": "PathPrefix(`/`)",
    "traefik/http/routers/all/service": "ping@internal",
    "traefik/http/routers/all/middlewares": "number",
}


def header(port):
    """The number in the header, 0 if there is no route, or None if Traefik does not respond."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=10)
    try:
        connection.request("GET", "/")
        return int(connection.getresponse().getheader("number", 0))
    except OSError:
        return None
    finally:
        connection.close()


def test(members, programs):
    port, = free_ports(1)
    with open("traefik.json", "w") as file:
        json.dump({
            "entryPoints": {"web": {"address": f"127.0.0.1:{port}"}}, "ping": {"manualRouting": True},
            "providers": {
                "providersThrottleDuration": "100ms",
                "etcd": {"endpoints": [url.split("/")[-1] for url in members.urls()]}}}, file)
    members.put(**ROUTE)
    members.run("traefik", f"{programs}/traefik/bin/traefik", "--configFile=traefik.json")
    check_updates(
        members,
        lambda number: members.put(**{"traefik/http/middlewares/number/headers/customResponseHeaders/number": str(number)}),
        lambda: header(port))
