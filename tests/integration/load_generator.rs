//! `cored-loadgen` as a guest of a cluster that has other users.

use std::path::Path;
use std::process::Command;

use cored_engine::memory::MemoryPlan;
use serde_json::{Value, json};

use crate::common::auth::{PASSWORD, enable_for_tenants};
use crate::common::cluster::Cluster;
use crate::common::dns::nameserver;
use crate::common::http::{b64, number, text};
use crate::common::wait::{TIMEOUT, wait_until};
use crate::common::{Process, Server, ctl, free_port};
use crate::standby_faults::metric;

/// Keys of the cluster's other users, with names that the load generator could choose too.
const FOREIGN_KEYS: [&str; 4] = [
    "/registry/minions/000000000000000000000000",
    "00000000",
    "app/00000000",
    "cored-loadgen/00000000",
];

/// The endpoint is only in the environment.
fn loadgen(port: u16, line: &str) -> Command {
    let path = Path::new(env!("CARGO_BIN_EXE_cored")).with_file_name("cored-loadgen");
    assert!(path.exists(), "cored-loadgen is not built: run the tests with --workspace");
    let mut command = Command::new(path);
    command.env_clear().env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{port}"));
    command.args(line.split(' ')).arg("--quiet").arg(format!("--patience={TIMEOUT:?}"));
    command
}

fn run(command: &mut Command) -> String {
    ctl::output(command).unwrap_or_else(|output| panic!("{command:?}: {output}"))
}

fn server_with_foreign_keys() -> Server {
    let server = Server::start();
    for key in FOREIGN_KEYS {
        server.put(key, "foreign");
    }
    server
}

/// All keys at this revision, or at the latest for 0.
fn keys(server: &Server, revision: i64) -> Vec<String> {
    let all =
        json!({"key": b64("\0"), "range_end": b64("\0"), "keys_only": true, "revision": revision});
    let (status, range) = server.call("/v3/kv/range", &all);
    assert_eq!(status, 200, "{range}");
    range["kvs"].as_array().into_iter().flatten().map(|kv| text(&kv["key"])).collect()
}

fn leases(server: &Server) -> usize {
    server.call("/v3/lease/leases", &json!({})).1["leases"].as_array().map_or(0, Vec::len)
}

#[track_caller]
fn assert_unchanged(server: &Server, line: &str) {
    assert_eq!(keys(server, 0), FOREIGN_KEYS, "{line}");
    for key in FOREIGN_KEYS {
        assert_eq!(server.get(key).as_deref(), Some("foreign"), "{line}: {key}");
    }
    assert_eq!(leases(server), 0, "{line}");
    assert_eq!(keys(server, 2), FOREIGN_KEYS[..1], "{line}: the history is not compacted");
}

#[test]
fn every_load_leaves_the_cluster_as_it_found_it() {
    let server = server_with_foreign_keys();
    for line in [
        "put --requests 5 --keys 1 --verify",
        "put --requests 5 --keys 1 --key-prefix app/",
        "put --requests 5 --keys 1 --key-prefix=",
        "mix --mix put=50,delete=50 --requests 20 --keys 1",
        "put --cheap --requests 20",
        // More keys than one deletion removes.
        "fill --keys 5100 --val-size 1",
        "lease-keepalive --requests 5 --clients 3 --lease-ttl 3600",
        "locks --requests 20 --clients 3 --lease-ttl 3600",
        "config-watch --requests 3 --watchers 2",
        "k8s-nodes --requests 20 --clients 3 --warmup 0s",
    ] {
        run(&mut loadgen(server.port(), line));
        assert_unchanged(&server, line);
    }
}

