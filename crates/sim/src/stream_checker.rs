//! Checks that every request on a watch stream gets its response, in the order of the requests, and
//! that nothing else arrives. Each watcher's events are left to `watch_checker`.
//!
//! As in etcd, two requests can have no response:
//!
//! - The cancellation of a watcher that does not exist.
//! - A progress request, if the stream has no watchers, or one that a compaction has canceled or
//!   that starts at a future revision. Concurrent progress requests may share a response.

use std::collections::{BTreeMap, VecDeque};

use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;

use super::states::States;
use super::violation::Violation;
use super::watch_checker::WatchChecker;

/// The watch ID of a rejection, and of the response to a progress request.
const NO_WATCH_ID: i64 = -1;

#[derive(Debug)]
pub(super) enum StreamRequest {
    Create(pb::WatchCreateRequest),
    /// A create request that admission has rejected.
    Rejected,
    /// A create request that is no longer permitted. Its response is the failure of the stream.
    Forbidden,
    Cancel(i64),
    /// With the revision that the member had reached, which the response must cover.
    Progress(Revision),
}

#[derive(Default)]
pub(super) struct StreamChecker {
    /// The requests that the member is not known to have handled, oldest first.
    requests: VecDeque<StreamRequest>,
    /// The progress requests that it has handled, and must still respond to.
    awaited_progress: Vec<Revision>,
    /// The number of progress requests, less their responses.
    progress_credit: usize,
    /// By watch ID.
    watchers: BTreeMap<i64, WatchChecker>,
    canceled: Vec<WatchChecker>,
    /// No watch ID below this is assigned again.
    next_id: i64,
    /// A watcher has had a progress notification without asking for any. All get one just before
    /// their stream fails.
    is_failing: bool,
    is_closed: bool,
}

impl StreamChecker {
    pub(super) fn on_request(&mut self, request: StreamRequest) {
        self.progress_credit += usize::from(matches!(request, StreamRequest::Progress(_)));
        self.requests.push_back(request);
        self.skip_silent_requests();
    }

    pub(super) fn is_forbidden(&self) -> bool {
        self.requests.iter().any(|request| matches!(request, StreamRequest::Forbidden))
    }

    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    pub(super) fn watch_ids(&self) -> Vec<i64> {
        self.watchers.keys().copied().collect()
    }

    pub(super) fn pending_requests(&self) -> usize {
        self.requests.len()
    }

    /// `compacted` is the latest compaction that anybody has requested so far.
    pub(super) fn on_response(
        &mut self,
        response: pb::WatchResponse,
        compacted: Revision,
    ) -> Result<(), Violation> {
        let revision = Revision(response.header.as_ref().map_or(0, |header| header.revision));
        let is_notification = response.events.is_empty() && !response.created && !response.canceled;
        if self.is_failing && !is_notification {
            return Err(self.unexpected(&response));
        }
        if response.created {
            self.on_created(&response, revision)?;
        } else if response.watch_id == NO_WATCH_ID {
            self.on_progress(revision)?;
        } else if response.canceled && response.compact_revision == 0 {
            self.on_canceled(&response)?;
        } else if let Some(watcher) = self.watchers.get_mut(&response.watch_id) {
            self.is_failing |= is_notification && !watcher.is_notified_at(revision);
            watcher.heard(response, compacted)?;
        } else {
            return Err(self.unexpected(&response));
        }
        self.skip_silent_requests();
        Ok(())
    }

    /// Whether a watcher was created without a start revision.
    pub(super) fn has_started_live(&self, watch_id: i64) -> bool {
        self.watchers.get(&watch_id).is_some_and(|it| it.start() == Revision::ZERO)
    }

