//! How far each lane has committed, replicated and evicted its entries. A lane's own core publishes
//! these indexes. The coordinator reads them for its frontiers, and the thread that sends a
//! checkpoint reads them to see whether the receiver can continue from that checkpoint.
//! The coordinator also reads here how many sealed layers each lane's shard has.

use std::sync::Arc;
use std::sync::atomic::{
    AtomicU64, AtomicUsize,
    Ordering::{Relaxed, SeqCst},
};

use cored_store::types::{CoreId, LaneId};

use super::cache_padded::CachePadded;

#[derive(Debug)]
pub struct LaneProgress {
    /// Leader only: each lane's commit index.
    committed: Box<[CachePadded<AtomicU64>]>,
    /// Leader only: for each lane, the index up to which all followers have the entries.
    replicated: Box<[CachePadded<AtomicU64>]>,
    /// For each lane, the index up to which entries were evicted from memory.
    evicted: Box<[CachePadded<AtomicU64>]>,
    /// For each core, the size of its lanes' entries in memory, as of its last tick.
    entry_bytes: Box<[AtomicU64]>,
    /// For each lane, the sealed layers of its shard. A core updates this before it replies to a step
    /// of a range move or a checkpoint, so the coordinator reads no value from before that step.
    sealed_layers: Box<[AtomicUsize]>,
}

impl LaneProgress {
    pub fn new(lanes: u16, cores: u16) -> LaneProgress {
        let indexes = || (0..lanes).map(|_| CachePadded(AtomicU64::new(0))).collect();
        LaneProgress {
            committed: indexes(),
            replicated: indexes(),
            evicted: indexes(),
            entry_bytes: (0..cores).map(|_| AtomicU64::new(0)).collect(),
            sealed_layers: (0..lanes).map(|_| AtomicUsize::new(0)).collect(),
        }
    }

    /// Publishes the commit index of `lane`. Must be called before the watermark can reach any
    /// position in the newly committed entries.
    pub fn set_committed(&self, lane: LaneId, index: u64) {
        self.committed[usize::from(lane.0)].store(index, SeqCst);
    }

    /// Each lane's commit index.
    pub fn committed(&self) -> Arc<[u64]> {
        self.committed.iter().map(|index| index.load(SeqCst)).collect()
    }

    pub fn set_replicated(&self, lane: LaneId, index: u64) {
        self.replicated[usize::from(lane.0)].store(index, SeqCst);
    }

    /// Each lane's highest index that all followers have. Unresponsive followers may be left out;
    /// see `Frontier::replicated`.
    pub fn replicated(&self) -> Arc<[u64]> {
        self.replicated.iter().map(|index| index.load(SeqCst)).collect()
    }

    pub fn set_evicted(&self, lane: LaneId, index: u64) {
        let evicted = &self.evicted[usize::from(lane.0)];
        // Called in every turn but rarely changes, so avoid the store.
        if evicted.load(Relaxed) != index {
            evicted.store(index, SeqCst);
        }
    }

    /// Whether all entries after `cuts` (one index per lane) are still in memory, so that another
    /// member can continue from a checkpoint with these cuts.
    pub fn has_all_after(&self, cuts: impl IntoIterator<Item = u64>) -> bool {
        self.evicted.iter().zip(cuts).all(|(evicted, cut)| evicted.load(SeqCst) <= cut)
    }

    pub fn set_sealed_layers(&self, lane: LaneId, count: usize) {
        self.sealed_layers[usize::from(lane.0)].store(count, Relaxed);
    }

    pub fn sealed_layers(&self, lane: LaneId) -> usize {
        self.sealed_layers[usize::from(lane.0)].load(Relaxed)
    }

    /// The most sealed layers that any shard has.
    pub fn sealed_layers_max(&self) -> usize {
        self.sealed_layers.iter().map(|count| count.load(Relaxed)).max().unwrap_or(0)
    }

    pub fn set_entry_bytes(&self, core: CoreId, bytes: u64) {
        self.entry_bytes[usize::from(core.0)].store(bytes, Relaxed);
    }

    /// The approximate size of all lanes' entries in memory.
    pub fn entry_bytes(&self) -> u64 {
        self.entry_bytes.iter().map(|bytes| bytes.load(Relaxed)).sum()
    }
}
