//! Incoming HEADERS, DATA and RST_STREAM frames.

use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, Bytes};

use super::{Block, Connection, ENDED_MAX, Inbox, NewRequest, Side, WINDOW};
use crate::frame::{self, Fault, FrameHead, Reason, number};
use crate::head::{HeadRole, MalformedHead, TIMEOUT_HEADER};
use crate::stream::{Stream, StreamReset};

/// Header lists that take more than this from the HPACK tables count against the flood limit. The
/// dynamic table has 4 KiB, so they repeat its entries.
const LARGE_HEAD_BYTES: usize = 5 << 10;

/// A larger header list is not cached, so that an idle connection stays small.
const CACHED_HEAD_BYTES_MAX: usize = 4 << 10;

/// A larger block is decoded every time.
const CACHED_BLOCK_BYTES_MAX: usize = 256;

impl<D: Buf> Connection<D> {
    pub(super) fn headers(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        inbox: &mut Inbox,
    ) -> Result<(), Fault> {
        let mut block = head.unpadded(payload)?;
        if head.has(frame::HAS_PRIORITY) {
            let (priority, rest) =
                block.split_at_checked(5).ok_or(Fault::Connection(Reason::FRAME_SIZE_ERROR))?;
            block = rest;
            if number(priority) & frame::ID_MASK == head.stream {
                return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
            }
        }
        if head.has(frame::END_HEADERS) {
            return self.on_header_block(head, block, inbox);
        }
        self.block = Some(Block { first: head, bytes: block.to_vec() });
        Ok(())
    }

    pub(super) fn continuation(
        &mut self,
        head: FrameHead,
        payload: &[u8],
        inbox: &mut Inbox,
    ) -> Result<(), Fault> {
        if payload.is_empty() {
            // These would never reach the size limit.
            self.spend(10)?;
        }
        let Some(mut block) = self.block.take().filter(|block| block.first.stream == head.stream)
        else {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        };
        block.bytes.extend_from_slice(payload);
        if block.bytes.len() > self.limits.head_bytes_max {
            return Err(Fault::Connection(Reason::ENHANCE_YOUR_CALM));
        }
        if head.has(frame::END_HEADERS) {
            return self.on_header_block(block.first, &block.bytes, inbox);
        }
        self.block = Some(block);
        Ok(())
    }

