//! Loads a new checkpoint in steps, so that its blocks and the old blocks that they replace are
//! never all in memory together.
//!
//! Each step but the last yields a *partial checkpoint*: the new blocks before some key, and the
//! old ones from there on. The shards swap it in, which frees the old blocks before that key. The
//! frozen layers hold the in-memory versions that the build has merged into the new blocks.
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
//!
//! A step gets its new blocks by reading them from the disk, or by merging a [delta](super::deltas)
//! into the old ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::builder::Blocks;
use super::deltas::DeltaCursor;
use super::row::FIRST_KEY_BYTES_MAX;
use super::{BlockRef, Checkpoint, CheckpointLoader, Contents, ReadError};

/// What distinguishes a partial checkpoint.
pub(super) struct Partial {
    /// The keys before this one have been merged with their frozen versions.
    end: Bytes,
    /// The descriptors of the last complete checkpoint, with long first keys truncated.
    complete_blocks: Arc<[BlockRef]>,
    /// Where the next step continues to read, if the build has written a delta.
    delta: DeltaCursor,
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
    /// 1/32 of the previous index if that is more, and continues to the next `Boundary`.
    /// There it returns a partial checkpoint, which the caller passes as `previous` to the next
    /// step's loader. If no boundary follows, it loads all remaining blocks and returns the
    /// complete checkpoint. Calls `pause` in between, with the overall progress in percent.
    ///
    /// A step never stops between two blocks of one key. That adds little memory: a build rewrites
    /// only a few of a key's blocks, and the unchanged ones are shared with `previous`.
    pub fn step(mut self, pause: &mut dyn FnMut(usize)) -> Result<Checkpoint, ReadError> {
        let index_bytes = self.previous.map_or(0, Checkpoint::index_bytes);
        let step_bytes = self.settings.step_bytes_for(index_bytes);
        if let Some(previous) = self.delta_base() {
            return self.merge_delta(previous, step_bytes, pause);
        }
        let workers = &self.settings.workers;
        let mut loaded_bytes = 0;
        // Finding a boundary needs a block's first key, so the block is loaded first. Those after the
        // boundary are dropped, and the next step loads them again.
        for batch in self.unloaded().chunks(workers.threads) {
            let sizes = workers.try_map(batch, |number| self.load(*number))?;
            for (&number, block_bytes) in batch.iter().zip(sizes) {
                if loaded_bytes >= step_bytes
                    && let Some(Boundary { new_blocks, old_blocks }) = self.boundary_before(number)
                {
                    let new = self.take_loaded(new_blocks);
                    return self.finish_partial(new, old_blocks, DeltaCursor::default());
                }
                loaded_bytes += block_bytes;
            }
            pause(100 * batch[0] / self.loaded.len());
        }
        self.finish()
    }

    /// Takes the next step of merging the last delta into `previous`.
    pub(super) fn merge_delta(
        self,
        previous: &Checkpoint,
        step_bytes: u64,
        pause: &mut dyn FnMut(usize),
    ) -> Result<Checkpoint, ReadError> {
        let last = &self.contents.deltas[self.contents.deltas.len() - 1..];
        let cursor = previous.partial.as_ref().map(|partial| partial.delta.clone());
        let mut merge = self.delta_merge(last, vec![cursor.unwrap_or_default()]);
        let (old, new) = merge.step(previous.index(), previous.merged_end(), step_bytes, pause)?;
        let cursor = merge.cursors.remove(0);
        let mut merged = previous.index().slice(0..old.start).to_blocks();
        merged.append(new);
        if old.end == previous.blocks.len() {
            return self.assemble(merged, true);
        }
        self.finish_partial(merged, old.end, cursor)
    }

    /// The boundary between the new blocks `number - 1` and `number`, which must be loaded. There
    /// is one only if an old block starts between them: after the last key of block `number - 1`,
    /// and at or before the first key of block `number`.
    fn boundary_before(&self, number: usize) -> Option<Boundary> {
        let keys = |number: usize| Some(self.loaded[number].get()?.view(&[]).keys);
        let last_key = keys(number.checked_sub(1)?)?.last_key();
        let old = self.previous?.blocks();
        let old_blocks = old.partition_point(|descriptor| &descriptor.first_key[..] <= last_key);
        let next_old_key = &old.get(old_blocks)?.first_key[..];
        if next_old_key > keys(number)?.key(0) {
            return None;
        }
        Some(Boundary { new_blocks: number, old_blocks })
    }

    /// Combines the `new` blocks with the old ones from number `old_start` on.
    fn finish_partial(
        mut self,
        mut new: Blocks,
        old_start: usize,
        delta: DeltaCursor,
    ) -> Result<Checkpoint, ReadError> {
        let previous = self.previous.expect("a boundary implies a previous checkpoint");
        let old = previous.index().slice(old_start..previous.blocks.len());
        new.append(old.to_blocks());
        // The old blocks still refer to the old segments and files.
        let segments = previous.contents.segments.iter().chain(&self.contents.segments);
        let segments: BTreeMap<_, _> =
            segments.map(|descriptor| (descriptor.number, *descriptor)).collect();
        self.contents =
            Contents { segments: segments.into_values().collect(), ..previous.contents.clone() };
        self.files.extend(previous.files.clone());
        let mut checkpoint = self.assemble(new, false)?;
        // After a failure, the steps of the next build start over at the first key. The keys that
        // were merged before stay merged, so the end must not move back.
        let end = Bytes::copy_from_slice(previous.merged_end().max(&old.descriptors[0].first_key));
        let complete_blocks = match &previous.partial {
            Some(partial) => Arc::clone(&partial.complete_blocks),
            None => previous.blocks().iter().map(detached).collect(),
        };
        checkpoint.partial = Some(Partial { end, complete_blocks, delta });
        // The old blocks may lack frozen versions, so only the previous revision is complete.
        checkpoint.at = previous.at;
        debug_assert!(checkpoint.at <= checkpoint.latest, "the previous checkpoint is newer");
        Ok(checkpoint)
    }
}

/// A copy of `descriptor` that does not keep its block in memory. A long first key is a slice of
/// the block, so it is replaced with a truncated copy.
fn detached(descriptor: &BlockRef) -> BlockRef {
    let mut descriptor = descriptor.clone();
    if descriptor.long_key.is_some() {
        descriptor.first_key = Bytes::copy_from_slice(&descriptor.first_key[..FIRST_KEY_BYTES_MAX]);
    }
    descriptor
}
