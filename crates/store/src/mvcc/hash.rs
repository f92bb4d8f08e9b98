//! A *digest* is a hash of all versions up to a revision. This file has the HashKV digest, which
//! matches etcd's for the same history, and a stronger digest of the same inputs that members
//! compare with each other. HashKV covers these bytes:
//!
//! ```text
//! bytes                      when
//! "key"                      once, at the start
//! revision, u64 big-endian   ┐
//! '_'                        │
//! sub, u64 big-endian        ├─ one input for each digested version, in version ID order
//! 't', only for a tombstone  │
//! mvccpb.KeyValue            ┘  (a tombstone's has only the key)
//! ```
//!
//! Each store yields the inputs for its own keys, and the engine merges all shards by version ID.

use twox_hash::XxHash3_64;

use super::checkpoint::HistoryMerge;
use super::{Store, VersionId, VersionRef};
use crate::types::{KeyRange, Revision};

/// Length of a key in etcd's backend, excluding the tombstone marker.
pub const REVISION_KEY_BYTES: usize = 17;
/// The suffix that marks a tombstone's key in etcd's backend.
pub const TOMBSTONE: u8 = b't';

/// [`Store::digest_inputs`] has a budget of versions. Large values take longer to hash, so this
/// many bytes of a value are charged as one extra version.
const BYTES_PER_VERSION: usize = 2 << 10;

/// A hash over all shards' [`Store::digest_inputs`], in version ID order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Digest {
    /// The digest that HashKV returns. It has a weakness: all values of one length that end in
    /// their own CRC-32C yield the same digest.
    Crc32c(u32),
    /// The digest that members compare with each other, because it lacks the CRC's weakness.
    Xxh3(u64),
}

impl Digest {
    /// The initial state of the HashKV digest.
    pub fn hash_kv() -> Digest {
        Digest::Crc32c(crc32c::crc32c(b"key"))
    }

    /// The initial state of the digest that members compare.
    pub fn content() -> Digest {
        Digest::Xxh3(0)
    }

    pub fn add(&mut self, input: &[u8]) {
        match self {
            Digest::Crc32c(crc) => *crc = crc32c::crc32c_append(*crc, input),
            Digest::Xxh3(hash) => *hash = XxHash3_64::oneshot_with_seed(*hash, input),
        }
    }

    /// The CRC, or the low 32 bits of the XXH3 hash.
    pub fn value(self) -> u32 {
        match self {
            Digest::Crc32c(crc) => crc,
            Digest::Xxh3(hash) => hash as u32,
        }
    }
}

/// The parameters and progress of an incremental pass over one store.
#[derive(Debug)]
pub struct HashWalk {
    /// Where the pass resumes. [`HashWalk::new`] describes the next three fields.
    from: VersionId,
    through: Revision,
    kept_at: Revision,
    compacted: Revision,
    /// The iterator state in the checkpoint, once reading it has started.
    checkpoint: Option<HistoryMerge>,
    /// The versions before `from` that were skipped because their values were not in memory, each
    /// with its key. The next call of `digest_inputs` retries them.
    unread: Vec<(VersionId, Vec<u8>)>,
}

impl HashWalk {
    /// A digest of revisions up to `through`, as HashKV computes it.
    ///
    /// A version at or below `compacted` is included only if it is its key's live version at
    /// `kept_at`. This makes the digest independent of garbage collection progress.
    ///
    /// `kept_at` is normally the request's revision. But if the member has no live key at that
    /// revision, etcd includes all versions that survive the compaction. To match it, the caller
    /// must then pass `compacted` as `kept_at`.
    pub fn new(through: Revision, kept_at: Revision, compacted: Revision) -> HashWalk {
        let from = (Revision::FIRST, 0);
        HashWalk { from, through, kept_at, compacted, checkpoint: None, unread: Vec::new() }
    }

    /// All inputs before this version ID have been returned.
    pub fn next(&self) -> VersionId {
        self.unread.first().map_or(self.from, |(id, _)| *id)
    }

    pub fn lacks_values(&self) -> bool {
        !self.unread.is_empty()
    }

    /// Must be called when the store's checkpoint or owned ranges change.
    pub fn checkpoint_changed(&mut self) {
        self.checkpoint = None;
    }
}

impl Store {
    /// Reads up to `versions_max` more versions, and passes their inputs to `each` in version ID
    /// order.
    ///
    /// An input whose value is [missing](Store::read_value) is left out. The next call then
    /// retries the omitted inputs, and reads no further versions. Those inputs thus reach `each`
    /// out of order.
    pub fn digest_inputs(
        &self,
        walk: &mut HashWalk,
        versions_max: usize,
        each: &mut dyn FnMut(VersionId, &[u8]),
    ) {
        let HashWalk { from, through, kept_at, compacted, .. } = *walk;
        let mut seen = 0;
        let mut next = None;
        let mut input = Vec::new();
        let unread = std::mem::take(&mut walk.unread);
        let mut add = |version: VersionRef<'_>| {
            input.clear();
            match self.read_with(version, |version| push_digest_input(&version, &mut input)) {
                Some(()) => each(version.id(), &input),
                None => walk.unread.push((version.id(), version.key.to_vec())),
            }
        };
        if !unread.is_empty() {
            // A version that is no longer found can be ignored. Only a compaction or a range move
            // removes one, and both restart the digest.
            for (id, key) in &unread {
                if let Some(version) = self.version_at(key, *id) {
                    add(version);
                }
            }
            return;
        }
        // Returns false, and leaves the version for the next call, once the budget is spent.
        let mut take = |version: VersionRef<'_>| {
            if seen >= versions_max {
                next = Some(version.id());
                return false;
            }
            seen += 1 + version.value.len() / BYTES_PER_VERSION;
            let kept = || self.get_at(version.key, kept_at).map(|kept| kept.id());
            if version.modified > compacted || kept() == Some(version.id()) {
                add(version);
            }
            true
        };
        let mut has_budget = true;
        if from.0 <= self.checkpoint.at()
            && let Some(mut history) = self.checkpoint.walk(walk.checkpoint.take(), from, through)
        {
            while let Some(version) = history.peek() {
                has_budget = take(version);
                if !has_budget {
                    break;
                }
                history.advance();
            }
            walk.checkpoint = Some(history.pause());
        }
        if has_budget {
            // A sealed layer may hold many versions of other stores' keys. To bound the work of
            // this call, pause after skipping `versions_max` of them.
            next = self.history_in_memory(&KeyRange::all(), from, through, versions_max, &mut take);
        }
        walk.from = next.unwrap_or((through.next(), 0));
    }
}

/// Appends a version's input: its key and value as stored in etcd's backend.
pub fn push_digest_input(version: &VersionRef<'_>, out: &mut Vec<u8>) {
    let (key, len) = revision_key(version.id(), version.is_tombstone());
    out.extend_from_slice(&key[..len]);
    version.put_value(out);
}

/// A version's key in etcd's backend, and its length, which is one greater for a tombstone.
pub fn revision_key(id: VersionId, tombstone: bool) -> ([u8; REVISION_KEY_BYTES + 1], usize) {
    let (revision, sub) = id;
    let mut key = [TOMBSTONE; REVISION_KEY_BYTES + 1];
    key[..8].copy_from_slice(&revision.0.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&u64::from(sub).to_be_bytes());
    (key, REVISION_KEY_BYTES + usize::from(tombstone))
}
