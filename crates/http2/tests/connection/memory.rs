//! Compares what a server's connection has allocated with what it reports, after every step of a
//! session. It is a part of the fuzz test in `frames`.

use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_http2::{Connection, End, Head, Inbox, PREFACE, PeerLimits};

use crate::allocator::held_bytes;
use crate::choices::Choices;
use crate::frames::{
    CONTINUATION, DATA, HEAD, HEADERS, RST_STREAM, SETTINGS, WINDOW_UPDATE, frame,
};

const LIMITS: PeerLimits = PeerLimits {
    streams_max: u32::MAX,
    head_bytes_max: 64 << 10,
    first_stream_bytes_max: 256 << 10,
    stream_bytes_max: 256 << 10,
    connection_bytes_max: 4 << 20,
    ping_interval_min: Duration::ZERO,
};

/// What a connection may hold without reporting it.
const UNREPORTED_BYTES_MAX: usize = 2 << 10;

/// What it may hold besides its buffers, and for each open stream.
const IDLE_BYTES_MAX: usize = 52 << 10;
const STREAM_BYTES_MAX: usize = 1 << 10;

static RESPONSE: [u8; 300_000] = [7; 300_000];

/// Generates a valid session that makes tables, queues, caches and buffers grow.
pub fn greedy_session(choices: &mut Choices<'_>) -> Vec<u8> {
    // A field of 1,900 bytes that enters the HPACK table.
    let long = [b"\x40\x01x\x7f\xed\x0d", &[b'v'; 1900][..]].concat();
    let mut out = PREFACE.to_vec();
    frame(&mut out, SETTINGS, 0, 0, &[0, 4, 0, 0, choices.byte() & 0xf0, 0]);
    frame(&mut out, HEADERS, 4, 1, HEAD);
    let mut last = 1;
    for _ in 0..choices.below(12) {
        let repeated = [&long[..], &vec![0xbe; [0, 1, 30][choices.below(3)]]].concat();
        match choices.below(8) {
            0 | 1 => {
                let flags = 4 | choices.below(2) as u8;
                for _ in 0..[1, 100, 1500][choices.below(3)] {
                    last += 2;
                    frame(&mut out, HEADERS, flags, last, HEAD);
                }
            }
            2 => {
                // The second block leaves the table unchanged, and is tiny.
                let tiny = [&HEAD[..8], &repeated[long.len()..]].concat();
                frame(&mut out, HEADERS, 4, last + 2, &[HEAD, &repeated].concat());
                frame(&mut out, HEADERS, 4, last + 4, &tiny);
                last += 4;
            }
            3 => {
                for _ in 0..choices.below(12) {
                    frame(&mut out, DATA, 0, last, &RESPONSE[..[1, 9000][choices.below(2)]]);
                }
            }
            4 => {
                // A request in several frames, and its trailers.
                last += 2;
                frame(&mut out, HEADERS, 0, last, HEAD);
                frame(&mut out, CONTINUATION, 0, last, &long.repeat(8));
                frame(&mut out, CONTINUATION, 4, last, &long);
                frame(&mut out, HEADERS, 5, last, &repeated);
            }
            5 => frame(&mut out, WINDOW_UPDATE, 0, 0, &[0, choices.byte(), 0, 1]),
            6 => frame(&mut out, SETTINGS, 0, 0, &[0, 4, 0, choices.byte(), 0, 0]),
            _ => {
                for id in (1..=last).step_by(2).skip(choices.below(3)) {
                    frame(&mut out, RST_STREAM, 0, id, &[0, 0, 0, 8]);
                }
            }
        }
    }
    out
}

/// Serves `session` in chunks. Each request gets a response, is read, is ignored, or has to wait.
pub fn check(session: &[u8], choices: &mut Choices<'_>) {
    let head = Rc::new(Head::repeated().with(":status", "200"));
    let mut cx = Context::from_waker(Waker::noop());
    let now = Instant::now();
    let before = held_bytes();
    let assert_is_reported = |connection: &Connection<Bytes>| {
        let held = (held_bytes() - before) as usize;
        let reported = connection.memory_bytes();
        assert!(held <= reported + UNREPORTED_BYTES_MAX, "it holds {held}, and reports {reported}");
        let streams = connection.open_streams();
        let other = reported - connection.buffer_bytes();
        assert!(other <= IDLE_BYTES_MAX + streams * STREAM_BYTES_MAX, "{other} for {streams}");
    };
    let mut connection = Connection::server(LIMITS);
    for chunk in session.chunks([64 << 10, 5_000, 333][choices.below(3)]) {
        let mut inbox = Inbox::default();
        let received = connection.receive(now, chunk, &mut inbox);
        let treatment = choices.below(5);
        let response = Bytes::from_static(&RESPONSE[..[0, 50, RESPONSE.len()][choices.below(3)]]);
        for request in &inbox.opened {
            let id = request.stream;
            match treatment {
                0 | 1 => connection.respond(id, &head, Some(response.clone()), End::Last),
                2 => {
                    if let Poll::Ready(Ok(Some(data))) = connection.poll_data(id, &mut cx) {
                        let data = Vec::from(data);
                        assert_eq!(data.capacity(), data.len(), "its length is what it holds");
                    }
                }
                3 => connection.ignore(id),
                _ => {}
            }
        }
        drop(inbox);
        assert_is_reported(&connection);
        if choices.below(4) > 0 {
            *connection.output() = Vec::new();
            connection.progress();
        }
        if received.is_err() {
            break;
        }
    }
    connection.lose();
    assert_is_reported(&connection);
}