#[test]
fn a_signal_stops_the_load_and_its_keys_are_removed() {
    let server = server_with_foreign_keys();
    for (signal, line) in [
        (libc::SIGINT, "locks --duration 1h --lease-ttl 3600"),
        (libc::SIGTERM, "put --cheap --clients 100 --keys 1000 --duration 1h"),
        (libc::SIGINT, "watch --rate 100 --watchers 2 --duration 1h"),
        (libc::SIGINT, "put --rate 0.001 --warmup 0s --duration 1h"),
        (libc::SIGINT, "k8s-cluster --keys 1000 --val-size 64"),
    ] {
        let mut load = Process::spawn(&mut loadgen(server.port(), line));
        wait_until("the load writes", || keys(&server, 0).len() > FOREIGN_KEYS.len());
        for key in keys(&server, 0) {
            assert!(key.starts_with("cored-loadgen/") || FOREIGN_KEYS.contains(&&*key), "{key}");
        }
        load.signal(signal);
        let (status, output) = load.end();
        assert_eq!(status.code(), Some(130), "{line}: {output}");
        assert!(output.contains("(SIGQUIT) exits immediately"), "{line}: {output}");
        assert_unchanged(&server, line);
    }
}

#[test]
fn the_keys_are_removed_after_an_error() {
    let server = server_with_foreign_keys();
    let line = "put --requests 5 --json /dev/full";
    let output = ctl::output(&mut loadgen(server.port(), line)).expect_err("the device is full");
    assert!(output.contains("/dev/full"), "{output}");
    assert_unchanged(&server, line);
}

fn server_with_quota(bytes: u32) -> Server {
    Server::start_with(|command| _ = command.arg(format!("--quota-backend-bytes={bytes}")))
}

#[test]
fn a_load_stops_before_the_quota() {
    let server = server_with_quota(1_000_000);
    let mut load = Process::spawn(&mut loadgen(server.port(), "put --rate 1 --duration 1h"));
    wait_until("the load writes", || !keys(&server, 0).is_empty());
    // This reaches the limit, but not the quota, however late a poll is.
    server.put_large("foreign", &"v".repeat(550_000));
    let (status, output) = load.end();
    assert!(status.code() == Some(1) && output.contains("half of the free space"), "{output}");
    assert!(!output.contains("NOSPACE"), "{output}");
    assert_eq!(keys(&server, 0), ["foreign"]);
    server.put("foreign", "still writable");
}

#[test]
fn a_load_that_reaches_the_quota_stops_and_says_how_to_clear_the_alarm() {
    let server = server_with_quota(500_000);
    // The first write exceeds the quota, so no poll can prevent it.
    let sweep = "--sweep --rate 2 --duration 1s --warmup 0s --keep";
    for (flags, code) in [("--duration 1h", 1), ("--requests 3 --keep", 3), (sweep, 3)] {
        let line = format!("put --val-size 600000 {flags}");
        let (status, output) = Process::spawn(&mut loadgen(server.port(), &line)).end();
        assert_eq!(status.code(), Some(code), "{output}");
        assert!(output.contains("space exceeded") && output.contains("alarm disarm"), "{output}");
        assert!(output.contains("its quota") && !output.contains("memory"), "{output}");
    }
}

#[test]
fn a_load_that_fills_the_memory_names_it_and_not_the_quota() {
    let server =
        Server::start_with(|command| _ = command.args(["--cores=1", "--memory-limit=67108864"]));
    // The index gets 8 MiB, which is enough for about 2,000 of these keys.
    let line = "fill --keys 20000 --key-size 4000 --fill-txn 10 --keep";
    let output = ctl::output(&mut loadgen(server.port(), line)).expect_err("the memory is full");
    assert!(output.contains("memory is full") && !output.contains("quota"), "{output}");
    assert!(output.contains("\n1 × "), "the first rejection ends the fill: {output}");
    let written = output.lines().find_map(|line| line.strip_prefix("fill: keys"));
    let written = written.and_then(|cells| cells.split_whitespace().next()?.parse().ok());
    let all = json!({"key": b64("\0"), "range_end": b64("\0"), "count_only": true});
    assert_eq!(written, Some(number(&server.call("/v3/kv/range", &all).1["count"])), "{output}");
}

