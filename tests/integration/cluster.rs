//! Three-member clusters of real processes, which are killed, paused or stopped. Every member
//! serves requests, and acknowledged writes survive the failure of any or all members.

use std::path::{Path, PathBuf};

use crate::common;
use crate::common::certificates::Authority;
use crate::common::client::{Client, Failure};
use crate::common::cluster::Cluster;
use crate::common::dns::nameserver;
use crate::common::http::{b64, number};
use crate::common::wait::wait_until;
use crate::common::writers::Writers;
use crate::common::{Http, Process, READY, ServerSetup, TIMEOUT, grpc};
use bytes::Bytes;
use cored_proto::{authpb, etcdserverpb as pb};
use prost::Message as _;
use serde_json::{Value, json};

#[test]
fn every_member_serves_requests() {
    let cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    for at in 0..3 {
        let key = format!("through/{at}");
        let revision = Http::connect(cluster.members[at].place.client).put(&key, "v");
        let revision = revision.expect("a response").expect("a put is accepted");
        for other in 0..3 {
            let mut http = Http::connect(cluster.members[other].place.client);
            assert_eq!(http.get(&key).expect("a response").as_deref(), Some("v"), "linearizable");
            let (_, response) = cluster.call(other, "/v3/kv/range", &json!({ "key": b64(&key) }));
            assert_eq!(number(&response["kvs"][0]["mod_revision"]), revision);
        }
    }
    cluster.wait_equal();
    // All members return the same membership, which soon includes everyone's client URLs.
    let list = |at| cluster.call(at, "/v3/cluster/member/list", &json!({})).1["members"].clone();
    wait_until("all members know each other's client URLs", || {
        let known =
            |member: &Value| member["clientURLs"].as_array().is_some_and(|it| it.len() == 1);
        (0..3).all(|at| list(at).as_array().expect("members").iter().all(known))
    });
    assert_eq!(list(0).as_array().map(Vec::len), Some(3));
    assert_eq!((list(1), list(2)), (list(0), list(0)));
    for (at, member) in cluster.members.iter().enumerate() {
        let mut http = Http::connect(member.place.client);
        let mut page = |path: &str| http.request("GET", path, b"").expect("a response");
        assert_eq!(page("/health").json()["health"], "true");
        assert_eq!(page("/readyz").status, 200);
        let metrics = page("/metrics").text();
        let has = |line: &str| metrics.lines().any(|it| it == line);
        assert!(has("etcd_server_has_leader 1"));
        assert!(has(&format!("etcd_server_is_leader {}", u8::from(at == leader))));
        let peers = metrics.lines().filter(|it| it.starts_with("etcd_network_active_peers{"));
        assert!(peers.map(|it| it.ends_with(" 1")).eq([true; 2]), "{metrics}");
    }
}

