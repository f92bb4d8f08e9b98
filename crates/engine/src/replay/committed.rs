//! What a member's logs prove to be committed. After a restart, a member must not expose less than
//! it did before, even without a leader (R15).

use bytes::Bytes;
use cored_store::redo::{Control, Reader, Record, RecordRef};
use cored_store::types::Revision;

use crate::lane::RecoveredLane;
use crate::order::Epochs;

/// The committed state that recovery can establish without a leader.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CommittedState {
    /// For each lane, the last entry known to be committed.
    pub commits: Vec<u64>,
    /// Whether the entries after `commits` contain nothing that a serializable read could observe.
    /// If false, clients may have seen more than recovery can prove to be committed.
    pub is_all: bool,
    /// The latest recorded epoch, committed or not. This member may have followed its leader, so it
    /// must not follow an earlier one.
    pub epoch: u64,
    /// The highest revision that `epoch` logged, committed or not. Clients may have seen it.
    pub revision: Revision,
    /// The index of the last entry of `epoch` in lane 0, committed or not. Its control records may
    /// have taken effect.
    pub control_index: u64,
}

impl CommittedState {
    pub(super) fn of(lanes: &[RecoveredLane], epochs: &Epochs) -> CommittedState {
        // An epoch's revisions are proven only if its epoch record is committed. It is not enough
        // that the entries holding them are committed.
        let Some(first) = lanes.first() else { return CommittedState::default() };
        let late = first.entries().filter(|(index, ..)| *index > first.committed());
        let late: Vec<u64> = late.filter_map(|(_, _, data)| epoch_in(data)).collect();
        let epochs_proven = epochs.iter().map(|it| it.epoch).filter(|epoch| !late.contains(epoch));
        let latest = epochs_proven.max().unwrap_or(0);
        let is_all_proven = |lane: &RecoveredLane| {
            let committed = lane.committed();
            let mut rest =
                lane.entries().filter(|(index, term, _)| *index > committed || *term > latest);
            !rest.any(|(_, _, data)| has_visible(data))
        };
        let epoch = epochs.last().map_or(0, |last| last.epoch);
        let revisions = lanes.iter().filter_map(|lane| {
            latest_first(lane, epoch).find_map(|(_, data)| last_revision_in(data))
        });
        CommittedState {
            commits: lanes.iter().map(RecoveredLane::committed).collect(),
            is_all: lanes.iter().all(is_all_proven),
            epoch,
            revision: revisions.max().unwrap_or_default(),
            control_index: latest_first(first, epoch).next().map_or(0, |(index, _)| index),
        }
    }
}

/// The index and data of one term's entries, in reverse order.
fn latest_first(lane: &RecoveredLane, term: u64) -> impl Iterator<Item = (u64, &Bytes)> {
    let entries = lane.entries().rev().skip_while(move |(_, it, _)| *it > term);
    entries.take_while(move |(_, it, _)| *it == term).map(|(index, _, data)| (index, data))
}

fn records_in(data: &[u8]) -> impl Iterator<Item = RecordRef<'_>> {
    let mut reader = Reader::new(data);
    // Entries were validated when they were read.
    std::iter::from_fn(move || reader.record().expect("a batch of redo records"))
}

/// The revision of the last writes in an entry.
fn last_revision_in(data: &[u8]) -> Option<Revision> {
    let revisions = records_in(data).filter_map(|seen| match seen {
        RecordRef::Write { revision, writes } if writes.is_last_part() => Some(revision),
        RecordRef::Revoke { at, writes, .. } if !writes.is_empty() => Some(at),
        _ => None,
    });
    revisions.last()
}

/// The epoch that an entry records, if any.
fn epoch_in(data: &[u8]) -> Option<u64> {
    match Reader::new(data).record() {
        Ok(Some(RecordRef::Other(Record::Epoch { epoch, .. }))) => Some(epoch),
        _ => None,
    }
}

/// Whether an entry has a record whose effect clients can see without a leader.
fn has_visible(data: &[u8]) -> bool {
    records_in(data).any(|seen| match seen {
        RecordRef::Write { writes, .. } => writes.is_last_part(),
        RecordRef::Revoke { writes, .. } => !writes.is_empty(),
        RecordRef::Other(Record::Control { control, .. }) => {
            matches!(control, Control::Auth(_) | Control::Compact(_) | Control::Alarm { .. })
        }
        RecordRef::Other(_) => false,
    })
}
