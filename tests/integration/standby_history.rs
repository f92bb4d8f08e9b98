//! A standby whose source does not continue its history, and the leases and limits that it inherits.

use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;

use cored_proto::etcdserverpb as pb;
use prost::Message as _;
use serde_json::{Value, json};

use crate::common::http::{b64, number};
use crate::common::relay::Relay;
use crate::common::wait::{wait_for, wait_until};
use crate::common::{Http, Server, ServerSetup, ctl};
use crate::follow::{start_standby, status_at};
use crate::standby_faults::{Stop, metric, standby, take_over, tap};

fn status(port: u16) -> Result<String, String> {
    ctl::run(&[port], &["follow", "status"])
}

fn root(port: u16, words: &str) -> Result<String, String> {
    let words = words.split(' ').chain(["--user=root:pw"]);
    ctl::output(ctl::without_timeouts().arg(format!("--endpoints=127.0.0.1:{port}")).args(words))
}

fn wait_for_revision(port: u16, revision: i64) {
    let line = format!("revision  {revision}, 0 behind");
    wait_until("it has caught up", || status(port).is_ok_and(|it| it.contains(&line)));
}

/// Follows "If the source is lost" in `docs/migration.md`.
fn restored_copy(port: u16) -> Server {
    let place = ServerSetup::new();
    let backup = place.directory.path().join("backup");
    let mut save = ctl::command(&[port], &["snapshot", "save"]);
    save.arg(&backup);
    wait_until("it names the flag", || {
        ctl::output(&mut save).is_err_and(|error| error.contains("--allow-stale"))
    });
    save.arg("--allow-stale");
    wait_until("it is saved", || ctl::output(&mut save).is_ok());
    ctl::output(crate::staging::restore(&backup, &place).arg("--keep-revision")).expect("restored");
    Server::start_in(place, |_| ())
}

fn assert_diverged(port: u16) {
    wait_until("it has diverged", || {
        status(port).is_err_and(|it| it.contains("state     diverged"))
    });
    let page = |path| Http::connect(port).request("GET", path, b"").expect("a response").text();
    wait_until("it is not ready", || page("/readyz").contains("standby failed: diverged"));
    wait_until("the metrics say so", || page("/metrics").contains("state=\"diverged\"} 1"));
    ctl::wait_for_report(&[port], &["state is diverged"]);
}

/// The source keeps its cluster ID, and has the same revision and last change as before.
#[test]
fn a_source_with_another_history_is_never_followed() {
    let mut source = Server::start();
    let (data, earlier) = (source.place.data(), source.place.directory.path().join("earlier"));
    source.stop();
    assert!(Command::new("cp").arg("-a").args([&data, &earlier]).status().expect("cp").success());
    source.restart();
    let mut standby = start_standby(&source, 3, &[]);
    let ports = standby.ports();
    source.put("key", "undone");
    let last = source.put("heartbeat", "x");
    ports.iter().for_each(|port| wait_for_revision(*port, last));

    standby.members.iter_mut().for_each(|member| member.process.kill());
    source.stop();
    std::fs::remove_dir_all(&data).expect("removed");
    std::fs::rename(&earlier, &data).expect("moved");
    source.restart();
    source.put("key", "new");
    assert_eq!(source.put("heartbeat", "x"), last);
    source.put("later", "x");
    (0..3).for_each(|at| standby.restart(at));
    (0..3).for_each(|at| standby.wait_ready(at));
    ports.iter().for_each(|port| assert_diverged(*port));
    ctl::run(&ports, &["follow", "take-over"]).expect_err("it has other data");
    let copy = restored_copy(ports[0]);
    assert_eq!((copy.get("key").as_deref(), copy.get("later")), (Some("undone"), None));
}

#[test]
fn an_unverified_source_compacts_nothing() {
    let mut source = Server::start();
    let earlier = source.place.directory.path().join("earlier");
    source.stop();
    let copied = Command::new("cp").arg("-a").arg(source.place.data()).arg(&earlier).status();
    assert!(copied.expect("cp runs").success());
    source.restart();
    let standby = standby_that_misses(&mut source, |source| {
        source.stop();
        std::fs::remove_dir_all(source.place.data()).expect("removed");
        std::fs::rename(&earlier, source.place.data()).expect("moved");
        source.restart();
        (0..5).for_each(|_| _ = source.put("another key", "x"));
        assert_eq!(source.call("/v3/kv/compaction", &json!({ "revision": 3 })).0, 200);
    });
    assert_diverged(standby.port());
    let first = json!({ "key": b64("first"), "revision": 2 });
    let (status, response) = restored_copy(standby.port()).call("/v3/kv/range", &first);
    assert_eq!(status, 200, "{response}");
}

