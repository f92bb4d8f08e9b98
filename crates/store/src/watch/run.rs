//! Encoded responses that several watchers get. They share one buffer, and each watcher's ID is
//! inserted while they are written to the connection, so that events are not copied per watcher.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Buf as _, BufMut, Bytes};
use prost::encoding::{encode_varint, encoded_len_varint};

/// `WatchResponse.watch_id`: field 2, varint.
const WATCH_ID_TAG: u8 = 2 << 3;

/// Says that a run is only a part of a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MessagePart {
    /// The length of the whole message.
    pub message_bytes: u32,
    /// Where in the message the part starts. It can start and end at any byte.
    pub offset: u32,
    /// Whether it completes its revision, which can take several messages.
    pub is_last: bool,
}

/// Consecutive `WatchResponse`s for one watcher, at least one, in one buffer.
///
/// ```text
/// length (4 bytes, little-endian) │ response │ length │ response │ …
/// ```
///
/// Each response starts with its header, and has no watch ID.
#[derive(Clone, Debug)]
pub(super) struct ResponseSeries {
    pub(super) bytes: Bytes,
    pub(super) count: u32,
}

impl ResponseSeries {
    pub(super) const LENGTH_BYTES: usize = size_of::<u32>();

    /// The total length of the responses with this watch ID.
    #[inline]
    fn len_bytes(&self, id: i64) -> usize {
        let count = self.count as usize;
        self.bytes.len() - count * ResponseSeries::LENGTH_BYTES + count * id_len(id)
    }
}

/// Locates the response of a series whose length is at `offset`.
#[inline]
fn response_at(series: &[u8], offset: u32) -> Range<u32> {
    let length = series[offset as usize..].first_chunk().expect("a response has a length");
    let start = offset + ResponseSeries::LENGTH_BYTES as u32;
    start..start + u32::from_le_bytes(*length)
}

/// A *message run*: consecutive messages of a stream that share a buffer. They are a series of
/// responses for one watch ID, then the same series for the next ID, and so on. A run thus costs the
/// hub and the queues the same for one revision as for many. Any single encoded message is a run too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MessageRun {
    /// The bytes of a `ResponseSeries`, or any single message that needs no watch ID.
    body: Bytes,
    /// Where the first remaining message is in `body`.
    first: Range<u32>,
    /// The watch ID to insert into it and into the rest of `body`. As in protobuf, 0 is omitted.
    id: i64,
    /// The watch IDs for which `body` is repeated afterwards.
    more_ids: VecDeque<i64>,
    count: u32,
    /// The total length of the messages.
    len_bytes: usize,
    part: Option<MessagePart>,
}

impl From<Bytes> for MessageRun {
    #[inline]
    fn from(message: Bytes) -> MessageRun {
        MessageRun {
            first: 0..u32::try_from(message.len()).expect("gRPC limits the length of a message"),
            id: 0,
            more_ids: VecDeque::new(),
            count: 1,
            len_bytes: message.len(),
            part: None,
            body: message,
        }
    }
}

impl MessageRun {
    /// The most bytes that [`MessageRun::put_start`] writes: the header's tag and length (2), its
    /// five varint fields (11 each, with the tag), and the watch ID (11).
    pub const START_BYTES_MAX: usize = 2 + 5 * 11 + 11;

    /// The memory for each further watcher.
    pub(super) const ID_BYTES: usize = size_of::<i64>();

    #[inline]
    pub(super) fn new(series: ResponseSeries, id: i64) -> MessageRun {
        MessageRun {
            first: response_at(&series.bytes, 0),
            id,
            more_ids: VecDeque::new(),
            count: series.count,
            len_bytes: series.len_bytes(id),
            part: None,
            body: series.bytes,
        }
    }

    pub fn of_part(bytes: Bytes, part: MessagePart) -> MessageRun {
        MessageRun { part: Some(part), ..bytes.into() }
    }

    /// `None` if the run consists of whole messages.
    #[inline]
    pub fn part(&self) -> Option<MessagePart> {
        self.part
    }

    /// What the run takes in a queue.
    #[inline]
    pub fn memory_bytes(&self) -> usize {
        size_of::<MessageRun>() + self.body.len() + MessageRun::ID_BYTES * self.more_ids.len()
    }

