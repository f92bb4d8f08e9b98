//! Recovers a member's state from its checkpoint and logs.
//!
//! ```text
//! LaneReader   reads the entries of one lane, in any thread
//! Draft        the store of a shard, built from these entries
//! join         combines the lanes: finds inconsistencies, epochs and the starting revision
//! ```
//!
//! In a single-member cluster, all logged entries are committed, so they are applied to drafts as
//! they are read. With other members, or if drafting turns out to be impossible after all logs have
//! been read, the member starts from the checkpoint and applies entries as they become committed.

use cored_store::redo::{Configuration, Control, DecodeError, Reader, Record, RecordRef};
use cored_store::types::{LaneId, Revision};

use super::committed::CommittedState;
use super::draft::Draft;
use super::lane::LaneRead;
use super::{Merge, epochs_in};
use crate::checkpoint_format::Manifest;
use crate::control_state::ControlState;
use crate::lane::{CommittedEntry, CorruptLane, Cut, RecoveredLane};
use crate::order::{EpochRecord, Epochs, OutOfOrder};

/// Why the logs are unusable, although every frame passed its checksum.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A lane's Raft entries contradict each other.
    #[error("lane {lane}: {source}")]
    Lane { lane: u16, source: CorruptLane },
    /// An entry is not a valid batch of redo records.
    #[error("lane {lane}, entry {index}: {source}")]
    Entry { lane: u16, index: u64, source: DecodeError },
    /// The revisions of a lane do not ascend.
    #[error("lane {lane}, entry {index}: revision {revision} is not above those before it", revision = revision.0)]
    Order { lane: u16, index: u64, revision: Revision },
    /// The recorded epochs contradict each other or the checkpoint.
    #[error(transparent)]
    Epoch(#[from] OutOfOrder),
    /// Revisions up to an epoch's resume revision are missing, and clients may have seen them.
    #[error(
        "revisions up to {served} were served, checkpoint and logs hold those up to {held}",
        served = served.0, held = held.0
    )]
    Lost {
        /// The latest epoch's resume revision.
        served: Revision,
        /// The highest revision up to which none is missing.
        held: Revision,
    },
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
    /// R: the checkpoint contains every revision up to this one.
    pub at: Revision,
    /// For each lane, the last entry up to which the checkpoint contains every record. It contains
    /// nothing of unlisted lanes.
    pub lanes: Vec<Cut>,
    /// The latest epoch, plus any epochs that void entries after `lanes`.
    pub epochs: Epochs,
    /// May already reflect some records after lane 0's cut. Replaying those in order yields the
    /// same state, because control records only set values (R13) and stale auth records are
    /// skipped.
    pub control: ControlState,
    pub members: Option<Configuration>,
}

impl Default for CheckpointState {
    fn default() -> CheckpointState {
        let (epochs, control) = (Epochs::default(), ControlState::default());
        CheckpointState { at: Revision::FIRST, lanes: Vec::new(), epochs, control, members: None }
    }
}

impl CheckpointState {
    /// Decodes a manifest's control state. Fails if this release cannot read it.
    pub fn of(manifest: &Manifest) -> Result<CheckpointState, DecodeError> {
        let (at, lanes) = (manifest.at, manifest.cuts.clone());
        let mut checkpoint = CheckpointState { at, lanes, ..CheckpointState::default() };
        let mut records = Reader::new(&manifest.control);
        while let Some(record) = records.record()? {
            match record {
                RecordRef::Other(Record::Epoch { epoch, resume_revision, barriers }) => {
                    // Epochs are stored in order, so this cannot fail.
                    let _ =
                        checkpoint.epochs.push(EpochRecord { epoch, resume_revision, barriers });
                }
                RecordRef::Other(Record::Members(members)) => checkpoint.members = Some(members),
                RecordRef::Other(record) => checkpoint.control.apply(&record),
                // A manifest has no such records.
                RecordRef::Write { .. } | RecordRef::Revoke { .. } => {}
            }
        }
        Ok(checkpoint)
    }
}

/// The initial state of every core.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct InitialState {
    /// Everything up to this revision is in the checkpoint or the drafts.
    pub at: Revision,
    /// The control state at `at`.
    pub control: ControlState,
    pub epochs: Epochs,
    /// For each lane, the last entry up to which all records are applied.
    pub cuts: Vec<Cut>,
    /// Whether the logs contain records that are void, or that the next epoch will void. Records
    /// voided by a recorded epoch rule out drafts, so recovery must then read the logs twice.
    pub has_void: bool,
    /// The latest membership known to be committed, if one was ever logged.
    pub members: Option<Configuration>,
    pub proven: CommittedState,
}

