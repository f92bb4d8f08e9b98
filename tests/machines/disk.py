"""A disk with a volatile write cache, which QEMU uses over NBD. It can lose its power, fail requests and ignore flushes.

The image always has the latest bytes. The cache is a list of the writes since the last flush, each with the bytes that it has
replaced. A power cut undoes them all, and repeats a random part. So writes are lost, torn between blocks, and reordered.

The protocol: https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md
"""

import collections
import contextlib
import errno
import os
import random
import struct
import subprocess
import threading

SIZE_BYTES = 1 << 30
# What the disk writes atomically. The WAL's own tests tear its blocks too, but ext4's superblock would not survive that.
BLOCK_BYTES = 4096
READ, WRITE, FLUSH = 0, 1, 3
OLDSTYLE_MAGIC, REPLY_MAGIC = 0x420281861253, 0x67446698
HAS_FLAGS, SEND_FLUSH = 1, 4
REQUEST = struct.Struct(">6xHQQI")
FORMAT = {
    "ext4": "mkfs.ext4 -q -F -b 4096 -E lazy_itable_init=0,lazy_journal_init=0",
    # Linux 5.10 cannot mount a file system with that feature.
    "xfs": "mkfs.xfs -q -f -i nrext64=0",
}


class Disk:
    def __init__(self, path):
        self.path = path
        self.image = open(path, "w+b", buffering=0)
        self.lock = threading.RLock()
        self.cache = []
        self.is_on = True
        self.ignores_flushes = False
        # The requests of each kind so far.
        self.counts = collections.Counter()
        # The kind and the count of the request before which `action` is called.
        self.trigger = None
        self.action = None
        self.has_failed = False

    def format(self, file_system):
        """The guest must not have it mounted."""
        with self.lock:
            self.image.truncate(0)
            self.image.truncate(SIZE_BYTES)
            subprocess.run([*FORMAT[file_system].split(), self.path], check=True)
            self.cache.clear()
            self.ignores_flushes = False

    def cut(self, survival=None):
        """Cuts the power. Each cached block reaches the disk with the probability `survival`. Later requests fail."""
        survival = random.choice((0, 0.2, 0.5, 0.8)) if survival is None else survival
        with self.lock:
            for offset, old, _ in reversed(self.cache):
                os.pwrite(self.image.fileno(), old, offset)
            for offset, _, new in self.cache:
                if random.random() < survival:
                    os.pwrite(self.image.fileno(), new, offset)
            self.cache.clear()
            self.trigger = None
            self.is_on = False

    def cut_at_flush(self, count):
        """Cuts the power during that flush from now. This covers any moment since the flush before it."""
        with self.lock:
            self.trigger = FLUSH, self.counts[FLUSH] + count
            self.action = self.cut

    def fail(self, kind, count):
        """Fails that request of this kind from now, and sets `has_failed` then."""
        with self.lock:
            self.has_failed = False
            self.trigger = kind, self.counts[kind] + count
            self.action = self.note_failure

    def note_failure(self):
        self.has_failed = True

    def serve(self, connection):
        """Returns when QEMU has exited."""
        with connection, connection.makefile("rb") as requests, contextlib.suppress(ConnectionError):
            connection.sendall(struct.pack(">8sQQI124x", b"NBDMAGIC", OLDSTYLE_MAGIC, SIZE_BYTES, HAS_FLAGS | SEND_FLUSH))
            while len(header := requests.read(REQUEST.size)) == REQUEST.size:
                kind, cookie, offset, length = REQUEST.unpack(header)
                data = requests.read(length) if kind == WRITE else b""
                with self.lock:
                    error, data = self.execute(kind, offset, length, data)
                connection.sendall(struct.pack(">IIQ", REPLY_MAGIC, error, cookie) + data)

    def execute(self, kind, offset, length, data):
        """Returns the error code, and the bytes that were read."""
        self.counts[kind] += 1
        if self.trigger == (kind, self.counts[kind]):
            self.action()
            return errno.EIO, b""
        if not self.is_on:
            return errno.EIO, b""
        if kind == READ:
            return 0, os.pread(self.image.fileno(), length, offset)
        if kind == WRITE:
            self.write(offset, data)
        elif kind == FLUSH and not self.ignores_flushes:
            self.cache.clear()
        return 0, b""

    def write(self, offset, new):
        old = os.pread(self.image.fileno(), len(new), offset)
        os.pwrite(self.image.fileno(), new, offset)
        for block in range(-(offset % BLOCK_BYTES), len(new), BLOCK_BYTES):
            part = slice(max(block, 0), block + BLOCK_BYTES)
            self.cache.append((offset + part.start, old[part], new[part]))
