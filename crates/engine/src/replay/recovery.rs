//! Recovers a member's state from its checkpoint and logs. The member starts at the checkpoint's
//! position, and then applies its entries as a follower does (R15).
//!
//! A checkpoint records the highest term of its member's lanes, and every lane starts in at least
//! that term (R16). The term of the lane's cut would not be enough. Suppose that the cut is an entry
//! of term 5, which only the leader of term 7 has committed. A deposed leader of term 6 can have
//! another entry at that index. A member that has copied the checkpoint must reject that leader,
//! instead of acknowledging its entry or exiting as corrupt.

use cored_store::probe::probe_if;
use cored_store::redo::{Configuration, Control, DecodeError, Reader, Record, RecordRef};
use cored_store::standby::StandbyChange;
use cored_store::types::{LaneId, Position};

use super::{Merge, OutOfOrder};
use crate::checkpoint_format::Manifest;
use crate::control_state::ControlState;
use crate::lane::{CommittedEntry, CorruptLane, Cut, RecoveredLane};

/// Why the logs are unusable, although they passed all checksums.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A lane's Raft entries contradict each other.
    #[error("lane {lane}: {source}")]
    Lane { lane: u16, source: CorruptLane },
    /// An entry is not a valid batch of redo records.
    #[error("lane {lane}, entry {index}: {source}")]
    Entry { lane: u16, index: u64, source: DecodeError },
    /// The positions that a lane logged in one term do not ascend.
    #[error("lane {lane}, entry {index}: position {at} is not above those before it")]
    Order { lane: u16, index: u64, at: Position },
    /// The recorded epochs contradict each other or the checkpoint.
    #[error(transparent)]
    Epoch(#[from] OutOfOrder),
    /// A later epoch continued from position `served`, but the gap-free history here ends earlier,
    /// at `held`. Clients may have seen the missing records.
    #[error("positions up to {served} were served, checkpoint and logs hold those up to {held}")]
    Lost { served: Position, held: Position },
}

impl RecoverError {
    /// Whether the logs contain something that only a newer release can have written.
    pub fn is_newer(&self) -> bool {
        matches!(
            self,
            RecoverError::Lane { source: CorruptLane::Kind(_), .. }
                | RecoverError::Entry { source: DecodeError::Newer { .. }, .. }
        )
    }
}

/// Everything in a checkpoint except the keys. The default is an empty store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckpointState {
    /// The position whose state the checkpoint holds.
    pub at: Position,
    /// Each lane's cut at that position, indexed by lane. If a lane is beyond the end of this list,
    /// the checkpoint contains none of its entries.
    pub lanes: Vec<Cut>,
    /// The cuts were committed in this term or an earlier one. It is 0 if that is not known.
    pub term: u64,
    pub control: ControlState,
    /// The membership when the checkpoint was made. A membership has no position, so it may have
    /// been committed after `at`.
    pub members: Option<Configuration>,
}

impl Default for CheckpointState {
    fn default() -> CheckpointState {
        let control = ControlState::default();
        CheckpointState { at: Position::START, lanes: Vec::new(), term: 0, control, members: None }
    }
}

impl CheckpointState {
    /// Decodes a manifest's control state. Fails if this release cannot read it.
    pub fn of(manifest: &Manifest) -> Result<CheckpointState, DecodeError> {
        let mut checkpoint = CheckpointState {
            at: manifest.position(),
            lanes: manifest.cuts.clone(),
            term: manifest.term.unwrap_or(0),
            ..CheckpointState::default()
        };
        let mut records = Reader::new(&manifest.control);
        while let Some(record) = records.record()? {
            match record {
                RecordRef::Other(Record::Members(members)) => checkpoint.members = Some(members),
                RecordRef::Other(Record::Control { control, .. }) => {
                    checkpoint.control.change(&control)
                }
                // A manifest has no writes.
                _ => {}
            }
        }
        Ok(checkpoint)
    }

