//! The body of a large response, produced as the client receives it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use cored_api::LongResponse;
use cored_api::status::{Code, Status};
use futures_lite::Stream;
use http::HeaderMap;
use http_body::Frame;

use super::body::{Chunk, Unsent};
use super::{Call, grpc, json};

/// The rest of a response could not be read, so its stream is reset.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the response was aborted")]
pub(super) struct BrokenOff;

/// A large response in flight.
pub(super) struct Long {
    pieces: Pin<Box<dyn Stream<Item = Result<Bytes, Status>>>>,
    form: Form,
    /// Exhausting `pieces` releases the reservation, so the last chunk must be sent first.
    unsent: Unsent,
    call: Option<Call>,
}

enum Form {
    /// One gRPC message.
    Grpc {
        /// The message length, until the frame header has been written.
        len_bytes: Option<u32>,
        /// Bytes of the message not yet read.
        left_bytes: usize,
    },
    Json(json::LongJson),
    /// Just the value of a single row that was already read.
    Value(Option<Bytes>),
}

impl Long {
    pub(super) fn grpc(long: LongResponse, call: Call) -> Long {
        let (len_bytes, left_bytes) = (Some(long.len_bytes), long.len_bytes as usize);
        Long::new(long, Form::Grpc { len_bytes, left_bytes }, call)
    }

    pub(super) fn json(long: LongResponse, json: json::LongJson, call: Call) -> Long {
        Long::new(long, Form::Json(json), call)
    }

    /// Sends a bare value. `long` has no more rows, but keeps its memory reserved until `value` is
    /// sent.
    pub(super) fn value(long: LongResponse, value: Bytes, call: Call) -> Long {
        Long::new(long, Form::Value(Some(value)), call)
    }

    fn new(long: LongResponse, form: Form, call: Call) -> Long {
        Long { pieces: long.pieces, form, unsent: Unsent::default(), call: Some(call) }
    }

    pub(super) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, BrokenOff>>> {
        let Some(call) = &mut self.call else { return Poll::Ready(None) };
        if let Form::Value(value) = &mut self.form
            && let Some(value) = value.take()
        {
            return Poll::Ready(Some(Ok(Frame::data(self.unsent.add(Chunk::plain(value))))));
        }
        // With gRPC we know whether another chunk follows, and can produce it while the previous
        // one is being sent.
        if !matches!(self.form, Form::Grpc { left_bytes: 1.., .. }) {
            ready!(self.unsent.poll_none(cx));
        }
        let piece =
            ready!(self.pieces.as_mut().poll_next(cx)).transpose().map_err(|_| BrokenOff)?;
        let is_last = piece.is_none();
        let frame = match (&mut self.form, piece) {
            (Form::Grpc { len_bytes, left_bytes }, Some(piece)) => {
                *left_bytes = left_bytes.saturating_sub(piece.len());
                Frame::data(match len_bytes.take() {
                    Some(len_bytes) => Chunk::begun(len_bytes, piece),
                    None => Chunk::plain(piece),
                })
            }
            (Form::Grpc { .. }, None) => {
                let mut trailers = HeaderMap::with_capacity(1);
                grpc::status_headers(None, &mut trailers);
                Frame::trailers(trailers)
            }
            (Form::Value(_), _) => Frame::data(Chunk::plain(Bytes::new())),
            (Form::Json(json), piece) => {
                Frame::data(Chunk::plain(json.write(piece.as_ref()).map_err(|_| BrokenOff)?))
            }
        };
        if is_last {
            call.ends(Code::Ok);
            call.message_sent();
            self.call = None;
        }
        Poll::Ready(Some(Ok(frame.map_data(|chunk| self.unsent.add(chunk)))))
    }
}

#[cfg(test)]
mod tests {
    use std::rc::Rc;
    use std::task::Waker;

    use futures_lite::stream;

    use super::*;
    use crate::FrontEvent;

    #[test]
    fn a_response_finishes_only_after_its_last_chunk_is_sent() {
        let pieces = ["ab", "c"].map(|piece| Ok::<_, Status>(Bytes::from(piece)));
        let pieces = Box::pin(stream::iter(pieces));
        let on_event = Rc::new(|_: FrontEvent| ());
        let call = Call { on_event, method: 0, code: Code::Canceled, began: None };
        let mut long = Long::grpc(LongResponse { len_bytes: 3, pieces }, call);
        let mut next = || match long.poll_frame(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(frame) => Some(frame.expect("a frame").expect("it is all there")),
            Poll::Pending => None,
        };
        let pieces = [next(), next()];
        assert!(pieces.iter().flatten().all(Frame::is_data) && next().is_none());
        drop(pieces);
        assert!(next().expect("the end").is_trailers());
    }
}
