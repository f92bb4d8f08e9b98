#!/usr/bin/env python3
"""Runs Kubernetes' API server and controllers on a three-member cluster, through a takeover from etcd and two leader
failures.

Usage: tests/kubernetes/run.py [CORED]     By default target/debug/cored.

`kube-apiserver` and `kube-controller-manager` are taken from PATH or from KUBERNETES_BIN. To build them:

    tests/kubernetes/tools/build.sh DIR kube-apiserver kube-controller-manager && export KUBERNETES_BIN=DIR

The cluster starts as a standby of the etcd built by tests/clients/run.sh, or of another cored if there is none. A Deployment
must produce a ReplicaSet and pods, which needs leases, watches and transactions to work as in etcd. Config maps are written
continuously during the takeover, a kill of the leader and a graceful shutdown of the next one, with a compaction every few
seconds. Finally the API server must list every acknowledged config map, and a watch that was open throughout must have
seen each exactly once.
"""

import http.client
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time

HERE = os.path.dirname(os.path.abspath(__file__))
sys.path.insert(0, os.path.join(HERE, ".."))
import harness
from api import TOKEN, Api, find_binary
from harness import Cluster, Process, call, free_ports, member_flags, print_log_tails, url

TIMEOUT_S = 90
STARTED = []
ETCD = os.path.join(HERE, "../../target/clients/server")
CORED = os.path.abspath(sys.argv[1] if len(sys.argv) > 1 else os.path.join(HERE, "../../target/debug/cored"))


def until(what, check):
    return harness.until(what, check, TIMEOUT_S, interval_s=0.1)


def start(name, *flags):
    STARTED.append(Process([find_binary(name), *flags], f"{name}.log"))


def all_running():
    return all(one.poll() is None for one in STARTED)


def source():
    """Starts a single-member etcd or cored. Returns its endpoint and its process."""
    client, peer = map(url, free_ports(2))
    flags = member_flags("old", client, peer, data_dir="old.data")
    return client, Process([ETCD if os.path.exists(ETCD) else CORED, *flags], "old.log")


def kubernetes(cluster, port):
    """Starts the API server and the controllers."""
    subprocess.run(["openssl", "genrsa", "-out", "accounts.key", "2048"], check=True, capture_output=True)
    with open("tokens.csv", "w") as file:
        file.write(f"{TOKEN},admin,admin,system:masters\n")
    with open("kubeconfig", "w") as file:
        json.dump({
            "apiVersion": "v1", "kind": "Config", "current-context": "test",
            "clusters": [{"name": "test", "cluster": {
                "server": f"https://127.0.0.1:{port}", "insecure-skip-tls-verify": True}}],
            "users": [{"name": "admin", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        }, file)
    start(
        "kube-apiserver", "--etcd-servers=" + ",".join(cluster.urls()),
        f"--secure-port={port}", "--bind-address=127.0.0.1", "--cert-dir=certificates", "--token-auth-file=tokens.csv",
        "--authorization-mode=RBAC", "--service-account-issuer=https://test", "--service-account-key-file=accounts.key",
        "--service-account-signing-key-file=accounts.key", "--service-cluster-ip-range=10.0.0.0/24",
        "--etcd-compaction-interval=5s", "--endpoint-reconciler-type=lease")
    api = Api(port)
    until("the API server is ready", lambda: not all_running() or api.call("GET", "/readyz")[0] == 200)
    assert all_running(), "the API server exited"
    start(
        "kube-controller-manager", "--kubeconfig=kubeconfig", "--service-account-private-key-file=accounts.key",
        "--use-service-account-credentials", "--leader-elect", "--secure-port=0")
    return api


def deployment(replicas):
    labels = {"app": "web"}
    pod = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": "web"}]}}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
            "spec": {"replicas": replicas, "selector": {"matchLabels": labels}, "template": pod}}


class Writers:
    """Create config maps one after the other until they are stopped."""

    def __init__(self, port, count=4):
        self.stopped, self.acknowledged, self.failed = threading.Event(), [], 0
        self.threads = [threading.Thread(target=self.write, args=(port, one)) for one in range(count)]
        for one in self.threads:
            one.start()

    def write(self, port, writer):
        api, number = Api(port), 0
        while not self.stopped.is_set():
            name, number = f"written-{writer}-{number}", number + 1
            body = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"number": str(number)}}
            if api.call("POST", "/api/v1/namespaces/default/configmaps", body)[0] == 201:
                self.acknowledged.append(name)
            else:
                self.failed += 1

    def stop(self):
        self.stopped.set()
        for one in self.threads:
            one.join()


