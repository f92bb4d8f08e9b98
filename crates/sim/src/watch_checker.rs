//! Checks a watcher's events against the history. They must be complete, ordered and free of
//! duplicates, with correct previous values.

use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::event::EventType;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::redo::{Change, Write};
use cored_store::types::{KeyRange, Revision};
use pb::watch_create_request::FilterType;

use super::states::{States, to_kv};
use super::violation::Violation;

pub(super) struct WatchChecker {
    create: pb::WatchCreateRequest,
    /// The first watched revision.
    from: Revision,
    /// Each event, with the latest compaction that had been requested when it arrived.
    heard: Vec<(Event, Revision)>,
    pub(super) responses: usize,
    /// The watcher must have received all events up to this revision.
    complete: Revision,
    /// A compaction canceled the watcher. It keeps its watch ID until its client cancels it too.
    is_compacted: bool,
}

impl WatchChecker {
    /// For a watcher that was created at revision `at`.
    pub(super) fn new(create: pb::WatchCreateRequest, at: Revision) -> WatchChecker {
        let start = create.start_revision;
        WatchChecker {
            create,
            from: if start > 0 { Revision(start) } else { at.next() },
            heard: Vec::new(),
            responses: 0,
            complete: Revision::ZERO,
            is_compacted: false,
        }
    }

    /// The requested start revision, or 0.
    pub(super) fn start(&self) -> Revision {
        Revision(self.create.start_revision)
    }

    pub(super) fn is_compacted(&self) -> bool {
        self.is_compacted
    }

    /// Whether the watcher gets progress notifications at `watermark`.
    pub(super) fn is_notified_at(&self, watermark: Revision) -> bool {
        self.create.progress_notify && !self.is_compacted && self.from <= watermark.next()
    }

    /// Takes events, a progress notification, or the cancellation by a compaction. `compacted` is
    /// the latest compaction that anybody has requested so far.
    pub(super) fn heard(
        &mut self,
        response: pb::WatchResponse,
        compacted: Revision,
    ) -> Result<(), Violation> {
        let header = Revision(response.header.as_ref().map_or(0, |header| header.revision));
        self.responses += 1;
        if self.is_compacted {
            return Err(self.violation("sent after a compaction canceled it"));
        }
        // All events up to `complete` must already have arrived.
        let last = self.last_heard().unwrap_or(self.from.prev()).max(self.complete);
        if response.canceled {
            let at = Revision(response.compact_revision);
            if at > compacted || at <= last.next() {
                return Err(self.violation(format!("canceled by a compaction at {at}")));
            }
            self.is_compacted = true;
            return Ok(());
        }
        if response.events.is_empty() && self.from > header.next() {
            return Err(self.violation(format!("notified at {header}, before its start")));
        }
        let first = response.events.first().map(modified);
        if first.is_some_and(|first| first <= last) {
            return Err(self.violation(format!("{first:?} after {last:?}")));
        }
        if !response.events.is_sorted_by_key(modified) {
            return Err(self.violation("out of order"));
        }
        if response.events.last().map(modified).is_some_and(|latest| latest > header) {
            return Err(self.violation("an event above the header's revision"));
        }
        // Clients resume after the header's revision, also that of a response with events.
        self.mark_complete(header);
        self.heard.extend(response.events.into_iter().map(|event| (event, compacted)));
        Ok(())
    }

    fn last_heard(&self) -> Option<Revision> {
        self.heard.last().map(|(event, _)| modified(event))
    }

    /// Records that the watcher must have received all events up to `at`.
    pub(super) fn mark_complete(&mut self, at: Revision) {
        if !self.is_compacted {
            self.complete = self.complete.max(at);
        }
    }

    /// Checks all events from the first watched revision to the last known one.
    pub(super) fn finish(&self, states: &States) -> Result<(), Violation> {
        let from = self.from;
        let through = self.last_heard().unwrap_or_default().max(self.complete);
        let range = KeyRange::from_request(&self.create.key, &self.create.range_end);
        let mut heard = self.heard.iter();
        // Use `filter`, because `range` panics if `from` is above `through`, as it is when watching
        // future revisions.
        for (at, writes) in states.writes.iter().filter(|(at, _)| **at >= from && **at <= through) {
            for write in writes.iter().filter(|write| self.wants(&range, write)) {
                let Some((event, compacted)) = heard.next() else {
                    return Err(self.violation(format!("no event for {:?} at {at}", write.key)));
                };
                self.compare(event, *at, write, states, *compacted)?;
            }
        }
        match heard.next() {
            Some((event, _)) => Err(self.violation(format!("got {event:?}, not in the history"))),
            None => Ok(()),
        }
    }

    fn wants(&self, range: &KeyRange, write: &Write) -> bool {
        let filter = match write.change {
            Change::Put { .. } => FilterType::Noput,
            Change::Delete => FilterType::Nodelete,
        };
        range.contains(&write.key) && !self.create.filters.contains(&(filter as i32))
    }

    fn compare(
        &self,
        event: &Event,
        at: Revision,
        write: &Write,
        states: &States,
        compacted: Revision,
    ) -> Result<(), Violation> {
        let kv = match &write.change {
            Change::Put { value, create, version, lease } => KeyValue {
                key: write.key.clone(),
                create_revision: create.0,
                mod_revision: at.0,
                version: *version,
                value: value.clone(),
                lease: lease.0,
            },
            Change::Delete => {
                KeyValue { key: write.key.clone(), mod_revision: at.0, ..Default::default() }
            }
        };
        let is_delete = event.r#type() == EventType::Delete;
        if event.kv.as_ref() != Some(&kv) || is_delete != (write.change == Change::Delete) {
            return Err(self.violation(format!("got {event:?}, expected {write:?} at {at}")));
        }
        let before = states.at(at.prev())?;
        let previous = before.get_key_value(&write.key).map(|(key, row)| to_kv(key, row));
        // If a transaction deletes a key and puts it again, the key has no previous value.
        let is_new = matches!(write.change, Change::Put { create, .. } if create == at);
        let previous = if is_new { None } else { previous };
        let reported = &event.prev_kv;
        let gone = reported.is_none() && compacted >= at;
        if self.create.prev_kv && !gone && *reported != previous {
            return Err(self.violation(format!("previous {reported:?}, expected {previous:?}")));
        }
        Ok(())
    }

    fn violation(&self, what: impl std::fmt::Display) -> Violation {
        Violation::new(format!("watch {:?}: {what}", self.create))
    }
}

fn modified(event: &Event) -> Revision {
    Revision(event.kv.as_ref().map_or(0, |kv| kv.mod_revision))
}
