//! How a member continues with its own checkpoint and that of another one (R16).
//!
//! Each of the two can be ahead of the other one, and in several ways. The member gets the newer of each part:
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

/// What a member needs of the checkpoint of another one (R16). The default is for a member without a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Needs {
    /// The revision of its own checkpoint.
    pub at: Revision,
    /// Per lane an entry up to which the checkpoint must contain everything. For lane 0 it is at least the last one in its
    /// own checkpoint. For the other lanes it is 0, except for one whose entries the member lacks.
    pub cuts: Vec<u64>,
    /// Whether it asks because it lacks entries. Otherwise it needs keys: it has none, or its own are damaged.
    pub lacks_entries: bool,
}

impl Needs {
    /// Adds that the member lacks entries of `lane` up to `index`.
    pub fn with(mut self, lane: LaneId, index: u64) -> Needs {
        let lane = usize::from(lane.0);
        self.cuts.resize(self.cuts.len().max(lane + 1), 0);
        self.cuts[lane] = self.cuts[lane].max(index);
        self.lacks_entries |= index > 0;
        self
    }
}

impl Manifest {
    /// What a member with this checkpoint needs of that of another one.
    pub fn needs(&self) -> Needs {
        let cuts = self.cuts.iter().take(1).map(|cut| cut.index).collect();
        Needs { at: self.at, cuts, lacks_entries: false }
    }

    /// Whether to send this checkpoint to a member with these needs, rather than to make a newer one first. No newer one
    /// can have a revision above `watermark`.
    pub fn has(&self, needs: &Needs, watermark: Revision) -> bool {
        let mut cuts = self.cuts.iter().map(|cut| cut.index).zip(needs.cuts.iter().copied());
        let has_control = cuts.next().is_none_or(|(has, needed)| has >= needed);
        let has_entries = cuts.all(|(has, needed)| has >= needed);
        let needs_only_cuts =
            self.at <= needs.at && needs.cuts.iter().skip(1).any(|&index| index > 0);
        // The sender may be a new leader that cannot commit, and so cannot reach `needs.at`, until the other member has
        // these entries of lane 0.
        let needs_only_control = needs.lacks_entries && watermark < needs.at;
        has_entries
            && (has_control && (self.at >= needs.at || needs_only_control) || needs_only_cuts)
    }

    /// Returns the checkpoint with which a member continues that has `own` and has received `theirs`, and whether its keys
    /// are those of `theirs`.
    ///
    /// The one with the higher revision has all writes of the other one, so it contains the writes up to the cuts of both.
    /// Lane 0 also has records without a revision: the control state comes from the one with the later cut there.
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

    /// The cuts of a checkpoint are marked before its control state is copied, so that can contain records after the cut, and
    /// the one of `other` can be newer although its cut is not. The leader sends these records again, but a start needs each
    /// [`Part`] at once. The rest, such as leases and alarms, has no version to compare, and is older until then.
    fn control_with_newer_parts_of(&self, other: &Manifest) -> Vec<u8> {
        let mut newer = vec![Part::Epochs, Part::Members, Part::Users, Part::Compaction];
        newer.retain(|part| other.version_of(*part) > self.version_of(*part));
        // The auth revision of another cluster can fall, if that is restored.
        newer.retain(|part| *part != Part::Users || !other.follows());
        let is_newer =
            |record: &RecordRef| Part::of(record).is_some_and(|(it, _)| newer.contains(&it));
        let kept = self.records().filter(|(record, _)| !is_newer(record));
        let taken = other.records().filter(|(record, _)| is_newer(record));
        kept.chain(taken).flat_map(|(_, bytes)| bytes).copied().collect()
    }

    /// Whether the cluster followed another one.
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

/// The parts of a control state in which a member must never go back.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Part {
    /// Without the epoch in which the keys were written, a start could install entries that are void.
    Epochs,
    /// With an older list, the member could count a quorum that is none any more.
    Members,
    /// A member without a leader checks serializable reads with these users (R15).
    Users,
    /// The keys may lack the history before it.
    Compaction,
}

impl Part {
    /// The part that a record belongs to, and a number that is higher in each newer record of this part.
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
