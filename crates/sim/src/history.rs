//! The one history of a run: the records that took effect, in order, and the state after each.
//!
//! It is built from the entries that members log, without the engine's merging or voiding. A record
//! is only proposed until some member's watermark covers it. It then joins the history, and if
//! several epochs have proposed a record for that place, the latest epoch's does:
//!
//! ```text
//! epoch 2 logs   5  6     8
//! epoch 3 logs         7  8      the history is 5 and 6 of epoch 2, then 7 and 8 of epoch 3
//! ```

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cored_engine::lane::{Cut, LogRecord};
use cored_store::redo::{self, Configuration, Control, Record, RecordRef, Write};
use cored_store::types::{LaneId, LeaseId, Position, Revision};

use crate::model::{ControlModel, Takeover};
use crate::states::{States, keys_of_lease};
use crate::violation::{Violation, expect_equal};

/// A Raft entry that a member has appended to its log.
pub(super) struct LoggedEntry {
    lane: LaneId,
    term: u64,
    index: u64,
    data: Bytes,
}

impl LoggedEntry {
    pub(super) fn of(lane: LaneId, record: &LogRecord) -> Option<LoggedEntry> {
        let index = record.entry_index()?;
        let [term, ..] = record.fields();
        Some(LoggedEntry { lane, term, index, data: record.body.clone() })
    }

    /// The resume position, if this entry starts an epoch.
    pub(super) fn resume(&self) -> Option<Position> {
        match redo::records_in(&self.data).next()? {
            RecordRef::Other(Record::Control { control: Control::Epoch(epoch), .. }) => {
                Some(epoch.resume)
            }
            _ => None,
        }
    }
}

#[derive(Clone)]
struct Proposal {
    at: Position,
    control: Option<Control>,
    writes: Vec<Write>,
    /// The lease that ends with the writes.
    ends: Option<LeaseId>,
    /// False while parts of a large revision are missing.
    is_complete: bool,
}

/// The control state at a position. Its keys are in [`History::states`].
pub(super) struct Point {
    pub(super) at: Position,
    pub(super) control: Arc<ControlModel>,
    /// The number of no-ops so far. One per lane follows each membership change.
    pub(super) no_ops: usize,
}

/// A logged record that removes a lease, or sets its TTL to 0.
pub(super) struct Revocation {
    pub(super) lease: LeaseId,
    pub(super) at: Position,
    pub(super) epoch: u64,
}

/// The index of each entry with the position of its last record.
type Entries = Vec<(u64, Option<Position>)>;

pub(super) struct History {
    pub(super) takeover: Takeover,
    /// By lane and term.
    entries: BTreeMap<(LaneId, u64), Entries>,
    /// By [`number`] and epoch.
    proposals: BTreeMap<(usize, u64), Proposal>,
    /// The highest resume position of any epoch.
    resumed: Position,
    /// All logged memberships, committed or not. They have no positions.
    memberships: Vec<Configuration>,
    /// Their versions, by term and index in lane 0.
    membership_versions: BTreeMap<(u64, u64), u64>,
    /// By [`number`].
    points: Vec<Point>,
    states: States,
}

/// The number of records up to a position.
fn number(at: Position) -> usize {
    (at.revision.0 - Position::START.revision.0) as usize + at.others as usize
}

impl History {
    /// An empty history, which starts with the control state `first`.
    pub(super) fn new(first: Arc<ControlModel>) -> History {
        History {
            takeover: Takeover::default(),
            entries: BTreeMap::new(),
            proposals: BTreeMap::new(),
            resumed: Position::START,
            memberships: Vec::new(),
            membership_versions: BTreeMap::new(),
            points: vec![Point { at: Position::START, control: first, no_ops: 0 }],
            states: States::default(),
        }
    }

    pub(super) fn states(&self) -> &States {
        &self.states
    }

    pub(super) fn resumed(&self) -> Position {
        self.resumed
    }

    pub(super) fn memberships(&self) -> &[Configuration] {
        &self.memberships
    }

    pub(super) fn latest(&self) -> &Point {
        self.points.last().expect("the start at least")
    }

