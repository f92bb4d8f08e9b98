//! The Auth service: authentication, users and roles. The rules for changing them are in
//! [`cored_store::auth`].

use std::ops::Range;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cored_engine::request::Request;
use cored_proto::authpb::{Permission, permission::Type};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::{AuthError, Command, Hash, IssuedToken, ROOT};

use crate::auth::jwt::Binding;
use crate::auth::passwords::truncate_password;
use crate::auth::tokens::ADOPTED;
use crate::call::Call;
use crate::status::Status;
use crate::{Api, decode};

impl Api {
    pub(crate) async fn auth_status(
        &self,
        call: &Call,
        _: pb::AuthStatusRequest,
    ) -> Result<pb::AuthStatusResponse, Status> {
        call.who.principal()?;
        let header = Some(self.queue.header(self.queue.read_index().await?.0));
        let auth = self.queue.auth()?;
        Ok(pb::AuthStatusResponse {
            header,
            enabled: auth.is_enabled(),
            auth_revision: auth.revision(),
        })
    }

    pub(crate) async fn authenticate(
        &self,
        call: &Call,
        request: pb::AuthenticateRequest,
    ) -> Result<pb::AuthenticateResponse, Status> {
        let pb::AuthenticateRequest { name, password } = request;
        let password = truncate_password(password);
        let client = call.client;
        self.queue.read_index().await?;
        let known = || {
            let auth = self.queue.auth()?;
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
                let user = self.queue.auth()?.user(&name).map(|_| name.as_str());
                tracing::warn!(user, "authentication failed: wrong user name or password");
                return Err(Status::AUTH_FAILED);
            }
            let revision = self.queue.read_index().await?;
            // The password may have changed during the comparison.
            let checked = auth_revision;
            (hash, auth_revision) = known()?;
            if self.queue.auth()?.is_token_valid(&name, checked) {
                let issuer = Arc::clone(&self.settings.issuer);
                let now_ms = self.queue.view().now_ms;
                let is_slow = issuer.is_slow();
                let incarnation = self.queue.view().incarnation;
                let binding = Binding { incarnation, credential: Binding::digest(&hash) };
                let issue = move || issuer.issue(&name, auth_revision, binding, revision.0, now_ms);
                let (token, credentials) = if is_slow {
                    self.settings.signatures.run(client, issue).await??
                } else {
                    issue()?
                };
                if let Some(credentials) = credentials {
                    self.queue.announce(credentials);
                }
                let header = Some(self.queue.header(revision.0));
                return Ok(pb::AuthenticateResponse { header, token });
            }
        }
    }

    /// Makes the token that a standby's source has issued for `login` valid here until the takeover, if that
    /// is the name and the password of one of the standby's own administrators.
    pub(crate) async fn adopt_token(
        &self,
        call: &Call,
        login: &Bytes,
        response: &Bytes,
    ) -> Result<(), Status> {
        let pb::AuthenticateRequest { name, password } = decode(login.clone())?;
        let pb::AuthenticateResponse { token, .. } = decode(response.clone())?;
        let (hash, since) = {
            let auth = self.queue.auth()?;
            match auth.user(&name) {
                Some(user) if user.has_role(ROOT) && !user.has_no_password() => {
                    (user.record().password.clone(), auth.revision())
                }
                _ => return Ok(()),
            }
        };
        let password = truncate_password(password);
        if self.settings.passwords.matches(&name, call.client, password, hash).await? {
            let token = format!("{ADOPTED}{token}");
            let adopted = IssuedToken { token, user: name.into(), since };
            self.settings.issuer.learn(adopted.clone(), self.queue.view().now_ms);
            self.queue.announce(adopted);
        }
        Ok(())
    }

    /// Changes users or roles. The responses of all such methods have the same encoding.
    pub(crate) async fn change_auth(
        &self,
        call: &Call,
        command: Command,
    ) -> Result<pb::AuthEnableResponse, Status> {
        // Admission may have learned of `auth enable` after it identified the caller.
        let by = self.identify(call).principal()?.cloned();
        let revision = self.call_as_root(call, Request::Auth { by, command }).await?.revision;
        let header = self.queue.header(revision.0);
        // Wait until this member has applied the change too, since it will authorize the client's
        // next call. The change stands even if the wait fails.
        let _ = self.queue.read_index().await;
        Ok(pb::AuthEnableResponse { header: Some(header) })
    }

    /// Waits until this member has the latest state, in which the caller must still have the root
    /// role. Returns the response's header.
    pub(crate) async fn catch_up_as_root(
        &self,
        call: &Call,
    ) -> Result<Option<pb::ResponseHeader>, Status> {
        let revision = self.call_as_root(call, Request::ReadIndex).await?.revision;
        Ok(Some(self.queue.header(revision.0)))
    }

    pub(crate) async fn user_add(
        &self,
        call: &Call,
        request: pb::AuthUserAddRequest,
    ) -> Result<pb::AuthEnableResponse, Status> {
        let pb::AuthUserAddRequest { name, password, options, .. } = request;
        let has_none = options.is_some_and(|options| options.no_password);
        let password =
            if has_none { Hash::default() } else { self.hash_password(call, password).await? };
        self.change_auth(call, Command::UserAdd { name, password, options }).await
    }

    pub(crate) async fn change_password(
        &self,
        call: &Call,
        request: pb::AuthUserChangePasswordRequest,
    ) -> Result<pb::AuthEnableResponse, Status> {
        let pb::AuthUserChangePasswordRequest { name, password, hashed_password } = request;
        let password = if password.is_empty() {
            BASE64_STANDARD.decode(hashed_password).ok().map(|hash| Hash(hash.into()))
        } else {
            Some(self.rehash_password(call, &name, password).await?)
        };
        self.change_auth(call, Command::UserChangePassword { name, password }).await
    }

    /// Returns the user's current hash if it is as good as a new one. Another salt would end the user's
    /// watches, and configuration tools set the same password again and again.
    async fn rehash_password(
        &self,
        call: &Call,
        name: &str,
        password: String,
    ) -> Result<Hash, Status> {
        /// Where a bcrypt hash has its cost.
        const COST: Range<usize> = 4..6;
        let new = self.hash_password(call, password.clone()).await?;
        let old = self.queue.auth()?.user(name).map(|user| user.record().password.clone());
        let caller = call.who.user().map_or("", |user| user);
        if let Some(old) = old
            && old.get(COST) == new.0.get(COST)
            && self
                .settings
                .passwords
                .matches(caller, call.client, password.into(), old.clone())
                .await?
        {
            return Ok(Hash(old));
        }
        Ok(new)
    }

    async fn hash_password(&self, call: &Call, password: String) -> Result<Hash, Status> {
        let user = call.who.user().map_or("", |user| user);
        self.settings.passwords.hash(user, call.client, password).await
    }

    pub(crate) async fn user_list(
        &self,
        call: &Call,
        _: pb::AuthUserListRequest,
    ) -> Result<pb::AuthUserListResponse, Status> {
        let header = self.catch_up_as_root(call).await?;
        let users = self.queue.auth()?.users().map(|user| text(&user.name)).collect();
        Ok(pb::AuthUserListResponse { header, users })
    }

    pub(crate) async fn role_list(
        &self,
        call: &Call,
        _: pb::AuthRoleListRequest,
    ) -> Result<pb::AuthRoleListResponse, Status> {
        let header = self.catch_up_as_root(call).await?;
        let roles = self.queue.auth()?.roles().map(|role| text(&role.name)).collect();
        Ok(pb::AuthRoleListResponse { header, roles })
    }

    /// Returns a user's roles. Only administrators and the user themselves may call this.
    pub(crate) async fn user_get(
        &self,
        call: &Call,
        request: pb::AuthUserGetRequest,
    ) -> Result<pb::AuthUserGetResponse, Status> {
        call.who.principal()?;
        let header = Some(self.queue.header(self.queue.read_index().await?.0));
        // The caller's password may have changed in what this member has just applied.
        let who = self.identify(call);
        let principal = who.principal()?;
        let auth = self.queue.auth()?;
        let own = principal.map_or("", |principal| &*principal.user);
        auth.check_admin(principal)
            .or_else(|denied| if request.name == own { Ok(()) } else { Err(denied) })?;
        let user = auth.user(&request.name).ok_or(AuthError::UserNotFound)?;
        Ok(pb::AuthUserGetResponse { header, roles: user.record().roles.clone() })
    }

    /// Returns a role's permissions. Only administrators and holders of the role may call this.
    pub(crate) async fn role_get(
        &self,
        call: &Call,
        request: pb::AuthRoleGetRequest,
    ) -> Result<pb::AuthRoleGetResponse, Status> {
        call.who.principal()?;
        let header = Some(self.queue.header(self.queue.read_index().await?.0));
        // The caller's password may have changed in what this member has just applied.
        let who = self.identify(call);
        let principal = who.principal()?;
        let auth = self.queue.auth()?;
        let user = principal.and_then(|principal| auth.user(&principal.user));
        let is_own = user.is_some_and(|user| user.has_role(&request.role));
        auth.check_admin(principal).or_else(|denied| if is_own { Ok(()) } else { Err(denied) })?;
        let role = auth.role(&request.role).ok_or(AuthError::RoleNotFound)?;
        let perm = if request.role == ROOT {
            vec![Permission {
                perm_type: Type::Readwrite as i32,
                key: Bytes::new(),
                range_end: Bytes::from_static(b"\0"),
            }]
        } else {
            role.key_permission.clone()
        };
        Ok(pb::AuthRoleGetResponse { header, perm })
    }
}

/// A request that changes users or roles, and needs no password to be hashed.
pub(crate) trait IntoCommand {
    fn into_command(self) -> Command;
}

macro_rules! commands {
    ($($request:ident $fields:tt => $command:expr;)*) => {$(
        impl IntoCommand for pb::$request {
            fn into_command(self) -> Command {
                let pb::$request $fields = self;
                $command
            }
        }
    )*};
}

commands! {
    AuthEnableRequest {} => Command::Enable;
    AuthDisableRequest {} => Command::Disable;
    AuthUserDeleteRequest { name } => Command::UserDelete { name };
    AuthUserGrantRoleRequest { user, role } => Command::UserGrantRole { user, role };
    AuthUserRevokeRoleRequest { name, role } => Command::UserRevokeRole { user: name, role };
    AuthRoleAddRequest { name } => Command::RoleAdd { name };
    AuthRoleDeleteRequest { role } => Command::RoleDelete { name: role };
    AuthRoleGrantPermissionRequest { name, perm } => Command::RoleGrantPermission { role: name, permission: perm };
    AuthRoleRevokePermissionRequest { role, key, range_end } => Command::RoleRevokePermission { role, key, range_end };
}

/// The conversion is lossless in practice: every name was a string in the request that created it.
fn text(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
