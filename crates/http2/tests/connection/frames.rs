//! Feeds a server valid and corrupt frames in random order, split into chunks of random size. It
//! must not panic, must send complete frames within the client's window, must produce the same
//! output regardless of chunking, and must report the memory that it holds.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_http2::{Connection, End, Head, Inbox, PREFACE, PeerLimits};

use crate::choices::Choices;
use crate::memory;

const LIMITS: PeerLimits = PeerLimits {
    streams_max: 20,
    head_bytes_max: 4096,
    first_stream_bytes_max: 70_000,
    stream_bytes_max: 70_000,
    connection_bytes_max: 200_000,
    ping_interval_min: Duration::ZERO,
};

pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const WINDOW_UPDATE: u8 = 8;
pub const CONTINUATION: u8 = 9;

pub fn frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend([kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend(payload);
}

/// `:method POST`, `:scheme http`, `:path /x`, `:authority` empty, and one indexed field.
pub const HEAD: &[u8] = b"\x83\x86\x04\x02/x\x01\0\x40\x01a\x01b";

/// Generates a client's byte stream.
fn session(choices: &mut Choices<'_>) -> Vec<u8> {
    let mut out = PREFACE.to_vec();
    let mut settings = Vec::new();
    for _ in 0..choices.below(3) {
        settings.extend((choices.below(7) as u16).to_be_bytes());
        settings.extend(
            [0_u32, 1, 100, 4096, 65_535, 1 << 20, 1 << 31][choices.below(7)].to_be_bytes(),
        );
    }
    frame(&mut out, SETTINGS, 0, 0, &settings);
    let mut last = 1;
    for _ in 0..choices.below(60) {
        let any = if choices.below(8) == 0 { choices.below(12) as u32 } else { last };
        let odd_flags = if choices.below(6) == 0 { choices.byte() } else { 0 };
        match choices.below(16) {
            0..=4 => {
                last += 2;
                frame(&mut out, HEADERS, odd_flags ^ 4, last, HEAD);
            }
            5..=9 => {
                let len = [0, 20, 300, 16_384][choices.below(4)];
                let end = choices.below(2) as u8;
                frame(&mut out, DATA, odd_flags ^ end, any, &vec![0; len]);
            }
            10 | 11 => {
                let stream = if choices.below(2) == 0 { 0 } else { any };
                let more = u32::from(choices.byte()) << choices.below(24);
                frame(&mut out, WINDOW_UPDATE, 0, stream, &more.to_be_bytes());
            }
            12 => frame(&mut out, RST_STREAM, 0, any, &[0, 0, 0, 8]),
            13 => frame(&mut out, CONTINUATION, odd_flags ^ 4, any, HEAD),
            14 => frame(&mut out, SETTINGS, 0, 0, &[0, 4, 0, 0, choices.byte(), choices.byte()]),
            _ => {
                let payload = vec![choices.byte(); choices.below(20)];
                frame(&mut out, choices.byte() % 12, choices.byte(), any, &payload);
            }
        }
    }
    if choices.below(4) == 0 {
        let at = PREFACE.len() + choices.below(out.len() - PREFACE.len());
        out[at] = choices.byte();
    }
    out
}

/// Feeds `session` to a server in chunks, responds to every request, and returns the server's
/// output.
fn serve(session: &[u8], mut chunk: impl FnMut() -> usize, response_bytes: usize) -> Vec<u8> {
    let mut connection = Connection::server(LIMITS);
    let (mut inbox, now) = (Inbox::default(), Instant::now());
    let (mut rest, mut sent) = (session, Vec::new());
    while !rest.is_empty() {
        let (part, after) = rest.split_at(chunk().clamp(1, rest.len()));
        rest = after;
        if connection.receive(now, part, &mut inbox).is_err() {
            break;
        }
        assert!(connection.open_streams() <= LIMITS.streams_max as usize);
    }
    let head =
        Head::repeated().with(":status", "200").with("content-type", "application/grpc").into();
    let trailers = std::rc::Rc::new(Head::repeated().with("grpc-status", "0"));
    for (at, request) in inbox.opened.drain(..).enumerate() {
        let _ = connection.take_whole(request.stream);
        let response = Bytes::from(vec![7; response_bytes]);
        let end = if at.is_multiple_of(3) {
            End::Last
        } else {
            End::Trailers(std::rc::Rc::clone(&trailers))
        };
        connection.respond(request.stream, &head, Some(response), end);
    }
    while !connection.output().is_empty() {
        sent.append(connection.output());
        connection.progress();
    }
    sent
}

/// Asserts that the output consists of complete frames and respects the client's window.
fn check(session: &[u8], sent: &[u8]) {
    let frames = |mut rest: &[u8]| {
        let mut found = Vec::new();
        while let Some((head, after)) = rest.split_first_chunk::<9>() {
            let len = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
            let Some((payload, after)) = after.split_at_checked(len) else { break };
            let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
            found.push((head[3], stream, payload.to_vec()));
            rest = after;
        }
        (found, rest.is_empty())
    };
    let (sent, is_whole) = frames(sent);
    assert!(is_whole, "the output ends mid-frame");
    let mut allowed = 65_535_u64;
    for (kind, stream, payload) in frames(&session[PREFACE.len()..]).0 {
        if kind == WINDOW_UPDATE && stream & 0x7fff_ffff == 0 && payload.len() == 4 {
            let more = u32::from_be_bytes(payload.try_into().expect("four bytes"));
            allowed += u64::from(more & 0x7fff_ffff);
        }
    }
    let mut ended = HashMap::new();
    for (kind, stream, payload) in sent {
        if kind == DATA {
            assert!(!ended.contains_key(&stream), "data after a reset");
            allowed =
                allowed.checked_sub(payload.len() as u64).expect("data fits the client's window");
        } else if kind == RST_STREAM {
            ended.insert(stream, ());
        }
    }
}

/// Serves a random session twice, whole and in chunks, and compares the output. Then checks the
/// memory of that session, and of a greedy one.
pub fn run(choices: &mut Choices<'_>) {
    let session = session(choices);
    let response_bytes = [0, 50, 20_000, 300_000][choices.below(4)];
    let whole = serve(&session, || usize::MAX, response_bytes);
    check(&session, &whole);
    let longest = [1, 40, 5_000][choices.below(3)];
    let chunks = serve(&session, || 1 + choices.below(longest), response_bytes);
    assert!(whole == chunks, "{} and {} bytes", whole.len(), chunks.len());
    memory::check(&session, choices);
    memory::check(&memory::greedy_session(choices), choices);
}

#[test]
fn output_is_independent_of_input_chunking_and_memory_is_reported() {
    crate::choices::repeat(2_000, run);
}

#[test]
fn fuzzer_corpus_passes() {
    for line in include_str!("../../fuzz/corpus.txt").lines() {
        let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).expect("hexadecimal digits");
        let bytes: Vec<u8> = (0..line.len()).step_by(2).map(byte).collect();
        run(&mut Choices::of(&bytes));
    }
}
