//! A user's effective permissions: the union of its roles' readable and writable key ranges.

use cored_proto::authpb::{self, permission::Type};

use crate::types::KeyRange;
use crate::types::set::KeySet;

#[derive(Clone, Debug, Default)]
pub(super) struct Permissions {
    pub(super) read: KeySet,
    pub(super) write: KeySet,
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
                    grant(keys, &permission.key, &permission.range_end);
                }
            }
        }
        merged
    }
}

fn grant(keys: &mut KeySet, key: &[u8], range_end: &[u8]) {
    // An empty key can no longer be granted, but very old stores may contain such permissions.
    if !key.is_empty() {
        // As a request, the range from "\0" to "\0" starts at the empty key. A permission starts at
        // "\0" itself, so keep `key` as the start.
        keys.add(KeyRange { start: key.to_vec(), ..KeyRange::from_request(key, range_end) });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(ranges: &[(&str, &str)]) -> KeySet {
        let mut keys = KeySet::default();
        ranges.iter().for_each(|(key, end)| grant(&mut keys, key.as_bytes(), end.as_bytes()));
        keys
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let joined = keys(&[("a", "c"), ("x", ""), ("c", "e"), ("g", "m"), ("d", "h")]);
        let ranges: Vec<_> = joined.ranges().map(|range| (range.start, range.end)).collect();
        let range = |start: &str, end: &str| (start.into(), Some(end.into()));
        assert_eq!(ranges, [range("a", "m"), range("x", "x\0")]);
        assert_eq!(keys(&[("c", "e"), ("x", ""), ("b", "\0")]), keys(&[("b", "\0")]));
        assert_eq!(keys(&[("", ""), ("", "\0"), ("b", "a"), ("b", "b")]), KeySet::default());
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
            assert_eq!(some.covers(key.as_bytes(), end.as_bytes()), covered, "{key:?} {end:?}");
        }
        assert!(keys(&[("\0", "m"), ("m", "\0")]).covers(b"\0", b"\0"));
        assert!(!keys(&[("\0", "\0")]).covers(b"", b""));
    }
}
