//! The Auth service: authentication, users and roles. The rules for changing them are in
//! [`cored_store::auth`].

use std::net::SocketAddr;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cored_engine::request::Request;
use cored_proto::Method;
use cored_proto::authpb::{Permission, permission::Type};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{AuthError, Command, Hash, Permit, ROOT, Store};

use super::guard::Credential;
use super::passwords::truncate_password;
use super::status::Status;
use super::{Api, Caller, decode, encode};

impl Api {
    pub(super) async fn auth(
        &self,
        method: &Method,
        caller: &Caller,
        request: Bytes,
    ) -> Result<Bytes, Status> {
        if method.name == "Authenticate" {
            return Ok(encode(&self.authenticate(caller.client, decode(request)?).await?));
        }
        let who = self.identify(caller);
        match method.name {
            "AuthStatus" => {
                let pb::AuthStatusRequest {} = decode(request)?;
                who.principal()?;
                let header = Some(self.queue.header(self.read_index().await?.0));
                let auth = self.queue.auth();
                let (enabled, auth_revision) = (auth.is_enabled(), auth.revision());
                Ok(encode(&pb::AuthStatusResponse { header, enabled, auth_revision }))
            }
            "UserGet" => Ok(encode(&self.user_get(&who, decode(request)?).await?)),
            "RoleGet" => Ok(encode(&self.role_get(&who, decode(request)?).await?)),
            "UserList" => {
                let pb::AuthUserListRequest {} = decode(request)?;
                let (header, users) = self
                    .list_names(&who, |auth| auth.users().map(|user| text(&user.name)).collect())
                    .await?;
                Ok(encode(&pb::AuthUserListResponse { header, users }))
            }
            "RoleList" => {
                let pb::AuthRoleListRequest {} = decode(request)?;
                let (header, roles) = self
                    .list_names(&who, |auth| auth.roles().map(|role| text(&role.name)).collect())
                    .await?;
                Ok(encode(&pb::AuthRoleListResponse { header, roles }))
            }
            _ => {
                let command = self.command(method, &who, caller.client, request).await?;
                let by = who.principal()?.cloned();
                let header =
                    self.call_for_header(Permit::MEMBER, Request::Auth { by, command }).await?;
                // Wait until this member has applied the change too, since it will authorize the
                // client's next call. The change stands even if the wait fails.
                drop(self.read_index().await);
                // The responses of all these methods have the same encoding.
                Ok(encode(&pb::AuthEnableResponse { header: Some(header) }))
            }
        }
    }

    async fn authenticate(
        &self,
        client: Option<SocketAddr>,
        request: pb::AuthenticateRequest,
    ) -> Result<pb::AuthenticateResponse, Status> {
        let pb::AuthenticateRequest { name, password } = request;
        let password = truncate_password(password);
        self.read_index().await?;
        let known = || {
            let auth = self.queue.auth();
            if !auth.is_enabled() {
                return Err(Status::AUTH_NOT_ENABLED);
            }
            let password = match auth.user(&name) {
                Some(user) if user.has_no_password() => {
                    return Err(AuthError::NoPasswordUser.into());
                }
                Some(user) => user.record().password.clone(),
                None => self.settings.passwords.dummy_hash(&name),
            };
            Ok((password, auth.revision()))
        };
        let (mut hash, mut auth_revision) = known()?;
        loop {
            let passwords = &self.settings.passwords;
            if !passwords.matches(&name, client, password.clone(), hash).await? {
                // Don't log unknown names: they could be passwords typed into the wrong field.
                let user = self.queue.auth().user(&name).map(|_| name.as_str());
                tracing::warn!(user, "authentication failed: wrong user name or password");
                return Err(Status::AUTH_FAILED);
            }
            let revision = self.read_index().await?;
            // The password may have changed during the comparison.
            let checked = auth_revision;
            (hash, auth_revision) = known()?;
            if self.queue.auth().is_token_valid(&name, checked) {
                let (issuer, now_ms) = (self.tokens.issuer(), self.queue.now_ms());
                let (token, credentials) =
                    issuer.issue(&name, auth_revision, revision.0, now_ms)?;
                credentials.into_iter().for_each(|credentials| self.queue.announce(credentials));
                let header = Some(self.queue.header(revision.0));
                return Ok(pb::AuthenticateResponse { header, token });
            }
        }
    }