    pub fn cut(&self, lane: LaneId) -> Cut {
        self.lanes.get(usize::from(lane.0)).copied().unwrap_or_default()
    }
}

/// What clients may have seen from this member before the restart, according to its logs. The
/// member must never serve an older state than that, even without a leader (R15).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CommittedState {
    /// The end of the gap-free history among the entries that are known to be committed, and to be
    /// visible to every later linearizable read.
    pub proven: Position,
    /// The end of the gap-free history among all entries, committed or not, as (epoch, position). A
    /// member exposes only what is durable in its own logs, so clients have seen no more than this.
    pub exposed: (u64, Position),
    /// Whether a serializable read gives the same result at `proven` and at `exposed`.
    pub is_all_proven: bool,
    /// Whether users and roles are the same at `proven` and at `exposed`.
    pub is_auth_proven: bool,
}

/// The initial state of every core.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct InitialState {
    /// The checkpoint's position, and the control state and cuts there.
    pub at: Position,
    pub control: ControlState,
    pub cuts: Vec<Cut>,
    /// The latest membership known to be committed, if one was ever logged. It must take effect
    /// before the member votes.
    pub members: Option<Configuration>,
    pub committed: CommittedState,
}

/// The state recovered from the checkpoint and logs.
#[derive(Debug)]
pub struct Recovery {
    pub start: InitialState,
    pub lanes: Vec<RecoveredLane>,
    /// The memberships in lane 0, committed or not, and in the checkpoint.
    pub(super) memberships: Vec<Configuration>,
    /// The merge of all entries, at the end of their gap-free history.
    held: Merge,
}

impl Recovery {
    /// Combines the checkpoint and the lanes. All log records must already have been added to
    /// `lanes`.
    ///
    /// Fails if the records contradict each other or the checkpoint, which indicates a bug, a newer
    /// format, or mismatched files.
    pub fn new(
        mut lanes: Vec<RecoveredLane>,
        checkpoint: &CheckpointState,
    ) -> Result<Recovery, RecoverError> {
        let mut members = checkpoint.members.clone();
        let mut memberships = Vec::new();
        for (lane, recovered) in (0..).zip(&mut lanes) {
            recovered.finish().map_err(|source| RecoverError::Lane { lane, source })?;
            // A copied checkpoint has entries that a later term than their own may have committed.
            // A leader of a term in between can lack them, so this member must reject it (R16).
            recovered.adopt_term(checkpoint.term);
            for (index, logged) in validate(lane, recovered)? {
                if index <= recovered.committed()
                    && members.as_ref().is_none_or(|latest| latest.version < logged.version)
                {
                    members = Some(logged.clone());
                }
                memberships.push(logged);
            }
        }
        memberships.extend(checkpoint.members.clone());
        let CheckpointState { at, control, .. } = checkpoint.clone();
        let cuts: Vec<_> = lanes.iter().map(RecoveredLane::cut).collect();

        // First merge the entries that are known to be committed, as far as a follower may without
        // a frontier (R8): up to the member's earlier watermark, or the latest epoch record. The
        // leader may not have applied the later ones yet. Then merge the remaining entries, and
        // check whether any of them changes what clients can see.
        let mut held = Merge::new(at, control.epoch.clone(), &cuts);
        push_upto(&mut held, &lanes, RecoveredLane::committed)?;
        let epoch_start = held.last_epoch().resume.next_control();
        let watermarks = lanes.iter().filter_map(RecoveredLane::watermark);
        held.step(watermarks.fold(epoch_start, Position::max), |_, _| true);
        let proven = held.at();
        let mut is_all_proven = true;
        let mut is_auth_proven = true;
        push_upto(&mut held, &lanes, RecoveredLane::last_index)?;
        held.step(Position::MAX, |record, _| {
            is_all_proven &= !is_visible(&record);
            is_auth_proven &= !changes_auth(&record);
            true
        });
        probe_if("recovery cannot prove what clients may have seen", !is_all_proven);
        let exposed = (held.epoch().number, held.at());
        let committed = CommittedState { proven, exposed, is_all_proven, is_auth_proven };

        // An epoch's number is lane 0's term, and the other lanes must be won in the same term
        // (R5). Raise lane 0's term, so that its next term exceeds every lane's term and every
        // earlier epoch's number.
        let term = lanes.iter().map(RecoveredLane::term).fold(held.last_epoch().number, u64::max);
        lanes[0].raise_term(term);
        let start = InitialState { at, control, cuts, members, committed };
        Ok(Recovery { start, lanes, memberships, held })
    }

