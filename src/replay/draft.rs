//! A draft is the store of a shard that is built while the logs are still being read, which makes a start
//! faster. Each lane has a draft, into which its own writes are installed.
//!
//! Which records are void, and which lane owns a key, is known only when all logs were read (R5, R10). Then
//!
//! - records above the cut of the next epoch, which are void, are removed;
//! - keys that several lanes have written are put together. That happens if their range has moved, or in a
//!   transaction over several shards. The lane that owns the key gets all its versions, in the order of their
//!   revisions (R8).
//!
//! A draft must not contain records that an earlier epoch has voided, since their revisions were used again.
//! If there are any, all drafts of the member are dropped, the logs are read again, and everything is replayed.

use std::fmt;
use std::sync::Arc;

use crate::keys::{KeyRange, Revision};
use crate::mvcc::base::Base;
use crate::mvcc::{Batch, Position, Store};
use crate::redo::{SeenChange, Writes};
use crate::route::RangeMap;
use crate::shard::Shard;

/// Key and value bytes that are installed together. They are sorted, so a large batch has several keys for each
/// leaf of the index.
const BATCH_BYTES: usize = 4 << 20;

/// Collects the writes of a lane in batches.
#[derive(Debug, Default)]
pub(super) struct Collector {
    /// The revision and the first sub-revision of the last record.
    newest: Position,
    batch: Option<Batch>,
}

impl Collector {
    /// Adds the writes of one record. Returns false if there can be no draft.
    pub(super) fn write(&mut self, at: Revision, writes: Writes<'_>) -> bool {
        let first = (at, writes.part.map_or(0, |part| part.first_sub));
        if first <= self.newest {
            // The revision was used twice: the earlier records with it are void.
            return false;
        }
        self.newest = first;
        // An eighth more, for headers and for the last record, which can exceed the limit.
        let batch = self.batch.get_or_insert_with(|| Batch::with_capacity(BATCH_BYTES / 8 * 9));
        for (sub, (key, change)) in writes.numbered() {
            let at = (at, sub);
            match change {
                SeenChange::Put { value, create, version, lease } => {
                    batch.put(at, key, value, (create, version), lease);
                }
                SeenChange::Delete => batch.delete(at, key),
            }
        }
        true
    }

    /// Takes the batch, if it is large enough or `all` is set.
    pub(super) fn take(&mut self, all: bool) -> Option<Batch> {
        self.batch.take_if(|batch| all || batch.bytes() >= BATCH_BYTES)
    }
}

/// First the writes of one lane; after `Draft::settle` the keys that its shard owns.
pub struct Draft {
    store: Store,
    /// Whether any version has a lease.
    binds: bool,
    /// The version of the range map in [`Draft::settle`].
    map_version: u64,
}

impl Draft {
    /// A draft with the checkpoint `base` and no newer versions.
    #[must_use]
    pub fn new(base: Option<&Arc<Base>>) -> Draft {
        // The store owns all keys for now: to install a tombstone, it must find the key in the checkpoint.
        let mut store = Store::new();
        if let Some(base) = base {
            store.set_base(Arc::clone(base));
        }
        Draft { store, binds: false, map_version: 0 }
    }

    /// Installs the next writes of the lane.
    pub fn install(&mut self, writes: Batch) {
        self.binds |= writes.binds();
        self.store.install_all(writes);
    }

    /// Removes versions above `cut`, and gives each draft the keys that its lane owns by `map`.
    pub(super) fn settle(drafts: &mut [Draft], cut: Revision, map: &RangeMap) {
        for draft in &mut *drafts {
            draft.map_version = map.version();
            if draft.store.highest() > cut {
                draft.store.drop_above(cut);
            }
        }
        let owners = map.pieces(&KeyRange::all()).into_iter();
        let owners: Vec<_> = owners.map(|(range, lane)| (range, lane.0)).collect();
        let mut stores: Vec<_> = drafts.iter_mut().map(|draft| &mut draft.store).collect();
        let got = Store::redistribute(&mut stores, &owners);
        let binds = drafts.iter().any(|draft| draft.binds);
        drafts.iter_mut().zip(got).for_each(|(draft, got)| draft.binds |= got && binds);
    }

    /// Whether the draft has the keys of its lane by this map.
    #[must_use]
    pub fn knows(&self, map: &RangeMap) -> bool {
        self.map_version == map.version()
    }

    /// Makes this the store of `shard`, which owns the ranges `owned`. Returns whether all keys of the leases are
    /// known; see [`Shard::begin`].
    pub fn begin(self, shard: &mut Shard, owned: Vec<KeyRange>) -> bool {
        shard.begin_with(self.store, owned, self.binds)
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Draft").field("store", &self.store).finish_non_exhaustive()
    }
}
