//! A shard's index of the keys attached to each lease.
//!
//! A *long key* has more than `Limits::copied_key_bytes` bytes. The index shares the bytes
//! of a long key with the current checkpoint, instead of keeping a copy.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;

use crate::limits::Limits;
use crate::moved::{self, SealedRange};
use crate::mvcc::Store;
use crate::probe::visit_entries;
use crate::types::{KeyRange, LeaseId};

/// The budget of one call to [`AttachedKeys::share`], in [key visits](crate::work).
/// Looking up a long key in the checkpoint costs another `max(256, length / 256)`. A call thus
/// looks up at most 16 long keys, or about 1 MiB of keys.
const SHARE_VISITS: usize = 4096;

/// What a key takes in both trees, and for its reference count.
const ENTRY_BYTES: usize = 96;

/// Looking up this many bytes of a key costs as much as looking up another short key.
const BYTES_PER_ENTRY: usize = 256;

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
/// After a range move, some pairs are only in [sealed](crate::moved) indexes. Such a pair counts
/// only if the key's latest version still has that lease, so writes need not look there.
#[derive(Debug, Default)]
pub struct AttachedKeys {
    own: Bindings,
    /// The pairs that are not adopted yet.
    sealed: Vec<SealedRange<Arc<Bindings>>>,
    /// A sealed index that no shard reads any more, and that is being freed.
    unused: Option<Bindings>,
    /// The memory of the index that this shard has sealed, until the adoption is complete.
    sealed_bytes: u64,
    /// The key at which [`AttachedKeys::share`] continues, or `None` once it has visited all keys.
    unshared: Option<AttachedKey>,
}

/// The leased keys of a moving range.
#[derive(Debug)]
pub struct MovedBindings(Vec<SealedRange<Arc<Bindings>>>);

/// Invariant: `keys` and `leases` hold the same pairs, so a key has at most one lease.
#[derive(Debug, Default)]
struct Bindings {
    /// One set for all leases, because many leases have a single key, and a set per lease would
    /// allocate a whole B-tree node for it.
    keys: BTreeSet<(LeaseId, AttachedKey)>,
    leases: BTreeMap<AttachedKey, LeaseId>,
    /// The sum of [`key_bytes`] over all keys.
    memory_bytes: u64,
}

/// The memory of an attached key. A long one is counted as it is once it is shared.
fn key_bytes(key: &[u8]) -> u64 {
    let is_long = key.len() > Limits::SERVER.copied_key_bytes;
    (ENTRY_BYTES + if is_long { size_of::<Bytes>() } else { key.len() }) as u64
}

fn has_lease(store: &Store, key: &[u8], lease: LeaseId) -> bool {
    store.latest(key).is_some_and(|version| version.lease == lease)
}

impl Bindings {
    fn bind(&mut self, key: &[u8], lease: LeaseId) {
        visit_entries(1);
        let before = self.leases.get(key).copied().unwrap_or(LeaseId::NONE);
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

    fn insert(&mut self, (key, lease): Binding) {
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

    /// The pairs of `lease` (of all leases if `None`) from the key `start` on, in key order.
    fn iter<'a>(
        &'a self,
        lease: Option<LeaseId>,
        start: &[u8],
    ) -> Box<dyn Iterator<Item = (&'a AttachedKey, LeaseId)> + 'a> {
        let Some(lease) = lease else {
            let later = self.leases.range::<[u8], _>((Included(start), Unbounded));
            return Box::new(later.map(|(key, lease)| (key, *lease)));
        };
        let later = self.keys.range((lease, AttachedKey::Copied(start.into()))..);
        Box::new(later.take_while(move |(id, _)| *id == lease).map(|(id, key)| (key, *id)))
    }
}

impl Drop for Bindings {
    fn drop(&mut self) {
        visit_entries(self.leases.len());
    }
}

impl AttachedKeys {
    /// Detaches `key` from its previous lease and attaches it to `lease`, if any. O(log keys).
    pub fn bind(&mut self, key: &[u8], lease: LeaseId) {
        self.own.bind(key, lease);
    }

    /// Like [`AttachedKeys::bind`], but keeps the given bytes instead of a copy. `lease` must not
    /// be `LeaseId::NONE`.
    pub fn insert(&mut self, binding: Binding) {
        self.own.insert(binding);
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
        let mut visits = 0;
        let mut shared = Vec::new();
        for (key, &lease) in self.own.leases.range(from..) {
            if visits >= SHARE_VISITS {
                self.unshared = Some(key.clone());
                break;
            }
            visits += 1;
            if key.len() > copied_bytes_max {
                visits += 256.max(key.len() / BYTES_PER_ENTRY);
                if let Some(bytes) = find(key) {
                    shared.push((AttachedKey::shared(bytes), lease));
                }
            }
        }
        for binding in shared {
            self.insert(binding);
        }
    }

    /// Whether the shard certainly has no leased key.
    pub fn is_empty(&self) -> bool {
        self.own.leases.is_empty() && self.sealed.is_empty()
    }

    /// The copies that exist during an adoption are not counted.
    pub fn memory_bytes(&self) -> u64 {
        self.own.memory_bytes.max(self.sealed_bytes)
    }

    /// The keys attached to `lease`, in key order. `store` is the shard's.
    pub fn keys<'a>(
        &'a self,
        store: &'a Store,
        lease: LeaseId,
    ) -> impl Iterator<Item = &'a AttachedKey> {
        self.keys_from(store, Some(lease), &[])
    }

