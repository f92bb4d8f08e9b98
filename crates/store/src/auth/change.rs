//! Validates changes to users and roles, with the same checks in the same order as etcd, and builds
//! their redo records.

use std::fmt;

use bytes::Bytes;
use cored_proto::authpb::{Permission, Role, User, UserAddOptions};

use super::{AuthError, ROOT, Store};
use crate::redo::Auth;

/// An administrative request. Passwords are already hashed with bcrypt.
#[derive(Clone, Debug, PartialEq)]
pub enum Command {
    Enable,
    Disable,
    UserAdd {
        name: String,
        password: Hash,
        options: Option<UserAddOptions>,
    },
    UserDelete {
        name: String,
    },
    /// The password is `None` if the client sent an invalid hash.
    UserChangePassword {
        name: String,
        password: Option<Hash>,
    },
    UserGrantRole {
        user: String,
        role: String,
    },
    UserRevokeRole {
        user: String,
        role: String,
    },
    RoleAdd {
        name: String,
    },
    RoleDelete {
        name: String,
    },
    RoleGrantPermission {
        role: String,
        permission: Option<Permission>,
    },
    RoleRevokePermission {
        role: String,
        key: Bytes,
        range_end: Bytes,
    },
}

/// A bcrypt password hash, empty for a user without a password. `Debug` redacts it.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Hash(pub Bytes);

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hash")
    }
}

impl Store {
    /// Validates `command` and returns its redo record, or `None` if it is a no-op.
    pub fn change(&self, command: &Command) -> Result<Option<Auth>, AuthError> {
        match command {
            Command::Enable => self.enable(),
            Command::Disable if self.enabled => {
                Ok(Some(Auth { enabled: false, ..self.next_record() }))
            }
            Command::Disable => Ok(None),
            Command::UserAdd { name, password, options } => self.add_user(name, password, *options),
            Command::UserDelete { name } => {
                reject_if(self.enabled && name == ROOT, AuthError::InvalidManagement)?;
                self.existing_user(name)?;
                Ok(Some(Auth { users: vec![(name.clone().into(), None)], ..self.next_record() }))
            }
            Command::UserChangePassword { name, password } => {
                let mut user = self.existing_user(name)?;
                // A user that was added with `no_password` ignores the new password.
                if user.options.is_none_or(|options| !options.no_password) {
                    let Some(Hash(hash)) = password else { return Err(AuthError::NoPasswordUser) };
                    user.password = hash.clone();
                }
                Ok(Some(self.user_update(user)))
            }
            Command::UserGrantRole { user, role } => self.grant_role(user, role),
            Command::UserRevokeRole { user, role } => {
                let locks_out = self.enabled && user == ROOT && role == ROOT;
                reject_if(locks_out, AuthError::InvalidManagement)?;
                let mut user = self.existing_user(user)?;
                let before = user.roles.len();
                user.roles.retain(|granted| granted != role);
                reject_if(user.roles.len() == before, AuthError::RoleNotGranted)?;
                Ok(Some(self.user_update(user)))
            }
            Command::RoleAdd { name } => {
                reject_if(name.is_empty(), AuthError::RoleEmpty)?;
                reject_if(self.role(name).is_some(), AuthError::RoleAlreadyExist)?;
                let name = Bytes::from(name.clone());
                Ok(Some(self.role_update(Role { name, key_permission: Vec::new() })))
            }
            Command::RoleDelete { name } => {
                reject_if(self.enabled && name == ROOT, AuthError::InvalidManagement)?;
                self.existing_role(name)?;
                Ok(Some(Auth { roles: vec![(name.clone().into(), None)], ..self.next_record() }))
            }
            Command::RoleGrantPermission { role, permission } => {
                self.grant_permission(role, permission.as_ref())
            }
            Command::RoleRevokePermission { role, key, range_end } => {
                let mut role = self.existing_role(role)?;
                let before = role.key_permission.len();
                role.key_permission
                    .retain(|granted| granted.key != key || granted.range_end != range_end);
                let was_granted = role.key_permission.len() < before;
                reject_if(!was_granted, AuthError::PermissionNotGranted)?;
                Ok(Some(self.role_update(role)))
            }
        }
    }

