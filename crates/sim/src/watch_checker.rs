//! Checks a watch stream's events against the history. They must be complete, ordered and free of
//! duplicates, with correct previous values.

use cored_proto::etcdserverpb as pb;
use cored_proto::mvccpb::event::EventType;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::redo::{Change, Write};
use cored_store::types::{KeyRange, Revision};
use pb::watch_create_request::FilterType;

use super::states::{States, to_kv};
use super::violation::Violation;

/// A watch stream with one watcher.
pub(super) struct WatchChecker {
    create: pb::WatchCreateRequest,
    /// Whether its user may not read the keys, so that its stream must fail instead of creating it.
    pub(super) is_forbidden: bool,
    /// The first watched revision, known once the watcher is created.
    from: Option<Revision>,
    /// Each event, with the latest compaction that had been requested when it arrived.
    heard: Vec<(Event, Revision)>,
    /// The watcher must have received all events up to this revision.
    complete: Revision,
    closed: bool,
    cancel_requested: bool,
    /// A compaction canceled the watcher. The response to a client's cancel request may still
    /// follow.
    ended: bool,
    canceled: bool,
}

impl WatchChecker {
    pub(super) fn new(create: pb::WatchCreateRequest, is_forbidden: bool) -> WatchChecker {
        WatchChecker {
            create,
            is_forbidden,
            from: None,
            heard: Vec::new(),
            complete: Revision::ZERO,
            closed: false,
            cancel_requested: false,
            ended: false,
            canceled: false,
        }
    }

    pub(super) fn close(&mut self) {
        self.closed = true;
    }

    pub(super) fn cancel_requested(&mut self) {
        self.cancel_requested = true;
    }

    /// `compacted` is the latest compaction that anybody has requested so far.
    pub(super) fn heard(
        &mut self,
        response: pb::WatchResponse,
        compacted: Revision,
    ) -> Result<(), Violation> {
        let header = Revision(response.header.as_ref().map_or(0, |header| header.revision));
        if self.canceled {
            return Err(self.violation("sent after it was canceled"));
        }
        if self.ended && (!response.canceled || response.compact_revision > 0) {
            return Err(self.violation("sent after a compaction canceled it"));
        }
        if response.created {
            if self.from.is_some() {
                return Err(self.violation("created twice"));
            }
            let start = self.create.start_revision;
            self.from = Some(if start > 0 { Revision(start) } else { header.next() });
            if response.canceled || self.is_forbidden {
                return Err(self.violation(format!("wrong verdict: {:?}", response.cancel_reason)));
            }
            return Ok(());
        }
        let Some(from) = self.from else { return Err(self.violation("sent before created")) };
        // All events up to `complete` must already have arrived.
        let last = self.last_heard().unwrap_or(from.prev()).max(self.complete);
        if response.canceled {
            if response.compact_revision > 0 {
                let at = Revision(response.compact_revision);
                if at > compacted || at <= self.last_heard().unwrap_or(from.prev()).next() {
                    return Err(self.violation(format!("canceled by a compaction at {at}")));
                }
                self.ended = true;
                return Ok(());
            }
            if !self.cancel_requested {
                return Err(self.violation("canceled without a reason"));
            }
            self.canceled = true;
            return Ok(());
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
        if response.events.is_empty() {
            self.complete = self.complete.max(header);
        }
        self.heard.extend(response.events.into_iter().map(|event| (event, compacted)));
        Ok(())
    }

    fn last_heard(&self) -> Option<Revision> {
        self.heard.last().map(|(event, _)| modified(event))
    }

    pub(super) fn at_rest(&mut self, watermark: Revision) -> Result<(), Violation> {
        if self.closed || self.ended || self.canceled {
            return Ok(());
        }
        if self.from.is_none() {
            return Err(self.violation("never created"));
        }
        self.complete = self.complete.max(watermark);
        Ok(())
    }

    /// Checks all events from the first watched revision to the last known one.
    pub(super) fn finish(&self, states: &States) -> Result<(), Violation> {
        let Some(from) = self.from else { return Ok(()) };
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
