//! The size of the garbage in a store's blocks of the checkpoint. Only the next checkpoint removes that
//! garbage, but it must stop counting toward the quota now.
//!
//! The collection measures each block. Until it has, an estimate stands in for the block. That is not
//! enough by itself: the estimate assumes versions of equal size, and misses almost all garbage if one
//! large value has been rewritten among many small ones.

use std::collections::BTreeMap;

use super::checkpoint::{BlockRef, Checkpoint, GarbageWalk};
use crate::types::Revision;

/// Blocks are identified by their index in the last complete checkpoint, so the next one needs a new
/// meter.
#[derive(Default)]
pub(super) struct GarbageMeter {
    /// Includes blocks that the store no longer owns, because their range may move back.
    measured: BTreeMap<usize, Measurement>,
    /// The owned blocks that have not been measured up to `bound`.
    unmeasured: Vec<usize>,
    /// The progress through the last of `unmeasured`.
    walk: Option<GarbageWalk>,
    /// The store's collection bound.
    bound: Revision,
    bytes: u64,
}

#[derive(Clone, Copy)]
struct Measurement {
    bound: Revision,
    bytes: u64,
}

impl GarbageMeter {
    /// Key and value bytes of the garbage. Exact once the meter [is complete](Self::is_complete).
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn is_complete(&self) -> bool {
        self.unmeasured.is_empty()
    }

    /// Sets the collection bound, and which of `blocks` the store owns. O(owned blocks).
    pub(super) fn update(
        &mut self,
        blocks: &[BlockRef],
        owned: impl Iterator<Item = usize>,
        bound: Revision,
    ) {
        self.bound = bound;
        self.bytes = 0;
        self.unmeasured.clear();
        for number in owned {
            self.bytes += self.bytes_of(blocks, number);
            if !self.is_measured(blocks, number) {
                self.unmeasured.push(number);
            }
        }
        // Abandon the walk through a block that has moved away. Any other is finished first.
        let walked = self.walk.as_ref().map(|walk| walk.block);
        match self.unmeasured.iter().position(|number| Some(*number) == walked) {
            Some(place) => self.unmeasured[place..].rotate_left(1),
            None => self.walk = None,
        }
    }

    /// Measures blocks of the complete `checkpoint`, until `visits` run out.
    pub(super) fn measure(&mut self, checkpoint: &Checkpoint, visits: &mut usize) {
        let blocks = checkpoint.blocks();
        while *visits > 0
            && let Some(&number) = self.unmeasured.last()
        {
            let before = self.last_measurement(blocks, number);
            let mut walk = match self.walk.take() {
                Some(walk) => walk,
                None => checkpoint.walk_garbage(number, before.bound, self.bound, visits),
            };
            assert_eq!(walk.block, number, "one block is measured at a time");
            if !checkpoint.continue_walk(&mut walk, visits) {
                self.walk = Some(walk);
                return;
            }
            self.bytes -= self.bytes_of(blocks, number);
            let bytes = before.bytes + walk.bytes;
            self.measured.insert(number, Measurement { bound: walk.upto, bytes });
            self.bytes += self.bytes_of(blocks, number);
            // The bound may have risen during the walk.
            if self.is_measured(blocks, number) {
                self.unmeasured.pop();
            }
        }
    }

    /// A block's descriptor tells up to which bound it has no garbage.
    fn last_measurement(&self, blocks: &[BlockRef], number: usize) -> Measurement {
        let bound = blocks[number].garbage_from.max(Revision::FIRST).prev();
        self.measured.get(&number).copied().unwrap_or(Measurement { bound, bytes: 0 })
    }

    fn is_measured(&self, blocks: &[BlockRef], number: usize) -> bool {
        let Measurement { bound, bytes } = self.last_measurement(blocks, number);
        let block = &blocks[number];
        // A higher bound adds nothing once it has passed all versions and their successors.
        let is_final = if block.keys == 0 { bytes == block.bytes } else { bound > block.latest };
        bound >= self.bound || is_final
    }

    fn bytes_of(&self, blocks: &[BlockRef], number: usize) -> u64 {
        let bytes = self.last_measurement(blocks, number).bytes;
        if self.is_measured(blocks, number) {
            return bytes;
        }
        bytes.max(blocks[number].garbage_share(blocks[number].bytes, self.bound))
    }
}