/// A token or permission is used at another member right after it was issued, when that member may
/// not have applied it yet.
#[test]
fn tokens_and_permissions_are_immediately_valid_on_every_member() {
    let cluster = Cluster::start_with("http", |_| vec!["--bcrypt-cost=4".to_owned()]);
    let call = |at, path: &str, body: Value| {
        let (status, response) = cluster.call(at, &format!("/v3/auth/{path}"), &body);
        assert_eq!(status, 200, "{path}: {response}");
        response
    };
    call(0, "role/add", json!({ "name": "ann" }));
    for user in ["root", "ann"] {
        call(0, "user/add", json!({ "name": user, "password": "secret" }));
        call(0, "user/grant", json!({ "user": user, "role": user }));
    }
    call(0, "enable", json!({}));
    assert!((0..3).all(|at| call(at, "status", json!({}))["enabled"] == true));
    let authenticate = |user: &str| {
        let response = call(0, "authenticate", json!({ "name": user, "password": "secret" }));
        response["token"].as_str().expect("a token").to_owned()
    };
    let succeeds = |at: usize, token: &str, path: &str, request: Vec<u8>| {
        let mut call = grpc::Request::new(path, &request);
        call.headers.push(("token", token));
        let response = grpc::call(cluster.members[at % 3].place.client, &call);
        assert_eq!(response.code, 0, "{path} at m{}: {}", at % 3, response.text);
    };
    let ann = authenticate("ann");
    for round in 0..60 {
        let key = Bytes::from(round.to_string());
        let perm_type = authpb::permission::Type::Readwrite as i32;
        let perm = authpb::Permission { perm_type, key: key.clone(), ..Default::default() };
        let grant = pb::AuthRoleGrantPermissionRequest { name: "ann".into(), perm: Some(perm) };
        let path = "/etcdserverpb.Auth/RoleGrantPermission";
        succeeds(round, &authenticate("root"), path, grant.encode_to_vec());
        let put = pb::PutRequest { key: key.clone(), ..Default::default() };
        succeeds(round + 1, &ann, "/etcdserverpb.KV/Put", put.encode_to_vec());
        let range = pb::RangeRequest { key, ..Default::default() };
        succeeds(round + 2, &ann, "/etcdserverpb.KV/Range", range.encode_to_vec());
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_members_are_killed() {
    let mut cluster = Cluster::start();
    let writers = Writers::start(cluster.ports());
    writers.wait_for(200);
    for round in 0..common::count("CORED_LEADER_KILLS", 2) {
        let leader = cluster.leader(&[0, 1, 2]);
        writers.measure();
        cluster.members[leader].process.kill();
        writers.wait_for(200);
        let (longest, failed) = writers.measured();
        println!("kill -9 of the leader, {round}: {longest:?} without a put, {failed} failed");
        // The member has missed some writes and must catch up.
        cluster.restart(leader);
        cluster.wait_ready(leader);
        writers.wait_for(200);
    }
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    (0..3).for_each(|at| cluster.restart(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    writers.wait_for(200);
    writers.end(&cluster, &[0, 1, 2]);
    cluster.wait_equal();
}

#[test]
fn a_cluster_with_mutual_tls_survives_losing_its_leader() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "authority");
    let mut cluster = Cluster::start_with("https", |at| {
        let pair = authority.issue(&format!("m{at}"));
        vec![
            format!("--peer-cert-file={}", pair.cert_file.display()),
            format!("--peer-key-file={}", pair.key_file.display()),
            format!("--peer-trusted-ca-file={}", authority.file.display()),
            "--peer-client-cert-auth".to_owned(),
            "--peer-cert-allowed-cn=m0,m1,m2".to_owned(),
        ]
    });
    let writers = Writers::start(cluster.ports());
    writers.wait_for(200);
    let leader = cluster.leader(&[0, 1, 2]);
    cluster.members[leader].process.kill();
    writers.wait_for(200);
    cluster.restart(leader);
    cluster.wait_ready(leader);
    writers.wait_for(200);
    writers.end(&cluster, &[0, 1, 2]);
    cluster.wait_equal();
}

#[test]
fn peer_auto_tls_generates_certificates() {
    let cluster = Cluster::start_with("https", |_| vec!["--peer-auto-tls".to_owned()]);
    let mut http = Http::connect(cluster.members[0].place.client);
    http.put("a", "b").expect("a response").expect("a put is accepted");
    cluster.wait_equal();
    for member in &cluster.members {
        assert!(member.place.data().join("fixtures/peer/cert.pem").exists());
    }
}

#[test]
fn a_paused_leader_is_replaced_and_rejoins_as_a_follower() {
    let cluster = Cluster::start_with_default_timeouts();
    let writers = Writers::start(cluster.ports());
    writers.wait_for(200);
    let leader = cluster.leader(&[0, 1, 2]);
    let others: Vec<usize> = (0..3).filter(|at| *at != leader).collect();
    writers.measure();
    cluster.members[leader].process.signal(libc::SIGSTOP);
    writers.wait_for(200);
    let (longest, failed) = writers.measured();
    println!("the leader is paused: {longest:?} without a put, {failed} failed");
    cluster.leader(&others);
    cluster.members[leader].process.signal(libc::SIGCONT);
    cluster.leader(&[0, 1, 2]);
    writers.wait_for(200);
    writers.end(&cluster, &[0, 1, 2]);
    cluster.wait_equal();
}

/// A new member copies all data before it accepts clients, so it can serve the very first request.
#[test]
fn a_new_member_serves_its_first_client() {
    let mut cluster = Cluster::alone();
    let keys = |from: usize| {
        let put =
            |n| json!({ "request_put": { "key": b64(format!("k/{n}")), "value": b64([7; 256]) } });
        json!({ "success": (from..from + 100).map(put).collect::<Vec<_>>() })
    };
    for from in (0..5000).step_by(100) {
        let (status, response) = cluster.call(0, "/v3/kv/txn", &keys(from));
        assert_eq!(status, 200, "{response}");
    }
    let writers = Writers::start(cluster.ports());
    for (through, is_learner) in [(0, false), (1, true)] {
        cluster.join(through, is_learner);
        let new = cluster.members.len() - 1;
        let mut client = None;
        wait_until("the new member listens", || {
            client = Http::try_connect(cluster.members[new].place.client).ok();
            client.is_some()
        });
        let mut client = client.expect("just seen");
        let put = client.put(&format!("first/{new}"), "x");
        put.expect("a response, not a closed connection").expect("a put is accepted");
        let range = json!({ "key": b64("k/"), "range_end": b64("k0"), "count_only": true, "serializable": true });
        let (status, response) = client.call("/v3/kv/range", &range).expect("a response");
        assert_eq!((status, number(&response["count"])), (200, 5000), "{response}");
        cluster.wait_ready(new);
        let log = cluster.members[new].process.output.text();
        assert!(log.contains("copied the checkpoint") && !log.contains("restarting"), "{log}");
    }
    writers.end(&cluster, &[0, 1]);
    cluster.wait_equal();
}

/// The leader retains only a limited number of log entries for an unresponsive follower.
#[test]
fn a_paused_follower_costs_little_memory_and_catches_up() {
    const UNAVAILABLE: i32 = 14;
    if common::skips_other_server() {
        return;
    }
    // The limit is half of this.
    let cluster = Cluster::start_with("http", |_| vec!["--checkpoint-wal-bytes=67108864".into()]);
    let leader = cluster.leader(&[0, 1, 2]);
    let (process, follower) = (&cluster.members[leader].process, (leader + 1) % 3);
    let most = process.anonymous_bytes() + (32 << 20);
    // An HTTP/1.1 connection would be closed as idle if the pause takes 30 s.
    let mut waiting = Client::of(cluster.members[follower].place.client, TIMEOUT);
    let mut put_at_follower = move || {
        let put = pb::PutRequest { key: "c".into(), ..<_>::default() };
        waiting.call::<pb::PutResponse>("/etcdserverpb.KV/Put", &put)
    };
    put_at_follower().expect("a put is accepted");
    cluster.members[follower].process.signal(libc::SIGSTOP);
    let pending = std::thread::spawn(put_at_follower);
    let mut client = Client::of(cluster.members[leader].place.client, TIMEOUT);
    let put = pb::PutRequest { key: "a".into(), value: vec![7; 1 << 20].into(), ..<_>::default() };
    let mut revision = 0;
    for _ in 0..48 {
        let response = client.call::<pb::PutResponse>("/etcdserverpb.KV/Put", &put);
        revision = response.expect("a response").header.expect("a header").revision;
    }
    // Compact, or the old values would still use the leader's memory.
    let compact = json!({ "revision": revision.to_string() });
    assert_eq!(cluster.call(leader, "/v3/kv/compaction", &compact).0, 200);
    // The allocator only returns free memory to the OS while it is active, so keep writing.
    let small = pb::PutRequest { key: "b".into(), ..<_>::default() };
    wait_until("the leader has freed the entries", || {
        client.call::<pb::PutResponse>("/etcdserverpb.KV/Put", &small).expect("a response");
        process.anonymous_bytes() < most
    });
    // Once resumed, the follower copies a checkpoint and restarts from it. It must first respond to
    // the pending put, with an error if it cannot know whether the leader executed it.
    cluster.members[follower].process.signal(libc::SIGCONT);
    let response = pending.join().expect("no panic");
    assert!(matches!(response, Ok(_) | Err(Failure::Status(UNAVAILABLE, _))), "{response:?}");
    let port = cluster.members[follower].place.client;
    let range = json!({ "key": b64("a"), "keys_only": true, "serializable": true });
    let revision = revision.to_string();
    wait_until("the follower has caught up", || {
        let response =
            Http::try_connect(port).and_then(|mut http| http.call("/v3/kv/range", &range));
        response.is_ok_and(|(_, it)| it["kvs"][0]["mod_revision"] == *revision)
    });
}

#[test]
fn leadership_transfer_causes_no_client_errors() {
    let mut cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    let next = (leader + 1) % 3;
    let id = cluster.status(next)["header"]["member_id"].clone();
    let writers = Writers::with_long_timeout(cluster.ports());
    writers.wait_for(200);
    writers.measure();
    let path = "/v3/maintenance/transfer-leadership";
    let (status, response) = cluster.call(next, path, &json!({ "targetID": id }));
    assert_eq!((status, response["message"].as_str()), (400, Some("etcdserver: not leader")));
    let (status, response) = cluster.call(leader, path, &json!({ "targetID": "7" }));
    assert_eq!(
        (status, response["message"].as_str()),
        (400, Some("etcdserver: bad leader transferee"))
    );
    let (status, response) = cluster.call(leader, path, &json!({ "targetID": id }));
    assert_eq!(status, 200, "{response}");
    assert_eq!(cluster.leader(&[0, 1, 2]), next);
    writers.wait_for(200);
    let (longest, failed) = writers.measured();
    println!("leadership is moved: {longest:?} without a put, {failed} failed");
    assert_eq!(failed, 0);

    // On SIGTERM, a leader transfers leadership before it exits. Only its own clients have to
    // reconnect.
    writers.measure();
    cluster.members[next].process.signal(libc::SIGTERM);
    let (status, log) = cluster.members[next].process.end();
    assert!(status.success(), "{log}");
    writers.wait_for(200);
    let (longest, failed) = writers.measured();
    println!("the leader stops: {longest:?} without a put, {failed} failed");
    cluster.restart(next);
    cluster.wait_ready(next);
    writers.end(&cluster, &[0, 1, 2]);
    cluster.wait_equal();
}

/// Clients check that they still hold a lock with a transaction that has a compare and no
/// operations.
#[test]
fn a_comparison_sees_all_acknowledged_writes_at_every_member() {
    let cluster = Cluster::start();
    cluster.leader(&[0, 1, 2]);
    let mut members: Vec<Http> = cluster.ports().into_iter().map(Http::connect).collect();
    for n in 0..300 {
        let value = n.to_string();
        members[n % 3].put("owner", &value).expect("a response").expect("a put is accepted");
        let compare = json!({ "key": b64("owner"), "target": "VALUE", "value": b64(&value) });
        let is_owner = json!({ "compare": [compare] });
        let response = members[(n + 1) % 3].call("/v3/kv/txn", &is_owner).expect("a response");
        assert_eq!(response.1["succeeded"], true, "{n}: {response:?}");
    }
}

#[test]
fn a_member_without_a_leader_reports_it() {
    let mut cluster = Cluster::start_with_default_timeouts();
    let leader = cluster.leader(&[0, 1, 2]);
    Http::connect(cluster.members[leader].place.client)
        .put("a", "b")
        .expect("a response")
        .expect("a put");
    cluster.wait_equal();
    (1..3).for_each(|step| cluster.members[(leader + step) % 3].process.kill());
    for is_new in [false, true] {
        if is_new {
            cluster.members[leader].process.kill();
            cluster.restart(leader);
        }
        let port = cluster.members[leader].place.client;
        wait_until("it listens", || Http::try_connect(port).is_ok());
        wait_until("it has no leader", || cluster.status(leader)["leader"].is_null());
        assert_eq!(cluster.status(leader)["errors"], json!(["etcdserver: no leader"]));
        let mut http = Http::connect(port);
        let mut page = |path: &str| http.request("GET", path, b"").expect("a response");
        let health = page("/health");
        assert_eq!((health.status, &health.json()["reason"]), (503, &json!("RAFT NO LEADER")));
        assert_eq!(page("/livez").status, 200, "a restart of this process would not help");
        let body = json!({ "key": b64("a"), "serializable": true });
        assert_eq!(cluster.call(leader, "/v3/kv/range", &body).0, 200);
        let (status, response) = cluster.call(leader, "/v3/kv/put", &json!({ "key": b64("a") }));
        assert_eq!(
            (status, response["message"].as_str()),
            (503, Some("etcdserver: request timed out"))
        );
    }
}

/// The flag stays in the survivor's configuration, and the survivor later starts before the others.
#[test]
fn a_leftover_flag_forces_no_second_cluster() {
    if common::skips_other_server() {
        return;
    }
    let force = |command: &mut std::process::Command| _ = command.arg("--force-new-cluster");
    let mut cluster = Cluster::start();
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    cluster.restart_with(1, force);
    cluster.wait_ready(1);
    cluster.grow(1, false);
    let ids = cluster.member_ids(1);
    assert_eq!(ids.len(), 2);

    [1, 3].into_iter().for_each(|at| cluster.members[at].process.kill());
    cluster.restart_with(1, force);
    assert!(cluster.members[1].process.output.wait_for("read the logs", 0));
    cluster.restart(3);
    cluster.wait_ready(1);
    assert_eq!(cluster.member_ids(1), ids);

    // After a startup without it, the flag is a new request.
    cluster.members[1].process.kill();
    cluster.restart(1);
    cluster.wait_ready(1);
    [1, 3].into_iter().for_each(|at| cluster.members[at].process.kill());
    cluster.restart_with(1, force);
    cluster.wait_ready(1);
    assert_eq!(cluster.member_ids(1).len(), 1);
}

/// The other members are permanently lost. The survivor continues with `--force-new-cluster` and
/// gains new members.
#[test]
fn a_sole_survivor_can_force_a_new_cluster() {
    let mut cluster = Cluster::start();
    let put = |cluster: &Cluster, at: usize, key: &str| {
        let port = cluster.members[at].place.client;
        // Large values, so that the new cluster starts before the whole log has been applied.
        Http::connect(port).put(key, &"x".repeat(300_000)).expect("a response").expect("a put")
    };
    let revision = (0..20).map(|n| put(&cluster, 0, &format!("before/{n}"))).max();
    cluster.wait_equal();
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    cluster.restart_with(1, |command| {
        command.arg("--force-new-cluster");
    });
    cluster.wait_ready(1);
    let ids = cluster.member_ids(1);
    assert_eq!(ids, [cluster.status(1)["header"]["member_id"].clone()]);
    let (_, response) = cluster.call(
        1,
        "/v3/kv/range",
        &json!({ "key": b64("before/"), "range_end": b64("before0"), "count_only": true }),
    );
    assert_eq!(number(&response["count"]), 20);
    assert_eq!(Some(put(&cluster, 1, "after")), revision.map(|revision| revision + 1));

    // It stays a single-member cluster without the flag, and new members can join.
    cluster.members[1].process.kill();
    cluster.restart(1);
    cluster.wait_ready(1);
    assert_eq!(cluster.member_ids(1), ids);
    cluster.grow(1, false);
    put(&cluster, 3, "with another one");
    cluster.wait_equal_among(&[1, 3]);

    // The lost members come back. They form a majority of the old membership and continue as a
    // separate cluster.
    for at in [0, 2] {
        cluster.restart(at);
        let output = &cluster.members[at].process.output;
        let is_logged = output.wait_for("data from different clusters with the same name", 0);
        assert!(is_logged, "{}", output.text());
    }
    cluster.wait_ready(0);
    put(&cluster, 0, "in the old cluster");
    assert_eq!((cluster.member_ids(0).len(), cluster.member_ids(1).len()), (3, 2));
}

/// Bootstraps new clusters through discovery instead of `--initial-cluster`.
#[test]
fn members_discover_each_other_through_dns_and_a_discovery_service() {
    let places: Vec<ServerSetup> = (0..5).map(|_| ServerSetup::new()).collect();
    let nameserver = nameserver(vec![
        ("_etcd-server-x._tcp.example.test", vec![places[0].peer, places[1].peer]),
        ("_etcd-client-x._tcp.example.test", vec![places[0].client, places[1].client]),
    ]);
    let nameserver = nameserver.to_string();
    let domain = ["--discovery-srv=example.test", "--discovery-srv-name=x"];
    let start = |at: usize, flags: &[&str]| {
        let mut command = places[at].command();
        command.args([&format!("--name=m{at}"), "--initial-cluster=", "--cores=1"]).args(flags);
        Process::spawn(command.env("CORED_NAMESERVER", &nameserver))
    };
    let serves = |process: &Process| {
        let is_ready = process.output.wait_for(READY, 0);
        assert!(is_ready, "{}", process.output.text());
    };
    let names = |at: usize| {
        let list = || {
            let mut http = Http::connect(places[at].client);
            let (_, response) =
                http.call("/v3/cluster/member/list", &json!({})).expect("a response");
            let members = response["members"].as_array().expect("members").iter();
            let mut names: Vec<_> = members.map(|member| member["name"].clone()).collect();
            names.sort_by_key(ToString::to_string);
            names
        };
        wait_until("the members have published their names", || {
            list() == [format!("m{}", at / 2 * 2), format!("m{}", at / 2 * 2 + 1)]
        });
    };
    let in_dns = [start(0, &domain), start(1, &domain)];
    in_dns.iter().for_each(serves);
    names(0);

    // The first cluster acts as the discovery service for the second.
    let size = "/_etcd/registry/token/_config/size";
    let coredctl = common::ctl::without_timeouts()
        .env("CORED_NAMESERVER", &nameserver)
        .args(domain)
        .args(["put", size, "2"])
        .output()
        .expect("it runs");
    assert_eq!(String::from_utf8_lossy(&coredctl.stdout), "OK\n", "{coredctl:?}");
    let endpoints = format!("--discovery-endpoints=127.0.0.1:{}", places[1].client);
    let service = ["--discovery-token=token", &endpoints];
    let first = start(2, &service);
    assert!(first.output.wait_for("waiting for peers", 0), "{}", first.output.text());
    let in_service = [first, start(3, &service)];
    in_service.iter().for_each(serves);
    names(2);
    let (status, log) = start(4, &service).end();
    assert_eq!(status.code(), Some(1));
    assert!(log.contains("discovery: cluster is full"), "{log}");
}

/// Members join a single-member cluster one by one, without downtime. Each copies a checkpoint,
/// because a single member retains no log entries for others. Then the first member is replaced.
#[test]
fn a_member_grows_to_a_cluster_and_a_dead_one_is_replaced() {
    let mut cluster = Cluster::alone();
    let first = cluster.member_ids(0)[0].clone();
    let mut http = Http::connect(cluster.members[0].place.client);
    for n in 0..100 {
        http.put(&format!("before/{n}"), "x").expect("a response").expect("a put");
    }
    let put = |cluster: &Cluster, at: usize, key: &str| {
        let port = cluster.members[at].place.client;
        let revision = Http::connect(port).put(key, "x").expect("a response").expect("a put");
        assert!(revision > 1);
    };
    cluster.grow(0, false);
    put(&cluster, 1, "two");
    let learner = cluster.grow(1, true);
    wait_until("its metrics say that it is a learner", || {
        let mut http = Http::connect(cluster.members[2].place.client);
        let metrics = http.request("GET", "/metrics", b"").expect("a response").text();
        metrics.lines().any(|line| line == "etcd_server_is_learner 1")
    });
    let promote = json!({ "ID": learner });
    wait_until("the learner is promoted", || {
        let (status, response) = cluster.call(0, "/v3/cluster/member/promote", &promote);
        let waits = "etcdserver: can only promote a learner member which is in sync with leader";
        assert!(status == 200 || response["message"] == waits, "{response}");
        status == 200
    });
    cluster.wait_equal();
    assert_eq!(cluster.member_ids(0).len(), 3);
    let writers = Writers::start(cluster.ports());
    writers.wait_for(100);
    // The membership survives a restart of all members.
    (0..3).for_each(|at| cluster.members[at].process.kill());
    (0..3).for_each(|at| cluster.restart(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    writers.wait_for(100);

    // The first member loses its disk. It must not rejoin with an empty data directory.
    cluster.members[0].process.kill();
    std::fs::remove_dir_all(cluster.members[0].place.data()).expect("removed");
    cluster.restart(0);
    let (status, log) = cluster.members[0].process.end();
    assert!(!status.success() && log.contains("already belong to cluster"), "{log}");
    cluster.leader(&[1, 2]);
    let remove = json!({ "ID": first });
    let (status, response) = cluster.call(1, "/v3/cluster/member/remove", &remove);
    assert_eq!(status, 200, "{response}");
    cluster.grow(2, false);
    assert!(!cluster.member_ids(3).contains(&first));
    writers.wait_for(100);
    writers.end(&cluster, &[1, 2, 3]);
    cluster.wait_equal_among(&[1, 2, 3]);

    // A removed member exits, and reports the removal if restarted. The leader can also remove
    // itself.
    let leader = cluster.leader(&[1, 2, 3]);
    let gone = cluster.status(leader)["header"]["member_id"].clone();
    let remove = json!({ "ID": gone });
    let (status, response) = cluster.call(leader, "/v3/cluster/member/remove", &remove);
    assert_eq!(status, 200, "{response}");
    let (status, log) = cluster.members[leader].process.end();
    assert!(status.success() && log.contains("permanently removed from the cluster"), "{log}");
    cluster.restart(leader);
    let (status, log) = cluster.members[leader].process.end();
    assert!(log.contains("permanently removed from the cluster"), "{status}: {log}");
}

#[test]
fn a_removed_member_leaves_no_metric_series() {
    if common::skips_other_server() {
        return;
    }
    let mut cluster = Cluster::start_with("http", |_| vec!["--cores=2".to_owned()]);
    let id = cluster.grow(0, true);
    let label = format!("\"{:x}\"", cluster.id(3));
    let has_series = |at: usize| {
        let page = Http::connect(cluster.ports()[at]).request("GET", "/metrics", b"");
        page.expect("a response").text().contains(&label)
    };
    wait_until("the new member has series", || (0..3).all(has_series));
    let (status, response) = cluster.call(0, "/v3/cluster/member/remove", &json!({ "ID": id }));
    assert_eq!(status, 200, "{response}");
    wait_until("its series are gone", || !(0..3).any(has_series));
}

#[test]
fn members_compare_hashes_and_repair_corruption() {
    if common::skips_other_server() {
        return;
    }
    let flags = [
        "--corrupt-check-time=100ms",
        "--compact-hash-check-time=100ms",
        "--feature-gates=InitialCorruptCheck=true",
    ];
    let mut cluster = Cluster::start_with("http", |_| flags.map(str::to_owned).to_vec());
    let leader = cluster.leader(&[0, 1, 2]);
    // Hash checks run concurrently with writes.
    let writers = Writers::start(cluster.ports());
    for line in ["\"number-of-peers-checked\":2", "successfully checked hash on whole cluster"] {
        writers.wait_for(100);
        let revision = cluster.status(leader)["header"]["revision"].clone();
        let compaction = json!({ "revision": revision });
        let (status, response) = cluster.call(0, "/v3/kv/compaction", &compaction);
        assert_eq!(status, 200, "{response}");
        let output = &cluster.members[leader].process.output;
        assert!(output.wait_for(line, 0), "{line}");
    }
    writers.end(&cluster, &[0, 1, 2]);
    let is_alarmed = |cluster: &Cluster, at| {
        let (status, response) = cluster.call(at, "/v3/maintenance/alarm", &json!({}));
        status != 200 || response["alarms"].is_array()
    };
    assert!((0..3).all(|at| !is_alarmed(&cluster, at)), "all are equal");

    let corrupt = (leader + 1) % 3;
    let (status, response) = cluster.call(corrupt, "/v3/maintenance/defragment", &json!({}));
    assert_eq!(status, 200, "{response}");
    // Flip a bit while the member is stopped.
    cluster.members[corrupt].process.signal(libc::SIGTERM);
    cluster.members[corrupt].process.end();
    let blocks = latest_blocks(&cluster.members[corrupt].place.data());
    let mut bytes = std::fs::read(&blocks).expect("readable");
    bytes[100] ^= 1;
    std::fs::write(&blocks, bytes).expect("writable");

    cluster.restart(corrupt);
    let output = &cluster.members[corrupt].process.output;
    assert!(output.wait_for(common::READY, 0), "{}", output.text());
    assert!(output.text().contains("found a corrupt checkpoint"), "{}", output.text());
    assert!((0..3).all(|at| !is_alarmed(&cluster, at)));
    cluster.wait_equal();
    let put = Http::connect(cluster.members[corrupt].place.client).put("after", "repair");
    put.expect("a response").expect("a put is accepted");
}

/// The latest `.blocks` file in a data directory.
fn latest_blocks(data: &Path) -> PathBuf {
    let files = std::fs::read_dir(data.join("member/checkpoint")).expect("readable");
    let files = files.map(|entry| entry.expect("readable").path());
    files.filter(|path| path.extension().is_some_and(|it| it == "blocks")).max().expect("a file")
}
