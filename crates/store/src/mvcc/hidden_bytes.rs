//! Size accounting for shadowed (hidden) values. When a layer writes a key that has a value in a
//! lower, immutable layer, that value stays stored but eventually becomes garbage. This table
//! records its size under the key's slot ID, so that `Store::bytes_in_use` can exclude it.

use super::slots::SlotId;
use super::version::block_bytes;

/// Slots per chunk. Chunks are never reallocated.
const CHUNK_SLOTS: usize = 1024;

#[derive(Default)]
pub(super) struct HiddenBytes {
    chunks: Vec<Box<[HiddenValue; CHUNK_SLOTS]>>,
    garbage_bytes: usize,
}

/// The value that one key shadows; zero bytes if there is none.
#[derive(Clone, Copy, Default)]
struct HiddenValue {
    bytes: u32,
    /// Whether the value is garbage: every reader sees a newer version of the key.
    is_garbage: bool,
}

impl HiddenBytes {
    /// Total size of the shadowed values that no reader can see any more.
    pub(super) fn garbage_bytes(&self) -> usize {
        self.garbage_bytes
    }

    /// Key and value bytes shadowed by the slot's key.
    pub(super) fn get(&self, slot: SlotId) -> usize {
        let chunk = self.chunks.get(slot as usize / CHUNK_SLOTS);
        chunk.map_or(0, |chunk| chunk[slot as usize % CHUNK_SLOTS].bytes as usize)
    }

    /// Like [`HiddenBytes::get`], but zero if the value is marked as garbage.
    pub(super) fn bytes_in_use(&self, slot: SlotId) -> usize {
        let Some(chunk) = self.chunks.get(slot as usize / CHUNK_SLOTS) else { return 0 };
        let value = chunk[slot as usize % CHUNK_SLOTS];
        if value.is_garbage { 0 } else { value.bytes as usize }
    }

    /// Records that the slot's new key shadows `bytes` bytes.
    pub(super) fn insert(&mut self, slot: SlotId, bytes: usize) {
        let chunk = slot as usize / CHUNK_SLOTS;
        let at = slot as usize % CHUNK_SLOTS;
        while self.chunks.len() <= chunk {
            self.chunks.push(Box::new([HiddenValue::default(); CHUNK_SLOTS]));
        }
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.chunks[chunk][at] = HiddenValue { bytes, is_garbage: false };
    }

    pub(super) fn remove(&mut self, slot: SlotId) {
        if let Some(value) = self.get_mut(slot) {
            let was = std::mem::take(value);
            if was.is_garbage {
                self.garbage_bytes -= was.bytes as usize;
            }
        }
    }

    /// Marks the value shadowed by the slot's key as garbage.
    pub(super) fn set_garbage(&mut self, slot: SlotId) {
        if let Some(value) = self.get_mut(slot)
            && !value.is_garbage
        {
            value.is_garbage = true;
            self.garbage_bytes += self.get(slot);
        }
    }

    /// The memory usage of the table itself.
    pub(super) fn bytes(&self) -> usize {
        self.chunks.len() * block_bytes(size_of::<[HiddenValue; CHUNK_SLOTS]>())
    }

    fn get_mut(&mut self, slot: SlotId) -> Option<&mut HiddenValue> {
        let chunk = self.chunks.get_mut(slot as usize / CHUNK_SLOTS)?;
        Some(&mut chunk[slot as usize % CHUNK_SLOTS])
    }
}
