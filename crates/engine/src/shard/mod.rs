//! A shard: one lane's keys on this member, with their leases and watchers.
//!
//! It evaluates requests against the latest versions (`evaluate`), applies redo records (`apply`)
//! and serves reads (`reads`). The [engine](crate::Engine) drives it, and handles revisions,
//! commits and cross-shard operations.

mod apply;
mod evaluate;
mod reads;

pub use apply::OutgoingEvents;
pub use evaluate::{Context, Outcome, WRITE_KEYS, has_range_delete};
pub use reads::{Coverage, HistoryRead, HistoryReply, RangeTooLarge, Rows, encode_kvs, page_rows};

use std::sync::Arc;

use cored_store::lease;
use cored_store::limits::Limits;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::mvcc::{HeldValues, MissingValues, MovedLayers, ReplacedLayers, Store};
use cored_store::tenants::{Recount, Tenants};
use cored_store::types::{KeyRange, LeaseId, Revision};
use cored_store::watch::{MovedWatchers, Registry};

use crate::route::load::{SAMPLES_MAX, Sampler};

/// The keys of one lane, with their leases and watchers.
#[derive(Debug, Default)]
pub struct Shard {
    limits: Limits,
    store: Store,
    /// The *lease index*: the keys that are attached to each lease.
    attached: lease::AttachedKeys,
    /// The watchers of this shard's keys.
    registry: Registry,
    /// Samples the operations for the balancer.
    sampler: Sampler,
    /// The lowest and highest key changed so far by the large revision being applied.
    large_keys: Option<KeyBounds>,
    /// See [`Shard::take_work_keys`].
    work_keys: usize,
}

/// Both bounds are inclusive.
#[derive(Debug)]
struct KeyBounds {
    lowest: Vec<u8>,
    highest: Vec<u8>,
}

/// What the new owner of a range needs. It refers to immutable data, and holds no copies.
#[derive(Debug)]
pub struct MovedKeys {
    pub layers: MovedLayers,
    leases: lease::MovedBindings,
    watchers: MovedWatchers,
    /// See [`Store::hold_tallies`].
    _recounts: Vec<Recount>,
}

impl Shard {
    pub fn new(limits: Limits) -> Shard {
        Shard { limits, ..Shard::default() }
    }

    /// The highest revision applied here.
    pub fn highest(&self) -> Revision {
        self.store.highest()
    }

    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Provides values that were read from the disk for an operation's next attempt (R17); see
    /// [`Store::hold`].
    pub fn hold(&mut self, values: HeldValues) {
        self.store.hold(values);
    }

    /// Called after each attempt of an operation. Drops the values that were provided for it, and
    /// returns the values that it needed but did not find in memory; see [`Store::end_attempt`].
    #[inline]
    pub fn end_attempt(&mut self) -> Option<MissingValues> {
        self.store.end_attempt()
    }

    /// Compacts the history below `at`; see [`Store::compact`].
    pub fn compact(&mut self, at: Revision) {
        self.store.compact(at);
    }

    /// Collects garbage below `upto` in about `budget` versions; see [`Store::collect`]. Returns
    /// whether more remains.
    pub fn collect(&mut self, upto: Revision, budget: usize) -> bool {
        self.store.collect(upto, budget)
    }

    /// Sets the prefixes whose usage is counted; see [`Store::set_tenants`].
    pub fn set_tenants(&mut self, tenants: &Tenants) {
        self.store.set_tenants(tenants);
    }

    /// Counts about `keys_max` more keys toward the usage of the prefixes that have a limit; see
    /// [`Store::count_prefixes`].
    pub fn count_prefixes(&mut self, keys_max: usize) {
        self.store.count_prefixes(keys_max);
    }

    pub fn attached(&self) -> &lease::AttachedKeys {
        &self.attached
    }

    /// This shard's keys attached to `lease`, in order.
    pub fn attached_keys(&self, lease: LeaseId) -> impl Iterator<Item = &lease::AttachedKey> {
        self.attached.keys(&self.store, lease)
    }

    /// Like [`Shard::attached_keys`], as a list.
    pub fn keys_of(&self, lease: LeaseId) -> Vec<bytes::Bytes> {
        self.attached_keys(lease).map(lease::AttachedKey::to_bytes).collect()
    }

    /// The keys attached to `lease` as of revision `at`. Keys changed since then are looked up in
    /// the history, so `at` should be recent.
    pub fn keys_of_at(&self, lease: LeaseId, at: Revision) -> Vec<bytes::Bytes> {
        let mut changed = Vec::new();
        self.store.history(&KeyRange::all(), at.next(), self.highest(), &mut |version| {
            changed.push(bytes::Bytes::copy_from_slice(version.key));
            true
        });
        changed.sort_unstable();
        changed.dedup();
        let mut keys = self.keys_of(lease);
        keys.retain(|key| changed.binary_search(key).is_err());
        changed.retain(|key| self.store.get_at(key, at).is_some_and(|v| v.lease == lease));
        keys.append(&mut changed);
        keys.sort_unstable();
        keys
    }

