//! A standby cluster takes over from a running etcd or cored while clients write, watch, renew
//! leases and hold locks. The ignored tests need an etcd: `CORED_TEST_ETCD=/path/to/etcd`, or the
//! one built by `tests/clients/run.sh`.
//!
//! ```sh
//! cargo test --test integration follow:: -- --ignored --nocapture
//! ```

use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::common;
use cored_proto::coredpb::{
    StandbyReport, StandbyStatusRequest, StandbyStatusResponse, TakeOverRequest, TakeOverResponse,
};
use cored_proto::etcdserverpb as pb;
use prost::Message;
use serde_json::{Value, json};

use crate::common::certificates::{Authority, tunnel};
use crate::common::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use crate::common::grpc::{self, Reply, Request, unary};
use crate::common::http::{b64, number, text};
use crate::common::wait::{Stopwatch, hold_fault, pace, wait_until};
use crate::common::writers::Writers;
use crate::common::{Http, Server, ServerSetup};

const TAKE_OVER: TakeOverRequest = TakeOverRequest { dry_run: false };
const DRY_RUN: TakeOverRequest = TakeOverRequest { dry_run: true };

pub fn etcd() -> Server {
    Server::start_in(ServerSetup { binary: common::etcd(), ..ServerSetup::new() }, |_| ())
}

/// Starts a standby cluster that replicates from `source`, with extra flags.
pub fn start_standby(source: &Server, count: usize, flags: &[&str]) -> Cluster {
    let follow = format!("--follow=http://127.0.0.1:{}", source.place.client);
    let flags = [&[&*follow, "--cores=2", LONG_ELECTION_TIMEOUT], flags].concat();
    Cluster::start_many(count, |_| flags.iter().map(ToString::to_string).collect())
}

/// Requests a takeover from the standby's leader. Returns its report.
fn take_over(cluster: &Cluster, request: TakeOverRequest) -> StandbyReport {
    report_of_leader(cluster, |port| {
        unary::<TakeOverResponse>(port, "/coredpb.Standby/TakeOver", &request).ok()?.report
    })
}

fn status(cluster: &Cluster) -> StandbyReport {
    report_of_leader(cluster, status_at)
}

/// `None` if the call fails.
pub fn status_at(port: u16) -> Option<StandbyReport> {
    let request = StandbyStatusRequest::default();
    unary::<StandbyStatusResponse>(port, "/coredpb.Standby/Status", &request).ok()?.report
}

/// Calls `request` with the ports of the standby's members until one is the leader. Returns its report.
fn report_of_leader(
    cluster: &Cluster,
    request: impl Fn(u16) -> Option<StandbyReport>,
) -> StandbyReport {
    let mut report = None;
    wait_until("a member leads and follows", || {
        report = cluster.ports().into_iter().filter_map(&request).find(|it| it.leads);
        report.is_some()
    });
    report.expect("just found")
}

fn wait_until_ready_to_take_over(cluster: &Cluster) {
    wait_until("nothing prevents a takeover", || take_over(cluster, DRY_RUN).rejections.is_empty());
}

fn hash(port: u16, revision: i64) -> (u32, i64) {
    let request = pb::HashKvRequest { revision };
    // Use gRPC, because etcd 3.4's gateway lacks HashKV.
    let response = unary(port, "/etcdserverpb.Maintenance/HashKV", &request);
    let pb::HashKvResponse { hash, compact_revision, .. } = response.expect("a hash");
    (hash, compact_revision)
}

/// Watches the writers' keys, resuming after each interruption. Returns the revisions of all
/// events, in order.
fn watch(port: u16, from: i64, stops: &Arc<AtomicBool>) -> JoinHandle<Vec<i64>> {
    let stops = Arc::clone(stops);
    thread::spawn(move || {
        let mut seen: Vec<i64> = Vec::new();
        while !stops.load(SeqCst) {
            let start = seen.last().map_or(from, |last| last + 1).to_string();
            let create =
                json!({ "key": b64("w/"), "range_end": b64("w0"), "start_revision": start });
            let Ok(http) = Http::try_connect(port) else { continue };
            let Ok(mut lines) = http.stream("/v3/watch", &json!({ "create_request": create }))
            else {
                continue;
            };
            while let Ok(Some(message)) = lines.next() {
                let events = message["result"]["events"].as_array().cloned().unwrap_or_default();
                seen.extend(events.iter().map(|event| number(&event["kv"]["mod_revision"])));
                if stops.load(SeqCst) && events.iter().any(|it| text(&it["kv"]["key"]) == "w/end") {
                    return seen;
                }
            }
        }
        seen
    })
}