    /// The keys from `start` on that are attached to `lease` (to any lease if `None`), in key order.
    pub(super) fn keys_from<'a>(
        &'a self,
        store: &'a Store,
        lease: Option<LeaseId>,
        start: &[u8],
    ) -> impl Iterator<Item = &'a AttachedKey> + use<'a> {
        let mut own = self.own.iter(lease, start).map(|(key, _)| key).peekable();
        let mut sealed = Vec::new();
        for SealedRange { range, entries } in &self.sealed {
            let pairs = entries.iter(lease, start.max(&range.start));
            let pairs = pairs.take_while(|(key, _)| range.contains(key));
            let valid = pairs.filter(|(key, lease)| has_lease(store, key, *lease));
            sealed.push(valid.map(|(key, _)| key).peekable());
        }
        std::iter::from_fn(move || {
            let next = sealed.iter_mut().filter_map(|keys| keys.peek().copied()).min();
            let Some(next) = next else { return own.next() };
            let first = own.next_if(|key| *key <= next).unwrap_or(next);
            for keys in &mut sealed {
                keys.next_if_eq(&first);
            }
            Some(first)
        })
    }

    /// Gives up the keys in `range`, which must not be empty. O(log keys).
    pub fn export(&mut self, range: &KeyRange) -> MovedBindings {
        if self.own.leases.range::<[u8], _>(range.bounds()).next().is_some() {
            self.sealed_bytes = self.memory_bytes();
            let entries = Arc::new(std::mem::take(&mut self.own));
            self.sealed.push(SealedRange { range: KeyRange::all(), entries });
        }
        MovedBindings(moved::cut(&mut self.sealed, range))
    }

    pub fn import(&mut self, moved: MovedBindings) {
        self.sealed.extend(moved.0);
    }

    /// Whether [`AttachedKeys::adopt`] has work.
    pub fn is_adopting(&self) -> bool {
        !self.sealed.is_empty() || self.unused.is_some() || self.sealed_bytes > 0
    }

    /// Adopts or frees about `entries_max` sealed pairs. `store` is the shard's.
    pub fn adopt(&mut self, store: &Store, entries_max: usize) {
        if let Some(unused) = &mut self.unused {
            for _ in 0..entries_max {
                unused.keys.pop_first();
                unused.leases.pop_first();
            }
            self.unused.take_if(|unused| unused.leases.is_empty());
            return;
        }
        let Some(sealed) = self.sealed.last_mut() else {
            self.sealed_bytes = 0;
            return;
        };
        let mut spent = 0;
        for (key, &lease) in sealed.entries.leases.range::<[u8], _>(sealed.range.bounds()) {
            if spent >= entries_max {
                sealed.range.start = key.to_vec();
                return;
            }
            spent += 1 + key.len() / BYTES_PER_ENTRY;
            if has_lease(store, key, lease) {
                self.own.insert((key.clone(), lease));
            }
        }
        self.unused = self.sealed.pop().and_then(|sealed| Arc::into_inner(sealed.entries));
        // The adopted keys may refer to the blocks of an earlier checkpoint.
        self.restart_sharing(&[]);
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
    fn a_step_of_sharing_looks_up_few_keys_and_few_bytes() {
        for (key_bytes, lookups_max) in [(100, 16), (1 << 20, 1)] {
            let mut index = AttachedKeys::default();
            (0..20).for_each(|byte| index.bind(&vec![byte; key_bytes], LeaseId(1)));
            index.restart_sharing(b"");
            let lookups = std::cell::Cell::new(0);
            index.share(0, |_| {
                lookups.update(|count| count + 1);
                None
            });
            assert_eq!(lookups.get(), lookups_max, "with keys of {key_bytes} bytes");
        }
    }

    fn keys(index: &AttachedKeys, store: &Store, lease: Option<LeaseId>) -> Vec<Bytes> {
        index.keys_from(store, lease, &[]).map(AttachedKey::to_bytes).collect()
    }

    #[test]
    fn keys_are_sorted_and_detaching_leaves_no_entries() {
        let (one, two) = (LeaseId(1), LeaseId(-2));
        let store = Store::default();
        let mut index = AttachedKeys::default();
        ["b", "a", "c", "a"].iter().for_each(|key| index.bind(key.as_bytes(), one));
        assert_eq!(keys(&index, &store, Some(one)), ["a", "b", "c"]);
        index.bind(b"b", two);
        assert_eq!(keys(&index, &store, Some(one)), ["a", "c"], "a key has one lease");
        assert_eq!(keys(&index, &store, Some(two)), ["b"]);

        ["a", "c", "b", "never bound"]
            .iter()
            .for_each(|key| index.bind(key.as_bytes(), LeaseId::NONE));
        assert!(index.is_empty() && index.own.keys.is_empty() && index.memory_bytes() == 0);
    }

    #[test]
    fn two_shards_list_their_keys_at_any_point_of_an_adoption() {
        let mut random = cored_random::Random::new(3);
        let mut store = Store::default();
        let mut shards = [AttachedKeys::default(), AttachedKeys::default()];
        // The shard and the lease of each key.
        let mut model = [(0, LeaseId::NONE); 24];
        for revision in (2..20_000).map(crate::types::Revision) {
            let key = random.index(model.len());
            let (owner, _) = model[key];
            match random.below(8) {
                0 => {
                    let count = model[key..].iter().take_while(|it| it.0 == owner).count();
                    let end = key + 1 + random.index(count);
                    let range = KeyRange { start: vec![key as u8], end: Some(vec![end as u8]) };
                    let moved = shards[owner].export(&range);
                    shards[1 - owner].import(moved);
                    model[key..end].iter_mut().for_each(|it| it.0 = 1 - owner);
                }
                1..4 => {
                    let lease = LeaseId(random.below(3) as i64);
                    store.put((revision, 0), &[key as u8], b"", lease);
                    shards[owner].bind(&[key as u8], lease);
                    model[key].1 = lease;
                }
                _ => shards[random.index(2)].adopt(&store, 1 + random.index(20)),
            }
            for lease in [None, Some(LeaseId(1)), Some(LeaseId(2))] {
                let is_listed = |key: &u8| {
                    let (shard, id) = model[usize::from(*key)];
                    shard == owner && id.is_some() && lease.is_none_or(|lease| lease == id)
                };
                let expected: Vec<_> = (0..24).filter(is_listed).map(|key| vec![key]).collect();
                assert_eq!(keys(&shards[owner], &store, lease), expected);
            }
        }
        for shard in &mut shards {
            while shard.is_adopting() {
                shard.adopt(&store, 5);
            }
        }
        let leased = model.iter().filter(|(_, lease)| lease.is_some()).count() as u64;
        assert_eq!(shards[0].memory_bytes() + shards[1].memory_bytes(), leased * key_bytes(b"k"));
    }
}