#[test]
fn a_standby_follows_a_source_that_has_compacted_while_it_was_down() {
    let mut source = Server::start();
    let standby = standby_that_misses(&mut source, |source| {
        assert_eq!(source.call("/v3/kv/compaction", &json!({ "revision": 3 })).0, 200);
    });
    wait_for_revision(standby.port(), source.put("key", "x"));
    wait_until("it takes over", || take_over(&standby, &[]).is_ok());
}

#[test]
fn a_standby_is_defragmented_itself_and_is_downgraded_only_after_its_takeover() {
    let source = Server::start();
    let standby = standby(&[source.port()], &[]);
    wait_for_revision(standby.port(), source.put("key", "x"));

    let from = standby.process.output.text().len();
    ctl::run(&[standby.port()], &["defrag"]).expect("it is defragmented");
    assert!(standby.process.output.wait_for("created a checkpoint", from));

    let downgrade = || ctl::run(&[standby.port()], &["downgrade", "enable", "0.8"]);
    let text = downgrade().expect_err("it still follows");
    assert!(text.contains("before it has taken over"), "{text}");
    wait_until("it takes over", || take_over(&standby, &[]).is_ok());
    downgrade().expect("it is enabled");
}

/// A source that has lost its directory keeps its cluster ID, unless it gets another token.
#[test]
fn a_standby_diverges_if_its_source_is_replaced_even_if_that_has_compacted_past_it() {
    for token in ["other", "etcd-cluster"] {
        let mut source = Server::start();
        let mut standby = standby(&[source.port()], &[]);
        wait_for_revision(standby.port(), source.put("key", "x"));
        standby.process.kill();
        source.stop();
        std::fs::remove_dir_all(source.place.data()).expect("removed");
        source.restart_with(|command| _ = command.arg(format!("--initial-cluster-token={token}")));
        let last = (0..3).map(|_| source.put("another key", "x")).max();
        assert_eq!(source.call("/v3/kv/compaction", &json!({ "revision": last })).0, 200);
        let follow = format!("--follow=http://127.0.0.1:{}", source.port());
        standby.restart_with(|command| _ = command.arg(&follow));
        assert_diverged(standby.port());
        // It needs neither its memory nor its source to know.
        source.process.kill();
        standby.process.kill();
        standby.restart_with(|command| _ = command.arg(&follow));
        assert_eq!(metric(&standby, "cored_standby_state{state=\"diverged\"}"), 1.0);
    }
}

/// Starts a standby of `source` with three keys, and stops it while `change` runs.
fn standby_that_misses(source: &mut Server, change: impl FnOnce(&mut Server)) -> Server {
    let mut standby = standby(&[source.port()], &[]);
    let last = ["first", "second", "third"].map(|key| source.put(key, "x"))[2];
    wait_for_revision(standby.port(), last);
    standby.process.kill();
    change(source);
    let follow = format!("--follow=http://127.0.0.1:{}", source.port());
    standby.restart_with(|command| _ = command.arg(&follow));
    standby
}

fn compact_past_the_standby(source: &Server) {
    let last = (0..5).map(|_| source.put("busy", "x")).max();
    assert_eq!(source.call("/v3/kv/compaction", &json!({ "revision": last })).0, 200);
}

fn wipe(source: &mut Server) {
    source.stop();
    std::fs::remove_dir_all(source.place.data()).expect("removed");
    source.restart_with(|_| ());
}

#[test]
fn a_copy_of_the_source_with_the_same_keys_and_earlier_users_is_not_followed() {
    let mut source = Server::start();
    let earlier = source.place.directory.path().join("earlier");
    source.stop();
    let copied = Command::new("cp").arg("-a").arg(source.place.data()).arg(&earlier).status();
    assert!(copied.expect("cp runs").success());
    source.restart();
    ctl::run(&[source.port()], &["user", "add", "root:pw"]).expect("added");
    let standby = standby(&[source.port()], &[]);
    source.stop();
    std::fs::remove_dir_all(source.place.data()).expect("removed");
    std::fs::rename(&earlier, source.place.data()).expect("moved");
    source.restart();
    assert_diverged(standby.port());
}

#[test]
fn a_standby_that_is_outrun_says_so_and_keeps_its_data() {
    let mut source = Server::start();
    let standby = standby_that_misses(&mut source, |source| compact_past_the_standby(source));
    assert_diverged(standby.port());
    let text = status(standby.port()).expect_err("it has diverged");
    assert!(text.contains("compacted") && text.contains("start a new migration"), "{text}");
    assert_eq!(restored_copy(standby.port()).get("third").as_deref(), Some("x"));
}

