//! What clients of a standby see around its takeover, and what the rehearsal finds before it.

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use cored_proto::etcdserverpb as pb;
use prost::Message as _;
use serde_json::{Value, json};

use crate::common::auth::{PASSWORD, enable_for_tenants, token_of};
use crate::common::cluster::Cluster;
use crate::common::http::{b64, number};
use crate::common::wait::{wait_for, wait_until};
use crate::common::{Http, Server, ctl, grpc};
use crate::follow::{etcd, start_standby, status_at};
use crate::standby_faults::{Stop, TAKE_OVER, metric, raises_fence, standby, take_over, tap};

fn follow(port: u16, words: &[&str]) -> Result<String, String> {
    ctl::run(&[port], &[&["follow"], words].concat())
}

/// Runs a takeover, and calls `meanwhile` just before its fence reaches the source. Returns the standby,
/// and what `meanwhile` has returned.
fn with_takeover_in_progress<T>(
    source: &Server,
    prepare: impl FnOnce(&Server),
    meanwhile: impl FnOnce(&Server) -> T,
) -> (Server, T) {
    let (link, is_held) = tap(source.port(), Stop::Before, raises_fence);
    let standby = standby(&[link], &[]);
    wait_until("it is ready", || take_over(&standby, &["--dry-run"]).is_ok());
    prepare(&standby);
    let port = standby.port();
    let takeover = thread::spawn(move || ctl::run(&[port], &TAKE_OVER));
    wait_until("the fence is on its way", || is_held.load(SeqCst));
    let result = meanwhile(&standby);
    is_held.store(false, SeqCst);
    takeover.join().expect("no panic").expect("the first attempt succeeds");
    (standby, result)
}

