//! Authentication and authorization in the real binary: known vulnerabilities of other stores,
//! streams whose client loses its permission, and secrets leaking into files or logs.
//! `tests/clients/auth` tests every RPC with every kind of user.

use std::path::Path;

use crate::common;
use crate::common::auth::{add_role, add_user, error_of, log_in};
use crate::common::grpc::{self, frame, runtime};
use crate::common::{Server, http::b64};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::{Bytes, BytesMut};
use cored_proto::authpb::{Permission, permission::Type};
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use pb::watch_request::RequestUnion;
use prost::Message;
use serde_json::json;

const EMPTY: (i32, &str) = (3, "etcdserver: user name is empty");
const DENIED: (i32, &str) = (7, "etcdserver: permission denied");
const UNAVAILABLE: &str = "14";
const DENIED_WATCH: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const FAILED: (i32, &str) = (3, "etcdserver: authentication failed, invalid user ID or password");

fn is_error(rejection: Option<(i32, String)>, expected: (i32, &str)) -> bool {
    rejection.is_some_and(|(code, text)| (code, text.as_str()) == expected)
}

/// A server with authentication enabled: `root`, and `ann`, who may read `a/…` and write `w/…`.
fn server_with_auth() -> Server {
    let server = Server::start_with(|command| {
        command.args(["--bcrypt-cost", "4", "--enable-pprof"]);
    });
    add_user(server.port(), "", "root", "root's", "root");
    add_role(server.port(), "", "reader", Type::Read, "a/", "a0");
    add_role(server.port(), "", "writer", Type::Write, "w/", "w0");
    add_user(server.port(), "", "ann", "ann's", "reader");
    let grant = pb::AuthUserGrantRoleRequest { user: "ann".into(), role: "writer".into() };
    assert_eq!(error_of(server.port(), "", "Auth/UserGrantRole", &grant), None);
    assert_eq!(error_of(server.port(), "", "Auth/AuthEnable", &pb::AuthEnableRequest {}), None);
    server
}

fn put(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), ..Default::default() }
}

fn txn(op: Op) -> pb::TxnRequest {
    let success = vec![pb::RequestOp { request: Some(op) }];
    pb::TxnRequest { success, ..Default::default() }
}