/// Fills a new member with a sample of keys. Returns the memory limit in bytes that the load
/// generator states for ten million of them, and the one that follows from the member's index.
fn stated_and_needed_bytes(key_bytes: u32, value_bytes: u32) -> (f64, f64) {
    let server = Server::start();
    let line =
        format!("fill --keys 2000 --key-size {key_bytes} --val-size {value_bytes} --keep --json -");
    let result: Value =
        serde_json::from_str(&run(&mut loadgen(server.port(), &line))).expect("JSON");
    let stated_mib = result["sizing"]["memory_limit_mib"].as_f64().expect("a memory limit");
    // Only a checkpoint puts the keys into the index.
    assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    let stored_bytes = || metric(&server, "cored_memory_stored_bytes ");
    wait_until("the index is measured", || stored_bytes() >= f64::from(2000 * key_bytes));
    let needed_bytes = MemoryPlan::limit_for(stored_bytes() as u64 * (10_000_000 / 2000));
    (stated_mib * f64::from(1 << 20), needed_bytes as f64)
}

/// A limit must suffice, and must not waste more than a twentieth.
#[track_caller]
fn assert_fits(limit_bytes: f64, needed_bytes: f64, what: &str) {
    let is_fitting = (needed_bytes..1.05 * needed_bytes).contains(&limit_bytes);
    assert!(is_fitting, "{what}: {limit_bytes} bytes are stated, and {needed_bytes} needed");
}

#[test]
fn the_sizing_rule_matches_a_member() {
    for (key_bytes, value_bytes) in [(31, 0), (50, 128), (50, 129), (1000, 5000)] {
        let (stated_bytes, needed_bytes) = stated_and_needed_bytes(key_bytes, value_bytes);
        assert_fits(stated_bytes, needed_bytes, &format!("{key_bytes} + {value_bytes} bytes"));
    }
}

#[test]
fn the_sizing_example_of_the_manual_matches_a_member() {
    let manual = include_str!("../../docs/operations/disk.md");
    let (_, example) = manual.split_once("Ten million keys of 50 bytes").expect("the example");
    for value_bytes in [100, 256] {
        let row = example.lines().find(|row| row.starts_with(&format!("| {value_bytes} bytes")));
        let cell = row.and_then(|row| row.strip_suffix(" GB |")?.rsplit(' ').next());
        let limit_gb: f64 = cell.and_then(|cell| cell.parse().ok()).expect("a limit in GB");
        let (_, needed_bytes) = stated_and_needed_bytes(50, value_bytes);
        assert_fits(limit_gb * 1e9, needed_bytes, &format!("values of {value_bytes} bytes"));
    }
}

#[test]
fn a_sweep_with_too_few_samples_fails() {
    let server = Server::start();
    let line = "put --sweep --rate 3 --duration 1s --warmup 0s --slo 1h";
    let (status, output) = Process::spawn(&mut loadgen(server.port(), line)).end();
    assert_eq!(status.code(), Some(3), "{output}");
    assert!(output.contains("too few samples") && !output.contains("up to"), "{output}");
}

#[test]
fn kept_keys_are_found_by_later_runs() {
    let server = Server::start();
    let run = |line| run(&mut loadgen(server.port(), line));
    run("fill --keys 2 --keep");
    assert!(run("range --keys 2 --requests 5").contains("keys in responses 5"));
    run("lease-keepalive --requests 1 --lease-ttl 3600 --keep");
    run("fill --keys 1 --keep --key-prefix= --key-size 8");
    run("put --keys 2 --requests 5");
    assert_eq!(keys(&server, 0), ["00000000", "cored-loadgen/00000000", "cored-loadgen/00000001"]);
    assert_eq!(leases(&server), 1);
}

