//! gRPC frames that arrive in arbitrary chunks.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use cored_api::shares::memory::{Account, Memory};
use cored_api::shares::{MemberShares, Pools, Shares};
use cored_api::status::Status;
use futures_lite::future::block_on;
use http_body::{Body, Frame};

use crate::chunk::Chunk;
use crate::grpc::{Messages, is_grpc};
use crate::receiving::RequestBuffer;

/// A request body that arrives in the given chunks.
struct ChunkedRequest(VecDeque<Bytes>);

impl Body for ChunkedRequest {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk))))
    }
}

fn memory(request_bytes: usize, pause_max: Duration) -> Memory {
    let sizes = Pools { responses: 0, local: 0, requests: request_bytes, connections: 1 << 20 };
    Memory::new(Shares::new(MemberShares::new(sizes, 1)), pause_max)
}

fn account(request_bytes: usize) -> Account {
    memory(request_bytes, Duration::MAX).account(None)
}

fn is_free(account: &Account) -> bool {
    let accounts = &account.share().expect("a connection").accounts;
    accounts.requests.held() + accounts.connections.held() == 0
}

fn poll<T>(future: Pin<&mut impl Future<Output = T>>) -> Poll<T> {
    future.poll(&mut Context::from_waker(Waker::noop()))
}

fn read(chunks: &[&[u8]], budget: &Account) -> (Vec<Bytes>, Option<Status>) {
    let chunks = chunks.iter().map(|chunk| Bytes::copy_from_slice(chunk)).collect();
    let mut messages = Messages::new(ChunkedRequest(chunks), budget.partial_request());
    let mut read = Vec::new();
    loop {
        match block_on(messages.next(1000)) {
            Ok(Some(message)) => read.push(message),
            Ok(None) => return (read, None),
            Err(status) => return (read, Some(status)),
        }
    }
}

fn frames(messages: &[&[u8]]) -> Vec<u8> {
    let framed = messages.iter().map(|message| Chunk::framed(Bytes::copy_from_slice(message)));
    framed.flat_map(|mut chunk| chunk.copy_to_bytes(chunk.remaining()).to_vec()).collect()
}

#[test]
fn messages_are_the_same_wherever_the_body_is_split() {
    let messages: [&[u8]; 4] = [b"one", b"", b"and three", &[9; 300]];
    let bytes = frames(&messages);
    let budget = account(10_000);
    for first in 0..=bytes.len() {
        for second in first..=bytes.len().min(first + 12) {
            let chunks = [&bytes[..first], &bytes[first..second], &bytes[second..]];
            assert_eq!(read(&chunks, &budget), (messages.map(Bytes::copy_from_slice).into(), None));
        }
    }
    let single: Vec<&[u8]> = bytes.chunks(1).collect();
    assert_eq!(read(&single, &budget).0, messages);
    assert!(is_free(&budget));
}

#[test]
fn a_truncated_body_is_an_unexpected_eof() {
    let bytes = frames(&[b"whole", b"cut off"]);
    let budget = account(10_000);
    for end in 11..bytes.len() {
        let (read, status) = read(&[&bytes[..end]], &budget);
        assert_eq!(read, ["whole"]);
        assert_eq!(status.expect("cut").message, "unexpected EOF");
    }
    assert!(is_free(&budget), "the bytes are freed");
}

#[test]
fn invalid_sizes_and_flags_get_grpc_gos_errors() {
    let budget = account(10_000);
    let rejection = |bytes: &[u8]| {
        let (read, status) = read(&[bytes], &budget);
        assert!(read.is_empty());
        let status = status.expect("rejected");
        (status.code as u8, status.message.into_owned())
    };
    let too_large = "grpc: received message larger than max (4294967295 vs. 1000)";
    assert_eq!(rejection(b"\0\xff\xff\xff\xff"), (8, too_large.into()));
    assert_eq!(rejection(&frames(&[&[0; 1001]])).0, 8);
    let compressed = "grpc: compressed flag set with identity or empty encoding";
    assert_eq!(rejection(b"\x01\0\0\0\x01x"), (13, compressed.into()));
    let unknown = "grpc: received unexpected payload format 2";
    assert_eq!(rejection(b"\x02\0\0\0\x01x"), (13, unknown.into()));
    assert_eq!(read(&[&frames(&[&[0; 1000]])], &budget).0.len(), 1, "the limit is inclusive");
}

