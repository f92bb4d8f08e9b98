//! A user's effective permissions: the union of its roles' readable and writable key ranges.

use std::collections::BTreeMap;
use std::ops::Bound::{Included, Unbounded};

use cored_proto::authpb::{self, permission::Type};

use crate::types::KeyRange;

#[derive(Clone, Debug, Default)]
pub(super) struct Permissions {
    pub(super) read: Keys,
    pub(super) write: Keys,
}

impl Permissions {
    pub(super) fn of<'a>(permissions: impl Iterator<Item = &'a authpb::Permission>) -> Permissions {
        let mut merged = Permissions::default();
        for permission in permissions {
            // An unknown permission type grants nothing, as in etcd.
            let (read, write) = match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => (true, false),
                Ok(Type::Write) => (false, true),
                Ok(Type::Readwrite) => (true, true),
                Err(_) => (false, false),
            };
            for (wanted, keys) in [(read, &mut merged.read), (write, &mut merged.write)] {
                if wanted {
                    keys.add(&permission.key, &permission.range_end);
                }
            }
        }
        merged
    }
}

/// A key set, stored as disjoint, non-adjacent ranges. Maps start to end (`None` if unbounded).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Keys(BTreeMap<Vec<u8>, Option<Vec<u8>>>);

impl Keys {
    /// Adds a permission's range. An empty `range_end` means a single key, a zero byte means
    /// unbounded.
    fn add(&mut self, key: &[u8], range_end: &[u8]) {
        let mut start = key.to_vec();
        let mut end = match range_end {
            [] => Some([key, b"\0"].concat()),
            [0] => None,
            end => Some(end.to_vec()),
        };
        // Such permissions can no longer be granted, but very old stores may contain them.
        if key.is_empty() || end.as_ref().is_some_and(|end| *end <= start) {
            return;
        }
        // Merge every range that overlaps or is adjacent to this one.
        while let Some((first, last)) = self.before_end(end.as_deref())
            && last.as_ref().is_none_or(|last| *last >= start)
        {
            let first = first.clone();
            let last = self.0.remove(&first).expect("the range was just found");
            start = start.min(first);
            end = match (end, last) {
                (Some(a), Some(b)) => Some(a.max(b)),
                _ => None,
            };
        }
        self.0.insert(start, end);
    }

    fn before_end(&self, end: Option<&[u8]>) -> Option<(&Vec<u8>, &Option<Vec<u8>>)> {
        match end {
            Some(end) => self.up_to(end),
            None => self.0.last_key_value(),
        }
    }

    /// The last range that starts at or before `key`.
    fn up_to(&self, key: &[u8]) -> Option<(&Vec<u8>, &Option<Vec<u8>>)> {
        self.0.range::<[u8], _>((Unbounded, Included(key))).next_back()
    }

    /// The complement of the set, in ascending order.
    pub(super) fn gaps(&self) -> Vec<KeyRange> {
        let mut gaps = Vec::with_capacity(self.0.len() + 1);
        let mut start = Some(Vec::new());
        for (first, last) in &self.0 {
            let begin = start.take().expect("only the last range is unbounded");
            gaps.push(KeyRange { start: begin, end: Some(first.clone()) });
            start.clone_from(last);
        }
        gaps.extend(start.map(|start| KeyRange { start, end: None }));
        gaps
    }

    /// Whether the set contains the whole range. For an inverted (empty) range, it must contain
    /// `key`.
    pub(super) fn cover(&self, key: &[u8], range_end: &[u8]) -> bool {
        let Some((_, last)) = self.up_to(key) else { return false };
        let Some(last) = last else { return true };
        let whole = match range_end {
            [] => true,
            [0] => false,
            end => end <= last.as_slice(),
        };
        whole && key < last.as_slice()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(ranges: &[(&str, &str)]) -> Keys {
        let mut keys = Keys::default();
        ranges.iter().for_each(|(key, end)| keys.add(key.as_bytes(), end.as_bytes()));
        keys
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let joined = keys(&[("a", "c"), ("x", ""), ("c", "e"), ("g", "m"), ("d", "h")]);
        let ranges: Vec<_> = joined.0.into_iter().collect();
        let range = |start: &str, end: &str| (start.into(), Some(end.into()));
        assert_eq!(ranges, [range("a", "m"), range("x", "x\0")]);
        assert_eq!(keys(&[("c", "e"), ("x", ""), ("b", "\0")]), keys(&[("b", "\0")]));
        assert_eq!(keys(&[("", ""), ("", "\0"), ("b", "a"), ("b", "b")]), Keys::default());
    }

    #[test]
    fn gaps_are_the_complement_of_the_ranges() {
        let range = |start: &str, end: &str| KeyRange {
            start: start.into(),
            end: (end != "∞").then(|| end.into()),
        };
        assert_eq!(keys(&[]).gaps(), [KeyRange::all()]);
        let some = keys(&[("b", "c"), ("k", "")]);
        assert_eq!(some.gaps(), [range("", "b"), range("c", "k"), range("k\0", "∞")]);
        assert_eq!(keys(&[("b", "\0")]).gaps(), [range("", "b")]);
    }

    #[test]
    fn a_partially_covered_range_is_not_covered() {
        let some = keys(&[("a", "c"), ("c", "e"), ("k", ""), ("x", "\0")]);
        for (key, end, covered) in [
            ("a", "", true),
            ("d", "", true),
            ("e", "", false),
            ("A", "", false),
            ("b", "e", true),
            ("b", "f", false),
            ("b", "\0", false),
            ("k", "", true),
            ("k", "k\0", true),
            ("k", "\0", false),
            ("k", "l", false),
            ("x", "\0", true),
            ("y", "\0", true),
            ("\0", "\0", false),
            ("d", "b", true),
            ("f", "b", false),
        ] {
            assert_eq!(some.cover(key.as_bytes(), end.as_bytes()), covered, "{key:?} {end:?}");
        }
        assert!(keys(&[("\0", "m"), ("m", "\0")]).cover(b"\0", b"\0"));
    }
}
