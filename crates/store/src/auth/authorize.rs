//! Authorization: the permissions that each request needs, and whether the caller has them. A
//! request that names a lease can also need access to the keys attached to it. The auth store does
//! not know those keys, so they are checked separately against [`Store::forbidden`].

use std::sync::Arc;

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::permissions::{Access, PermittedKeys, UserPermissions};
use super::{AuthError, Principal, ROOT, Store};
use crate::types::KeyRange;

type CheckResult = Result<(), AuthError>;

/// Records the auth revision at which a request was authorized. The request may execute as long as
/// that revision is current. The permit travels with the request to other cores and members.
///
/// The value is `2 * auth revision + enabled`. The flag is needed because enabling auth does not
/// change the revision.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Permit(u64);

impl Permit {
    /// The permit for the member's internal requests, which is always valid. The handlers of client
    /// calls must not use it; `tests/tidy/main.rs` checks that.
    pub const MEMBER: Permit = Permit(u64::MAX);

    /// The wire encoding. It maps [`Permit::MEMBER`] to 0 because small numbers encode compactly.
    pub fn number(self) -> u64 {
        self.0.wrapping_add(1)
    }

    pub fn from_number(number: u64) -> Permit {
        Permit(number.wrapping_sub(1))
    }

    fn was_auth_disabled(self) -> bool {
        self.0 & 1 == 0
    }
}

/// The keys for which a caller lacks a given kind of access.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ForbiddenKeys {
    /// In ascending order; empty if the caller may access all keys.
    pub ranges: Vec<KeyRange>,
    /// The error to return if a request touches one of these keys.
    pub why: AuthError,
}

impl Default for ForbiddenKeys {
    fn default() -> ForbiddenKeys {
        ForbiddenKeys { ranges: Vec::new(), why: AuthError::PermissionDenied }
    }
}

impl ForbiddenKeys {
    /// Fails with [`ForbiddenKeys::why`] if any of `keys` is forbidden.
    pub fn check(&self, keys: &[Bytes]) -> CheckResult {
        let is_forbidden = |key: &Bytes| {
            let passed = self.ranges.partition_point(|range| range.ends_before(key));
            self.ranges.get(passed).is_some_and(|range| range.contains(key))
        };
        if keys.iter().any(is_forbidden) { Err(self.why) } else { Ok(()) }
    }
}

impl Store {
    /// Checks that the caller has `access` to every key in a range. Users with the root role always
    /// do, and so does everyone while auth is disabled.
    ///
    /// # Errors
    /// - [`AuthError::UserEmpty`] if the caller is unauthenticated.
    /// - [`AuthError::OldRevision`] if users or roles have changed since the caller was identified.
    /// - [`AuthError::PermissionDenied`] otherwise.
    pub fn check(
        &self,
        who: Option<&Principal>,
        access: Access,
        key: &[u8],
        range_end: &[u8],
    ) -> CheckResult {
        match self.keys_for(who, access)? {
            Some(keys) if !keys.covers(key, range_end) => Err(AuthError::PermissionDenied),
            _ => Ok(()),
        }
    }

