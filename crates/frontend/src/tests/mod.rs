//! Tests the frontend with clients over real sockets.

mod framing;
mod gateway;
mod hostile;
mod large_lines;
mod page;
mod raw;
pub(super) mod test_server;
mod tls;
mod websocket;

use std::io::{Read, Write};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use cored_api::status::Code;
use cored_http2::client::{self, Channel};
use cored_net::testing::wait::{TIMEOUT, wait_until};
use futures_lite::future::or;

use super::FrontLimits;
use test_server::{TestServer, call, request};

const PUT: &str = "/etcdserverpb.KV/Put";
const ECHOED: &[u8] = b"\0\0\0\0\x03abc";

#[test]
fn a_unary_call_returns_a_frame_and_a_status() {
    let server = TestServer::open();
    let response =
        test_server::client(&server, async |client| call(&client, request(PUT), &[ECHOED]).await);
    let response = response.expect("a response");
    assert_eq!((response.status, &response.body[..]), (200, ECHOED));
    assert_eq!(response.headers["content-type"], "application/grpc");
    assert!(response.headers.get("content-length").is_none());
    assert_eq!(response.end(), ("0".into(), String::new()));
    assert_eq!(response.trailers["grpc-status"], "0");
    let calls = &server.metrics[0].durations.calls[cored_proto::Method::Put as usize];
    let counts = [&calls.started, &calls.received, &calls.sent, &calls.handled[Code::Ok as usize]];
    wait_until("the server has counted the call", || counts.map(|count| count.get()) == [1; 4]);
}

#[test]
fn an_error_is_sent_in_the_headers_with_an_escaped_message() {
    let server = TestServer::open();
    let path = "/etcdserverpb.KV/DeleteRange";
    let response =
        test_server::client(&server, async |client| call(&client, request(path), &[ECHOED]).await);
    let response = response.expect("a response");
    assert_eq!((response.status, response.body.len()), (200, 0));
    assert_eq!(response.headers["grpc-status"], "5");
    assert_eq!(response.headers["grpc-message"], "no such k%C3%A9y: 100%25");
    assert!(response.trailers.is_empty());
}

#[test]
fn metadata_reaches_the_service() {
    let server = TestServer::open();
    test_server::client(&server, async |client| {
        let plain = request(PUT).header("token", "t1").header("hasleader", "true");
        call(&client, plain.header("client-api-version", "3.7"), &[ECHOED]).await.expect("ok");
        let bearer = request(PUT).header("authorization", "Bearer t2");
        call(&client, bearer, &[ECHOED]).await.expect("ok");
    });
    let heard = server.heard.lock().expect("not poisoned").clone();
    assert!(heard[0].contains("Some(\"t1\"), requires_leader: true"), "{heard:?}");
    assert!(heard[0].contains("client_api_version: Some(\"3.7\"), json: false"), "{heard:?}");
    assert!(heard[1].contains("Some(\"t2\"), requires_leader: false"), "{heard:?}");
}

/// Some clients put all member addresses, or a Unix socket path, in `:authority`.
#[test]
fn the_authority_of_a_request_can_be_anything() {
    let server = TestServer::open();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let response = async |authority| {
        let socket = tokio::net::TcpStream::connect(server.address).await.expect("it listens");
        let (client, served) = Channel::new(socket, 1 << 20, 1 << 20);
        let call = async {
            let head = Rc::new(client::head(authority, PUT, "a test"));
            let mut call = client.start(&head, ECHOED.into(), true).await.expect("open");
            call.only().await.expect("a response")
        };
        or(call, async {
            served.await;
            panic!("the connection closed")
        })
        .await
    };
    runtime.expect("a runtime").block_on(async {
        for authority in ["", "#initially=[http://a:1;http://b:2]", "%2Frun%2Fcored.sock", "a b"] {
            assert_eq!(response(authority).await, &ECHOED[5..], "{authority:?}");
        }
    });
}

