//! Invalid bytes, incomplete requests and floods. The sender gets an error, and other clients are
//! unaffected.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use bytes::Bytes;
use cored_api::shares::Pools;
use cored_net::testing::connect_from;
use cored_net::testing::wait::{Deadline, wait_until};
use http::Request;

use super::test_server::{TestServer, call, client, request, respond};
use super::{ECHOED, PUT};
use crate::{FrontLimits, Relief};

/// Checks that the server still serves a well-behaved client.
fn still_serves(server: &TestServer) {
    let response = client(server, async |client| call(&client, request(PUT), &[ECHOED]).await);
    assert_eq!(response.expect("a response").body, ECHOED);
}

/// For a server with timeouts so short that they can also hit a well-behaved client.
fn serves_within_its_timeouts(server: &TestServer) {
    wait_until("a call succeeds", || {
        let response = client(server, async |client| call(&client, request(PUT), &[ECHOED]).await);
        response.is_ok_and(|response| response.body == ECHOED)
    });
}

#[test]
fn invalid_paths_methods_and_content_types_get_grpc_gos_errors() {
    let server = TestServer::open();
    client(&server, async |client| {
        let end = async |request| {
            let response = call(&client, request, &[ECHOED]).await.expect("a response");
            let (code, text) = response.end();
            (response.status, code, text)
        };
        let expected = |status: u16, code: &str, text: &str| (status, code.into(), text.into());
        assert_eq!(
            end(request("/etcdserverpb.KV/Nope")).await,
            expected(200, "12", "unknown method Nope for service etcdserverpb.KV")
        );
        assert_eq!(end(request("/x.Y/Z")).await, expected(200, "12", "unknown service x.Y"));
        assert_eq!(
            end(request("/foo")).await,
            expected(200, "12", "malformed method name: \"/foo\"")
        );
        let text = Request::post(format!("http://x{PUT}")).header("content-type", "text/plain");
        assert_eq!(
            end(text).await,
            expected(415, "3", "invalid gRPC request content-type \"text/plain\"")
        );
        let get = Request::get(format!("http://x{PUT}")).header("content-type", "application/grpc");
        assert_eq!(
            end(get).await,
            expected(
                405,
                "13",
                "Received a HEADERS frame with :method \"GET\" which should be POST"
            )
        );
        assert_eq!(
            end(request(PUT).header("grpc-encoding", "snappy")).await,
            expected(200, "12", "grpc: Decompressor is not installed for grpc-encoding \"snappy\"")
        );
        let empty = call(&client, request(PUT), &[]).await.expect("a response");
        assert_eq!(empty.end(), ("2".into(), "EOF".into()));
        let truncated =
            call(&client, request(PUT), &[b"\0\0\0\0\x05ab"]).await.expect("a response");
        assert_eq!(truncated.end(), ("2".into(), "unexpected EOF".into()));
        let large = call(&client, request(PUT), &[b"\0\x7f\0\0\0"]).await.expect("a response");
        let text = "grpc: received message larger than max (2130706432 vs. 2097152)";
        assert_eq!(large.end(), ("8".into(), text.into()));
    });
    still_serves(&server);
}

/// Compresses and frames a message.
fn gzipped(message: &[u8]) -> Vec<u8> {
    let mut frame = flate2::write::GzEncoder::new(vec![1, 0, 0, 0, 0], flate2::Compression::fast());
    frame.write_all(message).expect("a Vec grows");
    let mut frame = frame.finish().expect("a Vec grows");
    let len = u32::try_from(frame.len() - 5).expect("short");
    frame[1..5].copy_from_slice(&len.to_be_bytes());
    frame
}

