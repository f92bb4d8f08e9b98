//! Malicious and malformed network input. The sender gets an error, memory stays bounded, and other
//! clients are unaffected, which each test checks on a connection opened beforehand.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use crate::common;
use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;

use crate::common::attack::{Attack, MIB};
use crate::common::grpc::{self, Reply, Request, frame};
use crate::common::http::{b64, number};

const RANGE: &str = "/etcdserverpb.KV/Range";
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Reads until the server closes the connection. Returns what it sent, or `None` if it never
/// closed.
fn drain(mut socket: TcpStream) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        match socket.read(&mut chunk) {
            Ok(0) => return Some(bytes),
            Ok(n) => bytes.extend_from_slice(&chunk[..n]),
            Err(e) if e.kind() == std::io::ErrorKind::ConnectionReset => return Some(bytes),
            Err(_) => return None,
        }
    }
}

#[test]
fn garbage_on_the_port_closes_only_that_connection() {
    let mut attack = Attack::new();
    let noise: Vec<u8> =
        (0..70_000u32).map(|i| (i.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let settings = [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat();
    for (name, bytes) in [
        ("noise", noise),
        ("zeros", vec![0; 5_000]),
        ("a TLS hello", b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03".to_vec()),
        ("HTTP/0.9", b"GET /\r\n\r\n".to_vec()),
        ("an unknown version", b"GET / HTTP/7.3\r\n\r\n".to_vec()),
        ("spaces in the target", b"GET /a b c HTTP/1.1\r\n\r\n".to_vec()),
        ("a bare line feed", b"\n\n\n\n".to_vec()),
        ("a broken header", b"GET /health HTTP/1.1\r\nhost localhost\r\n\r\n".to_vec()),
        ("two lengths", b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\ncontent-length: 4\r\n\r\n{}  ".to_vec()),
        ("a negative length", b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ncontent-length: -3\r\n\r\n{}".to_vec()),
        ("a bad chunk", b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n{}".to_vec()),
        ("a corrupt preface", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\rX".to_vec()),
        ("frames on stream 0", [&settings[..], &[0, 0, 1, 0, 0, 0, 0, 0, 0, 7]].concat()),
        ("a frame of 16 MiB", [&settings[..], &[255, 255, 255, 0, 0, 0, 0, 0, 1]].concat()),
        ("headers that do not decode", [&settings[..], &[0, 0, 4, 1, 5, 0, 0, 0, 1, 255, 255, 255, 255]].concat()),
        ("a zero window update", [&settings[..], &[0, 0, 4, 8, 0, 0, 0, 0, 0, 0, 0, 0, 0]].concat()),
        ("settings on a stream", [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 1]].concat()),
        ("data before headers", [&settings[..], &[0, 0, 1, 0, 1, 0, 0, 0, 1, 7]].concat()),
    ] {
        let mut socket = attack.server.socket();
        // The server may close the connection while we are sending.
        let _ = socket.write_all(&bytes);
        let _ = socket.shutdown(Shutdown::Write);
        let response = drain(socket).unwrap_or_else(|| panic!("{name}: the connection stays open"));
        let response = String::from_utf8_lossy(&response);
        assert!(!response.contains(" 200 "), "{name}: {response}");
        attack.assert_others_served(name);
    }
    attack.assert_grew_less_than(32 * MIB, "garbage");
}

#[test]
fn malformed_grpc_is_rejected() {
    let mut attack = Attack::new();
    let good = pb::RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
    let raw = |body: &[u8]| {
        grpc::call(attack.server.place.client, &Request::raw(RANGE, Bytes::copy_from_slice(body)))
    };
    let broken = "grpc: error unmarshalling request";
    for (name, reply, code, text) in [
        ("a bad tag", raw(&frame(0, b"\xff\xff")), 13, broken),
        ("a length beyond the end", raw(&frame(0, b"\x0a\x7fa")), 13, broken),
        ("an unmatched end-group tag", raw(&frame(0, b"\x0a\x01a\x0c")), 13, broken),
        ("field 0", raw(&frame(0, b"\x02\x01a")), 13, broken),
        (
            "an endless varint",
            raw(&frame(0, b"\x18\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01")),
            13,
            broken,
        ),
        (
            "compressed without an encoding",
            raw(&frame(1, &good)),
            13,
            "grpc: compressed flag set with identity or empty encoding",
        ),
        (
            "4 GiB announced",
            raw(b"\0\xff\xff\xff\xff\x0a\x01a"),
            8,
            "grpc: received message larger than max (4294967295 vs. 2097152)",
        ),
        (
            "one byte too large",
            raw(b"\0\0\x20\0\x01\x0a\x01a"),
            8,
            "grpc: received message larger than max (2097153 vs. 2097152)",
        ),
    ] {
        assert_eq!(reply.code, code, "{name}: {reply:?}");
        assert!(reply.text.starts_with(text), "{name}: {reply:?}");
        assert_eq!(reply.http_status, 200, "{name}: {reply:?}");
    }
    for (name, body) in [
        ("nothing", vec![]),
        ("half a frame header", vec![0, 0]),
        ("half a message", [&frame(0, &good)[..], b""].concat()[..6].to_vec()),
        ("an unknown flag", frame(7, &good).to_vec()),
    ] {
        let reply = raw(&body);
        assert!(reply.code > 0 && reply.messages.is_empty(), "{name}: {reply:?}");
    }
    // Unknown fields come from a newer client and are not an error.
    let reply = raw(&frame(0, &[&good[..], b"\xf8\x3f\x01"].concat()));
    assert_eq!(reply.code, 0, "an unknown field: {reply:?}");
    attack.assert_others_served("malformed gRPC");
    // Deep nesting: transactions within transactions.
    for depth in [10, 90, 5_000, 100_000] {
        let reply =
            grpc::call(attack.port(), &Request::new("/etcdserverpb.KV/Txn", &nested(depth)));
        assert!(reply.broken.is_none() && reply.code >= 0, "depth {depth}: {reply:?}");
        attack.assert_others_served("deep nesting");
    }
}

/// An encoded transaction with `depth` nested levels.
fn nested(depth: usize) -> Vec<u8> {
    // success = 2, request_txn = 4, both length-delimited. Built from the inside, without
    // recursion.
    let mut bytes = Vec::new();
    for _ in 0..depth {
        for tag in [0x22, 0x12] {
            let mut outer = vec![tag];
            prost::encoding::encode_varint(bytes.len() as u64, &mut outer);
            if outer.len() + bytes.len() > 1_500_000 {
                return bytes;
            }
            outer.append(&mut bytes);
            bytes = outer;
        }
    }
    bytes
}

#[test]
fn invalid_requests_are_rejected() {
    let mut attack = Attack::new();
    let good = pb::RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec();
    let call = |change: &dyn Fn(&mut Request<'static>)| {
        let mut request = Request::new(RANGE, &good);
        change(&mut request);
        grpc::call(attack.server.place.client, &request)
    };
    let unsupported = call(&|r| r.content_type = "application/grpcx");
    assert_eq!(unsupported.http_status, 415, "{unsupported:?}");
    for valid_type in ["application/grpc", "application/grpc+proto"] {
        let reply = call(&|r| r.content_type = valid_type);
        assert_eq!((reply.code, reply.http_status), (0, 200), "{valid_type}: {reply:?}");
    }
    let get = call(&|r| r.method = "GET");
    assert!(get.http_status == 405 && get.code != 0, "{get:?}");
    let timeout = call(&|r| r.headers.push(("grpc-timeout", "banana")));
    assert!(timeout.http_status == 400 || timeout.code > 0, "{timeout:?}");
    let encoding = call(&|r| r.headers.push(("grpc-encoding", "snappy")));
    assert_eq!(encoding.code, 12, "{encoding:?}");
    let over = call(&|r| r.headers.push(("grpc-timeout", "0n")));
    assert_eq!((over.code, over.text.as_str()), (4, "context deadline exceeded"), "{over:?}");
    for path in ["/", "/etcdserverpb.KV", "/etcdserverpb.KV/", "/a/b"] {
        let reply = call(&|r| r.path = path);
        assert_eq!(reply.code, 12, "{path}: {reply:?}");
    }

    let mut http = attack.server.http();
    for (method, path, body, status) in [
        ("GET", "/v3/kv/range", "", 501),
        ("DELETE", "/v3/kv/put", "", 501),
        ("POST", "/v3/nothing", "{}", 404),
        ("POST", "/v3/kv/range", "{", 400),
        ("POST", "/v3/kv/range", "[]", 400),
        ("POST", "/v3/kv/range", "{\"key\":7}", 400),
        ("POST", "/v3/kv/range", "{\"key\":\"!\"}", 400),
        ("POST", "/v3/kv/range", "{\"key\":\"YQ==\",\"limit\":\"x\"}", 400),
        ("POST", "/v3/kv/range", "{\"key\":\"YQ==\"", 400),
        ("POST", "/v3/kv/range", "nonsense", 400),
        ("POST", "/health", "", 405),
        ("PUT", "/version", "", 405),
        ("GET", "/nothing", "", 404),
        ("GET", "/v2/keys", "", 404),
    ] {
        let response = http.request(method, path, body.as_bytes()).expect("a response");
        assert_eq!(response.status, status, "{method} {path} {body}: {}", response.text());
    }
    let deep = format!("{{\"compare\":{}{}}}", "[".repeat(200_000), "]".repeat(200_000));
    let response = http.request("POST", "/v3/kv/txn", deep.as_bytes()).expect("a response");
    assert_eq!(response.status, 400, "{}", response.text());
    attack.assert_others_served("wrong requests");
}

/// Sends an oversized gRPC message, an endless JSON body and endless HTTP headers.
#[test]
fn oversized_requests_are_rejected_while_being_received() {
    let mut attack = Attack::new();
    let huge = pb::PutRequest {
        key: "k".into(),
        value: vec![b'v'; 30 << 20].into(),
        ..Default::default()
    };
    let reply =
        grpc::call(attack.port(), &Request::new("/etcdserverpb.KV/Put", &huge.encode_to_vec()));
    assert!(reply.code == 8 || reply.broken.is_some(), "{reply:?}");
    // An endless body. The server need not read all of it.
    let mut socket = attack.server.socket();
    socket
        .write_all(b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n")
        .expect("sent");
    let chunk = [b"10000\r\n".to_vec(), vec![b' '; 65_536], b"\r\n".to_vec()].concat();
    for _ in 0..2_000 {
        if socket.write_all(&chunk).is_err() {
            break;
        }
    }
    attack.assert_others_served("an endless body");
    drop(socket);
    // Endless headers.
    let mut socket = attack.server.socket();
    socket.write_all(b"GET /health HTTP/1.1\r\n").expect("sent");
    let line = format!("x-{}: {}\r\n", "n".repeat(100), "v".repeat(8_000));
    let rejected = (0..4_000).any(|_| socket.write_all(line.as_bytes()).is_err());
    assert!(rejected, "32 MB of headers were accepted");
    attack.assert_others_served("endless headers");
    attack.assert_grew_less_than(64 * MIB, "oversize");
}

/// Leaves a partial request on each of many connections.
#[test]
fn incomplete_requests_use_bounded_memory() {
    let mut attack = Attack::new();
    let mut open = Vec::new();
    for _ in 0..100 {
        for part in [
            &b""[..],
            b"G",
            b"PRI * HT",
            b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\n",
            b"POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ncontent-length: 100\r\n\r\n{\"key\":",
            PREFACE,
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x05\x01\x04\0\0\0\x01",
        ] {
            let mut socket = attack.server.socket();
            socket.write_all(part).expect("sent");
            open.push(socket);
        }
    }
    attack.assert_others_served("partial requests");
    attack.assert_grew_less_than(128 * MIB, "700 partial requests");
    drop(open);
    attack.assert_others_served("partial requests, abandoned");
}

#[test]
fn ten_thousand_idle_connections_use_bounded_memory() {
    let limit = raise_nofile();
    let wanted = common::count("CORED_IDLE", 10_000)
        .min(usize::try_from(limit).unwrap_or(usize::MAX).saturating_sub(500));
    let mut attack = Attack::new();
    let mut idle = Vec::new();
    for i in 0..wanted {
        let mut socket = TcpStream::connect(attack.server.address())
            .unwrap_or_else(|e| panic!("connection {i} of {wanted}: {e}"));
        if i % 2 == 0 {
            // A client that has connected but sends no requests, as in a connection pool.
            socket.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0]].concat()).expect("sent");
        }
        idle.push(socket);
        if i % 2_000 == 0 {
            attack.assert_others_served("idle connections");
        }
    }
    attack.assert_others_served("all idle connections");
    attack.assert_grew_less_than(
        wanted as u64 * 64 * 1024 + 64 * MIB,
        &format!("{wanted} idle connections"),
    );
    drop(idle);
    attack.assert_others_served("closing the idle connections");
}

/// Raises the limit of open files to its maximum and returns it. The server inherits it.
fn raise_nofile() -> u64 {
    let maximum = getrlimit(Resource::Nofile).maximum;
    setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("it is allowed");
    maximum.unwrap_or(u64::MAX)
}

/// CVE-2023-44487: streams are opened and reset as fast as possible.
#[test]
fn rapid_resets_use_bounded_memory() {
    let mut attack = Attack::new();
    let good = Request::new(
        RANGE,
        &pb::RangeRequest { key: "a".into(), ..Default::default() }.encode_to_vec(),
    )
    .body;
    grpc::runtime().block_on(async {
        for _ in 0..3 {
            let mut send = grpc::connect(attack.server.place.client).await.expect("a connection");
            for _ in 0..20_000 {
                let Ok(ready) = send.clone().ready().await else { break };
                send = ready;
                let head = http::Request::post(format!("http://localhost{RANGE}"))
                    .header("content-type", "application/grpc")
                    .body(())
                    .expect("a request");
                let Ok((response, mut body)) = send.send_request(head, false) else { break };
                let _ = body.send_data(good.clone(), true);
                tokio::task::yield_now().await;
                body.send_reset(h2::Reason::CANCEL);
                drop(response);
            }
        }
    });
    attack.assert_others_served("rapid resets");
    attack.assert_grew_less_than(64 * MIB, "rapid resets");
}

/// Opens more streams than a connection allows, and leaves them open.
#[test]
fn unclosed_streams_use_bounded_memory() {
    let server =
        common::Server::start_with(|command| _ = command.arg("--max-concurrent-streams=10000"));
    let mut attack = Attack::on(server);
    grpc::runtime().block_on(async {
        let mut send = grpc::connect(attack.server.place.client).await.expect("a connection");
        let mut open = Vec::new();
        let opened = async {
            for _ in 0..20_000 {
                let Ok(ready) = send.clone().ready().await else { break };
                send = ready;
                let head = http::Request::post("http://localhost/etcdserverpb.Watch/Watch")
                    .header("content-type", "application/grpc")
                    .body(())
                    .expect("a request");
                let Ok(stream) = send.send_request(head, false) else { break };
                open.push(stream);
            }
            // The server responds to the streams within its limit. The others wait in the client.
            for (response, _) in open.iter_mut().take(10_000) {
                let _ = response.await;
            }
        };
        tokio::time::timeout(common::TIMEOUT, opened).await.expect("the streams are opened");
        println!("{} streams were opened", open.len());
    });
    attack.assert_others_served("unclosed streams");
    attack.assert_grew_less_than(128 * MIB, "unclosed streams");
}

/// Frames that are almost free to send must not cost the server memory. The client never reads the
/// responses, and never finishes some header blocks.
#[test]
fn frame_floods_use_bounded_memory() {
    let ping = [0, 0, 8, 6, 0, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8].to_vec();
    let settings = [0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 4, 0, 0, 255, 255].to_vec();
    let headers = [0, 0, 1, 1, 0, 0, 0, 0, 1, 0x82].to_vec();
    let more = [
        vec![0, 64, 0, 9, 0, 0, 0, 0, 1],
        [0x00, 0x01, b'a', 0x01, b'b'].repeat(16_384 / 5 + 1)[..16_384].to_vec(),
    ]
    .concat();
    let empty = [0, 0, 0, 9, 0, 0, 0, 0, 1].to_vec();
    let mut attack = Attack::new();
    for (name, first, again, times) in [
        ("pings", vec![], ping, 400_000),
        ("settings", vec![], settings, 400_000),
        ("continuations", headers.clone(), more, 4_000),
        ("empty continuations", headers, empty, 400_000),
    ] {
        let mut socket = attack.server.socket();
        socket.set_write_timeout(Some(Duration::from_secs(3))).expect("an option");
        socket.write_all(&[PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0], &first].concat()).expect("sent");
        let block = again.repeat((65_536 / again.len()).max(1));
        let mut sent = 0;
        while sent < again.len() * times && socket.write_all(&block).is_ok() {
            sent += block.len();
        }
        attack.assert_others_served(name);
        attack.assert_grew_less_than(96 * MIB, name);
    }
}

/// A client with 500 watchers reads nothing. The server must not buffer all its events, and writers
/// must not block on it.
#[test]
fn a_watcher_that_does_not_read_uses_bounded_memory() {
    let mut attack = Attack::new();
    let mut stalled = attack.server.socket();
    let mut body = String::new();
    for _ in 0..500 {
        body += &json!({"create_request": {"key": b64("flood/"), "range_end": b64("flood0")}})
            .to_string();
    }
    let head =
        format!("POST /v3/watch HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", body.len());
    stalled.write_all(&[head.as_bytes(), body.as_bytes()].concat()).expect("sent");
    let value = "v".repeat(64 << 10);
    for i in 0..64 {
        attack
            .other_client
            .put(&format!("flood/{i}"), &value)
            .expect("a response")
            .expect("accepted");
    }
    // 500 watches × 64 values × 64 KiB would be 2 GiB.
    attack.assert_others_served("a watcher that does not read");
    attack.assert_grew_less_than(512 * MIB, "a watcher that does not read");
    drop(stalled);
    attack.assert_others_served("closing a watcher that did not read");
}

/// Clients request large responses and never read them.
#[test]
fn unread_responses_use_bounded_memory() {
    let mut attack = Attack::new();
    let value = "v".repeat(1 << 20);
    for i in 0..20 {
        attack
            .other_client
            .put(&format!("big/{i:02}"), &value)
            .expect("a response")
            .expect("accepted");
    }
    attack.memory_bytes = attack.server.memory_bytes();
    let body = json!({"key": b64("big/"), "range_end": b64("big0")}).to_string();
    let head =
        format!("POST /v3/kv/range HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n", body.len());
    let mut stalled = Vec::new();
    for _ in 0..8 {
        let mut socket = attack.server.socket();
        // Pipeline many requests on one connection without reading any response.
        for _ in 0..50 {
            socket.write_all(&[head.as_bytes(), body.as_bytes()].concat()).expect("sent");
        }
        stalled.push(socket);
    }
    attack.assert_others_served("readers that do not read");
    // One response per connection may be buffered (27 MB as JSON), but not all 400.
    attack.assert_grew_less_than(1_500 * MIB, "readers that do not read");
    drop(stalled);
    attack.assert_others_served("closing readers that did not read");
}

#[test]
fn clients_that_disconnect_mid_call_leak_nothing() {
    let mut attack = Attack::new();
    for i in 0..300 {
        let mut socket = attack.server.socket();
        let body = json!({"key": b64(format!("leave/{i}")), "value": b64("x")}).to_string();
        let head = format!(
            "POST /v3/kv/put HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(head.as_bytes()).expect("sent");
        drop(socket);
        let mut watch = attack.server.socket();
        let body = json!({"create_request": {"key": b64("leave/")}}).to_string();
        let head = format!(
            "POST /v3/watch HTTP/1.1\r\nhost: a\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        watch.write_all(head.as_bytes()).expect("sent");
        drop(watch);
    }
    attack.assert_others_served("disconnecting clients");
    // No abandoned put may have been applied twice, so every key has version 1.
    let range = json!({"key": b64("leave/"), "range_end": b64("leave0")});
    let (_, response) = attack.server.call("/v3/kv/range", &range);
    for kv in response["kvs"].as_array().into_iter().flatten() {
        assert_eq!(number(&kv["version"]), 1, "{kv}");
    }
    attack.assert_grew_less_than(64 * MIB, "disconnecting clients");
}

#[test]
fn calls_of_unknown_methods_return_an_error() {
    if common::skips_other_server() {
        return;
    }
    let mut attack = Attack::new();
    let path = "/etcdserverpb.Maintenance/Upgrade";
    let Reply { code, text, .. } = grpc::call(attack.port(), &Request::new(path, &[]));
    assert_eq!(code, 12, "{path}: {text}");
    attack.assert_others_served("calls of unknown methods");
}
