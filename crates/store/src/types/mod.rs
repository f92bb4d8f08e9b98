//! Basic types for all modules: revisions, positions, key ranges, and lease, lane and core IDs.

pub mod intervals;
pub mod set;

use std::fmt;
use std::ops::Bound;

/// The sequence number of a write. A new store is at revision 1, and the first write gets 2.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Revision(pub i64);

impl Revision {
    /// Lower than any version's revision.
    pub const ZERO: Revision = Revision(0);
    /// The compaction revision before the first compaction. As in etcd it is -1, so that a new
    /// store can be compacted at 0.
    pub const NEVER: Revision = Revision(-1);
    /// The revision of an empty store, as in etcd.
    pub const FIRST: Revision = Revision(1);
    /// A restored store starts below this revision. No real store reaches it, and the revision of one
    /// that started higher could overflow.
    pub const RESTORE_LIMIT: Revision = Revision(1 << 62);
    pub const MAX: Revision = Revision(i64::MAX);

    pub fn next(self) -> Revision {
        Revision(self.0 + 1)
    }

    pub fn prev(self) -> Revision {
        Revision(self.0 - 1)
    }
}

impl fmt::Debug for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A place in the cluster's history, which consists of writes and control records. Each record
/// increments one of the two counts, so positions have no gaps, and the state of the cluster is a
/// function of the position.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Position {
    /// The revision of the latest write.
    pub revision: Revision,
    /// The number of control records so far.
    pub others: u64,
}

impl Position {
    /// The position of an empty store.
    pub const START: Position = Position { revision: Revision::FIRST, others: 0 };
    pub const MAX: Position = Position { revision: Revision::MAX, others: u64::MAX };

    /// The position of a write that follows this position.
    pub fn next_write(self) -> Position {
        Position { revision: self.revision.next(), ..self }
    }

    /// The position of a control record that follows this position. It is also the lowest
    /// `Position` that compares greater than `self`.
    pub fn next_control(self) -> Position {
        Position { others: self.others + 1, ..self }
    }

    /// The previous position, given that the record at `self` is a write.
    pub fn before_write(self) -> Position {
        Position { revision: self.revision.prev(), ..self }
    }

    /// The previous position, given that the record at `self` is a control record.
    pub fn before_control(self) -> Position {
        Position { others: self.others - 1, ..self }
    }
}

/// The lowest position with this revision. A position is at or above the result exactly if its
/// revision is at least `revision`, so waiting for the result waits for the revision.
impl From<Revision> for Position {
    fn from(revision: Revision) -> Position {
        Position { revision, others: 0 }
    }
}

/// For example `7+2`: revision 7, after two control records.
impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.revision, self.others)
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A lease ID; 0 means no lease.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Debug)]
pub struct LeaseId(pub i64);

impl LeaseId {
    pub const NONE: LeaseId = LeaseId(0);

    pub fn is_some(self) -> bool {
        self.0 != 0
    }
}

/// Identifies a lane (a Raft group) and its shard. The ID is the same on all members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LaneId(pub u16);

/// Identifies one of this member's cores.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct CoreId(pub u16);

/// The half-open key range `[start, end)`.
///
/// A single key `k` is represented as `[k, k + "\0")`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct KeyRange {
    pub start: Vec<u8>,
    /// `None` if unbounded.
    pub end: Option<Vec<u8>>,
}

impl KeyRange {
    pub fn all() -> KeyRange {
        KeyRange { start: Vec::new(), end: None }
    }

    pub fn single(key: &[u8]) -> KeyRange {
        let mut end = Vec::with_capacity(key.len() + 1);
        end.extend_from_slice(key);
        end.push(0);
        KeyRange { start: key.to_vec(), end: Some(end) }
    }

    /// Converts an etcd request's range. An empty `range_end` means the single key, and `\0` means
    /// all keys from `key` on. An inverted range is valid and empty.
    pub fn from_request(key: &[u8], range_end: &[u8]) -> KeyRange {
        match range_end {
            [] => KeyRange::single(key),
            // "\0" is the smallest valid key, so this range covers all keys.
            [0] if key == [0] => KeyRange::all(),
            [0] => KeyRange { start: key.to_vec(), end: None },
            end => KeyRange { start: key.to_vec(), end: Some(end.to_vec()) },
        }
    }