#[test]
fn a_bidirectional_stream_responds_until_the_client_closes_it() {
    let server = TestServer::open();
    test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let request = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
        let (response, mut sender) = client.send_request(request, false).expect("sent");
        let mut body = response.await.expect("immediate headers").into_body();
        for text in ["abc", "xyz"] {
            let frame = [b"\0\0\0\0\x03", text.as_bytes()].concat();
            sender.send_data(frame.clone().into(), false).expect("open");
            assert_eq!(body.data().await.expect("open").expect("no error"), frame);
        }
        sender.send_data(Bytes::new(), true).expect("open");
        assert!(body.data().await.is_none());
        let trailers = body.trailers().await.expect("no error").expect("trailers");
        assert_eq!(trailers["grpc-status"], "0");
    });
    wait_until("the call is dropped", || server.count_events("dropped") == 1);
}

#[test]
fn a_failed_stream_reports_its_status_in_the_trailers() {
    let server = TestServer::open();
    let path = "/v3electionpb.Election/Observe";
    let response =
        test_server::client(&server, async |client| call(&client, request(path), &[ECHOED]).await);
    assert_eq!(response.expect("a response").end(), ("14".into(), "not now".into()));
}

#[test]
fn a_stream_fails_after_its_timeout() {
    let server = TestServer::open();
    let watch = async |client: h2::client::SendRequest<Bytes>| {
        let mut client = client.ready().await.expect("open");
        let request = request("/etcdserverpb.Watch/Watch").header("grpc-timeout", "50m");
        let request = request.body(()).expect("a request");
        let (response, _sender) = client.send_request(request, false).expect("sent");
        let response = test_server::respond(response).await.expect("a response");
        assert_eq!(response.end(), ("4".into(), "context deadline exceeded".into()));
    };
    wait_until("a call starts before its timeout, and is dropped", || {
        test_server::client(&server, watch);
        server.count_events("dropped") == 1
    });
}

#[test]
fn a_stream_reset_cancels_its_call() {
    let server = TestServer::open();
    test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let mut dropped = 0;
        for path in ["/etcdserverpb.KV/Compact", "/etcdserverpb.Watch/Watch"] {
            let request = request(path).body(()).expect("a request");
            let (_response, mut sender) = client.send_request(request, false).expect("sent");
            sender.send_data(ECHOED.into(), false).expect("open");
            // Once this call returns, the first one has started.
            call(&client, self::request(PUT), &[ECHOED]).await.expect("not blocked");
            sender.send_reset(h2::Reason::CANCEL);
            dropped += 1;
            while server.count_events("dropped") < dropped {
                call(&client, self::request(PUT), &[ECHOED]).await.expect("not blocked");
            }
        }
    });
}

#[test]
fn a_stream_pauses_until_large_messages_are_received() {
    let server = TestServer::open();
    let received =
        || server.metrics[0].durations.calls.iter().map(|calls| calls.received.get()).sum::<u64>();
    test_server::client(&server, async |client| {
        let mut opened = client.clone().ready().await.expect("open");
        let watch = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
        let (response, mut sender) = opened.send_request(watch, false).expect("sent");
        // Larger than the stream's flow-control window.
        let long = [&b"\0\0\x01\0\0"[..], &[7; 1 << 16]].concat();
        sender.send_data(long.clone().into(), false).expect("open");
        let mut body = response.await.expect("immediate headers").into_body();
        let mut left = 2 * long.len() - body.data().await.expect("open").expect("no error").len();
        let before = received();
        sender.send_data(long.into(), false).expect("open");
        call(&client, request(PUT), &[ECHOED]).await.expect("not blocked");
        assert_eq!(received(), before + 1, "only the put");
        while left > 0 {
            let used = body.flow_control().used_capacity();
            let _ = body.flow_control().release_capacity(used);
            left -= body.data().await.expect("open").expect("no error").len();
        }
    });
}