    pub fn registry(&mut self) -> &mut Registry {
        &mut self.registry
    }

    pub fn sampler(&mut self) -> &mut Sampler {
        &mut self.sampler
    }

    /// Samples the first keys of `range`, as if each had been read.
    pub fn sample_stored_keys(&mut self, range: &KeyRange) {
        self.store.scan_some(range, Revision::MAX, SAMPLES_MAX, &mut |version| {
            self.sampler.record(version.key);
            true
        });
    }

    /// The operations since the last load report.
    pub fn sampled_operations(&self) -> u64 {
        self.sampler.operations()
    }

    /// Gives up `range`, and keeps the ranges `owned`. `at` is the core's revision, above which the
    /// range must have no version. The cost does not depend on what the range holds.
    pub fn export(&mut self, range: &KeyRange, at: Revision, owned: Vec<KeyRange>) -> MovedKeys {
        let layers = self.store.export(range, at);
        self.store.own(owned);
        MovedKeys {
            layers,
            leases: self.attached.export(range),
            watchers: self.registry.export(range),
            _recounts: self.store.hold_tallies(),
        }
    }

    /// Takes over a range that another shard has exported. `owned` includes that range.
    pub fn import(&mut self, moved: MovedKeys, owned: Vec<KeyRange>) {
        self.store.import(moved.layers);
        self.store.own(owned);
        self.attached.import(moved.leases);
        self.registry.import(moved.watchers);
    }

    /// Whether [`Shard::update_indexes`] has work.
    pub fn has_index_updates(&self) -> bool {
        self.registry.is_adopting() || self.attached.is_adopting() || self.attached.has_unshared()
    }

    /// Does a bounded step of the work that follows a range move or a swap. After a move, it
    /// [adopts](cored_store::moved) watchers and leased keys. After a swap, it replaces the lease
    /// index's copies of long keys by references into the checkpoint, to save memory.
    pub fn update_indexes(&mut self) {
        if self.registry.is_adopting() {
            self.registry.adopt(self.limits.adopted_entries);
        } else if self.attached.is_adopting() {
            self.attached.adopt(&self.store, self.limits.adopted_entries);
        } else {
            let find = |key: &[u8]| self.store.checkpoint()?.held_key(key);
            self.attached.share(self.limits.copied_key_bytes, find);
        }
    }

    /// Initializes the shard with the ranges `owned` and an optional checkpoint.
    ///
    /// # Panics
    /// If anything was applied before.
    pub fn begin(&mut self, owned: Vec<KeyRange>, checkpoint: Option<&Arc<Checkpoint>>) {
        self.store.own(owned);
        if let Some(checkpoint) = checkpoint {
            self.store.set_checkpoint(Arc::clone(checkpoint));
        }
    }

    /// Adds the checkpoint's leased keys that this shard owns to the lease index.
    pub fn load_leases(&mut self) {
        self.store.leased(&mut |key, lease| {
            // A long key shares the checkpoint's bytes instead of being copied.
            if key.len() > self.limits.copied_key_bytes
                && let Some(checkpoint) = self.store.checkpoint()
                && let Some(held) = checkpoint.held_key(key)
            {
                self.attached.insert((lease::AttachedKey::shared(held), lease));
            } else {
                self.attached.bind(key, lease);
            }
        });
    }

    /// Freezes all versions up to `at` for a checkpoint; see [`Store::freeze`].
    pub fn freeze(&mut self, at: Revision) {
        self.store.freeze(at);
    }

    /// Replaces the frozen layers and the old checkpoint with the new one; see [`Store::swap`].
    pub fn swap(&mut self, checkpoint: Arc<Checkpoint>) -> ReplacedLayers {
        // The lease index refers to long keys inside the old checkpoint's blocks, which keeps those
        // blocks in memory. `update_indexes` must therefore visit the keys again.
        //
        // A new checkpoint can be swapped in by steps, in key order. It is partial until the last
        // step. A partial one replaces only blocks from `earlier.merged_end()` on, where the
        // previous step ended. Skip the keys before that, so that the replaced blocks are freed
        // sooner.
        match self.store.checkpoint() {
            Some(earlier) if checkpoint.is_partial() => {
                self.attached.restart_sharing(earlier.merged_end())
            }
            _ => self.attached.restart_sharing(&[]),
        }
        self.store.swap(checkpoint)
    }
}

#[cfg(test)]
mod tests;
