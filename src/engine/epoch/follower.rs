//! Follows a leader: installs the committed records of all lanes in the order of their revisions,
//! as far as the leader's frontier allows (R8). A member also does this before it begins an epoch
//! itself.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Message;
use crate::engine::reads::PartRead;
use crate::engine::{Core, Effects, EpochRole, Frontier, LaneState};
use crate::keys::{CoreId, LaneId, Revision};
use crate::lane::{Committed, Contradiction, Cut};
use crate::order::{Epochs, OutOfOrder};
use crate::redo::{Record, part_in};
use crate::replay::{CommittedEntries, Item, Merge, Proven, epochs_in};

/// Bytes of records that one turn installs, about. This takes some milliseconds.
const INSTALL_BYTES: usize = if cfg!(any(test, feature = "sim")) { 64 } else { 1 << 20 };

/// A member that has waited so long for entries of its leader should not be elected.
const LAGS_MS: u64 = 1000;

/// The state of a core that follows, and the recorded epochs.
pub struct Follower {
    /// Committed records that are not installed yet. Also the recorded epochs.
    merge: Merge,
    /// The oldest frontier that this core has not reached, and the newest one. With only the newest
    /// one, a busy leader could always be ahead, and nothing would be installed.
    frontiers: VecDeque<Frontier>,
    /// When this core has begun to wait for the entries up to the oldest one.
    waits_since_ms: Option<u64>,
    /// Records up to this revision may be installed.
    upto: Revision,
    /// Records up to this revision were installed when this turn began.
    installed: Revision,
    /// This member serves clients when its W has reached this revision. It is that of the first frontier that has
    /// everything that this member may have shown before its start.
    opens_at: Option<Revision>,
    /// What the logs prove to be committed.
    proven: Proven,
    /// The revision up to which they prove that. Known when this core has received these entries.
    proven_at: Option<Revision>,
    /// Control records that take effect when W reaches their stamps.
    controls: VecDeque<Record>,
    /// Committed entries that have arrived between two epochs.
    early: Vec<(LaneId, CommittedEntries)>,
    /// Reads of shards that have arrived between two epochs.
    reads: Vec<(CoreId, PartRead)>,
    /// Cores that wait for the cuts of this core's lanes. Between two epochs these are unknown.
    marks: Vec<CoreId>,
    /// When this core last received or applied a part of a large revision.
    last_part_ms: u64,
}

impl Follower {
    /// Begins with what a start has recovered.
    pub fn new(merge: Merge, proven: Proven) -> Follower {
        Follower {
            merge,
            frontiers: VecDeque::new(),
            waits_since_ms: None,
            upto: Revision::ZERO,
            installed: Revision::ZERO,
            opens_at: None,
            proven,
            proven_at: None,
            controls: VecDeque::new(),
            early: Vec::new(),
            reads: Vec::new(),
            marks: Vec::new(),
            last_part_ms: 0,
        }
    }

    /// The records that wait.
    pub fn merge(&self) -> &Merge {
        &self.merge
    }

    /// When a large revision last made progress on this core; 0 if never. Requests that wait behind it do not time out.
    pub fn last_part_ms(&self) -> u64 {
        self.last_part_ms
    }

    /// All recorded epochs.
    pub fn epochs(&self) -> &Epochs {
        self.merge.epochs()
    }

    /// No record that this core has installed or skipped is above this revision.
    pub fn reached(&self) -> Revision {
        self.upto.max(self.merge.at())
    }

    /// Notes how far records are installed when a turn begins. Their events are in the queues of
    /// all cores that watch them, so W may reach this revision (R11).
    pub fn begin_turn(&mut self) {
        self.installed = self.merge.at();
    }

    /// Receives entries that a lane of this member has committed.
    pub fn receive(
        &mut self,
        core: &mut Core,
        lane: LaneId,
        piece: CommittedEntries,
        fx: &mut Effects,
    ) {
        let is_after_gap = piece.first().is_some_and(|it| it.index > self.merge.newest(lane) + 1);
        match core.role() {
            // The other core has sent them before it began to serve the last epoch, later than this one. It sends all
            // entries again when it follows.
            EpochRole::Following if is_after_gap => {}
            EpochRole::Following => {
                if lane == LaneId(0) {
                    let learned = epochs_in(&piece).try_for_each(|epoch| self.merge.learn(epoch));
                    if let Err(OutOfOrder { epoch, last }) = learned {
                        fx.contradiction = Some(Contradiction::Epoch { epoch, last });
                    }
                }
                if piece.iter().any(|entry| part_in(&entry.data).is_some()) {
                    self.last_part_ms = core.now_ms();
                }
                self.merge.push(lane, piece);
                core.want_turn();
            }
            // This core installed them before the epoch began.
            EpochRole::Leading(_) => {}
            EpochRole::Leaving(_) => self.early.push((lane, piece)),
        }
    }

