//! A standby whose source does not continue its history, and the leases and limits that it inherits.

use std::process::Command;

use serde_json::{Value, json};

use crate::common::http::{b64, number};
use crate::common::wait::{Period, pace, wait_until};
use crate::common::{self, Http, Server, ctl};
use crate::follow::{etcd, start_standby};
use crate::standby_faults::{metric, standby, take_over};
use std::time::Duration;

const REPLACED: &str = "kept the old data";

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

fn local_value(port: u16, key: &str) -> Value {
    let range = json!({ "key": b64(key), "serializable": true });
    Http::connect(port).call("/v3/kv/range", &range).expect("a response").1["kvs"][0]["value"]
        .clone()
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
fn a_source_with_another_history_is_never_followed_until_the_standby_is_seeded_again() {
    let mut source = Server::start();
    let (data, earlier) = (source.place.data(), source.place.directory.path().join("earlier"));
    source.stop();
    assert!(Command::new("cp").arg("-a").args([&data, &earlier]).status().expect("cp").success());
    source.restart();
    let mut standby = start_standby(&source, 3, &["--follow-reads=local"]);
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
    let last = source.put("later", "x");
    (0..3).for_each(|at| standby.restart(at));
    (0..3).for_each(|at| standby.wait_ready(at));
    ports.iter().for_each(|port| assert_diverged(*port));
    assert_eq!(local_value(ports[0], "later"), Value::Null);
    ctl::run(&ports, &["follow", "take-over"]).expect_err("it has other data");

    let text = ctl::run(&ports[1..2], &["follow", "reseed"]).expect_err("it asks");
    assert!(
        text.contains("next      coredctl follow reseed") && text.contains("nothing was changed")
    );
    let logs: Vec<_> = standby.members.iter().map(|it| it.process.output.text().len()).collect();
    ctl::run(&ports[1..2], &["follow", "reseed", "--yes"]).expect("all members restart");
    for (member, from) in standby.members.iter().zip(logs) {
        assert!(
            member.process.output.wait_for(common::READY, from),
            "{}",
            member.process.output.text()
        );
    }
    ports.iter().for_each(|port| wait_for_revision(*port, last));
    standby.members[0].process.kill();
    standby.restart(0);
    standby.wait_ready(0);
    wait_until("it takes over", || ctl::run(&ports[..1], &["follow", "take-over"]).is_ok());
    assert_eq!(local_value(ports[0], "key"), b64("new"));
}

#[test]
fn defrag_and_downgrade_concern_the_standby_and_not_its_source() {
    let source = Server::start();
    let standby = standby(&[source.port()], &[]);
    let status_of = |server: &Server| server.call("/v3/maintenance/status", &json!({})).1;
    wait_for_revision(standby.port(), source.put("key", "x"));

    let from = standby.process.output.text().len();
    ctl::run(&[standby.port()], &["defrag"]).expect("it is defragmented");
    assert!(standby.process.output.wait_for("created a checkpoint", from));

    wait_until("it has the latest version", || status_of(&standby)["coredClusterVersion"] == "0.6");
    ctl::run(&[standby.port()], &["downgrade", "enable", "0.5"]).expect("it is enabled");
    assert_eq!(status_of(&standby)["downgradeInfo"]["enabled"], true);
    assert_ne!(status_of(&source)["downgradeInfo"]["enabled"], true);
    wait_for_revision(standby.port(), source.put("key", "y"));
}

#[test]
fn a_reseeding_needs_the_first_member_but_no_other() {
    let source = Server::start();
    let mut standby = start_standby(&source, 3, &[]);
    let ports = standby.ports();
    let wait_for_rejection = |port, why: &str| {
        wait_until(why, || {
            ctl::run(&[port], &["follow", "reseed"]).expect_err("it would ask").contains(why)
        });
    };
    wait_for_rejection(ports[1], "nothing was changed");
    standby.members[0].process.kill();
    wait_for_rejection(ports[1], "must copy the source for the others");
    standby.restart(0);
    standby.wait_ready(0);

    // A member that was down follows by itself.
    wait_until("it has the latest version", || standby.status(0)["coredClusterVersion"] == "0.6");
    let old = standby.status(2)["header"]["cluster_id"].clone();
    standby.members[2].process.kill();
    let from = standby.members[1].process.output.text().len();
    wait_until("it is accepted", || ctl::run(&ports[..2], &["follow", "reseed", "--yes"]).is_ok());
    assert!(standby.members[1].process.output.wait_for(REPLACED, from));
    standby.restart(2);
    assert!(standby.members[2].process.output.wait_for(REPLACED, 0));
    wait_for_revision(ports[2], source.put("key", "x"));
    assert_ne!(standby.status(2)["header"]["cluster_id"], old);
    let name =
        std::fs::read_to_string(format!("/proc/{}/comm", standby.members[2].process.child.id()));
    assert_eq!(name.expect("it runs"), "cored\n", "a restart keeps the name");
}

#[test]
fn a_standby_that_may_not_copy_its_source_is_not_reseeded() {
    let source = Server::start();
    let standby = standby(&[source.port()], &["--follow-user=reader:pw"]);
    for words in [
        "user add root:pw",
        "user grant-role root root",
        "user add reader:pw",
        "role add all",
        "role grant-permission all read --prefix=true ",
        "user grant-role reader all",
        "auth enable",
    ] {
        root(source.port(), words).expect(words);
    }
    wait_until("it says why", || {
        let text = root(standby.port(), "follow reseed --yes").expect_err("it is rejected");
        text.contains("needs the root role")
    });
}

#[test]
fn a_standby_copies_a_source_that_has_compacted_past_it() {
    let source = Server::start();
    source.put("kept", "x");
    source.put("deleted", "x");
    let mut standby = start_standby(&source, 3, &["--follow-reads=local"]);
    let ports = standby.ports();
    let last = source.put("changed", "x");
    ports.iter().for_each(|port| wait_for_revision(*port, last));
    standby.members.iter_mut().for_each(|member| member.process.kill());
    assert_eq!(source.call("/v3/kv/deleterange", &json!({ "key": b64("deleted") })).0, 200);
    source.put("changed", "y");
    let last = source.put("new", "x");
    assert_eq!(source.call("/v3/kv/compaction", &json!({ "revision": last })).0, 200);
    (0..3).for_each(|at| standby.restart(at));
    for (member, port) in standby.members.iter().zip(&ports) {
        assert!(member.process.output.wait_for(REPLACED, 0), "{}", member.process.output.text());
        wait_for_revision(*port, last);
    }
    wait_until("it takes over", || ctl::run(&ports, &["follow", "take-over"]).is_ok());
    assert_eq!(local_value(ports[2], "changed"), b64("y"));
}

/// The source accepts the connection for a snapshot, but cannot create one.
#[test]
fn a_standby_keeps_its_data_if_the_source_is_lost_while_it_is_copied() {
    let mut source = Server::start();
    let standby = standby(&[source.port()], &[]);
    wait_for_revision(standby.port(), source.put("key", "x"));
    let checkpoints = source.place.member().join("checkpoint");
    std::fs::remove_dir_all(&checkpoints).expect("removed");
    std::fs::write(&checkpoints, "").expect("a file in its place");
    ctl::run(&[standby.port()], &["follow", "reseed", "--yes"]).expect("it starts");
    assert!(standby.process.output.wait_for("this standby is being seeded again", 0));
    source.process.kill();
    take_over(&standby, &["--without-source", "--yes"]).expect("it takes over");
    assert_eq!(standby.get("key").as_deref(), Some("x"));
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
        let text = take_over(&standby, &["--without-source"]).expect_err("it asks");
        assert!(text.contains("It has diverged"), "{text}");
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
fn a_wiped_source_is_not_copied_because_it_has_the_same_first_key() {
    let mut source = Server::start();
    let standby = standby_that_misses(&mut source, |source| {
        wipe(source);
        source.put("first", "x");
        compact_past_the_standby(source);
    });
    assert_diverged(standby.port());
}

#[test]
fn a_source_that_is_wiped_after_it_has_outrun_the_standby_is_not_copied() {
    let mut source = Server::start();
    let mut standby = standby_that_misses(&mut source, |source| {
        compact_past_the_standby(source);
        // So that it cannot be copied yet.
        let checkpoints = source.place.member().join("checkpoint");
        std::fs::remove_dir_all(&checkpoints).expect("removed");
        std::fs::write(&checkpoints, "").expect("a file in its place");
    });
    assert!(standby.process.output.wait_for("this standby is being seeded again", 0));
    standby.process.kill();
    source.process.kill();
    std::fs::remove_dir_all(source.place.data()).expect("removed");
    source.restart_with(|_| ());
    compact_past_the_standby(&source);
    let follow = format!("--follow=http://127.0.0.1:{}", source.port());
    standby.restart_with(|command| _ = command.arg(&follow));
    let output = &standby.process.output;
    assert!(output.wait_for("belongs to another cluster", 0), "{}", output.text());
    assert_diverged(standby.port());
    source.process.kill();
    take_over(&standby, &["--without-source", "--yes"]).expect("it takes over");
    assert_eq!(standby.get("third").as_deref(), Some("x"));
}

#[test]
#[ignore = "needs an etcd"]
fn an_etcd_that_has_compacted_past_its_standby_is_copied_only_on_request() {
    let mut source = etcd();
    let standby = standby_that_misses(&mut source, |source| compact_past_the_standby(source));
    assert_diverged(standby.port());
    ctl::run(&[standby.port()], &["follow", "reseed", "--yes"]).expect("it starts");
    wait_for_revision(standby.port(), source.put("key", "x"));
}

#[test]
fn a_reseed_copies_the_source_and_not_another_cluster_at_an_earlier_endpoint() {
    let (mut source, other) = (Server::start(), Server::start());
    other.put("foreign", "x");
    let mut standby = standby_that_misses(&mut source, |_| ());
    standby.process.kill();
    compact_past_the_standby(&source);
    let follow =
        format!("--follow=http://127.0.0.1:{},http://127.0.0.1:{}", other.port(), source.port());
    standby.restart_with(|command| _ = command.args([&follow, "--follow-reads=local"]));
    for is_requested in [false, true] {
        let mut from = 0;
        if is_requested {
            from = standby.process.output.text().len();
            ctl::run(&[standby.port()], &["follow", "reseed", "--yes"]).expect("it starts");
        }
        assert!(standby.process.output.wait_for(REPLACED, from));
        wait_for_revision(standby.port(), source.put("key", "x"));
        assert_eq!(local_value(standby.port(), "foreign"), Value::Null);
    }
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
        for words in ["follow status", "follow reseed --yes", "member list", "limit list"] {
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
    wait_until("it takes over", || root(standby.port(), "follow take-over").is_ok());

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
#[ignore = "needs an etcd"]
fn a_lease_lives_for_as_long_as_a_fenced_etcd_renews_it() {
    const TTL_S: u64 = 10;
    let source = etcd();
    let standby = standby(&[source.port()], &[]);
    wait_for_revision(standby.port(), source.put("key", "x"));
    lease(&source, "grant", json!({ "ID": 1, "TTL": TTL_S }));
    assert_eq!(
        source.call("/v3/kv/put", &json!({ "key": b64("lock"), "value": b64("x"), "lease": 1 })).0,
        200
    );
    take_over(&standby, &[]).expect("it takes over");
    let period = Period::of(Duration::from_secs(TTL_S + 3));
    while !period.is_over() {
        // On a stalled machine, the holder may really lose its lock.
        let is_held = standby.get("lock").is_some();
        let ttl = lease(&source, "timetolive", json!({ "ID": 1 }));
        if number(&ttl["TTL"]) <= 0 {
            break;
        }
        assert!(is_held, "it has expired here, but not at the source: {ttl}");
        lease(&source, "keepalive", json!({ "ID": 1 }));
        pace(Duration::from_millis(500));
    }
    wait_until("it expires without renewals", || standby.get("lock").is_none());
}

#[test]
fn an_endpoint_of_another_cluster_is_never_used_and_a_lost_source_is_not_copied() {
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

    drop((source, other));
    wait_until("the data stays", || {
        let text = ctl::run(&[standby.port()], &["follow", "reseed"]).expect_err("no source");
        text.contains("the only copy")
    });
}

#[test]
#[ignore = "needs an etcd"]
fn an_etcd_whose_client_port_is_blocked_is_not_lost() {
    let mut source = etcd();
    let standby = standby(&[source.port()], &[]);
    wait_for_revision(standby.port(), source.put("key", "x"));
    source.stop();
    let elsewhere = format!("--listen-client-urls=http://127.0.0.1:{}", common::free_port());
    source.restart_with(|command| _ = command.arg(elsewhere));
    let text = take_over(&standby, &["--without-source", "--yes"]).expect_err("it runs");
    assert!(text.contains("its client port is blocked"), "{text}");
}

#[test]
fn a_standby_is_backed_up_without_its_source() {
    let mut source = Server::start();
    let standby = standby(&[source.port()], &[]);
    let last = source.put("key", "x");
    wait_for_revision(standby.port(), last);
    source.process.kill();
    let directory = common::directory();
    let file = directory.path().join("backup").display().to_string();
    wait_until("it is saved", || ctl::run(&[standby.port()], &["snapshot", "save", &file]).is_ok());
    let shown = ctl::run(&[standby.port()], &["snapshot", "status", &file, "-w", "fields"]);
    assert!(
        shown.as_ref().is_ok_and(|it| it.contains(&format!("\"Revision\" : {last}"))),
        "{shown:?}"
    );
}

#[test]
fn a_lost_source_is_fenced_when_it_comes_back_but_a_successor_in_its_place_is_not() {
    let mut source = Server::start();
    let mut standby = standby(&[source.port()], &[]);
    wait_for_revision(standby.port(), source.put("key", "x"));
    source.process.kill();
    take_over(&standby, &["--without-source", "--yes"]).expect("it takes over");
    standby.process.kill();
    let follow = format!("--follow=http://127.0.0.1:{}", source.port());
    standby.restart_with(|command| _ = command.arg(&follow));
    source.restart();
    assert!(standby.process.output.wait_for("is fenced now", 0));
    assert!(source.http().put("key", "lost").expect("a response").is_err());

    // The old machine becomes the next standby, with its old cluster ID, and takes over in turn.
    standby.process.kill();
    source.process.kill();
    std::fs::remove_dir_all(source.place.data()).expect("removed");
    standby.restart_with(|command| _ = command.arg(&follow));
    let back = format!("--follow=http://127.0.0.1:{}", standby.port());
    source.restart_with(|command| _ = command.arg(&back));
    wait_for_revision(source.port(), standby.put("key", "y"));
    standby.process.kill();
    take_over(&source, &["--without-source", "--yes"]).expect("it takes over");
    standby.restart_with(|command| _ = command.arg(&follow));
    assert!(source.process.output.wait_for("is fenced now", 0));
    source.put("key", "z");
}
