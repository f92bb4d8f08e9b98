//! Assembles a watcher's response for a large revision over many turns.
//!
//! Here a revision is *large* if the watcher's events in it do not fit in one history read. That
//! can be a revision with many changes (R12), or one with a few large values.
//!
//! A client gets a revision in one response, or in fragments with nothing in between, so nothing is
//! sent until the whole revision is encoded. That can take a lot of memory, so a core does it for
//! one watcher at a time, and fails the stream if a revision does not fit in the member's memory.

use cored_proto::sizes;

use super::{Action, Hub, send};
use crate::watch::response::LargeResponse;
use crate::watch::shares::{Demand, Funding};
use crate::watch::watcher::Phase;
use crate::watch::{Event, StreamError, WatcherId};

/// A partially encoded revision. Its watcher always has a read in flight.
#[derive(Debug)]
pub(super) struct Assembly {
    /// The number of the watcher for which the revision is assembled.
    number: u64,
    response: LargeResponse,
}

impl Assembly {
    /// It must leave room for a copy of its message in JSON, which is a third larger.
    pub(super) fn demand(&self) -> Demand {
        let copy_bytes = self.response.message_bytes() / 3 * 4;
        Demand { assembled_bytes: self.response.bytes, read_bytes: 0, copy_bytes }
    }
}

impl Hub {
    /// Handles a history read that ended in the middle of the revision it started in, before
    /// sub-revision `next_sub`. Buffers the events and requests the rest. If another watcher's
    /// revision is being assembled, this watcher waits and starts over later. Its stream
    /// fails if the response becomes too large for a message or for the unused memory.
    ///
    /// `resumed` is this watcher's assembly from its previous read, if any. The caller took it out
    /// of `self.assembly` with `end_read`. If `self.assembly` is still set, it therefore belongs to
    /// another watcher.
    pub(super) fn assemble(
        &mut self,
        watcher: WatcherId,
        index: usize,
        events: &[Event],
        next_sub: u32,
        resumed: Option<Assembly>,
        out: &mut Vec<Action>,
    ) {
        if self.assembly.is_some() {
            self.watchers.get_mut(index).phase = Phase::Queued;
            let client = self.account_of(index).id();
            let number = self.watchers.renumber(index);
            self.awaiting_assembly.push(client, number);
            return;
        }
        let mut assembly = resumed.unwrap_or_else(|| {
            let entry = self.watchers.get(index);
            let fragment_bytes = sizes::message_bytes(self.config.max_request_bytes);
            let fragment_bytes = entry.wants.fragments.then_some(fragment_bytes);
            let header = self.header(entry.next.max(self.watermark));
            let response =
                LargeResponse::new(header, entry.id, entry.wants.previous, fragment_bytes);
            Assembly { number: watcher.number, response }
        });
        let wants = self.watchers.get(index).wants;
        for event in events.iter().filter(|event| wants.accepts(event)) {
            let fits = assembly.response.push(event);
            if !fits {
                return self.unreadable(watcher, StreamError::TooLarge, out);
            }
        }
        if self.shares.funding(self.account_of(index), assembly.demand()) == Funding::Never {
            return self.unreadable(watcher, StreamError::NoMemory, out);
        }
        debug_assert_eq!(assembly.number, watcher.number, "the assembly of another watcher");
        self.assembly = Some(assembly);
        self.reads.insert(watcher.number);
        out.push(self.read_from(index, next_sub));
    }

    /// Completes and sends a large revision. `events` starts with the revision's remaining events;
    /// events of later revisions are left to the caller.
    pub(super) fn complete(
        &mut self,
        index: usize,
        events: &[Event],
        Assembly { mut response, .. }: Assembly,
        out: &mut Vec<Action>,
    ) -> Result<(), StreamError> {
        let entry = self.watchers.get_mut(index);
        let revision = entry.next;
        let remaining = events.iter().take_while(|event| event.revision == revision);
        for event in remaining.filter(|event| entry.wants.accepts(event)) {
            let fits = response.push(event);
            if !fits {
                return Err(StreamError::TooLarge);
            }
        }
        entry.next = revision.next();
        if response.events > 0 {
            entry.quiet = false;
        }
        self.sent_events += response.events;
        for bytes in response.finish() {
            send(&mut self.streams, entry.stream, bytes.into(), out);
        }
        Ok(())
    }

    /// Finishes a read for `watcher`, and returns its partially encoded revision, if any.
    /// Requeues the watchers that have waited for this read.
    pub(super) fn end_read(&mut self, watcher: WatcherId) -> Option<Assembly> {
        self.reads.remove(&watcher.number);
        for number in self.awaiting_read.remove(&watcher.number).unwrap_or_default() {
            if let Some(index) = self.watchers.find(number) {
                self.shares.wait(&self.streams[&self.watchers.get(index).stream].account, number);
            }
        }
        match &self.assembly {
            Some(assembly) if assembly.number == watcher.number => self.assembly.take(),
            _ => None,
        }
    }

    /// Moves the next watcher in `awaiting_assembly` back to the queue for history reads, unless a
    /// large revision is still being assembled.
    pub(super) fn queue_next_assembly(&mut self) {
        if self.assembly.is_some() {
            return;
        }
        while let Some(number) = self.awaiting_assembly.next(|_| true) {
            if let Some(index) = self.watchers.find(number) {
                let stream = &self.streams[&self.watchers.get(index).stream];
                return self.shares.wait(&stream.account, number);
            }
        }
    }
}
