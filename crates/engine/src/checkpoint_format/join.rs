//! Chooses between a member's own checkpoint and one that it copies (R16).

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

    /// The later of `own` and the received `theirs`, which contains the other. Also returns whether
    /// that is `theirs`.
    pub fn join(own: Option<&Manifest>, theirs: Manifest) -> (Manifest, bool) {
        match own {
            Some(own) if own.position() > theirs.position() => (own.clone(), false),
            _ => (theirs, true),
        }
    }
}