#[test]
fn a_slow_reader_blocks_only_its_own_stream() {
    let server = TestServer::open();
    test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let path = "/etcdserverpb.Maintenance/Snapshot";
        let request = request(path).body(()).expect("a request");
        let (response, mut sender) = client.send_request(request, false).expect("sent");
        sender.send_data(ECHOED.into(), true).expect("open");
        for _ in 0..20 {
            call(&client, self::request(PUT), &[ECHOED]).await.expect("not blocked");
        }
        let response = test_server::respond(response).await.expect("all of it");
        assert_eq!(response.body.len(), 200 * 10_005);
        assert_eq!(response.end().0, "0");
    });
}

/// Lease keep-alives produce many small frames like these. The server stops reading a stream's
/// frames while the client is not reading its responses.
#[test]
fn unread_responses_to_small_frames_block_only_their_own_stream() {
    const FRAMES: usize = 40_000;
    let server = TestServer::open();
    test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let request = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
        let (response, mut sender) = client.send_request(request, false).expect("sent");
        for _ in 0..FRAMES {
            sender.send_data(ECHOED.into(), false).expect("open");
        }
        sender.send_data(Bytes::new(), true).expect("open");
        for _ in 0..20 {
            call(&client, self::request(PUT), &[ECHOED]).await.expect("not blocked");
        }
        let response = test_server::respond(response).await.expect("all of it");
        assert_eq!(response.body.len(), FRAMES * ECHOED.len());
        assert_eq!(response.end().0, "0");
    });
}

#[test]
fn a_chunked_response_is_one_message() {
    let server = TestServer::open();
    let path = "/etcdserverpb.Maintenance/HashKV";
    let response =
        test_server::client(&server, async |client| call(&client, request(path), &[ECHOED]).await);
    let response = response.expect("all of it");
    assert_eq!((response.body.len(), response.end().0.as_str()), (2_000_005, "0"));
    assert_eq!(response.body[..5], [&[0][..], &2_000_000_u32.to_be_bytes()].concat());
}

/// Its connections have no memory to spare, so their responses stay in the pool.
fn impatient_server() -> TestServer {
    let default = FrontLimits::default();
    let pools = cored_api::shares::Pools { connections: 0, ..default.pools };
    TestServer::with(FrontLimits { stall_timeout: Duration::from_millis(1), pools, ..default })
}

#[test]
fn a_client_that_stalls_on_a_response_is_disconnected() {
    let server = impatient_server();
    test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let other = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
        let _watch = client.send_request(other, false).expect("sent");
        client = client.ready().await.expect("open");
        let long = request("/etcdserverpb.Maintenance/HashKV").body(()).expect("a request");
        let (response, mut sender) = client.send_request(long, false).expect("sent");
        sender.send_data(ECHOED.into(), true).expect("open");
        let mut body = response.await.expect("headers").into_body();
        // The client never opens the flow-control window, so the server cannot send more.
        while let Some(Ok(_)) = body.data().await {}
        assert!(client.ready().await.is_err(), "the connection is closed");
    });
    wait_until("the call is dropped", || server.count_events("dropped") == 1);
}

#[test]
fn a_client_that_stalls_on_a_page_is_disconnected() {
    let server = impatient_server();
    test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let page = http::Request::get("http://x/").body(()).expect("a request");
        let (response, _) = client.send_request(page, true).expect("sent");
        // The page is larger than the flow-control window.
        let mut body = response.await.expect("headers").into_body();
        while let Some(Ok(_)) = body.data().await {}
        assert!(client.ready().await.is_err(), "the connection is closed");
    });
}

