//! Users, roles and permissions: etcd's rules for changing them and for authorizing requests.
//!
//! The *auth revision* increases with every change except enabling auth. Whether a request is
//! authorized depends only on the [`Store`], which all cores and members replicate. That decision
//! therefore holds everywhere until the auth revision changes or auth is enabled. Password hashing
//! and authentication are elsewhere.

mod authorize;
mod change;
mod permissions;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use cored_proto::authpb;
use prost::Message;

pub use authorize::{ForbiddenKeys, Permit};
pub use change::{Command, Hash};
pub use permissions::Access;

use crate::redo::Auth;
use permissions::{Permissions, UserPermissions};

/// The name of the user that must exist before auth can be enabled, and of the superuser role.
pub const ROOT: &str = "root";

/// The approximate memory of one user, role, permission or grant of a role, excluding its names and
/// keys.
const ENTRY_BYTES: usize = 256;

/// One user or role may take at most `1 / RECORD_SHARE` of the memory limit for all users and
/// roles, because every change to it logs the whole user or role.
const RECORD_SHARE: usize = 8;

/// The caller of a request, as identified by its token or client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Principal {
    /// The user name. The user does not necessarily exist.
    pub user: Arc<str>,
    /// The auth revision at which the caller was authenticated.
    pub revision: u64,
}

/// An etcd `simple` (non-JWT) token. The member that issues it broadcasts it, so that all members
/// accept it.
#[derive(Clone, PartialEq, Eq)]
pub struct IssuedToken {
    pub token: String,
    pub user: Arc<str>,
    /// The auth revision at which the token was issued.
    pub since: u64,
}

impl fmt::Debug for IssuedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Omit the token, which is a secret.
        f.debug_struct("IssuedToken").field("user", &self.user).finish_non_exhaustive()
    }
}

/// Why the auth rules reject a request. A rejected request has no effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum AuthError {
    #[error("root user does not exist")]
    RootUserNotExist,
    #[error("root user does not have root role")]
    RootRoleNotExist,
    #[error("user name already exists")]
    UserAlreadyExist,
    /// Also returned if the request has neither a token nor a certificate.
    #[error("user name is empty")]
    UserEmpty,
    #[error("user name not found")]
    UserNotFound,
    #[error("role name already exists")]
    RoleAlreadyExist,
    #[error("role name not found")]
    RoleNotFound,
    #[error("role name is empty")]
    RoleEmpty,
    #[error("permission not given")]
    PermissionNotGiven,
    #[error("permission denied")]
    PermissionDenied,
    #[error("role is not granted to the user")]
    RoleNotGranted,
    #[error("permission is not granted to the role")]
    PermissionNotGranted,
    /// The user has no password, or the given hash is invalid.
    #[error("authentication failed, password was given for no password user")]
    NoPasswordUser,
    #[error("revision of auth store is old")]
    OldRevision,
    /// The change would lock out all administrators, or the permission has an invalid range.
    #[error("invalid auth management")]
    InvalidManagement,
}

/// All users and roles.
///
/// Invariant: a user's cached permissions are those of its current roles. [`Store::apply`] replaces
/// every user that a change affects, which clears the cache.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Store {
    enabled: bool,
    /// Starts at 1 and increases with every change to users or roles, and when auth is disabled.
    revision: u64,
    /// The auth revision at which auth was last disabled. Older tokens are invalid.
    disabled_at: u64,
    users: BTreeMap<Bytes, Arc<User>>,
    roles: BTreeMap<Bytes, Arc<Role>>,
}

#[derive(Debug)]
struct Role {
    record: authpb::Role,
    /// The role's approximate memory; see [`role_bytes`].
    bytes: usize,
    /// The largest combined length of `key` and `range_end` among the role's permissions.
    longest_range_bytes: usize,
    /// The role's merged key ranges, computed lazily. All users for whom this is their largest role
    /// share them; see `UserPermissions`.
    permissions: OnceLock<Arc<Permissions>>,
}

