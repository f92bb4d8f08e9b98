"""Control plane nodes on one machine, for kubeadm.py.

A node is a network namespace and a mount namespace with its own /etc and /var/lib. kubeadm generates its certificates
and manifests. A thread stands in for the kubelet: it runs the command of each manifest as a plain process, with the binary
that belongs to the image. It does not restart a process, and it runs the probes only on request.
"""

import os
import pathlib
import shutil
import subprocess
import threading
import time

import yaml

from api import find_binary
from harness import Process, until

MANIFESTS = "/etc/kubernetes/manifests"
# What all control plane nodes have in common, as `kubeadm init --upload-certs` distributes it.
SHARED_KEYS = "ca.crt ca.key sa.key sa.pub front-proxy-ca.crt front-proxy-ca.key etcd/ca.crt etcd/ca.key".split()
# The time between SIGTERM and SIGKILL. A kubelet allows 30 s, for which an API server would keep its watches open.
GRACE_S = 5

# The guide uses crictl only to ask whether a container runs.
CRICTL = """#!/bin/sh
[ "$1 $2 $3" = "ps -q --name" ] || { echo "tests/kubernetes/nodes.py does not know crictl $*" >&2; exit 2; }
ls /var/lib/containers | grep -E "$4" || true
"""

ISOLATE = """
mount -t overlay overlay -o "lowerdir=/etc,upperdir=$0/etc,workdir=$0/etc.work" /etc
mount --bind "$0/lib" /var/lib
mkdir -p /etc/kubernetes /var/lib/containers
mount --bind "$0/kubernetes" /etc/kubernetes
mkdir -p /etc/kubernetes/manifests /etc/kubernetes/pki/etcd
echo isolated
exec sleep infinity
"""


def run(*command):
    done = subprocess.run([str(word) for word in command], capture_output=True, text=True)
    assert done.returncode == 0, f"{command}:\n{done.stdout}{done.stderr}"
    return done.stdout


def create_network():
    """Creates the bridge between the nodes, on which this process has an address too."""
    for command in "link set lo up", "link add nodes type bridge", "addr add 10.0.0.254/24 dev nodes", "link set nodes up":
        run("ip", *command.split())


class Node:
    """The node `nodeN` at 10.0.0.N, with its files below the current directory. `images` maps repositories to binaries."""

    def __init__(self, number, images):
        self.name, self.address, self.images = f"node{number}", f"10.0.0.{number}", images
        self.directory = pathlib.Path(self.name).resolve()
        for name in "etc", "etc.work", "kubernetes", "lib", "home", "scratch":
            (self.directory / name).mkdir(parents=True)
        isolate = ["unshare", "--net", "--mount", "sh", "-ec", ISOLATE, self.directory]
        holder = subprocess.Popen(isolate, stdout=subprocess.PIPE)
        assert holder.stdout.readline(), f"{self.name} has no namespaces"
        self.pid = holder.pid
        self.enter = ["nsenter", f"--target={self.pid}", "--net", "--mount"]
        run("ip", "link", "add", self.name, "type", "veth", "peer", "name", "eth0", "netns", self.pid)
        run("ip", "link", "set", self.name, "master", "nodes", "up")
        for command in "link set lo up", f"addr add {self.address}/24 dev eth0", "link set eth0 up":
            self.run("ip", *command.split())
        # kubeadm and the API server look for the default route.
        self.run("ip", "route", "add", "default", "via", "10.0.0.254")
        self.kubelet = Kubelet(self)

    def run(self, *command):
        return run(*self.enter, *command)

    def path(self, path):
        """Where this process finds a file of the node."""
        return pathlib.Path(f"/proc/{self.pid}/root{path}")

    def manifests(self):
        """The text of each manifest, by the name of its file."""
        found = {}
        for path in self.path(MANIFESTS).iterdir():
            try:
                found[path.name] = path.read_text()
            except FileNotFoundError:
                continue
        return found

    def copy_keys(self, other):
        for name in SHARED_KEYS:
            shutil.copy(other.path(f"/etc/kubernetes/pki/{name}"), self.path(f"/etc/kubernetes/pki/{name}"))

    def kubeadm(self, phase, **etcd):
        """Runs a phase of `kubeadm init`. `etcd` is `etcd.local` of the ClusterConfiguration."""
        kubeadm, version = find_binary("kubeadm"), "kubeadm.k8s.io/v1beta4"
        config = self.directory / "kubeadm.yaml"
        config.write_text(yaml.safe_dump_all([
            {"apiVersion": version, "kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": self.address},
             "nodeRegistration": {"name": self.name, "criSocket": "unix:///run/containerd/containerd.sock"}},
            {"apiVersion": version, "kind": "ClusterConfiguration", "etcd": {"local": etcd},
             "kubernetesVersion": run(kubeadm, "version", "-o", "short").strip().split("-")[0].split("+")[0]},
        ]))  # fmt: skip
        # kubeadm does not write a manifest atomically.
        with self.kubelet.lock:
            self.run(kubeadm, "init", "phase", *phase.split(), "--config", config)

    def open_shell(self):
        """Returns a root shell on the node, for `readme.Command`."""
        environment = {"PATH": os.environ["PATH"], "HOME": str(self.directory / "home"), "LC_ALL": "C.UTF-8"}
        shell = subprocess.Popen([*self.enter, "bash", "--norc"], stdin=subprocess.PIPE, env=environment, text=True)
        shell.scratch, shell.background = self.directory / "scratch", []
        return shell


