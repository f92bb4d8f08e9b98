//! gzip support for clients that send `grpc-encoding: gzip`. As in etcd, their unary responses are
//! compressed too, unless they are chunked. Stream messages are not: most are too small to benefit.
//! `/metrics` is compressed for an HTTP client that accepts it.

use std::io::Write as _;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_api::shares::memory::PartialRequest;
use cored_api::status::{Code, Status};
use cored_net::runtime;
use flate2::Compression;
use flate2::write::{GzDecoder, GzEncoder};
use http::header::{ACCEPT_ENCODING, HeaderMap};

pub(super) const NAME: &str = "gzip";

/// Input bytes processed between clock checks. Compressed input can expand a thousandfold.
const STEP_BYTES: usize = 512;

/// The memory of `flate2`'s encoder and decoder, mostly windows and hash tables.
pub(super) const ENCODER_BYTES: usize = 352 << 10;
const DECODER_BYTES: usize = 80 << 10;

/// How long to run before yielding to other tasks.
const TIME_SLICE: Duration = Duration::from_micros(500);

/// Whether the `Accept-Encoding` of an HTTP request allows gzip (RFC 9110, section 12.5.3).
pub(super) fn is_accepted(headers: &HeaderMap) -> bool {
    let values = headers.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|value| value.split(',')).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, "q=1"));
        let weight = weight.split_once('=').and_then(|(_, it)| it.trim().parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case(NAME) && weight.is_some_and(|weight| weight > 0.0)
    })
}

pub(super) async fn deflate(message: Bytes) -> Bytes {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let mut slice_start = Instant::now();
    for step in message.chunks(STEP_BYTES) {
        encoder.write_all(step).expect("a Vec grows");
        pause(&mut slice_start).await;
    }
    encoder.finish().expect("a Vec grows").into_boxed_slice().into()
}

/// Decompresses a message, charging it and the output to `held` until that is complete.
///
/// Fails with grpc-go's status if the message is corrupt or exceeds `len_max`. Decompression stops
/// shortly past that limit.
pub(super) async fn inflate(
    message: Bytes,
    len_max: usize,
    held: &mut PartialRequest,
) -> Result<Bytes, Status> {
    // A message ends with its decompressed size (RFC 1952), so it can wait for memory while it is small.
    let announced = message.last_chunk().map_or(0, |size| u32::from_le_bytes(*size) as usize);
    let capacity = announced.min(len_max);
    held.reserve(DECODER_BYTES + message.len() + capacity, message.len()).await?;
    let mut decoder = GzDecoder::new(Vec::with_capacity(capacity));
    let mut slice_start = Instant::now();
    for step in message.chunks(STEP_BYTES.min(1 + len_max / 128)) {
        let before = decoder.get_ref().capacity();
        if decoder.write_all(step).is_err() {
            return Err(corrupt(decoder.header().is_some()));
        }
        if decoder.get_ref().capacity() > before {
            let bytes = DECODER_BYTES + message.len() + decoder.get_ref().capacity();
            held.reserve(bytes, bytes).await?;
        }
        if decoder.get_ref().len() > len_max {
            return Err(too_large(len_max));
        }
        pause(&mut slice_start).await;
    }
    let has_header = decoder.header().is_some();
    let message = decoder.finish().map_err(|_| corrupt(has_header))?;
    if message.len() > len_max {
        return Err(too_large(len_max));
    }
    held.release();
    Ok(message.into_boxed_slice().into())
}

async fn pause(slice_start: &mut Instant) {
    if slice_start.elapsed() > TIME_SLICE {
        runtime::pause().await;
        *slice_start = Instant::now();
    }
}

fn corrupt(has_header: bool) -> Status {
    let text = if has_header {
        "grpc: failed to read decompressed data: gzip: invalid checksum"
    } else {
        "grpc: failed to decompress the message: gzip: invalid header"
    };
    Status::fixed(Code::Internal, text)
}

fn too_large(len_max: usize) -> Status {
    let text = format!("grpc: received message after decompression larger than max {len_max}");
    Status { code: Code::ResourceExhausted, message: text.into() }
}
