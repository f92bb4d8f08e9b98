//! A cross-shard operation's claims (requests to latch keys in a shard) and logged records (R9).
//!
//! ```text
//! where                                   step
//! in each shard, in ascending key order   latch the keys, and read what the operation needs
//! in one lane                             take a revision, and log one record
//! in each shard                           apply the record, and release the latches
//! ```
//!
//! The core whose lane logs the record directs these steps, so the revision is taken in the same
//! turn that appends the record (R3).
//!
//! A revision's writes are divided into chunks. A large revision has several, and is logged as
//! one record, a part, per chunk (R12). The shards apply one part per turn. They start only when
//! all parts and all earlier records are committed, so they never wait for a quorum halfway. A
//! checkpoint can therefore safely wait for them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cored_store::redo::{Chunk, Chunks, Part, Write};
use cored_store::types::{LaneId, Position};

use crate::engine::core::{Core, WaitAction};
use crate::engine::message::operations::{Message, RecordToApply, Want};
use crate::engine::turn::Effects;
use crate::route::latch::ClaimKind;
use crate::route::{Claim, ClaimId};

/// A claim on the shard of `lane`, and what to read once it is granted.
#[derive(Clone)]
pub struct ClaimStep {
    pub lane: LaneId,
    pub claim: Claim,
    pub want: Want,
}

impl ClaimStep {
    /// One step for each shard that owns keys.
    pub fn for_all(core: &Core, claim: &Claim, want: &Want) -> VecDeque<ClaimStep> {
        let step = |lane| ClaimStep { lane, claim: claim.clone(), want: want.clone() };
        core.control.map.lanes().into_iter().map(step).collect()
    }
}

/// The progress of one cross-shard operation.
pub struct Claims {
    pub op: ClaimId,
    /// Lanes in whose shards the operation holds or has requested latches.
    lanes: BTreeSet<LaneId>,
    /// Set once the operation's records are logged.
    logged: Option<LoggedRecords>,
}

/// An operation's records that are logged but not yet applied in all shards.
struct LoggedRecords {
    lane: LaneId,
    /// The positions of the first and last record. All positions that the lane took between them
    /// belong to this operation too.
    first: Position,
    last: Position,
    /// The number of shards that have yet to apply what was last sent to them.
    pending_shards: usize,
    /// For a large revision, the records not yet sent to the shards.
    unapplied: Option<VecDeque<LoggedChunk>>,
}

/// The writes of one logged record: a whole revision, or one part of a large one.
struct LoggedChunk {
    at: Position,
    part: Option<Part>,
    chunk: Arc<Chunk>,
}

impl LoggedChunk {
    fn decode(self) -> RecordToApply {
        let LoggedChunk { at, part, chunk } = self;
        let subs = part.map_or(0, |part| part.first_sub)..;
        RecordToApply { at, writes: subs.zip(chunk.writes().to_vec()).collect(), part }
    }
}

impl Claims {
    pub fn new(core: &mut Core) -> Claims {
        let op = ClaimId { core: core.id, number: core.new_operation() };
        Claims { op, lanes: BTreeSet::new(), logged: None }
    }

    /// The lowest lane in whose shard the operation holds latches.
    pub fn lowest_lane(&self) -> LaneId {
        *self.lanes.first().expect("at least one shard")
    }

    /// Issues a claim that waits until it is granted. All earlier claims must have their replies.
    pub fn claim(&mut self, core: &mut Core, step: ClaimStep, fx: &mut Effects) {
        let kind = if self.lanes.is_empty() { ClaimKind::First } else { ClaimKind::Later };
        self.issue(core, step, kind, fx);
    }

    /// Like [`Claims::claim`], but the shard replies immediately if the claim is blocked.
    pub fn try_claim(&mut self, core: &mut Core, step: ClaimStep, fx: &mut Effects) {
        self.issue(core, step, ClaimKind::Try, fx);
    }

    fn issue(&mut self, core: &mut Core, step: ClaimStep, kind: ClaimKind, fx: &mut Effects) {
        let ClaimStep { lane, claim, want } = step;
        self.lanes.insert(lane);
        let message = Message::Claim { op: self.op, lane, claim, kind, want };
        core.send(core.core_of(lane), message, fx);
    }