    /// Returns the key if this is a single-key range.
    pub fn as_single(&self) -> Option<&[u8]> {
        let prefix = self.end.as_ref()?.strip_suffix(&[0])?;
        if prefix == self.start { Some(&self.start) } else { None }
    }

    /// The bounds for `BTreeMap::range`, which may panic if this range is empty.
    pub fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (
            Bound::Included(&self.start),
            self.end.as_deref().map_or(Bound::Unbounded, Bound::Excluded),
        )
    }

    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        key >= self.start.as_slice() && self.end.as_ref().is_none_or(|end| key < end.as_slice())
    }

    /// Whether all keys of the range are below `key`.
    pub fn ends_before(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_some_and(|end| end.as_slice() <= key)
    }

    pub fn overlaps(&self, other: &KeyRange) -> bool {
        !self.is_empty()
            && !other.is_empty()
            && self.end.as_ref().is_none_or(|end| other.start < *end)
            && other.end.as_ref().is_none_or(|end| self.start < *end)
    }

    /// Whether `other` is a subset of this range.
    pub fn covers(&self, other: &KeyRange) -> bool {
        if other.is_empty() {
            return true;
        }
        if other.start < self.start {
            return false;
        }
        match (&self.end, &other.end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(mine), Some(theirs)) => theirs <= mine,
        }
    }

    /// Returns `None` if the intersection is empty.
    pub fn intersect(&self, other: &KeyRange) -> Option<KeyRange> {
        let start = (&self.start).max(&other.start);
        let end = self.end.iter().chain(&other.end).min();
        if end.is_some_and(|end| end <= start) {
            return None;
        }
        Some(KeyRange { start: start.clone(), end: end.cloned() })
    }

    /// The parts of this range before and after `other`, unless they are empty. `other` must not
    /// be empty.
    pub fn without(&self, other: &KeyRange) -> impl Iterator<Item = KeyRange> {
        let before = KeyRange { start: Vec::new(), end: Some(other.start.clone()) };
        let after = other.end.clone().map(|start| KeyRange { start, end: None });
        [before].into_iter().chain(after).filter_map(|side| self.intersect(&side))
    }
}

/// The `range_end` that selects all keys starting with `prefix`. It is `\0`, which means unbounded,
/// if `prefix` is empty or has only 0xff bytes.
pub fn prefix_end(prefix: &[u8]) -> Vec<u8> {
    let kept = prefix.iter().rposition(|byte| *byte != u8::MAX);
    let Some(last) = kept else { return vec![0] };
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    end
}

/// Displays a key quoted and escaped, and truncated if it is long.
#[derive(Clone, Copy, Debug)]
pub struct DisplayKey<'a>(pub &'a [u8]);

impl fmt::Display for DisplayKey<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const BYTES_MAX: usize = 48;
        let DisplayKey(key) = *self;
        if key.len() > BYTES_MAX {
            write!(f, "\"{}…\" ({} bytes)", key[..BYTES_MAX].escape_ascii(), key.len())
        } else {
            write!(f, "\"{}\"", key.escape_ascii())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_key_is_truncated_for_display() {
        assert_eq!(DisplayKey(b"a\"\xff").to_string(), r#""a\"\xff""#);
        let shown = format!("\"{}…\" (100 bytes)", "x".repeat(48));
        assert_eq!(DisplayKey(&[b'x'; 100]).to_string(), shown);
    }

    #[test]
    fn requests_become_ranges_as_in_etcd() {
        assert_eq!(KeyRange::from_request(b"a", b"").as_single(), Some(&b"a"[..]));
        assert_eq!(KeyRange::from_request(b"\0", b"\0"), KeyRange::all());
        assert!(KeyRange::from_request(b"a", b"\0").contains(b"zzz"));
        assert!(!KeyRange::from_request(b"b", b"\0").contains(b"a"));
        assert!(KeyRange::from_request(b"b", b"a").is_empty());
    }

    #[test]
    fn ranges_overlap_only_if_they_share_a_key() {
        let ab = KeyRange { start: b"a".to_vec(), end: Some(b"b".to_vec()) };
        let bc = KeyRange { start: b"b".to_vec(), end: Some(b"c".to_vec()) };
        assert!(!ab.overlaps(&bc));
        assert!(KeyRange::all().overlaps(&ab));
        assert!(KeyRange::all().covers(&ab) && !ab.covers(&KeyRange::all()));
        assert_eq!(KeyRange::all().intersect(&bc), Some(bc.clone()));
        assert_eq!(ab.intersect(&bc), None);
    }
}
