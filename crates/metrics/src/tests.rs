//! Tests for `/metrics`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use cored_proto::Method;
use cored_proto::etcdserverpb::{AlarmMember, AlarmType};

use super::text::number;
use super::*;

fn lines(facts: &Facts, cores: &[Arc<CoreMetrics>]) -> Vec<String> {
    page(cores, facts).lines().map(str::to_owned).collect()
}

fn has(lines: &[String], line: &str) -> bool {
    lines.iter().any(|found| found == line)
}

#[test]
fn numbers_are_formatted_like_gos_client() {
    let table = [
        (0.0, "0"),
        (1.0, "1"),
        (-1.0, "-1"),
        (0.001, "0.001"),
        (8.192, "8.192"),
        (0.0001, "0.0001"),
        (0.00005, "5e-05"),
        (999_999.0, "999999"),
        (8_388_608.0, "8.388608e+06"),
        (2_147_483_648.0, "2.147483648e+09"),
        (f64::INFINITY, "+Inf"),
        (f64::NAN, "NaN"),
    ];
    for (value, text) in table {
        assert_eq!(number(value), text);
    }
}

#[test]
fn cores_are_summed_and_labels_match_etcd() {
    let cores = [Arc::new(CoreMetrics::default()), Arc::new(CoreMetrics::default())];
    let put = Method::Put as usize;
    for core in &cores {
        core.puts.add(2);
        core.durations.calls[put].started.add(3);
        core.durations.calls[put].handled[0].add(1);
    }
    for core in &cores {
        let peers = [0xcd, 0xef].map(|member| Arc::new(Peer::new(member)));
        peers[0].is_connected.set(1);
        peers[0].sent_bytes.add(5);
        peers[0].disconnected.add(1);
        peers[1].round_trip.observe(Duration::from_micros(150));
        core.peers.lock().extend(peers);
    }
    let alarm = AlarmMember { member_id: 0xcd, alarm: AlarmType::Nospace.into() };
    cores[0].alarms.lock().push(alarm);
    let facts = Facts {
        member_id: 0xab,
        leader: Some(0xab),
        leader_changes: 1,
        auth_revision: 9,
        ..Facts::default()
    };
    let lines = lines(&facts, &cores);
    assert!(has(&lines, "etcd_debugging_auth_revision 9"));
    assert!(has(&lines, "etcd_mvcc_put_total 4"));
    assert!(has(&lines, "etcd_debugging_server_alarms{alarm_type=\"NOSPACE\",server_id=\"cd\"} 1"));
    assert!(has(&lines, &format!("cored_build_info{{version=\"{}\"}} 1", cored_config::VERSION)));
    for (name, labels, value) in [
        ("active_peers", "Local=\"ab\",Remote=\"cd\"", 1),
        ("active_peers", "Local=\"ab\",Remote=\"ef\"", 0),
        ("disconnected_peers_total", "Local=\"ab\",Remote=\"cd\"", 1),
        ("known_peers", "Local=\"ab\",Remote=\"ab\"", 1),
        ("known_peers", "Local=\"ab\",Remote=\"ef\"", 1),
        ("peer_received_bytes_total", "From=\"cd\"", 0),
        ("peer_sent_bytes_total", "To=\"cd\"", 10),
        ("peer_round_trip_time_seconds_bucket", "To=\"ef\",le=\"0.0001\"", 0),
        ("peer_round_trip_time_seconds_bucket", "To=\"ef\",le=\"0.0002\"", 2),
    ] {
        assert!(has(&lines, &format!("etcd_network_{name}{{{labels}}} {value}")), "{name}");
    }
    let feature = "etcd_server_feature_enabled{name=\"FastLeaseKeepAlive\",stage=\"BETA\"} 1";
    assert!(has(&lines, feature));
    assert!(has(&lines, "etcd_server_has_leader 1"));
    assert!(has(&lines, "etcd_server_id{server_id=\"ab\"} 1"));
    let labels = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    assert!(has(&lines, &format!("grpc_server_started_total{{{labels}}} 6")));
    assert!(has(&lines, &format!("grpc_server_handled_total{{grpc_code=\"OK\",{labels}}} 2")));
}