class Watch(threading.Thread):
    """One watch of the config maps, open until the API server closes it."""

    def __init__(self, port):
        super().__init__(daemon=True)
        self.added, self.error, self.port = [], None, port
        self.start()

    def run(self):
        path = "/api/v1/namespaces/default/configmaps?watch=true&resourceVersion=0&timeoutSeconds=600"
        try:
            for line in Api(self.port).open("GET", path, timeout=600):
                event = json.loads(line)
                if event["type"] == "ADDED":
                    self.added.append(event["object"]["metadata"]["name"])
                elif event["type"] == "ERROR":
                    self.error = event
                    return
        except (OSError, http.client.HTTPException, ValueError) as error:
            self.error = error


def test():
    started = time.monotonic()
    endpoint, old = source()
    cluster, (port,) = Cluster("cored", CORED, follow=endpoint), free_ports(1)
    try:
        api = kubernetes(cluster, port)
        print(f"the API server is ready after {time.monotonic() - started:.1f} s")

        def running(replicas):
            pods = api.call("GET", "/api/v1/namespaces/default/pods?labelSelector=app%3Dweb")[1]
            return len([one for one in pods["items"] if "deletionTimestamp" not in one["metadata"]]) == replicas

        until("the default service account", lambda: api.call(
            "GET", "/api/v1/namespaces/default/serviceaccounts/default")[0] == 200)
        assert api.call("POST", "/apis/apps/v1/namespaces/default/deployments", deployment(3))[0] == 201
        until("three pods", lambda: running(3))

        watch, writers = Watch(port), Writers(port)
        until("writes begin", lambda: len(writers.acknowledged) > 20)
        until("the cluster takes over", lambda: any(
            (call(one, "/v3/standby/takeover", {}, TIMEOUT_S) or {}).get("report", {}).get("state") == "SERVING" for one in cluster.clients))
        seen = len(writers.acknowledged)
        until("writes continue", lambda: len(writers.acknowledged) > seen + 20)
        assert writers.failed == 0, "a write was rejected while the cluster took over"
        old.kill()
        for signal_number in signal.SIGKILL, signal.SIGTERM:
            leader = cluster.leader()
            cluster.processes[leader].send_signal(signal_number)
            cluster.processes[leader].wait()
            seen = len(writers.acknowledged)
            until("writes continue without the old leader", lambda: len(writers.acknowledged) > seen + 20)
            cluster.processes[leader] = cluster.start(leader)
            cluster.leader()
        writers.stop()

        path = "/apis/apps/v1/namespaces/default/deployments/web"
        status, found = api.call("GET", path)
        found["spec"]["replicas"] = 5
        until("the deployment is changed", lambda: api.call("PUT", path, found)[0] in (200, 409))
        until("five pods", lambda: running(5))

        listed = api.call("GET", "/api/v1/namespaces/default/configmaps")[1]["items"]
        listed = {one["metadata"]["name"] for one in listed}
        lost = set(writers.acknowledged) - listed
        assert not lost, f"{len(lost)} acknowledged config maps are lost, such as {min(lost)}"
        until("the watch sees all", lambda: watch.error or set(writers.acknowledged) <= set(watch.added))
        assert watch.error is None, f"the watch failed: {watch.error}"
        assert len(watch.added) == len(set(watch.added)), "the watch saw an object twice"
        assert all_running(), "a Kubernetes component exited"
        print(f"PASS: {len(writers.acknowledged)} config maps written, none rejected while the cluster took over, and "
              f"{writers.failed} during two leader failures, {time.monotonic() - started:.1f} s")
    finally:
        for one in [*STARTED, *cluster.processes, old]:
            one.kill_and_wait()


with tempfile.TemporaryDirectory(prefix="cored-kubernetes-") as directory:
    os.chdir(directory)
    try:
        test()
    except BaseException:
        print_log_tails()
        raise