#[test]
fn a_change_of_the_users_waits_for_a_takeover_and_is_then_made_in_the_new_cluster() {
    let source = Server::start();
    ctl::run(&[source.port()], &["user", "add", "ann:pw"]).expect("added");
    let delete = |standby: &Server| {
        let mut administrator = standby.http();
        administrator.send("POST", "/v3/auth/user/delete", br#"{"name":"ann"}"#).expect("sent");
        // Reads are not held back. This one also shows that the member has received the deletion.
        assert_eq!(standby.get("key"), None);
        administrator
    };
    let (standby, mut administrator) = with_takeover_in_progress(&source, |_| (), delete);
    assert_eq!(administrator.response().expect("a response").status, 200);
    let users = |server: &Server| ctl::run(&[server.port()], &["user", "list"]).expect("a list");
    assert_eq!((&*users(&standby), &*users(&source)), ("", "ann\n"));
}

#[test]
fn the_leases_are_read_before_the_fence() {
    const LEASES: i64 = 500;
    let source = Server::start();
    let grant = |id: i64, ttl_s: i64| {
        assert_eq!(source.call("/v3/lease/grant", &json!({ "ID": id, "TTL": ttl_s })).0, 200);
    };
    (1..=LEASES).for_each(|id| grant(id, 1000));
    let grant_again = |_: &Server| {
        for id in (1..=LEASES).step_by(50) {
            source.call("/v3/lease/revoke", &json!({ "ID": id }));
            grant(id, 2000);
        }
    };
    let series = r#"grpc_server_started_total{grpc_method="LeaseTimeToLive",grpc_service="etcdserverpb.Lease",grpc_type="unary"}"#;
    let before_fence = |_: &Server| {
        grant(LEASES + 1, 2000);
        metric(&source, series)
    };
    let (standby, lookups) = with_takeover_in_progress(&source, grant_again, before_fence);
    assert!(metric(&source, series) - lookups <= 65.0, "one round, and the new lease");
    for id in (1..=LEASES + 1).step_by(50) {
        assert_eq!(crate::archive::ttl(&standby, id), 2000, "lease {id}");
    }
}

#[test]
fn only_an_administrator_who_asks_for_it_gets_a_token_while_the_source_is_down() {
    let mut source = Server::start();
    for words in ["user add root:pw", "user grant-role root root", "auth enable"] {
        ctl::run(&[source.port()], &Vec::from_iter(words.split(' '))).expect(words);
    }
    let standby = standby(&[source.port()], &["--follow-user=root:pw"]);
    source.process.kill();
    let login = json!({ "name": "root", "password": "pw" });
    let (status, response) = standby.call("/v3/auth/authenticate", &login);
    assert_eq!(status, 503, "{response}");
    wait_until("the administrator sees why", || {
        follow(standby.port(), &["status", "--user=root:pw"])
            .is_err_and(|it| it.contains("stalled"))
    });
}

/// etcd's Go client would end its watchers after `invalid auth token`.
#[test]
fn a_watch_with_a_token_from_just_before_the_takeover_can_be_retried() {
    let source = Server::start_with(|it| _ = it.arg("--bcrypt-cost=4"));
    enable_for_tenants(source.port());
    let standby = standby(&[source.port()], &[&format!("--follow-user=root:{PASSWORD}")]);
    let token = token_of(standby.port(), "a");
    let root = format!("--user=root:{PASSWORD}");
    wait_until("it takes over", || take_over(&standby, &[&root]).is_ok());
    let mut watch = grpc::Request::new("/etcdserverpb.Watch/Watch", &[]);
    watch.headers.push(("token", &token));
    assert_eq!(grpc::call(standby.port(), &watch).text, "etcdserver: server stopped");
}

#[test]
fn an_endpoint_shows_its_own_cluster_id_before_and_after_the_takeover() {
    let source = Server::start();
    // The header of a large response is its last field.
    source.put_large("large", &"x".repeat(100_000));
    let standby = standby(&[source.port()], &[]);
    let identity = |header: &Value| json!([header["cluster_id"], header["member_id"]]);
    let own = identity(&standby.call("/v3/maintenance/status", &json!({})).1["header"]);
    let check = || {
        for (path, key) in [("put", "a"), ("range", "a"), ("range", "large"), ("deleterange", "a")]
        {
            let (_, response) =
                standby.call(&format!("/v3/kv/{path}"), &json!({ "key": b64(key) }));
            assert_eq!(identity(&response["header"]), own, "{path} {key}");
            assert!(number(&response["header"]["revision"]) > 2);
        }
        let create = json!({ "create_request": { "key": b64("large"), "start_revision": 1 } });
        let mut watch = standby.http().stream("/v3/watch", &create).expect("a stream");
        for _ in 0..2 {
            let message = watch.next().expect("a message").expect("not the end");
            assert_eq!(identity(&message["result"]["header"]), own);
        }
        let range = pb::RangeRequest { key: "large".into(), ..<_>::default() };
        let request = grpc::Request::new("/etcdserverpb.KV/RangeStream", &range.encode_to_vec());
        let last = grpc::call(standby.port(), &request).messages.pop().expect("a part");
        let streamed = pb::RangeStreamResponse::decode(last).expect("a response");
        let header = streamed.range_response.and_then(|it| it.header).expect("a header");
        assert_eq!(own[0], header.cluster_id.to_string());
    };
    check();
    wait_until("it takes over", || take_over(&standby, &[]).is_ok());
    check();
}

/// Restarts a member of a standby with another value of `--follow`.
fn restart_following(cluster: &mut Cluster, at: usize, source: &str) {
    cluster.members[at].process.kill();
    cluster.restart_with(at, |command| _ = command.arg(format!("--follow={source}")));
}

#[test]
fn a_member_needs_a_source_until_its_cluster_has_taken_over() {
    let source = Server::start();
    let mut cluster = start_standby(&source, 3, &[]);
    let ports = cluster.ports();
    let dry_run = || ctl::run(&ports, &["follow", "take-over", "--dry-run"]);
    wait_until("it is ready", || dry_run().is_ok_and(|it| it.contains("pause     about ")));
    let member = (cluster.leader(&[0, 1, 2]) + 1) % 3;

    restart_following(&mut cluster, member, "http://127.0.0.1:1");
    // The first endpoint is asked before the others, and that must not hide its problem.
    for first in 0..3 {
        let mut ports = ports.clone();
        ports.rotate_left(first);
        wait_until("the rehearsal names the member that cannot reach the source", || {
            ctl::run(&ports, &["follow", "take-over", "--dry-run"])
                .is_err_and(|it| it.contains("blocked   member ") && it.contains("127.0.0.1:1 "))
        });
    }
    restart_following(&mut cluster, member, "");
    let (status, log) = cluster.members[member].process.end();
    assert!(status.code() == Some(1) && log.contains("Start this member with --follow"), "{log}");
    wait_until("it is missed", || dry_run().is_err_and(|it| it.contains("cannot be checked")));

    // Its own data still says that the cluster is a standby.
    wait_until("it takes over", || ctl::run(&ports, &["follow", "take-over"]).is_ok());
    cluster.restart_with(member, |command| _ = command.arg("--follow="));
    wait_until("it serves", || {
        Http::try_connect(ports[member]).is_ok_and(|mut it| matches!(it.put("a", "b"), Ok(Ok(_))))
    });
}

/// The others could take over, and this member's watchers would then wait at a fenced source forever.
#[test]
fn a_member_without_a_leader_ends_the_proxied_calls_that_require_one() {
    let source = Server::start();
    let flag = format!("--follow=http://127.0.0.1:{}", source.port());
    let mut cluster = Cluster::start_many(3, |_| vec![flag.clone(), "--cores=1".into()]);
    let port = cluster.ports()[0];
    let requiring_leader = |path: &str, body: Value| {
        let mut http = Http::connect(port);
        let body = body.to_string();
        let head = format!("POST {path} HTTP/1.1\r\nHost: h\r\nGrpc-Metadata-Hasleader: true");
        let request = format!("{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        http.stream.get_mut().write_all(request.as_bytes()).expect("sent");
        http
    };
    let next = |watch: &mut Http| String::from_utf8(watch.chunk().ok()??).ok();
    let create = json!({ "create_request": { "key": b64("key") } });
    let mut watch = wait_for("the watch is created", || {
        let mut watch = requiring_leader("/v3/watch", create.clone());
        let is_created = watch.head().ok()?.0 == 200 && next(&mut watch)?.contains("created");
        is_created.then_some(watch)
    });
    (1..3).for_each(|at| cluster.members[at].process.kill());
    wait_until("it ends", || next(&mut watch).expect("a chunk").contains("no leader"));
    let put = requiring_leader("/v3/kv/put", json!({ "key": b64("key") })).response();
    assert!(put.expect("a response").text().contains("no leader"));
    assert_eq!(source.get("key"), None);
}

fn only_writes_that_bypass_the_standby_block_a_takeover(source: &Server) {
    let cluster = start_standby(source, 3, &[]);
    let ports = cluster.ports();
    let status = || follow(ports[0], &["status"]).unwrap_or_else(|text| text);
    wait_until("all members have reached the source", || {
        ports.iter().all(|port| status_at(*port).is_some_and(|it| it.source_revision.is_some()))
            && status().contains("ready   ")
    });

    let call = |at: usize, path: &str, body: Value| {
        let (status, response) = cluster.call(at, &format!("/v3/{path}"), &body);
        assert_eq!(status, 200, "{response}");
    };
    for at in 0..3 {
        let key = b64(format!("/moved/{at}"));
        call(at, "kv/put", json!({ "key": key }));
        call(at, "kv/txn", json!({ "success": [{ "request_put": { "key": key } }] }));
        call(at, "kv/deleterange", json!({ "key": key }));
    }
    call(0, "kv/put", json!({ "key": b64("/jobs/old") }));
    call(0, "lease/grant", json!({ "ID": 7, "TTL": 1000 }));
    call(1, "lock/lock", json!({ "name": b64("/lock"), "lease": 7 }));
    // This looks like an expiry.
    source.call("/v3/lease/revoke", &json!({ "ID": 7 }));
    let text = status();
    assert!(text.contains("ready   ") && !text.contains("direct"), "{text}");

    // A proxied call that changes nothing has the revision of the direct write before it.
    source.call("/v3/kv/deleterange", &json!({ "key": b64("/jobs/old") }));
    call(2, "kv/deleterange", json!({ "key": b64("none") }));
    let text = status();
    assert!(text.contains("1 write in") && text.contains(" /jobs/ (1)"), "{text}");
    assert!(!text.contains("ready   "), "{text}");

    // So does a key that looks like a lock's, and one that can no longer be read.
    source.call("/v3/lease/grant", &json!({ "ID": 8, "TTL": 1000 }));
    source.call("/v3/kv/put", &json!({ "key": b64("/election/8"), "lease": 8 }));
    assert!(status().contains(" /election/ (1)"), "{}", status());
    let revision = Http::connect(ports[0]).put("a", "b").expect("a response").expect("proxied");
    call(0, "kv/compaction", json!({ "revision": revision }));
    wait_until("it is unknown", || status().contains("<compacted>"));

    let stops = AtomicBool::new(false);
    let port = source.port();
    let texts = thread::scope(|scope| {
        scope.spawn(|| {
            wait_until("the test stops the client", || {
                let _ = Http::connect(port).put("/service/db/leader", "x");
                stops.load(SeqCst)
            });
        });
        let texts = [&["--dry-run"][..], &[], &["--allow-direct-writes"]]
            .map(|flags| follow(ports[0], &[&["take-over"], flags].concat()));
        stops.store(true, SeqCst);
        texts
    });
    let [rehearsal, without_flag, with_flag] = texts;
    for text in [rehearsal, without_flag].map(|it| it.expect_err("a client has not moved")) {
        assert!(text.contains("/service/db/") && text.contains("--allow-direct-writes"), "{text}");
    }
    with_flag.expect("the operator knows of it");
}

#[test]
fn only_writes_that_bypass_the_standby_of_a_cored_block_a_takeover() {
    only_writes_that_bypass_the_standby_block_a_takeover(&Server::start());
}

#[test]
#[ignore = "needs an etcd"]
fn only_writes_that_bypass_the_standby_of_an_etcd_block_a_takeover() {
    only_writes_that_bypass_the_standby_block_a_takeover(&etcd());
}

#[test]
#[ignore = "waits for 15 s"]
fn a_takeover_waits_until_the_last_direct_write_has_aged() {
    let source = Server::start();
    let standby = standby(&[source.port()], &[]);
    wait_until("it is ready", || follow(standby.port(), &["status"]).is_ok());
    wait_until("it is noticed", || {
        source.put("key", "x");
        follow(standby.port(), &["status"]).is_ok_and(|it| it.contains("direct"))
    });
    follow(standby.port(), &["take-over"]).expect("the client has stopped");
}
