//! Sends a watcher a revision that exceeds its stream's send window or one history read. The
//! revision is read and encoded incrementally, as the client receives it.
//!
//! A client gets a revision in one message, or in fragments with nothing in between, and a message
//! starts with its length. So the events of each message are read twice: once to measure them, and
//! once to send them as the client receives them. Between two reads, the transfer is only a cursor.
//!
//! Only the bytes that are sent are encoded. To measure an event, a read returns just its length. An
//! event that exceeds a read is read in [excerpts](Event::excerpt), one for each part.

use bytes::BytesMut;

use super::response::EncodedHeader;
use super::{Encode, Event, MessagePart, StreamError};

/// A revision on its way to one watcher. The stream's other watchers wait meanwhile.
#[derive(Debug)]
pub(super) struct Transfer {
    /// The watcher. The revision is its next one.
    pub(super) index: usize,
    pub(super) watch_id: i64,
    pub(super) wants_previous: bool,
    pub(super) header: EncodedHeader,
    /// Whether the revision before it was readable at the start. An older pin may arrive later.
    pub(super) has_previous: bool,
    /// The sub-revision at which the next read starts.
    pub(super) next_sub: u32,
    pub(super) message: Message,
    /// Whether a part has been sent. From then on, no other response may be sent before the last.
    pub(super) has_begun: bool,
}

/// The response or fragment that a transfer has reached.
#[derive(Debug, Default)]
pub(super) struct Message {
    pub(super) first_sub: u32,
    /// The encoded length of the events that have been measured.
    pub(super) events_bytes: usize,
    pub(super) is_measured: bool,
    /// Where the next fragment starts, if one follows.
    end_sub: Option<u32>,
    sent_bytes: usize,
    /// The part of the event at `Transfer::next_sub` that has been sent.
    event_sent_bytes: usize,
    /// Whether that event is too large to be read whole.
    needs_excerpt: bool,
}

impl Transfer {
    /// Whether its next read is for events that are sent, and should therefore fit in the window.
    pub(super) fn is_sending(&self) -> bool {
        self.message.is_measured
    }

    /// What its next read must encode, if that may return `bytes_max`.
    pub(super) fn next_read(&self, bytes_max: usize) -> Encode {
        let Message { is_measured, needs_excerpt, event_sent_bytes, .. } = self.message;
        if !is_measured {
            Encode::UpTo(0)
        } else if needs_excerpt {
            Encode::Excerpt(event_sent_bytes..event_sent_bytes + bytes_max)
        } else {
            Encode::UpTo(bytes_max)
        }
    }

    /// Adds `events` to the message until it is full. `rest` is where the revision continues after
    /// them, if it does. Without a `limit`, the revision is not fragmented.
    pub(super) fn measure(&mut self, events: &[Event], rest: Option<u32>, limit: Option<usize>) {
        let message = &mut self.message;
        for event in events {
            let bytes = message.events_bytes + event.field_len(self.wants_previous);
            let is_full = limit.is_some_and(|it| self.header.len(self.watch_id, true, bytes) >= it);
            if message.events_bytes > 0 && is_full {
                message.end_sub = Some(event.sub);
                break;
            }
            message.events_bytes = bytes;
        }
        match rest {
            Some(rest) if message.end_sub.is_none() => self.next_sub = rest,
            _ => {
                message.is_measured = true;
                self.next_sub = message.first_sub;
            }
        }
    }

    /// Encodes about `room` bytes of the message, from `events`. Fails if they are not those that were
    /// measured, which happens if a compaction has removed their previous values.
    pub(super) fn next_part(
        &mut self,
        events: &[Event],
        rest: Option<u32>,
        room: usize,
    ) -> Result<(BytesMut, MessagePart), StreamError> {
        let message = &mut self.message;
        let is_fragment = message.end_sub.is_some();
        let message_bytes = self.header.len(self.watch_id, is_fragment, message.events_bytes);
        let offset = message.sent_bytes;
        let mut out = BytesMut::new();
        if offset == 0 {
            self.header.begin(self.watch_id, is_fragment, &mut out);
        }
        let header_bytes = out.len();
        // The part is charged for its length, so its buffer must not be much larger.
        let read_bytes: usize = events.iter().map(Event::bytes).sum();
        out.reserve(room.min(read_bytes).min(message_bytes - offset));
        let mut next_sub = rest;
        for event in events.iter().take_while(|it| message.end_sub.is_none_or(|end| it.sub < end)) {
            let field_bytes = event.field_len(self.wants_previous);
            let start = message.event_sent_bytes.min(field_bytes);
            let before_bytes = out.len();
            let end_max = field_bytes.min(start + room.saturating_sub(before_bytes - header_bytes));
            event.put_field_part(&mut out, self.wants_previous, start..end_max);
            let end = start + out.len() - before_bytes;
            message.needs_excerpt = event.is_excerpt() && end < field_bytes;
            if end < field_bytes {
                message.event_sent_bytes = end;
                next_sub = Some(event.sub);
                break;
            }
            message.event_sent_bytes = 0;
        }
        if out.len() == header_bytes {
            // The header waits for an event. If that cannot be read, the client has no part of a message.
            out.clear();
        }
        message.sent_bytes += out.len();
        let unsent = next_sub.filter(|next| message.end_sub.is_none_or(|end| *next < end));
        let is_complete = message.sent_bytes == message_bytes && message.event_sent_bytes == 0;
        if !is_complete && (unsent.is_none() || message.sent_bytes >= message_bytes) {
            return Err(StreamError::Compacted);
        }
        if !is_complete {
            self.next_sub = unsent.expect("checked above");
        } else if let Some(first_sub) = message.end_sub {
            self.next_sub = first_sub;
            self.message = Message { first_sub, ..Message::default() };
        }
        let is_last = is_complete && !is_fragment;
        Ok((
            out,
            MessagePart { message_bytes: message_bytes as u32, offset: offset as u32, is_last },
        ))
    }
}
