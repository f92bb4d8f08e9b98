//! Recovers the state of a member from its checkpoint and its logs.
//!
//! ```text
//! LaneReader   reads the entries of one lane, in any thread
//! Draft        the store of a shard, built from these entries
//! join         puts all lanes together: finds contradictions, epochs, and the revision to begin with
//! ```
//!
//! In a member without others, all entries of the logs are committed. So they are installed in drafts while they
//! are read, and the member begins with all of them. In a cluster, or if drafts are not possible (which is known only
//! after all logs were read), the member begins with the checkpoint, and installs entries when they are committed.

use std::sync::Arc;

use bytes::Bytes;

use super::draft::Draft;
use super::lane::{LaneRead, LaneReader};
use super::proven::Proven;
use super::{Merge, epochs_in};
use crate::checkpoint::Manifest;
use crate::control::ControlState;
use crate::keys::{LaneId, Revision};
use crate::lane::{Committed, Cut, Damaged, Recovered, Stored};
use crate::mvcc::base::Base;
use crate::order::{EpochRecord, Epochs, OutOfOrder};
use crate::redo::{Configuration, Control, Malformed, Reader, Record, Seen};

/// Why the logs cannot be used, though every frame passed its checksum.
#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    /// A lane's Raft entries contradict each other.
    #[error("lane {lane}: {source}")]
    Lane {
        /// Which lane.
        lane: u16,
        /// What is wrong.
        source: Damaged,
    },
    /// An entry is no batch of redo records.
    #[error("lane {lane}, entry {index}: {source}")]
    Entry {
        /// Which lane.
        lane: u16,
        /// Which entry.
        index: u64,
        /// What is wrong.
        source: Malformed,
    },
    /// The revisions of a lane do not ascend.
    #[error("lane {lane}, entry {index}: revision {revision} is not above those before it", revision = revision.0)]
    Order {
        /// Which lane.
        lane: u16,
        /// Which entry.
        index: u64,
        /// The revision that is too low.
        revision: Revision,
    },
    /// The recorded epochs contradict each other or the checkpoint.
    #[error(transparent)]
    Epoch(#[from] OutOfOrder),
    /// Revisions below the beginning of an epoch are missing. Clients may have seen them.
    #[error(
        "revisions up to {served} were served, checkpoint and logs hold those up to {held}",
        served = served.0, held = held.0
    )]
    Lost {
        /// The revision with which the newest epoch began.
        served: Revision,
        /// The highest revision such that no lower one is missing.
        held: Revision,
    },
}

impl RecoverError {
    /// Whether the logs have something that only a newer release can have written.
    #[must_use]
    pub fn is_newer(&self) -> bool {
        matches!(
            self,
            RecoverError::Lane { source: Damaged::Kind(_), .. }
                | RecoverError::Entry { source: Malformed::Newer { .. }, .. }
        )
    }
}

/// Everything in a checkpoint except the keys. The default is an empty store.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckpointState {
    /// R: the checkpoint contains every revision up to this one.
    pub at: Revision,
    /// Per lane the last entry such that the checkpoint contains all records up to it. A lane that is not
    /// listed has none.
    pub lanes: Vec<Cut>,
    /// The newest epoch, and all epochs that void entries above `lanes`.
    pub epochs: Epochs,
    /// The control state. It may already include some records above the cut of lane 0. They are applied again
    /// in their order, which leads to the same state, because control records set values (R13). Those with
    /// older users are skipped.
    pub control: ControlState,
    /// The members of the cluster, if the checkpoint contains them.
    pub members: Option<Configuration>,
}

impl Default for CheckpointState {
    fn default() -> CheckpointState {
        let (epochs, control) = (Epochs::default(), ControlState::default());
        CheckpointState { at: Revision::FIRST, lanes: Vec::new(), epochs, control, members: None }
    }
}

