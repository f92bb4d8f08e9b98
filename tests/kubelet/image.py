#!/usr/bin/env python3
"""Prints an image for `ctr images import`: image.py NAME USER BINARY[,BINARY…] [ARGUMENT…]

Like the image of a release, it has no shell. It has this machine's libraries, so the binaries need no special build.
"""

import hashlib
import io
import json
import os
import pathlib
import re
import subprocess
import sys
import tarfile


def add(archive, path, content=b"", **fields):
    entry = tarfile.TarInfo(path.lstrip("/"))
    for field, value in {"size": len(content), "mode": 0o755, **fields}.items():
        setattr(entry, field, value)
    archive.addfile(entry, io.BytesIO(content))


name, user, binaries, *arguments = sys.argv[1:]
files = {f"/usr/local/bin/{os.path.basename(path)}": path for path in binaries.split(",")}
command = [next(iter(files)), *arguments]
linked = subprocess.check_output(["ldd", *files.values()], text=True)
files |= {library: library for library in re.findall(r"(/\S+) \(0x", linked)}
# Without it, the loader finds only the libraries in its standard directories.
files["/etc/ld.so.cache"] = "/etc/ld.so.cache"

layer = io.BytesIO()
with tarfile.open(fileobj=layer, mode="w") as archive:
    for path, source in files.items():
        add(archive, path, pathlib.Path(source).read_bytes())
    add(archive, "/usr/local/bin/etcd", type=tarfile.SYMTYPE, linkname="cored")

config = {
    "os": "linux",
    "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
    "config": {"Env": ["PATH=/usr/local/bin"], "Cmd": command, "User": user},
    "rootfs": {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer.getvalue()).hexdigest()]},
}
with tarfile.open(fileobj=sys.stdout.buffer, mode="w|") as archive:
    add(archive, "layer.tar", layer.getvalue())
    add(archive, "config.json", json.dumps(config).encode())
    add(archive, "manifest.json", json.dumps([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]).encode())
