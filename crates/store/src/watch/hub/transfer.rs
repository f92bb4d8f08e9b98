//! Sends a revision in parts, as a [`Transfer`].

use cored_proto::sizes::{self, MESSAGE_BYTES_MAX};

use super::{Action, Hub, send};
use crate::probe::probe;
use crate::watch::transfer::{Message, Transfer};
use crate::watch::{Event, MessageRun, StreamError};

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
            }
            return Ok(());
        }
        let room = stream.outflow.room().max(self.config.unread_bytes / 2);
        let first_sub = transfer.next_sub;
        let (bytes, part) = transfer.next_part(&events, rest, room)?;
        let sent =
            |event: &&Event| part.is_last || (first_sub..transfer.next_sub).contains(&event.sub);
        self.sent_events += events.iter().filter(sent).count() as u64;
        transfer.has_begun |= !bytes.is_empty();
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
