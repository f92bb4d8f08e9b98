//! While a real fault makes writes fail, a member has a condition that names it. It clears with the
//! fault.

use std::time::Duration;

use serde_json::{Value, json};

use crate::common::cluster::Cluster;
use crate::common::grpc::{self, Stream};
use crate::common::network::LinkState;
use crate::common::wait::{hold_fault, wait_for, wait_until};
use crate::common::{self, Http, Process, Server, ServerSetup, ctl};

fn page(port: u16, path: &str) -> Option<(u16, String)> {
    let page = Http::try_connect(port).and_then(|mut it| it.request("GET", path, b"")).ok()?;
    Some((page.status, page.text()))
}

fn conditions(port: u16) -> Vec<Value> {
    let listed = page(port, "/health/conditions").and_then(|(_, text)| text.parse::<Value>().ok());
    listed.and_then(|it| it["conditions"].as_array().cloned()).unwrap_or_default()
}

/// Waits until the list and the metrics have the condition. Returns its cause.
pub fn wait_for_condition(port: u16, name: &str) -> String {
    let series = format!("cored_condition{{condition=\"{name}\"");
    wait_for(name, || {
        let found = conditions(port).into_iter().find(|it| it["name"] == name)?;
        let (_, metrics) = page(port, "/metrics")?;
        metrics.lines().find(|line| line.starts_with(&series) && line.ends_with(" 1"))?;
        Some(found["cause"].as_str()?.to_owned())
    })
}

/// A busy machine may cause warnings, such as a slow disk.
fn wait_until_clear(port: u16) {
    wait_until("no condition is left", || {
        page(port, "/health").is_some_and(|(status, _)| status == 200)
            && conditions(port).iter().all(|it| it["severity"] == "warning")
    });
}

#[test]
fn a_member_that_is_cut_off_names_those_that_it_does_not_hear() {
    let (cluster, network) = Cluster::start_through_proxies(3);
    let ports = cluster.ports();
    network.separate(&[0], LinkState::Lost);
    wait_until("it names them", || {
        let cause = wait_for_condition(ports[0], "no_leader");
        cause.contains("m1") && cause.contains("m2")
    });
    assert_eq!(page(ports[0], "/health").expect("a response").0, 503);
    let leader = cluster.leader(&[1, 2]);
    assert!(wait_for_condition(ports[leader], "no_fault_tolerance").contains("m0"));
    network.heal();
    ports.into_iter().for_each(wait_until_clear);
}

#[test]
fn a_quota_warns_before_it_rejects_writes_and_then_fails_the_report() {
    let server = Server::start_with(|command| _ = command.arg("--quota-backend-bytes=1000000"));
    server.put("first", &"x".repeat(850_000));
    wait_for_condition(server.port(), "quota_nearly_reached");
    assert!(server.http().put("second", &"x".repeat(500_000)).expect("a response").is_err());
    assert!(wait_for_condition(server.port(), "no_space").contains("quota"));
    let directory = common::directory();
    let file = directory.path().join("report.tar.gz").display().to_string();
    let report = ctl::run(&[server.port()], &["report", &file]).expect_err("writes fail");
    assert!(report.contains("has reached its quota"), "{report}");
    ctl::run(&[server.port()], &["alarm", "disarm"]).expect("disarmed");
    wait_until_clear(server.port());
}

#[test]
fn a_client_that_obeys_the_limit_of_streams_is_reported_while_it_is_at_that_limit() {
    let server = Server::start_with(|command| _ = command.arg("--max-concurrent-streams=2"));
    let port = server.port();
    let is_reported = || conditions(port).iter().any(|it| it["subject"] == "streams");
    let runtime = grpc::runtime();
    let streams = runtime.block_on(async {
        let connection = grpc::connect(port).await.expect("a connection");
        let streams = [
            Stream::open(&connection, "Watch/Watch").await,
            Stream::open(&connection, "Watch/Watch").await,
        ];
        // The runtime must go on, in order to send the requests.
        let wait = move || wait_for_condition(port, "client_limit_reached");
        let cause = tokio::task::spawn_blocking(wait).await.expect("it is reported");
        assert!(cause.contains("--max-concurrent-streams"), "{cause}");
        streams
    });
    let (_, metrics) = page(port, "/metrics").expect("a response");
    assert!(metrics.contains("cored_client_limit_reached_total{limit=\"streams\"} 1\n"));
    assert!(server.process.output.wait_for("has reached its limit of open streams", 0));
    // The connection is idle, and the condition outlasts the ten seconds of a single occurrence.
    hold_fault(Duration::from_secs(11));
    assert!(is_reported());
    drop((streams, runtime));
    wait_until("it is cleared", || !is_reported());
}

