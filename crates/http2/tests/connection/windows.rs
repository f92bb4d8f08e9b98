//! Flow control: unread data on some streams must never block a well-behaved client on the others.

use std::collections::HashMap;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_http2::{Connection, Inbox, PREFACE, PeerLimits};

const STREAM_BYTES: u32 = 1 << 20;
const LIMITS: PeerLimits = PeerLimits {
    streams_max: 100,
    head_bytes_max: 4096,
    first_stream_bytes_max: STREAM_BYTES,
    stream_bytes_max: STREAM_BYTES,
    connection_bytes_max: 4 * STREAM_BYTES,
    ping_interval_min: Duration::ZERO,
};

const HEAD: &[u8] = b"\x83\x86\x04\x02/x\x01\x01x";

/// A client that sends as much as its windows allow.
struct Peer {
    server: Connection<Bytes>,
    inbox: Inbox,
    /// Send window by stream ID; 0 is the connection.
    allowed: HashMap<u32, usize>,
}

impl Peer {
    fn new() -> Peer {
        let (server, inbox) = (Connection::server(LIMITS), Inbox::default());
        let mut peer = Peer { server, inbox, allowed: HashMap::from([(0, 65_535)]) };
        peer.feed(&[PREFACE, b"\0\0\0\x04\0\0\0\0\0"].concat());
        peer
    }

    fn feed(&mut self, bytes: &[u8]) {
        self.server.receive(Instant::now(), bytes, &mut self.inbox).expect("valid frames");
        self.read_updates();
    }

    fn read_updates(&mut self) {
        let output = std::mem::take(self.server.output());
        let mut rest = &output[..];
        while let Some((head, after)) = rest.split_first_chunk::<9>() {
            let (payload, after) =
                after.split_at(u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize);
            rest = after;
            if head[3] == 8 {
                let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
                let more = u32::from_be_bytes(payload.try_into().expect("four bytes"));
                *self.allowed.get_mut(&stream).expect("an open stream") += more as usize;
            }
        }
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        self.feed(&frame);
    }

    fn open(&mut self, stream: u32) {
        self.allowed.insert(stream, STREAM_BYTES as usize);
        self.send(1, 4, stream, HEAD);
    }

    /// Sends one DATA frame and returns its length, or 0 if the window is exhausted.
    fn data(&mut self, stream: u32) -> usize {
        let len = self.allowed[&0].min(self.allowed[&stream]).min(400);
        if len > 0 {
            let payload = vec![0; len];
            for allowed in [0, stream] {
                *self.allowed.get_mut(&allowed).expect("open") -= len;
            }
            self.send(0, 0, stream, &payload);
        }
        len
    }
}

#[test]
fn unread_data_does_not_block_other_streams() {
    let mut peer = Peer::new();
    for unread in [1, 3, 5] {
        peer.open(unread);
        while peer.data(unread) > 0 {}
    }
    peer.open(7);
    let mut sent = 0;
    while sent < 20 * STREAM_BYTES as usize {
        let len = peer.data(7);
        assert!(len > 0, "stopped after {sent} bytes");
        sent += len;
        let _ = peer.server.poll_data(7, &mut Context::from_waker(Waker::noop()));
        peer.read_updates();
    }
}

#[test]
fn earlier_reads_are_returned_to_the_window() {
    let mut peer = Peer::new();
    peer.open(7);
    for _ in 0..STREAM_BYTES / 400 {
        peer.data(7);
        let _ = peer.server.poll_data(7, &mut Context::from_waker(Waker::noop()));
        peer.read_updates();
    }
    for unread in [1, 3, 5] {
        peer.open(unread + 8);
        while peer.data(unread + 8) > 0 {}
    }
    assert!(peer.data(7) > 0);
}

/// Padding is never read, so it counts as read on arrival.
#[test]
fn padding_does_not_exhaust_the_window() {
    let mut peer = Peer::new();
    peer.open(1);
    for _ in 0..20 * STREAM_BYTES / 250 {
        for allowed in [0, 1] {
            let allowed = peer.allowed.get_mut(&allowed).expect("open");
            *allowed = allowed.checked_sub(250).expect("the server reopens the window in time");
        }
        // One byte of padding length, one byte of data, then the padding.
        peer.send(0, 8, 1, &[&[248][..], &[0; 249]].concat());
        let _ = peer.server.poll_data(1, &mut Context::from_waker(Waker::noop()));
        peer.read_updates();
    }
}

#[test]
fn ignored_data_is_discarded() {
    let mut peer = Peer::new();
    for stream in (1..100).step_by(2) {
        peer.open(stream);
        peer.data(stream);
        peer.server.ignore(stream);
        peer.read_updates();
        while peer.data(stream) > 0 {}
    }
    assert!(peer.allowed[&0] > STREAM_BYTES as usize, "the connection window stays open");
}
