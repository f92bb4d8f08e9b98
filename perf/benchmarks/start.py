"""Measures how soon cored starts with 1 and 10 million keys, after a shutdown and after kill -9.

The time runs from the start of the process, with an empty page cache, to its first linearizable read. Before each kill,
the member gets almost as many puts as trigger a checkpoint, so that it has a long WAL to replay.
"""

import statistics

from common.flags import integers
from common.report import number, table
from common.servers import Servers
from common.system import drop_caches, memory_mib

TITLE = "The start of a large store"
DURATION = "about 5 minutes"
NEEDS = "root"

COLUMNS = {"wal_mib": "WAL written (MiB)", "ms": "first read (ms)", "rss_mib": "resident (MiB)", "anon_mib": "anonymous (MiB)"}


def add_flags(parser):
    parser.add_size("--keys", integers, default="1000000,10000000", quick="10000", help="the sizes of the stores")
    parser.add_size("--puts", int, default=900_000, quick=5000, help="puts before each kill")
    parser.add_size("--rounds", int, default=3, quick=1, help="how often each start is measured")


def run(options, report):
    rows = []
    for keys in options.keys:
        with report.step(f"{keys:,} keys"):
            rows += measure(keys, options)
    return (
        "The time from the start of the process to its first linearizable read, with an empty page cache, and its memory "
        f"then. Keys have 8 bytes and values 256. Figures are medians of {options.rounds} rounds, with their range.\n\n"
    ) + table(["store", *COLUMNS.values()], rows)


def measure(keys, options):
    """Returns the table's rows for one store."""
    after_shutdown = []
    after_kill = []
    with Servers("cored", options.cored, 1, options.loadgen, quota_backend_bytes=64 << 30) as servers:
        servers.load(0, f"fill --keys {keys} --clients 64 --conns 10")
        for seed in range(1, options.rounds + 1):
            # Writes a checkpoint, so that the round begins with nothing to replay.
            servers.post("maintenance/defragment", {}, timeout_s=3600)
            servers.shut_down(0)
            after_shutdown.append(cold_start(servers, wal_mib=0))

            before_mib = wal_written_mib(servers)
            servers.load(0, f"fill --keys {min(options.puts, keys)} --clients 16 --conns 10 --seed {seed}")
            wal_mib = wal_written_mib(servers) - before_mib
            servers.kill()
            after_kill.append(cold_start(servers, wal_mib))
    return [row(f"{keys:,} keys, shut down", after_shutdown), row(f"{keys:,} keys, killed", after_kill)]


def wal_written_mib(servers):
    return servers.metrics(0)["etcd_disk_wal_write_bytes_total"] / 2**20


def cold_start(servers, wal_mib):
    drop_caches()
    took_s = servers.restart(0)
    return {"wal_mib": wal_mib, "ms": 1000 * took_s} | memory_mib(servers.processes[0].pid)


def row(label, starts):
    cells = [label]
    for column in COLUMNS:
        values = [start[column] for start in starts]
        cells.append(f"{number(statistics.median(values))} ({number(min(values))}–{number(max(values))})")
    return cells