    /// Appends `series` for watch ID `id`, if it has the same buffer as this run. Returns whether it
    /// did.
    pub(super) fn try_add(&mut self, series: &ResponseSeries, id: i64) -> bool {
        if self.body.as_ptr() != series.bytes.as_ptr() {
            return false;
        }
        let Some(count) = self.count.checked_add(series.count) else { return false };
        self.count = count;
        self.more_ids.push_back(id);
        self.len_bytes += series.len_bytes(id);
        true
    }

    /// The number of messages.
    #[inline]
    pub fn count(&self) -> usize {
        self.count as usize
    }

    /// The total length of the messages.
    #[inline]
    pub fn len_bytes(&self) -> usize {
        self.len_bytes
    }

    /// Writes the first message's header and watch ID, or nothing if it needs no ID. The caller
    /// completes the message by writing [`MessageRun::rest`].
    #[inline]
    pub fn put_start(&self, out: &mut impl BufMut) {
        if self.id != 0 {
            out.put_slice(&self.body[self.first.start as usize..self.id_offset()]);
            put_id(self.id, out);
        }
    }

    /// The part of the first message that [`MessageRun::put_start`] does not write.
    #[inline]
    pub fn rest(&self) -> &[u8] {
        &self.body[self.id_offset()..self.first.end as usize]
    }

    /// Removes the first message unless it is the only one. Returns whether it did.
    #[inline]
    pub fn advance(&mut self) -> bool {
        if self.count == 1 {
            return false;
        }
        self.count -= 1;
        self.len_bytes -= self.first.len() + id_len(self.id);
        let mut offset = self.first.end;
        if offset as usize == self.body.len() {
            self.id = self.more_ids.pop_front().expect("another message is counted");
            offset = 0;
        }
        self.first = response_at(&self.body, offset);
        true
    }

    /// Returns the first message, and a run of the remaining messages if there are any. The first
    /// message is copied unless [`MessageRun::into_plain`] can return it.
    #[inline]
    pub fn split_first(self) -> (Bytes, Option<MessageRun>) {
        let mut run = match self.into_plain() {
            Ok(only) => return (only, None),
            Err(run) => run,
        };
        let mut first = Vec::with_capacity(run.first.len() + id_len(run.id));
        run.put_start(&mut first);
        first.put_slice(run.rest());
        let has_more = run.advance();
        (first.into(), if has_more { Some(run) } else { None })
    }

    /// Returns the message without copying it, if the run has only one and it needs no watch ID.
    /// Otherwise returns the run unchanged.
    #[inline]
    pub fn into_plain(mut self) -> Result<Bytes, MessageRun> {
        if self.id != 0 || self.count > 1 {
            return Err(self);
        }
        self.body.advance(self.first.start as usize);
        Ok(self.body)
    }

    /// Returns each message as a separate buffer, which usually requires copying it.
    pub fn into_messages(self) -> impl Iterator<Item = Bytes> {
        let mut others = Some(self);
        std::iter::from_fn(move || {
            let (first, rest) = others.take()?.split_first();
            others = rest;
            Some(first)
        })
    }

    /// Where in `body` the watch ID is inserted: after the tag, the length and the content of the
    /// first message's header. The start of the message if there is no ID to insert.
    #[inline]
    fn id_offset(&self) -> usize {
        let start = self.first.start as usize;
        if self.id == 0 { start } else { start + 2 + usize::from(self.body[start + 1]) }
    }
}

/// The encoded length of a watch ID field.
#[inline]
pub(super) fn id_len(id: i64) -> usize {
    if id == 0 { 0 } else { 1 + encoded_len_varint(id as u64) }
}

#[inline]
pub(super) fn put_id(id: i64, out: &mut impl BufMut) {
    if id != 0 {
        out.put_u8(WATCH_ID_TAG);
        encode_varint(id as u64, out);
    }
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use prost::Message as _;

    use super::MessageRun;

    #[test]
    fn the_largest_header_and_id_fit_in_the_start_of_a_message() {
        // No `..Default::default()`, so that a new field cannot be forgotten.
        let header = Some(ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            revision: -1,
            raft_term: u64::MAX,
            leader_id: u64::MAX,
        });
        let response = WatchResponse { header, watch_id: -1, ..WatchResponse::default() };
        assert_eq!(response.encoded_len(), MessageRun::START_BYTES_MAX);
    }
}