/// All three have the same cluster ID, and the same keys.
#[test]
#[ignore = "needs an etcd"]
fn neither_a_standby_itself_nor_another_cored_is_taken_for_its_etcd() {
    let flags = [
        "--initial-advertise-peer-urls=http://127.0.0.1:1",
        "--initial-cluster=under-test=http://127.0.0.1:1",
    ];
    let start = |binary| {
        let place = ServerSetup { binary, ..ServerSetup::new() };
        Server::start_in(place, |command| _ = command.args(flags))
    };
    let source = start(crate::common::etcd());
    let other = start(crate::common::binary());
    for is_own_source in [false, true] {
        let address = Relay::to(source.port());
        let standby = standby(&[address.port], &flags);
        wait_for_revision(standby.port(), 1);
        address.point_to(&[if is_own_source { standby.port() } else { other.port() }]);
        address.close_connections();
        assert_diverged(standby.port());
        assert!(standby.http().put("key", "x").expect("a response").is_err());
        assert_eq!(other.get("key"), None);
    }
}

#[test]
#[ignore = "needs an etcd"]
fn a_token_of_an_etcd_with_the_same_key_makes_its_client_log_in_again() {
    let place = ServerSetup { binary: crate::common::etcd(), ..ServerSetup::new() };
    let key = place.directory.path().join("key");
    std::fs::write(&key, "many letters").expect("written");
    let jwt = format!("--auth-token=jwt,sign-method=HS256,ttl=1h,priv-key={}", key.display());
    let source = Server::start_in(place, |command| _ = command.arg(&jwt));
    for words in ["user add root:pw", "user grant-role root root", "auth enable"] {
        root(source.port(), words).expect(words);
    }
    let login = json!({ "name": "root", "password": "pw" });
    let standby = standby(&[source.port()], &[&jwt, "--follow-user=root:pw"]);
    // The standby adopts it, because it knows the password.
    let token = standby.call("/v3/auth/authenticate", &login).1["token"].clone();
    let token = format!("--auth-jwt-token={}", token.as_str().expect("a token"));
    let get = || ctl::run(&[standby.port()], &["get", "key", &token]);
    get().expect("it is proxied");
    wait_until("it takes over", || {
        root(standby.port(), "follow take-over --allow-direct-writes").is_ok()
    });
    let text = get().expect_err("it is not bound to this cluster");
    assert!(text.contains("etcdserver: invalid auth token"), "{text}");
    root(standby.port(), "get key").expect("a new login works");
}

#[test]
fn whoever_has_replaced_the_source_cannot_administer_the_standby() {
    let enable_auth = |server: &Server, password: &str| {
        let add = format!("user add root:{password}");
        for words in [&add, "user grant-role root root", "auth enable"] {
            ctl::run(&[server.port()], &Vec::from_iter(words.split(' '))).expect(words);
        }
    };
    let mut source = Server::start();
    enable_auth(&source, "pw");
    let standby = standby(&[source.port()], &["--follow-user=root:pw"]);
    wait_until("it follows", || root(standby.port(), "follow status").is_ok());
    wipe(&mut source);
    enable_auth(&source, "mine");
    let login = json!({ "name": "root", "password": "mine" });
    let token = source.call("/v3/auth/authenticate", &login).1["token"].clone();
    let token = format!("--auth-jwt-token={}", token.as_str().expect("a token"));
    wait_until("its own administrator sees why", || {
        root(standby.port(), "follow status").is_err_and(|it| it.contains("state     diverged"))
    });
    for credentials in [&token, "--user=root:mine"] {
        for words in ["follow status", "follow take-over", "member list", "limit list"] {
            let words: Vec<_> = words.split(' ').chain([credentials]).collect();
            let text = ctl::run(&[standby.port()], &words).expect_err("it is denied");
            assert!(text.contains("auth") && !text.contains("diverged"), "{text}");
        }
    }
}

fn lease(server: &Server, call: &str, body: Value) -> Value {
    server.call(&format!("/v3/lease/{call}"), &body).1
}