#[test]
fn compressed_requests_are_size_limited_and_get_compressed_responses() {
    let server = TestServer::open();
    client(&server, async |client| {
        let send = async |frame: &[u8]| {
            let request = request(PUT).header("grpc-encoding", "gzip");
            call(&client, request, &[frame]).await.expect("a response")
        };
        let longest = vec![7; 2 << 20];
        for (frame, message) in [
            (gzipped(b"abc"), &b"abc"[..]),
            // Compression is optional for each message.
            (ECHOED.to_vec(), b"abc"),
            (gzipped(&longest), &longest),
        ] {
            let response = send(&frame).await;
            assert_eq!(
                (&response.headers["grpc-encoding"], response.body[0]),
                (&"gzip".parse().expect("text"), 1)
            );
            let mut text = Vec::new();
            let mut decoder = flate2::read::GzDecoder::new(&response.body[5..]);
            decoder.read_to_end(&mut text).expect("well-formed");
            assert!(text == message);
        }
        assert_eq!(send(b"\0\0\0\0\0").await.body, b"\0\0\0\0\0"[..]);
        // A few kilobytes that would expand to 10 MB.
        let text = "grpc: received message after decompression larger than max 2097152";
        assert_eq!(send(&gzipped(&vec![0; 10 << 20])).await.end(), ("8".into(), text.into()));
        let text = "grpc: failed to decompress the message: gzip: invalid header";
        assert_eq!(send(b"\x01\0\0\0\x0cno gzip data").await.end(), ("13".into(), text.into()));
        let mut truncated = gzipped(&[7; 1000]);
        let len = truncated.len() - 8;
        truncated.truncate(len);
        truncated[4] -= 8;
        let text = "grpc: failed to read decompressed data: gzip: invalid checksum";
        assert_eq!(send(&truncated).await.end(), ("13".into(), text.into()));
    });
    still_serves(&server);
}

#[test]
fn an_http2_violation_gets_a_goaway_with_the_reason() {
    let server = TestServer::open();
    // The first frame is DATA on stream 0.
    let response = server.raw(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x01\0\0\0\0\0\0x");
    assert!(response.ends_with("\0\0\0\x01"), "GOAWAY with PROTOCOL_ERROR: {response:?}");
    still_serves(&server);
}

#[test]
fn an_endpoint_rejects_a_malformed_request_whose_body_is_late() {
    let server = TestServer::open();
    client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let post = http::Request::post("http://x/metrics").header("content-length", "1");
        let post = post.body(()).expect("a request");
        let (malformed, mut sender) = client.send_request(post, false).expect("open");
        // Once a later request has its response, the server has started the first one.
        let get = http::Request::get("http://x/metrics");
        assert_eq!(call(&client, get, &[]).await.expect("a response").status, 200);
        sender.send_data("test".into(), true).expect("the stream is still open");
        let error = malformed.await.expect_err("no response");
        assert_eq!(error.reason(), Some(h2::Reason::PROTOCOL_ERROR));
    });
}

#[test]
fn incomplete_headers_time_out() {
    let limits = FrontLimits { head_timeout: Duration::from_millis(100), ..FrontLimits::default() };
    let server = TestServer::with(limits);
    for half in [&b""[..], b"PRI * HTTP", b"GET /health HTTP/1.1\r\nHost:"] {
        let mut stream = server.connect();
        stream.write_all(half).expect("sent");
        // The connection is reset if it timed out before the bytes arrived.
        let error = stream.read_to_end(&mut Vec::new()).err();
        assert!(error.is_none_or(|it| it.kind() == ErrorKind::ConnectionReset), "still open");
    }
    serves_within_its_timeouts(&server);
}

#[test]
fn unfinished_requests_do_not_block_others() {
    let limits = FrontLimits {
        pools: Pools { requests: 300_000, ..FrontLimits::default().pools },
        stall_timeout: Duration::from_millis(20),
        ..FrontLimits::default()
    };
    let server = TestServer::with(limits);
    let message = [&b"\0\0\x03\x0d\x40"[..], &[7; 200_000]].concat();
    client(&server, async |client| {
        let mut opened = client.clone().ready().await.expect("open");
        // Start three requests that together exceed the pool.
        let begun = [1, 2, 3].map(|_| {
            let head = request(PUT).body(()).expect("a request");
            let (response, mut sender) = opened.send_request(head, false).expect("open");
            sender.send_data(message[..110_000].to_vec().into(), false).expect("open");
            (response, sender)
        });
        let whole = async || call(&client, request(PUT), &[&message]).await.expect("a response");
        while whole().await.body.is_empty() {}
        let mut ended = Vec::new();
        for (response, mut sender) in begun {
            let _ = sender.send_data(message[110_000..].to_vec().into(), true);
            ended.push(respond(response).await.expect("a response").end().0);
        }
        assert!(ended.contains(&"8".into()), "no request was rejected: {ended:?}");
    });
}

