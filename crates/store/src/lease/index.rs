//! A shard's index of the keys attached to each lease.
//!
//! A key is *long* if it has more than `Limits::copied_key_bytes` bytes. To *share* a long key is
//! to refer to its bytes in the current checkpoint, instead of keeping a copy.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

use crate::limits::Limits;
use crate::types::{KeyRange, LeaseId};

/// The budget of one call to [`AttachedKeys::share`], in steps. Visiting a key costs one step.
/// Looking up a long key in the checkpoint costs another `max(256, length / 256)`. A call thus
/// looks up at most 16 long keys, or about 1 MiB of keys.
const SHARE_STEPS: usize = 4096;

/// What a key takes in both trees, and for its reference count.
const ENTRY_BYTES: usize = 96;

/// A key and its lease.
pub type Binding = (AttachedKey, LeaseId);

/// A reference-counted key that compares by its bytes. The handle is half as large as [`Bytes`],
/// and a copied key needs one allocation instead of two.
#[derive(Clone, Debug)]
pub enum AttachedKey {
    Copied(Arc<[u8]>),
    /// A shared key: a slice of a checkpoint's block. It keeps the whole block in memory.
    Shared(Arc<Bytes>),
}

const _: () = assert!(size_of::<AttachedKey>() == 16, "part of the cost of a leased key");

impl AttachedKey {
    pub fn shared(key: Bytes) -> AttachedKey {
        AttachedKey::Shared(Arc::new(key))
    }

    /// Returns the key as `Bytes`, without copying it.
    pub fn to_bytes(&self) -> Bytes {
        match self {
            AttachedKey::Copied(key) => Bytes::from_owner(Arc::clone(key)),
            AttachedKey::Shared(key) => Bytes::clone(key),
        }
    }
}

impl Deref for AttachedKey {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match self {
            AttachedKey::Copied(key) => key,
            AttachedKey::Shared(key) => key,
        }
    }
}

impl Borrow<[u8]> for AttachedKey {
    #[inline]
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for AttachedKey {
    #[inline]
    fn cmp(&self, other: &AttachedKey) -> Ordering {
        self[..].cmp(&other[..])
    }
}

impl PartialOrd for AttachedKey {
    fn partial_cmp(&self, other: &AttachedKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for AttachedKey {
    fn eq(&self, other: &AttachedKey) -> bool {
        self[..] == other[..]
    }
}

impl Eq for AttachedKey {}

/// A two-way map between leases and a shard's keys.
///
/// The map from keys to leases saves a write from looking up the key's previous lease in the
/// [store](crate::mvcc::Store). Both directions point to the same bytes of each key. A long key is
/// [shared](AttachedKeys::share) once it is in a checkpoint.
///
/// Invariant: `keys` and `leases` hold the same pairs, so a key has at most one lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttachedKeys {
    /// One set for all leases, because many leases have a single key, and a set per lease would
    /// allocate a whole B-tree node for it.
    keys: BTreeSet<(LeaseId, AttachedKey)>,
    leases: BTreeMap<AttachedKey, LeaseId>,
    /// The key at which [`AttachedKeys::share`] continues, or `None` once it has visited all keys.
    unshared: Option<AttachedKey>,
    /// The sum of [`key_bytes`] over all keys.
    memory_bytes: u64,
}

/// The memory of an attached key. A long one is counted as it is once it is shared.
fn key_bytes(key: &[u8]) -> u64 {
    let is_long = key.len() > Limits::SERVER.copied_key_bytes;
    (ENTRY_BYTES + if is_long { size_of::<Bytes>() } else { key.len() }) as u64
}

impl AttachedKeys {
    /// Detaches `key` from its previous lease and attaches it to `lease`, if any. O(log keys).
    pub fn bind(&mut self, key: &[u8], lease: LeaseId) {
        let before = self.lease(key);
        if before == lease {
            return;
        }
        if before.is_some() {
            self.memory_bytes -= key_bytes(key);
            let (key, _) = self.leases.remove_entry(key).expect("the key has a lease");
            self.keys.remove(&(before, key));
        }
        if lease.is_some() {
            self.attach(AttachedKey::Copied(key.into()), lease);
        }
    }

    /// Like [`AttachedKeys::bind`], but keeps the given bytes instead of a copy. `lease` must not
    /// be `LeaseId::NONE`.
    pub fn insert(&mut self, (key, lease): Binding) {
        self.bind(&key, LeaseId::NONE);
        self.attach(key, lease);
    }

    /// The key must have no lease.
    fn attach(&mut self, key: AttachedKey, lease: LeaseId) {
        self.memory_bytes += key_bytes(&key);
        self.keys.insert((lease, key.clone()));
        let previous = self.leases.insert(key, lease);
        debug_assert!(previous.is_none(), "a key is attached to two leases");
    }

    /// Called when a new checkpoint has replaced the blocks of the keys at and after `from`.
    /// Rewinds [`AttachedKeys::share`] to `from`, so that it visits these keys again. If `share`
    /// has yet to reach `from`, nothing changes.
    pub fn restart_sharing(&mut self, from: &[u8]) {
        let is_pending = self.unshared.as_ref().is_some_and(|next| next[..] <= *from);
        if !self.is_empty() && !is_pending {
            self.unshared = Some(AttachedKey::Copied(from.into()));
        }
    }

    pub fn has_unshared(&self) -> bool {
        self.unshared.is_some()
    }

