"""Tells where the tail latency of a run comes from: blocked cores, background work, or the disk itself.

Latencies are histograms: a `Counter` from milliseconds to the number of requests.
"""

import base64
import collections
import contextlib
import mmap
import os
import pathlib
import struct
import time
import zlib

SAMPLE_INTERVAL_S = 0.01
# The size of a WAL segment under load. The probe overwrites its file in a circle.
PROBE_FILE_BYTES = 64 << 20


class Threads:
    """Samples the scheduler's state of cored's cores and of its background thread. etcd has none of them."""

    def __init__(self, pid):
        self.paths = {}
        for path in pathlib.Path(f"/proc/{pid}/task").iterdir():
            # Other threads come and go.
            with contextlib.suppress(OSError):
                if (name := (path / "comm").read_text().strip()).startswith(("core-", "background")):
                    self.paths.setdefault(name, path)

    def observe(self, seconds):
        """Returns {thread: its sample} after that time.

        A sample has the `major_faults` since the start, the share of the time in which the thread was `busy`, and the
        shares in which it was `blocked` (in an uninterruptible sleep), by the kernel function in which it slept.
        """
        states = collections.defaultdict(list)
        faults = {}
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            for name, path in self.paths.items():
                fields = (path / "stat").read_text().rpartition(") ")[2].split()
                # The function is "0" if the thread has woken up in between.
                states[name].append((fields[0], fields[0] == "D" and (path / "wchan").read_text()))
                faults[name] = int(fields[9])
            time.sleep(SAMPLE_INTERVAL_S)
        return {
            name: {
                "major_faults": faults[name],
                "busy": sum(state != "S" for state, _ in seen) / len(seen),
                "blocked": {where: count / len(seen) for (_, where), count in collections.Counter(seen).items() if where},
            }
            for name, seen in states.items()
        }


def parse_hlog(lines):
    """Yields (kind, start in seconds, length in seconds, latencies) for each interval of `cored-loadgen --hlog`.

    The encoding is HdrHistogram's compressed V2: a count per bucket, with a run of empty buckets as a negative number.
    """
    for line in lines:
        if not line.startswith("Tag="):
            continue
        kind, start_s, length_s, _, encoded = line.removeprefix("Tag=").split(",")
        data = zlib.decompress(base64.b64decode(encoded)[8:])
        digits, lowest_ns = struct.unpack_from(">iq", data, 12)
        # The buckets double their width after every `half` of them, except for the first time.
        half = 1 << (10**digits).bit_length()
        unit_bits = lowest_ns.bit_length() - 1
        latencies = collections.Counter()
        index = 0
        for count in zigzag_varints(data[40:]):
            if count > 0:
                doublings = max(index // half - 1, 0)
                latencies[((index - doublings * half) << (doublings + unit_bits)) / 1e6] = count
            index += max(-count, 1)
        yield kind, float(start_s), float(length_s), latencies


def zigzag_varints(data):
    value = shift = 0
    for byte in data:
        value = value | (byte & 127) << shift
        shift = shift + 7
        if byte < 128:
            yield (value >> 1) ^ -(value & 1)
            value = shift = 0


def quantile(latencies, share):
    """In milliseconds, or None if there are no requests."""
    left = share * sum(latencies.values())
    for ms, count in sorted(latencies.items()):
        left -= count
        if left <= 0:
            return ms
    return None


def probe_disk(path, write_bytes, per_s, seconds):
    """Returns the latencies of durable writes of this size and rate, each counted from when it was due.

    Like the WAL, it overwrites allocated blocks without the page cache, and combines the writes that are overdue.
    """
    write_bytes = max(round(write_bytes / 4096), 1) * 4096
    # O_DIRECT needs aligned memory, and a virtual disk may skip zeros.
    data = memoryview(mmap.mmap(-1, PROBE_FILE_BYTES))
    data[:] = os.urandom(PROBE_FILE_BYTES)
    file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT | os.O_DSYNC)
    try:
        os.write(file, data)
        slots = PROBE_FILE_BYTES // write_bytes
        latencies = collections.Counter()
        done = 0
        start = time.monotonic()
        while done < per_s * seconds:
            time.sleep(max(start + done / per_s - time.monotonic(), 0))
            overdue = max(int((time.monotonic() - start) * per_s) - done, 0)
            count = min(overdue + 1, slots - done % slots)
            os.pwrite(file, data[: count * write_bytes], done % slots * write_bytes)
            now_s = time.monotonic() - start
            latencies.update(round(1000 * (now_s - write / per_s), 2) for write in range(done, done + count))
            done += count
        return latencies
    finally:
        os.close(file)
        os.remove(path)
