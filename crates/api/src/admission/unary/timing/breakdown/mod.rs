//! Reconstructs what an engine request has waited for.
//!
//! A request that was set aside (for a latch, a value, backpressure or memory) has its own record,
//! which the engine has reported. All other waits end with an event that the cores'
//! [timelines](cored_metrics::progress) show, and the time until each event is charged to its cause:
//!
//! ```text
//! on the leader                                on a follower
//! core            it is dequeued               core            it is dequeued
//!                 it takes a position          quorum          a read is confirmed
//! large revision  W reaches an earlier one     large revision  W reaches an earlier one
//! disk            its record is durable        quorum          the leader's W reaches it
//! quorum          its record is committed      disk            the entries are durable
//! lane            W reaches it                 quorum          the entries are all here
//! quorum          a read is confirmed          core            W reaches it
//!                                              quorum          the leader's reply arrives
//! ```
//!
//! The *gate* is the position that the request needs (R1, R4). The reply's revision tells it for a
//! write of keys. Otherwise the earliest one that the request can have had is assumed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cored_engine::request::Needs;
use cored_metrics::CoreMetrics;
use cored_metrics::progress::{ProgressSample, SAMPLE_INTERVAL};
use cored_metrics::waits::{Wait, Waits};
use cored_store::types::{LaneId, Position};

use crate::trace::RequestTrace;

/// Walks through the time of one request. Invariant: `at` only advances, and never passes `ended`.
pub(super) struct Breakdown<'a> {
    cores: &'a [Arc<CoreMetrics>],
    /// The core of the request's client.
    own: &'a CoreMetrics,
    at: Instant,
    ended: Instant,
    waits: Waits,
}