    /// Receives a frontier from a leader, or from this member itself, if it is about to begin an
    /// epoch.
    pub fn receive_frontier(&mut self, core: &mut Core, next: Frontier) {
        // A late one of an earlier leader must not replace the newest one, which may not be sent again. Before the last
        // start, clients may have seen more than the earlier leader knows.
        let newest = self.frontiers.back().map_or(self.proven.epoch, |newest| newest.epoch);
        if next.epoch < newest {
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

    /// Installs the next records that the frontiers allow. Returns whether it did; then control
    /// records may take effect.
    pub fn install_committed(&mut self, core: &mut Core, fx: &mut Effects) -> bool {
        if !core.follows() || core.lanes.iter().any(LaneState::is_waiting_for_keys) {
            return false;
        }
        if self.proven_at.is_none() && self.has_received(&self.proven.commits) {
            // Every later epoch begins at this revision or above it, so none of these records can become void (R12).
            self.upto = self.upto.max(self.merge.proven());
            self.proven_at = Some(self.upto);
        }
        while let Some(frontier @ Frontier { at, commits, .. }) = self.frontiers.front() {
            // Before this member serves clients, it also needs the control records at its own revision.
            let needs_entries = *at > self.merge.at() || self.opens_at.is_none();
            if needs_entries && !self.has_received(commits) {
                break;
            }
            self.upto = self.upto.max(*at);
            if self.has_all_shown(frontier) {
                self.opens_at.get_or_insert(*at);
            }
            self.frontiers.pop_front();
            self.waits_since_ms = None;
        }
        if !self.frontiers.is_empty() {
            self.waits_since_ms.get_or_insert(core.now_ms());
        }
        let (before, upto) = (self.merge.at(), self.upto.max(self.merge.at()));
        let done = self.install_upto(core, upto, INSTALL_BYTES);
        match self.merge.missing() {
            Some(Revision(revision)) => {
                fx.contradiction = Some(Contradiction::Missing { revision })
            }
            None => core.want_turn_if(!done || upto > before),
        }
        true
    }

    /// Whether a frontier has everything that clients may have seen here before the last start. Even a new one can
    /// have less: it names only entries that are on the leader's own disk, and this member applies control records as soon as
    /// they are committed. A later epoch has all that was committed in earlier ones.
    fn has_all_shown(&self, Frontier { epoch, at, commits, .. }: &Frontier) -> bool {
        let logged = &self.proven;
        let has_logged = *at >= logged.revision && commits[0] >= logged.control_index;
        self.proven_at.is_some_and(|proven| proven <= *at) && (*epoch > logged.epoch || has_logged)
    }

    /// Whether this member lacks entries that the leader has committed some time ago, in any lane.
    pub fn lags(&self, core: &Core) -> bool {
        let since_ms = self.waits_since_ms.filter(|_| core.follows());
        since_ms.is_some_and(|since_ms| core.now_ms() >= since_ms + LAGS_MS)
    }

    /// Whether this core has received the entries of all lanes up to these.
    fn has_received(&self, commits: &[u64]) -> bool {
        let mut lanes = (0..).map(LaneId).zip(commits);
        lanes.all(|(lane, index)| self.merge.newest(lane) >= *index)
    }

    /// Installs everything up to `at`, in one step. All of it must have been received.
    pub fn install_rest(&mut self, core: &mut Core, at: Revision) {
        let done = self.install_upto(core, at, usize::MAX);
        debug_assert!(done, "there is no limit");
    }

    fn install_upto(&mut self, core: &mut Core, upto: Revision, bytes_max: usize) -> bool {
        let Follower { merge, controls, last_part_ms, .. } = self;
        merge.step(upto, bytes_max, |item| match item {
            Item::Writes(at, ended, writes) => {
                let Core { id, core_count, lanes, control, outgoing, .. } = core;
                for (sub, (key, change)) in writes.numbered() {
                    let lane = control.map.lane_of(key).0;
                    if lane % *core_count == id.0 {
                        let shard = &mut lanes[usize::from(lane / *core_count)].shard;
                        match writes.part {
                            None => shard.install_seen((at, sub), key, change, outgoing),
                            Some(_) => shard.apply_large((at, sub), key, change),
                        }
                    }
                }
                if let Some(part) = writes.part {
                    if part.is_last {
                        lanes.iter_mut().for_each(|state| state.shard.end_large(at, outgoing));
                    }
                    *last_part_ms = core.now_ms();
                    core.order.note_applying(at, core.now_ms());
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

    /// Raises W to what all cores have installed, and returns it.
    pub fn publish(&self, core: &Core) -> Revision {
        core.order.install(core.id, self.installed)
    }

    /// Whether everything that the logs prove to be committed is installed when W is `watermark`.
    pub fn has_proven(&self, watermark: Revision) -> bool {
        self.proven_at.is_some_and(|at| at <= watermark)
    }

    /// Whether clients cannot have seen more than [`Follower::has_proven`] before the last start.
    pub fn is_all_proven(&self) -> bool {
        self.proven.is_all
    }

    /// Whether clients can be served when W is `watermark`.
    pub fn can_serve(&self, watermark: Revision) -> bool {
        self.opens_at.is_some_and(|at| at <= watermark)
    }

    /// This member leads from now on, and everything up to `cut` is installed. `epochs` are all
    /// recorded epochs.
    pub fn end(&mut self, core: &Core, cut: Revision, epochs: Epochs) {
        let cuts = vec![Cut::default(); usize::from(core.lane_count)];
        self.proven_at.get_or_insert(cut);
        self.opens_at.get_or_insert(cut);
        self.waits_since_ms = None;
        self.merge = Merge::new(cut, &cuts, epochs);
    }

    /// Keeps a read of a shard until this core follows again.
    pub fn read_later(&mut self, from: CoreId, part: PartRead) {
        self.reads.push((from, part));
    }

    /// Reports the cuts of this core's lanes when this core follows again.
    pub fn mark_later(&mut self, from: CoreId) {
        self.marks.push(from);
    }

    /// Begins to follow: all cores have left the last epoch and removed everything above W, which
    /// is `at`.
    pub fn begin(&mut self, core: &mut Core, at: Revision, cuts: &[Cut], fx: &mut Effects) {
        let epochs = self.merge.epochs().clone();
        self.merge = Merge::new(at, cuts, epochs);
        self.upto = at;
        core.follow();
        for place in 0..core.lanes.len() {
            let state = &core.lanes[place];
            let (lane, cut) = (state.lane(), cuts[usize::from(state.lane().0)]);
            let mut entries = state.group.above(cut.index, usize::MAX).expect("still in memory");
            let applied = state.proposals.committed();
            entries.retain(|entry| entry.index <= applied);
            send_piece(core, lane, &Arc::new(entries), fx);
        }
        for (lane, piece) in std::mem::take(&mut self.early) {
            self.receive(core, lane, piece, fx);
        }
    }

    /// Returns the reads, and the requests for cuts, that waited until this core follows.
    pub fn take_waiting(&mut self) -> (Vec<(CoreId, PartRead)>, Vec<CoreId>) {
        (std::mem::take(&mut self.reads), std::mem::take(&mut self.marks))
    }
}

/// Sends entries that a lane of this core has committed to all cores, if the member follows.
pub fn send_committed(
    core: &mut Core,
    lane_index: usize,
    entries: Vec<Committed>,
    fx: &mut Effects,
) {
    let (lane, term) = (core.lanes[lane_index].lane(), core.lanes[lane_index].group.term());
    if core.follows() {
        let piece = Arc::new(entries);
        send_piece(core, lane, &piece, fx);
        report_opened(core, lane_index, term, &piece, fx);
    } else {
        report_opened(core, lane_index, term, &entries, fx);
    }
}

fn send_piece(core: &mut Core, lane: LaneId, piece: &CommittedEntries, fx: &mut Effects) {
    core.send_to_all(|| Message::Committed { lane, piece: Arc::clone(piece) }, fx);
}

/// Tells core 0 when a lane that this member leads has committed the first entry of its term.
fn report_opened(
    core: &mut Core,
    lane_index: usize,
    term: u64,
    entries: &[Committed],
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