#[test]
fn a_load_that_needs_a_fill_does_not_start_without_one() {
    let server = Server::start();
    let run = |line: &str| run(&mut loadgen(server.port(), line));
    let assert_rejected = |line: &str| {
        let line = format!("{line} --requests 2");
        let (status, output) = Process::spawn(&mut loadgen(server.port(), &line)).end();
        assert_eq!(status.code(), Some(1), "{line}: {output}");
        assert!(output.contains("needs a fill") && !output.contains("p99"), "{line}: {output}");
    };
    let output = run("fill --keys 100");
    assert!(output.contains("removed 100 keys") && output.contains("--keep keeps"), "{output}");
    let loads = [
        "range",
        "range --cheap",
        "ycsb-a",
        "ycsb-e",
        "delete --key-space sequential",
        "mix --mix put=50,delete=50 --key-space queue:2",
    ];
    for load in loads {
        assert_rejected(&format!("{load} --keys 100 --keep"));
    }
    assert!(!run("fill --keys 100 --keep").contains("removed"));
    for other_keys in ["ycsb-a --keys 100", "range --keys 1000", "range --keys 100 --key-size 21"] {
        assert_rejected(other_keys);
    }
    for load in loads {
        run(&format!("{load} --keys 100 --keep --requests 2"));
    }
}

#[test]
fn a_flag_takes_precedence_over_its_variable() {
    let server = Server::start();
    let line = format!("put --requests 1 --endpoints http://127.0.0.1:{}", server.port());
    // The user is meant for another cluster. This one has no authentication.
    let variables = [("ETCDCTL_USER", "root:secret"), ("ETCDCTL_CACERT", "")];
    run(loadgen(free_port(), &line).envs(variables));
}

#[test]
fn explicit_endpoints_take_precedence_over_a_discovery_variable() {
    let named = Server::start();
    let discovered = Server::start();
    let records = vec![("_etcd-client._tcp.example.test", vec![discovered.port()])];
    let line = format!("fill --keys 1 --keep --endpoints 127.0.0.1:{}", named.port());
    let mut command = loadgen(free_port(), &line);
    command.env("CORED_NAMESERVER", nameserver(records).to_string());
    run(command.env("ETCDCTL_DISCOVERY_SRV", "example.test"));
    assert_eq!(keys(&named, 0).len(), 1);
    assert!(keys(&discovered, 0).is_empty());
}

#[test]
fn a_tenant_is_told_to_choose_a_prefix_that_it_may_use() {
    let server = Server::start();
    enable_for_tenants(server.port());
    let as_tenant = |line| {
        ctl::output(loadgen(server.port(), line).env("ETCDCTL_USER", format!("a:{PASSWORD}")))
    };
    let output = as_tenant("put --requests 1").expect_err("it may only use a/");
    assert!(output.contains("--key-prefix") && output.contains("permission denied"), "{output}");
    as_tenant("put --requests 1 --key-prefix a/").expect("it may use a/");
}

#[test]
fn endpoints_of_different_clusters_get_no_load() {
    let servers = [Server::start(), Server::start()];
    let [first, second] = [0, 1].map(|index| format!("127.0.0.1:{}", servers[index].port()));
    let line = format!("put --requests 10 --clients 2 --keep --endpoints {first},{second}");
    let output = ctl::output(&mut loadgen(free_port(), &line)).expect_err("there are two clusters");
    assert!(output.contains(&second), "{output}");
    assert!(servers.iter().all(|server| keys(server, 0).is_empty()));
}

#[test]
fn the_report_names_the_server_its_release_and_its_members() {
    let cluster = Cluster::start();
    let port = cluster.ports()[0];
    let release = env!("CARGO_PKG_VERSION");
    let table = run(&mut loadgen(port, "put --requests 1"));
    let expected = format!("server: cored {release} at 127.0.0.1:{port}; 3 members: ");
    assert!(table.starts_with(&expected), "{table}");
    let json = run(&mut loadgen(port, "put --requests 1 --keep --json -"));
    let json: Value = serde_json::from_str(&json).expect("JSON");
    let endpoint = &json["server"]["endpoints"][0];
    assert_eq!((&endpoint["name"], &endpoint["release"]), (&json!("cored"), &json!(release)));
    assert_eq!(json["server"]["members"].as_array().map(Vec::len), Some(3));
}
