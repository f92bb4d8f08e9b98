//! Members with little memory: they are never killed for it, and every recovery fits in the limit.
//! The tests need permission to create a cgroup, which root usually has, and are skipped otherwise.

use std::fs;
use std::io::Write as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::Duration;

use crate::common;
use crate::common::cgroup::Cgroup;
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::common::grpc::{self, Request, Stream};
use crate::common::http::{b64, number};
use crate::common::wait::{Period, wait_until};
use crate::common::workload::{self, PUT};
use crate::common::{Http, Process, Server};
use crate::memory_soak::BACKSTOP;
use cored_proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use cored_store::format_version::Release;
use flate2::Compression;
use flate2::write::GzEncoder;
use prost::Message;
use serde_json::{Value, json};
use tokio::task::JoinSet;

const MEMORY_BYTES: u64 = 128 << 20;

const KILLS: usize = 4;

/// The member is killed after this long or this many keys, whichever comes first.
const RUN: Duration = Duration::from_secs(6);
const RUN_KEYS: usize = 400_000;

const CLIENTS: usize = 4;

/// Long keys fill the index sooner.
const KEY_SUFFIX_BYTES: usize = 200;

/// Keys that a client writes with one request.
const TXN_KEYS: usize = 100;

/// Writes new keys until it is time to kill the member, or its index is full. Returns how many.
fn write(port: u16, run: usize) -> usize {
    let (written, period) = (AtomicUsize::new(0), Period::of(RUN));
    thread::scope(|scope| {
        for client in 0..CLIENTS {
            let (written, period) = (&written, &period);
            scope.spawn(move || {
                let mut http = Http::connect(port);
                for txn in 0.. {
                    if period.is_over() || written.load(Relaxed) >= RUN_KEYS {
                        return;
                    }
                    let put = |n| {
                        let key = b64(format!("{run}/{client}/{txn:06}/{n:0KEY_SUFFIX_BYTES$}"));
                        json!({ "request_put": { "key": key, "value": b64("12345678") } })
                    };
                    let puts: Vec<Value> = (0..TXN_KEYS).map(put).collect();
                    let response = http.call("/v3/kv/txn", &json!({ "success": puts }));
                    let (status, response) = response.expect("a response");
                    if response.to_string().contains("database space exceeded") {
                        return;
                    }
                    assert_eq!(status, 200, "{response}");
                    written.fetch_add(TXN_KEYS, Relaxed);
                }
            });
        }
    });
    written.into_inner()
}

/// The first run has no memory limit, so it leaves all data in the WAL.
#[test]
fn startup_without_enough_memory_reports_how_much_it_needs() {
    let Some(cgroup) = Cgroup::with_memory("less", 160 << 20) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let mut server = Server::start_with(|command| {
        command.arg("--checkpoint-wal-bytes=1073741824");
    });
    let value = "v".repeat(1 << 20);
    for n in 0..100 {
        server.put_large(&n.to_string(), &value);
    }
    server.process.kill();
    let mut command = server.place.command();
    cgroup.add(&mut command);
    let (status, text) = Process::spawn(&mut command).end();
    assert_eq!(status.code(), Some(11), "{text}");
    assert!(text.contains("the memory limit (bytes)"), "{text}");
    server.restart();
    assert_eq!(server.get("99").as_deref(), Some(&*value));
}

