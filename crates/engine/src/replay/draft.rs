//! Drafts: shard stores that are built while the logs are still being read, to speed up startup.
//! Each lane's writes are applied to its own draft.
//!
//! Which records are void and which lane owns a key is known only after all logs have been read
//! (R6, R10). At that point:
//!
//! - Records above the next epoch's resume revision are void, and are removed.
//! - Keys written by several lanes, after a range move or by a cross-shard transaction, are merged.
//!   The owning lane receives all their versions in revision order (R8).
//!
//! A draft must not contain records voided by an earlier epoch, since their revisions were reused.
//! If there are any, all drafts are discarded, and the logs are read again for a full replay.

use std::fmt;
use std::sync::Arc;

use cored_store::mvcc::base::Base;
use cored_store::mvcc::{Batch, Store, VersionId};
use cored_store::redo::{ChangeRef, Writes};
use cored_store::types::{KeyRange, Revision};

use crate::route::RangeMap;
use crate::shard::Shard;

/// Key and value bytes per batch. Batches are sorted, so a large one inserts several keys per index
/// leaf.
const BATCH_BYTES: usize = 4 << 20;

#[derive(Debug, Default)]
pub(super) struct Collector {
    /// The revision and the first sub-revision of the last record.
    latest: VersionId,
    batch: Option<Batch>,
}

impl Collector {
    /// Adds one record's writes. Returns false if they are out of order, which rules out a draft.
    pub(super) fn write(&mut self, at: Revision, writes: Writes<'_>) -> bool {
        let first = (at, writes.part.map_or(0, |part| part.first_sub));
        if first <= self.latest {
            // The revision was reused, so the earlier records with it are void.
            return false;
        }
        self.latest = first;
        // Reserve an extra eighth for headers and for the last record, which can overshoot.
        let batch = self.batch.get_or_insert_with(|| Batch::with_capacity(BATCH_BYTES / 8 * 9));
        for (sub, (key, change)) in writes.numbered() {
            let at = (at, sub);
            match change {
                ChangeRef::Put { value, create, version, lease } => {
                    batch.put(at, key, value, (create, version), lease);
                }
                ChangeRef::Delete => batch.delete(at, key),
            }
        }
        true
    }

    /// Takes the batch, if it is large enough or `all` is set.
    pub(super) fn take(&mut self, all: bool) -> Option<Batch> {
        self.batch.take_if(|batch| all || batch.bytes() >= BATCH_BYTES)
    }
}

/// A shard's store under construction. It holds the writes of one lane until `Draft::settle` moves
/// each key to the draft of its owner.
pub struct Draft {
    store: Store,
    has_leases: bool,
    /// The range map version used by [`Draft::settle`].
    map_version: u64,
}

impl Draft {
    pub fn new(base: Option<&Arc<Base>>) -> Draft {
        // The store owns all keys for now, because applying a tombstone must find the key in the
        // checkpoint.
        let mut store = Store::new();
        if let Some(base) = base {
            store.set_base(Arc::clone(base));
        }
        Draft { store, has_leases: false, map_version: 0 }
    }

    pub fn apply(&mut self, writes: Batch) {
        self.has_leases |= writes.has_leases();
        self.store.apply_batch(writes);
    }

    /// Removes versions above `resume_revision`, and moves each key to the draft of its owner in
    /// `map`.
    pub(super) fn settle(drafts: &mut [Draft], resume_revision: Revision, map: &RangeMap) {
        for draft in &mut *drafts {
            draft.map_version = map.version();
            if draft.store.highest() > resume_revision {
                draft.store.drop_above(resume_revision);
            }
        }
        let owners = map.split(&KeyRange::all()).into_iter();
        let owners: Vec<_> = owners.map(|(range, lane)| (range, lane.0)).collect();
        let mut stores: Vec<_> = drafts.iter_mut().map(|draft| &mut draft.store).collect();
        let got = Store::redistribute(&mut stores, &owners);
        let has_leases = drafts.iter().any(|draft| draft.has_leases);
        drafts.iter_mut().zip(got).for_each(|(draft, got)| draft.has_leases |= got && has_leases);
    }

    /// Whether the draft was settled with this version of the map.
    pub fn matches_map(&self, map: &RangeMap) -> bool {
        self.map_version == map.version()
    }

    /// Makes this the store of `shard`, which owns the ranges `owned`. Returns whether all leased
    /// keys are known; see `Shard::init_with`.
    pub fn begin(self, shard: &mut Shard, owned: Vec<KeyRange>) -> bool {
        shard.init_with(self.store, owned, self.has_leases)
    }
}

impl fmt::Debug for Draft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Draft").field("store", &self.store).finish_non_exhaustive()
    }
}