impl CheckpointState {
    /// Everything in a checkpoint except the keys, from its manifest.
    ///
    /// # Errors
    /// [`Malformed`] if this release does not write such a control state.
    pub fn of(manifest: &Manifest) -> Result<CheckpointState, Malformed> {
        let (at, lanes) = (manifest.at, manifest.cuts.clone());
        let mut checkpoint = CheckpointState { at, lanes, ..CheckpointState::default() };
        let mut records = Reader::new(&manifest.control);
        while let Some(record) = records.record()? {
            match record {
                Seen::Other(Record::Epoch { epoch, cut, barriers }) => {
                    // The epochs are stored in order, so none is refused.
                    let _ = checkpoint.epochs.push(EpochRecord { epoch, cut, barriers });
                }
                Seen::Other(Record::Members(members)) => checkpoint.members = Some(members),
                Seen::Other(record) => checkpoint.control.apply(&record),
                // A manifest has no such records.
                Seen::Write { .. } | Seen::Revoke { .. } => {}
            }
        }
        Ok(checkpoint)
    }
}

/// The state with which all cores begin.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Start {
    /// Everything up to this revision is installed: in the checkpoint, or in the drafts.
    pub at: Revision,
    /// The control state there.
    pub control: ControlState,
    /// The recorded epochs.
    pub epochs: Epochs,
    /// Per lane the last entry such that all records up to it are installed.
    pub cuts: Vec<Cut>,
    /// Whether the logs have records that are void, or will be void in the next epoch. After a recorded epoch has
    /// voided them, a start must read the logs twice.
    pub has_void: bool,
    /// The newest configuration that is known to be committed, if one was ever logged.
    pub members: Option<Configuration>,
    /// What the logs prove to be committed.
    pub proven: Proven,
}

/// The state that was recovered from checkpoint and logs.
#[derive(Debug, Default)]
pub struct Recovery {
    /// The state for all cores.
    pub start: Start,
    /// The state of each lane, for the core that owns it.
    pub lanes: Vec<LanePast>,
    /// Size of the entries above the checkpoint.
    pub bytes: u64,
    /// The revision with which the newest epoch began.
    pub served: Revision,
    /// The highest revision such that no lower one is missing.
    pub held: Revision,
    /// Whether the cluster had other members at any time that the logs and the checkpoint know of.
    pub has_others: bool,
    /// Set if the revisions of a lane do not ascend. With other members this is no damage: they have the record of an
    /// epoch that voids some of them, and it has not arrived here yet.
    pub disorder: Option<RecoverError>,
}

impl Recovery {
    /// The records that a start must make durable first: see [`Recovered::take_reset`].
    pub fn take_resets(&mut self) -> Vec<(LaneId, Stored)> {
        let lanes = (0..).map(LaneId).zip(&mut self.lanes);
        lanes.filter_map(|(lane, past)| Some((lane, past.group.take_reset()?))).collect()
    }

    /// Merges the entries of all lanes, without the epochs after `epoch`.
    #[must_use]
    pub fn merge(&self, epoch: u64) -> Merge {
        let Start { at, cuts, epochs, .. } = &self.start;
        let mut merge = Merge::new(*at, cuts, epochs.clone());
        for (lane, past) in (0..).map(LaneId).zip(&self.lanes) {
            let entries = past.entries(epoch);
            let learned = epochs_in(&entries).try_for_each(|epoch| merge.learn(epoch));
            learned.expect("checked when the logs were joined");
            merge.push(lane, entries.into());
        }
        merge
    }