    fn on_created(&mut self, response: &pb::WatchResponse, at: Revision) -> Result<(), Violation> {
        let (expected_id, create) = match self.requests.front() {
            Some(StreamRequest::Rejected) => (NO_WATCH_ID, None),
            Some(StreamRequest::Create(create)) if create.watch_id == 0 => {
                let free = (self.next_id..).find(|id| !self.watchers.contains_key(id));
                self.next_id = free.expect("there are few watchers") + 1;
                (self.next_id - 1, Some(create))
            }
            Some(StreamRequest::Create(create)) if self.watchers.contains_key(&create.watch_id) => {
                (NO_WATCH_ID, None)
            }
            Some(StreamRequest::Create(create)) => (create.watch_id, Some(create)),
            _ => return Err(self.unexpected(response)),
        };
        if response.watch_id != expected_id || response.canceled != create.is_none() {
            return Err(self.unexpected(response));
        }
        if let Some(create) = create {
            self.watchers.insert(expected_id, WatchChecker::new(create.clone(), at));
        }
        self.requests.pop_front();
        Ok(())
    }

    fn on_canceled(&mut self, response: &pb::WatchResponse) -> Result<(), Violation> {
        let is_requested = matches!(self.requests.front(), Some(StreamRequest::Cancel(id)) if *id == response.watch_id);
        if !is_requested {
            return Err(self.unexpected(response));
        }
        self.requests.pop_front();
        self.canceled.extend(self.watchers.remove(&response.watch_id));
        Ok(())
    }

    fn on_progress(&mut self, at: Revision) -> Result<(), Violation> {
        if self.progress_credit == 0 || self.watchers.values().any(WatchChecker::is_compacted) {
            return Err(Violation::new(format!("an unexpected progress response at {at}")));
        }
        self.progress_credit -= 1;
        self.awaited_progress.retain(|awaited| *awaited > at);
        self.watchers.values_mut().for_each(|watcher| watcher.mark_complete(at));
        Ok(())
    }

    /// Passes the requests at the front that get no immediate response. All earlier ones have had
    /// theirs, so the member handles these with the watchers that the client knows.
    fn skip_silent_requests(&mut self) {
        loop {
            match self.requests.front() {
                Some(StreamRequest::Progress(at)) => self.awaited_progress.push(*at),
                Some(StreamRequest::Cancel(id)) if !self.watchers.contains_key(id) => {}
                _ => break,
            }
            self.requests.pop_front();
        }
        let watchers = &self.watchers;
        self.awaited_progress.retain(|at| {
            !watchers.is_empty()
                && watchers.values().all(|it| !it.is_compacted() && it.start() <= *at)
        });
    }

    /// Called when the cluster is idle. No request may be pending, and the watchers must have
    /// received all events up to `watermark`.
    pub(super) fn at_rest(&mut self, watermark: Revision) -> Result<(), Violation> {
        if self.is_closed {
            return Ok(());
        }
        if self.is_failing {
            return Err(Violation::new("a progress notification that nobody has asked for"));
        }
        let progress = self.awaited_progress.first().map(|at| StreamRequest::Progress(*at));
        if let Some(request) = self.requests.front().or(progress.as_ref()) {
            return Err(Violation::new(format!("a watch request gets no response: {request:?}")));
        }
        self.watchers.values_mut().for_each(|watcher| watcher.mark_complete(watermark));
        Ok(())
    }

    /// The number of responses so far, for each watcher that gets progress notifications at
    /// `watermark`.
    pub(super) fn notified_watchers(&self, watermark: Revision) -> BTreeMap<i64, usize> {
        let notified = self.watchers.iter().filter(|(_, it)| it.is_notified_at(watermark));
        notified.map(|(id, it)| (*id, it.responses)).collect()
    }

    pub(super) fn finish(&self, states: &States) -> Result<(), Violation> {
        self.watchers.values().chain(&self.canceled).try_for_each(|it| it.finish(states))
    }

    fn unexpected(&self, response: &pb::WatchResponse) -> Violation {
        let ids = self.watch_ids();
        let next = self.requests.front();
        Violation::new(format!(
            "an unexpected watch response, with watchers {ids:?} and request {next:?}: {response:?}"
        ))
    }
}