impl<'a> Breakdown<'a> {
    pub(super) fn new(
        cores: &'a [Arc<CoreMetrics>],
        own: &'a CoreMetrics,
        since: Instant,
        ended: Instant,
    ) -> Breakdown<'a> {
        Breakdown { cores, own, at: since, ended: ended.max(since), waits: Waits::default() }
    }

    /// The waits whose cause is known. `lane` is the one that evaluates a write or a transaction.
    pub(super) fn of(mut self, request: RequestTrace, lane: Option<LaneId>) -> Waits {
        let since = self.at;
        let taken = self.first(self.own, |sample| sample.taken >= request.number);
        self.charge(Wait::Core, taken);
        let Some(taken) = taken else { return self.waits };
        let mut delayed = self.own.delayed.lock();
        let (waits, resumed) =
            delayed.take(request.number, self.ended).unwrap_or((Waits::default(), since));
        drop(delayed);
        self.waits += waits;
        let gate = lane.and(request.revision).map(Position::from);
        match request.needs {
            Needs::Nothing => {}
            needs if !taken.leads => self.follow(needs, gate, taken),
            Needs::Confirmation => self.confirm(true),
            needs => {
                self.skip_to(resumed);
                // Control records are logged in lane 0.
                let owner = &self.cores[usize::from(lane.map_or(0, |it| it.0)) % self.cores.len()];
                if gate.is_some() || needs == Needs::Commit {
                    self.commit(owner, gate, earliest_logging(since, taken, resumed));
                }
                self.confirm(true);
            }
        }
        self.waits
    }

    /// On the leader: the time until the watermark reaches the gate. Without a gate, the request's
    /// record is recognized by its time, which is not before `from`.
    fn commit(&mut self, owner: &CoreMetrics, gate: Option<Position>, from: Instant) {
        let processed = match gate {
            Some(gate) => self.first(owner, |sample| sample.latest >= gate),
            None => {
                let progress = owner.progress.lock();
                let Some(before) = progress.last(|sample| sample.at < from) else { return };
                if before.at < from {
                    // Of several records at that time, the earlier ones may be durable already.
                    let until = self.at + SAMPLE_INTERVAL;
                    let around = progress.last(|sample| sample.at <= until).unwrap_or(before);
                    let logged = around.logged.max(before.logged + 1);
                    progress.first(from, |sample| sample.logged >= logged)
                } else {
                    // The timeline does not reach back that far.
                    Some(ProgressSample { at: from, ..before })
                }
            }
        };
        let Some(processed) = processed else { return };
        self.skip_to(processed.at);
        let gate = gate.unwrap_or(processed.latest);
        self.large_revision(owner, processed.watermark, gate);
        let is_durable = |sample: &ProgressSample| sample.durable >= processed.logged;
        self.until(Wait::Disk, owner, |sample| is_durable(sample) || sample.finished >= gate);
        let is_alone = self.own.peers.lock().is_empty();
        // Alone, a durable record is unfinished only until other cores have applied it.
        let cause = if is_alone { Wait::Core } else { Wait::Quorum };
        self.until(cause, owner, |sample| sample.finished >= gate);
        self.until(Wait::Lane, owner, |sample| sample.watermark >= gate);
    }

    /// The time until a quorum has confirmed the reads that were pending first.
    fn confirm(&mut self, leads: bool) {
        let Some(state) = self.state(self.own, self.at) else { return };
        let is_pending = |sample: &ProgressSample| sample.requested > state.confirmed;
        let Some(pending) = self.first(self.own, is_pending) else { return };
        self.skip_to(pending.at);
        let is_confirmed = |sample: &ProgressSample| sample.confirmed >= pending.requested;
        self.until(Wait::Quorum, self.own, |sample| is_confirmed(sample) || sample.leads != leads);
    }

    fn follow(&mut self, needs: Needs, gate: Option<Position>, taken: ProgressSample) {
        let coordinator = &*self.cores[0];
        let mut from = self.at;
        if needs == Needs::Confirmation {
            self.confirm(false);
            // The leader's watermark can arrive just after its confirmation.
            from = self.at + SAMPLE_INTERVAL;
        }
        let Some(state) = self.state(coordinator, from) else { return };
        let earliest =
            if needs == Needs::Commit { state.latest.next_control() } else { state.latest };
        let gate = gate.unwrap_or(earliest);
        self.large_revision(coordinator, taken.watermark, gate);
        self.until(Wait::Quorum, coordinator, |sample| sample.latest >= gate);

        // Any core can advance the watermark, and the others may sleep meanwhile.
        let ended = self.ended;
        if let Some(visible) = self.visible(gate) {
            self.ended = visible.at.clamp(self.at, ended);
        }
        let from = self.at + SAMPLE_INTERVAL;
        for core in self.cores {
            let logged = self.state(core, from).map_or(0, |sample| sample.logged);
            self.until(Wait::Disk, core, |sample| sample.durable >= logged);
        }
        let behind = coordinator.progress.lock().last(|sample| sample.finished < gate);
        let lag = behind.map_or(Wait::Quorum, |sample| sample.lag);
        self.until(lag, coordinator, |sample| sample.finished >= gate);
        self.charge(Wait::Core, None);
        self.ended = ended;
        if needs != Needs::Confirmation {
            self.until(Wait::Quorum, self.own, |sample| sample.at >= ended);
        }
    }

    /// The time until the last large revision between `watermark` and `gate` is visible.
    fn large_revision(&mut self, core: &CoreMetrics, watermark: Position, gate: Position) {
        let last = core.progress.lock().last(|sample| sample.large_revision <= gate.revision);
        let Some(revision) = last.map(|sample| sample.large_revision) else { return };
        if watermark.revision < revision && revision <= gate.revision {
            let visible = self.visible(revision.into());
            self.charge(Wait::LargeRevision, visible);
        }
    }

    /// The first sample of any core in which the watermark has reached `position`.
    fn visible(&self, position: Position) -> Option<ProgressSample> {
        let is_visible = |sample: &ProgressSample| sample.watermark >= position;
        self.cores.iter().filter_map(|core| self.first(core, is_visible)).min_by_key(|it| it.at)
    }

    fn until(&mut self, cause: Wait, core: &CoreMetrics, holds: impl Fn(&ProgressSample) -> bool) {
        let event = self.first(core, holds);
        self.charge(cause, event);
    }

    /// Charges the time until `event`, or all that is left without one. The event may have happened
    /// any time while its core was occupied, so that part is charged to the core. So is a pause of
    /// the request's core: the disk's write was stopped with the process, and completes only some turns
    /// after the pause.
    fn charge(&mut self, cause: Wait, event: Option<ProgressSample>) {
        let (noticed, occupied_us) = event.map_or((self.ended, 0), |it| (it.at, it.occupied_us));
        let occupied = Duration::from_micros(occupied_us.into());
        let happened = noticed.checked_sub(occupied).unwrap_or(self.at);
        for (cause, until) in [(cause, happened), (Wait::Core, noticed)] {
            let from = self.at;
            self.skip_to(until);
            let waited = self.at - from;
            let paused = self.own.progress.lock().paused(from..self.at).min(waited);
            self.waits[cause] += waited - paused;
            self.waits[Wait::Core] += paused;
        }
    }

    fn skip_to(&mut self, time: Instant) {
        self.at = time.clamp(self.at, self.ended);
    }

    fn first(
        &self,
        core: &CoreMetrics,
        holds: impl Fn(&ProgressSample) -> bool,
    ) -> Option<ProgressSample> {
        core.progress.lock().first(self.at, holds)
    }

    fn state(&self, core: &CoreMetrics, at: Instant) -> Option<ProgressSample> {
        core.progress.lock().last(|sample| sample.at <= at)
    }
}

/// The earliest time at which the owner of a request's lane can have logged it. The request began
/// at `since`, the client's core dequeued it in the turn `taken`, and any delay ended at `resumed`.
///
/// The client's core forwards the request in the middle of its turn, and is sampled at the end. If it
/// loses its CPU in between, perhaps to the owner that it has just woken, the owner logs first:
///
/// ```text
/// 10.0 ms  the client's core dequeues the request, forwards it, and is preempted
/// 10.2 ms  the owner logs it
/// 14.0 ms  the client's core finishes its turn, and is sampled as occupied for 4 ms
/// ```
fn earliest_logging(since: Instant, taken: ProgressSample, resumed: Instant) -> Instant {
    let occupied = Duration::from_micros(taken.occupied_us.into());
    let dequeued = taken.at.checked_sub(occupied).unwrap_or(since);
    // A sample has the time of the last turn that shares it.
    let earliest = dequeued.max(resumed).checked_sub(SAMPLE_INTERVAL).unwrap_or(since);
    earliest.max(since)
}

#[cfg(test)]
mod tests;