    fn enable(&self) -> Result<Option<Auth>, AuthError> {
        if self.enabled {
            return Ok(None);
        }
        let root = self.user(ROOT).ok_or(AuthError::RootUserNotExist)?;
        reject_if(!root.has_role(ROOT), AuthError::RootRoleNotExist)?;
        // As in etcd, enabling auth is the only change that does not increment the auth revision.
        Ok(Some(Auth { enabled: true, ..self.noop_record() }))
    }

    fn add_user(
        &self,
        name: &str,
        password: &Hash,
        options: Option<UserAddOptions>,
    ) -> Result<Option<Auth>, AuthError> {
        reject_if(name.is_empty(), AuthError::UserEmpty)?;
        reject_if(self.user(name).is_some(), AuthError::UserAlreadyExist)?;
        Ok(Some(self.user_update(User {
            name: Bytes::copy_from_slice(name.as_bytes()),
            password: password.0.clone(),
            roles: Vec::new(),
            options: Some(options.unwrap_or_default()),
        })))
    }

    fn grant_role(&self, user: &str, role: &str) -> Result<Option<Auth>, AuthError> {
        let mut user = self.existing_user(user)?;
        // The root role can be granted without having been added.
        reject_if(role != ROOT && self.role(role).is_none(), AuthError::RoleNotFound)?;
        match user.roles.binary_search_by(|granted| granted.as_str().cmp(role)) {
            Ok(_) => Ok(None),
            Err(index) => {
                user.roles.insert(index, role.to_owned());
                Ok(Some(self.user_update(user)))
            }
        }
    }

    /// Grants a permission, or updates the type of an existing one with the same range.
    ///
    /// This differs from etcd, which can miss the existing permission if another one has the same
    /// start key. etcd then keeps both the old and the new permission, so an attempt to reduce
    /// access has no effect.
    fn grant_permission(
        &self,
        role: &str,
        permission: Option<&Permission>,
    ) -> Result<Option<Auth>, AuthError> {
        let new = permission.ok_or(AuthError::PermissionNotGiven)?;
        let key = &new.key;
        let end = &new.range_end;
        let is_range = end.is_empty() || end == &b"\0"[..] || key < end;
        reject_if(key.is_empty() || !is_range, AuthError::InvalidManagement)?;
        let mut role = self.existing_role(role)?;
        let permissions = &mut role.key_permission;
        match permissions.iter_mut().find(|granted| granted.key == key && granted.range_end == end)
        {
            Some(known) => known.perm_type = new.perm_type,
            None => {
                let index = permissions.partition_point(|granted| granted.key <= key);
                // Copy the keys, because a clone would keep the request's whole buffer allocated.
                let key = Bytes::copy_from_slice(key);
                let range_end = Bytes::copy_from_slice(end);
                permissions.insert(index, Permission { perm_type: new.perm_type, key, range_end });
            }
        }
        Ok(Some(self.role_update(role)))
    }

    fn existing_user(&self, name: &str) -> Result<User, AuthError> {
        self.user(name).map(|user| user.record.clone()).ok_or(AuthError::UserNotFound)
    }

    fn existing_role(&self, name: &str) -> Result<Role, AuthError> {
        self.role(name).cloned().ok_or(AuthError::RoleNotFound)
    }

    /// A record that adds or replaces `user`.
    fn user_update(&self, user: User) -> Auth {
        Auth { users: vec![(user.name.clone(), Some(user))], ..self.next_record() }
    }

    /// A record that adds or replaces `role`.
    fn role_update(&self, role: Role) -> Auth {
        Auth { roles: vec![(role.name.clone(), Some(role))], ..self.next_record() }
    }

    /// A record that changes nothing.
    pub fn noop_record(&self) -> Auth {
        Auth { enabled: self.enabled, revision: self.revision, ..Auth::default() }
    }

    /// A record that only increments the auth revision.
    fn next_record(&self) -> Auth {
        Auth { revision: self.revision + 1, ..self.noop_record() }
    }
}

fn reject_if(condition: bool, rejection: AuthError) -> Result<(), AuthError> {
    if condition { Err(rejection) } else { Ok(()) }
}
