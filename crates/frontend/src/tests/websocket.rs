//! WebSocket over real sockets.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use cored_api::shares::Pools;
use cored_net::testing::wait::wait_until;

use super::test_server::TestServer;
use crate::FrontLimits;

const TEXT: u8 = 0x81;
const CLOSE: u8 = 0x88;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

/// The example request from RFC 6455.
fn request(path: &str, headers: &str) -> String {
    format!(
        "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: keep-alive, Upgrade\r\nUpgrade: websocket\r\n\
         Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n{headers}\r\n"
    )
}

/// Opens a WebSocket, and also returns the response headers.
pub(super) fn open(server: &TestServer, path: &str, headers: &str) -> (TcpStream, String) {
    let mut stream = server.connect();
    stream.write_all(request(path, headers).as_bytes()).expect("sent");
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        stream.read_exact(&mut byte).expect("a response");
        head.push(byte[0]);
    }
    let head = String::from_utf8(head).expect("text").to_ascii_lowercase();
    assert!(head.starts_with("http/1.1 101 "), "{head}");
    (stream, head)
}

fn send(stream: &mut TcpStream, kind: u8, payload: &[u8]) {
    let mask = [7, 0, 1, 200];
    let payload = payload.iter().zip(mask.iter().cycle()).map(|(byte, mask)| byte ^ mask);
    let payload: Vec<u8> = payload.collect();
    let len = 0x80 | u8::try_from(payload.len()).expect("short");
    stream.write_all(&[&[kind, len][..], &mask, &payload].concat()).expect("sent");
}

pub(super) fn receive(stream: &mut TcpStream) -> (u8, Vec<u8>) {
    let mut head = [0; 2];
    stream.read_exact(&mut head).expect("a frame");
    let mut len = usize::from(head[1]);
    if len == 126 {
        let mut long = [0; 2];
        stream.read_exact(&mut long).expect("a length");
        len = u16::from_be_bytes(long).into();
    } else if len == 127 {
        let mut long = [0; 8];
        stream.read_exact(&mut long).expect("a length");
        len = u64::from_be_bytes(long) as usize;
    }
    let mut payload = vec![0; len];
    stream.read_exact(&mut payload).expect("a payload");
    (head[0], payload)
}

#[test]
fn a_stream_sends_a_message_per_line_until_the_client_closes() {
    let server = TestServer::open();
    let (mut stream, head) = open(&server, "/v3/lease/keepalive", "Origin: https://x\r\n");
    // The example response from RFC 6455.
    assert!(head.contains("sec-websocket-accept: s3pplmbitxaq9kygzzhzrbk+xoo=\r\n"), "{head}");
    let response = (TEXT, b"{\"result\":{}}".to_vec());
    for _ in 0..3 {
        send(&mut stream, TEXT, b"{}");
        assert_eq!(receive(&mut stream), response);
    }
    send(&mut stream, PING, b"there?");
    assert_eq!(receive(&mut stream), (PONG, b"there?".to_vec()));
    send(&mut stream, 0x01, b"{\"x\":");
    send(&mut stream, PING, b"");
    assert_eq!(receive(&mut stream), (PONG, Vec::new()));
    send(&mut stream, 0x80, b"1}");
    assert_eq!(receive(&mut stream), response);
    send(&mut stream, CLOSE, b"\x03\xe8");
    assert_eq!(receive(&mut stream), (CLOSE, b"\x03\xe8".to_vec()));
    assert_eq!(stream.read(&mut [0]).expect("closed"), 0);
    assert_eq!(server.count_events("dropped"), 1);
    wait_until("the connections are closed", || server.open_connections() == 0);
}

#[test]
fn the_handshake_follows_an_earlier_response_and_has_the_spelling_of_the_rfc() {
    let server = TestServer::open();
    let mut stream = server.connect();
    let requests = format!("GET / HTTP/1.1\r\nHost: x\r\n\r\n{}", request("/v3/watch", ""));
    stream.write_all(requests.as_bytes()).expect("sent");
    let expected = format!(
        "{}HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
         Sec-WebSocket-Accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n",
        crate::endpoints::INDEX_HTML
    );
    let mut byte = [0];
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        stream.read_exact(&mut byte).expect("a response");
        head.push(byte[0]);
    }
    let head = String::from_utf8(head).expect("text");
    assert!(head.contains("\r\nContent-Length: "), "{head}");
    let mut rest = vec![0; expected.len()];
    stream.read_exact(&mut rest).expect("both responses");
    assert_eq!(String::from_utf8_lossy(&rest), expected);
}