#[test]
fn a_client_that_stalls_over_http1_is_disconnected() {
    let server = impatient_server();
    let mut stream = server.connect();
    // More than the socket buffers can hold.
    stream.write_all(&b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".repeat(2000)).expect("sent");
    // Returns once the connection has been accepted, and fails if it is already closed.
    let _ = stream.read(&mut [0]);
    wait_until("the connections are closed", || server.open_connections() == 0);
}

#[test]
fn the_last_message_of_a_stream_uses_memory_until_it_was_sent() {
    let server = TestServer::open();
    // Larger than the flow-control window.
    let message = [&[0][..], &100_000_u32.to_be_bytes(), &[7; 100_000]].concat();
    test_server::client(&server, async |client| {
        let mut opened = client.clone().ready().await.expect("open");
        let request = request("/etcdserverpb.KV/RangeStream").body(()).expect("a request");
        let (response, mut sender) = opened.send_request(request, false).expect("sent");
        sender.send_data(message.clone().into(), true).expect("open");
        for _ in 0..20 {
            call(&client, self::request(PUT), &[ECHOED]).await.expect("not blocked");
        }
        assert_eq!(server.count_events("sent"), 0);
        let response = test_server::respond(response).await.expect("all of it");
        assert_eq!((&response.body[..], response.end().0.as_str()), (&message[..], "0"));
        assert_eq!(server.count_events("sent"), 1);
    });
}

#[test]
fn a_server_streaming_call_ignores_extra_requests() {
    let server = TestServer::open();
    let (path, requests) = ("/etcdserverpb.KV/RangeStream", ECHOED.repeat(2));
    let response = test_server::client(&server, async |client| {
        call(&client, request(path), &[&requests]).await
    });
    let response = response.expect("a response");
    assert_eq!((&response.body[..], response.end().0.as_str()), (ECHOED, "0"));
}

#[test]
fn http_endpoints_have_etcds_statuses_and_headers() {
    let server = TestServer::open();
    let (status, head, body) = server.http1("GET", "/health?serializable=true", "");
    assert_eq!(status, 503);
    assert_eq!(body, "{\"health\":\"false\",\"reason\":\"serializable=true\"}");
    assert!(!head.contains("access-control"), "{head}");
    let (status, head, body) = server.http1("POST", "/health", "");
    assert_eq!((status, body.as_str()), (405, "Method Not Allowed\n"));
    assert!(head.contains("allow: get"));
    let (status, head, body) = server.http1("GET", "/nothing", "");
    assert_eq!((status, body.as_str()), (404, "404 page not found\n"));
    assert!(head.contains("x-content-type-options: nosniff"));
    let (status, head, body) = server.http1("POST", "/metrics", "");
    assert_eq!((status, body.as_str()), (200, "up 1\n"));
    assert!(head.contains("text/plain; version=0.0.4"));
    let (status, _, body) = server.http1("OPTIONS", "/anything", "");
    assert_eq!((status, body.as_str()), (200, ""));
    assert_eq!(server.http1("GET", "/debug/vars", "").2, "{}\n");
    assert_eq!(server.http1("POST", PUT, "").0, 404);
}

#[test]
fn shutdown_closes_streams_and_drains_calls() {
    let server = TestServer::with(FrontLimits { grace: TIMEOUT, ..FrontLimits::default() });
    test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let open = request("/etcdserverpb.Watch/Watch").body(()).expect("a request");
        let (response, _sender) = client.send_request(open, false).expect("sent");
        let mut watch = response.await.expect("headers").into_body();
        let slow = request("/etcdserverpb.Maintenance/Status").body(()).expect("a request");
        let (slow, mut body) = client.clone().send_request(slow, false).expect("sent");
        body.send_data(ECHOED.into(), true).expect("open");
        call(&client, request(PUT), &[ECHOED]).await.expect("serving");
        server.stop();
        assert!(watch.data().await.is_none());
        let trailers = watch.trailers().await.expect("no error").expect("some");
        assert_eq!(trailers["grpc-message"], "etcdserver: server stopped");
        server.heard.lock().expect("not poisoned").push("go on".into());
        let response = test_server::respond(slow).await.expect("an in-flight call may finish");
        assert_eq!(response.body, ECHOED);
    });
    server.closed();
}

