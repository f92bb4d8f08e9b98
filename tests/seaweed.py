"""A real S3 server for the suites: SeaweedFS, whose `weed` must be in the PATH."""

import json
import pathlib
import re
import subprocess

from harness import Process, free_ports, until

BUCKET = "backups"
ACCESS_KEY = "access"
SECRET_KEY = "secret"


class Store:
    """Has one bucket, and its files in the current directory. `variables` let a client use it."""

    def __init__(self, address="127.0.0.1"):
        names = [f"{server}.port{suffix}" for server in ("master", "volume", "filer", "s3") for suffix in ("", ".grpc")]
        ports = dict(zip(names, free_ports(len(names))))
        self.port = ports["s3.port"]
        self.endpoint = f"http://{address}:{self.port}"
        self.variables = {"AWS_ENDPOINT_URL": self.endpoint, "AWS_ACCESS_KEY_ID": ACCESS_KEY, "AWS_SECRET_ACCESS_KEY": SECRET_KEY}
        directory = pathlib.Path("store").resolve()
        directory.mkdir()
        user = {"name": "test", "credentials": [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}], "actions": ["Admin"]}
        (directory / "users.json").write_text(json.dumps({"identities": [user]}))
        flags = {
            "dir": directory, "ip": address, "s3.config": directory / "users.json", "s3.port.iceberg": 0,
            "master.peers": "none", "master.volumeSizeLimitMB": 1024, "volume.max": 100, "volume.minFreeSpace": 0,
            "filer.localSocket": "store/filer.sock", "s3.localSocket": "store/s3.sock",
        }  # fmt: skip
        self.command = ["weed", "server", "-s3", *(f"-{name}={value}" for name, value in (flags | ports).items())]
        self.start()

    def start(self):
        def stores_objects():
            self.request("PUT", "")
            return self.request("PUT", "ready", b"x" * 10_000) is not None

        self.process = Process(self.command, "store.log")
        until("the S3 server", stores_objects, 120, 0.3)

    def kill(self):
        self.process.kill_and_wait()

    def request(self, method, path, body=None):
        """Returns the response's body, or None if the request fails."""
        command = ["curl", "-sf", "--noproxy", "*", "--max-time", "20", "--aws-sigv4", "aws:amz:us-east-1:s3", "-X", method]
        command += ["--user", f"{ACCESS_KEY}:{SECRET_KEY}", "-H", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        if body is not None:
            command += ["-H", "content-type: application/octet-stream", "--data-binary", "@-"]
        done = subprocess.run([*command, f"{self.endpoint}/{BUCKET}/{path}"], input=body, capture_output=True)
        return done.stdout if done.returncode == 0 else None

    def names(self, prefix):
        return re.findall(f"<Key>{prefix}/(.*?)</Key>", self.request("GET", f"?prefix={prefix}%2F").decode())
