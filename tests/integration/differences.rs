//! What real programs expect of etcd, although its API does not promise it.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::thread;

use serde_json::{Value, json};

use crate::common::certificates::Authority;
use crate::common::http::{b64, number};
use crate::common::{self, Http, Server, ctl};

const TEXT: u8 = 0x81;
const PING: u8 = 0x89;
const PONG: u8 = 0x8a;

pub struct WebSocket(BufReader<TcpStream>);

impl WebSocket {
    pub fn open(port: u16, path: &str, request: &Value) -> WebSocket {
        let mut socket = BufReader::new(common::http::socket(port));
        let head = format!(
            "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        );
        socket.get_mut().write_all(head.as_bytes()).expect("sent");
        read_head(&mut socket);
        let mut socket = WebSocket(socket);
        socket.send(TEXT, request.to_string().as_bytes());
        socket
    }

    fn send(&mut self, kind: u8, payload: &[u8]) {
        let head = [kind, 0x80 | payload.len() as u8, 0, 0, 0, 0];
        self.0.get_mut().write_all(&[&head, payload].concat()).expect("sent");
    }

    fn read(&mut self, len: usize) -> Vec<u8> {
        let mut bytes = vec![0; len];
        self.0.read_exact(&mut bytes).expect("connected");
        bytes
    }

    /// Parses the next frame other than a pong as a whole message.
    pub fn receive(&mut self) -> Value {
        let head = self.read(2);
        let len = match head[1] {
            126 => self.read(2),
            127 => self.read(8),
            len => vec![len],
        };
        let payload = self.read(len.iter().fold(0, |len, byte| len << 8 | usize::from(*byte)));
        if head[0] == PONG {
            return self.receive();
        }
        assert_eq!(head[0], TEXT);
        serde_json::from_slice(&payload).expect("JSON")
    }
}

/// Returns the lines of an HTTP message up to its body.
fn read_head(socket: &mut BufReader<TcpStream>) -> Vec<String> {
    let lines = socket.lines().map(|line| line.expect("connected"));
    lines.take_while(|line| !line.is_empty()).collect()
}

#[test]
fn a_websocket_message_is_one_frame_even_while_its_client_pings() {
    let server = Server::start();
    let keys = json!({ "key": b64("a"), "range_end": b64("b") });
    let mut watch = WebSocket::open(server.port(), "/v3/watch", &json!({ "create_request": keys }));
    watch.receive();
    let sizes = [1000, 30_000, 1 << 20, 1 << 20, 1 << 20, 1 << 20, 1 << 20];
    for (at, size) in sizes.into_iter().enumerate() {
        server.put_large(&format!("a{at}"), &"x".repeat(size));
        watch.send(PING, b"there?");
    }
    let mut events = 0;
    while events < sizes.len() {
        events += watch.receive()["result"]["events"].as_array().expect("events").len();
    }
    let range = WebSocket::open(server.port(), "/v3/kv/range", &keys).receive();
    assert_eq!(range["kvs"].as_array().map(Vec::len), Some(sizes.len()));
}

#[test]
fn the_raft_index_is_at_least_the_revision() {
    let mut server = Server::start();
    server.stop();
    let mut recover = ctl::without_timeouts();
    ctl::output(recover.args(["recover", "--yes"]).arg(server.place.data())).expect("recovered");
    server.restart();
    let revision = server.put("key", "x");
    let (_, status) = server.call("/v3/maintenance/status", &json!({}));
    assert!(number(&status["raftAppliedIndex"]) >= revision, "{status}");
    assert!(number(&status["raftIndex"]) >= number(&status["raftAppliedIndex"]), "{status}");
}

#[test]
fn the_log_names_a_port_that_the_system_has_chosen() {
    let server = Server::start_with(|it| _ = it.arg("--listen-client-urls=http://127.0.0.1:0"));
    let log = server.process.output.text();
    let (_, rest) = log.split_once(r#""address":"127.0.0.1:"#).expect("it is logged");
    let port = rest.split('"').next().and_then(|port| port.parse().ok()).expect("a port");
    Http::connect(port).put("key", "x").expect("a response").expect("written");
}

#[test]
fn metrics_are_compressed_for_a_client_that_accepts_it() {
    let server = Server::start();
    for (accepted, is_compressed) in
        [("gzip", true), ("br, GZIP;q=0.5", true), ("gzip; q=0.0", false), ("identity", false)]
    {
        let mut socket = BufReader::new(server.socket());
        let request = format!("GET /metrics HTTP/1.0\r\nAccept-Encoding: {accepted}\r\n\r\n");
        socket.get_mut().write_all(request.as_bytes()).expect("sent");
        let head = read_head(&mut socket);
        assert_eq!(head.contains(&"Content-Encoding: gzip".into()), is_compressed, "{accepted}");
        let mut start = [0; 2];
        socket.read_exact(&mut start).expect("a body");
        assert_eq!(start, if is_compressed { [0x1f, 0x8b] } else { *b"# " });
    }
}

#[test]
fn coredctl_connects_to_unix_sockets_and_reads_certificates_from_pipes() {
    let directory = common::directory();
    let authority = Authority::new(directory.path(), "ca");
    let pair = authority.issue("server");
    let server = Server::start_with(|command| {
        command.current_dir(directory.path());
        command.arg("--listen-client-urls=unix://plain:0,unixs://localhost:1");
        command.arg("--cert-file").arg(&pair.cert_file).arg("--key-file").arg(&pair.key_file);
        command.arg("--client-cert-auth").arg("--trusted-ca-file").arg(&authority.file);
    });
    let _log = common::PrintOnPanic(&server.process.output);
    for flags in [
        "--endpoints unix://plain:0",
        "--endpoints unix:plain:0",
        r#"--endpoints unixs://localhost:1 --cacert <(cat "$1") --cert <(cat "$2") --key <(cat "$3")"#,
    ] {
        let mut shell = Command::new("bash");
        shell.current_dir(directory.path()).arg("-c");
        shell.arg(format!(r#""$0" --command-timeout=2m --dial-timeout=2m {flags} put key x"#));
        shell.args([&ctl::binary(), &authority.file, &pair.cert_file, &pair.key_file]);
        assert_eq!(ctl::output(&mut shell), Ok("OK\n".into()), "{flags}");
    }
}

#[test]
fn coredctl_connects_through_the_proxy_of_its_environment() {
    let server = Server::start();
    let port = server.port();
    let proxy = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = proxy.local_addr().expect("bound");
    thread::spawn(move || {
        for mut near in proxy.incoming().flatten().map(BufReader::new) {
            let head = read_head(&mut near);
            assert_eq!(head[0], "CONNECT kv.invalid:2379 HTTP/1.1");
            if !head.contains(&format!("Proxy-Authorization: Basic {}", b64("ann:p@ss"))) {
                near.get_mut().write_all(b"HTTP/1.1 407 Who\r\n\r\n").expect("sent");
                continue;
            }
            let mut near = near.into_inner();
            near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").expect("sent");
            let far = TcpStream::connect(("127.0.0.1", port)).expect("connected");
            for (from, to) in [(&near, &far), (&far, &near)] {
                let [mut from, mut to] = [from, to].map(|it| it.try_clone().expect("a socket"));
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    let put = |endpoint: &str, user: &str| {
        let mut command = ctl::without_timeouts();
        command.env("HTTPS_PROXY", format!("http://{user}{address}"));
        ctl::output(command.args(["--endpoints", endpoint, "put", "key", "x"]))
    };
    assert_eq!(put("kv.invalid:2379", "ann:p%40ss@"), Ok("OK\n".into()));
    assert!(put("kv.invalid:2379", "").expect_err("rejected").contains("407 Who"));
    assert_eq!(put(&format!("127.0.0.1:{port}"), ""), Ok("OK\n".into()), "loopback is direct");
}

#[test]
fn a_website_can_write_only_if_its_origin_is_listed() {
    let put = |server: &Server, origin: &str| {
        let body = r#"{"key":"aw==","value":"dg=="}"#;
        let mut socket = server.socket();
        let request = format!(
            "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             Origin: {origin}\r\nContent-Type: text/plain\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        socket.write_all(request.as_bytes()).expect("sent");
        let mut response = String::new();
        socket.read_to_string(&mut response).expect("a response");
        response
    };
    let mut server = Server::start();
    assert!(put(&server, "https://a.example").starts_with("HTTP/1.1 403 "));
    server.process.kill();
    server.restart_with(|command| _ = command.arg("--cors=https://a.example:443"));
    assert!(put(&server, "https://b.example").starts_with("HTTP/1.1 403 "));
    assert_eq!(server.get("k"), None);
    let response = put(&server, "https://a.example");
    assert!(response.contains("Access-Control-Allow-Origin: https://a.example"), "{response}");
    assert_eq!(server.get("k").as_deref(), Some("v"));
}

#[test]
fn a_rebound_name_gets_nothing_from_a_local_server() {
    let get = |port, line: &str, host: &str| {
        let mut http = Http::connect(port);
        let body = r#"{"key":"aw==","value":"dg=="}"#;
        let request = format!(
            "{line} HTTP/1.1\r\nHost: {host}:{port}\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        );
        http.stream.get_mut().write_all(request.as_bytes()).expect("sent");
        http.response().expect("a response")
    };
    let metrics = common::free_port();
    let mut server = Server::start_with(|command| {
        command.arg(format!("--listen-metrics-urls=http://127.0.0.1:{metrics}"));
        command.arg("--advertise-client-urls=http://member.example:2379");
    });
    let port = server.port();
    for (port, line) in [
        (port, "POST /v3/kv/put"),
        (port, "PUT /v3/kv/raw/k"),
        (port, "GET /v3/kv/raw/k"),
        (port, "GET /v3/watch"),
        (port, "OPTIONS /v3/kv/put"),
        (port, "GET /"),
        (port, "GET /health/conditions"),
        (port, "GET /debug/vars"),
        (metrics, "GET /metrics"),
    ] {
        let response = get(port, line, "rebound.example");
        assert_eq!(response.status, 421, "{line}");
        assert!(response.text().contains("--host-whitelist"), "{line}");
    }
    assert_eq!(server.get("k"), None);
    for line in ["GET /health", "GET /livez", "GET /readyz"] {
        for port in [port, metrics] {
            assert_eq!(get(port, line, "balancer.example").status, 200, "{line}");
        }
    }
    let machine = rustix::system::uname();
    for host in ["member.example", "localhost", "[::1]", &machine.nodename().to_string_lossy()] {
        assert_eq!(get(port, "POST /v3/kv/put", host).status, 200, "{host}");
        assert_eq!(get(metrics, "GET /metrics", host).status, 200, "{host}");
    }
    server.process.kill();
    server.restart_with(|command| _ = command.arg("--host-whitelist=*"));
    assert_eq!(get(port, "POST /v3/kv/put", "proxy.example").status, 200);
}

#[test]
fn the_default_quota_follows_the_file_system() {
    let server = Server::start();
    let found = rustix::fs::statvfs(server.place.data()).expect("a file system");
    let quarter_gib = (found.f_blocks * found.f_frsize / 4) >> 30;
    let (_, status) = server.call("/v3/maintenance/status", &json!({}));
    assert_eq!(status["dbSizeQuota"], (quarter_gib.max(2) << 30).to_string());
}