    /// The points from `at` to the end.
    pub(super) fn since(&self, at: Position) -> Result<&[Point], Violation> {
        match self.points.get(number(at)..) {
            Some(points @ [first, ..]) if first.at == at => Ok(points),
            _ => Err(Violation::new(format!("position {at} is not in the history"))),
        }
    }

    pub(super) fn control_at(&self, at: Position) -> Result<&Arc<ControlModel>, Violation> {
        Ok(&self.since(at)?[0].control)
    }

    /// Whether the write at `revision` is part of the revocation of `lease`: it removes the lease, or
    /// the lease has a TTL of 0 by then, so that no leader renews it (R9).
    pub(super) fn is_ending(&self, lease: LeaseId, revision: Revision) -> bool {
        let write = &self.points[self.points.partition_point(|it| it.at.revision < revision)];
        write.control.leases.get(&lease).is_none_or(|it| it.ttl_s == 0)
    }

    /// The revocations that the history's latest epoch has logged, and that are not in effect yet.
    pub(super) fn revocations(&self) -> Vec<Revocation> {
        let epoch = self.latest().control.epoch.number;
        let mut revocations = Vec::new();
        for (&(_, of), proposal) in self.proposals.range((self.points.len(), 0)..) {
            let leases = match &proposal.control {
                _ if of != epoch => &[],
                Some(Control::Revoke(leases)) => &leases[..],
                Some(Control::Grant { lease, ttl_s: 0 }) => std::slice::from_ref(lease),
                _ => proposal.ends.as_slice(),
            };
            let at = proposal.at;
            revocations.extend(leases.iter().map(|&lease| Revocation { lease, at, epoch }));
        }
        revocations
    }

    /// The keys of the logged writes after position `at`, including uncommitted and void ones.
    pub(super) fn keys_written_after(&self, at: Position) -> impl Iterator<Item = &Bytes> {
        let later = self.proposals.range((number(at) + 1, 0)..);
        later.flat_map(|(_, proposal)| &proposal.writes).map(|write| &write.key)
    }

    /// The latest membership version that the leader of lane 0's entry `cut` had logged by then.
    pub(super) fn membership_version_at(&self, Cut { index, term }: Cut) -> Option<u64> {
        self.membership_versions.range((term, 0)..=(term, index)).next_back().map(|(_, it)| *it)
    }

    /// Records the proposals in an entry that the member with the ID `by` has logged. Fails if a new
    /// epoch would void a part of the history, or if a leader changes the membership against R14.
    pub(super) fn logged(&mut self, by: u64, entry: &LoggedEntry) -> Result<(), Violation> {
        let LoggedEntry { lane, term, index, ref data } = *entry;
        // An entry is first logged by its leader, and in order.
        let known = self.entries.entry((lane, term)).or_default();
        if known.last().is_some_and(|(last, _)| index <= *last) {
            return Ok(());
        }
        known.push((index, redo::records_in(data).filter_map(|record| record.at()).last()));
        for record in redo::records_in(data) {
            let proposal = match record {
                RecordRef::Write { at, ends, writes } => {
                    let is_complete = writes.is_last_part();
                    Proposal { at, control: None, writes: writes.to_vec(), ends, is_complete }
                }
                RecordRef::Other(Record::Control { at, control }) => {
                    let control = Some(control);
                    Proposal { at, control, writes: Vec::new(), ends: None, is_complete: true }
                }
                RecordRef::Other(Record::Members(membership)) => {
                    let wrong = |what| Err(Violation::new(format!("member {by} {what}")));
                    if membership.members.iter().all(|member| member.id != by) {
                        return wrong("removes itself");
                    }
                    if self.membership_version_at(Cut { index, term }) >= Some(membership.version) {
                        return wrong("changes the membership twice concurrently");
                    }
                    self.membership_versions.insert((term, index), membership.version);
                    self.memberships.push(membership);
                    continue;
                }
                RecordRef::Other(Record::Write { .. }) => unreachable!("it has its own variant"),
            };
            self.propose(term, proposal)?;
        }
        Ok(())
    }

