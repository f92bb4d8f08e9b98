"""Disks with the kinds of limit that cloud volumes have. A server cannot read any of these limits. Needs root.

A volume is a context manager for one data directory, with:

    wrapper                    the prefix for the server's command
    limit(iops, bytes_per_s)   starts to limit it
    written()                  the operations and the bytes written so far
"""

import contextlib
import json
import os
import pathlib
import socket
import subprocess

from harness import Process, Volume, until

IMAGE_BYTES = 64 << 30
BURST_FACTOR = 4
BURST_S = 5

LIMITS = {
    "periodic": "a hidden cgroup, which admits a tenth of a second's writes and then stalls",
    "smooth": "QEMU's token bucket below a loop device",
    "burst": f"the same bucket, with credits for {BURST_S} s at {BURST_FACTOR} times the rate",
}


def create_volume(limit, data_dir):
    """`limit` is one of `LIMITS`."""
    if limit == "periodic":
        return Volume()
    return BucketVolume(data_dir, has_credits=limit == "burst")


class BucketVolume(contextlib.ExitStack):
    """An ext4 behind the limiter of many hypervisors. Needs qemu-storage-daemon.

    Its image is never flushed, so that only the bucket limits it, and not the disk below.
    """

    def __init__(self, data_dir, has_credits):
        super().__init__()
        self.has_credits = has_credits
        try:
            self.create(f"{data_dir}.image")
        except BaseException:
            self.close()
            raise
        mount = 'mkdir -p "$1" && mount "$0" "$1" && chmod 700 "$1" && shift && exec "$@"'
        self.wrapper = ["unshare", "--mount", "sh", "-c", mount, self.device, data_dir]

    def create(self, image):
        with open(image, "wb") as file:
            file.truncate(IMAGE_BYTES)
        self.callback(os.remove, image)
        subprocess.run(["mkfs.ext4", "-q", "-E", "lazy_itable_init=0,lazy_journal_init=0", image], check=True)
        ours, theirs = socket.socketpair()
        # The export covers the image, which the daemon has opened before.
        daemon = Process([
            "qemu-storage-daemon", "--object", "throttle-group,id=limits",
            "--blockdev", f"file,node-name=image,filename={image},cache.no-flush=on",
            "--blockdev", "throttle,node-name=limited,throttle-group=limits,file=image",
            "--export", f"fuse,id=disk,node-name=limited,mountpoint={image},writable=on",
            "--chardev", f"socket,id=control,fd={theirs.fileno()}", "--monitor", "control",
        ], f"{image}.log", pass_fds=[theirs.fileno()])  # fmt: skip
        theirs.close()
        self.callback(daemon.wait)
        self.callback(daemon.terminate)
        self.monitor = self.enter_context(self.enter_context(ours).makefile("rw"))
        self.execute("qmp_capabilities")
        # Without direct I/O, the device sends one write at a time. The export of QEMU 7.2 mixes up concurrent ones.
        self.device = subprocess.check_output(["losetup", "--find", "--show", "--direct-io=off", image], text=True).strip()
        self.attributes = pathlib.Path("/sys/block", os.path.basename(self.device))
        self.callback(until, "a detached loop device", lambda: not (self.attributes / "loop").exists())
        self.callback(subprocess.run, ["losetup", "--detach", self.device], check=True)

    def execute(self, command, **arguments):
        print(json.dumps({"execute": command, "arguments": arguments}), file=self.monitor, flush=True)
        for line in self.monitor:
            message = json.loads(line)
            assert "error" not in message, message
            if "return" in message:
                return
        raise OSError("qemu-storage-daemon has exited")

    def limit(self, iops, bytes_per_s):
        limits = {"iops-read": iops, "iops-write": iops, "bps-read": bytes_per_s, "bps-write": bytes_per_s}
        if self.has_credits:
            limits |= {"iops-write-max": BURST_FACTOR * iops, "iops-write-max-length": BURST_S}
        self.execute("qom-set", path="limits", property="limits", value=limits)

    def written(self):
        fields = [int(field) for field in (self.attributes / "stat").read_text().split()]
        # Each flush also counts as a write, but takes no token.
        return [fields[4] - fields[15], 512 * fields[6]]
