//! The body of a large response, produced as the client receives it.
//!
//! If the rest of it cannot be read, a gRPC client gets the status in the trailers. An HTTP client has
//! already got the status 200. It gets the error as a line of JSON, and the transfer is then aborted,
//! so that the client cannot take the first rows for the whole response.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use cored_api::LargeResponse;
use cored_api::status::{Code, Status};
use cored_api::stream::Window;
use futures_lite::{Stream, stream};
use http::HeaderMap;
use http_body::Frame;

use super::chunk::{Chunk, UnsentChunks};
use super::json::{ChunkedJson, encoding_status, error_line};
use super::{CallMeter, grpc};

/// The rest of a response could not be read, so its HTTP transfer is aborted.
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
    /// A JSON response has failed, and has only its error left to send.
    Failed,
}

impl ChunkedBody {
    pub(super) fn grpc(response: LargeResponse, call: CallMeter) -> ChunkedBody {
        let len_bytes = Some(response.len_bytes);
        response.window.allow_partial_rows();
        response.window.require_whole_message();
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
        if self.call.is_none() {
            return Poll::Ready(None);
        }
        if let Format::Value(value) = &mut self.format
            && let Some(value) = value.take()
        {
            return Poll::Ready(Some(Ok(Frame::data(self.unsent.add(Chunk::plain(value))))));
        }
        ready!(self.unsent.poll_none(cx));
        if let Format::Failed = self.format {
            return Poll::Ready(Some(Err(AbortError)));
        }
        let chunk = ready!(self.chunks.as_mut().poll_next(cx)).transpose();
        let frame = match chunk.and_then(|chunk| self.encode(chunk)) {
            Ok(frame) => frame,
            Err(status) => self.fail(&status)?,
        };
        Poll::Ready(Some(Ok(frame.map_data(|chunk| self.unsent.add(chunk)))))
    }

    /// The frame for the next chunk, or for the end of the response.
    fn encode(&mut self, chunk: Option<Bytes>) -> Result<Frame<Chunk>, Status> {
        let is_last = chunk.is_none();
        let frame = match (&mut self.format, chunk) {
            (Format::Grpc { len_bytes }, Some(chunk)) => Frame::data(match len_bytes.take() {
                Some(len_bytes) => Chunk::first_part(len_bytes, chunk),
                None => Chunk::plain(chunk),
            }),
            (Format::Grpc { .. }, None) => trailers(None),
            (Format::Value(_) | Format::Failed, _) => Frame::data(Chunk::plain(Bytes::new())),
            (Format::Json(json), chunk) => {
                Frame::data(Chunk::plain(json.write(chunk.as_ref()).map_err(encoding_status)?))
            }
        };
        if is_last && let Some(mut call) = self.call.take() {
            call.finish(Code::Ok);
            call.messages_sent(1);
        }
        Ok(frame)
    }

    /// The frame that tells the client why the response ends here.
    fn fail(&mut self, status: &Status) -> Result<Frame<Chunk>, AbortError> {
        if let Some(call) = &mut self.call {
            call.finish(status.code);
        }
        // This releases the pinned revision and the memory for reading.
        self.chunks = Box::pin(stream::empty());
        match self.format {
            Format::Grpc { .. } => {
                self.call = None;
                Ok(trailers(Some(status)))
            }
            Format::Json(_) => {
                self.format = Format::Failed;
                let mut text = BytesMut::from("\n");
                error_line(status, &mut text);
                Ok(Frame::data(Chunk::plain(text.freeze())))
            }
            Format::Value(_) | Format::Failed => Err(AbortError),
        }
    }
}

fn trailers(status: Option<&Status>) -> Frame<Chunk> {
    let mut trailers = HeaderMap::with_capacity(2);
    grpc::status_headers(status, &mut trailers);
    Frame::trailers(trailers)
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::sync::Arc;
    use std::task::Waker;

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
