//! A user's effective permissions: the union of its roles' readable and writable key ranges.

use std::sync::Arc;

use cored_proto::authpb::{self, permission::Type};

use super::Role;
use crate::types::KeyRange;
use crate::types::set::{self, KeySet};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Read or watch keys.
    Read,
    /// Put or delete keys.
    Write,
}

/// A user's permissions. They are kept in two parts, so that a large role is in memory only once,
/// however many users have it.
#[derive(Clone, Debug, Default)]
pub(super) struct UserPermissions {
    /// The permissions of the user's largest role, shared with the role's other users.
    shared: Arc<Permissions>,
    /// The permissions of the user's other roles. Each range is
    /// [extended](KeySet::extend_with_touching) by the ranges of `shared` that overlap or touch its
    /// ends.
    own: Permissions,
}

/// The keys to which a user has one kind of access: the union of the sets from
/// `UserPermissions::shared` and `UserPermissions::own`.
#[derive(Clone, Copy)]
pub(super) struct PermittedKeys<'a>([&'a KeySet; 2]);

/// The merged key ranges of one or more roles.
#[derive(Clone, Debug, Default)]
pub(super) struct Permissions {
    read: KeySet,
    write: KeySet,
}

impl UserPermissions {
    pub(super) fn of(mut roles: Vec<&Role>) -> UserPermissions {
        let Some(largest) = take_largest(&mut roles) else { return UserPermissions::default() };
        let of_largest = || Arc::new(Permissions::of(largest.record.key_permission.iter()));
        let shared = Arc::clone(largest.permissions.get_or_init(of_largest));
        let mut own = Permissions::of(roles.iter().flat_map(|role| &role.record.key_permission));
        own.read.extend_with_touching(&shared.read);
        own.write.extend_with_touching(&shared.write);
        UserPermissions { shared, own }
    }

    /// The approximate memory of `own` for a user with these roles: the size of all roles except
    /// the largest, plus the growth from extending their ranges. Extending a range can replace its
    /// bounds with longer keys from the largest role.
    pub(super) fn own_bytes(mut roles: Vec<&Role>) -> usize {
        let Some(largest) = take_largest(&mut roles) else { return 0 };
        let bytes: usize = roles.iter().map(|role| role.bytes).sum();
        let ranges: usize = roles.iter().map(|role| role.record.key_permission.len()).sum();
        bytes + largest.bytes.min(ranges * largest.longest_range_bytes)
    }

    pub(super) fn keys(&self, access: Access) -> PermittedKeys<'_> {
        match access {
            Access::Read => PermittedKeys([&self.shared.read, &self.own.read]),
            Access::Write => PermittedKeys([&self.shared.write, &self.own.write]),
        }
    }
}

impl PermittedKeys<'_> {
    /// Whether these keys include all of a request's range. Checking each set alone suffices,
    /// because `own` was extended with the ranges of `shared` that it touches.
    pub(super) fn covers(self, key: &[u8], range_end: &[u8]) -> bool {
        self.0.iter().any(|keys| keys.covers(key, range_end))
    }

    /// The ranges of the keys that are not permitted, in ascending order.
    pub(super) fn gaps(self) -> Vec<KeyRange> {
        set::gaps(self.0.into_iter())
    }

    pub(super) fn is_empty(self) -> bool {
        self.0.iter().all(|keys| keys.is_empty())
    }
}

impl Permissions {
    fn of<'a>(permissions: impl Iterator<Item = &'a authpb::Permission>) -> Permissions {
        let mut merged = Permissions::default();
        for permission in permissions {
            // An unknown permission type grants nothing, as in etcd.
            let Ok(kind) = Type::try_from(permission.perm_type) else { continue };
            if matches!(kind, Type::Read | Type::Readwrite) {
                grant(&mut merged.read, &permission.key, &permission.range_end);
            }
            if matches!(kind, Type::Write | Type::Readwrite) {
                grant(&mut merged.write, &permission.key, &permission.range_end);
            }
        }
        merged
    }
}

/// Removes and returns the role with the most bytes, whose permissions are shared instead of
/// copied.
fn take_largest<'a>(roles: &mut Vec<&'a Role>) -> Option<&'a Role> {
    roles.sort_by_key(|role| role.bytes);
    roles.pop()
}

fn grant(keys: &mut KeySet, key: &[u8], range_end: &[u8]) {
    // An empty key can no longer be granted, but very old stores may contain such permissions.
    if !key.is_empty() {
        // `from_request` turns the range from "\0" to "\0" into one that starts at the empty key. A
        // permission with these bounds starts at "\0" itself, so keep `key` as the start.
        keys.add(KeyRange { start: key.to_vec(), ..KeyRange::from_request(key, range_end) });
    }
}

#[cfg(test)]
mod tests {
    use std::iter::once;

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
        assert_eq!(set::gaps(once(&keys(&[]))), [KeyRange::all()]);
        let some = keys(&[("b", "c"), ("k", "")]);
        assert_eq!(set::gaps(once(&some)), [range("", "b"), range("c", "k"), range("k\0", "∞")]);
        assert_eq!(set::gaps(once(&keys(&[("b", "\0")]))), [range("", "b")]);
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
