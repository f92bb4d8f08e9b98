//! Known HTTP/2 attacks. Each sends frames that cost the server more than the client. The server
//! must close the connection early and keep its memory bounded, but never that of a correct client.

use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_http2::{Connection, End, Head, Inbox, PREFACE, PeerLimits, Reason};

const LIMITS: PeerLimits = PeerLimits {
    streams_max: 1_000,
    head_bytes_max: 64 << 10,
    first_stream_bytes_max: 256 << 10,
    stream_bytes_max: 256 << 10,
    connection_bytes_max: 4 << 20,
    ping_interval_min: Duration::ZERO,
};

const OPEN: &[u8] = b"\0\0\0\x04\0\0\0\0\0";

/// `:method POST`, `:scheme http`, `:path /x`, `:authority x`.
const HEAD: &[u8] = b"\x83\x86\x04\x02/x\x01\x01x";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

struct Server {
    connection: Connection<Bytes>,
    inbox: Inbox,
    now: Instant,
    /// Total bytes sent.
    sent: usize,
}

impl Server {
    fn new() -> Server {
        let (connection, inbox) = (Connection::server(LIMITS), Inbox::default());
        let mut server = Server { connection, inbox, now: Instant::now(), sent: 0 };
        server.receive(&[PREFACE, OPEN].concat()).expect("a valid preface");
        server
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<(), Reason> {
        let received = self.connection.receive(self.now, bytes, &mut self.inbox);
        self.sent += self.connection.output().len();
        self.connection.output().clear();
        self.connection.progress();
        received.map_err(|ended| ended.reason)
    }
}

/// Repeats an attack and asserts that the server soon closes the connection.
fn assert_attack_is_stopped(mut attack: impl FnMut(&mut Server, u32) -> Vec<u8>) {
    let mut server = Server::new();
    for at in 0..20_000 {
        let frames = attack(&mut server, 2 * at + 1);
        if let Err(reason) = server.receive(&frames) {
            assert_eq!(reason, Reason::ENHANCE_YOUR_CALM, "after {at}");
            return;
        }
    }
    panic!("the attack was never stopped; the server sent {} bytes", server.sent);
}

/// A reset frees its stream, so CVE-2023-44487 ("Rapid Reset") gains nothing over other requests.
#[test]
fn a_client_may_cancel_any_number_of_calls() {
    let mut server = Server::new();
    for id in (1..100_000).step_by(2) {
        let cancel = frame(3, 0, id, &[0, 0, 0, 8]);
        server.receive(&[frame(1, 5, id, HEAD), cancel.clone()].concat()).expect("it is free");
        server.receive(&cancel).expect("a reset can cross the end of the response");
        assert_eq!(server.connection.open_streams(), 0);
    }
}

#[test]
fn data_may_be_in_flight_on_any_number_of_rejected_calls() {
    let mut server = Server::new();
    let head = Head::repeated().with(":status", "200").into();
    for id in (1..50_000).step_by(2) {
        server.receive(&frame(1, 4, id, HEAD)).expect("a request");
        server.connection.respond(id, &head, None, End::Last);
    }
    for id in (1..50_000).step_by(2) {
        server.receive(&frame(0, 1, id, b"late")).expect("the client could not know");
    }
}

/// HAProxy returns each frame's bytes in updates of their own, and grpc-go follows it with a ping.
#[test]
fn a_client_may_react_to_every_frame() {
    let mut server = Server::new();
    server.receive(&frame(1, 4, 1, HEAD)).expect("a request");
    server.connection.respond(1, &Head::default().with(":status", "200").into(), None, End::Open);
    let more = [0, 0, 0, 40];
    let reaction = [frame(8, 0, 1, &more), frame(8, 0, 0, &more), frame(6, 0, 0, &[0; 8])].concat();
    for _ in 0..50_000 {
        server.connection.send(1, Some(Bytes::from_static(&[7; 40])), End::Open);
        server.receive(&reaction).expect("it is free");
    }
}

#[test]
fn a_client_may_send_large_headers_with_every_call() {
    let mut server = Server::new();
    let head = Head::repeated().with(":status", "200").into();
    let block = [HEAD, b"\0\x01a\x7f\xa1\x9b\x01", &[b'v'; 20_000]].concat();
    let (first, rest) = block.split_at(16_384);
    for id in (1..3_000).step_by(2) {
        server.receive(&[frame(1, 1, id, first), frame(9, 4, id, rest)].concat()).expect("valid");
        assert_eq!(server.inbox.opened.drain(..).count(), 1);
        server.connection.respond(id, &head, None, End::Last);
    }
}

/// CVE-2025-8671 ("MadeYouReset"): requests that the server must reset.
#[test]
fn provoked_resets() {
    assert_attack_is_stopped(|_, id| [frame(1, 5, id, HEAD), frame(8, 0, id, &[0; 4])].concat());
    assert_attack_is_stopped(|_, id| [frame(1, 5, id, HEAD), frame(0, 0, id, b"late")].concat());
}

/// CVE-2019-9514: invalid requests.
#[test]
fn invalid_requests() {
    assert_attack_is_stopped(|_, id| frame(1, 5, id, b"\x83"));
}

/// CVE-2019-9512.
#[test]
fn pings() {
    assert_attack_is_stopped(
        |_, id| if id == 1 { frame(1, 4, 1, HEAD) } else { frame(6, 0, 0, &[0; 8]) },
    );
}

/// CVE-2019-9515.
#[test]
fn settings() {
    assert_attack_is_stopped(|_, _| frame(4, 0, 0, &[]));
    let window = |n: u32| [0, 4, 0, 0, 0, n as u8];
    assert_attack_is_stopped(|_, id| frame(4, 0, 0, &[window(id / 2 % 2), window(7)].concat()));
}

/// CVE-2019-9518: empty frames. CVE-2019-9516: headers with empty names.
#[test]
fn empty_frames() {
    assert_attack_is_stopped(|server, id| match id {
        1 => frame(1, 4, 1, HEAD),
        _ => {
            assert_eq!(server.connection.open_streams(), 1);
            frame(0, 0, 1, &[])
        }
    });
    assert_attack_is_stopped(|_, id| frame(1, 5, id, &[HEAD, &[0, 0, 0]].concat()));
}

/// CVE-2019-9513: priorities, which we ignore.
#[test]
fn priorities() {
    assert_attack_is_stopped(|_, id| {
        frame(2, 0, 1, &(2 * id).to_be_bytes().into_iter().chain([9]).collect::<Vec<_>>())
    });
}

/// CVE-2024-27316 and others in VU#421644: an endless header block.
#[test]
fn continuation() {
    assert_attack_is_stopped(|_, id| {
        if id == 1 { frame(1, 0, 1, HEAD) } else { frame(9, 0, 1, b"\0\x01a\x02bc") }
    });
    assert_attack_is_stopped(
        |_, id| if id == 1 { frame(1, 0, 1, HEAD) } else { frame(9, 0, 1, &[]) },
    );
}

/// CVE-2019-9511: the client reads a response one byte at a time.
#[test]
fn windows_of_one_byte_cause_less_output_than_input() {
    let mut server = Server::new();
    let request = [frame(4, 0, 0, &[0, 4, 0, 0, 0, 0]), frame(1, 5, 1, HEAD)].concat();
    server.receive(&request).expect("a request");
    let head = Head::default().with(":status", "200").into();
    server.connection.respond(1, &head, Some(Bytes::from(vec![7; 1 << 20])), End::Last);
    let update = frame(8, 0, 1, &[0, 0, 0, 1]);
    for _ in 0..20_000 {
        server.receive(&update).expect("a proxy with a slow client does the same");
    }
    assert!(server.sent < 20_000 * update.len(), "{} bytes", server.sent);
}

/// CVE-2016-6581 ("HPACK bomb"): many references to one large table entry.
#[test]
fn hpack_bomb() {
    let mut server = Server::new();
    let long = [HEAD, b"\x40\x01a\x7f\xa1\x1e", &[b'v'; 4000]].concat();
    server.receive(&frame(1, 5, 1, &long)).expect("a long field is allowed");
    server.inbox.opened.clear();
    let bomb = [HEAD, &[0xbe; 16_000]].concat();
    for id in (3..1000).step_by(2) {
        server.receive(&frame(1, 5, id, &bomb)).expect("only the request is rejected");
    }
    assert!(server.inbox.opened.is_empty());
    // The same attack within the size limit: each 50-byte request expands to 60 kB.
    assert_attack_is_stopped(|server, id| {
        server.inbox.opened.clear();
        let number = id.to_be_bytes();
        let other = [&b"\0\x01n\x08"[..], &number.map(|n| [b'a' + n / 16, b'a' + n % 16]).concat()];
        let head =
            if id == 1 { long.clone() } else { [HEAD, &[0xbe; 14], &other.concat()].concat() };
        frame(1, 5, id, &head)
    });
}

/// CVE-2019-9517: the client requests responses and never reads them.
#[test]
fn unread_responses() {
    let mut server = Server::new();
    server.receive(&frame(8, 0, 0, &[0x7f, 0, 0, 0])).expect("a large window");
    let head = Head::repeated().with(":status", "200").into();
    for id in (1..2000).step_by(2) {
        let received =
            server.connection.receive(server.now, &frame(1, 5, id, HEAD), &mut server.inbox);
        received.expect("a request");
        let response = Bytes::from(vec![7; 60_000]);
        server.connection.respond(id, &head, Some(response), End::Last);
    }
    let waiting = server.connection.output().len();
    assert!(waiting < 200_000, "{waiting} bytes were buffered ahead of the socket");
}

#[test]
fn excessive_pings_get_a_too_many_pings_goaway() {
    let limits = PeerLimits { ping_interval_min: Duration::from_secs(5), ..LIMITS };
    let mut server = Server { connection: Connection::server(limits), ..Server::new() };
    server.receive(&[PREFACE, OPEN, &frame(1, 4, 1, HEAD)].concat()).expect("a request");
    let ping = frame(6, 0, 0, &[0; 8]);
    for _ in 0..10 {
        server.receive(&ping).expect("it may ping every five seconds");
        server.now += Duration::from_secs(5);
    }
    let mut pings = 0;
    while server.connection.receive(server.now, &ping, &mut server.inbox).is_ok() {
        pings += 1;
    }
    assert_eq!(pings, 3, "one on time and two early ones, as in grpc-go");
    assert!(server.connection.output().ends_with(b"\0\0\0\x0btoo_many_pings"));
}

#[test]
fn flood_budget_refills_over_time() {
    let mut server = Server::new();
    server.receive(&frame(1, 4, 1, HEAD)).expect("a request");
    let ping = frame(6, 0, 0, &[0; 8]).repeat(4_000);
    for _ in 0..100 {
        server.receive(&ping).expect("the budget refills within a second");
        server.now += Duration::from_secs(1);
    }
}

/// grpc-go measures round-trip time with a ping after each response.
#[test]
fn server_pings_are_not_rate_limited() {
    let (mut client, mut inbox) = (Connection::<Bytes>::client(LIMITS), Inbox::default());
    let now = Instant::now();
    client.receive(now, OPEN, &mut inbox).expect("settings");
    let ping = frame(6, 0, 0, &[0; 8]);
    for _ in 0..20_000 {
        client.receive(now, &ping, &mut inbox).expect("clients have no flood limit");
    }
}

/// A core's connections share one inbox, so leftover requests would run on the wrong one.
#[test]
fn failed_connection_leaves_no_requests_in_the_inbox() {
    let mut server = Server::new();
    let request_and_error = [frame(1, 5, 1, HEAD), frame(0, 0, 0, b"")].concat();
    server.receive(&request_and_error).expect_err("DATA on stream 0 is invalid");
    assert!(server.inbox.opened.is_empty());
}

/// grpc-go and grpc-java grow their initial window as they measure the connection.
#[test]
fn a_client_with_very_many_streams_may_change_its_window_and_cancel_all() {
    let limits = PeerLimits { streams_max: u32::MAX, ..LIMITS };
    let mut server = Server { connection: Connection::server(limits), ..Server::new() };
    server.receive(&[PREFACE, OPEN].concat()).expect("a valid preface");
    let (head, streams) = (Head::repeated().with(":status", "200").into(), (1..100_000).step_by(2));
    for id in streams.clone() {
        server.receive(&frame(1, 4, id, HEAD)).expect("a request");
        server.connection.respond(id, &head, None, End::Open);
    }
    for window in 1..10 {
        server.receive(&frame(4, 0, 0, &[0, 4, 0, window, 0, 0])).expect("no stream is visited");
    }
    for id in streams {
        server.receive(&frame(3, 0, id, &[0, 0, 0, 8])).expect("cancelling a watch is free");
    }
    assert_eq!(server.connection.open_streams(), 0);
}

#[test]
fn settings_resume_a_stalled_stream_and_must_not_overflow_its_window() {
    let mut server = Server::new();
    let window = |bytes: u32| frame(4, 0, 0, &[&[0, 4][..], &bytes.to_be_bytes()].concat());
    server
        .receive(&[window(0), frame(1, 5, 1, HEAD), frame(1, 5, 3, HEAD)].concat())
        .expect("valid");
    let head = Head::default().with(":status", "200").into();
    server.connection.respond(1, &head, Some(Bytes::from(vec![7; 100])), End::Last);
    server.receive(&window(99)).expect("valid");
    assert_eq!(server.connection.open_streams(), 2, "one byte is left");
    server.receive(&window(100)).expect("valid");
    assert_eq!(server.connection.open_streams(), 1);
    server.receive(&frame(8, 0, 3, &[0x7f, 0, 0, 0])).expect("a large window");
    assert_eq!(server.receive(&window(1 << 24)), Err(Reason::FLOW_CONTROL_ERROR));
}

#[test]
fn a_distant_clients_bandwidth_ping_is_acknowledged_immediately() {
    let mut server = Server::new();
    let round_trip = Duration::from_millis(20);
    server.now += round_trip;
    server.receive(&frame(4, 1, 0, &[])).expect("our settings are acknowledged");
    server.receive(&frame(1, 4, 1, HEAD)).expect("a request");
    let mut is_acknowledged = |after| {
        let before = server.sent;
        server.now += after;
        server.receive(&frame(6, 0, 0, &[2, 4, 16, 16, 9, 14, 7, 7])).expect("a ping");
        server.sent > before
    };
    assert!(is_acknowledged(Duration::ZERO));
    assert!(is_acknowledged(round_trip));
    assert!(is_acknowledged(Duration::from_secs(20)));
    assert!(!is_acknowledged(Duration::from_millis(1)), "the client was only busy");
}

#[test]
fn a_near_clients_bandwidth_ping_is_acknowledged_once_enough_data_has_been_sent() {
    let mut server = Server::new();
    server.receive(&frame(4, 1, 0, &[])).expect("our settings are acknowledged");
    let (bdp, other) = ([2, 4, 16, 16, 9, 14, 7, 7], [0; 8]);
    let ok = std::rc::Rc::new(Head::default().with(":status", "200"));
    let mut exchange = |input: &[u8], stream, response_bytes| {
        let Server { connection, inbox, now, .. } = &mut server;
        let input = [input, &frame(1, 5, stream, HEAD)].concat();
        connection.receive(*now, &input, inbox).expect("valid frames");
        connection.respond(stream, &ok, Some(vec![1; response_bytes].into()), End::Last);
        let output = std::mem::take(connection.output());
        [bdp, other].map(|ping| output.windows(17).any(|it| it == frame(6, 1, 0, &ping)))
    };
    let pings = [frame(6, 0, 0, &bdp), frame(6, 0, 0, &other)].concat();
    assert_eq!(exchange(&pings, 1, 16_000), [false, true]);
    assert_eq!(exchange(b"", 3, 16_000), [false, false]);
    assert_eq!(exchange(b"", 5, 1000), [true, false]);
}

#[test]
fn requests_share_their_headers_although_their_timeouts_differ() {
    let mut server = Server::new();
    // Each timeout enters the HPACK table, as with grpc-go.
    for (stream, timeout) in [(1, &b"\x021S"[..]), (3, b"\x0325m"), (5, b"\x021\n")] {
        let head = [HEAD, b"\x40\x0cgrpc-timeout", timeout, b"\0\x01a\x01b"].concat();
        server.receive(&frame(1, 5, stream, &head)).expect("at most the stream is reset");
    }
    let [first, second] = &server.inbox.opened[..] else { panic!("a newline is not allowed") };
    assert!(std::rc::Rc::ptr_eq(&first.head, &second.head));
    assert_eq!(second.head.get("a"), Some(&b"b"[..]));
    assert_eq!([first, second].map(|it| it.timeout.as_deref()), [Some(&b"1S"[..]), Some(b"25m")]);
    assert_eq!(server.inbox.reset, [5]);
}
