//! Benchmarks the gRPC codec for a put: deframing and decoding the request, then encoding and
//! framing the response. The key is 8 bytes and the value 256. The request arrives in one chunk, as
//! clients send it, or in three.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::hint::black_box;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use cored_frontend::grpc::{Chunk, Messages};
use cored_proto::etcdserverpb::{PutRequest, PutResponse, ResponseHeader};
use criterion::{BatchSize, Criterion, criterion_group, criterion_main};
use futures_lite::future::block_on;
use http_body::{Body, Frame};
use prost::Message;

struct ChunkedBody(VecDeque<Bytes>);

impl Body for ChunkedBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        Poll::Ready(self.0.pop_front().map(|chunk| Ok(Frame::data(chunk))))
    }
}

fn request() -> Bytes {
    let put = PutRequest { key: "12345678".into(), value: vec![7; 256].into(), ..<_>::default() };
    let mut frame = Chunk::framed(put.encode_to_vec().into());
    frame.copy_to_bytes(frame.remaining())
}

fn put(chunks: ChunkedBody) -> Chunk {
    let mut messages = Messages::new(chunks, Default::default());
    let message = block_on(messages.next(2 << 20)).expect("a frame").expect("a message");
    black_box(PutRequest::decode(message).expect("a put"));
    let header = ResponseHeader {
        cluster_id: 1 << 60,
        member_id: 1 << 61,
        revision: 1 << 20,
        raft_term: 2,
        leader_id: 1 << 61,
    };
    let response = PutResponse { header: Some(header), prev_kv: None };
    Chunk::framed(response.encode_to_vec().into())
}

fn grpc_codec(criterion: &mut Criterion) {
    let frame = request();
    let whole = || ChunkedBody(VecDeque::from([frame.clone()]));
    let cut =
        || ChunkedBody(VecDeque::from([frame.slice(..3), frame.slice(3..90), frame.slice(90..)]));
    criterion.bench_function("grpc_codec/put", |bencher| {
        bencher.iter_batched(whole, put, BatchSize::SmallInput);
    });
    criterion.bench_function("grpc_codec/put_cut_in_three", |bencher| {
        bencher.iter_batched(cut, put, BatchSize::SmallInput);
    });
}

criterion_group!(benches, grpc_codec);
criterion_main!(benches);