/// Grants a lease with a key, and renews it continuously. Every renewal must find the lease.
fn keep_alive(port: u16, id: i64, stops: &Arc<AtomicBool>) -> JoinHandle<()> {
    let call = move |path: &str, body: Value| Http::connect(port).call(path, &body).expect("it");
    assert_eq!(call("/v3/lease/grant", json!({ "TTL": "600", "ID": id.to_string() })).0, 200);
    let put = json!({ "key": b64("leased"), "value": b64("x"), "lease": id.to_string() });
    assert_eq!(call("/v3/kv/put", put).0, 200);
    let stops = Arc::clone(stops);
    thread::spawn(move || {
        while !stops.load(SeqCst) {
            // The takeover may close the stream with an error, before or after the response.
            let renewal = json!({ "ID": id.to_string() }).to_string();
            let page =
                Http::connect(port).request("POST", "/v3/lease/keepalive", renewal.as_bytes());
            let text = page.expect("a response").text();
            let response: Value =
                serde_json::from_str(text.lines().next().expect("a message")).expect("JSON");
            if response["error"].is_null() {
                assert_eq!(response["result"]["TTL"], "600", "{response}");
                pace(Duration::from_millis(100));
            }
        }
    })
}

fn takes_over(source: &Server, count: usize) {
    for n in 0..50 {
        source.put("before", &n.to_string());
    }
    source.put("w/first", "x");
    let compaction = json!({ "revision": "20", "physical": true });
    assert_eq!(source.call("/v3/kv/compaction", &compaction).0, 200);
    let cluster = start_standby(source, count, &[]);
    let ports = cluster.ports();
    // Clients already use the standby, which proxies their requests to the source.
    let stops = Arc::new(AtomicBool::new(false));
    let first = source.put("w/second", "x");
    let watched = watch(ports[count - 1], first, &stops);
    let kept = keep_alive(ports[0], 77, &stops);
    let lock = |lease: i64| {
        let grant = json!({ "TTL": "600", "ID": lease.to_string() });
        assert_eq!(cluster.call(0, "/v3/lease/grant", &grant).0, 200);
        let (port, body) = (ports[0], json!({ "name": b64("lock"), "lease": lease.to_string() }));
        thread::spawn(move || Http::connect(port).call("/v3/lock/lock", &body).expect("a response"))
    };
    let (status, held) = lock(81).join().expect("the lock is free");
    assert_eq!(status, 200, "{held}");
    let waits = lock(82);
    let writers = Writers::with_long_timeout(ports.clone());
    writers.wait_for(200);
    wait_until_ready_to_take_over(&cluster);
    writers.measure();
    let began = Stopwatch::start();
    let report = take_over(&cluster, TAKE_OVER);
    println!("{count} members took over in {:?}: {report:?}", began.read());
    assert!(report.rejections.is_empty() && !report.follows, "{report:?}");
    let last = report.revision;
    writers.wait_for(200);
    let (pause, failed) = writers.measured();
    println!("longest time without a write: {pause:?}; failed writes: {failed}");
    assert_eq!((failed, cluster.election_timeouts()), (0, 0));
    // The source still serves reads, but rejects writes.
    assert_eq!(hash(source.place.client, last), hash(ports[0], last));
    assert!(source.http().put("late", "x").expect("a response").is_err());
    // The waiting client gets the lock only after the unlock.
    assert!(!waits.is_finished());
    let unlock = json!({ "key": held["key"] });
    assert_eq!(cluster.call(0, "/v3/lock/unlock", &unlock).0, 200);
    let (status, response) = waits.join().expect("the lock is free again");
    assert_eq!(status, 200, "{response}");
    assert_eq!(Http::connect(ports[0]).get("leased").expect("a response").as_deref(), Some("x"));
    writers.end(&cluster, &(0..count).collect::<Vec<_>>());
    stops.store(true, SeqCst);
    let end = Http::connect(ports[0]).put("w/end", "x").expect("a response").expect("a revision");
    let seen = watched.join().expect("the watcher panicked");
    kept.join().expect("the lease was alive");
    assert!(seen.is_sorted_by(|a, b| a < b), "duplicate event");
    let range =
        json!({ "key": b64("w/"), "range_end": b64("w0"), "min_mod_revision": first.to_string() });
    let (_, response) = cluster.call(0, "/v3/kv/range", &range);
    let keys = response["kvs"].as_array().expect("keys").iter();
    let mut written: Vec<i64> = keys.map(|kv| number(&kv["mod_revision"])).collect();
    written.sort_unstable();
    assert_eq!((written.last(), seen), (Some(&end), written.clone()), "all events, each once");
    cluster.wait_equal();
}

