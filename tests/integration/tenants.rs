//! Limits per user and per prefix, and the audit log.

use std::path::Path;
use std::process::Command;

use cored_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message;
use serde_json::{Value, json};

use crate::common::auth::{
    PASSWORD, call_with_token, enable_for_tenants, error_of, log_in, token_of,
};
use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::{self, Http, Server, ServerSetup, grpc};

fn start(flags: &[&str]) -> Server {
    let server = Server::start_with(|command| {
        command.args(["--bcrypt-cost=4", "--cores=2"]).args(flags);
    });
    enable_for_tenants(server.place.client);
    server
}

/// Runs `coredctl` as `user`. Returns its output, or its error.
fn coredctl(port: u16, user: &str, line: &str) -> Result<String, String> {
    let output = crate::common::ctl::without_timeouts()
        .env("ETCDCTL_USER", format!("{user}:{PASSWORD}"))
        .env("ETCDCTL_ENDPOINTS", format!("127.0.0.1:{port}"))
        .args(line.split(' '))
        .output()
        .expect("it runs");
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn limit(port: u16, line: &str) -> String {
    coredctl(port, "root", &format!("limit {line}")).expect("accepted")
}

/// The cells of the row of `limit list` for this kind of limit.
fn listed(port: u16, kind: &str) -> Vec<String> {
    let table = limit(port, "list").replace('│', " ");
    let mut rows = table.lines().map(|row| row.split_whitespace().map(str::to_owned).collect());
    rows.find(|cells: &Vec<String>| cells.get(2).is_some_and(|it| it == kind)).unwrap_or_default()
}

fn put(port: u16, token: &str, key: &str, bytes: usize) -> Option<(i32, String)> {
    let (key, value) = (key.to_owned().into(), vec![b'v'; bytes].into());
    error_of(port, token, "KV/Put", &pb::PutRequest { key, value, ..Default::default() })
}

#[track_caller]
fn assert_exceeds(error: Option<(i32, String)>, limit: &str) {
    let (code, message) = error.expect("rejected");
    assert!(code == 8 && message.contains(limit), "{code} {message}");
}

#[test]
fn only_root_may_see_or_change_limits() {
    let server = start(&[]);
    let port = server.place.client;
    for line in ["limit set --of-user b --requests 1/s", "limit remove --prefix a/", "limit list"] {
        let error = coredctl(port, "a", line).expect_err("denied");
        assert!(error.contains("permission denied"), "{error}");
    }
    let error =
        coredctl(port, "root", "limit set --of-user typo --leases 1").expect_err("rejected");
    assert!(error.contains("user name not found"), "{error}");
    // A limit cannot lock out the administrator who could lift it.
    limit(port, "set --of-user root --requests 0/s");
    limit(port, "remove --of-user root");
    assert_eq!(listed(port, "requests"), [""; 0]);
}

#[test]
fn a_full_prefix_affects_only_its_own_growth_on_every_member() {
    let cluster = Cluster::start_with("http", |_| vec!["--bcrypt-cost=4".to_owned()]);
    let ports = cluster.ports();
    enable_for_tenants(ports[0]);
    assert_eq!(put(ports[0], &token_of(ports[0], "a"), "a/0", 1000), None);
    limit(ports[1], "set --prefix a/ --bytes 10kB --keys 2");
    for port in ports {
        let (a, b) = (token_of(port, "a"), token_of(port, "b"));
        assert_exceeds(put(port, &a, "a/1", 9500), "bytes");
        assert_eq!(put(port, &a, "a/1", 8000), None);
        assert_exceeds(put(port, &a, "a/2", 1), "keys");
        assert_eq!(listed(port, "keys"), ["prefix", "a/", "keys", "2", "2", "1"]);
        assert_eq!((put(port, &a, "a/1", 10), put(port, &b, "b/1", 50_000)), (None, None));
        assert_eq!(coredctl(port, "a", "del a/1").as_deref(), Ok("1\n"));
        assert_eq!(coredctl(port, "root", "alarm list").as_deref(), Ok(""));
    }
}

#[test]
fn a_users_rates_apply_to_all_of_its_connections() {
    let server = start(&[]);
    let port = server.place.client;
    let (a, b) = (token_of(port, "a"), token_of(port, "b"));
    for (flag, name) in [("--requests 1/s", "requests"), ("--write-bytes 1kB/s", "write-bytes")] {
        limit(port, &format!("set --of-user a {flag}"));
        assert_exceeds((0..100).find_map(|_| put(port, &a, "a/k", 100_000)), name);
        assert_eq!((0..10).find_map(|_| put(port, &b, "b/k", 100_000)), None);
        let page = Http::connect(port).request("GET", "/metrics", b"").expect("a page").text();
        let mut rejected = page.lines().filter(|it| it.starts_with("cored_limit_rejected_total"));
        assert!(rejected.any(|it| it.contains(name) && it.ends_with(" 1")), "{page}");
        limit(port, "remove --of-user a");
        assert_eq!(put(port, &a, "a/k", 100_000), None);
    }
}

#[test]
fn a_users_other_calls_do_not_use_up_the_rate_for_its_renewals() {
    let server = start(&[]);
    let port = server.place.client;
    let a = token_of(port, "a");
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 600 };
    assert_eq!(error_of(port, &a, "Lease/LeaseGrant", &grant), None);
    limit(port, "set --of-user a --requests 1/s");
    assert_exceeds((0..100).find_map(|_| put(port, &a, "a/k", 1)), "requests");
    let renewal = pb::LeaseKeepAliveRequest { id: 7 };
    assert_eq!(error_of(port, &a, "Lease/LeaseKeepAlive", &renewal), None);
}