    /// Handles a complete header block: a request, a response or trailers.
    fn on_header_block(
        &mut self,
        first: FrameHead,
        block: &[u8],
        inbox: &mut Inbox,
    ) -> Result<(), Fault> {
        let id = first.stream;
        let is_last = first.has(frame::END_STREAM);
        if id & 1 == 0 || self.side == Side::Client && id >= self.next {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        if self.side == Side::Server && id > self.last {
            return self.request(id, block, is_last, inbox);
        }
        let awaits_response =
            self.side == Side::Client && self.streams.get(&id).is_some_and(|it| !it.is_responded);
        let place = if awaits_response { HeadRole::Response } else { HeadRole::Trailers };
        let head = self.decode(id, place, block, inbox);
        if let Err(fault @ Fault::Connection(_)) = head {
            return Err(fault);
        }
        let Some(stream) = self.streams.get_mut(&id) else {
            return if self.side == Side::Client || self.ended.contains(&id) {
                self.spend(1)
            } else {
                Err(Fault::Connection(Reason::STREAM_CLOSED))
            };
        };
        if stream.is_received {
            return Err(Fault::Stream(id, Reason::STREAM_CLOSED));
        }
        let head = head?.head;
        if awaits_response {
            let is_informational = head.get(":status").is_some_and(|status| status[0] == b'1');
            if !is_informational {
                stream.missing = if is_last { None } else { head.content_length };
                stream.is_responded = true;
                stream.head = Some(head);
                stream.wake_reader();
            }
        } else if is_last && self.side == Side::Client {
            stream.trailers = Some(head);
        }
        match (is_last, awaits_response) {
            (true, _) => self.receive_end(id),
            (false, true) => Ok(()),
            (false, false) => Err(Fault::Stream(id, Reason::PROTOCOL_ERROR)),
        }
    }

    fn request(
        &mut self,
        id: u32,
        block: &[u8],
        is_last: bool,
        inbox: &mut Inbox,
    ) -> Result<(), Fault> {
        self.last = id;
        let request = self.decode(id, HeadRole::Request, block, inbox)?;
        if self.streams.len() >= self.limits.streams_max as usize || self.goaway_acked == Some(true)
        {
            return Err(Fault::Stream(id, Reason::REFUSED_STREAM));
        }
        let credit = self.limits.first_stream_bytes_max;
        let stream = Stream::new(credit, request.head.content_length);
        self.streams.insert(id, stream);
        if is_last {
            self.receive_end(id)?;
        }
        inbox.opened.push(request);
        Ok(())
    }

    /// Decodes and validates a header block. Every block must be decoded, because it can change the
    /// HPACK table.
    fn decode(
        &mut self,
        stream: u32,
        place: HeadRole,
        block: &[u8],
        inbox: &mut Inbox,
    ) -> Result<NewRequest, Fault> {
        if let Some(head) = self.received_heads.by_block(place, block) {
            return Ok(NewRequest { stream, head: Rc::clone(head), timeout: None });
        }
        let decoded = &mut inbox.head;
        let size_max = self.limits.head_bytes_max;
        decoded.clear();
        let is_stable = self.decoder.decode(block, decoded, size_max);
        let is_stable = is_stable.map_err(|_| Fault::Connection(Reason::COMPRESSION_ERROR))?;
        if !is_stable {
            self.received_heads.forget_blocks();
        }
        let size = decoded.size();
        if size > size_max {
            return Err(Fault::Stream(stream, Reason::ENHANCE_YOUR_CALM));
        }
        let malformed = |MalformedHead| Fault::Stream(stream, Reason::PROTOCOL_ERROR);
        let timeout = match place {
            HeadRole::Request => decoded.take_value(TIMEOUT_HEADER).map_err(malformed)?,
            HeadRole::Response | HeadRole::Trailers => None,
        };
        let head = match self.received_heads.by_fields(place, decoded) {
            Some(head) => head,
            None => {
                decoded.check(place).map_err(malformed)?;
                Rc::new(decoded.clone())
            }
        };
        let is_reusable = is_stable && timeout.is_none() && block.len() <= CACHED_BLOCK_BYTES_MAX;
        // Huffman coding expands a block by less than a factor of two.
        let expanded_bytes = size.saturating_sub(2 * block.len());
        if expanded_bytes > LARGE_HEAD_BYTES {
            self.spend((expanded_bytes / LARGE_HEAD_BYTES * 4) as u32)?;
        }
        if size <= CACHED_HEAD_BYTES_MAX {
            self.received_heads.keep(place, &head, is_reusable.then_some(block));
        }
        Ok(NewRequest { stream, head, timeout })
    }

    pub(super) fn data(&mut self, head: FrameHead, payload: &[u8]) -> Result<(), Fault> {
        let id = head.stream;
        if !self.credit.receive(payload.len()) {
            return Err(Fault::Connection(Reason::FLOW_CONTROL_ERROR));
        }
        let data = head.unpadded(payload)?;
        let Some(stream) = self.streams.get_mut(&id).filter(|stream| !stream.is_received) else {
            self.read(payload.len());
            return self.late_data(id);
        };
        let is_narrow = stream.credit.window() < self.limits.stream_bytes_max;
        let fits = stream.credit.receive(payload.len());
        // A peer may use the protocol's default window until it has seen the settings.
        if !(fits || is_narrow && stream.credit.used() <= WINDOW as usize) {
            self.read(payload.len());
            return Err(Fault::Stream(id, Reason::FLOW_CONTROL_ERROR));
        }
        let unread = if stream.is_ignored { 0 } else { data.len() };
        self.body_bytes += stream.append(&data[..unread]);
        if let Some(missing) = &mut stream.missing {
            let left = missing.checked_sub(data.len() as u64);
            *missing = left.ok_or(Fault::Stream(id, Reason::PROTOCOL_ERROR))?;
        }
        // Padding and discarded data count as read. Discarded data does not reopen the stream's
        // window.
        let read = payload.len() - unread;
        let more = if stream.is_ignored || is_narrow { 0 } else { stream.credit.read(read) };
        if more > 0 {
            frame::put_number(&mut self.out, frame::WINDOW_UPDATE, id, more);
        }
        // Needed even if `read` is 0: an update for earlier reads may now be due.
        self.read(if is_narrow { payload.len() } else { read });
        if head.has(frame::END_STREAM) {
            return self.receive_end(id);
        }
        if data.is_empty() {
            return self.spend(1);
        }
        if let Some(stream) = self.streams.get_mut(&id) {
            stream.wake_reader();
        }
        Ok(())
    }

    /// Handles a DATA frame for a stream that expects none.
    fn late_data(&mut self, id: u32) -> Result<(), Fault> {
        if self.is_idle(id) {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        if self.ended.contains(&id) {
            return Ok(());
        }
        if self.is_open(id) {
            return Err(Fault::Stream(id, Reason::STREAM_CLOSED));
        }
        // The peer may be correct: `ended` has only the latest streams.
        self.reset(id, Reason::STREAM_CLOSED);
        Ok(())
    }

    fn receive_end(&mut self, id: u32) -> Result<(), Fault> {
        let Some(stream) = self.streams.get_mut(&id) else { return Ok(()) };
        if stream.missing.is_some_and(|missing| missing > 0) {
            return Err(Fault::Stream(id, Reason::PROTOCOL_ERROR));
        }
        stream.is_received = true;
        stream.wake_reader();
        Ok(())
    }

    pub(super) fn on_reset(&mut self, head: FrameHead, payload: &[u8]) -> Result<(), Fault> {
        let id = head.stream;
        if payload.len() != 4 {
            return Err(Fault::Connection(Reason::FRAME_SIZE_ERROR));
        }
        if self.is_idle(id) {
            return Err(Fault::Connection(Reason::PROTOCOL_ERROR));
        }
        self.close(id, Reason(number(payload)));
        Ok(())
    }

    pub fn reset(&mut self, id: u32, reason: Reason) {
        frame::put_number(&mut self.out, frame::RST_STREAM, id, reason.0);
        self.close(id, reason);
        self.remember_ended(id);
    }

    /// Whether a stream was never opened.
    pub(super) fn is_idle(&self, id: u32) -> bool {
        let next = if self.side == Side::Server { self.last + 1 } else { self.next };
        id & 1 == 0 || id >= next
    }

    /// Records that the peer may still send frames on a stream we have closed.
    pub(super) fn remember_ended(&mut self, id: u32) {
        if self.ended.len() == ENDED_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(id);
    }

    /// Closes a stream. A client keeps it until it is released, so the caller can read the reason.
    pub(super) fn close(&mut self, id: u32, reason: Reason) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.wake_reader();
        stream.wake_writer();
        if stream.chunk.is_some() {
            self.stalled.remove(&id);
        }
        if self.side == Side::Client {
            // A fully received response stays valid, and so does the reason of an earlier reset.
            if !stream.is_received && stream.reset.is_none() {
                stream.reset = Some(reason);
            }
            stream.is_sent = true;
            stream.chunk = None;
            return;
        }
        let body = std::mem::take(&mut stream.body);
        let window = stream.credit.window();
        self.streams.remove(&id);
        self.release_body(&body, window);
        if self.queue.capacity() > 256 + 4 * self.streams.len() {
            // Most of the queue is empty, or refers to closed streams.
            self.queue.retain(|id| self.streams.contains_key(id));
            self.queue.shrink_to_fit();
        }
    }

    /// Accounts for a body that was taken from a stream with this receive window.
    #[inline]
    pub(super) fn release_body(&mut self, body: &Vec<u8>, window: u32) {
        self.body_bytes -= body.capacity();
        if window == self.limits.stream_bytes_max {
            self.read(body.len());
        }
    }

    /// Returns `count` bytes to the connection's receive window.
    pub(super) fn read(&mut self, count: usize) {
        let more = self.credit.read(count);
        if more > 0 {
            frame::put_number(&mut self.out, frame::WINDOW_UPDATE, 0, more);
        }
    }

    /// Takes the entire body, if it has been received completely. It has no excess capacity.
    pub fn take_whole(&mut self, id: u32) -> Option<Bytes> {
        let stream = self.streams.get_mut(&id).filter(|stream| stream.is_received)?;
        let data = std::mem::take(&mut stream.body);
        let window = stream.credit.window();
        self.release_body(&data, window);
        Some(data.into_boxed_slice().into())
    }

    /// Takes the buffered data, without excess capacity; `None` at the end of the stream. Fails if the
    /// stream was reset.
    pub fn poll_data(
        &mut self,
        id: u32,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, StreamReset>> {
        self.poll_body(id, cx, false)
    }

    /// Takes the buffered data, if there is any, and widens a narrow stream without waiting for its
    /// reader to ask for more.
    pub fn take_and_widen(&mut self, id: u32) -> Option<Bytes> {
        match self.poll_body(id, &Context::from_waker(Waker::noop()), true) {
            Poll::Ready(Ok(data)) => data,
            Poll::Ready(Err(_)) | Poll::Pending => None,
        }
    }

    /// A narrow stream is widened if its reader has taken data before, or if `must_widen` is set.
    fn poll_body(
        &mut self,
        id: u32,
        cx: &Context<'_>,
        must_widen: bool,
    ) -> Poll<Result<Option<Bytes>, StreamReset>> {
        let Some(stream) = self.streams.get_mut(&id) else {
            return Poll::Ready(Err(StreamReset(Reason::CANCEL)));
        };
        let window = stream.credit.window();
        let is_narrow = window < self.limits.stream_bytes_max;
        let has_taken = stream.credit.used() > stream.body.len();
        if is_narrow && (has_taken || must_widen) && !stream.is_received {
            let more = stream.credit.widen(self.limits.stream_bytes_max);
            frame::put_number(&mut self.out, frame::WINDOW_UPDATE, id, more);
        }
        if stream.body.is_empty() {
            return match (stream.reset, stream.is_received) {
                (Some(reason), _) => Poll::Ready(Err(StreamReset(reason))),
                (None, true) => Poll::Ready(Ok(None)),
                (None, false) => {
                    stream.set_reader(cx.waker());
                    Poll::Pending
                }
            };
        }
        let data = std::mem::take(&mut stream.body);
        let more = if is_narrow { 0 } else { stream.credit.read(data.len()) };
        if more > 0 && !stream.is_received {
            frame::put_number(&mut self.out, frame::WINDOW_UPDATE, id, more);
        }
        self.release_body(&data, window);
        Poll::Ready(Ok(Some(data.into_boxed_slice().into())))
    }

    /// Discards the stream's buffered and future data.
    pub fn ignore(&mut self, id: u32) {
        let Some(stream) = self.streams.get_mut(&id) else { return };
        stream.is_ignored = true;
        let body = std::mem::take(&mut stream.body);
        let window = stream.credit.window();
        self.release_body(&body, window);
    }

    /// How much of the body has not been taken, if the peer has sent `content-length`.
    pub fn body_bytes_left(&self, id: u32) -> Option<u64> {
        let stream = self.streams.get(&id)?;
        Some(stream.missing?.saturating_add(stream.body.len() as u64))
    }

    /// Ready when the peer has reset the stream.
    pub fn poll_gone(&mut self, id: u32, cx: &mut Context<'_>) -> Poll<StreamReset> {
        match self.streams.get_mut(&id) {
            None => Poll::Ready(StreamReset(Reason::CANCEL)),
            Some(stream) => {
                stream.set_reader(cx.waker());
                Poll::Pending
            }
        }
    }
}