#[test]
fn every_method_is_exported_before_its_first_call() {
    let lines = lines(&Facts::default(), &[Arc::new(CoreMetrics::default())]);
    let started = lines.iter().filter(|line| line.starts_with("grpc_server_started_total{"));
    assert_eq!(started.count(), Method::ALL.len());
    let handled = lines.iter().filter(|line| line.starts_with("grpc_server_handled_total{"));
    assert_eq!(handled.count(), Method::ALL.len() * CODES);
    assert!(!lines.iter().any(|line| line.contains("handling_seconds")));
}

#[test]
fn extensive_metrics_time_the_calls() {
    let cores = [Arc::new(CoreMetrics::default())];
    cores[0].durations.calls[0].took.observe(Duration::from_millis(7));
    let lines = lines(&Facts { extensive: true, ..Facts::default() }, &cores);
    let name = Method::ALL[0].name();
    let find = |part: &str| {
        lines
            .iter()
            .find(|line| line.contains(&format!("_{part}{{grpc_method=\"{name}\"")))
            .map(|line| line.rsplit_once(' ').expect("a value").1.to_owned())
    };
    assert_eq!(find("count").as_deref(), Some("1"));
    assert_eq!(find("sum").as_deref(), Some("0.007"));
}

#[test]
fn buckets_are_cumulative_and_a_bound_belongs_to_its_bucket() {
    let cores = [Arc::new(CoreMetrics::default())];
    for us in [900, 1000, 1001, 9_000_000] {
        cores[0].durations.wal_fsync.observe(Duration::from_micros(us));
    }
    let lines = lines(&Facts::default(), &cores);
    let bucket = |le: &str| format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{le}\"}}");
    assert!(has(&lines, &format!("{} 2", bucket("0.001"))));
    assert!(has(&lines, &format!("{} 3", bucket("0.002"))));
    assert!(has(&lines, &format!("{} 3", bucket("8.192"))));
    assert!(has(&lines, &format!("{} 4", bucket("+Inf"))));
    assert!(has(&lines, "etcd_disk_wal_fsync_duration_seconds_count 4"));
}

#[test]
fn the_page_is_well_formed() {
    let lines = lines(&Facts { extensive: true, ..Facts::default() }, &[Arc::default()]);
    let (mut families, mut family) = (BTreeSet::new(), String::new());
    for line in &lines {
        if let Some(help) = line.strip_prefix("# HELP ") {
            family = help.split(' ').next().expect("a name").to_owned();
            assert!(families.insert(family.clone()), "{family} twice");
        } else if !line.starts_with("# TYPE ") {
            assert!(line.starts_with(&family), "{line} under {family}");
            let value = line.rsplit_once(' ').expect("a value").1;
            assert!(value.parse::<f64>().is_ok(), "{line}");
        }
    }
    let sorted: Vec<_> = families.iter().cloned().collect();
    let seen: Vec<_> = lines
        .iter()
        .filter_map(|line| line.strip_prefix("# HELP "))
        .map(|help| help.split(' ').next().expect("a name").to_owned())
        .collect();
    assert_eq!(seen, sorted, "families are in alphabetical order");
}

#[test]
fn compactions_clients_and_checks_are_counted_under_etcds_names() {
    let cores = [Arc::new(CoreMetrics::default()), Arc::new(CoreMetrics::default())];
    let none = lines(&Facts::default(), &cores);
    assert!(has(&none, "etcd_debugging_mvcc_compact_revision -1"));
    assert!(!none.iter().any(|line| line.starts_with("etcd_server_healthchecks_total{")));
    for core in &cores {
        core.compacted.set(7);
        core.collected.set(5);
        core.keys.set(3);
        core.clients.count(Some("3.7"), false);
        core.health.error.add(1);
        core.checks[1].success.add(1);
    }
    let lines = lines(&Facts::default(), &cores);
    for line in [
        "etcd_debugging_mvcc_compact_revision 7",
        "etcd_debugging_mvcc_db_compaction_keys_total 10",
        "etcd_debugging_mvcc_keys_total 6",
        "etcd_server_client_requests_total{client_api_version=\"3.7\",type=\"unary\"} 2",
        "etcd_server_health_failures 2",
        "etcd_server_health_success 0",
        "etcd_server_healthchecks_total{name=\"data_corruption\",status=\"success\",type=\"readyz\"} 2",
    ] {
        assert!(has(&lines, line), "{line}");
    }
}
