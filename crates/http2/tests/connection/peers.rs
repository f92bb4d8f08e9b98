//! Interoperability tests against the `h2` crate, with random headers, bodies, windows and chunk
//! sizes.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::{Buf, Bytes};
use cored_http2::client::{self, Channel, Error};
use cored_http2::{Connection, End, Head, Inbox, NewRequest, PeerLimits};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::runtime::{Builder, LocalOptions};
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::choices::{self, Choices};

const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// A random size, biased toward small values.
fn size(choices: &RefCell<Choices<'static>>) -> usize {
    let mut choices = choices.borrow_mut();
    let limit = [1, 3_000, 200_000][choices.below(3)];
    choices.below(limit)
}

/// Builds a request body that specifies the response size.
fn request_body(response_bytes: usize, own_bytes: usize) -> Bytes {
    let size = (response_bytes as u32).to_be_bytes();
    [&size[..], &vec![size[3]; own_bytes]].concat().into()
}

fn serve_request(request: &[u8]) -> Bytes {
    let size: [u8; 4] = request[..4].try_into().expect("a size");
    assert!(request[4..].iter().all(|byte| *byte == size[3]), "the body is corrupt");
    vec![size[3]; u32::from_be_bytes(size) as usize].into()
}

/// Our server: reads chunks of random size and responds in random order.
async fn serve(mut socket: DuplexStream, choices: Rc<RefCell<Choices<'static>>>) {
    let mut connection = Connection::<Bytes>::server(PeerLimits {
        streams_max: 1_000,
        head_bytes_max: 64 << 10,
        first_stream_bytes_max: 30_000,
        stream_bytes_max: 30_000,
        connection_bytes_max: 100_000,
        ping_interval_min: Duration::ZERO,
    });
    let below = |end| choices.borrow_mut().below(end);
    let (mut inbox, mut buffer) = (Inbox::default(), vec![0; 70_000]);
    let mut open: Vec<(NewRequest, Vec<u8>)> = Vec::new();
    let head =
        Rc::new(Head::repeated().with(":status", "200").with("content-type", "application/grpc"));
    let trailers = Rc::new(Head::repeated().with("grpc-status", "0"));
    let context = &mut std::task::Context::from_waker(std::task::Waker::noop());
    loop {
        while !connection.output().is_empty() {
            let out = std::mem::take(connection.output());
            if socket.write_all(&out).await.is_err() {
                return;
            }
            connection.progress();
        }
        let limit = 1 + below(buffer.len() - 1);
        let Ok(count) = socket.read(&mut buffer[..limit]).await else { return };
        if count == 0 {
            return;
        }
        connection
            .receive(Instant::now(), &buffer[..count], &mut inbox)
            .expect("h2 sends valid frames");
        open.extend(inbox.opened.drain(..).map(|opened| (opened, Vec::new())));
        for at in (0..open.len()).rev() {
            let (NewRequest { stream, .. }, body) = &mut open[at];
            let ended = loop {
                match connection.poll_data(*stream, context) {
                    std::task::Poll::Pending => break false,
                    std::task::Poll::Ready(data) => match data.expect("no reset") {
                        Some(data) => body.extend_from_slice(&data),
                        None => break true,
                    },
                }
            };
            if ended {
                let (opened, body) = open.swap_remove(at);
                let end = End::Trailers(Rc::clone(&trailers));
                connection.respond(opened.stream, &head, Some(serve_request(&body)), end);
            }
        }
    }
}

async fn run_request(
    mut sender: h2::client::SendRequest<Bytes>,
    choices: Rc<RefCell<Choices<'static>>>,
) {
    let below = |end| choices.borrow_mut().below(end);
    let (want, own, chunk) = (size(&choices), size(&choices), 1 + below(30_000));
    let mut request =
        http::Request::post("http://x/a.B/C").header("content-type", "application/grpc");
    for n in 0..below(4) {
        request = request.header(format!("x-{n}-{}", below(7)), "v".repeat(below(5000)));
    }
    sender = sender.ready().await.expect("open");
    let request = request.body(()).expect("a request");
    let (response, mut body) = sender.send_request(request, false).expect("open");
    let mut message = request_body(want, own);
    while message.has_remaining() {
        let part = message.split_to(chunk.min(message.len()));
        body.send_data(part, message.is_empty()).expect("open");
    }
    let response = response.await.expect("a response");
    assert_eq!(response.headers()["content-type"], "application/grpc");
    let (mut got, mut body) = (0, response.into_body());
    while let Some(data) = body.data().await {
        let data = data.expect("the complete body");
        assert!(data.iter().all(|byte| *byte == want as u8));
        got += data.len();
        body.flow_control().release_capacity(data.len()).expect("received");
    }
    assert_eq!(got, want);
    let trailers = body.trailers().await.expect("well-formed").expect("some");
    assert_eq!(trailers["grpc-status"], "0");
}

