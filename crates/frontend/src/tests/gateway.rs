//! The JSON gateway over real sockets.

use std::io::{BufRead, BufReader, Read, Write};

use cored_net::testing::wait::wait_until;

use super::test_server::{TestServer, client};

const JSON: &str = "content-type: application/json";

#[test]
fn a_json_call_returns_json() {
    let server = TestServer::open();
    // The service echoes the request's bytes, which are then decoded as a response.
    let (status, head, body) = server.http1("POST", "/v3/lease/leases", r#"{"anything":["else"]}"#);
    assert_eq!((status, body.as_str()), (200, "{}"));
    assert!(head.contains(JSON) && head.contains("grpc-metadata-content-type: application/grpc"));
    assert!(!head.contains("access-control"), "{head}");
    let (status, _, body) = server.http1("POST", "/v3beta/lease/leases", "");
    assert_eq!((status, body.as_str()), (200, "{}"), "no body is an empty message");
    let heard = server.heard.lock().expect("not poisoned").clone();
    assert!(heard[0].starts_with("LeaseLeases") && heard[0].contains("json: true"), "{heard:?}");
}

#[test]
fn metadata_needs_a_prefix_except_for_authorization() {
    let server = TestServer::open();
    for (headers, caller) in [
        (
            "Grpc-Metadata-Token: t1\r\nGrpc-Metadata-HasLeader: true\r\n",
            "token: Some(\"t1\"), requires_leader: true",
        ),
        ("Grpc-Metadata-Authorization: t2\r\n", "token: Some(\"t2\"), requires_leader: false"),
        ("Authorization: Bearer t3\r\n", "token: Some(\"t3\"), requires_leader: false"),
        ("Token: t4\r\nHasLeader: true\r\n", "token: None, requires_leader: false"),
    ] {
        server.http1_with(headers, "POST", "/v3/kv/put", "{}");
        let heard = server.heard.lock().expect("not poisoned").pop().expect("a call");
        assert!(heard.contains(caller), "{headers}{heard}");
    }
}

#[test]
fn errors_have_etcds_statuses_and_bodies() {
    let server = TestServer::open();
    for (verb, path, body, status, response) in [
        ("POST", "/v3/nope", "", 404, r#"{"code":5,"message":"Not Found"}"#),
        ("GET", "/v3/kv/put", "", 501, r#"{"code":12,"message":"Method Not Allowed"}"#),
        ("GET", "/v3/nope", "", 404, r#"{"code":5,"message":"Not Found"}"#),
        ("POST", "/v3/kv/put/", "", 404, r#"{"code":5,"message":"Not Found"}"#),
        ("POST", "/v3/kv/put", "{", 400, r#"{"code":3,"message":"unexpected EOF"}"#),
        (
            "POST",
            "/v3/kv/deleterange",
            "{}",
            404,
            "{\"code\":5,\"message\":\"no such k\u{e9}y: 100%\"}",
        ),
        (
            "POST",
            "/v3/election/observe",
            "{}",
            503,
            "{\"error\":{\"code\":14,\"message\":\"not now\"}}\n",
        ),
        (
            "POST",
            "/v3/lease/keepalive",
            "[",
            400,
            "{\"error\":{\"code\":3,\"message\":\"Failed to decode request: unexpected EOF\"}}\n",
        ),
    ] {
        let (got_status, head, got) = server.http1(verb, path, body);
        assert_eq!((got_status, got.as_str()), (status, response), "{verb} {path} {body}");
        assert!(head.contains(JSON), "{head}");
    }
}

#[test]
fn a_call_fails_after_its_timeout() {
    let server = TestServer::open();
    let request = |timeout: &str, path: &str| {
        let header = format!("Grpc-Timeout: {timeout}\r\n");
        let (status, _, body) = server.http1_with(&header, "POST", path, "{}");
        (status, body)
    };
    let error = r#"{"code":4,"message":"context deadline exceeded"}"#;
    assert_eq!(request("-1S", "/v3/kv/put"), (504, error.into()));
    assert_eq!(server.count_events("Put"), 0, "the deadline expired before the call started");
    // The service never responds to this call.
    wait_until("a call starts before its timeout, and is dropped", || {
        assert_eq!(request("1m", "/v3/kv/compaction"), (504, error.into()));
        server.count_events("dropped") == 1
    });
    let malformed = r#"{"code":3,"message":"invalid grpc-timeout: x"}"#;
    for path in ["/v3/kv/put", "/v3/watch"] {
        assert_eq!(request("x", path), (400, malformed.into()));
    }
    // A stream whose client sends nothing.
    let mut stream = server.connect();
    let head = "POST /v3/watch HTTP/1.1\r\nHost: x\r\nGrpc-Timeout: 1m\r\n\
                Transfer-Encoding: chunked\r\n\r\n";
    stream.write_all(head.as_bytes()).expect("sent");
    let mut lines = BufReader::new(stream).lines().map(|line| line.expect("a response"));
    assert_eq!(lines.next().as_deref(), Some("HTTP/1.1 504 Gateway Timeout"));
    let body = lines.find(|line| line.starts_with('{'));
    assert_eq!(body, Some(format!("{{\"error\":{error}}}")));
}

#[test]
fn an_error_truncates_a_large_echoed_value() {
    let server = TestServer::open();
    let long = "x".repeat(1 << 20);
    for (path, field) in [("/v3/kv/put", "lease"), ("/v3/lease/keepalive", "ID")] {
        let (status, _, error) = server.http1("POST", path, &format!("{{\"{field}\":\"{long}\"}}"));
        assert_eq!(status, 400);
        assert!(error.contains(&format!("invalid value for int64 field {field}: ")), "{path}");
        assert!(error.len() < 1200, "{path}");
    }
}

#[test]
fn keys_and_values_are_text_on_request() {
    let server = TestServer::open();
    let key = "a//b \u{e9}";
    let kv = |value: &str| {
        let rest = r#""create_revision":"5","mod_revision":"7","version":"2""#;
        format!(
            "{{\"header\":{{\"revision\":\"9\"}},\"kvs\":[{{\"key\":\"{key}\",{rest},{value},\"lease\":\"3\"}}],\"count\":\"1\"}}"
        )
    };
    let request = |path, body: &str| server.http1("POST", path, body).2;
    let path = "/v3/kv/range?encoding=utf8";
    assert_eq!(request(path, &format!("{{\"key\":\"{key}\"}}")), kv(r#""value":"<b>""#));
    assert_eq!(
        request("/v3/kv/range?encoding=latin1", "{}"),
        r#"{"code":3,"message":"unknown encoding \"latin1\": use \"utf8\" or \"base64\""}"#
    );
}

#[test]
fn an_oversized_message_is_rejected() {
    let server = TestServer::open();
    let value = "QUFB".repeat((2 << 20) / 3 + 1);
    let (status, _, body) =
        server.http1("POST", "/v3/kv/put", &format!("{{\"value\":\"{value}\"}}"));
    assert_eq!(status, 429);
    assert!(body.contains("grpc: received message larger than max (20971"), "{body}");
}

#[test]
fn a_json_stream_is_bidirectional_and_line_delimited() {
    let server = TestServer::open();
    let mut stream = server.connect();
    stream
        .write_all(
            b"POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\
              Transfer-Encoding: chunked\r\n\r\n",
        )
        .expect("sent");
    let mut response = String::new();
    // The requests have no lease ID, because the service echoes them as responses, in which field 1
    // is the header instead.
    for chunk in [&b"{}"[..], b" {\"x\":", b"1}\n{}"] {
        stream.write_all(format!("{:x}\r\n", chunk.len()).as_bytes()).expect("sent");
        stream.write_all(chunk).expect("sent");
        stream.write_all(b"\r\n").expect("sent");
        if response.is_empty() {
            // The first response arrives while the request is still open.
            let mut buffer = [0; 4096];
            while !response.contains("{\"result\":{}}\n") {
                let count = stream.read(&mut buffer).expect("a response");
                assert!(count > 0, "closed too early: {response}");
                response.push_str(std::str::from_utf8(&buffer[..count]).expect("text"));
            }
        }
    }
    stream.write_all(b"0\r\n\r\n").expect("sent");
    stream.read_to_string(&mut response).expect("the rest");
    assert_eq!(response.matches("{\"result\":{}}\n").count(), 3, "{response}");
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n") && response.ends_with("0\r\n\r\n"));
}

#[test]
fn json_is_served_over_http2_too() {
    let server = TestServer::open();
    let response = client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let request = http::Request::post("http://x/v3/lease/leases").body(()).expect("a request");
        let (response, mut sender) = client.send_request(request, false).expect("sent");
        sender.send_data("{}".into(), true).expect("open");
        super::test_server::respond(response).await.expect("a response")
    });
    assert_eq!((response.status, &response.body[..]), (200, &b"{}"[..]));
}

#[test]
fn each_message_of_a_stream_has_its_own_chunk() {
    let server = TestServer::open();
    // The service echoes 100 empty requests as responses. The trailing `{` is invalid JSON and
    // causes a final error.
    let body = format!("{}{{", "{}".repeat(100));
    let response = server.raw(
        format!(
            "POST /v3/lease/keepalive HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .as_bytes(),
    );
    let (_, chunked) = response.split_once("\r\n\r\n").expect("a head");
    let chunks: Vec<_> = chunked.trim_end().split("\r\n").skip(1).step_by(2).collect();
    let (error, messages) = chunks.split_last().expect("chunks");
    assert_eq!(messages, ["{\"result\":{}}\n"; 100]);
    assert!(error.starts_with("{\"error\":") && error.lines().count() == 1, "{error}");
}

#[test]
fn another_site_can_only_link_to_pages() {
    let server = TestServer::open();
    let status = |headers: &str, verb, path| server.http1_with(headers, verb, path, "").0;
    let fetch = "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: no-cors\r\n";
    let navigation = "Sec-Fetch-Site: cross-site\r\nSec-Fetch-Mode: navigate\r\n";
    let frame = format!("{navigation}Sec-Fetch-Dest: iframe\r\n");
    let link = format!("{navigation}Sec-Fetch-Dest: document\r\n");
    let simple = "Origin: http://evil\r\nContent-Type: text/plain\r\n";
    for headers in [fetch, &frame, &link, simple] {
        for (verb, path) in [
            ("POST", "/v3/kv/put"),
            ("POST", "/v3beta/auth/enable"),
            ("OPTIONS", "/v3/kv/put"),
            ("GET", "/v3/kv/raw/a"),
            ("GET", "/debug/pprof/profile"),
            ("POST", "/metrics"),
        ] {
            assert_eq!(status(headers, verb, path), 403, "{verb} {path} {headers}");
        }
        for path in ["/", "/metrics"] {
            let expected = if headers == link { 200 } else { 403 };
            assert_eq!(status(headers, "GET", path), expected, "{path} {headers}");
        }
    }
    assert_eq!(server.count_events(""), 0);
}