#[test]
fn a_fenced_cored_renews_no_lease_and_its_successor_has_its_last_ttls_and_limits() {
    let source = Server::start();
    lease(&source, "grant", json!({ "ID": 1, "TTL": 1000 }));
    let standby = standby(&[source.port()], &["--follow-user=root:pw"]);
    wait_for_revision(standby.port(), source.put("key", "x"));
    lease(&source, "revoke", json!({ "ID": 1 }));
    lease(&source, "grant", json!({ "ID": 1, "TTL": 2000 }));
    for words in [
        "user add root:pw",
        "user grant-role root root",
        "auth enable",
        "limit set --prefix a/ --keys 7",
    ] {
        root(source.port(), words).expect(words);
    }
    wait_until("the limit is copied", || {
        root(standby.port(), "limit list").is_ok_and(|it| it.contains("a/"))
    });
    root(standby.port(), "limit set --prefix b/ --keys 8").expect("the source knows the token");
    root(standby.port(), "user add fresh --no-password").expect("it is proxied");
    root(standby.port(), "limit set --of-user fresh --watchers 3").expect("the source knows it");
    root(source.port(), "auth disable").expect("disabled");
    wait_until("it takes over", || {
        root(standby.port(), "follow take-over --allow-direct-writes").is_ok()
    });

    let limits = ctl::run(&[standby.port()], &["limit", "list"]).expect("the limits");
    assert!(["a/", "b/", "fresh"].iter().all(|it| limits.contains(it)), "{limits}");
    assert_eq!(number(&lease(&standby, "timetolive", json!({ "ID": 1 }))["grantedTTL"]), 2000);
    let renewal = lease(&source, "keepalive", json!({ "ID": 1 })).to_string();
    assert!(renewal.contains("is fenced"), "{renewal}");
    for path in ["/health", "/readyz", "/metrics"] {
        let page = || source.http().request("GET", path, b"").expect("a response").text();
        wait_until(path, || {
            page().to_lowercase().contains("fenced") && !page().contains("CORRUPT")
        });
    }
    let alarms = ctl::run(&[source.port()], &["alarm", "list"]).expect("a list");
    assert!(alarms.contains("FENCED") && !alarms.contains("CORRUPT"), "{alarms}");
    ctl::run(&[source.port()], &["alarm", "disarm"]).expect("the fence is lifted");
    source.put("key", "y");
}

#[test]
fn an_endpoint_of_another_cluster_is_never_used() {
    let (mut source, other) = (Server::start(), Server::start());
    let mut standby = standby(&[source.port()], &[]);
    wait_for_revision(standby.port(), source.put("key", "x"));
    source.process.kill();
    standby.process.kill();
    let follow =
        format!("--follow=http://127.0.0.1:{},http://127.0.0.1:{}", other.port(), source.port());
    standby.restart_with(|command| _ = command.arg(&follow));
    wait_until("it says why", || {
        status(standby.port()).is_err_and(|it| it.contains("belongs to another cluster"))
    });
    assert!(standby.http().put("key", "y").expect("a response").is_err());
    assert_eq!(other.get("key"), None);
    source.restart();
    wait_for_revision(standby.port(), source.put("key", "z"));
}

/// The network fails between a revision and the response with the TTL of its lease.
#[test]
fn what_was_received_from_a_lost_source_is_in_the_backup() {
    const LEASE: i64 = 0x1122_3344_5566;
    let source = Server::start();
    let asks_for_ttl = |bytes: &[u8]| {
        let request = pb::LeaseTimeToLiveRequest { id: LEASE, keys: false }.encode_to_vec();
        bytes.windows(request.len()).any(|it| it == request)
    };
    let put = json!({ "key": b64("leased"), "value": b64("x"), "lease": LEASE.to_string() });
    // A poll can find the lease before the key exists, which then is not received.
    let (standby, is_down, last) = wait_for("the lookup follows the revision", || {
        let (relay, is_down) = tap(source.port(), Stop::After, asks_for_ttl);
        let standby = standby(&[relay], &[]);
        wait_for_revision(standby.port(), source.put("key", "x"));
        lease(&source, "grant", json!({ "ID": LEASE.to_string(), "TTL": 1000 }));
        let last = number(&source.call("/v3/kv/put", &put).1["header"]["revision"]);
        wait_until("it is stalled", || {
            status(standby.port()).is_err_and(|it| it.contains("stalled"))
        });
        if status_at(standby.port()).is_some_and(|it| it.revision == last) {
            return Some((standby, is_down, last));
        }
        lease(&source, "revoke", json!({ "ID": LEASE.to_string() }));
        None
    });
    let stale = standby.place.directory.path().join("stale");
    let error = crate::staging::save(standby.port(), &stale).expect_err("its source is down");
    assert!(error.contains("--allow-stale"), "{error}");
    let read = json!({ "key": b64("leased"), "revision": last });
    let (_, response) = restored_copy(standby.port()).call("/v3/kv/range", &read);
    assert_eq!(number(&response["kvs"][0]["lease"]), LEASE, "{response}");

    // If the source returns, so does the TTL.
    is_down.store(false, SeqCst);
    wait_until("it takes over", || take_over(&standby, &[]).is_ok());
    let times = lease(&standby, "timetolive", json!({ "ID": LEASE.to_string() }));
    assert_eq!(number(&times["grantedTTL"]), 1000);
}