#[test]
fn a_killed_member_has_enough_memory_to_recover() {
    let Some(cgroup) = Cgroup::with_memory("killed", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let mut server = Server::start_with(|command| cgroup.add(command));
    let mut keys = 0;
    for run in 0..KILLS {
        keys += write(server.place.client, run);
        server.process.kill();
        server.restart_with(|command| cgroup.add(command));
        let all = json!({ "key": b64("\0"), "range_end": b64("\0"), "count_only": true });
        let (status, response) = server.call("/v3/kv/range", &all);
        assert_eq!((status, number(&response["count"])), (200, keys as i64), "{response}");
    }
    println!("{keys} keys, {} MB at most", server.peak_memory_bytes() >> 20);
}

#[test]
fn a_member_with_a_full_index_survives_the_deletion_of_its_keys() {
    let Some(cgroup) = Cgroup::with_memory("full", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    let runs = (0..).take_while(|run| write(server.place.client, *run) > 0).count();
    let defragment = || assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    let delete = |key: String, end: String| {
        server.call("/v3/kv/deleterange", &json!({ "key": b64(key), "range_end": b64(end) })).1
    };
    defragment();
    let all = delete("\0".into(), "\0".into());
    assert_eq!(all["message"], "etcdserver: request is too large", "{all}");
    for (run, client) in (0..runs).flat_map(|run| (0..CLIENTS).map(move |client| (run, client))) {
        // In steps of 100 transactions.
        for step in 0..=RUN_KEYS / TXN_KEYS / 100 {
            let key = |step| format!("{run}/{client}/{step:04}");
            let deleted = delete(key(step), key(step + 1));
            assert!(deleted["header"].is_object(), "{deleted}");
            server.call("/v3/kv/compaction", &json!({ "revision": deleted["header"]["revision"] }));
        }
        defragment();
    }
    wait_until("puts resume", || server.call("/v3/kv/put", &json!({ "key": b64("key") })).0 == 200);
}

/// The index of a full member, in MB.
const FULL_MB: usize = 40;

/// Puts keys of 1,000 bytes until they take `mb`, or the cluster is full.
fn put_long_keys(port: u16, lease: i64, mb: usize) {
    let mut http = Http::connect(port);
    for txn in 0..10 * mb {
        let put = |n| {
            let key = b64(format!("{txn:03}/{n:0996}"));
            json!({ "request_put": { "key": key, "lease": lease } })
        };
        let puts: Vec<Value> = (0..TXN_KEYS).map(put).collect();
        let (status, response) =
            http.call("/v3/kv/txn", &json!({ "success": puts })).expect("a response");
        if response.to_string().contains("database space exceeded") {
            return;
        }
        assert_eq!(status, 200, "{response}");
    }
}

#[test]
fn a_slow_backup_of_a_nearly_full_member_outlasts_a_compaction_and_a_new_index() {
    let Some(cgroup) = Cgroup::with_memory("backup", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    let mb = FULL_MB * 3 / 4;
    put_long_keys(server.port(), 0, mb);
    let backup = server.http().stream("/v3/maintenance/snapshot", &json!({}));
    let mut backup = backup.expect("a stream");
    let mut remaining_bytes = || {
        let line = backup.next().expect("a response").expect("more of the backup");
        assert!(line["result"].is_object(), "{line}");
        number(&line["result"]["remaining_bytes"])
    };
    assert!(remaining_bytes() > 0);

    // This changes nearly every block.
    let revisions = (0..10 * mb).map(|txn| server.put(&format!("{txn:03}/{:0996}", 0), "new"));
    assert_eq!(server.call("/v3/kv/compaction", &json!({ "revision": revisions.max() })).0, 200);
    assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    while remaining_bytes() > 0 {}
}

#[test]
fn a_member_survives_the_revocation_of_a_lease_that_has_all_its_keys() {
    let Some(cgroup) = Cgroup::with_memory("lease", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    assert_eq!(server.call("/v3/lease/grant", &json!({ "ID": 7, "TTL": 3600 })).0, 200);
    put_long_keys(server.place.client, 7, FULL_MB);
    // The call may time out while the revocation waits for checkpoints.
    server.call("/v3/lease/revoke", &json!({ "ID": 7 }));
    let all = json!({ "key": b64("\0"), "range_end": b64("\0"), "count_only": true });
    wait_until("the keys are gone", || {
        let (status, response) = server.call("/v3/kv/range", &all);
        status == 200 && response["count"].is_null()
    });
    assert_eq!(cgroup.oom_kills(), 0);
}

#[test]
fn a_large_leader_rejects_a_deletion_that_would_kill_a_small_follower() {
    let Some(cgroup) = Cgroup::with_memory("smallest", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let flags = |_| vec![LONG_ELECTION_TIMEOUT.to_owned()];
    let mut cluster = Cluster::start_many_with(3, flags, |_| {});
    let leader = cluster.leader(&[0, 1, 2]);
    let small = (leader + 1) % 3;
    cluster.members[small].process.kill();
    cluster.restart_with(small, |command| cgroup.add(command));
    cluster.wait_ready(small);
    cluster.wait_for_latest_version();
    put_long_keys(cluster.ports()[leader], 0, FULL_MB * 3 / 4);
    let all = json!({ "key": b64("\0"), "range_end": b64("\0") });
    let (_, response) = cluster.call(leader, "/v3/kv/deleterange", &all);
    assert_eq!(response["message"], "etcdserver: request is too large", "{response}");
    assert_eq!(cgroup.oom_kills(), 0);
}

#[test]
fn a_learner_that_is_too_small_falls_behind_until_the_data_fits_again() {
    let Some(cgroup) = Cgroup::with_memory("learner", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let mut cluster = Cluster::alone();
    cluster.grow(0, true);
    cluster.members[1].process.kill();
    cluster.restart_with(1, |command| cgroup.add(command));
    cluster.wait_ready(1);
    let runtime = grpc::runtime();
    let mut watch = runtime.block_on(async {
        let connection = grpc::connect(cluster.ports()[1]).await.expect("it accepts");
        let mut watch =
            Stream::open_with(&connection, "Watch/Watch", &[("hasleader", "true")]).await;
        let create = pb::WatchCreateRequest { key: "key".into(), ..Default::default() };
        watch.send(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
        assert!(watch.next::<pb::WatchResponse>().await.created);
        watch
    });
    put_long_keys(cluster.ports()[0], 0, 2 * FULL_MB);
    wait_until("it is left behind", || cluster.log(0).contains("which falls behind"));
    let put = json!({ "key": b64("key") });
    assert_eq!(cluster.call(0, "/v3/kv/put", &put).0, 200);

    // It says so to watchers, to health checks and to requests.
    const NO_LEADER: &str = "etcdserver: no leader";
    assert_eq!(runtime.block_on(watch.try_next::<pb::WatchResponse>()), Err(NO_LEADER.to_owned()));
    crate::conditions::wait_for_condition(cluster.ports()[1], "not_following");
    let health =
        Http::connect(cluster.ports()[1]).request("GET", "/health?serializable=false", b"");
    assert_eq!(health.expect("a response").status, 503);
    assert_eq!(cluster.call(1, "/v3/kv/put", &put).1["message"], NO_LEADER);

    let long_keys = json!({ "key": b64("0"), "range_end": b64(":") });
    let (_, deleted) = cluster.call(0, "/v3/kv/deleterange", &long_keys);
    assert_eq!(number(&deleted["deleted"]), 2000 * FULL_MB as i64, "{deleted}");
    let revision = &cluster.call(0, "/v3/kv/put", &put).1["header"]["revision"];
    assert_eq!(cluster.call(0, "/v3/kv/compaction", &json!({ "revision": revision })).0, 200);
    let read = json!({ "key": b64("key"), "serializable": true });
    wait_until("it has caught up", || {
        let response = Http::try_connect(cluster.ports()[1])
            .and_then(|mut http| http.call("/v3/kv/range", &read));
        response.is_ok_and(|(_, response)| response["header"]["revision"] == *revision)
    });
    assert!(!cluster.log(1).contains(BACKSTOP));
    assert_eq!(cgroup.oom_kills(), 0);
}

#[test]
fn a_member_whose_checkpoints_fail_accepts_only_what_it_can_start_with() {
    let Some(cgroup) = Cgroup::with_memory("failing", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let mut server = Server::start_with(|command| cgroup.add(command));
    server.put("key", "value");
    assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    let checkpoints = server.place.member().join("checkpoint");
    let moved = server.place.directory.path().join("moved");
    fs::rename(&checkpoints, &moved).expect("a directory");
    fs::write(&checkpoints, "").expect("a file in its place");
    let value = b64("v".repeat(100_000));
    let put =
        |n: usize| server.call("/v3/kv/put", &json!({ "key": b64(n.to_string()), "value": value }));
    let stored = (0..).take_while(|n| put(*n).0 == 200).count();

    server.process.kill();
    fs::remove_file(&checkpoints).expect("a file");
    fs::rename(&moved, &checkpoints).expect("a directory");
    server.restart_with(|command| cgroup.add(command));
    assert!(server.get(&(stored - 1).to_string()).is_some());
    wait_until("puts resume", || server.call("/v3/kv/put", &json!({ "key": b64("key") })).0 == 200);
    assert_eq!(cgroup.oom_kills(), 0);
}

#[test]
fn large_puts_beyond_the_share_of_their_connection_wait() {
    let Some(cgroup) = Cgroup::with_memory("waiting", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    let put = workload::put("key", &"v".repeat(1_000_000)).encode_to_vec();
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(&put).expect("memory");
    let mut compressed = Request::raw(PUT, grpc::frame(1, &gzip.finish().expect("memory")));
    compressed.headers.push(("grpc-encoding", "gzip"));
    send_100_at_a_time(server.port(), Request::new(PUT, &put));
    send_100_at_a_time(server.port(), compressed);
    assert!(!server.process.output.text().contains(BACKSTOP));
}

fn send_100_at_a_time(port: u16, put: Request<'static>) {
    let put = Arc::new(put);
    grpc::runtime().block_on(async {
        let connection = grpc::connect(port).await.expect("a connection");
        let mut calls = JoinSet::new();
        for _ in 0..100 {
            let connection = connection.clone();
            let put = Arc::clone(&put);
            calls.spawn(async move { grpc::exchange_on(connection, port, &put).await });
        }
        for reply in calls.join_all().await {
            let reply = reply.expect("a reply");
            assert_eq!(reply.code, 0, "{}", reply.text);
        }
    });
}

#[test]
fn one_connection_of_a_small_member_may_have_many_watchers() {
    const WATCHERS: usize = 20_000;
    let Some(cgroup) = Cgroup::with_memory("watchers", 256 << 20) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    let create = |n: usize| json!({ "create_request": { "key": b64(n.to_string()) } }).to_string();
    let mut http = server.http();
    let requests: String = (0..WATCHERS).map(create).collect();
    http.send("POST", "/v3/watch", requests.as_bytes()).expect("it is sent");
    assert_eq!(http.head().expect("a response").0, 200);
    let mut created = 0;
    while created < WATCHERS {
        let chunk = http.chunk().expect("connected").expect("more responses");
        let text = String::from_utf8_lossy(&chunk);
        assert!(!text.contains("cancel") && !text.contains("error"), "after {created}: {text}");
        created += text.matches('\n').count();
    }
}

#[test]
fn a_full_member_follows_its_limit_and_says_what_it_needs_to_start() {
    let Some(cgroup) = Cgroup::with_memory("raised", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let mut server = Server::start_with(|command| cgroup.add(command));
    (0..).find(|run| write(server.place.client, *run) == 0);
    let alarms = |server: &Server| server.call("/v3/maintenance/alarm", &json!({})).1;
    assert_eq!(alarms(&server)["alarms"][0]["alarm"], "NOSPACE");
    cgroup.set_memory(4 * MEMORY_BYTES);
    wait_until("the alarm clears", || alarms(&server)["alarms"].is_null());
    server.put("key", "value");

    let all = json!({ "key": b64("\0"), "range_end": b64("\0") });
    let (status, deleted) = server.call("/v3/kv/deleterange", &all);
    assert_eq!(status, 200, "too large for the first limit only: {deleted}");

    assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    server.stop();
    let small = Cgroup::with_memory("lowered", 36 << 20).expect("as before");
    let mut command = server.place.command();
    small.add(&mut command);
    let (status, text) = Process::spawn(&mut command).end();
    assert_eq!(status.code(), Some(11), "{text}");
    assert!(text.contains("the keys and their history need"), "{text}");
}

/// The leak is a file on a tmpfs, which counts towards a follower's cgroup and grows with every
/// write. No part of the member accounts for it.
#[test]
fn a_leak_in_a_follower_reaches_its_backstop_and_stops_no_writes() {
    const VALUE_BYTES: usize = 256 << 10;
    let (Some(cgroup), Ok(leak)) =
        (Cgroup::with_memory("leak", MEMORY_BYTES), tempfile::NamedTempFile::new_in("/dev/shm"))
    else {
        return common::skip("permission to create a cgroup with a memory limit, and /dev/shm");
    };
    let mut cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    let small = (leader + 1) % 3;
    cluster.members[small].process.kill();
    cluster.restart_with(small, |command| cgroup.add(command));
    cluster.wait_ready(small);
    cluster.wait_for_latest_version();

    let put = json!({ "key": b64("key"), "value": b64("v".repeat(VALUE_BYTES)) });
    let read = json!({ "key": b64("key"), "keys_only": true });
    let used = |cgroup: &Cgroup| cgroup.used_bytes() * 100 / MEMORY_BYTES;
    while !cluster.log(small).contains(BACKSTOP) {
        assert_eq!(cluster.call(leader, "/v3/kv/put", &put).0, 200);
        // Only a write that the member has applied leaks.
        let applied = Http::connect(cluster.ports()[small]).call("/v3/kv/range", &read);
        // The log line comes a moment after the backstop has closed the client.
        if applied.is_ok() && used(&cgroup) < 93 {
            let mut grow = Command::new("head");
            grow.arg(format!("--bytes={}", 2 * VALUE_BYTES)).arg("/dev/zero");
            grow.stdout(leak.as_file().try_clone().expect("a descriptor"));
            cgroup.add(&mut grow);
            assert!(grow.status().expect("it runs").success());
        }
    }
    let small_put = json!({ "key": b64("key") });
    for _ in 0..100 {
        assert_eq!(cluster.call(leader, "/v3/kv/put", &small_put).0, 200);
    }
    assert!(cluster.call(leader, "/v3/maintenance/alarm", &json!({})).1["alarms"].is_null());

    drop(leak);
    wait_until("the shortage ends", || cluster.log(small).contains("memory is no longer short"));
    cluster.wait_equal();
    assert_eq!(cgroup.oom_kills(), 0);
}

#[test]
fn a_watcher_of_more_deleted_values_than_the_memory_holds_gets_them_all() {
    let Some(cgroup) = Cgroup::with_memory("watched", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let mut server = Server::start_with(|command| cgroup.add(command));
    let value = "v".repeat(1 << 20);
    for n in 0..MEMORY_BYTES >> 20 {
        server.put_large(&format!("a/{n}"), &value);
    }
    let watch = |prev_kv: bool, fragment: bool| {
        let create = json!({
            "key": b64("a/"), "range_end": b64("a0"), "prev_kv": prev_kv, "fragment": fragment,
        });
        let stream = server.http().stream("/v3/watch", &json!({ "create_request": create }));
        let mut stream = stream.expect("a stream");
        stream.next().expect("it is created");
        stream
    };
    let greedy = [watch(true, false), watch(true, true)];
    let mut modest = watch(false, false);
    server.call("/v3/kv/deleterange", &json!({ "key": b64("a/"), "range_end": b64("a0") }));
    let encoded = b64(&value);
    for mut stream in greedy {
        let mut events = 0;
        while events < MEMORY_BYTES >> 20 {
            let response = stream.next_large();
            for event in response["result"]["events"].as_array().expect("events") {
                assert!(event["prev_kv"]["value"] == encoded);
                events += 1;
            }
        }
    }
    let response = modest.next().expect("connected").expect("a response");
    assert_eq!(response["result"]["events"].as_array().map(Vec::len), Some(128));
    server.assert_serves();
}

/// Writes have allowances only once the cluster version is the latest, shortly after the first start.
fn wait_for_allowances(server: &Server) {
    wait_until("the cluster version is the latest", || {
        let (_, status) = server.call("/v3/maintenance/status", &json!({}));
        status["coredClusterVersion"] == Release::OWN.to_string()
    });
}

#[test]
fn a_small_member_builds_no_large_response_to_a_write() {
    let Some(cgroup) = Cgroup::with_memory("rows", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    wait_for_allowances(&server);
    let value = "v".repeat(1 << 20);
    for n in 0..3 {
        server.put_large(&format!("a{n}"), &value);
    }
    let range = json!({ "request_range": { "key": b64("a"), "range_end": b64("b") } });
    let put = |key: &str| json!({ "request_put": { "key": b64(key) } });
    let txn = |operations: Value| server.call("/v3/kv/txn", &json!({ "success": operations }));
    let (_, deferred) = txn(json!([put("c"), range]));
    assert_eq!(deferred["responses"][1]["response_range"]["kvs"].as_array().map(Vec::len), Some(3));
    // The state between two writes cannot be read from the history.
    assert_ne!(txn(json!([put("a8"), range, put("a9")])).0, 200);
    assert_eq!(server.get("a8"), None);
}

/// Sends the same call on many connections concurrently, and returns the responses.
fn call_concurrently(server: &Server, count: usize, path: &str, body: &Value) -> Vec<(u16, Value)> {
    let port = server.place.client;
    let call = || Http::connect(port).call(path, body).expect("a response");
    thread::scope(|scope| {
        let calls: Vec<_> = (0..count).map(|_| scope.spawn(call)).collect();
        calls.into_iter().map(|call| call.join().expect("no panic")).collect()
    })
}

#[test]
fn small_requests_that_read_many_values_do_not_hold_them_all() {
    let Some(cgroup) = Cgroup::with_memory("held", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| {
        cgroup.add(command);
        command.args(["--cores=1", "--value-cache-bytes=0"]);
    });
    let value = "v".repeat(1 << 20);
    for n in 0..40 {
        server.put_large(&format!("a/{n}"), &value);
    }
    assert_eq!(server.call("/v3/maintenance/defragment", &json!({})).0, 200);
    let compare = json!({
        "key": b64("a/"), "range_end": b64("a0"),
        "target": "VALUE", "result": "NOT_EQUAL", "value": b64("other"),
    });
    let txn = json!({ "compare": [compare], "success": [{ "request_put": { "key": b64("b") } }] });
    for (_, response) in call_concurrently(&server, 8, "/v3/kv/txn", &txn) {
        assert_eq!(response["succeeded"], true, "{response}");
    }
    for (status, response) in call_concurrently(&server, 24, "/v3/maintenance/hashkv", &json!({})) {
        assert_eq!(status, 200, "{response}");
    }
    assert!(server.peak_memory_bytes() < MEMORY_BYTES * 3 / 4);
}

#[test]
fn the_keys_of_a_lease_are_listed_only_if_they_fit_in_memory() {
    let Some(cgroup) = Cgroup::with_memory("listed", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    assert_eq!(server.call("/v3/lease/grant", &json!({ "ID": 7, "TTL": 3600 })).0, 200);
    put_long_keys(server.place.client, 7, FULL_MB);
    let request = json!({ "ID": 7, "keys": true });
    for (_, response) in call_concurrently(&server, 4, "/v3/lease/timetolive", &request) {
        assert_eq!(response["message"], "etcdserver: response is too large");
    }
    cgroup.set_memory(8 * MEMORY_BYTES);
    wait_until("they are listed", || server.call("/v3/lease/timetolive", &request).0 == 200);
}

#[test]
fn small_requests_that_keep_large_values_wait_for_memory() {
    let Some(cgroup) = Cgroup::with_memory("kept", MEMORY_BYTES) else {
        return common::skip("permission to create a cgroup with a memory limit");
    };
    let server = Server::start_with(|command| cgroup.add(command));
    wait_for_allowances(&server);
    let value = "v".repeat(1_400_000);
    for n in 0..10 {
        server.put_large(&n.to_string(), &value);
    }
    let keep = |n: usize| json!({ "key": b64(n.to_string()), "ignore_value": true });
    let all: Vec<Value> = (0..10).map(|n| json!({ "request_put": keep(n) })).collect();
    for (status, response) in
        call_concurrently(&server, 16, "/v3/kv/txn", &json!({ "success": all }))
    {
        assert_ne!(status, 200);
        assert!(response["message"].to_string().contains("is too large"), "{response}");
    }
    let one = json!({ "success": [all[0]] });
    assert_eq!(server.call("/v3/kv/txn", &one).0, 200);
    assert_eq!(server.call("/v3/kv/put", &keep(1)).0, 200);
    // The member may defend itself against these by closing their connections.
    let port = server.place.client;
    thread::scope(|scope| {
        for _ in 0..48 {
            scope.spawn(|| Http::connect(port).call("/v3/kv/put", &keep(1)).is_ok());
        }
    });
    assert_eq!(cgroup.oom_kills(), 0);
}