#[test]
fn one_member_takes_over_from_a_running_cored() {
    takes_over(&Server::start(), 1);
}

#[test]
#[ignore = "needs an etcd"]
fn one_member_takes_over_from_a_running_etcd() {
    takes_over(&etcd(), 1);
}

#[test]
#[ignore = "needs an etcd"]
fn three_members_take_over_from_a_running_etcd() {
    takes_over(&etcd(), 3);
}

#[test]
fn replication_survives_a_pause_while_the_source_compacts() {
    let source = Server::start();
    let cluster = start_standby(&source, 1, &[]);
    let is_here = |revision: i64| status(&cluster).revision == revision;
    let first = source.put("a", "first");
    wait_until("the revision is here", || is_here(first));
    let process = &cluster.members[0].process;
    process.signal(libc::SIGSTOP);
    let last = (0..5).map(|n| source.put("a", &n.to_string())).max().expect("five revisions");
    let compaction = json!({ "revision": last.to_string() });
    assert_eq!(source.call("/v3/kv/compaction", &compaction).0, 200);
    // Longer than the interval at which the standby polls the source's compaction revision.
    hold_fault(Duration::from_secs(1));
    process.signal(libc::SIGCONT);
    wait_until("the last revision is here", || is_here(last));
}

/// Makes a call with a token. Returns the status code and message.
fn call_as(port: u16, token: &str, path: &str, message: &impl Message) -> (i32, String) {
    let message = message.encode_to_vec();
    let mut request = Request::new(path, &message);
    request.headers.push(("token", token));
    let Reply { code, text, .. } = grpc::call(port, &request);
    (code, text)
}