    fn propose(&mut self, epoch: u64, mut proposal: Proposal) -> Result<(), Violation> {
        let at = proposal.at;
        let latest = self.latest();
        if epoch >= latest.control.epoch.number && number(at) <= number(latest.at) {
            let text = format!("logs a record at {at}, but {} was exposed", latest.at);
            return Err(Violation::new(format!("epoch {epoch} {text}")));
        }
        if let Some(Control::Epoch(_)) = proposal.control {
            self.resumed = self.resumed.max(at);
        }
        if let Some(parts) = self.proposals.remove(&(number(at), epoch)) {
            if parts.is_complete || parts.at != at {
                return Err(Violation::new(format!("epoch {epoch} logs position {at} twice")));
            }
            proposal.writes.splice(..0, parts.writes);
        }
        self.proposals.insert((number(at), epoch), proposal);
        Ok(())
    }

    /// Extends the history up to a member's watermark.
    pub(super) fn extend_to(&mut self, watermark: Position) -> Result<(), Violation> {
        for next in self.points.len()..=number(watermark) {
            let latest = self.proposals.range((next, 0)..=(next, u64::MAX)).next_back();
            let Some((&(_, epoch), proposal)) = latest.filter(|(_, it)| it.is_complete) else {
                let text = format!("the record after {} is not logged", self.latest().at);
                return Err(Violation::new(format!("a watermark is {watermark}, but {text}")));
            };
            self.apply(epoch, proposal.clone())?;
        }
        self.since(watermark).map(drop)
    }

    fn apply(&mut self, epoch: u64, record: Proposal) -> Result<(), Violation> {
        let before = self.latest().at;
        let mut control = Arc::clone(&self.latest().control);
        let rows = self.states.at(before.revision)?;
        let wrong = |what| Violation::new(format!("the record at {}: {what}", record.at));
        if let Some(change) = &record.control {
            if let Some(takeover) = control.takeover(change, before.revision) {
                self.takeover = takeover;
            }
            Arc::make_mut(&mut control).apply(change, before, rows).map_err(wrong)?;
        } else {
            control.check_writes(&record.writes).map_err(wrong)?;
        }
        if let Some(lease) = record.ends {
            let gone: Vec<&Bytes> = record.writes.iter().map(|write| &write.key).collect();
            let held = keys_of_lease(rows, lease).collect();
            expect_equal("keys deleted with their lease", &gone, &held)?;
            Arc::make_mut(&mut control).revoke(lease).map_err(wrong)?;
        }
        let next =
            if record.control.is_some() { before.next_control() } else { before.next_write() };
        expect_equal("position and epoch", &(record.at, epoch), &(next, control.epoch.number))?;
        if record.control.is_none() {
            self.states.push(record.writes);
        }
        let no_ops = self.latest().no_ops + usize::from(record.control == Some(Control::NoOp));
        self.points.push(Point { at: next, control, no_ops });
        Ok(())
    }

    /// The cuts that every checkpoint at `at` must have: each lane's last entry of that epoch that
    /// has positions, all of them at most `at`, or else the epoch's barrier.
    pub(super) fn cuts(&self, at: Position) -> Result<Vec<Cut>, Violation> {
        let epoch = &self.control_at(at)?.epoch;
        let cut = |(lane, barrier): (LaneId, &u64)| {
            let mut entries = self.entries.get(&(lane, epoch.number)).into_iter().flatten();
            let covered = entries.rfind(|(_, last)| last.is_some_and(|last| last <= at));
            Cut { index: covered.map_or(*barrier, |(index, _)| *index), term: epoch.number }
        };
        Ok((0..).map(LaneId).zip(&epoch.barriers).map(cut).collect())
    }

    /// The history up to `at` of a member whose logs end in epoch `last`. It may end with records
    /// that the rest of the cluster has voided. Fails unless it contains `exposed`.
    pub(super) fn branch(
        &self,
        exposed: Position,
        last: u64,
        at: Position,
    ) -> Result<History, Violation> {
        let mut branch = History::new(Arc::clone(&self.points[0].control));
        branch.proposals = self.proposals.clone();
        branch.proposals.retain(|(_, epoch), _| *epoch <= last);
        branch.extend_to(at)?;
        branch.proposals.clear();
        expect_equal("the exposed state", branch.control_at(exposed)?, self.control_at(exposed)?)?;
        Ok(branch)
    }
}