#[test]
fn requests_beyond_the_share_wait_and_none_is_rejected() {
    let server = TestServer::with(FrontLimits {
        pools: Pools { requests: 300_000, ..FrontLimits::default().pools },
        first_window_bytes: 16 << 10,
        // No pause of a busy machine may count as a stall.
        stall_timeout: Duration::from_secs(3600),
        ..FrontLimits::default()
    });
    let message = Bytes::from([&b"\0\0\x03\x0d\x40"[..], &[7; 200_000]].concat());
    client(&server, async |client| {
        let mut responses = Vec::new();
        // Together they exceed the pool a hundredfold, and their first windows that of the connection.
        for _ in 0..300 {
            let mut client = client.clone().ready().await.expect("open");
            let head = request(PUT).body(()).expect("a request");
            let (response, mut sender) = client.send_request(head, false).expect("open");
            sender.send_data(message.clone(), true).expect("open");
            responses.push(tokio::spawn(respond(response)));
        }
        for response in responses {
            assert_eq!(response.await.expect("no panic").expect("a response").end().0, "0");
        }
    });
}

#[test]
fn a_stream_gets_its_full_window_while_its_client_reads_no_response() {
    let limits = FrontLimits { first_window_bytes: 16 << 10, ..FrontLimits::default() };
    let server = TestServer::with(limits);
    client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let head = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
        let (_response, mut sender) = client.send_request(head, false).expect("open");
        // The handler asks for no second chunk, just as if it were still busy with the first.
        sender.reserve_capacity(200_000);
        let deadline = Deadline::start();
        while sender.capacity() < 200_000 {
            deadline.check("the window is widened");
            tokio::task::yield_now().await;
        }
    });
}

#[test]
fn a_request_is_charged_before_its_call_receives_it() {
    let server = TestServer::with(FrontLimits {
        pools: Pools { connections: 5000, ..FrontLimits::default().pools },
        ..FrontLimits::default()
    });
    // This service charges nothing itself, and the message arrives in one frame with its headers.
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    bytes.extend(b"\0\0\x2a\x01\x04\0\0\0\x01\x83\x86\x04\x14/etcdserverpb.KV/Put");
    bytes.extend(b"\x5f\x10application/grpc\0\x20\x05\0\x01\0\0\0\x01\0\0\0\x20\0");
    bytes.extend([7; 0x2000]);
    let mut stream = server.connect();
    stream.write_all(&bytes).expect("sent");
    stream.shutdown(Shutdown::Write).expect("a socket");
    let mut response = Vec::new();
    stream.read_to_end(&mut response).expect("a response");
    assert!(String::from_utf8_lossy(&response).contains("too many requests"));
}

#[test]
fn a_stream_with_one_request_discards_what_follows_it() {
    let server = TestServer::with(FrontLimits {
        pools: Pools { requests: 100_000, ..FrontLimits::default().pools },
        ..FrontLimits::default()
    });
    // The echo exceeds the client's window, so each call stays open.
    let body = [&b"\0\0\0\x9c\x40"[..], &[7; 40_000], &[0; 8000]].concat();
    client(&server, async |client| {
        let mut open = Vec::new();
        for _ in 0..20 {
            let mut client = client.clone().ready().await.expect("open");
            let head = request("/etcdserverpb.KV/RangeStream").body(()).expect("a request");
            let (response, mut sender) = client.send_request(head, false).expect("open");
            sender.send_data(body.clone().into(), false).expect("open");
            let mut response = response.await.expect("headers").into_body();
            response.data().await.expect("the request is not rejected").expect("data");
            open.push((response, sender));
        }
    });
}

#[test]
fn http1_connections_are_charged_for_large_headers() {
    let server = TestServer::with(FrontLimits {
        pools: Pools { connections: 1 << 20, ..FrontLimits::default().pools },
        ..FrontLimits::default()
    });
    let head = format!("POST /v3/watch HTTP/1.1\r\nauthorization: {}", "x".repeat(60_000));
    let start = |_| {
        let mut stream = server.connect();
        stream.write_all(head.as_bytes()).expect("sent");
        stream
    };
    let streams: Vec<_> = (0..60).map(start).collect();
    // Connections are accepted in order.
    still_serves(&server);
    wait_until("they are charged", || server.connections.held() > 60 * 60_000);
    drop(streams);
    wait_until("the charges are released", || server.connections.held() == 0);
}

