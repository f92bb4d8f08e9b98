//! Applies the committed records of all lanes in revision order (R8). The leader's *frontier*, its
//! watermark W and commit indexes, says how far. A new leader also does this before starting its
//! epoch. After a restart, a member first applies what its own logs *prove* to be committed (R15).

use std::collections::VecDeque;
use std::sync::Arc;

use cored_store::redo::{Record, part_in};
use cored_store::types::{CoreId, LaneId, Revision};

use crate::engine::core::{Core, LaneState};
use crate::engine::message::epoch::Message;
use crate::engine::{peer_message::Frontier, turn::Effects};
use crate::lane::{CommittedEntry, Contradiction, Cut};
use crate::order::{Epochs, OutOfOrder};
use crate::replay::{CommittedEntries, CommittedState, Item, Merge, epochs_in};

/// A member that has been waiting this long for the leader's entries should not be elected.
const LAG_THRESHOLD_MS: u64 = 1000;

/// A core's follower state, and the recorded epochs.
pub struct Follower {
    /// Committed records that are not applied yet, and the recorded epochs.
    merge: Merge,
    /// The oldest frontier that this core has not reached, and the latest one. If only the latest
    /// were kept, a busy leader could stay ahead forever and nothing would be applied.
    frontiers: VecDeque<Frontier>,
    /// When this core started waiting for the oldest frontier's entries.
    waits_since_ms: Option<u64>,
    /// Records up to this revision may be applied.
    upto: Revision,
    /// Records up to this revision were applied when this turn started.
    applied: Revision,
    /// The W at which this member starts serving clients: the revision of the first frontier that
    /// covers everything it may have exposed before the restart.
    opens_at: Option<Revision>,
    /// What this member's logs proved to be committed at startup.
    proven: CommittedState,
    /// The highest revision that `proven` covers. `None` until this core has received its entries.
    proven_at: Option<Revision>,
    /// Control records that take effect when W reaches their stamps.
    controls: VecDeque<Record>,
    /// When this core last received or applied a part of a large revision.
    last_part_ms: u64,
}

impl Follower {
    pub fn new(merge: Merge, proven: CommittedState) -> Follower {
        Follower {
            merge,
            frontiers: VecDeque::new(),
            waits_since_ms: None,
            upto: Revision::ZERO,
            applied: Revision::ZERO,
            opens_at: None,
            proven,
            proven_at: None,
            controls: VecDeque::new(),
            last_part_ms: 0,
        }
    }

    pub fn merge(&self) -> &Merge {
        &self.merge
    }

    /// When a large revision last made progress on this core, or 0 if never. Requests waiting
    /// behind it do not time out.
    pub fn last_part_ms(&self) -> u64 {
        self.last_part_ms
    }

    pub fn epochs(&self) -> &Epochs {
        self.merge.epochs()
    }

    /// An upper bound on the revisions that this core has applied or skipped.
    pub fn reached(&self) -> Revision {
        self.upto.max(self.merge.at())
    }

    /// Records the applied revision at the start of a turn. Events up to it are already queued on
    /// all watching cores, so W may advance to it (R11).
    pub fn begin_turn(&mut self) {
        self.applied = self.merge.at();
    }

    pub fn receive(
        &mut self,
        core: &mut Core,
        lane: LaneId,
        chunk: CommittedEntries,
        fx: &mut Effects,
    ) {
        assert!(core.follows(), "only followers broadcast committed entries");
        if lane == LaneId(0) {
            let learned = epochs_in(&chunk).try_for_each(|epoch| self.merge.add_epoch(epoch));
            if let Err(OutOfOrder { epoch, last }) = learned {
                fx.contradiction = Some(Contradiction::Epoch { epoch, last });
            }
        }
        if chunk.iter().any(|entry| part_in(&entry.data).is_some()) {
            self.last_part_ms = core.now_ms();
        }
        self.merge.push(lane, chunk);
        core.want_turn();
    }