impl Role {
    fn new(record: &authpb::Role) -> Role {
        let ranges_bytes =
            record.key_permission.iter().map(|range| range.key.len() + range.range_end.len());
        Role {
            record: record.clone(),
            bytes: role_bytes(record),
            longest_range_bytes: ranges_bytes.max().unwrap_or(0),
            permissions: OnceLock::new(),
        }
    }
}

impl PartialEq for Role {
    fn eq(&self, other: &Role) -> bool {
        self.record == other.record
    }
}

impl Eq for Role {}

#[derive(Clone, Debug, Default)]
pub struct User {
    record: authpb::User,
    /// The auth revision at which the password was set. Older tokens are invalid. It is not
    /// persisted, so a user that is loaded from a checkpoint gets the checkpoint's auth revision.
    since: u64,
    /// The union of the permissions of the user's roles, computed lazily. When one of the roles
    /// changes, the whole [`User`] is replaced, which clears this cache.
    permissions: OnceLock<UserPermissions>,
}

impl PartialEq for User {
    fn eq(&self, other: &User) -> bool {
        self.record == other.record
    }
}

impl Eq for User {}

impl Default for Store {
    fn default() -> Store {
        Store {
            enabled: false,
            revision: 1,
            disabled_at: 0,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        }
    }
}