/// Runs coredctl as root. Returns its output, or `None` if it fails.
fn try_coredctl(port: u16, arguments: &[&str]) -> Option<String> {
    let output = common::ctl::without_timeouts()
        .args(["--endpoints", &format!("127.0.0.1:{port}"), "--user=root:pw"])
        .args(arguments)
        .output()
        .expect("coredctl runs");
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn coredctl(port: u16, arguments: &[&str]) -> String {
    try_coredctl(port, arguments).unwrap_or_else(|| panic!("{arguments:?} failed"))
}

/// Users and roles carry over in a takeover, including those changed after the initial copy.
fn takes_over_users(source: &Server, enables_later: bool) {
    let there = |arguments: &str| {
        coredctl(source.place.client, &arguments.split(' ').collect::<Vec<_>>());
    };
    there("user add root:pw");
    there("user grant-role root root");
    there("user add old:pw");
    if !enables_later {
        there("auth enable");
    }
    let cluster = start_standby(source, 1, &["--follow-user=root:pw"]);
    let port = cluster.ports()[0];
    there("user delete old");
    there("user add ann:pw");
    there("role add reader");
    there("role grant-permission reader read a");
    there("user grant-role ann reader");
    if enables_later {
        there("auth enable");
    }
    let put = pb::PutRequest { key: "a".into(), ..<_>::default() };
    let get = pb::RangeRequest { key: "a".into(), ..<_>::default() };
    let check = || {
        for (name, code) in [("root", 0), ("ann", 7)] {
            let credentials = pb::AuthenticateRequest { name: name.into(), password: "pw".into() };
            let response = unary(port, "/etcdserverpb.Auth/Authenticate", &credentials);
            let pb::AuthenticateResponse { token, .. } = response.expect("authenticated");
            let members = pb::MemberListRequest::default();
            let listed = call_as(port, &token, "/etcdserverpb.Cluster/MemberList", &members);
            assert_eq!(listed.0, 0, "{listed:?}");
            assert_eq!(call_as(port, &token, "/etcdserverpb.KV/Put", &put).0, code, "{name}");
            assert_eq!(call_as(port, &token, "/etcdserverpb.KV/Range", &get).0, 0, "{name}");
        }
        assert_eq!(Http::connect(port).request("GET", "/health", b"").expect("a page").status, 200);
    };
    check();
    // Without a token, nobody may take over.
    let rejected =
        Http::connect(port).request("POST", "/v3/standby/takeover", b"").expect("a response");
    assert_eq!(rejected.status, 400, "{}", rejected.text());
    // The source cancelled the watch when authentication was enabled.
    wait_until("it follows again", || {
        try_coredctl(port, &["follow", "take-over", "--dry-run", "--allow-direct-writes"]).is_some()
    });
    let text = coredctl(port, &crate::standby_faults::TAKE_OVER);
    assert!(text.starts_with("Took over at revision "), "{text}");
    check();
    assert_eq!(coredctl(port, &["user", "list"]), "ann\nroot\n");
}

#[test]
#[ignore = "needs an etcd"]
fn users_of_an_etcd_are_taken_over() {
    takes_over_users(&etcd(), false);
    takes_over_users(&etcd(), true);
}

/// Checks that requests proxied by the standby do not run as root. The source identifies users by
/// their certificate's common name, and the standby connects to it with root's certificate.
fn does_not_lend_its_certificate(place: ServerSetup, enables_later: bool) {
    let authority = Authority::new(place.directory.path(), "authority");
    let [own, root, ann] = ["server", "root", "ann"].map(|name| authority.issue(name));
    let flag = |name: &str, path: &Path| format!("--{name}={}", path.display());
    let tls = |command: &mut Command, urls: &str| {
        command.args(["--listen-client-urls", urls, "--client-cert-auth", "--bcrypt-cost=4"]);
        command.args([flag("cert-file", &own.cert_file), flag("key-file", &own.key_file)]);
        command.arg(flag("trusted-ca-file", &authority.file));
    };
    let run = |url: &str, pair: &cored_config::tls::Pair, arguments: &str| {
        let output = common::ctl::without_timeouts()
            .args(["--endpoints", url, &flag("cacert", &authority.file)])
            .args([flag("cert", &pair.cert_file), flag("key", &pair.key_file)])
            .args(arguments.split(' '))
            .current_dir(authority.file.parent().expect("a directory"))
            .output()
            .expect("coredctl runs");
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(()) } else { Err(error) }
    };
    let there = format!("https://127.0.0.1:{}", place.client);
    let _source = Server::start_in(place, |command| tls(command, &there));
    let as_root = |arguments| run(&there, &root, arguments).expect(arguments);
    let users = ["user add root --no-password", "user grant-role root root", "user add ann:pw"];
    let role = ["role add a", "role grant-permission a readwrite a", "user grant-role ann a"];
    users
        .into_iter()
        .chain(role)
        .chain((!enables_later).then_some("auth enable"))
        .for_each(as_root);

    let (place, secure) = (ServerSetup::new(), common::free_port());
    let here = format!("https://127.0.0.1:{secure}");
    let nameless = authority
        .issue_with("nameless", |it| _ = it.distinguished_name.remove(rcgen::DnType::CommonName));
    tunnel(place.client, secure, &authority.client(Some(&nameless)));
    let member = Server::start_in(place, |command| {
        tls(command, &here);
        command.args([format!("--follow={there}"), flag("follow-cacert", &authority.file)]);
        command.args([flag("follow-cert", &root.cert_file), flag("follow-key", &root.key_file)]);
    });
    if enables_later {
        member.put("secret", "anyone may write");
        as_root("auth enable");
    }
    for arguments in ["get secret", "put secret x", "user grant-role ann root"] {
        let error = run(&here, &ann, arguments).expect_err(arguments);
        assert!(error.contains("the user of a client certificate"), "{arguments}: {error}");
    }
    for arguments in
        ["snapshot save s", "follow status", "member add m --learner --peer-urls=http://m:1"]
    {
        run(&here, &ann, arguments).expect_err(arguments);
    }
    run(&here, &ann, "--user=ann:pw put a x").expect("a password identifies the user");
    run(&here, &ann, "--user=ann:pw get secret").expect_err("only its own keys");
    has_no_permissions_without_a_token(&member);
    wait_until("root's certificate may take over", || {
        run(&here, &root, "follow take-over --allow-direct-writes").is_ok()
    });
    run(&here, &ann, "put a y").expect("now the certificate identifies the user");
}

