//! The body of a large response, produced as the client receives it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use cored_api::LargeResponse;
use cored_api::status::{Code, Status};
use cored_api::stream::Window;
use futures_lite::Stream;
use http::HeaderMap;
use http_body::Frame;

use super::chunk::{Chunk, UnsentChunks};
use super::json::ChunkedJson;
use super::{CallMeter, grpc};

/// The rest of a response could not be read, so its stream is reset.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the response was aborted")]
pub(super) struct AbortError;

pub(super) struct ChunkedBody {
    chunks: Pin<Box<dyn Stream<Item = Result<Bytes, Status>>>>,
    pub(super) window: Window,
    format: Format,
    /// Chunks not yet sent. Polling `chunks` releases their memory, so that must wait until they are.
    unsent: UnsentChunks,
    call: Option<CallMeter>,
}

pub(super) enum Format {
    Grpc {
        /// The message length, until the frame header has been written.
        len_bytes: Option<u32>,
    },
    Json(ChunkedJson),
    /// The bare value of a single key, already read (see `raw`). The response has no more rows,
    /// but keeps its memory reserved until the value is sent.
    Value(Option<Bytes>),
}

impl ChunkedBody {
    pub(super) fn grpc(response: LargeResponse, call: CallMeter) -> ChunkedBody {
        let len_bytes = Some(response.len_bytes);
        response.window.allow_partial_rows();
        ChunkedBody::new(response, Format::Grpc { len_bytes }, call)
    }

    pub(super) fn new(response: LargeResponse, format: Format, call: CallMeter) -> ChunkedBody {
        ChunkedBody {
            chunks: response.chunks,
            window: response.window,
            format,
            unsent: UnsentChunks::default(),
            call: Some(call),
        }
    }

    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, AbortError>>> {
        let Some(call) = &mut self.call else { return Poll::Ready(None) };
        if let Format::Value(value) = &mut self.format
            && let Some(value) = value.take()
        {
            return Poll::Ready(Some(Ok(Frame::data(self.unsent.add(Chunk::plain(value))))));
        }
        ready!(self.unsent.poll_none(cx));
        let chunk =
            ready!(self.chunks.as_mut().poll_next(cx)).transpose().map_err(|_| AbortError)?;
        let is_last = chunk.is_none();
        let frame = match (&mut self.format, chunk) {
            (Format::Grpc { len_bytes }, Some(chunk)) => Frame::data(match len_bytes.take() {
                Some(len_bytes) => Chunk::first_part(len_bytes, chunk),
                None => Chunk::plain(chunk),
            }),
            (Format::Grpc { .. }, None) => {
                let mut trailers = HeaderMap::with_capacity(1);
                grpc::status_headers(None, &mut trailers);
                Frame::trailers(trailers)
            }
            (Format::Value(_), _) => Frame::data(Chunk::plain(Bytes::new())),
            (Format::Json(json), chunk) => {
                Frame::data(Chunk::plain(json.write(chunk.as_ref()).map_err(|_| AbortError)?))
            }
        };
        if is_last {
            call.finish(Code::Ok);
            call.messages_sent(1);
            self.call = None;
        }
        Poll::Ready(Some(Ok(frame.map_data(|chunk| self.unsent.add(chunk)))))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::Arc;
    use std::task::Waker;

    use futures_lite::stream;

    use super::*;
    use crate::Meters;

    #[test]
    fn a_chunk_is_read_only_after_the_previous_one_is_sent() {
        let chunks = ["ab", "c"].map(|chunk| Ok::<_, Status>(Bytes::from(chunk)));
        let chunks = Box::pin(stream::iter(chunks));
        let meters = Rc::new(Meters { core: Arc::default(), measures_durations: false });
        let method = cored_proto::Method::Range;
        let call =
            CallMeter { meters, method, code: Code::Canceled, began: None, is_suspended: false };
        let mut response = ChunkedBody::grpc(
            LargeResponse { len_bytes: 3, chunks, window: Window::default() },
            call,
        );
        let mut next = || match response.poll_frame(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(frame) => Some(frame.expect("a frame").expect("it is all there")),
            Poll::Pending => None,
        };
        for _ in 0..2 {
            let unsent = next().expect("a chunk");
            assert!(unsent.is_data() && next().is_none());
        }
        assert!(next().expect("the end").is_trailers());
    }
}
