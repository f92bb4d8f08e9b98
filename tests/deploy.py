#!/usr/bin/env python3
"""Checks the files in deploy/, and docs/etcd.md, against a cored binary.

Usage: deploy.py [CORED]     By default target/release/cored.

- JSON and YAML can be parsed.
- Each flag and each variable is one that the help of `cored` or `coredctl` lists.
- The settings in systemd/cored.env compact the history.
- Each series in the rules and on the dashboard is exported at /metrics by a running server.
- All series that etcd's own rules and dashboards use are exported too.
- docs/etcd.md names each RPC in proto/, and the series that it says differ are in /metrics.
- systemd-analyze and promtool accept their files.

Checks that need a program or module that is not installed are skipped, or fail in CI.
"""

import json
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import urllib.request

from harness import ROOT, TIMEOUT_S, Process, Skipped, free_ports, member_flags, run_checks, url

DEPLOY = ROOT / "deploy"

# The series in the alerts and dashboards that etcd publishes (contrib/mixin, January 2025).
ETCD = """
    etcd_disk_backend_commit_duration_seconds_bucket etcd_disk_wal_fsync_duration_seconds_bucket
    etcd_mvcc_db_total_size_in_bytes etcd_mvcc_db_total_size_in_use_in_bytes
    etcd_network_client_grpc_received_bytes_total etcd_network_client_grpc_sent_bytes_total
    etcd_network_peer_received_bytes_total etcd_network_peer_round_trip_time_seconds_bucket
    etcd_network_peer_sent_bytes_total etcd_network_peer_sent_failures_total
    etcd_server_has_leader etcd_server_leader_changes_seen_total etcd_server_proposals_applied_total
    etcd_server_proposals_committed_total etcd_server_proposals_failed_total etcd_server_proposals_pending
    etcd_server_quota_backend_bytes grpc_server_handled_total grpc_server_handling_seconds_bucket
    grpc_server_started_total process_resident_memory_bytes
""".split()


def parse():
    for path in DEPLOY.rglob("*.json"):
        json.loads(path.read_text())
    try:
        import yaml  # Not in the standard library.
    except ImportError:
        raise Skipped("PyYAML is not installed") from None
    # Templates are not valid YAML until helm renders them.
    for path in set(DEPLOY.rglob("*.yaml")) - set(DEPLOY.glob("chart/templates/*")):
        assert any(yaml.safe_load_all(path.read_text())), f"{path} is empty"


def flags(cored):
    text = subprocess.run([cored, "--help"], capture_output=True, text=True, check=True).stdout
    # The chart runs these too.
    for command in ["archive"], ["cluster", "init"]:
        text += subprocess.check_output([pathlib.Path(cored).with_name("coredctl"), *command, "--help"], text=True)
    known = set(re.findall(r"--([a-z][a-z0-9-]+)", text))
    used = {}
    for path in filter(pathlib.Path.is_file, DEPLOY.rglob("*")):
        text = path.read_text()
        if path.suffix == ".yaml":
            # The help omits the old names that kubeadm uses.
            used.update((name, path) for name in re.findall(r"^ *- --(?!experimental-)([a-z0-9-]+)", text, re.M))
        for name in re.findall(r"\b(?:ETCD|CORED)_([A-Z_]+)=", text):
            used[name.lower().replace("_", "-")] = path
    assert len(used) > 20, f"found only {used}"
    wrong = [f"{path}: --{name}" for name, path in used.items() if name not in known]
    assert not wrong, f"unknown flags: {wrong}"


def compaction():
    text = (DEPLOY / "systemd" / "cored.env").read_text()
    assert re.search(r"^ETCD_AUTO_COMPACTION_RETENTION=[1-9]", text, re.M), "the history would grow until writes fail"


def series(page):
    used = {}
    for name in ["rules.yaml", "dashboard.json"]:
        text = (DEPLOY / "prometheus" / name).read_text()
        for found in re.findall(r"\b((?:cored|etcd|grpc_server|process)_\w+)\{", text):
            used[found] = name
    assert len(used) > 20, f"found only {used}"
    wrong = [f"{file}: {found}" for found, file in used.items() if found not in page]
    assert not wrong, f"no such series: {wrong}"