fn has_no_permissions_without_a_token(member: &Server) {
    let port = member.place.client;
    let put = pb::PutRequest { key: "secret".into(), ..<_>::default() };
    for token in ["", "Bearer  x", "anonymous", "\u{e9}"] {
        let (code, text) = call_as(port, token, "/etcdserverpb.KV/Put", &put);
        assert!(matches!(code, 3 | 16), "{token:?}: {code} {text}");
    }
    let (status, error) = member.call("/v3/kv/range", &json!({ "key": b64("secret") }));
    assert_eq!((status, &error["message"]), (400, &json!("etcdserver: user name is empty")));
    let status = |verb, path| member.http().request(verb, path, b"").expect("a response").status;
    assert_eq!(status("PUT", "/v3/kv/raw/secret"), 400);
    assert_eq!(status("POST", "/v3/standby/status"), 400);
    assert_eq!(status("POST", "/v3/standby/takeover"), 400);
    let health = member.http().request("GET", "/health", b"").expect("a response");
    assert_eq!(health.status, 200, "{}", health.text());
    let create = json!({ "create_request": { "key": b64("secret") } });
    let first = member.http().stream("/v3/watch", &create).and_then(|mut watch| watch.next());
    assert_eq!(first.expect("a stream").expect("a message")["result"]["canceled"], true);
}

#[test]
fn a_proxied_call_does_not_run_as_the_user_of_the_follow_certificate() {
    does_not_lend_its_certificate(ServerSetup::new(), false);
    does_not_lend_its_certificate(ServerSetup::new(), true);
}

#[test]
#[ignore = "needs an etcd"]
fn a_call_proxied_to_an_etcd_does_not_run_as_the_user_of_the_follow_certificate() {
    for enables_later in [false, true] {
        let binary = common::etcd();
        does_not_lend_its_certificate(ServerSetup { binary, ..ServerSetup::new() }, enables_later);
    }
}

#[test]
fn a_large_response_is_proxied() {
    let source = Server::start();
    let standby = start_standby(&source, 1, &[]);
    // Large enough to need its own memory reservation.
    let large = "x".repeat(1 << 20);
    for n in 0..3 {
        source.put(&format!("long/{n}"), &large);
    }
    let range = json!({ "key": b64("long/"), "range_end": b64("long0") });
    let (_, response) = standby.call(0, "/v3/kv/range", &range);
    let values = response["kvs"].as_array().expect("keys").iter().map(|kv| text(&kv["value"]));
    assert!(values.eq(vec![large; 3]));
}

/// The values exceed the WAL segment size, a core's response memory, and the standby's own request
/// size limit.
#[test]
fn values_above_the_default_limit_are_replicated_and_survive_a_restart() {
    const BYTES: usize = 33 << 20;
    let source = Server::start_with(|command| _ = command.arg("--max-request-bytes=2147483648"));
    let put = |port, byte: u8| {
        let value = vec![byte; BYTES].into();
        let put = pb::PutRequest { key: vec![byte].into(), value, ..<_>::default() };
        let put = unary::<pb::PutResponse>(port, "/etcdserverpb.KV/Put", &put);
        put.expect("written").header.expect("a header").revision
    };
    let assert_has = |port, byte: u8| {
        let range = pb::RangeRequest { key: vec![byte].into(), ..<_>::default() };
        let range = unary::<pb::RangeResponse>(port, "/etcdserverpb.KV/Range", &range);
        assert!(range.expect("read").kvs[0].value == vec![byte; BYTES]);
    };
    // One value arrives in the snapshot, the other in the watch.
    put(source.place.client, b'a');
    let mut cluster = start_standby(&source, 3, &[]);
    let last = put(source.place.client, b'b');
    wait_until("it has caught up", || status(&cluster).revision == last);
    assert_has(cluster.ports()[0], b'b');
    wait_until("it takes over", || !take_over(&cluster, TAKE_OVER).follows);
    cluster.members[0].process.kill();
    cluster.restart(0);
    cluster.wait_ready(0);
    for port in cluster.ports() {
        assert_has(port, b'a');
        assert_has(port, b'b');
    }
}
