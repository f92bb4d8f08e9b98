//! The HashKV digest, equal to etcd's on equal histories.
//!
//! ```text
//! "key"                                  once
//! main  u64 big-endian                   then for each digested version, in order
//! '_'
//! sub   u64 big-endian
//! 't'                                    tombstones only
//! mvccpb.KeyValue                        of a tombstone only the key
//! ```
//!
//! A store returns the records of its own keys. The engine merges those of all shards by position.

use super::base::HistoryMerge;
use super::{Position, Store, VersionRef};
use crate::keys::{KeyRange, Revision};

/// Length of a key in etcd's backend, without the mark of a tombstone.
pub const REVISION_KEY_BYTES: usize = 17;
/// The mark of a tombstone.
pub const TOMBSTONE: u8 = b't';

/// CRC-32C over the records of [`Store::hash_records`], of all shards in the order of their positions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Digest(u32);

impl Default for Digest {
    fn default() -> Digest {
        Digest::new()
    }
}

impl Digest {
    /// The digest of an empty member.
    #[must_use]
    pub fn new() -> Digest {
        Digest(crc32c::crc32c(b"key"))
    }

    /// Adds a record.
    pub fn add(&mut self, record: &[u8]) {
        self.0 = crc32c::crc32c_append(self.0, record);
    }

    /// What HashKV answers.
    #[must_use]
    pub fn value(self) -> u32 {
        self.0
    }
}

/// The parameters and the progress of a digest of one store.
#[derive(Debug)]
pub struct HashWalk {
    /// The next position.
    from: Position,
    through: Revision,
    kept_at: Revision,
    compacted: Revision,
    /// The position in the base, if reading it has begun.
    base: Option<HistoryMerge>,
}

impl HashWalk {
    /// A digest of revisions up to `through`, as HashKV computes it.
    ///
    /// Of versions up to `compacted`, only those are included that are live and the newest of their key at `kept_at`,
    /// the revision of the request. So the digest is the same before, during and after garbage collection. As in
    /// etcd there is one exception: if no key of the member has a value at that revision, all versions that a
    /// compaction keeps are included; then `kept_at` must be `compacted`.
    #[must_use]
    pub fn new(through: Revision, kept_at: Revision, compacted: Revision) -> HashWalk {
        HashWalk { from: (Revision::FIRST, 0), through, kept_at, compacted, base: None }
    }

    /// All records before this position were returned.
    #[must_use]
    pub fn next(&self) -> Position {
        self.from
    }

    /// Must be called when the store has got another base or other ranges.
    pub fn base_changed(&mut self) {
        self.base = None;
    }
}

impl Store {
    /// Continues a digest: passes the next records to `each` in order. Reads `versions_max` versions, unless fewer
    /// are left.
    pub fn hash_records(
        &self,
        walk: &mut HashWalk,
        versions_max: usize,
        each: &mut dyn FnMut(Position, &[u8]),
    ) {
        let HashWalk { from, through, kept_at, compacted, .. } = *walk;
        let (mut seen, mut next) = (0, None);
        let mut record = Vec::new();
        let mut take = |version: VersionRef<'_>| {
            if seen == versions_max {
                next = Some(version.position());
                return false;
            }
            seen += 1;
            let kept = || self.get_at(version.key, kept_at).map(|kept| kept.position());
            if version.modified > compacted || kept() == Some(version.position()) {
                record.clear();
                push_record(&version, &mut record);
                each(version.position(), &record);
            }
            true
        };
        let mut all = true;
        if from.0 <= self.base.at()
            && let Some(mut history) = self.base.walk(walk.base.take(), from, through)
        {
            while let Some(version) = history.peek() {
                // Skip damaged blocks. The caller finds them with `Store::bad_reads`.
                let Ok(version) = version else { continue };
                all = take(version);
                if !all {
                    break;
                }
                history.advance();
            }
            walk.base = Some(history.pause());
        }
        if all {
            self.history_in_memory(&KeyRange::all(), from, through, usize::MAX, &mut take);
        }
        walk.from = next.unwrap_or((through.next(), 0));
    }
}

/// The record of a version: its key in etcd's backend, then its value there.
pub fn push_record(version: &VersionRef<'_>, out: &mut Vec<u8>) {
    let (key, len) = revision_key(version.position(), version.is_tombstone());
    out.extend_from_slice(&key[..len]);
    version.put_value(out);
}

/// The key of a version in etcd's backend, and its length: that of a tombstone has one more byte.
#[must_use]
pub fn revision_key(at: Position, tombstone: bool) -> ([u8; REVISION_KEY_BYTES + 1], usize) {
    let mut key = [TOMBSTONE; REVISION_KEY_BYTES + 1];
    key[..8].copy_from_slice(&at.0.0.to_be_bytes());
    key[8] = b'_';
    key[9..17].copy_from_slice(&u64::from(at.1).to_be_bytes());
    (key, REVISION_KEY_BYTES + usize::from(tombstone))
}