/// The state recovered from the checkpoint and logs.
#[derive(Debug, Default)]
pub struct Recovery {
    pub start: InitialState,
    pub lanes: Vec<LaneRecovery>,
    /// Total size of the entries after the checkpoint.
    pub bytes: u64,
    /// The latest epoch's resume revision.
    pub served: Revision,
    /// The highest revision up to which none is missing.
    pub held: Revision,
    /// Whether the logs or the checkpoint show that the cluster ever had other members.
    pub has_others: bool,
    /// Set if a lane's revisions do not ascend. With other members this is not corruption: an epoch
    /// voided some of them, and its record has not arrived here yet.
    pub disorder: Option<RecoverError>,
}

impl Recovery {
    /// Merges the entries of all lanes, ignoring epochs after `epoch`.
    pub fn merge(&self, epoch: u64) -> Merge {
        let InitialState { at, cuts, epochs, .. } = &self.start;
        let mut merge = Merge::new(*at, cuts, epochs.clone());
        for (lane, past) in (0..).map(LaneId).zip(&self.lanes) {
            let entries = past.entries(epoch);
            let learned = epochs_in(&entries).try_for_each(|epoch| merge.add_epoch(epoch));
            learned.expect("checked when the logs were joined");
            merge.push(lane, entries.into());
        }
        merge
    }

    /// For a single-member cluster, checks that no revision is missing. Always succeeds if there
    /// are other members, since they can supply what is missing.
    ///
    /// # Errors
    /// [`RecoverError::Lost`] if revisions up to the latest epoch's resume revision are missing,
    /// [`RecoverError::Lane`] if the checkpoint and a log disagree at the cut, or
    /// [`Recovery::disorder`].
    pub fn check_complete(mut self) -> Result<Recovery, RecoverError> {
        if self.has_others {
            return Ok(self);
        }
        for (lane, past) in (0..).zip(&self.lanes) {
            past.group.check_cut().map_err(|source| RecoverError::Lane { lane, source })?;
        }
        if let Some(disorder) = self.disorder.take() {
            return Err(disorder);
        }
        let Recovery { served, held, .. } = self;
        if served > held { Err(RecoverError::Lost { served, held }) } else { Ok(self) }
    }
}

/// The recovered state of one lane.
#[derive(Debug, Default)]
pub struct LaneRecovery {
    pub group: RecoveredLane,
    /// Its shard's store, if one was built while reading the logs.
    pub draft: Option<Box<Draft>>,
}

impl LaneRecovery {
    pub(super) fn entries(&self, term_max: u64) -> Vec<CommittedEntry> {
        let entries = self.group.entries().take_while(|(_, term, _)| *term <= term_max);
        entries
            .map(|(index, term, data)| CommittedEntry { index, term, data: data.clone() })
            .collect()
    }
}

/// Combines the lanes.
///
/// Fails if their records contradict each other or the checkpoint, which indicates a bug, a newer
/// format, or mismatched files.
pub fn join(
    mut lanes: Vec<LaneRead>,
    checkpoint: &CheckpointState,
) -> Result<Recovery, RecoverError> {
    let epochs = epochs(&lanes, checkpoint)?;
    let has_void = has_void(&lanes, &epochs);
    let (held, above, disorder) = match held(&mut lanes, &epochs, checkpoint) {
        Ok((held, above)) => (held, above, None),
        Err(disorder) => (checkpoint.at, true, Some(disorder)),
    };
    let members = members(&lanes, checkpoint, false);
    let served = epochs.last().map_or(held, |last| last.resume_revision);
    let has_others = has_others(&lanes, checkpoint);
    let mut control = checkpoint.control.clone();
    // The range map is local to this member (R10), so the latest one is usable even if uncommitted.
    let maps = lanes.iter().flat_map(|lane| &lane.control);
    let maps = maps.filter(|(_, record)| is_map(record));
    maps.for_each(|(_, record)| control.apply(record));
    let mut cuts = checkpoint.lanes.clone();
    cuts.resize(lanes.len(), Cut::default());
    let bytes = lanes.iter().map(|lane| lane.bytes).sum();
    let groups = with_raised_term(lanes, &epochs);
    let proven = CommittedState::of(&groups, &epochs);
    // Logged epochs take effect only once they are committed.
    let (at, epochs) = (checkpoint.at, checkpoint.epochs.clone());
    let start =
        InitialState { at, control, epochs, cuts, has_void: has_void || above, members, proven };
    let lanes = groups.into_iter().map(|group| LaneRecovery { group, draft: None }).collect();
    Ok(Recovery { start, lanes, bytes, served, held, has_others, disorder })
}