fn run(test: impl AsyncFnOnce()) {
    let mut runtime = Builder::new_current_thread();
    let runtime = runtime.enable_time().build_local(LocalOptions::default()).expect("a runtime");
    runtime.block_on(async {
        timeout(TEST_TIMEOUT, test()).await.expect("the test finishes in time")
    });
}

#[test]
fn our_server_serves_an_h2_client() {
    choices::repeat(60, |choices| {
        let choices = Rc::new(RefCell::new(choices.detached()));
        run(async || {
            let (ours, theirs) = duplex(1 + choices.borrow_mut().below(100_000));
            spawn_local(serve(ours, Rc::clone(&choices)));
            let mut builder = h2::client::Builder::new();
            let below = |end| choices.borrow_mut().below(end);
            builder
                .initial_window_size([1_000, 65_535, 1 << 20][below(3)])
                .initial_connection_window_size([65_535, 1 << 20][below(2)])
                .header_table_size([0, 100, 4096, 65_536][below(4)]);
            let (sender, connection) = builder.handshake::<_, Bytes>(theirs).await.expect("open");
            spawn_local(async move {
                let _ = connection.await;
            });
            let run_request = |_| spawn_local(run_request(sender.clone(), Rc::clone(&choices)));
            let calls: Vec<_> = (0..1 + below(40)).map(run_request).collect();
            for one in calls {
                one.await.expect("no panic");
            }
        });
    });
}

/// An `h2` server that responds to each request with one message.
async fn h2_serves(socket: DuplexStream, streams_max: u32, window: u32) {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(streams_max).initial_window_size(window);
    let mut connection = builder.handshake::<_, Bytes>(socket).await.expect("open");
    while let Some(Ok((request, mut respond))) = connection.accept().await {
        spawn_local(async move {
            assert_eq!(request.uri().path(), "/a.B/C");
            let (mut body, mut message) = (request.into_body(), Vec::new());
            while let Some(data) = body.data().await {
                let Ok(data) = data else { return };
                body.flow_control().release_capacity(data.len()).expect("received");
                message.extend_from_slice(&data);
            }
            let reply = serve_request(&message[client::PREFIX_BYTES..]);
            let head = http::Response::builder().header("content-type", "application/grpc");
            let mut send =
                respond.send_response(head.body(()).expect("a head"), false).expect("open");
            let mut prefix = bytes::BytesMut::new();
            client::put_prefix(&mut prefix, reply.len());
            send.send_data(prefix.freeze(), false).expect("open");
            send.send_data(reply, false).expect("open");
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", http::HeaderValue::from_static("0"));
            send.send_trailers(trailers).expect("open");
        });
    }
}

#[test]
fn our_client_calls_an_h2_server() {
    choices::repeat(60, |choices| {
        let choices = Rc::new(RefCell::new(choices.detached()));
        run(async || {
            let below = |end| choices.borrow_mut().below(end);
            let (ours, theirs) = duplex(1 + below(100_000));
            let (streams_max, window) = ([1, 3, 100][below(3)], [1_000, 65_535][below(2)]);
            spawn_local(h2_serves(theirs, streams_max, window));
            let (client, served) = Channel::new(ours, [70_000, 1 << 20][below(2)], 1 << 20);
            let served = spawn_local(served);
            let head = Rc::new(client::head("x", "/a.B/C", "a test"));
            let run_request = |_| {
                let (client, head, choices) =
                    (client.clone(), Rc::clone(&head), Rc::clone(&choices));
                spawn_local(async move {
                    let (want, own) = (size(&choices), size(&choices));
                    let message = request_body(want, own);
                    let mut framed = bytes::BytesMut::new();
                    client::put_prefix(&mut framed, message.len());
                    framed.extend_from_slice(&message);
                    let mut framed = framed.freeze();
                    let tail = framed.split_off(choices.borrow_mut().below(framed.len()));
                    let mut call = client.start(&head, framed, false).await.expect("open");
                    if choices.borrow_mut().below(10) == 0 {
                        // Dropping the call cancels it.
                        return;
                    }
                    call.send(tail, true);
                    let reply = call.only().await.expect("a response");
                    assert!(reply.len() == want && reply.iter().all(|byte| *byte == want as u8));
                })
            };
            let calls: Vec<_> = (0..1 + below(40)).map(run_request).collect();
            for one in calls {
                one.await.expect("no panic");
            }
            assert_eq!(client.open_calls(), 0);
            if below(2) == 0 {
                client.close("the test ends");
                let rejected = client.start(&head, Bytes::new(), true).await;
                assert_eq!(rejected.expect_err("closed"), Error::Lost("the test ends".to_owned()));
            }
            drop(client);
            served.await.expect("an unused connection closes");
        });
    });
}