def series_of_etcd(page):
    missing = set(ETCD) - page
    assert not missing, f"no such series: {missing}"


def names_in_page_about_etcd(families):
    text = (ROOT / "docs" / "etcd.md").read_text()
    rpcs = set()
    for path in (ROOT / "proto" / "proto").glob("*.proto"):
        for service, body in re.findall(r"^service (\w+) \{(.*?)^\}", path.read_text(), re.M | re.S):
            rpcs.update(f"{service}.{rpc}" for rpc in re.findall(r"^ *rpc (\w+)", body, re.M))
    assert len(rpcs) > 50, f"found only {rpcs}"
    named = set(re.findall(r"`([A-Z]\w+\.[A-Z]\w+)`", text))
    assert named == rpcs, f"RPCs not named: {rpcs - named}; that do not exist: {named - rpcs}"
    table = text.split("\n### With another meaning\n")[1].split("\n### ")[0]
    named = set(re.findall(r"`([a-z]+_\w+)`", table))
    assert named, "found no series"
    assert named <= families, f"series that do not exist: {named - families}"
    # Users' dashboards depend on them, so none may disappear unnoticed.
    listed = set((ROOT / "tests" / "metrics.txt").read_text().split())
    assert listed == families, f"tests/metrics.txt lacks {families - listed}, and the server lacks {listed - families}"


def metrics(cored):
    """Returns /metrics of a freshly started server."""
    with tempfile.TemporaryDirectory() as directory:
        client, peer = map(url, free_ports(2))
        arguments = member_flags("default", client, peer, data_dir=f"{directory}/data", metrics="extensive")
        server = Process([cored, *arguments], f"{directory}/log")
        try:
            server.wait_ready()
            pages = [urllib.request.urlopen(client + path, timeout=TIMEOUT_S) for path in ("/readyz", "/metrics")]
            return pages[1].read().decode()
        finally:
            server.terminate()
            server.wait(TIMEOUT_S)


def run(program, *arguments):
    """Runs a validation tool. It must succeed and print nothing to standard error."""
    if not shutil.which(program):
        raise Skipped(f"{program} is not installed")
    done = subprocess.run([program, *arguments], capture_output=True, text=True, cwd=DEPLOY / "prometheus")
    assert done.returncode == 0 and not done.stderr, done.stdout + done.stderr


def unit(cored):
    with tempfile.TemporaryDirectory() as directory:
        path = pathlib.Path(directory) / "cored.service"
        text = (DEPLOY / "systemd" / "cored.service").read_text()
        # The binary must exist.
        path.write_text(text.replace("ExecStart=/usr/local/bin/cored", f"ExecStart={cored}"))
        run("systemd-analyze", "verify", str(path))


def main():
    cored = str(pathlib.Path(sys.argv[1] if len(sys.argv) > 1 else ROOT / "target/release/cored").resolve())
    text = metrics(cored)
    page = set(re.findall(r"^(\w+)[ {]", text, re.M))
    # A single member has no values for other members, no alarms, no source and no certificates.
    for name, kind in re.findall(r"^# TYPE (etcd_network_\w+|etcd_debugging_server_alarms|cored_standby_\w+|cored_certificate_\w+) (\w+)", text, re.M):
        page.add(name + "_bucket" if kind == "histogram" else name)
    # Metric families: no histogram suffixes, and including those that have no samples yet.
    families = set(re.findall(r"^# TYPE (\w+)", text, re.M))
    checks = {
        "JSON and YAML": parse,
        "flags and variables": lambda: flags(cored),
        "cored.env compacts": compaction,
        "series of rules and dashboard": lambda: series(page),
        "series of etcd's rules and dashboards": lambda: series_of_etcd(page),
        "RPCs and series in docs/etcd.md": lambda: names_in_page_about_etcd(families),
        "systemd unit": lambda: unit(cored),
        "Prometheus rules": lambda: run("promtool", "check", "rules", "rules.yaml"),
        "tests of these rules": lambda: run("promtool", "test", "rules", "rules_test.yaml"),
    }
    run_checks(checks)


if __name__ == "__main__":
    main()