/// Combines the lanes and their completed drafts, for a single-member cluster. Returns `None` if
/// drafting is impossible.
pub fn join_drafts(
    lanes: Vec<(LaneRead, Draft)>,
    checkpoint: &CheckpointState,
) -> Result<Option<Recovery>, RecoverError> {
    let (mut lanes, mut drafts): (Vec<_>, Vec<_>) = lanes.into_iter().unzip();
    // A shard's keys can be in any lane's draft, so all drafts are needed.
    if !lanes.iter().all(LaneRead::is_drafted) || has_others(&lanes, checkpoint) {
        return Ok(None);
    }
    let epochs = epochs(&lanes, checkpoint)?;
    if has_void(&lanes, &epochs) {
        return Ok(None);
    }
    let (held, has_void) = held(&mut lanes, &epochs, checkpoint)?;
    // In a single-member cluster, all entries are committed.
    let members = members(&lanes, checkpoint, true);
    let (at, served) = (held, epochs.last().map_or(held, |last| last.resume_revision));
    let mut control = checkpoint.control.clone();
    for (_, record) in &lanes[0].control {
        // Records can share a stamp, so the stamp does not tell whether the checkpoint contains
        // one. Apply them all, some for the second time.
        if is_map(record) || record.at().is_none_or(|stamp| stamp <= at) {
            control.apply(record);
        }
    }
    Draft::settle(&mut drafts, at, &control.map);
    let bytes = lanes.iter().map(|lane| lane.bytes).sum();
    let groups = with_raised_term(lanes, &epochs);
    let cuts = groups.iter().map(RecoveredLane::cut).collect();
    let proven = CommittedState::of(&groups, &epochs);
    let lanes = groups.into_iter().zip(drafts);
    let lanes = lanes.map(|(group, draft)| LaneRecovery { group, draft: Some(Box::new(draft)) });
    let lanes = lanes.collect();
    let start = InitialState { at, control, epochs, cuts, has_void, members, proven };
    let (has_others, disorder) = (false, None);
    Recovery { start, lanes, bytes, served, held, has_others, disorder }.check_complete().map(Some)
}

/// Whether any membership, committed or not, has more than one member.
fn has_others(lanes: &[LaneRead], checkpoint: &CheckpointState) -> bool {
    let logged = lanes.first().into_iter().flat_map(|lane| &lane.members);
    let logged = logged.map(|(_, configuration)| configuration);
    logged.chain(&checkpoint.members).any(|configuration| configuration.members.len() > 1)
}

fn is_map(record: &Record) -> bool {
    matches!(record, Record::Control { control: Control::Map { .. }, .. })
}

fn epochs(lanes: &[LaneRead], checkpoint: &CheckpointState) -> Result<Epochs, RecoverError> {
    // Sort, because the log can contain epochs older than the checkpoint's latest.
    let found = lanes.iter().flat_map(|lane| &lane.epochs).chain(checkpoint.epochs.iter());
    let mut found: Vec<&EpochRecord> = found.collect();
    found.sort_by_key(|record| record.epoch);
    let mut epochs = Epochs::default();
    found.into_iter().try_for_each(|epoch| epochs.push(epoch.clone()))?;
    Ok(epochs)
}

/// The latest membership known to be committed. It must take effect before the member votes (R15).
fn members(
    lanes: &[LaneRead],
    checkpoint: &CheckpointState,
    is_alone: bool,
) -> Option<Configuration> {
    let LaneRead { members, recovered, .. } = lanes.first()?;
    let commit = if is_alone { u64::MAX } else { recovered.committed() };
    let logged = members.iter().filter(|(index, _)| *index <= commit);
    let logged = logged.map(|(_, configuration)| configuration);
    logged.chain(&checkpoint.members).max_by_key(|configuration| configuration.version).cloned()
}

fn has_void(lanes: &[LaneRead], epochs: &Epochs) -> bool {
    !(0..).map(LaneId).zip(lanes).all(|(lane, read)| read.has_no_void(lane, epochs))
}

/// Returns the highest revision up to which none is missing, and whether there are higher ones.
fn held(
    lanes: &mut [LaneRead],
    epochs: &Epochs,
    checkpoint: &CheckpointState,
) -> Result<(Revision, bool), RecoverError> {
    let latest = lanes.iter().map(LaneRead::latest).max().unwrap_or(Revision::ZERO);
    let numbered = (0..).map(LaneId).zip(lanes);
    let runs = numbered.map(|(lane, read)| read.kept_runs(lane, epochs));
    let held =
        crate::order::epoch::resume_revision(checkpoint.at, &runs.collect::<Result<Vec<_>, _>>()?);
    Ok((held, latest > held))
}

/// Returns each lane's Raft state, with lane 0's term raised to the highest term of any lane or
/// epoch. The next epoch takes its number from lane 0's next term, which must exceed all of these.
fn with_raised_term(lanes: Vec<LaneRead>, epochs: &Epochs) -> Vec<RecoveredLane> {
    let mut groups: Vec<_> = lanes.into_iter().map(|lane| lane.recovered).collect();
    let term =
        groups.iter().map(RecoveredLane::term).chain(epochs.last().map(|last| last.epoch)).max();
    if let Some(first) = groups.first_mut() {
        first.raise_term(term.unwrap_or(0));
    }
    groups
}