#[test]
fn shutdown_aborts_stuck_calls_and_idle_connections() {
    let server = TestServer::with(FrontLimits {
        grace: Duration::from_millis(50),
        ..FrontLimits::default()
    });
    let idle = server.connect();
    let cut = test_server::client(&server, async |client| {
        let mut client = client.ready().await.expect("open");
        let stuck = request("/etcdserverpb.KV/Compact").body(()).expect("a request");
        let (stuck, mut body) = client.send_request(stuck, false).expect("sent");
        body.send_data(ECHOED.into(), true).expect("open");
        call(&client, request(PUT), &[ECHOED]).await.expect("serving");
        server.stop();
        stuck.await
    });
    assert!(cut.is_err(), "a stuck call is aborted after the grace period");
    server.closed();
    drop(idle);
    assert!(std::net::TcpStream::connect(server.address).is_err());
}

#[test]
fn pipelined_requests_are_all_served() {
    const REQUEST: &[u8] = b"GET /version HTTP/1.1\r\nHost: x\r\n\r\n";
    // More than hyper handles in one poll.
    const REQUESTS: usize = 100;
    let server = TestServer::open();
    let mut stream = server.connect();
    stream.write_all(&REQUEST.repeat(REQUESTS)).expect("sent");
    let mut responses = Vec::new();
    while responses.windows(9).filter(|bytes| bytes == b"HTTP/1.1 ").count() < REQUESTS {
        let mut buffer = [0; 4096];
        let count = stream.read(&mut buffer).expect("no wait in between");
        responses.extend_from_slice(&buffer[..count]);
    }
}

#[test]
fn new_connections_go_to_the_cores_in_use() {
    assert_eq!(connections_per_core(6, 1), [6, 0, 0]);
    assert_eq!(connections_per_core(5, 3), [2, 2, 1]);
}

fn connections_per_core(connections_max: usize, in_use: usize) -> Vec<usize> {
    let limits = FrontLimits { connections_max, ..FrontLimits::default() };
    let in_use = std::sync::Arc::new(in_use.into());
    let (address, mut acceptor, incoming) = test_server::accept(None, 3, in_use, &limits);
    let connect = |_| std::net::TcpStream::connect(address).expect("listening");
    let clients: Vec<_> = (0..connections_max + 2).map(connect).collect();
    wait_until("the limit is reached", || acceptor.open() == connections_max);
    acceptor.stop();
    let counts = incoming.iter().map(|core| {
        let mut held = Vec::new();
        while let Some(connection) = futures_lite::future::block_on(core.next()) {
            held.push(connection);
        }
        held.len()
    });
    let counts = counts.collect();
    assert_eq!(acceptor.open(), 0);
    drop(clients);
    counts
}

#[test]
fn a_connection_moves_to_the_keys_without_its_client_noticing() {
    let server = TestServer::build(FrontLimits::default(), None, 2);
    // The first connection takes core 0, so the client's goes to core 1.
    server.in_use.store(2, std::sync::atomic::Ordering::Relaxed);
    let other = std::net::TcpStream::connect(server.address).expect("listening");
    wait_until("it is accepted", || server.open_connections() == 1);
    test_server::client(&server, async |client| {
        // The response names the thread. Its headers come from the HPACK tables, which must move too.
        let thread = async || {
            let hash = request("/etcdserverpb.Maintenance/Hash").header("grpc-timeout", "1H");
            let response = call(&client, hash, &[&[0; 5]]).await.expect("a response");
            assert_eq!(response.end().0, "0");
            response.body
        };
        let first = thread().await;
        server.in_use.store(1, std::sync::atomic::Ordering::Relaxed);
        let deadline = cored_net::testing::wait::Deadline::start();
        while thread().await == first {
            deadline.check("the connection moves");
        }
    });
    assert!(server.open_connections() <= 2);
    drop(other);
}
