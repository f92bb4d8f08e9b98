//! Copies users and roles again after they change at the source. Password hashes are only available
//! in a snapshot, so this downloads a full one.

use cored_engine::request::Import;
use cored_proto::{call, etcdserverpb as pb};

use super::replicator::Replicator;
use super::{Environment, Error, Remote as _};

impl<E: Environment> Replicator<'_, E> {
    /// Returns whether users and roles match the source's, or `None` if that cannot be determined.
    pub(super) async fn has_same_users(&self) -> Result<Option<bool>, Error> {
        match self.source.call(&pb::AuthStatusRequest {}).await {
            Ok(pb::AuthStatusResponse { enabled, auth_revision, .. }) => {
                let here = (self.users.is_enabled(), self.users.revision());
                Ok(Some(here == (enabled, auth_revision)))
            }
            // etcd 3.4 has no `AuthStatus`.
            Err(Error::Source(error)) if error.is_unimplemented() => {
                let there = self.source.call(&pb::AuthUserListRequest {}).await?.users;
                if !there.is_empty() && !self.users.is_enabled() && self.is_auth_enabled().await? {
                    return Ok(Some(false));
                }
                Ok(if there.is_empty() && self.users.is_empty() { Some(true) } else { None })
            }
            Err(error) => Err(error),
        }
    }

    /// Detects whether authentication is enabled at a source without `AuthStatus`, from the error
    /// that an empty `Authenticate` request returns.
    async fn is_auth_enabled(&self) -> Result<bool, Error> {
        match self.source.call(&pb::AuthenticateRequest::default()).await {
            Err(Error::Source(call::Error::Status { message, .. })) => {
                Ok(message.starts_with("etcdserver: authentication failed"))
            }
            response => response.map(|_| true),
        }
    }

    /// Starts copying users and roles if they differ from the source's, and imports the copy once
    /// it is finished. If `waits` is set, starts a fresh copy and waits for it.
    pub(super) async fn copy_users(&mut self, waits: bool) -> Result<(), Error> {
        if waits {
            // A copy in progress may be missing the latest changes.
            self.copying = None;
        }
        if self.copying.is_none() {
            let is_same = self.has_same_users().await?;
            if is_same == Some(true) || is_same.is_none() && !waits {
                return Ok(());
            }
            tracing::info!("users or roles of the source have changed; copying them again");
            self.copying = Some(self.environment.copy_users());
        }
        let Some(copying) = &mut self.copying else { return Ok(()) };
        let copied = if waits {
            self.source.unless_lost(async { Ok::<_, Error>(copying.await.ok()) }).await?
        } else {
            match copying.try_recv() {
                Ok(None) => return Ok(()),
                copied => copied.ok().flatten(),
            }
        };
        self.copying = None;
        let copied = copied.unwrap_or_else(|| Err("cannot start copying the users".to_owned()));
        let users = copied.map_err(Error::Rejected)?;
        self.send(Import { users: Some(users), ..self.next_import() }).await
    }
}