    /// Logs `revisions` in `lane`, which has just taken their positions in ascending order, and
    /// sends them to the shards to apply. If any revision is large (logged in parts), nothing is
    /// sent yet, and the caller must call [`Claims::proceed`] every turn.
    pub fn log(
        &mut self,
        core: &mut Core,
        lane: LaneId,
        revisions: Vec<(Position, Chunks)>,
        fx: &mut Effects,
    ) {
        let state = core.lane(lane);
        let mut unapplied = VecDeque::new();
        for (at, writes) in revisions {
            for (part, chunk) in writes.into_parts() {
                let chunk = Arc::new(chunk);
                if let Some(part) = part {
                    state.proposals.add_part(&state.group, at, part, Arc::clone(&chunk));
                } else {
                    chunk.begin_record(state.proposals.batch(), at, None);
                    state.proposals.batch().extend_from_slice(chunk.bytes());
                    state.add_write(at, false);
                }
                unapplied.push_back(LoggedChunk { at, part, chunk });
            }
        }
        if unapplied.iter().all(|logged| logged.part.is_none()) {
            let records = unapplied.into_iter().map(LoggedChunk::decode).collect();
            return self.apply(core, lane, records, fx);
        }
        let first = unapplied[0].at;
        let last = unapplied[unapplied.len() - 1].at;
        // Run a turn once all earlier records are committed, so that `proceed` can start applying.
        core.waiting.push(first.before_write(), WaitAction::Turn);
        core.want_turn();
        self.logged = Some(LoggedRecords {
            lane,
            first,
            last,
            pending_shards: 0,
            unapplied: Some(unapplied),
        });
    }

    /// Sends the next part of a large revision once the shards have applied the previous one.
    /// Returns true when all parts are applied; the caller must then finish the operation.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) -> bool {
        let Some(logged) = &mut self.logged else { return false };
        let LoggedRecords { lane, first, last, pending_shards, .. } = *logged;
        let Some(unapplied) = &mut logged.unapplied else { return false };
        if pending_shards > 0 {
            return false;
        }
        if core.position() < first.before_write() || !core.lane(lane).proposals.is_committed(last) {
            return false;
        }
        let Some(next) = unapplied.pop_front() else {
            // Mark the revision as applied one turn after the shards have applied its last part.
            // The revision is already committed, so marking it in the same turn would let the
            // watermark pass it before the shards' notifications to the watchers are sent (R11).
            core.lane(lane).proposals.applied(first, last);
            return true;
        };
        core.order
            .large_revision()
            .note_applying(last.revision, core.now_ms() + core.limits.applying_ms);
        self.send(core, vec![next.decode()], fx);
        false
    }

    /// Starts applying records that the caller has already logged in lane `logged_by`.
    pub fn apply(
        &mut self,
        core: &mut Core,
        logged_by: LaneId,
        records: Vec<RecordToApply>,
        fx: &mut Effects,
    ) {
        let first = records.first().expect("at least one record").at;
        let last = records[records.len() - 1].at;
        self.logged = Some(LoggedRecords {
            lane: logged_by,
            first,
            last,
            pending_shards: 0,
            unapplied: None,
        });
        self.send(core, records, fx);
    }

    /// Sends records to the shards whose keys they change. The last part of a large revision goes
    /// to every shard that owns keys, so that each can notify its watchers of the revision.
    fn send(&mut self, core: &mut Core, records: Vec<RecordToApply>, fx: &mut Effects) {
        let mut per_lane: BTreeMap<LaneId, Vec<RecordToApply>> = BTreeMap::new();
        for RecordToApply { at, writes, part } in records {
            // Each shard's share of this record's writes.
            let mut by_lane: BTreeMap<LaneId, Vec<(u32, Write)>> = BTreeMap::new();
            if part.is_some_and(|part| part.is_last) {
                by_lane.extend(core.control.map.lanes().into_iter().map(|lane| (lane, Vec::new())));
            }
            for (sub, write) in writes {
                let lane = core.control.map.lane_of(&write.key);
                by_lane.entry(lane).or_default().push((sub, write));
            }
            for (lane, writes) in by_lane {
                per_lane.entry(lane).or_default().push(RecordToApply { at, writes, part });
            }
        }
        self.logged.as_mut().expect("records are logged first").pending_shards = per_lane.len();
        for (lane, records) in per_lane {
            core.send(core.core_of(lane), Message::Apply { op: self.op, lane, records }, fx);
        }
    }

    /// Counts a shard that has applied the records. Returns true when all have; the caller must
    /// then finish the operation. For a large revision, [`Claims::proceed`] reports completion
    /// instead.
    pub fn applied(&mut self, core: &mut Core) -> bool {
        let logged = self.logged.as_mut().expect("records are logged before they are applied");
        debug_assert!(logged.pending_shards > 0, "a shard applied records that were never sent");
        logged.pending_shards -= 1;
        if logged.pending_shards > 0 {
            return false;
        }
        if logged.unapplied.is_some() {
            core.want_turn();
            return false;
        }
        core.lane(logged.lane).proposals.applied(logged.first, logged.last);
        true
    }

    /// Finishes the operation by releasing all its latches.
    pub fn release(self, core: &mut Core, fx: &mut Effects) {
        for lane in self.lanes {
            core.send(core.core_of(lane), Message::Release { op: self.op, lane }, fx);
        }
    }
}