    /// Receives a frontier from the leader, or from this member if it is about to start an epoch.
    pub fn receive_frontier(&mut self, core: &mut Core, next: Frontier) {
        // Ignore frontiers of older epochs. A delayed one must not replace the latest, which may
        // never be resent. And after a restart, clients may already have seen data here that an
        // older epoch's leader does not have.
        let latest = self.frontiers.back().map_or(self.proven.epoch, |latest| latest.epoch);
        if next.epoch < latest {
            return;
        }
        for state in &mut core.lanes {
            let lane = usize::from(state.lane().0);
            state.group.commit_to(next.epoch, next.commits[lane]);
            state.replicated_index = next.replicated[lane];
        }
        if self.frontiers.len() > 1 {
            self.frontiers.pop_back();
        }
        self.frontiers.push_back(next);
        core.want_turn();
    }

    /// Applies the next records that the frontiers allow. If it returns true, control records may
    /// be ready to take effect.
    pub fn apply_committed(&mut self, core: &mut Core, fx: &mut Effects) -> bool {
        if !core.follows() || core.lanes.iter().any(LaneState::is_waiting_for_keys) {
            return false;
        }
        if self.proven_at.is_none() && self.has_received(&self.proven.commits) {
            // Every later epoch starts at or above this revision, so none of these records can
            // become void (R15).
            self.upto = self.upto.max(self.merge.proven());
            self.proven_at = Some(self.upto);
        }
        while let Some(frontier @ Frontier { at, commits, .. }) = self.frontiers.front() {
            // Until the member serves clients, wait for the frontier's entries even if they add no
            // revision, because they may contain control records.
            let needs_entries = *at > self.merge.at() || self.opens_at.is_none();
            if needs_entries && !self.has_received(commits) {
                break;
            }
            self.upto = self.upto.max(*at);
            if self.has_all_exposed(frontier) {
                self.opens_at.get_or_insert(*at);
            }
            self.frontiers.pop_front();
            self.waits_since_ms = None;
        }
        if !self.frontiers.is_empty() {
            self.waits_since_ms.get_or_insert(core.now_ms());
        }
        let (before, upto) = (self.merge.at(), self.upto.max(self.merge.at()));
        let done = self.apply_upto(core, upto, core.limits.apply_bytes);
        match self.merge.missing() {
            Some(Revision(revision)) => {
                fx.contradiction = Some(Contradiction::Missing { revision })
            }
            None => core.want_turn_if(!done || upto > before),
        }
        true
    }

    /// Whether a frontier covers everything that clients may have seen here before the last
    /// restart. A frontier of a later epoch does. One of the same epoch may not, even if it is
    /// fresh: it covers only entries on the leader's own disk, whereas this member applies control
    /// records as soon as any quorum has committed them.
    fn has_all_exposed(&self, Frontier { epoch, at, commits, .. }: &Frontier) -> bool {
        let logged = &self.proven;
        let has_logged = *at >= logged.revision && commits[0] >= logged.control_index;
        self.proven_at.is_some_and(|proven| proven <= *at) && (*epoch > logged.epoch || has_logged)
    }

    /// Whether this member is missing entries, in any lane, that the leader committed a while ago.
    pub fn is_lagging(&self, core: &Core) -> bool {
        let since_ms = self.waits_since_ms.filter(|_| core.follows());
        since_ms.is_some_and(|since_ms| core.now_ms() >= since_ms + LAG_THRESHOLD_MS)
    }

    /// Whether this core has received every lane's entries up to `commits`.
    fn has_received(&self, commits: &[u64]) -> bool {
        let mut lanes = (0..).map(LaneId).zip(commits);
        lanes.all(|(lane, index)| self.merge.latest(lane) >= *index)
    }

    /// Applies everything up to `at` in one step. All of it must have been received.
    pub fn apply_remaining(&mut self, core: &mut Core, at: Revision) {
        let done = self.apply_upto(core, at, usize::MAX);
        debug_assert!(done, "there is no limit");
    }