    /// Converts a request that modifies users or roles into a command.
    async fn command(
        &self,
        method: &Method,
        who: &Credential,
        client: Option<SocketAddr>,
        request: Bytes,
    ) -> Result<Command, Status> {
        Ok(match method.name {
            "AuthEnable" => {
                let pb::AuthEnableRequest {} = decode(request)?;
                Command::Enable
            }
            "AuthDisable" => {
                let pb::AuthDisableRequest {} = decode(request)?;
                Command::Disable
            }
            "UserAdd" => {
                let pb::AuthUserAddRequest { name, password, options, .. } = decode(request)?;
                let has_none = options.is_some_and(|options| options.no_password);
                let password = if has_none {
                    Hash::default()
                } else {
                    self.hash_for(who, client, password).await?
                };
                Command::UserAdd { name, password, options }
            }
            "UserDelete" => {
                let pb::AuthUserDeleteRequest { name } = decode(request)?;
                Command::UserDelete { name }
            }
            "UserChangePassword" => {
                let pb::AuthUserChangePasswordRequest { name, password, hashed_password } =
                    decode(request)?;
                let password = if password.is_empty() {
                    BASE64_STANDARD.decode(hashed_password).ok().map(|hash| Hash(hash.into()))
                } else {
                    Some(self.hash_for(who, client, password).await?)
                };
                Command::UserChangePassword { name, password }
            }
            "UserGrantRole" => {
                let pb::AuthUserGrantRoleRequest { user, role } = decode(request)?;
                Command::UserGrantRole { user, role }
            }
            "UserRevokeRole" => {
                let pb::AuthUserRevokeRoleRequest { name: user, role } = decode(request)?;
                Command::UserRevokeRole { user, role }
            }
            "RoleAdd" => {
                let pb::AuthRoleAddRequest { name } = decode(request)?;
                Command::RoleAdd { name }
            }
            "RoleDelete" => {
                let pb::AuthRoleDeleteRequest { role: name } = decode(request)?;
                Command::RoleDelete { name }
            }
            "RoleGrantPermission" => {
                let pb::AuthRoleGrantPermissionRequest { name: role, perm: permission } =
                    decode(request)?;
                Command::RoleGrantPermission { role, permission }
            }
            "RoleRevokePermission" => {
                let pb::AuthRoleRevokePermissionRequest { role, key, range_end } = decode(request)?;
                Command::RoleRevokePermission { role, key, range_end }
            }
            name => return Err(Status::unimplemented(name)),
        })
    }

    /// Hashes a new password. Hashing is expensive, so this first checks that the caller is an
    /// administrator.
    async fn hash_for(
        &self,
        who: &Credential,
        client: Option<SocketAddr>,
        password: String,
    ) -> Result<Hash, Status> {
        self.permit(who, Store::check_admin)?;
        let user = who.principal()?.map_or("", |principal| &*principal.user);
        self.settings.passwords.hash(user, client, password).await
    }

    /// Returns a user's roles. Only administrators and the user themselves may call this.
    async fn user_get(
        &self,
        who: &Credential,
        request: pb::AuthUserGetRequest,
    ) -> Result<pb::AuthUserGetResponse, Status> {
        let principal = who.principal()?;
        let header = Some(self.queue.header(self.read_index().await?.0));
        let auth = self.queue.auth();
        let own = principal.map_or("", |principal| &*principal.user);
        auth.check_admin(principal)
            .or_else(|denied| if request.name == own { Ok(()) } else { Err(denied) })?;
        let user = auth.user(&request.name).ok_or(AuthError::UserNotFound)?;
        Ok(pb::AuthUserGetResponse { header, roles: user.record().roles.clone() })
    }

    /// Returns a role's permissions. Only administrators and holders of the role may call this.
    async fn role_get(
        &self,
        who: &Credential,
        request: pb::AuthRoleGetRequest,
    ) -> Result<pb::AuthRoleGetResponse, Status> {
        let principal = who.principal()?;
        let header = Some(self.queue.header(self.read_index().await?.0));
        let auth = self.queue.auth();
        let user = principal.and_then(|principal| auth.user(&principal.user));
        let is_own = user.is_some_and(|user| user.has_role(&request.role));
        auth.check_admin(principal).or_else(|denied| if is_own { Ok(()) } else { Err(denied) })?;
        let role = auth.role(&request.role).ok_or(AuthError::RoleNotFound)?;
        let perm = if request.role == ROOT {
            let (perm_type, range_end) = (Type::Readwrite as i32, Bytes::from_static(b"\0"));
            vec![Permission { perm_type, key: Bytes::new(), range_end }]
        } else {
            role.key_permission.clone()
        };
        Ok(pb::AuthRoleGetResponse { header, perm })
    }

    /// Lists user or role names. Only administrators may call this.
    async fn list_names(
        &self,
        who: &Credential,
        names: impl FnOnce(&Store) -> Vec<String>,
    ) -> Result<(Option<pb::ResponseHeader>, Vec<String>), Status> {
        who.principal()?;
        let header = Some(self.queue.header(self.read_index().await?.0));
        self.permit(who, Store::check_admin)?;
        Ok((header, names(&self.queue.auth())))
    }
}

/// The conversion is lossless in practice: every name was a string in the request that created it.
fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