#[test]
fn a_default_limit_applies_to_each_user_without_one() {
    let server = start(&[]);
    let port = server.place.client;
    limit(port, "set --default-user --leases 1");
    limit(port, "set --of-user b --leases 2");
    coredctl(port, "root", &format!("user add later:{PASSWORD}")).expect("added");
    let granted = ["a", "later", "b", "root"].map(|user| {
        let (token, lease) = (token_of(port, user), pb::LeaseGrantRequest { ttl: 600, id: 0 });
        (0..3).filter(|_| error_of(port, &token, "Lease/LeaseGrant", &lease).is_none()).count()
    });
    assert_eq!(granted, [1, 1, 2, 3]);
    assert_eq!(listed(port, "leases"), ["user", "(default)", "leases", "1", "1", "4"]);
}

#[test]
fn a_kept_value_is_charged_once_however_many_branches_keep_it() {
    let server = start(&[]);
    let (port, a) = (server.port(), token_of(server.port(), "a"));
    assert_eq!(put(port, &a, "a/k", 1_000_000), None);
    limit(port, "set --of-user a --write-bytes 1GB/s");
    let keep = pb::PutRequest { key: "a/k".into(), ignore_value: true, ..Default::default() };
    let keep = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(keep)) }];
    let txn = pb::TxnRequest { compare: Vec::new(), success: keep.clone(), failure: keep };
    assert_eq!(error_of(port, &a, "KV/Txn", &txn), None);
    assert_eq!(listed(port, "write-bytes")[5..7], ["1.0", "MB"]);
}