    fn apply_upto(&mut self, core: &mut Core, upto: Revision, bytes_max: usize) -> bool {
        let Follower { merge, controls, last_part_ms, .. } = self;
        merge.step(upto, bytes_max, |item| match item {
            Item::Writes(at, ended, writes) => {
                let Core { id, core_count, lanes, control, outgoing, .. } = core;
                for (sub, (key, change)) in writes.numbered() {
                    let lane = control.map.lane_of(key).0;
                    if lane % *core_count == id.0 {
                        let shard = &mut lanes[usize::from(lane / *core_count)].shard;
                        match writes.part {
                            None => shard.apply_ref((at, sub), key, change, outgoing),
                            Some(_) => shard.apply_large((at, sub), key, change),
                        }
                    }
                }
                if let Some(part) = writes.part {
                    if part.is_last {
                        lanes.iter_mut().for_each(|state| state.shard.finish_large(at, outgoing));
                    }
                    *last_part_ms = core.now_ms();
                    core.order.note_applying(at, core.now_ms() + core.limits.applying_ms);
                    core.want_turn();
                }
                if let Some(lease) = ended {
                    let record = Record::Revoke { at, lease, writes: Vec::new() };
                    controls.push_back(record);
                }
            }
            Item::Control(record) => controls.push_back(record.clone()),
        })
    }

    /// Returns the next control record whose stamp W has reached.
    pub fn next_control(&mut self, watermark: Revision) -> Option<Record> {
        let reached = |record: &mut Record| record.at().is_none_or(|stamp| stamp <= watermark);
        self.controls.pop_front_if(reached)
    }

    /// Advances W to what all cores have applied, and returns it.
    pub fn publish(&self, core: &Core) -> Revision {
        core.order.apply(core.id, self.applied)
    }

    /// Whether `watermark` covers everything that the logs prove to be committed.
    pub fn has_proven(&self, watermark: Revision) -> bool {
        self.proven_at.is_some_and(|at| at <= watermark)
    }

    /// Whether [`Follower::has_proven`] covers everything that clients could have seen before the
    /// last restart.
    pub fn is_all_proven(&self) -> bool {
        self.proven.is_all
    }

    pub fn can_serve(&self, watermark: Revision) -> bool {
        self.opens_at.is_some_and(|at| at <= watermark)
    }

    /// Stops following because this member now leads. Everything up to `resume_revision` must be
    /// applied.
    pub fn end(&mut self, core: &Core, resume_revision: Revision) {
        let cuts = vec![Cut::default(); usize::from(core.lane_count)];
        self.proven_at.get_or_insert(resume_revision);
        self.opens_at.get_or_insert(resume_revision);
        self.waits_since_ms = None;
        self.merge = Merge::new(resume_revision, &cuts, self.epochs().clone());
    }

    /// Starts following, once all cores have left the last epoch and removed everything above W
    /// (`at`).
    pub fn begin(&mut self, core: &mut Core, at: Revision, cuts: &[Cut], fx: &mut Effects) {
        let epochs = self.merge.epochs().clone();
        self.merge = Merge::new(at, cuts, epochs);
        self.upto = at;
        for place in 0..core.lanes.len() {
            let state = &core.lanes[place];
            let (lane, cut) = (state.lane(), cuts[usize::from(state.lane().0)]);
            let mut entries = state.group.above(cut.index, usize::MAX).expect("still in memory");
            let applied = state.proposals.committed();
            entries.retain(|entry| entry.index <= applied);
            send_chunk(core, lane, &Arc::new(entries), fx);
        }
    }
}

/// Broadcasts a lane's committed entries to all cores of a follower.
pub fn send_committed(
    core: &mut Core,
    lane_index: usize,
    entries: Vec<CommittedEntry>,
    fx: &mut Effects,
) {
    let (lane, term) = (core.lanes[lane_index].lane(), core.lanes[lane_index].group.term());
    let chunk = Arc::new(entries);
    send_chunk(core, lane, &chunk, fx);
    report_opened(core, lane_index, term, &chunk, fx);
}

fn send_chunk(core: &mut Core, lane: LaneId, chunk: &CommittedEntries, fx: &mut Effects) {
    core.send_to_all(|| Message::Committed { lane, chunk: Arc::clone(chunk) }, fx);
}

/// Notifies the coordinator when a lane led by this member commits the first entry of its term.
fn report_opened(
    core: &mut Core,
    lane_index: usize,
    term: u64,
    entries: &[CommittedEntry],
    fx: &mut Effects,
) {
    let state = &mut core.lanes[lane_index];
    if !state.group.is_leader() || state.opened.term == term {
        return;
    }
    if let Some(first) = entries.iter().find(|entry| entry.term == term) {
        state.opened = Cut { index: first.index, term };
        let message = Message::Opened { lane: state.lane(), term, index: first.index };
        core.send(CoreId(0), message, fx);
    }
}