#[test]
fn a_unary_call_has_one_response_and_accepts_a_token() {
    let server = TestServer::open();
    let token = "Sec-WebSocket-Protocol: Bearer, t1\r\n";
    let (mut stream, head) = open(&server, "/v3/lease/leases", token);
    assert!(head.contains("sec-websocket-protocol: bearer\r\n"), "{head}");
    send(&mut stream, TEXT, b"{}");
    assert_eq!(receive(&mut stream), (TEXT, b"{}".to_vec()));
    assert_eq!(receive(&mut stream), (CLOSE, b"\x03\xe8".to_vec()));
    send(&mut stream, CLOSE, b"\x03\xe8");
    assert_eq!(stream.read(&mut [0]).expect("closed"), 0);
    let heard = server.heard.lock().expect("not poisoned").clone();
    assert!(heard[0].starts_with("LeaseLeases") && heard[0].contains("Some(\"t1\")"), "{heard:?}");
}

#[test]
fn large_streams_wait_for_a_slow_client() {
    let server = TestServer::open();
    let (mut stream, _) = open(&server, "/v3/maintenance/snapshot", "");
    send(&mut stream, TEXT, b"{}");
    // The service sends 2 MB, far more than is buffered.
    std::thread::yield_now();
    let mut messages = 0;
    loop {
        match receive(&mut stream) {
            (TEXT, _) => messages += 1,
            (kind, _) => break assert_eq!(kind, CLOSE),
        }
    }
    assert_eq!(messages, 200);
}

#[test]
fn messages_that_no_call_reads_are_charged() {
    let pools = Pools { connections: 1 << 16, ..FrontLimits::default().pools };
    let server = TestServer::with(FrontLimits { pools, ..FrontLimits::default() });
    // This call reads one request, and never responds.
    let (mut stream, _) = open(&server, "/v3/kv/compaction", "");
    send(&mut stream, TEXT, b"{}");
    wait_until("the call has started", || server.count_events("Compact") == 1);
    let before_bytes = server.connections.held();
    // Unmasked by a mask of zeros.
    stream.write_all(&[&b"\x81\xfe\xff\xff\0\0\0\0"[..], &[b' '; 0xffff]].concat()).expect("sent");
    wait_until("it is charged", || server.connections.held() > before_bytes + 50_000);
}

#[test]
fn an_error_is_a_message() {
    let server = TestServer::open();
    let (mut stream, _) = open(&server, "/v3/election/observe", "");
    send(&mut stream, TEXT, b"{}");
    let error = b"{\"error\":{\"code\":14,\"message\":\"not now\"}}";
    assert_eq!(receive(&mut stream), (TEXT, error.to_vec()));
    assert_eq!(receive(&mut stream).0, CLOSE);
    // An unmasked frame violates the protocol.
    let (mut stream, _) = open(&server, "/v3/watch", "");
    stream.write_all(b"\x81\x02{}").expect("sent");
    assert_eq!(receive(&mut stream), (CLOSE, b"\x03\xea".to_vec()));
}

#[test]
fn invalid_upgrade_requests_are_rejected() {
    let server = TestServer::open();
    let status = |request: String| {
        let request = request.replace("keep-alive, Upgrade", "Upgrade, close");
        server.raw(request.as_bytes()).split(' ').nth(1).map(str::to_owned)
    };
    let valid = request("/v3/watch", "");
    assert_eq!(status(valid.replace("GET", "POST")).as_deref(), Some("400"));
    assert_eq!(status(valid.replace("Version: 13", "Version: 8")).as_deref(), Some("400"));
    assert_eq!(status(valid.replace("dGhl", "")).as_deref(), Some("400"));
    assert_eq!(status(request("/v3/nope", "")).as_deref(), Some("404"));
    assert_eq!(status(request("/v3/watch", "Origin: http://other\r\n")).as_deref(), Some("403"));
    assert_eq!(status(valid.replace("websocket\r\n", "h2c\r\n")).as_deref(), Some("501"));
}

#[test]
fn a_client_that_ignores_pings_is_disconnected() {
    let limits = FrontLimits {
        keepalive_interval: Duration::from_millis(50),
        keepalive_timeout: Duration::from_millis(50),
        ..FrontLimits::default()
    };
    let server = TestServer::with(limits);
    let (mut stream, _) = open(&server, "/v3/watch", "");
    assert_eq!(receive(&mut stream), (PING, Vec::new()));
    let mut rest = Vec::new();
    let _ = stream.read_to_end(&mut rest);
    wait_until("the connections are closed", || server.open_connections() == 0);
}

#[test]
fn shutdown_closes_the_websocket() {
    let server = TestServer::open();
    let (mut stream, _) = open(&server, "/v3/watch", "");
    send(&mut stream, TEXT, b"{}");
    assert_eq!(receive(&mut stream).0, TEXT);
    server.stop();
    let (kind, text) = receive(&mut stream);
    assert!(kind == TEXT && text.starts_with(b"{\"error\":{\"code\":14,"), "{text:?}");
    assert_eq!(receive(&mut stream).0, CLOSE);
    drop(stream);
    server.closed();
}
