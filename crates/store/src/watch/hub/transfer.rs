//! Sends a watcher a revision that exceeds its stream's window or one history read, in *parts*.
//!
//! A client gets a revision in one message, or in fragments with nothing in between, and a message
//! starts with its length. So the events of each message are read twice: once to measure them, and
//! once to send them as the client receives them. Between two reads, the transfer is only a cursor.

use bytes::BytesMut;
use cored_proto::sizes::{self, MESSAGE_BYTES_MAX};

use super::{Action, Hub, send};
use crate::probe::probe;
use crate::watch::response::EncodedHeader;
use crate::watch::{Event, MessageRun, Part, StreamError};

/// A revision on its way to one watcher. The stream's other watchers wait meanwhile.
#[derive(Debug)]
pub(in crate::watch) struct Transfer {
    /// The watcher. The revision is its next one.
    pub(in crate::watch) index: usize,
    watch_id: i64,
    wants_previous: bool,
    header: EncodedHeader,
    /// Whether the revision before it was readable at the start. An older pin may arrive later.
    pub(super) has_previous: bool,
    /// The sub-revision at which the next read starts.
    pub(super) next_sub: u32,
    message: Message,
    /// Whether a part has been sent. From then on, no other response may be sent before the last.
    pub(in crate::watch) has_begun: bool,
}

/// The response or fragment that a transfer has reached.
#[derive(Debug, Default)]
struct Message {
    first_sub: u32,
    /// The encoded length of the events that have been measured.
    events_bytes: usize,
    is_measured: bool,
    /// Where the next fragment starts, if one follows.
    end_sub: Option<u32>,
    sent_bytes: usize,
    /// The part of the event at `Transfer::next_sub` that has been sent.
    event_sent_bytes: usize,
}

impl Transfer {
    /// Whether its next read is for events that are sent, and should therefore fit in the window.
    pub(super) fn is_sending(&self) -> bool {
        self.message.is_measured
    }

    /// Adds `events` to the message until it is full. `rest` is where the revision continues after
    /// them, if it does. Without a `limit`, the revision is not fragmented.
    fn measure(&mut self, events: &[Event], rest: Option<u32>, limit: Option<usize>) {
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
    fn next_part(
        &mut self,
        events: &[Event],
        rest: Option<u32>,
        room: usize,
    ) -> Result<(BytesMut, Part), StreamError> {
        let message = &mut self.message;
        let is_fragment = message.end_sub.is_some();
        let message_bytes = self.header.len(self.watch_id, is_fragment, message.events_bytes);
        let offset = message.sent_bytes;
        let mut out = BytesMut::with_capacity(room.min(message_bytes - offset));
        if offset == 0 {
            self.header.begin(self.watch_id, is_fragment, &mut out);
        }
        let mut next_sub = rest;
        for event in events.iter().take_while(|it| message.end_sub.is_none_or(|end| it.sub < end)) {
            let field_bytes = event.field_len(self.wants_previous);
            let start = message.event_sent_bytes.min(field_bytes);
            let end = field_bytes.min(start + room.saturating_sub(out.len()));
            event.put_field_part(&mut out, self.wants_previous, start..end);
            if end < field_bytes {
                message.event_sent_bytes = end;
                next_sub = Some(event.sub);
                break;
            }
            message.event_sent_bytes = 0;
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
        Ok((out, Part { message_bytes: message_bytes as u32, offset: offset as u32, is_last }))
    }
}

impl Hub {
    /// Starts the transfer of a watcher's next revision. Its reads must all see the same previous
    /// values, so the first one comes after the watcher is protected from compactions.
    pub(super) fn begin_transfer(&mut self, index: usize) {
        probe("a revision is sent in parts");
        let watcher = self.watchers.get(index);
        let header = self.header(watcher.next);
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher's stream is open");
        stream.transfer = Some(Transfer {
            index,
            watch_id: watcher.id,
            wants_previous: watcher.wants.previous,
            header,
            has_previous: self.history.pin.as_ref().is_none_or(|pin| **pin < watcher.next),
            next_sub: 0,
            message: Message::default(),
            has_begun: false,
        });
        self.history.protect(index);
    }

    /// Continues a transfer with the `events` that its read has returned. `rest` is the sub-revision
    /// at which the revision continues after them, if it does.
    pub(super) fn continue_transfer(
        &mut self,
        index: usize,
        mut events: Vec<Event>,
        rest: Option<u32>,
        out: &mut Vec<Action>,
    ) -> Result<(), StreamError> {
        let watcher = self.watchers.get_mut(index);
        let stream = self.streams.get_mut(&watcher.stream).expect("a watcher's stream is open");
        let transfer = stream.transfer.as_mut().expect("checked by the caller");
        events.retain(|event| event.revision == watcher.next && watcher.wants.accepts(event));
        if !transfer.message.is_measured {
            let has_first_events = transfer.next_sub == transfer.message.first_sub;
            let fragment_bytes = sizes::message_bytes(self.config.max_request_bytes);
            transfer.measure(&events, rest, watcher.wants.fragments.then_some(fragment_bytes));
            let Message { events_bytes, is_measured, .. } = transfer.message;
            if transfer.header.len(watcher.id, true, events_bytes) > MESSAGE_BYTES_MAX {
                return Err(StreamError::TooLarge);
            }
            if is_measured && events_bytes == 0 {
                // The watcher's filters have removed all events.
                watcher.next = watcher.next.next();
                stream.transfer = None;
                return Ok(());
            }
            if !is_measured || !has_first_events {
                return Ok(());
            }
        }
        let room = stream.outflow.room().max(self.config.unread_bytes / 2);
        let first_sub = transfer.next_sub;
        let (bytes, part) = transfer.next_part(&events, rest, room)?;
        let sent =
            |event: &&Event| part.is_last || (first_sub..transfer.next_sub).contains(&event.sub);
        self.sent_events += events.iter().filter(sent).count() as u64;
        transfer.has_begun = true;
        if part.is_last {
            watcher.next = watcher.next.next();
            watcher.quiet = false;
            stream.transfer = None;
        }
        if !bytes.is_empty() {
            send(&mut self.streams, watcher.stream, MessageRun::of_part(bytes.freeze(), part), out);
        }
        Ok(())
    }
}
