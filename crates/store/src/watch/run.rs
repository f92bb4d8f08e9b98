//! Encoded responses that differ only in their watch ID. They share one buffer, and the ID is
//! inserted while they are written to the connection, so that events are not copied per watcher.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};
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

/// A *message run*: one or more consecutive messages of a stream that differ only in their watch
/// ID. Any single encoded message is a run too.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MessageRun {
    /// What the messages have in common: a `WatchResponse` that starts with its header and has no
    /// watch ID. If no ID needs to be inserted, this can be any encoded message.
    body: Bytes,
    /// The watch ID to insert into the first message. As in protobuf, 0 is omitted.
    id: i64,
    /// The watch IDs of the other messages.
    more_ids: VecDeque<i64>,
    /// The total length of the messages.
    len_bytes: usize,
    part: Option<MessagePart>,
}

impl From<Bytes> for MessageRun {
    #[inline]
    fn from(message: Bytes) -> MessageRun {
        MessageRun::new(message, 0)
    }
}

impl MessageRun {
    /// The most bytes that [`MessageRun::put_start`] writes: the header's tag and length (2), its
    /// five varint fields (11 each, with the tag), and the watch ID (11).
    pub const START_BYTES_MAX: usize = 2 + 5 * 11 + 11;

    /// The memory of each further message.
    pub(super) const ID_BYTES: usize = size_of::<i64>();

    #[inline]
    pub(super) fn new(body: Bytes, id: i64) -> MessageRun {
        let len_bytes = body.len() + id_len(id);
        MessageRun { len_bytes, body, id, more_ids: VecDeque::new(), part: None }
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

    /// Appends a message for watch ID `id`, if `body` is the same buffer as this run's. Returns
    /// whether it did.
    pub(super) fn try_add(&mut self, body: &Bytes, id: i64) -> bool {
        let fits = self.body.as_ptr() == body.as_ptr();
        if fits {
            self.more_ids.push_back(id);
            self.len_bytes += body.len() + id_len(id);
        }
        fits
    }

    /// The number of messages.
    #[inline]
    pub fn count(&self) -> usize {
        1 + self.more_ids.len()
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
        out.put_slice(&self.body[..self.id_offset()]);
        put_id(self.id, out);
    }

    /// The part of the first message that [`MessageRun::put_start`] does not write.
    #[inline]
    pub fn rest(&self) -> &[u8] {
        &self.body[self.id_offset()..]
    }

    /// Removes the first message unless it is the only one. Returns whether it did.
    #[inline]
    pub fn advance(&mut self) -> bool {
        let Some(next) = self.more_ids.pop_front() else { return false };
        self.len_bytes -= self.body.len() + id_len(self.id);
        self.id = next;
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
        let mut first = Vec::with_capacity(run.body.len() + id_len(run.id));
        run.put_start(&mut first);
        first.put_slice(run.rest());
        let has_more = run.advance();
        (first.into(), if has_more { Some(run) } else { None })
    }

    /// Returns the message without copying it, if the run has only one and it needs no watch ID.
    /// Otherwise returns the run unchanged.
    #[inline]
    pub fn into_plain(self) -> Result<Bytes, MessageRun> {
        if self.id == 0 && self.more_ids.is_empty() { Ok(self.body) } else { Err(self) }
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

    /// Where in `body` the watch ID is inserted: after the header's tag (`body[0]`), length
    /// (`body[1]`) and content. 0 if there is no ID to insert.
    #[inline]
    fn id_offset(&self) -> usize {
        if self.id == 0 { 0 } else { 2 + usize::from(self.body[1]) }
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