#[test]
fn an_http1_connection_keeps_no_large_buffer_after_a_large_request() {
    let server = TestServer::with(FrontLimits {
        pools: Pools { connections: 1 << 20, ..FrontLimits::default().pools },
        ..FrontLimits::default()
    });
    let head = "POST /v3/lease/leases HTTP/1.1\r\nHost: x\r\nContent-Length: 300002\r\n\r\n";
    let request = format!("{head}{}{{}}", " ".repeat(300_000));
    let mut open = Vec::new();
    for _ in 0..30 {
        let mut stream = server.connect();
        stream.write_all(request.as_bytes()).expect("sent");
        stream.read_exact(&mut [0]).expect("a response");
        open.push(stream);
    }
    wait_until("each holds little", || server.connections.held() < 30 * (128 << 10));
}

#[test]
fn the_largest_holder_is_closed_on_request() {
    let server = TestServer::open();
    let received = || server.metrics[0].client_received_bytes.get();
    let relieve = |relief| {
        server.memory[0].relieve(relief);
        // The core has run the request once it has served a later connection.
        still_serves(&server);
    };
    let mut large = connect_from("127.0.0.2", server.address);
    let head = "PUT /v3/kv/raw/k HTTP/1.1\r\nHost: x\r\nContent-Length: 2000000\r\n\r\n";
    large.write_all(&[head.as_bytes(), &[7; 500_000]].concat()).expect("sent");
    wait_until("the server has read it", || received() == 500_000 + head.len() as u64);
    relieve(Relief { bytes: 1, cause: crate::Cause::Shortage });
    let error = large.read(&mut [0]).expect_err("it is closed");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn a_peer_that_ignores_pings_is_disconnected() {
    let limits = FrontLimits {
        keepalive_interval: Duration::from_millis(50),
        keepalive_timeout: Duration::from_millis(50),
        ..FrontLimits::default()
    };
    let server = TestServer::with(limits);
    let mut stream = server.connect();
    // The client opens HTTP/2 correctly and then goes silent.
    stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0").expect("sent");
    let mut response = Vec::new();
    let _ = stream.read_to_end(&mut response);
    wait_until("the connections are closed", || server.open_connections() == 0);
    serves_within_its_timeouts(&server);
}

#[test]
fn excess_connections_are_evicted_from_the_busiest_address() {
    let server = TestServer::with(FrontLimits { connections_max: 4, ..FrontLimits::default() });
    let request = b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n";
    let connect = |from: &str| {
        let mut socket = connect_from(from, server.address);
        socket.write_all(request).expect("sent");
        socket.read_exact(&mut [0]).expect("a core serves the connection");
        socket
    };
    let mut other = connect("127.0.0.2");
    let mut busy: Vec<_> = (0..6).map(|_| connect("127.0.0.3")).collect();
    let responds = |socket: &mut TcpStream| {
        let mut received = String::new();
        // Both fail if the connection was closed.
        let _ = socket.write_all(b"GET /metrics HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        let _ = socket.read_to_string(&mut received);
        received.matches("up 1").count() == 2
    };
    assert!(responds(&mut other));
    assert_eq!(busy.iter_mut().map(responds).filter(|responds| *responds).count(), 3);
}

#[test]
fn a_client_with_many_idle_streams_leaves_some_for_others() {
    let server = TestServer::with(FrontLimits { all_streams_max: 40, ..FrontLimits::default() });
    let address = server.address;
    let counts = client(&server, async |_| {
        let (mut open, mut counts) = (Vec::new(), Vec::new());
        for _ in 0..3 {
            let stream = tokio::net::TcpStream::connect(address).await.expect("the server listens");
            let (mut client, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
            tokio::spawn(connection);
            let before = open.len();
            let status = loop {
                client = client.ready().await.expect("open");
                let request = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
                let (response, sender) = client.send_request(request, false).expect("sent");
                let response = response.await.expect("headers");
                match response.headers().get("grpc-status").cloned() {
                    None => open.push((response, sender)),
                    Some(status) => break status,
                }
            };
            assert_eq!(status, "8", "RESOURCE_EXHAUSTED");
            counts.push(open.len() - before);
        }
        counts
    });
    // The address is at its share after two connections, so the third gets only the minimum.
    assert_eq!(counts, [26, 4, 4]);
}

#[test]
fn the_stream_limit_is_advertised() {
    let server = TestServer::with(FrontLimits { streams_max: 4, ..FrontLimits::default() });
    client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let mut open = Vec::new();
        for _ in 0..4 {
            let request = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
            let (response, sender) = client.send_request(request, false).expect("sent");
            open.push((response.await.expect("headers"), sender));
            client = client.ready().await.expect("open");
        }
        assert_eq!(client.current_max_send_streams(), 4);
    });
    still_serves(&server);
}
