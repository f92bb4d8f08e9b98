//! Measures the garbage that a compaction leaves in a block, a few versions at a time.
//!
//! A version becomes garbage at its own revision or at that of its successor. The block's revision
//! index therefore leads to all versions that a higher collection bound makes garbage, and the cost
//! is in proportion to the versions between the two bounds.

use super::loaded::LoadedView;
use super::{Checkpoint, is_garbage};
use crate::types::Revision;

/// The cost of opening a block, in visits of a version.
const BLOCK_VISITS: usize = 8;

/// The progress through one block.
pub(in crate::mvcc) struct GarbageWalk {
    pub(in crate::mvcc) block: usize,
    /// What was already garbage at this bound does not count.
    before: Revision,
    pub(in crate::mvcc) upto: Revision,
    /// The next position in the revision index.
    rank: usize,
    /// Key and value bytes of the garbage found so far.
    pub(in crate::mvcc) bytes: u64,
}

impl Checkpoint {
    /// Starts measuring what a compaction at `upto` removes from `block`, beyond one at `before`.
    pub(in crate::mvcc) fn walk_garbage(
        &self,
        block: usize,
        before: Revision,
        upto: Revision,
        visits: &mut usize,
    ) -> GarbageWalk {
        *visits = visits.saturating_sub(BLOCK_VISITS);
        let view = self.view(block);
        let rank = view.versions_before((before, 0));
        let mut walk = GarbageWalk { block, before, upto, rank, bytes: 0 };
        // The last version of an overflow block has its successor in the next block.
        if self.blocks[block].keys == 0 && self.blocks[block].latest < before {
            self.add_if_garbage(&mut walk, view, 0, view.versions() - 1);
        }
        walk
    }

    /// Continues `walk`, and deducts one of `visits` for each version. Returns whether it is complete.
    pub(in crate::mvcc) fn continue_walk(
        &self,
        walk: &mut GarbageWalk,
        visits: &mut usize,
    ) -> bool {
        let view = self.view(walk.block);
        let revision_of = |v| view.id(v).expect("verified").0;
        while walk.rank < view.versions() {
            let v = view.ordered(walk.rank).expect("verified");
            if revision_of(v) > walk.upto {
                break;
            }
            if *visits == 0 {
                return false;
            }
            *visits -= 1;
            walk.rank += 1;
            let k = view.key_of(v);
            self.add_if_garbage(walk, view, k, v);
            // A later predecessor has had a visit of its own.
            if v > view.first(k) && revision_of(v - 1) < walk.before {
                self.add_if_garbage(walk, view, k, v - 1);
            }
        }
        true
    }

    /// Counts version `v` of key `k` if it becomes garbage between the bounds of `walk`.
    fn add_if_garbage(&self, walk: &mut GarbageWalk, view: LoadedView<'_>, k: usize, v: usize) {
        let next = if v + 1 < view.first(k + 1) {
            view.id(v + 1).map(|(revision, _)| revision)
        } else {
            self.next_block_from(walk.block)
        };
        let version = view.version(k, v).expect("verified");
        if is_garbage(&version, next, walk.upto) && !is_garbage(&version, next, walk.before) {
            walk.bytes += (version.key.len() + version.value.len()) as u64;
        }
    }
}