    /// Makes the next few keys that are longer than `copied_bytes_max` refer to the current
    /// checkpoint. `find` returns a key's bytes in that checkpoint, if it is there. This frees the
    /// key's own copy, or its reference to a block of the previous checkpoint.
    pub fn share(&mut self, copied_bytes_max: usize, find: impl Fn(&[u8]) -> Option<Bytes>) {
        let Some(from) = self.unshared.take() else { return };
        let mut steps = 0;
        let mut shared = Vec::new();
        for (key, &lease) in self.leases.range(from..) {
            if steps >= SHARE_STEPS {
                self.unshared = Some(key.clone());
                break;
            }
            steps += 1;
            if key.len() > copied_bytes_max {
                steps += 256.max(key.len() / 256);
                if let Some(bytes) = find(key) {
                    shared.push((AttachedKey::shared(bytes), lease));
                }
            }
        }
        for binding in shared {
            self.insert(binding);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.leases.is_empty()
    }

    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes
    }

    pub fn lease(&self, key: &[u8]) -> LeaseId {
        self.leases.get(key).copied().unwrap_or(LeaseId::NONE)
    }

    /// The keys attached to `lease`, in key order.
    pub fn keys(&self, lease: LeaseId) -> impl Iterator<Item = &AttachedKey> {
        self.keys_from(lease, Arc::default())
    }

    fn keys_from(&self, lease: LeaseId, start: Arc<[u8]>) -> impl Iterator<Item = &AttachedKey> {
        let later = self.keys.range((lease, AttachedKey::Copied(start))..);
        later.take_while(move |(id, _)| *id == lease).map(|(_, key)| key)
    }

    /// The first key from `start` on that is attached to `lease` (to any lease if `None`).
    /// O(log keys).
    pub(super) fn first_from(&self, lease: Option<LeaseId>, start: &[u8]) -> Option<&AttachedKey> {
        match lease {
            None => {
                let mut later = self.leases.range::<[u8], _>((Included(start), Unbounded));
                later.next().map(|(key, _)| key)
            }
            Some(lease) => self.keys_from(lease, start.into()).next(),
        }
    }

    /// Removes and returns the first `max` bindings in `range`. The flag is true if none remain.
    pub fn take(&mut self, range: &KeyRange, max: usize) -> (Vec<Binding>, bool) {
        if range.is_empty() {
            return (Vec::new(), true);
        }
        let mut inside = self.leases.range::<[u8], _>(range.bounds());
        let taken = inside.by_ref().take(max).map(|(key, lease)| (key.clone(), *lease));
        let taken: Vec<_> = taken.collect();
        let is_done = inside.next().is_none();
        for (key, _) in &taken {
            self.bind(key, LeaseId::NONE);
        }
        (taken, is_done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sharing_goes_back_only_to_the_keys_in_new_blocks() {
        let mut index = AttachedKeys::default();
        for key in [b"a", b"b", b"c"] {
            index.bind(key, LeaseId(1));
        }
        let visited = |index: &mut AttachedKeys| {
            let keys = std::cell::RefCell::new(Vec::new());
            while index.has_unshared() {
                index.share(0, |key| {
                    keys.borrow_mut().extend_from_slice(key);
                    None
                });
            }
            keys.into_inner()
        };
        index.restart_sharing(b"b");
        assert_eq!(visited(&mut index), b"bc");
        index.restart_sharing(b"");
        index.restart_sharing(b"c");
        assert_eq!(visited(&mut index), b"abc", "no pending key is skipped");
    }

    #[test]
    fn keys_are_sorted_and_detaching_leaves_no_entries() {
        let (one, two) = (LeaseId(1), LeaseId(-2));
        let mut index = AttachedKeys::default();
        ["b", "a", "c", "a"].iter().for_each(|key| index.bind(key.as_bytes(), one));
        assert_eq!(index.keys(one).map(AttachedKey::to_bytes).collect::<Vec<_>>(), ["a", "b", "c"]);
        index.bind(b"b", two);
        assert_eq!(
            index.keys(one).map(AttachedKey::to_bytes).collect::<Vec<_>>(),
            ["a", "c"],
            "a key has one lease"
        );
        assert_eq!([b"a", b"b", b"z"].map(|key| index.lease(key)), [one, two, LeaseId::NONE]);

        ["a", "c", "b", "never bound"]
            .iter()
            .for_each(|key| index.bind(key.as_bytes(), LeaseId::NONE));
        assert_eq!(index, AttachedKeys::default());
    }

    #[test]
    fn bindings_in_a_range_are_removed_in_batches() {
        let mut index = AttachedKeys::default();
        for (n, key) in ["a", "b", "c", "d", "e"].iter().enumerate() {
            index.bind(key.as_bytes(), LeaseId(1 + n as i64 % 2));
        }
        let range = KeyRange::from_request(b"b", b"e");
        let (taken, all) = index.take(&range, 2);
        let taken: Vec<_> = taken.iter().map(|(key, lease)| (&key[..], lease.0)).collect();
        assert_eq!((taken, all), (vec![(&b"b"[..], 2), (&b"c"[..], 1)], false));
        let (taken, all) = index.take(&range, 2);
        assert_eq!((taken.len(), all), (1, true));
        assert_eq!(index.take(&range, 2), (Vec::new(), true));
        assert_eq!(index.take(&KeyRange::from_request(b"e", b"b"), 2), (Vec::new(), true));
        assert_eq!(
            index.keys(LeaseId(1)).map(AttachedKey::to_bytes).collect::<Vec<_>>(),
            ["a", "e"]
        );
        assert_eq!(index.keys(LeaseId(2)).count(), 0);
    }
}