class Pod:
    """A running static pod. It has one container, in the node's network."""

    def __init__(self, node, text):
        self.node, self.text, self.kill_at = node, text, None
        manifest = yaml.safe_load(text)
        self.name = manifest["metadata"]["name"]
        (self.container,) = manifest["spec"]["containers"]
        self.ports = {port["name"]: port["containerPort"] for port in self.container["ports"]}
        for other in node.kubelet.pods.values():
            assert other.name != self.name, f"two pods are named {self.name}"
            assert not set(other.ports.values()) & set(self.ports.values()), f"{self.name} has a port of {other.name}"

        # The process sees all files of the node, but a container would see only its volumes.
        volumes = {volume["name"]: volume["hostPath"]["path"] for volume in manifest["spec"]["volumes"]}
        mounts = [it["mountPath"] for it in self.container["volumeMounts"] if it["mountPath"] == volumes[it["name"]]]
        flags = self.container["command"][1:]
        for flag in flags:
            path = pathlib.Path(flag.partition("=")[2])
            assert not path.is_absolute() or any(map(path.is_relative_to, mounts)), f"{path} is in no volume"

        self.marker = node.path(f"/var/lib/containers/{self.container['name']}")
        self.marker.touch()
        binary = node.images[self.container["image"].split(":")[0]]
        self.process = Process([*node.enter, binary, *flags], f"{node.name}-{self.name}.log")

    def stop(self):
        """Takes the next step of stopping the process."""
        if self.kill_at is None:
            self.kill_at = time.monotonic() + GRACE_S
            self.process.terminate()
        elif time.monotonic() > self.kill_at:
            self.process.kill()

    def passes_probes(self):
        probes = [self.container[f"{kind}Probe"]["httpGet"] for kind in ("startup", "liveness", "readiness")]
        urls = {f"{it['scheme'].lower()}://{it['host']}:{self.ports[it['port']]}{it['path']}" for it in probes}
        curl = [*self.node.enter, "curl", "-sfk", "--max-time", "15"]
        return all(subprocess.run([*curl, url], capture_output=True).returncode == 0 for url in urls)


class Kubelet(threading.Thread):
    """Keeps the node's processes in line with its manifests. It fails if a process exits by itself."""

    def __init__(self, node):
        super().__init__(daemon=True, name=f"the kubelet of {node.name}")
        self.node, self.pods, self.lock = node, {}, threading.Lock()

    def run(self):
        while True:
            with self.lock:
                self.synchronize()
            time.sleep(0.1)

    def synchronize(self):
        manifests = self.node.manifests()
        for file, pod in list(self.pods.items()):
            if pod.process.poll() is not None:
                assert pod.kill_at is not None, f"{pod.name} exited with {pod.process.returncode}"
                pod.marker.unlink()
                del self.pods[file]
            elif pod.kill_at is not None or manifests.get(file) != pod.text:
                pod.stop()
        for file, text in manifests.items():
            if file not in self.pods:
                self.pods[file] = Pod(self.node, text)

    def wait_ready(self, timeout_s):
        """Waits until the pod of each manifest runs, and passes its probes."""

        def is_ready():
            with self.lock:
                pods = dict(self.pods)
            is_current = {file: pod.text for file, pod in pods.items()} == self.node.manifests()
            return is_current and all(pod.passes_probes() for pod in pods.values())

        until(f"the pods of {self.node.name} are ready", is_ready, timeout_s, interval_s=0.5)