fn get(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

/// Regression tests for authorization vulnerabilities found in other stores.
#[test]
fn known_security_holes_are_closed() {
    let server = server_with_auth();
    let (root, ann) =
        (log_in(server.port(), "root", "root's"), log_in(server.port(), "ann", "ann's"));
    let (root, ann) = (&*root.expect("logged in"), &*ann.expect("logged in"));
    let grant = pb::LeaseGrantRequest { ttl: 600, id: 7 };
    assert_eq!(error_of(server.port(), root, "Lease/LeaseGrant", &grant), None);
    let leased = pb::PutRequest { lease: 7, ..put("secret") };
    assert_eq!(error_of(server.port(), root, "KV/Put", &leased), None);

    // CVE-2026-33413: some calls did not check permissions at all.
    let member_list = pb::MemberListRequest::default();
    assert!(is_error(error_of(server.port(), "", "Cluster/MemberList", &member_list), EMPTY));
    let alarm = pb::AlarmRequest { action: 1, member_id: 1, alarm: 1 };
    assert!(is_error(
        error_of(server.port(), "", "Maintenance/Alarm", &pb::AlarmRequest::default()),
        EMPTY
    ));
    assert!(is_error(error_of(server.port(), ann, "Maintenance/Alarm", &alarm), DENIED));
    assert!(is_error(
        error_of(server.port(), "", "Lease/LeaseGrant", &pb::LeaseGrantRequest::default()),
        EMPTY
    ));
    let revoke = pb::LeaseRevokeRequest { id: 7 };
    assert!(is_error(error_of(server.port(), ann, "Lease/LeaseRevoke", &revoke), DENIED));
    assert!(is_error(
        error_of(server.port(), ann, "KV/Compact", &pb::CompactionRequest::default()),
        DENIED
    ));

    // CVE-2026-33343: the operations of nested transactions were not checked.
    for op in [
        Op::RequestRange(get("secret")),
        Op::RequestPut(put("secret")),
        Op::RequestDeleteRange(pb::DeleteRangeRequest {
            key: "secret".into(),
            ..Default::default()
        }),
    ] {
        let nested = txn(Op::RequestTxn(txn(op)));
        assert!(is_error(error_of(server.port(), ann, "KV/Txn", &nested), DENIED), "{nested:?}");
    }

    // CVE-2026-44283: in a transaction, a put could return a previous value that the user may not
    // read, and could use a lease whose other keys the user may not write.
    for forbidden in
        [pb::PutRequest { prev_kv: true, ..put("w/1") }, pb::PutRequest { lease: 7, ..put("w/1") }]
    {
        assert!(is_error(error_of(server.port(), ann, "KV/Put", &forbidden), DENIED));
        assert!(is_error(
            error_of(server.port(), ann, "KV/Txn", &txn(Op::RequestPut(forbidden))),
            DENIED
        ));
    }
    assert_eq!(error_of(server.port(), ann, "KV/Txn", &txn(Op::RequestPut(put("w/1")))), None);

    // LeaseTimeToLive listed keys that the user may not read.
    let time = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    assert!(is_error(error_of(server.port(), ann, "Lease/LeaseTimeToLive", &time), DENIED));

    // A permission for an empty range was treated as unbounded.
    let perm = Permission { perm_type: 0, key: "b".into(), range_end: "b".into() };
    let grant = pb::AuthRoleGrantPermissionRequest { name: "reader".into(), perm: Some(perm) };
    let expected = (3, "etcdserver: invalid auth management");
    assert!(is_error(error_of(server.port(), root, "Auth/RoleGrantPermission", &grant), expected));

    // GHSA-xg4h-6gfc-h4m8: a user with permission for one key could watch all keys after it.
    add_role(server.port(), root, "one", Type::Read, "k", "");
    add_user(server.port(), root, "bob", "bob's", "one");
    let bob = log_in(server.port(), "bob", "bob's").expect("logged in");
    let mut stream = WatchStream::open(&server, &bob);
    let ranges = [("k", "\0"), ("k", "l"), ("", "\0"), ("k", "")];
    let reasons = ranges.map(|(key, end)| stream.create(key, end).cancel_reason);
    assert_eq!(reasons, [DENIED_WATCH, DENIED_WATCH, DENIED_WATCH, ""]);
}

struct WatchStream {
    runtime: tokio::runtime::Runtime,
    requests: h2::SendStream<Bytes>,
    /// The pending response headers, until the first message has been read.
    response: Option<h2::client::ResponseFuture>,
    body: Option<h2::RecvStream>,
    pending: BytesMut,
}

impl WatchStream {
    fn open(server: &Server, token: &str) -> WatchStream {
        let (port, runtime) = (server.place.client, runtime());
        let (response, requests) = runtime.block_on(async {
            let mut send = grpc::connect(port).await.expect("connected");
            let uri = format!("http://127.0.0.1:{port}/etcdserverpb.Watch/Watch");
            let head = http::Request::post(uri)
                .header("content-type", "application/grpc")
                .header("te", "trailers")
                .header("token", token);
            let head = head.body(()).expect("a request");
            send.send_request(head, false).expect("sent")
        });
        let response = Some(response);
        WatchStream { runtime, requests, response, body: None, pending: BytesMut::new() }
    }

    /// Creates a watcher and returns the response.
    fn create(&mut self, key: &str, range_end: &str) -> pb::WatchResponse {
        let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
        let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.requests.send_data(frame(0, &request.encode_to_vec()), false).expect("sent");
        self.receive()
    }

    /// Waits for the gRPC status. Before it, each of the `watchers` learns only how far it has come.
    fn end(&mut self, watchers: usize) -> String {
        for _ in 0..watchers {
            let progress = self.receive();
            assert!(progress.events.is_empty() && !progress.canceled, "{progress:?}");
        }
        let body = self.body.as_mut().expect("it has had a response");
        self.runtime.block_on(async {
            let chunk = tokio::time::timeout(common::TIMEOUT, body.data()).await.expect("in time");
            assert!(chunk.is_none() && self.pending.is_empty(), "{chunk:?}");
            let trailers = body.trailers().await.expect("open").expect("trailers");
            trailers["grpc-status"].to_str().expect("a number").to_owned()
        })
    }

    fn receive(&mut self) -> pb::WatchResponse {
        let WatchStream { runtime, response, body, pending, .. } = self;
        runtime.block_on(async {
            if let Some(response) = response.take() {
                *body = Some(response.await.expect("a response").into_body());
            }
            let body = body.as_mut().expect("it came with the response");
            loop {
                if let Some((&[_, a, b, c, d], rest)) = pending.split_first_chunk()
                    && rest.len() >= u32::from_be_bytes([a, b, c, d]) as usize
                {
                    let len = u32::from_be_bytes([a, b, c, d]) as usize;
                    let message = pending.split_to(5 + len).split_off(5);
                    return pb::WatchResponse::decode(message).expect("a response");
                }
                let chunk = tokio::time::timeout(common::TIMEOUT, body.data()).await;
                let chunk = chunk.expect("in time").expect("open").expect("a chunk");
                pending.extend_from_slice(&chunk);
            }
        })
    }
}

/// etcd checks permissions only when a watcher is created.
#[test]
fn a_watcher_ends_only_with_its_permission_or_its_password() {
    let server = server_with_auth();
    let root = &*log_in(server.port(), "root", "root's").expect("logged in");
    add_role(server.port(), root, "more", Type::Read, "m/", "m0");
    add_user(server.port(), root, "bob", "bob's", "more");
    let grant = pb::AuthUserGrantRoleRequest { user: "bob".into(), role: "reader".into() };
    assert_eq!(error_of(server.port(), root, "Auth/UserGrantRole", &grant), None);

    let mut stream =
        WatchStream::open(&server, &log_in(server.port(), "bob", "bob's").expect("logged in"));
    let (more, a) = (stream.create("m/", "m0"), stream.create("a/", "a0"));
    assert!(!more.canceled && !a.canceled);
    let revoke = pb::AuthUserRevokeRoleRequest { name: "bob".into(), role: "more".into() };
    assert_eq!(error_of(server.port(), root, "Auth/UserRevokeRole", &revoke), None);
    assert_eq!(error_of(server.port(), root, "KV/Put", &put("a/1")), None);
    assert_eq!(stream.receive().watch_id, a.watch_id);

    // The permission returns before the watcher's next event.
    let grant = pb::AuthUserGrantRoleRequest { user: "bob".into(), role: "more".into() };
    assert_eq!(error_of(server.port(), root, "Auth/UserGrantRole", &grant), None);
    assert_eq!(error_of(server.port(), root, "KV/Put", &put("m/1")), None);
    let event = stream.receive();
    assert_eq!((event.watch_id, event.events.len()), (more.watch_id, 1));

    assert_eq!(error_of(server.port(), root, "Auth/UserRevokeRole", &revoke), None);
    assert_eq!(error_of(server.port(), root, "KV/Put", &put("m/2")), None);
    let denial = stream.receive();
    assert_eq!((denial.watch_id, denial.canceled), (more.watch_id, true));
    assert_eq!((&*denial.cancel_reason, denial.events.len()), (DENIED_WATCH, 0));
    assert_eq!(stream.create("m/", "m0").cancel_reason, DENIED_WATCH);

    let set_password = |password: &str| {
        let (name, password) = ("bob".into(), password.into());
        let change = pb::AuthUserChangePasswordRequest { name, password, ..Default::default() };
        assert_eq!(error_of(server.port(), root, "Auth/UserChangePassword", &change), None);
    };
    set_password("bob's");
    assert_eq!(error_of(server.port(), root, "KV/Put", &put("a/2")), None);
    let event = stream.receive();
    assert_eq!((event.watch_id, event.events.len()), (a.watch_id, 1));
    set_password("another");
    assert_eq!(stream.end(1), UNAVAILABLE);
}

#[test]
fn a_watch_stream_outlives_its_token() {
    let server = server_with_auth();
    let port = server.port();
    let token = log_in(port, "ann", "ann's").expect("logged in");
    let mut stream = WatchStream::open(&server, &token);
    let first = stream.create("a/1", "");
    // This invalidates all tokens.
    let root = log_in(port, "root", "root's").expect("logged in");
    assert_eq!(error_of(port, &root, "Auth/AuthDisable", &pb::AuthDisableRequest {}), None);
    assert_eq!(error_of(port, "", "Auth/AuthEnable", &pb::AuthEnableRequest {}), None);
    assert!(WatchStream::open(&server, &token).create("a/1", "").canceled);

    assert_eq!(stream.create("w/", "w0").cancel_reason, DENIED_WATCH);
    let second = stream.create("a/2", "");
    let root = log_in(port, "root", "root's").expect("logged in");
    for (key, watcher) in [("a/1", first), ("a/2", second)] {
        assert_eq!(error_of(port, &root, "KV/Put", &put(key)), None);
        let event = stream.receive();
        assert_eq!((event.watch_id, event.events.len()), (watcher.watch_id, 1));
    }
}

#[test]
fn an_idle_watch_outlives_a_compaction_and_repeated_changes_of_its_password() {
    let server = server_with_auth();
    let port = server.port();
    let root = &*log_in(port, "root", "root's").expect("logged in");
    let mut watch = common::ctl::without_timeouts();
    watch.arg(format!("--endpoints=127.0.0.1:{port}"));
    let watcher =
        common::Process::spawn(watch.args(["--user=ann:ann's", "watch", "--prefix", "a/"]));
    common::wait::wait_until("it watches", || {
        assert_eq!(error_of(port, root, "KV/Put", &put("a/first")), None);
        watcher.output.text().contains("a/first")
    });
    (0..3).for_each(|_| assert_eq!(error_of(port, root, "KV/Put", &put("other")), None));
    let mut client = common::client::Client::of(port, common::TIMEOUT).with_token(root);
    let latest: pb::PutResponse =
        client.call("/etcdserverpb.KV/Put", &put("other")).expect("written");
    let revision = latest.header.expect("a header").revision;
    let compaction = pb::CompactionRequest { revision, physical: false };
    assert_eq!(error_of(port, root, "KV/Compact", &compaction), None);
    let change = pb::AuthUserChangePasswordRequest {
        name: "ann".into(),
        password: "ann's".into(),
        ..Default::default()
    };
    (0..5).for_each(|_| assert_eq!(error_of(port, root, "Auth/UserChangePassword", &change), None));
    assert_eq!(error_of(port, root, "KV/Put", &put("a/second")), None);
    assert!(watcher.output.wait_for("a/second", 0), "{}", watcher.output.text());
}

/// CVE-2018-16886 and CVE-2020-15136, where the gateway took the user from a certificate, are
/// covered by `tests/clients/tls`.
#[test]
fn the_json_gateway_accepts_tokens() {
    let server = server_with_auth();
    let (status, response) = server.call("/v3/kv/range", &json!({"key": b64("a/1")}));
    assert_eq!((status, response["message"].as_str()), (400, Some(EMPTY.1)));
    let credentials = json!({"name": "ann", "password": "ann's"});
    let (status, response) = server.call("/v3/auth/authenticate", &credentials);
    assert_eq!(status, 200);
    let token = response["token"].as_str().expect("a token");
    for (authorization, expected) in
        [(token.to_owned(), 200), (format!("Bearer {token}"), 200), (format!("{token}x"), 401)]
    {
        let body = json!({"key": b64("a/1")}).to_string();
        let mut http = server.http();
        let head = format!(
            "POST /v3/kv/range HTTP/1.1\r\nhost: x\r\nauthorization: {authorization}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        std::io::Write::write_all(http.stream.get_mut(), head.as_bytes()).expect("sent");
        assert_eq!(http.response().expect("a response").status, expected, "{authorization}");
    }

    // These pages expose other users' keys and addresses, so only root may read them.
    let root = log_in(server.port(), "root", "root's").expect("logged in");
    for path in ["/debug/hot", "/debug/slow", "/debug/pprof/profile?seconds=1"] {
        for (authorization, expected) in
            [("", 400), ("wrong", 401), (token, 403), (&format!("Bearer {root}"), 200)]
        {
            let mut http = server.http();
            let header = format!("authorization: {authorization}\r\n");
            let header = if authorization.is_empty() { "" } else { &header };
            let head = format!("GET {path} HTTP/1.1\r\nhost: x\r\n{header}\r\n");
            std::io::Write::write_all(http.stream.get_mut(), head.as_bytes()).expect("sent");
            let response = http.response().expect("a response");
            assert_eq!(response.status, expected, "{path} {authorization}");
            if path.ends_with("hot") {
                assert_eq!(response.text().contains(&b64("a/1")), expected == 200);
            }
        }
    }
}

/// CVE-2021-28235: the log contained the password of an Authenticate request.
#[test]
fn secrets_never_appear_in_files_or_logs() {
    let secrets = ["planted-root", "planted-ann", "planted-later", "planted-wrong"];
    let log = common::directory();
    let log = log.path().join("log");
    let options = |command: &mut std::process::Command| {
        let log = log.to_str().expect("a path");
        let outputs = format!("stderr,{log}");
        command.args(["--bcrypt-cost", "4", "--log-level", "debug", "--log-outputs", &outputs]);
    };
    let mut server = Server::start_with(options);
    add_user(server.port(), "", "root", secrets[0], "root");
    assert_eq!(error_of(server.port(), "", "Auth/AuthEnable", &pb::AuthEnableRequest {}), None);
    let root = &*log_in(server.port(), "root", secrets[0]).expect("logged in");
    add_user(server.port(), root, "ann", secrets[1], "root");
    let ann = log_in(server.port(), "ann", secrets[1]).expect("logged in");
    let change = pb::AuthUserChangePasswordRequest {
        name: "ann".into(),
        password: secrets[2].into(),
        ..Default::default()
    };
    assert_eq!(error_of(server.port(), root, "Auth/UserChangePassword", &change), None);
    assert!(is_error(log_in(server.port(), "ann", secrets[3]).err(), FAILED));
    assert!(is_error(log_in(server.port(), secrets[3], secrets[3]).err(), FAILED));
    // Users are stored in the WAL at first, and in a checkpoint after the defragmentation.
    assert_no_secrets(&server, &log, &secrets, &[root, &ann]);
    assert_eq!(
        error_of(server.port(), root, "Maintenance/Defragment", &pb::DefragmentRequest {}),
        None
    );
    assert_no_secrets(&server, &log, &secrets, &[root, &ann]);

    // After a crash, users and passwords still exist, but tokens do not.
    server.process.kill();
    server.restart_with(options);
    let invalid = (16, "etcdserver: invalid auth token");
    assert!(is_error(error_of(server.port(), root, "KV/Put", &put("a")), invalid));
    assert!(is_error(log_in(server.port(), "ann", secrets[1]).err(), FAILED));
    let ann = log_in(server.port(), "ann", secrets[2]).expect("logged in");
    assert_eq!(error_of(server.port(), &ann, "KV/Put", &put("a")), None);
    assert_no_secrets(&server, &log, &secrets, &[root, &ann]);
    server.stop();
    assert_no_secrets(&server, &log, &secrets, &[root, &ann]);
}

#[test]
fn secret_flags_never_appear_on_http_pages_or_in_logs() {
    let secret = "planted-mark";
    let server = Server::start_with(|command| {
        command.args(["--discovery-password", secret, "--log-level=debug", "--enable-pprof"]);
        command
            .env("ETCD_DISCOVERY_USER", format!("ann:{secret}"))
            .env("ETCD_ROOT_PASSWORD", secret);
    });
    for path in [
        "/",
        "/health",
        "/readyz?verbose",
        "/version",
        "/metrics",
        "/debug/vars",
        "/debug/hot",
        "/debug/slow",
        "/debug/pprof/cmdline",
        "/debug/pprof/profile?seconds=1",
    ] {
        let page = server.http().request("GET", path, b"").expect("a response").text();
        assert!(!page.contains(secret), "{path}: {page}");
        assert!(path != "/debug/vars" || page.contains("--discovery-password"), "{page}");
    }
    let output = server.process.output.text();
    assert!(output.contains("ETCD_DISCOVERY_USER") && !output.contains(secret), "{output}");
}

/// Panics if a secret is in the data directory, in the log or in the server's output, as text or as
/// base64.
fn assert_no_secrets(server: &Server, log: &Path, secrets: &[&str], tokens: &[&str]) {
    let mut forms = Vec::new();
    for secret in secrets.iter().chain(tokens) {
        forms.push(secret.to_string());
        // A secret's base64 encoding depends on its alignment within the surrounding bytes, so
        // there are three variants.
        forms.extend((0..3).map(|skip| {
            let whole = (secret.len() - skip) / 3 * 3;
            BASE64_STANDARD_NO_PAD.encode(&secret.as_bytes()[skip..skip + whole])
        }));
    }
    let output = server.process.output.text();
    assert!(forms.iter().all(|form| !output.contains(form)), "{output}");
    let patterns = log.with_file_name("patterns");
    let found = |patterns_text: &str| {
        std::fs::write(&patterns, patterns_text).expect("written");
        let mut grep = std::process::Command::new("grep");
        grep.arg("-raoFf").arg(&patterns).arg(log).arg(server.place.data());
        String::from_utf8_lossy(&grep.output().expect("grep runs").stdout).into_owned()
    };
    assert_eq!(found(&forms.join("\n")), "");
    // Check that the search works: it must find the password hashes.
    assert!(found("$2a$04$").contains("$2a$04$"));
}
