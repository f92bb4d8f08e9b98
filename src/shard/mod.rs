//! One shard: the keys of one lane on this member, with their leases and watchers. It evaluates requests
//! against the newest versions (`evaluate`), installs redo records (`install`) and answers reads
//! (`reads`). The [engine](crate::engine) calls it, and takes care of revisions, commits and operations
//! over several shards.

mod evaluate;
mod install;
mod reads;

pub use evaluate::{Context, Outcome};
pub use install::Outgoing;
pub use reads::{Coverage, HistoryReply, Rows, SLICE_BYTES, TooLong, encode_kvs};

use std::sync::Arc;

use crate::keys::{KeyRange, LeaseId, Revision};
use crate::lease;
use crate::mvcc::base::{Base, Corrupt};
use crate::mvcc::{Piece, Replaced, Store};
use crate::route::balance::Sampler;
use crate::watch::{Registry, WatcherPiece};

/// Keys with a lease in one piece of a range that moves.
const LEASES_MAX: usize = 1024;

/// The keys of one lane, with their leases and watchers.
#[derive(Debug, Default)]
pub struct Shard {
    store: Store,
    attached: lease::AttachedKeys,
    registry: Registry,
    sampler: Sampler,
    /// While a large revision is applied: the lowest and the highest key that it has changed here.
    large_keys: Option<(Vec<u8>, Vec<u8>)>,
}

/// A part of a range that moves to another shard. Its size is bounded.
#[derive(Debug)]
pub struct Moving {
    /// Keys with all their versions that are in memory.
    pub piece: Piece,
    /// Keys and their leases, also of keys whose versions are in the checkpoint.
    pub leases: Vec<lease::Binding>,
    /// Watchers of the range; only in its first part.
    pub watchers: Vec<WatcherPiece>,
}

impl Shard {
    /// The highest revision installed here.
    #[must_use]
    pub fn highest(&self) -> Revision {
        self.store.highest()
    }

    /// The keys with their versions.
    #[must_use]
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Compacts the history below `at`; see [`Store::compact`].
    pub fn compact(&mut self, at: Revision) {
        self.store.compact(at);
    }

    /// Removes some garbage below `upto`. Returns whether there is more.
    pub fn collect(&mut self, upto: Revision, budget: usize) -> bool {
        self.store.collect(upto, budget)
    }

    /// The keys of this shard that are attached to leases.
    #[must_use]
    pub fn attached(&self) -> &lease::AttachedKeys {
        &self.attached
    }

    /// The keys of a lease in this shard, in order.
    #[must_use]
    pub fn keys_of(&self, lease: LeaseId) -> Vec<bytes::Bytes> {
        self.attached.keys(lease).map(bytes::Bytes::copy_from_slice).collect()
    }

    /// Whether a key of `range` is attached to one of `leases`, or with `None` to any lease.
    #[must_use]
    pub fn holds(&self, leases: Option<&[LeaseId]>, range: &KeyRange) -> bool {
        match leases {
            None => self.attached.holds(None, range),
            Some(leases) => leases.iter().any(|lease| self.attached.holds(Some(*lease), range)),
        }
    }

    /// The keys of a lease at revision `at`. `attached` has only the newest lease of each key, so keys that have
    /// changed since `at` are read from the history. So `at` should not be far below the newest revision.
    #[must_use]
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

    /// The watchers of this shard.
    pub fn registry(&mut self) -> &mut Registry {
        &mut self.registry
    }

    /// Samples of the keys that are used.
    pub fn sampler(&mut self) -> &mut Sampler {
        &mut self.sampler
    }

    /// Removes a part of a range, and all its watchers, to move them to another shard. Returns whether this was
    /// the last part. Versions in the checkpoint need not move: the new owner reads them there.
    pub fn export(&mut self, range: &KeyRange, max_bytes: usize) -> (Moving, bool) {
        let piece = self.store.export(range, max_bytes);
        let (leases, all) = self.attached.take(range, LEASES_MAX);
        let watchers = self.registry.export(range);
        let last = all && self.store.first_key(range).is_none();
        (Moving { piece, leases, watchers }, last)
    }

    /// Adds a part that another shard has exported.
    pub fn import(&mut self, moving: Moving) {
        for (key, lease) in &moving.leases {
            self.attached.bind(key, *lease);
        }
        self.store.import(moving.piece);
        self.registry.import(moving.watchers);
    }

    /// Starts with a checkpoint. The keys in `owned` belong to this shard; their leases are read from the
    /// checkpoint.
    ///
    /// # Errors
    /// [`Corrupt`] for the first damaged block with a lease: then not all keys of the leases are known.
    ///
    /// # Panics
    /// If anything was installed before.
    pub fn set_base(&mut self, base: Arc<Base>, owned: Vec<KeyRange>) -> Result<(), Corrupt> {
        self.store.own(owned);
        self.store.set_base(base);
        self.store.leased(&mut |key, lease| self.attached.bind(key, lease))
    }

    /// Starts with the keys in `owned` of a checkpoint, if there is one. Returns whether all keys of the leases
    /// are known, which is false if a block is damaged. Then no lease may end until a restart can read all
    /// blocks, since some of its keys would not be deleted. This remains so if an operator ends the alarm.
    pub fn begin(&mut self, owned: Vec<KeyRange>, base: Option<&Arc<Base>>) -> bool {
        match base {
            Some(base) => self.set_base(Arc::clone(base), owned).is_ok(),
            None => {
                self.own(owned);
                true
            }
        }
    }

    /// As [`Shard::begin`], with a store that contains the checkpoint and newer versions. `binds` says whether any
    /// of these newer versions has a lease.
    pub fn begin_with(&mut self, store: Store, owned: Vec<KeyRange>, binds: bool) -> bool {
        self.store = store;
        self.store.own(owned);
        let known = self.store.leased(&mut |key, lease| self.attached.bind(key, lease)).is_ok();
        if binds || !self.attached.is_empty() {
            let above = self.store.base().map_or(Revision::ZERO, |base| base.at()).next();
            self.store.history(&KeyRange::all(), above, Revision::MAX, &mut |version| {
                self.attached.bind(version.key, version.lease);
                true
            });
        }
        known
    }

    /// Sets the key ranges that this shard owns, by the newest range map.
    pub fn own(&mut self, ranges: Vec<KeyRange>) {
        self.store.own(ranges);
    }

    /// Freezes all versions up to `at` for a checkpoint; see [`Store::freeze`].
    pub fn freeze(&mut self, at: Revision) {
        self.store.freeze(at);
    }

    /// Replaces the frozen layer and the old checkpoint by the new one; see [`Store::swap`].
    pub fn swap(&mut self, base: Arc<Base>) -> Replaced {
        self.store.swap(base)
    }
}

#[cfg(test)]
mod tests;
