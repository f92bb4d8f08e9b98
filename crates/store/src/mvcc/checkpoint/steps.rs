//! Loads a new checkpoint in steps, so that its blocks and the old blocks that they replace are
//! never all in memory together.
//!
//! Each step but the last yields a *partial* checkpoint: the new blocks before some key, and the
//! old ones from there on. The shards swap it in, which frees the old blocks before that key. The
//! *frozen layers* hold the in-memory versions that the build has merged into the new blocks.
//!
//! ```text
//!            blocks, by first key
//! state      a        h        p            keys that still need the frozen layers
//! old        [ old  ] [ old  ] [ old  ]     all
//! step 1     [ new  ] [ old  ] [ old  ]     from h on
//! step 2     [ new  ] [ new  ] [ old  ]     from p on
//! step 3     [ new  ] [ new  ] [ new  ]     none: the frozen layers are dropped
//! ```
//!
//! Combined with the frozen layers, every state has the same keys and versions, apart from garbage.
//! A partial checkpoint has no manifest, and is never copied. If a step fails, the next build
//! starts from the latest partial checkpoint.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::row::FIRST_KEY_BYTES_MAX;
use super::{BlockRef, Checkpoint, CheckpointLoader, ReadError};

/// Limits the number of steps, because each step costs O(blocks). A step loads at least the size of
/// the previous index divided by this number.
const STEPS_MAX: u64 = 32;

/// What distinguishes a partial checkpoint.
pub(super) struct Partial {
    /// The keys before this one have been merged with their frozen versions.
    end: Bytes,
    /// The descriptors of the last complete checkpoint, with long first keys truncated.
    complete_blocks: Arc<[BlockRef]>,
}

/// A key at which a partial checkpoint can switch from new blocks to old ones, because no old or
/// new block has keys on both sides of it.
struct Boundary {
    /// The number of new blocks before it.
    new_blocks: usize,
    /// The number of old blocks before it. The boundary is the first key of the next old block.
    old_blocks: usize,
}

impl Checkpoint {
    pub fn is_partial(&self) -> bool {
        self.partial.is_some()
    }

    /// The key up to which (exclusive) this checkpoint already includes the frozen versions. Empty
    /// unless the checkpoint is partial.
    #[inline]
    pub fn merged_end(&self) -> &[u8] {
        self.partial.as_ref().map_or(&[], |partial| &partial.end)
    }

    /// The block descriptors of the last complete checkpoint, whose revision is [`Checkpoint::at`].
    /// That is this checkpoint, unless it is partial. Logical sizes are computed from these,
    /// because a partial checkpoint's new blocks include versions that are also in the frozen
    /// layers, and would be counted twice.
    pub(in crate::mvcc) fn complete_blocks(&self) -> &[BlockRef] {
        self.partial.as_ref().map_or(self.blocks(), |partial| &partial.complete_blocks)
    }
}

impl CheckpointLoader<'_> {
    /// Loads blocks until they take [`step_bytes`](super::ValueSettings::step_bytes) of memory, or
    /// 1/`STEPS_MAX` of the previous index if that is more, and continues to the next `Boundary`.
    /// There it returns a partial checkpoint, which the caller passes as `previous` to the next
    /// step's loader. If no boundary follows, it loads all remaining blocks and returns the
    /// complete checkpoint. Calls `pause` after each block, with the overall progress in percent.
    ///
    /// A step never stops between two blocks of one key. That adds little memory: a build rewrites
    /// only a few of a key's blocks, and the unchanged ones are shared with `previous`.
    pub fn step(self, pause: &mut dyn FnMut(usize)) -> Result<Checkpoint, ReadError> {
        let index_bytes = self.previous.map_or(0, Checkpoint::index_bytes);
        let step_bytes = self.settings.step_bytes.max(index_bytes / STEPS_MAX);
        let mut loaded_bytes = 0;
        for number in self.unloaded() {
            // Finding a boundary needs this block's first key, so the block is loaded first. If the
            // step stops here, the block is dropped, and the next step loads it again.
            let block_bytes = self.load(number)?;
            if loaded_bytes >= step_bytes
                && let Some(boundary) = self.boundary_before(number)
            {
                return self.finish_partial(&boundary);
            }
            loaded_bytes += block_bytes;
            pause(100 * number / self.loaded.len());
        }
        self.finish()
    }

    /// The boundary between the new blocks `number - 1` and `number`, which must be loaded. There
    /// is one only if an old block starts between them: after the last key of block `number - 1`,
    /// and at or before the first key of block `number`.
    fn boundary_before(&self, number: usize) -> Option<Boundary> {
        let keys = |number: usize| Some(self.loaded[number].get()?.view(&[]).keys);
        let last_key = keys(number.checked_sub(1)?)?.last_key();
        let old = self.previous?.blocks();
        let old_blocks = old.partition_point(|row| &row.first_key[..] <= last_key);
        let next_old_key = &old.get(old_blocks)?.first_key[..];
        if next_old_key > keys(number)?.key(0) {
            return None;
        }
        Some(Boundary { new_blocks: number, old_blocks })
    }

    /// Combines the new blocks before `boundary` with the old blocks after it.
    fn finish_partial(mut self, boundary: &Boundary) -> Result<Checkpoint, ReadError> {
        let previous = self.previous.expect("a boundary implies a previous checkpoint");
        let old_rows = &previous.blocks()[boundary.old_blocks..];
        self.contents.blocks.truncate(boundary.new_blocks);
        self.contents.blocks.extend_from_slice(old_rows);
        self.loaded.truncate(boundary.new_blocks);
        self.loaded.extend(
            previous.loaded[boundary.old_blocks..].iter().map(|block| block.clone().into()),
        );
        // The old blocks still refer to the old segments and files.
        let segments = previous.contents.segments.iter().chain(&self.contents.segments);
        let segments: BTreeMap<_, _> = segments.map(|row| (row.number, *row)).collect();
        self.contents.segments = segments.into_values().collect();
        self.files.extend(previous.files.clone());
        let mut checkpoint = self.finish()?;
        // After a failure, the steps of the next build start over at the first key. The keys that
        // were merged before stay merged, so the end must not move back.
        let end = Bytes::copy_from_slice(previous.merged_end().max(&old_rows[0].first_key));
        let complete_blocks = match &previous.partial {
            Some(partial) => Arc::clone(&partial.complete_blocks),
            None => previous.blocks().iter().map(detached).collect(),
        };
        checkpoint.partial = Some(Partial { end, complete_blocks });
        // The old blocks may lack frozen versions, so only the previous revision is complete.
        checkpoint.at = previous.at;
        debug_assert!(checkpoint.at <= checkpoint.latest, "the previous checkpoint is newer");
        Ok(checkpoint)
    }
}

/// A copy of `row` that does not keep its block in memory. A long first key is a slice of the
/// block, so it is replaced with a truncated copy.
fn detached(row: &BlockRef) -> BlockRef {
    let mut row = row.clone();
    if row.long_key.is_some() {
        row.first_key = Bytes::copy_from_slice(&row.first_key[..FIRST_KEY_BYTES_MAX]);
    }
    row
}