#[test]
fn every_kept_value_is_charged_although_its_size_changes_concurrently() {
    let server = start(&[]);
    let (port, a, root) =
        (server.port(), token_of(server.port(), "a"), token_of(server.port(), "root"));
    assert_eq!(put(port, &root, "a/k", 0), None);
    limit(port, "set --of-user a --write-bytes 1GB/s");
    let (key, ignore_value, prev_kv) = ("a/k".into(), true, true);
    let keep = pb::PutRequest { key, ignore_value, prev_kv, ..Default::default() };
    let kept_bytes: usize = std::thread::scope(|scope| {
        scope.spawn(|| {
            (0..100).for_each(|n| assert_eq!(put(port, &root, "a/k", n % 2 * 9999), None))
        });
        let kept = |_| call_with_token::<pb::PutResponse>(port, &a, "KV/Put", &keep).expect("kept");
        (0..100).map(kept).map(|it| "a/k".len() + it.prev_kv.expect("a key").value.len()).sum()
    });
    let listed: Value = serde_json::from_str(&limit(port, "list -w json")).expect("JSON");
    assert_eq!(listed["limits"][0]["used"].to_string().trim_matches('"'), kept_bytes.to_string());
}

#[test]
fn a_user_has_no_more_watchers_and_leases_than_its_limits() {
    let server = start(&[]);
    let port = server.place.client;
    let a = token_of(port, "a");
    limit(port, "set --of-user a --watchers 2 --leases 1");
    let grant =
        |id| error_of(port, &a, "Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 600, id });
    assert_eq!(grant(1), None);
    assert_exceeds(grant(2), "leases");
    assert_eq!(error_of(port, &a, "Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 1 }), None);
    assert_eq!(grant(2), None);

    let runtime = grpc::runtime();
    let watch = || {
        runtime.block_on(async {
            let head = http::Request::post("http://localhost/etcdserverpb.Watch/Watch");
            let head = head.header("content-type", "application/grpc").header("token", &a);
            let mut connection = grpc::connect(port).await.expect("connected");
            let call = connection.send_request(head.body(()).expect("valid"), false);
            let (response, mut requests) = call.expect("sent");
            let create = pb::WatchCreateRequest { key: "a/k".into(), ..Default::default() };
            let request =
                pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
            requests.send_data(grpc::frame(0, &request.encode_to_vec()), false).expect("sent");
            let mut responses = response.await.expect("a response").into_body();
            let message = responses.data().await.expect("a message").expect("received");
            let created = pb::WatchResponse::decode(message.slice(5..)).expect("valid");
            (created.cancel_reason, requests, responses)
        })
    };
    let watchers = [watch(), watch(), watch()];
    let [first, second, third] = watchers.each_ref().map(|it| &it.0);
    assert!(first.is_empty() && second.is_empty() && third.contains("watchers"), "{third}");
    drop((watchers, runtime));
    wait_until("the watchers are released", || listed(port, "watchers")[4] == "0");
}

#[test]
fn a_user_who_may_write_no_key_can_neither_fill_the_quota_nor_raise_the_alarm() {
    let server = start(&["--quota-backend-bytes=400000"]);
    let port = server.place.client;
    coredctl(port, "root", &format!("user add reader:{PASSWORD}")).expect("added");
    let (reader, a) = (token_of(port, "reader"), token_of(port, "a"));
    let lease = pb::LeaseGrantRequest { ttl: 600, id: 0 };
    let grant = || error_of(port, &reader, "Lease/LeaseGrant", &lease);
    assert_eq!(put(port, &a, "a/1", 399_000), None);
    assert_exceeds((0..10).find_map(|_| grant()), "space exceeded");
    assert_eq!(coredctl(port, "root", "alarm list").as_deref(), Ok(""));
    for line in ["del a/1", "compaction --physical 3"] {
        coredctl(port, "root", line).expect("done");
    }
    assert_exceeds((0..1001).find_map(|_| grant()), "leases");
    assert_eq!(put(port, &a, "a/1", 100_000), None);
}

#[test]
fn limits_survive_a_crash_and_a_native_backup() {
    let mut server = start(&[]);
    let port = server.place.client;
    limit(port, "set --prefix a/ --keys 1");
    assert_eq!(put(port, &token_of(port, "a"), "a/1", 1), None);
    server.crash();
    assert_exceeds(put(port, &token_of(port, "a"), "a/2", 1), "keys");

    let (directory, place) = (common::directory(), ServerSetup::new());
    let backup = directory.path().join("backup").display().to_string();
    coredctl(port, "root", &format!("snapshot save --native {backup}")).expect("saved");
    let (data, peer) =
        (place.data().display().to_string(), format!("http://127.0.0.1:{}", place.peer));
    let member =
        format!("--initial-advertise-peer-urls={peer} --initial-cluster=under-test={peer}");
    let restore = format!("snapshot restore {backup} --data-dir={data} --name=under-test {member}");
    coredctl(port, "root", &restore).expect("restored");
    let restored = Server::start_in(place, |_| ());
    let port = restored.place.client;
    assert_exceeds(put(port, &token_of(port, "a"), "a/2", 1), "keys");
}

/// The log's lines about one method, without the fields that vary.
fn audited(log: &Path, method: &str) -> Vec<Value> {
    let text = std::fs::read_to_string(log).expect("a log");
    let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let stable = |mut line: Value| {
        let fields = line.as_object_mut().expect("an object");
        let [time, address, _] = ["time", "address", "method"].map(|name| fields.remove(name));
        assert!(time.is_some() && address.is_some_and(|it| it.to_string().contains("127.0.0.1:")));
        line
    };
    lines.filter(|line| line["method"] == method).map(stable).collect()
}

#[test]
fn the_audit_log_has_administration_denials_and_chosen_prefixes_but_no_secrets() {
    let directory = common::directory();
    let log = directory.path().join("audit.log");
    let mut server = start(&[&format!("--audit-log={}", log.display()), "--audit-prefixes=a/"]);
    let port = server.place.client;
    let (a, b) = (token_of(port, "a"), token_of(port, "b"));
    assert_eq!((put(port, &a, "a/k", 20), put(port, &b, "b/k", 20)), (None, None));
    assert!(put(port, &a, "b/k", 20).is_some());
    assert!(log_in(port, "a", "mistyped").is_err() && log_in(port, PASSWORD, "a").is_err());
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let root = token_of(port, "root");
    call_with_token::<pb::RangeResponse>(port, &root, "KV/Range", &all).expect("permitted");
    let stream = pb::RangeRequest { key: "a/k".into(), ..Default::default() };
    assert_eq!(error_of(port, &a, "KV/RangeStream", &stream), None);
    let compare = ["b/k", "a/k"].map(|key| pb::Compare { key: key.into(), ..Default::default() });
    let txn = pb::TxnRequest { compare: compare.into(), ..Default::default() };
    assert_eq!(error_of(port, &root, "KV/Txn", &txn), None);
    let grant = pb::LeaseGrantRequest { id: 26, ttl: 600 };
    assert_eq!(error_of(port, &a, "Lease/LeaseGrant", &grant), None);
    for keys in [false, true] {
        let query = pb::LeaseTimeToLiveRequest { id: 26, keys };
        assert_eq!(error_of(port, &a, "Lease/LeaseTimeToLive", &query), None);
    }
    assert_eq!(error_of(port, &a, "Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: 26 }), None);
    server.stop();

    let denied = "etcdserver: permission denied";
    let puts = [
        json!({ "user": "a", "keys": [{ "key": "a/k" }], "revision": 2, "result": "OK" }),
        json!({ "user": "a", "keys": [{ "key": "b/k" }], "result": "PermissionDenied", "error": denied }),
    ];
    assert_eq!(audited(&log, "Put"), puts);
    let column =
        |method, name| audited(&log, method).iter().map(|it| it[name].clone()).collect::<Value>();
    assert_eq!(column("Range", "user"), json!(["root"]));
    assert_eq!(column("RangeStream", "result"), json!(["Started"]));
    assert_eq!(column("Txn", "keys"), json!([[{ "key": "a/k" }]]));
    assert_eq!(column("Txn", "more_keys"), json!([true]));
    for method in ["LeaseTimeToLive", "LeaseRevoke"] {
        assert_eq!(column(method, "targets"), json!([["000000000000001a"]]));
    }
    let logins = audited(&log, "Authenticate");
    let logins: Vec<_> =
        logins.iter().map(|it| json!([it["user"], it["result"] == "OK"])).collect();
    let expected = json!([["a", true], ["b", true], ["a", false], [null, false], ["root", true]]);
    assert_eq!(Value::from(logins), expected);
    assert_eq!(column("UserAdd", "targets"), json!([["root"], ["a"], ["b"]]));
    assert_eq!(column("AuthEnable", "result"), json!(["OK"]));
    let text = std::fs::read_to_string(&log).expect("a log");
    for secret in [PASSWORD, "mistyped", "vvvvv", "$2", &a, &root] {
        assert!(!text.contains(secret), "{secret} in {text}");
    }
}

#[test]
fn the_audit_log_of_a_standby_has_the_users_and_keys_of_proxied_calls() {
    let (source, directory) = (start(&[]), common::directory());
    let log = directory.path().join("audit.log");
    let mut standby = Server::start_with(|command| {
        command.arg(format!("--follow=http://127.0.0.1:{}", source.port()));
        command.arg(format!("--follow-user=root:{PASSWORD}")).arg("--cores=1");
        command.arg(format!("--audit-log={}", log.display())).arg("--audit-prefixes=a/");
    });
    let a = token_of(standby.port(), "a");
    assert_eq!(put(standby.port(), &a, "a/k", 1), None);
    let create = pb::WatchCreateRequest { key: "a/w".into(), ..Default::default() };
    let watch = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    grpc::runtime().block_on(async {
        let head = http::Request::post("http://localhost/etcdserverpb.Watch/Watch");
        let head = head.header("content-type", "application/grpc").header("token", &a);
        let mut connection = grpc::connect(standby.port()).await.expect("connected");
        let call = connection.send_request(head.body(()).expect("valid"), false);
        let (response, mut requests) = call.expect("sent");
        requests.send_data(grpc::frame(0, &watch.encode_to_vec()), false).expect("sent");
        let mut responses = response.await.expect("a response").into_body();
        responses.data().await.expect("a message").expect("it is created");
    });
    standby.stop();
    let started = json!({ "user": "a", "keys": [{ "key": "a/w" }], "result": "Started" });
    assert_eq!(audited(&log, "Watch"), [started]);
    assert_eq!(audited(&log, "Put")[0]["user"], "a");
}

/// The log is a pipe that is not read until the calls have completed.
#[test]
fn a_stalled_audit_log_blocks_no_call_and_counts_dropped_lines() {
    const CALLS: usize = 600;
    let directory = common::directory();
    let log = directory.path().join("audit.log");
    assert!(Command::new("mkfifo").arg(&log).status().expect("it runs").success());
    let pipe = std::fs::File::options().read(true).write(true).open(&log).expect("a pipe");
    let server = start(&[&format!("--audit-log={}", log.display())]);
    let compare = |n| pb::Compare { key: format!("{n:0500}").into(), ..Default::default() };
    let txn = pb::TxnRequest { compare: (0..100).map(compare).collect(), ..Default::default() };
    let (port, a) = (server.place.client, token_of(server.place.client, "a"));
    (0..CALLS).for_each(|_| assert!(error_of(port, &a, "KV/Txn", &txn).is_some()));
    limit(port, "set --of-user a --leases 1");

    let (mut logged, mut dropped, mut has_limit) = (0, 0, false);
    let mut lines = std::io::BufRead::lines(std::io::BufReader::new(pipe));
    while logged + dropped < CALLS || !has_limit {
        let line: Value =
            serde_json::from_str(&lines.next().expect("open").expect("a line")).expect("JSON");
        logged += usize::from(line["method"] == "Txn");
        dropped += line["dropped"].as_u64().unwrap_or(0) as usize;
        has_limit |= line["method"] == "LimitSet";
    }
    assert!(dropped > 0 && logged + dropped == CALLS, "{logged} logged, {dropped} dropped");
}
