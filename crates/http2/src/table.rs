//! A map by stream ID whose memory follows its length, so that a burst of streams leaves nothing
//! behind.

use std::collections::HashMap;
use std::ops::Deref;

/// A table with at most this capacity does not shrink. Most clients thus never resize theirs.
const KEPT_ENTRIES: usize = 112;

/// The hash seed is fixed, so that the same input always produces the same output. A client's
/// choice of colliding IDs is limited, because stream IDs must increase.
type Map<V> = HashMap<u32, V, foldhash::fast::FixedState>;

/// Invariant: the capacity is at most `KEPT_ENTRIES`, or about four times the length.
pub struct StreamTable<V> {
    map: Map<V>,
    /// What the allocation was made for. `HashMap::capacity` omits the slots of removed entries.
    capacity: usize,
}

impl<V> Default for StreamTable<V> {
    fn default() -> Self {
        StreamTable { map: Map::default(), capacity: 0 }
    }
}

impl<V> Deref for StreamTable<V> {
    type Target = Map<V>;

    fn deref(&self) -> &Map<V> {
        &self.map
    }
}

impl<V> IntoIterator for StreamTable<V> {
    type Item = (u32, V);
    type IntoIter = std::collections::hash_map::IntoIter<u32, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.map.into_iter()
    }
}

impl<V> StreamTable<V> {
    #[inline]
    pub fn get_mut(&mut self, id: &u32) -> Option<&mut V> {
        self.map.get_mut(id)
    }

    #[inline]
    pub fn insert(&mut self, id: u32, value: V) {
        self.map.insert(id, value);
        self.capacity = self.capacity.max(self.map.capacity());
    }

    #[inline]
    pub fn remove(&mut self, id: &u32) -> Option<V> {
        if self.capacity > KEPT_ENTRIES && self.capacity > 4 * self.map.len() {
            self.shrink();
        }
        self.map.remove(id)
    }

    #[cold]
    fn shrink(&mut self) {
        self.map.shrink_to(KEPT_ENTRIES.max(2 * self.map.len()));
        self.capacity = self.map.capacity();
    }

    /// The size of the allocation. An eighth of its slots stay empty, and each has a control byte.
    pub fn memory_bytes(&self) -> usize {
        (self.capacity + self.capacity.div_ceil(7)) * (size_of::<(u32, V)>() + 1)
    }
}