impl Store {
    pub fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    pub fn is_empty(&self) -> bool {
        *self == Store::default()
    }

    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name.as_bytes()).map(|user| &**user)
    }

    pub fn role(&self, name: &str) -> Option<&authpb::Role> {
        self.roles.get(name.as_bytes()).map(|role| &role.record)
    }

    /// All users, sorted by name.
    pub fn users(&self) -> impl Iterator<Item = &authpb::User> {
        self.users.values().map(|user| &user.record)
    }

    /// All roles, sorted by name.
    pub fn roles(&self) -> impl Iterator<Item = &authpb::Role> {
        self.roles.values().map(|role| &role.record)
    }

    /// Whether a token issued to `user` at auth revision `revision` is still valid. Changing the
    /// password, deleting the user or disabling auth invalidates it.
    pub fn is_token_valid(&self, user: &str, revision: u64) -> bool {
        revision >= self.disabled_at && self.user(user).is_some_and(|user| user.since <= revision)
    }

    /// Whether applying `change` may revoke access from a caller. Any change to the type of a
    /// permission counts, even one that grants more.
    pub fn is_access_revoked_by(&self, change: &Auth) -> bool {
        if change.enabled && !self.enabled {
            return true;
        }
        for (name, new) in &change.roles {
            let Some(old) = self.roles.get(name) else { continue };
            let kept = match new {
                Some(role) => role.key_permission.as_slice(),
                None => &[],
            };
            if old.record.key_permission.iter().any(|permission| !kept.contains(permission)) {
                return true;
            }
        }
        for (name, new) in &change.users {
            let Some(old) = self.users.get(name) else { continue };
            let Some(new) = new else { return true };
            let loses_role = old.record.roles.iter().any(|role| !new.roles.contains(role));
            if loses_role || old.record.password != new.password {
                return true;
            }
        }
        false
    }

    /// Whether `change` would make all users and roles take more than about `bytes_max` of memory,
    /// or is itself larger than `bytes_max / RECORD_SHARE` when encoded. Always false for a change
    /// that adds no memory.
    pub fn would_exceed(&self, change: &Auth, bytes_max: usize) -> bool {
        let mut changed = self.clone();
        changed.apply(change);
        let bytes = changed.bytes();
        let users = change.users.iter().filter_map(|(_, user)| user.as_ref());
        let roles = change.roles.iter().filter_map(|(_, role)| role.as_ref());
        let record_bytes = users.map(Message::encoded_len).sum::<usize>()
            + roles.map(Message::encoded_len).sum::<usize>();
        let is_too_large = bytes > bytes_max || record_bytes > bytes_max / RECORD_SHARE;
        is_too_large && bytes > self.bytes()
    }

    /// The approximate memory of all users and roles, once every user's permissions are cached.
    pub fn bytes(&self) -> usize {
        let mut bytes = self.roles.values().map(|role| role.bytes).sum();
        for user in self.users.values() {
            let copied_bytes = UserPermissions::own_bytes(self.roles_of(user).collect());
            bytes += user_bytes(&user.record) + copied_bytes;
        }
        bytes
    }

    fn roles_of<'a>(&'a self, user: &'a User) -> impl Iterator<Item = &'a Role> {
        user.record.roles.iter().filter_map(|name| self.roles.get(name.as_bytes())).map(Arc::as_ref)
    }

    /// Applies a redo record. Idempotent.
    pub fn apply(&mut self, change: &Auth) {
        let Auth { enabled, revision, users, roles } = change;
        if self.enabled && !enabled {
            self.disabled_at = *revision;
        }
        self.enabled = *enabled;
        self.revision = (*revision).max(1);
        for (name, role) in roles {
            if let Some(record) = role {
                self.roles.insert(name.clone(), Arc::new(Role::new(record)));
            } else {
                self.roles.remove(name);
            }
            self.invalidate_role(name, role.is_none());
        }
        for (name, user) in users {
            let Some(record) = user else {
                self.users.remove(name);
                continue;
            };
            let since = match self.users.get(name) {
                Some(old) if old.record.password == record.password => old.since,
                _ => self.revision,
            };
            let user = User { record: record.clone(), since, permissions: OnceLock::new() };
            self.users.insert(name.clone(), Arc::new(user));
        }
    }

    /// Clears the cached permissions of the role's users. If the role was deleted, they lose it.
    fn invalidate_role(&mut self, name: &[u8], is_deleted: bool) {
        for user in self.users.values_mut() {
            if !user.record.roles.iter().any(|role| role.as_bytes() == name) {
                continue;
            }
            let mut record = user.record.clone();
            if is_deleted {
                record.roles.retain(|role| role.as_bytes() != name);
            }
            *user = Arc::new(User { record, since: user.since, permissions: OnceLock::new() });
        }
    }

    /// The redo record that turns this store into `new`. It contains all users and roles of `new`,
    /// changed or not, and deletes the others.
    pub fn diff_to(&self, new: &Store) -> Auth {
        let mut change = new.record();
        let deleted = self.users.keys().filter(|name| !new.users.contains_key(*name));
        change.users.extend(deleted.map(|name| (name.clone(), None)));
        let deleted = self.roles.keys().filter(|name| !new.roles.contains_key(*name));
        change.roles.extend(deleted.map(|name| (name.clone(), None)));
        change
    }

    /// The redo record that turns an empty store into this one.
    pub fn record(&self) -> Auth {
        let users = self.users.iter().map(|(name, user)| (name.clone(), Some(user.record.clone())));
        let roles = self.roles.iter().map(|(name, role)| (name.clone(), Some(role.record.clone())));
        Auth {
            enabled: self.enabled,
            revision: self.revision,
            users: users.collect(),
            roles: roles.collect(),
        }
    }
}

/// The approximate memory of a user. The name counts twice, because it is also the key in the map.
fn user_bytes(user: &authpb::User) -> usize {
    user.name.len() + user.encoded_len() + ENTRY_BYTES * (1 + user.roles.len())
}

/// The approximate memory of a role. The name counts twice, because it is also the key in the map.
fn role_bytes(role: &authpb::Role) -> usize {
    role.name.len() + role.encoded_len() + ENTRY_BYTES * (1 + role.key_permission.len())
}

impl User {
    /// The user as etcd's protobuf message, not as a redo record.
    pub fn record(&self) -> &authpb::User {
        &self.record
    }

    pub fn has_role(&self, role: &str) -> bool {
        self.record.roles.iter().any(|granted| granted == role)
    }

    /// Whether the user can authenticate only with a certificate.
    pub fn has_no_password(&self) -> bool {
        self.record.options.is_some_and(|options| options.no_password)
    }
}

#[cfg(test)]
mod tests;
