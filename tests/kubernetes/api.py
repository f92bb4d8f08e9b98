"""Finds Kubernetes' binaries, and sends requests to an API server."""

import http.client
import json
import os
import shutil
import ssl
import sys

TOKEN = "kubernetes-test"


def find_binary(name):
    found = shutil.which(name, path=os.environ.get("KUBERNETES_BIN", os.environ["PATH"]))
    return found or sys.exit(f"{name} is neither in PATH nor in KUBERNETES_BIN; see the top of {sys.argv[0]}")


class Api:
    """One connection to an API server. It authenticates with `certificate`, a PEM file with its key, or else with TOKEN."""

    def __init__(self, port, host="127.0.0.1", certificate=None):
        self.port, self.host, self.connection = port, host, None
        self.context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self.context.check_hostname, self.context.verify_mode = False, ssl.CERT_NONE
        self.headers = {"content-type": "application/json"}
        if certificate:
            self.context.load_cert_chain(certificate)
        else:
            self.headers["authorization"] = f"Bearer {TOKEN}"

    def open(self, method, path, body=None, timeout=30):
        if self.connection is None:
            self.connection = http.client.HTTPSConnection(self.host, self.port, timeout=timeout, context=self.context)
        self.connection.request(method, path, body and json.dumps(body), self.headers)
        return self.connection.getresponse()

    def call(self, method, path, body=None):
        """Returns the status and the body. The status is 0 if there is no response."""
        try:
            response = self.open(method, path, body)
            text = response.read()
            return response.status, json.loads(text) if text.startswith(b"{") else text
        except (OSError, http.client.HTTPException):
            self.connection = None
            return 0, None