    /// For a single-member cluster, checks that no record is missing. Always succeeds if any
    /// membership in the checkpoint or the logs has other members, since those can supply what is
    /// missing.
    ///
    /// # Errors
    /// [`RecoverError::Lost`] if a record is missing, or [`RecoverError::Lane`] if the checkpoint
    /// and a log disagree at the cut.
    pub fn check_complete(self) -> Result<Recovery, RecoverError> {
        if self.memberships.iter().any(|membership| membership.members.len() > 1) {
            return Ok(self);
        }
        for (lane, recovered) in (0..).zip(&self.lanes) {
            recovered.check_cut().map_err(|source| RecoverError::Lane { lane, source })?;
        }
        let last = self.held.last_epoch();
        if last != self.held.epoch() {
            return Err(RecoverError::Lost { served: last.resume, held: self.held.at() });
        }
        Ok(self)
    }
}

/// Checks that a lane's entries can be decoded and that their positions ascend within each term.
/// Returns its memberships, each with its entry's index.
fn validate(
    lane: u16,
    recovered: &RecoveredLane,
) -> Result<Vec<(u64, Configuration)>, RecoverError> {
    let mut memberships = Vec::new();
    let mut latest = (0, Position::default());
    for (index, term, data) in recovered.entries() {
        let mut reader = Reader::new(data);
        let malformed = |source| RecoverError::Entry { lane, index, source };
        while let Some(record) = reader.record().map_err(malformed)? {
            if let RecordRef::Other(Record::Members(members)) = record {
                memberships.push((index, members));
                continue;
            }
            let at = record.at().expect("only a membership has no position");
            if (term, at) <= latest {
                return Err(RecoverError::Order { lane, index, at });
            }
            match record {
                // All parts of a large revision have the same position.
                RecordRef::Write { writes, .. } if !writes.is_last_part() => {}
                _ => latest = (term, at),
            }
        }
    }
    Ok(memberships)
}

/// Adds the entries that `merge` has not received yet, up to the `last_index` of each lane.
fn push_upto(
    merge: &mut Merge,
    lanes: &[RecoveredLane],
    last_index: fn(&RecoveredLane) -> u64,
) -> Result<(), OutOfOrder> {
    for (lane, recovered) in (0..).map(LaneId).zip(lanes) {
        let mut entries = Vec::new();
        for (index, term, data) in recovered.entries() {
            if index > merge.received(lane) && index <= last_index(recovered) {
                entries.push(CommittedEntry { index, term, data: data.clone() });
            }
        }
        merge.push(lane, &entries)?;
    }
    Ok(())
}

fn changes_auth(record: &RecordRef<'_>) -> bool {
    matches!(record, RecordRef::Other(Record::Control { control: Control::Auth(_), .. }))
}

/// Whether a record changes anything that a member serves without a leader, such as the result of a
/// serializable read.
fn is_visible(record: &RecordRef<'_>) -> bool {
    match record {
        RecordRef::Write { writes, .. } => writes.is_last_part(),
        RecordRef::Other(Record::Control { control: Control::Standby(change), .. }) => {
            *change == StandbyChange::Promote
        }
        RecordRef::Other(Record::Control { control, .. }) => {
            matches!(control, Control::Auth(_) | Control::Compact(_) | Control::Alarm { .. })
        }
        RecordRef::Other(_) => false,
    }
}