#[test]
fn a_message_beyond_the_share_waits_until_there_is_memory() {
    let memory = memory(100_000, Duration::MAX);
    let budget = memory.account(None);
    let mut earlier = budget.partial_request();
    assert!(earlier.try_reserve(60_000));
    let bytes = Bytes::from(frames(&[&[0; 200_000]]));
    let body = ChunkedRequest([bytes.slice(..8000), bytes.slice(8000..)].into());
    let mut messages = Messages::new(body, budget.partial_request());
    let mut next = pin!(messages.next(1 << 20));
    assert!(poll(next.as_mut()).is_pending());
    assert!(!budget.partial_request().try_reserve(5000), "it would overtake");
    assert!(budget.partial_request().try_reserve(4000), "a small one never waits");
    assert!(
        memory.account(Some(([10, 0, 0, 1], 1).into())).partial_request().try_reserve(5000),
        "nor does another client"
    );
    drop(earlier);
    memory.serve(Waker::noop());
    let Poll::Ready(Ok(Some(message))) = poll(next) else {
        panic!("alone, it may exceed the pool")
    };
    assert_eq!(message.len(), 200_000);
}

#[test]
fn one_connection_leaves_a_third_of_the_budget_to_others() {
    let memory = memory(1_000_000, Duration::MAX);
    let one = memory.account(None);
    let mut parts: Vec<_> = (0..100).map(|_| one.partial_request()).collect();
    let held = parts.iter_mut().map(|part| part.try_reserve(20_000)).filter(|fits| *fits).count();
    assert_eq!(held, 34);
    assert!(memory.account(None).partial_request().try_reserve(250_000));
}

#[test]
fn a_stalled_request_is_evicted_only_for_one_that_waits_on_any_core() {
    let sizes = Pools { responses: 0, local: 0, requests: 100_000, connections: 1 << 20 };
    let member = MemberShares::new(sizes, 2);
    let [one, other] =
        [member.clone(), member].map(|member| Memory::new(Shares::new(member), Duration::ZERO));
    let mut stalled = one.account(None).partial_request();
    assert!(stalled.try_reserve(100_000));
    assert!(one.serve(Waker::noop()).is_some(), "it must check again");
    stalled.received(1).expect("nothing waits");
    let mut new = other.account(None).partial_request();
    let mut waits = pin!(new.reserve(80_000, 0));
    assert!(poll(waits.as_mut()).is_pending());
    other.serve(Waker::noop());
    one.serve(Waker::noop());
    assert!(stalled.received(1).is_err());
    other.serve(Waker::noop());
    assert_eq!(poll(waits), Poll::Ready(Ok(())));
}

#[test]
fn grpc_content_types_are_recognized() {
    let grpc = ["application/grpc", "application/grpc+proto", "application/grpc;x=y"];
    assert!(grpc.iter().all(|text| is_grpc(text.as_bytes())));
    let other = ["application/grpc-web", "application/json", "", "application/grp"];
    assert!(!other.iter().any(|text| is_grpc(text.as_bytes())));
}

#[test]
fn a_chunk_is_charged_while_it_has_further_messages_and_no_message_keeps_it() {
    let budget = account(100_000);
    let chunk = Bytes::from(frames(&[b"first", &[7; 60_000], b"last"]));
    let body = ChunkedRequest([chunk.clone()].into());
    let mut messages = Messages::new(body, budget.partial_request());
    let mut next = || block_on(messages.next(100_000)).expect("valid").expect("a message");
    let _first = [next(), next()];
    assert!(!is_free(&budget));
    let _last = next();
    assert!(is_free(&budget));
    assert!(chunk.is_unique());
}

#[test]
fn a_partial_message_is_charged_for_its_capacity_and_has_no_excess_at_the_end() {
    let budget = account(1 << 20);
    let accounts = &budget.share().expect("a connection").accounts;
    let held = || accounts.requests.held() + accounts.connections.held();
    let body = ChunkedRequest(Default::default());
    let mut buffer = RequestBuffer::new(budget.partial_request());
    for _ in 0..20 {
        block_on(buffer.append(&[7; 5000], &body, 100_000)).expect("it fits");
        assert_eq!(held(), buffer.bytes.capacity());
    }
    assert_eq!(held(), 100_000);
    buffer.bytes.advance(99_999);
    buffer.keep_rest().expect("it fits");
    assert_eq!(held(), 100_000, "one byte keeps the allocation");
    buffer.take();
    assert_eq!(held(), 0);
}