    /// The keys that the caller may access, or `None` if it is unrestricted.
    fn keys_for(
        &self,
        who: Option<&Principal>,
        access: Access,
    ) -> Result<Option<PermittedKeys<'_>>, AuthError> {
        if !self.enabled {
            return Ok(None);
        }
        let who = who.ok_or(AuthError::UserEmpty)?;
        if who.revision < self.revision {
            return Err(AuthError::OldRevision);
        }
        let user = self.user(&who.user).ok_or(AuthError::PermissionDenied)?;
        if user.has_role(ROOT) {
            return Ok(None);
        }
        let permissions =
            user.permissions.get_or_init(|| UserPermissions::of(self.roles_of(user).collect()));
        Ok(Some(permissions.keys(access)))
    }

    /// Whether `user` may write at least one key.
    pub fn may_write_any(&self, user: &Arc<str>) -> bool {
        let now = Principal { user: Arc::clone(user), revision: self.revision };
        match self.keys_for(Some(&now), Access::Write) {
            Ok(Some(keys)) => !keys.is_empty(),
            Ok(None) => true,
            Err(_) => false,
        }
    }

    /// Whether `who` still exists and has the same password. Unlike a token, the login of a watch stream
    /// lasts that long.
    pub fn is_logged_in(&self, who: Option<&Principal>) -> bool {
        who.is_some_and(|who| self.user(&who.user).is_some_and(|user| user.since <= who.revision))
    }

    /// Whether `who` may watch `range` with its current permissions. A watch stream outlives
    /// changes to users and roles, so `who` may be from an earlier auth revision, as long as it
    /// [is logged in](Store::is_logged_in).
    pub fn may_watch(&self, who: Option<&Principal>, range: &KeyRange) -> bool {
        if !self.enabled {
            return true;
        }
        if !self.is_logged_in(who) {
            return false;
        }
        let Some(Principal { user, .. }) = who else { return false };
        let now = Principal { user: Arc::clone(user), revision: self.revision };
        // Convert the range to the form of a request. There, a `key` of "\0" is the lowest key, and
        // a `range_end` of "\0" means unbounded.
        let key = if range.start.is_empty() { b"\0" } else { range.start.as_slice() };
        let end = range.end.as_deref().unwrap_or(b"\0");
        self.check(Some(&now), Access::Read, key, end).is_ok()
    }

    /// Checks that the caller has the root role, unless auth is disabled.
    pub fn check_admin(&self, who: Option<&Principal>) -> CheckResult {
        if !self.enabled {
            return Ok(());
        }
        let who = who.ok_or(AuthError::UserEmpty)?;
        if who.user.is_empty() {
            return Err(AuthError::UserEmpty);
        }
        let user = self.user(&who.user).ok_or(AuthError::UserNotFound)?;
        if user.has_role(ROOT) { Ok(()) } else { Err(AuthError::PermissionDenied) }
    }

    /// Checks that the caller is authenticated, unless auth is disabled.
    pub fn check_authenticated(&self, who: Option<&Principal>) -> CheckResult {
        if self.enabled && who.is_none() { Err(AuthError::UserEmpty) } else { Ok(()) }
    }

    /// Checks that a credential from an earlier auth revision is still valid: the user exists and
    /// has the same password, and auth was not disabled in between.
    pub fn check_credential(&self, who: Option<&Principal>) -> CheckResult {
        let Some(Principal { user, revision }) = who else { return Ok(()) };
        if self.enabled && *revision < self.revision && !self.is_token_valid(user, *revision) {
            return Err(AuthError::OldRevision);
        }
        Ok(())
    }

    pub fn permit(&self) -> Permit {
        Permit(2 * self.revision + u64::from(self.enabled))
    }

    /// Checks that `permit` is still valid: it was issued with auth enabled, at the current auth
    /// revision, or it is `Permit::MEMBER`. While auth is disabled, every permit is valid.
    pub fn admit(&self, permit: Permit) -> CheckResult {
        if !self.enabled || permit == Permit::MEMBER || permit == self.permit() {
            return Ok(());
        }
        Err(if permit.was_auth_disabled() { AuthError::UserEmpty } else { AuthError::OldRevision })
    }

    /// The keys that the caller may not access. A request that names a lease is rejected if one of
    /// these keys is attached to that lease.
    pub fn forbidden(&self, who: Option<&Principal>, access: Access) -> ForbiddenKeys {
        if self.check_admin(who).is_ok() {
            return ForbiddenKeys::default();
        }
        match self.keys_for(who, access) {
            Ok(None) => ForbiddenKeys::default(),
            Ok(Some(keys)) => ForbiddenKeys { ranges: keys.gaps(), ..ForbiddenKeys::default() },
            Err(why) => ForbiddenKeys { ranges: vec![KeyRange::all()], why },
        }
    }

    /// An approximate upper bound on the memory that [`Store::forbidden`] takes for `user`.
    pub fn forbidden_bytes(&self, user: &str) -> usize {
        let Some(user) = self.user(user) else { return 0 };
        if !self.enabled || user.has_role(ROOT) {
            return 0;
        }
        self.roles_of(user).map(|role| role.bytes).sum()
    }

    pub fn check_range(&self, who: Option<&Principal>, range: &pb::RangeRequest) -> CheckResult {
        self.check(who, Access::Read, &range.key, &range.range_end)
    }

    /// Authorizes a put. The other keys attached to its lease must be checked separately.
    pub fn check_put(&self, who: Option<&Principal>, put: &pb::PutRequest) -> CheckResult {
        self.check(who, Access::Write, &put.key, b"")?;
        if put.prev_kv { self.check(who, Access::Read, &put.key, b"") } else { Ok(()) }
    }

    pub fn check_delete(
        &self,
        who: Option<&Principal>,
        delete: &pb::DeleteRangeRequest,
    ) -> CheckResult {
        let pb::DeleteRangeRequest { key, range_end, .. } = delete;
        self.check(who, Access::Write, key, range_end)?;
        if delete.prev_kv { self.check(who, Access::Read, key, range_end) } else { Ok(()) }
    }

    /// Authorizes a transaction's compares and both branches, including nested transactions. A
    /// transaction that names no key is always allowed.
    pub fn check_txn(&self, who: Option<&Principal>, txn: &pb::TxnRequest) -> CheckResult {
        for compare in &txn.compare {
            self.check(who, Access::Read, &compare.key, &compare.range_end)?;
        }
        for op in txn.success.iter().chain(&txn.failure) {
            match &op.request {
                Some(Request::RequestRange(range)) => self.check_range(who, range)?,
                Some(Request::RequestPut(put)) => self.check_put(who, put)?,
                Some(Request::RequestDeleteRange(delete)) => self.check_delete(who, delete)?,
                Some(Request::RequestTxn(txn)) => self.check_txn(who, txn)?,
                None => {}
            }
        }
        Ok(())
    }
}
