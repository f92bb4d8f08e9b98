//! Compares what a careful client ignores, and others rely on: where watch messages end while writes are
//! concurrent, and the bytes of HTTP/1.1 response heads.

use std::io::{BufRead as _, BufReader, Write as _};

use serde_json::json;

use crate::common::http::b64;
use crate::common::{self, Server, ServerSetup};
use crate::current_watchers::{Route, watch_bursts};

/// etcd and cored, with the same CORS setting.
fn servers() -> [Server; 2] {
    let etcd = ServerSetup { binary: common::etcd(), ..ServerSetup::new() };
    [etcd, ServerSetup::new()]
        .map(|place| Server::start_in(place, |command| _ = command.arg("--cors=*")))
}

#[test]
#[ignore = "needs an etcd"]
fn watch_messages_have_the_same_boundaries() {
    let [etcd, cored] = servers().map(|server| {
        let routes = [Route::Grpc, Route::Json].map(|route| (route, server.port()));
        watch_bursts(&routes, server.port(), 100)
    });
    assert_eq!(etcd, cored);
}

/// Returns the lines of the response's head. The headers are sorted, and lack the values that must
/// differ.
fn head(server: &Server, request: &str) -> Vec<String> {
    let mut socket = BufReader::new(server.socket());
    socket.get_mut().write_all(request.as_bytes()).expect("sent");
    let mut lines = Vec::new();
    loop {
        let mut line = String::new();
        assert!(socket.read_line(&mut line).expect("a response") > 0, "it ends after {lines:?}");
        match line.split_once(": ") {
            Some((name @ ("Date" | "Content-Length"), _)) => lines.push(name.to_owned()),
            _ if line == "\r\n" => break,
            _ => lines.push(line),
        }
    }
    lines[1..].sort();
    lines
}

#[test]
#[ignore = "needs an etcd"]
fn response_heads_have_the_same_bytes() {
    const UPGRADE: &str = "Connection: Upgrade\r\nUpgrade: websocket\r\n";
    let websocket = format!(
        "{UPGRADE}Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n"
    );
    let with_token = format!("{websocket}Sec-WebSocket-Protocol: Bearer, token\r\n");
    let key = json!({"key": b64("a")}).to_string();
    let watch = json!({"create_request": {"key": b64("a")}}).to_string();
    let [etcd, cored] = servers();
    for (line, headers, body) in [
        ("POST /v3/kv/put", "", &*key),
        ("POST /v3/kv/range", "Connection: close\r\n", &key),
        ("POST /v3/kv/put", "", "{}"),
        ("POST /v3/watch", "", &watch),
        ("POST /v3/lease/keepalive", "", r#"{"ID":5}"#),
        ("POST /v3/unknown", "", ""),
        ("POST /v3//kv/put", "", ""),
        ("GET /v3/kv/put", "", ""),
        ("OPTIONS /v3/kv/put", "", ""),
        ("GET /v3/watch", &websocket, ""),
        ("GET /v3/watch", &with_token, ""),
        ("GET /v3/watch", UPGRADE, ""),
        ("GET /version", "", ""),
        ("GET /health", "", ""),
        ("POST /health", "", ""),
        ("GET /livez", "", ""),
        ("GET /readyz", "", ""),
        ("GET /unknown", "", ""),
    ] {
        let request = format!(
            "{line} HTTP/1.1\r\nHost: localhost\r\n{headers}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        assert_eq!(head(&etcd, &request), head(&cored, &request), "{request}");
    }
}