#[test]
fn a_backup_fails_with_the_cause_while_no_checkpoint_can_be_written() {
    let server = Server::start();
    server.put("key", "x");
    let checkpoints = server.place.member().join("checkpoint");
    let aside = server.place.member().join("aside");
    std::fs::rename(&checkpoints, &aside).expect("moved");
    std::fs::write(&checkpoints, "").expect("a file in its place");
    let directory = common::directory();
    let file = directory.path().join("backup").display().to_string();
    let save = || ctl::run(&[server.port()], &["snapshot", "save", &file]);
    let error = save().expect_err("there is no checkpoint");
    assert!(error.contains("Not a directory"), "{error}");
    wait_for_condition(server.port(), "checkpoints_fail");
    std::fs::remove_file(&checkpoints).expect("removed");
    std::fs::rename(&aside, &checkpoints).expect("moved");
    wait_until_clear(server.port());
    save().expect("saved");
}

#[test]
fn a_member_responds_to_probes_while_it_waits_for_its_data() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let follow = format!("--follow=http://{}", silent.local_addr().expect("an address"));
    let place = ServerSetup::new();
    let peers = format!("first=http://127.0.0.1:1,under-test=http://127.0.0.1:{}", place.peer);
    let _process = Process::spawn(place.command().args([&follow, "--initial-cluster", &peers]));
    wait_until("it says why", || wait_for_condition(place.client, "starting").contains("seeding"));
    assert_eq!(page(place.client, "/livez").expect("a response").0, 200);
    assert_eq!(page(place.client, "/readyz").expect("a response").0, 503);
}

#[test]
fn a_member_responds_to_probes_while_it_compares_its_data() {
    let flags = ["--feature-gates=InitialCorruptCheck=true"];
    let mut cluster = Cluster::start_with("http", |_| flags.map(str::to_owned).to_vec());
    let port = cluster.ports()[0];
    cluster.members.iter().for_each(|member| member.process.signal(libc::SIGSTOP));
    cluster.members[0].process.signal(libc::SIGKILL);
    cluster.members[0].process.end();
    cluster.restart(0);
    wait_until("it says why", || wait_for_condition(port, "starting").contains("comparing"));
    assert_eq!(page(port, "/livez").expect("a response").0, 200);
    cluster.members[1..].iter().for_each(|member| member.process.signal(libc::SIGCONT));
    wait_until_clear(port);
}

#[test]
fn a_fence_is_a_condition_of_its_own() {
    let server = Server::start();
    let member = cored_store::standby::fence_id(7).to_string();
    let change = |action| {
        let alarm = json!({ "action": action, "memberID": member, "alarm": "CORRUPT" });
        assert_eq!(server.call("/v3/maintenance/alarm", &alarm).0, 200);
    };
    change("ACTIVATE");
    wait_for_condition(server.port(), "fenced");
    assert!(conditions(server.port()).iter().all(|it| it["name"] != "corrupt_alarm"));
    change("DEACTIVATE");
    wait_until_clear(server.port());
}

#[test]
fn a_standby_reports_that_its_source_rejects_writes() {
    let source = Server::start();
    let standby = crate::standby_faults::standby(&[source.port()], &[]);
    let alarm = json!({ "action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "1" });
    assert_eq!(source.call("/v3/maintenance/alarm", &alarm).0, 200);
    wait_until("it says so", || {
        assert_ne!(standby.call("/v3/kv/put", &json!({ "key": "YQ==" })).0, 200);
        conditions(standby.port()).iter().any(|it| it["name"] == "source_rejects_writes")
    });
}

#[test]
fn a_member_reports_that_its_directory_was_removed() {
    let server = Server::start();
    std::fs::rename(server.place.member(), server.place.data().join("moved")).expect("moved");
    wait_until("it says so", || {
        conditions(server.port()).iter().any(|it| it["cause"].to_string().contains("is gone"))
    });
}