    /// Checks that nothing is missing, unless there are other members that could have it.
    ///
    /// # Errors
    /// [`RecoverError::Lost`] if revisions below the beginning of the newest epoch are missing,
    /// [`RecoverError::Lane`] if checkpoint and log have different entries at the cut, [`Recovery::disorder`].
    pub fn whole(mut self) -> Result<Recovery, RecoverError> {
        if self.has_others {
            return Ok(self);
        }
        for (lane, past) in (0..).zip(&mut self.lanes) {
            if let Some(source) = past.group.take_conflict() {
                return Err(RecoverError::Lane { lane, source });
            }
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
pub struct LanePast {
    /// The state of its Raft group.
    pub group: Recovered,
    /// The store of its shard, if it was built while the logs were read.
    pub draft: Option<Box<Draft>>,
}

impl LanePast {
    /// The entries up to this term.
    pub(super) fn entries(&self, term_max: u64) -> Vec<Committed> {
        let entries = self.group.entries().take_while(|(_, term, _)| *term <= term_max);
        entries.map(|(index, term, data)| Committed { index, term, data: data.clone() }).collect()
    }
}

/// Recovers the state from the records of all logs: per lane, in any order, kind and bytes as they were
/// appended. Records that `checkpoint` contains are ignored.
///
/// # Errors
/// [`RecoverError`] if the records contradict each other or the checkpoint: because of a bug, a newer
/// format, or files that do not belong together.
pub fn recover(
    records: Vec<Vec<(u8, Bytes)>>,
    checkpoint: &CheckpointState,
) -> Result<Recovery, RecoverError> {
    let lanes = (0..).map(LaneId).zip(records);
    let read = lanes.map(|(lane, records)| {
        let mut reader = LaneReader::new(lane, checkpoint);
        for (kind, bytes) in records {
            reader.record(kind, bytes);
        }
        reader.finish()
    });
    join(read.collect::<Result<_, _>>()?, checkpoint)
}

/// As [`recover`], with drafts of the shards, for a member without others whose checkpoint is `base`. `None` if
/// drafts are not possible.
///
/// # Errors
/// As [`recover`].
pub fn recover_drafted(
    records: Vec<Vec<(u8, Bytes)>>,
    checkpoint: &CheckpointState,
    base: Option<&Arc<Base>>,
) -> Result<Option<Recovery>, RecoverError> {
    let lanes = (0..).map(LaneId).zip(records);
    let read = lanes.map(|(lane, records)| {
        let mut reader = LaneReader::drafting(lane, checkpoint);
        let mut draft = Draft::new(base);
        for (kind, bytes) in records {
            reader.record(kind, bytes).into_iter().for_each(|writes| draft.install(writes));
        }
        reader.rest().into_iter().for_each(|writes| draft.install(writes));
        Ok((reader.finish()?, draft))
    });
    join_drafts(read.collect::<Result<_, RecoverError>>()?, checkpoint)
}

/// The second half of [`recover`]: puts together what was read of each lane.
///
/// # Errors
/// As [`recover`].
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
    let served = epochs.last().map_or(held, |last| last.cut);
    let has_others = has_others(&lanes, checkpoint);
    let mut control = checkpoint.control.clone();
    // The range map concerns only this member (R10), so the newest one can be used even if it is not committed.
    let maps = lanes.iter().flat_map(|lane| &lane.control);
    let maps = maps.filter(|(_, record)| is_map(record));
    maps.for_each(|(_, record)| control.apply(record));
    let mut cuts = checkpoint.lanes.clone();
    cuts.resize(lanes.len(), Cut::default());
    let bytes = lanes.iter().map(|lane| lane.bytes).sum();
    let groups = raised(lanes, &epochs);
    let proven = Proven::of(&groups, &epochs);
    // Epochs in the logs count only when they are committed.
    let (at, epochs) = (checkpoint.at, checkpoint.epochs.clone());
    let start = Start { at, control, epochs, cuts, has_void: has_void || above, members, proven };
    let lanes = groups.into_iter().map(|group| LanePast { group, draft: None }).collect();
    Ok(Recovery { start, lanes, bytes, served, held, has_others, disorder })
}

/// The second half of [`recover_drafted`]: puts together what was read of each lane, and the drafts, which have
/// installed all writes.
///
/// # Errors
/// As [`recover`].
pub fn join_drafts(
    lanes: Vec<(LaneRead, Draft)>,
    checkpoint: &CheckpointState,
) -> Result<Option<Recovery>, RecoverError> {
    let (mut lanes, mut drafts): (Vec<_>, Vec<_>) = lanes.into_iter().unzip();
    // The keys of a shard can be in the draft of any lane, so all drafts are needed.
    if !lanes.iter().all(LaneRead::is_drafted) || has_others(&lanes, checkpoint) {
        return Ok(None);
    }
    let epochs = epochs(&lanes, checkpoint)?;
    if has_void(&lanes, &epochs) {
        return Ok(None);
    }
    let (held, has_void) = held(&mut lanes, &epochs, checkpoint)?;
    // In a member without others, all entries are committed.
    let members = members(&lanes, checkpoint, true);
    let (at, served) = (held, epochs.last().map_or(held, |last| last.cut));
    let mut control = checkpoint.control.clone();
    for (_, record) in &lanes[0].control {
        // The stamp does not show whether the checkpoint contains the record, since several records can have the
        // same stamp. So all of them are applied, some for the second time.
        if is_map(record) || record.at().is_none_or(|stamp| stamp <= at) {
            control.apply(record);
        }
    }
    Draft::settle(&mut drafts, at, &control.map);
    let bytes = lanes.iter().map(|lane| lane.bytes).sum();
    let groups = raised(lanes, &epochs);
    let cuts = groups.iter().map(Recovered::cut).collect();
    let proven = Proven::of(&groups, &epochs);
    let lanes = groups.into_iter().zip(drafts);
    let lanes = lanes.map(|(group, draft)| LanePast { group, draft: Some(Box::new(draft)) });
    let lanes = lanes.collect();
    let start = Start { at, control, epochs, cuts, has_void, members, proven };
    let (has_others, disorder) = (false, None);
    Recovery { start, lanes, bytes, served, held, has_others, disorder }.whole().map(Some)
}

/// Whether there is any configuration with more than one member, committed or not.
fn has_others(lanes: &[LaneRead], checkpoint: &CheckpointState) -> bool {
    let logged = lanes.first().into_iter().flat_map(|lane| &lane.members);
    let logged = logged.map(|(_, configuration)| configuration);
    logged.chain(&checkpoint.members).any(|configuration| configuration.members.len() > 1)
}

fn is_map(record: &Record) -> bool {
    matches!(record, Record::Control { control: Control::Map { .. }, .. })
}

/// The epochs that are recorded in checkpoint and logs.
fn epochs(lanes: &[LaneRead], checkpoint: &CheckpointState) -> Result<Epochs, RecoverError> {
    // Sorted, because the log can have epochs that are older than the newest one of the checkpoint.
    let found = lanes.iter().flat_map(|lane| &lane.epochs).chain(checkpoint.epochs.iter());
    let mut found: Vec<&EpochRecord> = found.collect();
    found.sort_by_key(|record| record.epoch);
    let mut epochs = Epochs::default();
    found.into_iter().try_for_each(|epoch| epochs.push(epoch.clone()))?;
    Ok(epochs)
}

/// The newest configuration that this member knows to be committed. It must count before the member votes (R12).
fn members(
    lanes: &[LaneRead],
    checkpoint: &CheckpointState,
    is_alone: bool,
) -> Option<Configuration> {
    let LaneRead { members, recovered, .. } = lanes.first()?;
    let commit = if is_alone { u64::MAX } else { recovered.commit_index() };
    let logged = members.iter().filter(|(index, _)| *index <= commit);
    let logged = logged.map(|(_, configuration)| configuration);
    logged.chain(&checkpoint.members).max_by_key(|configuration| configuration.version).cloned()
}

fn has_void(lanes: &[LaneRead], epochs: &Epochs) -> bool {
    !(0..).map(LaneId).zip(lanes).all(|(lane, read)| read.is_kept(lane, epochs))
}

/// The highest revision such that checkpoint and lanes have all revisions up to it, and whether there are higher ones.
fn held(
    lanes: &mut [LaneRead],
    epochs: &Epochs,
    checkpoint: &CheckpointState,
) -> Result<(Revision, bool), RecoverError> {
    let newest = lanes.iter().map(LaneRead::newest).max().unwrap_or(Revision::ZERO);
    let numbered = (0..).map(LaneId).zip(lanes);
    let runs = numbered.map(|(lane, read)| read.kept_runs(lane, epochs));
    let held = crate::order::epoch::cut(checkpoint.at, &runs.collect::<Result<Vec<_>, _>>()?);
    Ok((held, newest > held))
}

/// The groups of all lanes. Lane 0 gets the highest term of all lanes and epochs: the number of the next epoch is its
/// next term, which must be higher than all of these.
fn raised(lanes: Vec<LaneRead>, epochs: &Epochs) -> Vec<Recovered> {
    let mut groups: Vec<_> = lanes.into_iter().map(|lane| lane.recovered).collect();
    let term = groups.iter().map(Recovered::term).chain(epochs.last().map(|last| last.epoch)).max();
    if let Some(first) = groups.first_mut() {
        first.raise_term(term.unwrap_or(0));
    }
    groups
}
