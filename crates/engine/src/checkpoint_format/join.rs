//! Decides whether a checkpoint can serve a member that has fallen behind, and merges the received
//! checkpoint with that member's own (R16).
//!
//! A checkpoint has a revision and, for each lane, a cut: the last log entry that it contains.
//! Either checkpoint can be ahead in any of these, so the member keeps the newer of each part:
//!
//! ```text
//!            revision   cut of lane 0   cut of lane 1   users
//! own            8            7               2         revision 4
//! theirs         5            9               6         revision 3
//! joined         8            9               6         revision 4     keys: own; leases and alarms: theirs
//! ```

use cored_store::redo::{Control, FOLLOWS, Record, RecordRef};
use cored_store::types::{LaneId, Revision};

use super::Manifest;

/// What a member needs from a peer's checkpoint (R16). The default is for a brand-new member.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Needs {
    /// The revision of the requester's own checkpoint.
    pub at: Revision,
    /// For each lane, the index that the checkpoint must cover. For lane 0 it is at least the
    /// requester's own cut. For other lanes it is 0, unless the requester is missing entries there.
    pub cuts: Vec<u64>,
    /// Whether the requester is missing entries. Otherwise it needs keys, because it has none or
    /// its own
    /// are corrupt.
    pub lacks_entries: bool,
}

impl Needs {
    /// Records that the requester is missing entries of `lane` up to `index`.
    pub fn with(mut self, lane: LaneId, index: u64) -> Needs {
        let lane = usize::from(lane.0);
        self.cuts.resize(self.cuts.len().max(lane + 1), 0);
        self.cuts[lane] = self.cuts[lane].max(index);
        self.lacks_entries |= index > 0;
        self
    }
}

impl Manifest {
    /// What a member with this checkpoint needs from a peer's.
    pub fn needs(&self) -> Needs {
        let cuts = self.cuts.iter().take(1).map(|cut| cut.index).collect();
        Needs { at: self.at, cuts, lacks_entries: false }
    }

    /// Whether this checkpoint satisfies `needs` and can be sent. If not, the sender first creates
    /// a newer one, whose revision can be at most `watermark`.
    pub fn has(&self, needs: &Needs, watermark: Revision) -> bool {
        let mut cuts = self.cuts.iter().map(|cut| cut.index).zip(needs.cuts.iter().copied());
        let has_control = cuts.next().is_none_or(|(has, needed)| has >= needed);
        let has_entries = cuts.all(|(has, needed)| has >= needed);
        let needs_only_cuts =
            self.at <= needs.at && needs.cuts.iter().skip(1).any(|&index| index > 0);
        // Do not insist on revision `needs.at` if the sender has not reached it. The sender may be
        // a new leader that cannot commit anything until the requester has its entries of lane 0.
        let needs_only_control = needs.lacks_entries && watermark < needs.at;
        has_entries
            && (has_control && (self.at >= needs.at || needs_only_control) || needs_only_cuts)
    }

    /// Joins `own` with the received `theirs`. Also returns whether the keys come from `theirs`.
    ///
    /// The checkpoint with the higher revision contains all writes of the other, so it covers the
    /// cuts of both. Lane 0 also has records without a revision, so the control state comes from
    /// the one with the later lane 0 cut.
    pub fn join(own: Option<&Manifest>, theirs: Manifest) -> (Manifest, bool) {
        let Some(own) = own else { return (theirs, true) };
        let is_theirs = (theirs.at, theirs.cuts[0].index) >= (own.at, own.cuts[0].index);
        let (mut joined, other) = if is_theirs { (theirs, own) } else { (own.clone(), &theirs) };
        joined.control = match other.cuts[0].index > joined.cuts[0].index {
            true => other.control_with_newer_parts_of(&joined),
            false => joined.control_with_newer_parts_of(other),
        };
        for (cut, other) in joined.cuts.iter_mut().zip(&other.cuts) {
            if other.index > cut.index {
                *cut = *other;
            }
        }
        (joined, is_theirs)
    }

    /// Returns this checkpoint's control records, with each `Part` taken from `other` if `other`
    /// has a newer version of it.
    ///
    /// A control state can include records after its cut, so `other`'s can be newer although its
    /// cut is earlier. The leader resends those records, but recovery needs each `Part` before
    /// that. Leases and alarms have no version to compare, and stay stale until they are resent.
    fn control_with_newer_parts_of(&self, other: &Manifest) -> Vec<u8> {
        let mut newer = vec![Part::Epochs, Part::Members, Part::Users, Part::Compaction];
        newer.retain(|part| other.version_of(*part) > self.version_of(*part));
        // A standby's auth revision can decrease if its source is restored from a backup.
        newer.retain(|part| *part != Part::Users || !other.follows());
        let is_newer =
            |record: &RecordRef| Part::of(record).is_some_and(|(it, _)| newer.contains(&it));
        let kept = self.records().filter(|(record, _)| !is_newer(record));
        let taken = other.records().filter(|(record, _)| is_newer(record));
        kept.chain(taken).flat_map(|(_, bytes)| bytes).copied().collect()
    }

    /// Whether the cluster was a standby at this checkpoint.
    fn follows(&self) -> bool {
        self.records().any(|(record, _)| match record {
            RecordRef::Other(Record::Control { control, .. }) => {
                matches!(control, Control::Alarm { alarm: FOLLOWS, on: true, .. })
            }
            _ => false,
        })
    }

    /// `None` if the control state has no record of this part.
    fn version_of(&self, part: Part) -> Option<i128> {
        let parts = self.records().filter_map(|(record, _)| Part::of(&record));
        parts.filter(|(it, _)| *it == part).map(|(_, version)| version).max()
    }
}

/// The parts of the control state that must never regress on a member.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// Without the epoch in which the keys were written, recovery could apply void entries.
    Epochs,
    /// With an older membership, the member could rely on a quorum that is no longer one.
    Members,
    /// A member without a leader checks serializable reads with these users (R15).
    Users,
    /// The last compaction. The stored keys may no longer have any history before it.
    Compaction,
}

impl Part {
    /// The part that a record belongs to, and a version that increases with each record of that
    /// part.
    fn of(record: &RecordRef) -> Option<(Part, i128)> {
        let RecordRef::Other(record) = record else { return None };
        match record {
            Record::Epoch { epoch, .. } => Some((Part::Epochs, (*epoch).into())),
            Record::Members(list) => Some((Part::Members, list.version.into())),
            Record::Control { control: Control::Auth(auth), .. } => {
                Some((Part::Users, auth.version()))
            }
            Record::Control { control: Control::Compact(at), .. } => {
                Some((Part::Compaction, at.0.into()))
            }
            _ => None,
        }
    }
}
