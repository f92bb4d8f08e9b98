"""Checks that cored's memory and disk usage stay flat under a long mixed load, and that nothing is lost.

One member serves puts, compare-and-swaps, deletes, watches and leases, with a compaction every minute and a checkpoint
every 32 MiB of WAL. All acknowledged writes are then read back, and the data directory is verified.
"""

import concurrent.futures
import os
import pathlib
import subprocess
import time

from common.report import bullets, goal, number, ratio, table
from common.servers import Servers
from common.system import disk_mib, memory_mib
from harness import b64, until

TITLE = "A soak test"
DURATION = "20 minutes"
NEEDS = "nothing else"

SERVER_FLAGS = {"checkpoint_wal_bytes": 32 << 20, "auto_compaction_retention": "1m", "log_level": "info"}
RESOURCES = {
    "rss_mib": "Resident memory (MiB)",
    "uncached_mib": "Anonymous memory without the cache (MiB)",
    "disk_mib": "Disk (MiB)",
    "threads": "Threads",
    "files": "Open files",
}
SAMPLES_PER_QUARTER = 30
# The limit for the last quarter's peak / the second's. The first quarter is the warm-up.
GROWTH_MAX = 1.1
LEASES_PER_S = 20
TTL_S = 5
# How much later than its TTL a lease may expire.
GRACE_S = 10


def add_flags(parser):
    parser.add_size("--minutes", float, default=20, quick=0.05, help="the length of the load")


def run(options, report):
    seconds = 60 * options.minutes
    quarters = []
    findings = []
    # On an error, the server is killed first, which makes the pool's loads fail.
    with concurrent.futures.ThreadPoolExecutor() as pool, Servers("cored", options.cored, 1, options.loadgen, **SERVER_FLAGS) as servers:
        loads = {load.__name__: pool.submit(load, servers, seconds) for load in (writes, watches, keepalives, leases)}
        with report.step("sampling"):
            quarters = [sample(servers, seconds / 4) for _ in range(4)]
        for name, load in loads.items():
            with report.step(name):
                findings.append(load.result())
        with report.step("verification"):
            findings.append(verify(servers))
    body = f"One member for {options.minutes:g} minutes.\n\n{bullets(findings)}"
    if quarters:
        body += "\n" + growth_table(quarters)
    return body


# Each load returns a sentence for the report, or raises an error.


def writes(servers, seconds):
    mix = "put=60,txn-cas=20,delete=15,range=5"
    result = generate(servers, seconds, f"mix --mix {mix} --rate 3000 --clients 500 --keys 200000 --key-prefix m/ --verify")
    requests = result["kinds"]["all"]
    verified = result["verify"]
    return (
        f"{requests['ok']:,} requests at {number(requests['per_s'])} per second had a p99 of {number(requests['response_ms']['p99'])} ms. "
        f"Of {verified['keys']:,} keys read back, {verified['lost']} were lost and {verified['wrong']} wrong."
    )


def watches(servers, seconds):
    watch = generate(servers, seconds, "watch --rate 100 --clients 100 --watchers 100 --streams 10 --keys 1000 --key-prefix w/")["watch"]
    return f"{watch['watchers']} watchers received {watch['events']:,} events: {watch['missed']} missed, {watch['out_of_order']} out of order."


def keepalives(servers, seconds):
    result = generate(servers, seconds, "lease-keepalive --rate 100 --clients 100")
    return f"{result['kinds']['lease-keepalive']['ok']:,} keepalives succeeded."


def leases(servers, seconds):
    """Grants leases with one key each. Revokes half of them after a second, and lets the others expire."""
    end = time.monotonic() + seconds
    granted = 0
    while time.monotonic() < end:
        batch = [servers.post("lease/grant", {"TTL": TTL_S})["ID"] for _ in range(LEASES_PER_S)]
        granted += len(batch)
        for lease in batch:
            servers.post("kv/put", {"key": b64(f"l/{lease}"), "lease": lease})
        time.sleep(1)
        for lease in batch[::2]:
            servers.post("lease/revoke", {"ID": lease})
    leased_keys = {"key": b64("l/"), "range_end": b64("l0"), "limit": 1}
    until("the expiry of all leased keys", lambda: not servers.post("kv/range", leased_keys).get("kvs"), TTL_S + GRACE_S)
    return f"{granted:,} leases had one key each, and half of them were revoked. No key was left."


def generate(servers, seconds, flags):
    return servers.load(0, f"{flags} --duration {seconds:g}s --warmup 0s --key-size 12")


def sample(servers, seconds):
    """Returns the peak of each resource during this time."""
    pid = servers.processes[0].pid
    samples = []
    for _ in range(SAMPLES_PER_QUARTER):
        time.sleep(seconds / SAMPLES_PER_QUARTER)
        cache_mib = servers.metrics(0)["cored_value_cache_bytes"] / 2**20
        used = memory_mib(pid)
        used["uncached_mib"] = used["anon_mib"] - cache_mib
        used["disk_mib"] = disk_mib(servers.data_dir(0))
        used["threads"] = len(os.listdir(f"/proc/{pid}/task"))
        used["files"] = len(os.listdir(f"/proc/{pid}/fd"))
        samples.append(used)
    return {resource: max(used[resource] for used in samples) for resource in RESOURCES}


def verify(servers):
    compacted = servers.metrics(0)["etcd_debugging_mvcc_compact_revision"]
    checkpoints = pathlib.Path(servers.processes[0].log).read_text().count("created a checkpoint")
    servers.shut_down(0)
    subprocess.run([servers.binary, "verify", servers.data_dir(0)], check=True)
    return f"`cored verify` passed after {checkpoints} checkpoints, and compactions up to revision {compacted:,.0f}."


def growth_table(quarters):
    rows = []
    for resource, label in RESOURCES.items():
        peaks = [quarter[resource] for quarter in quarters]
        _, *verdict = goal(label, ratio(peaks[3], peaks[1]), "≤", GROWTH_MAX)
        rows.append([label, *map(number, peaks), *verdict])
    return table(["peak in quarter", 1, 2, 3, 4, "last / second", "goal", "met"], rows)
