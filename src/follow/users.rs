//! Copies users and roles again after they have changed at the source. Password hashes are only in a snapshot, so this
//! reads a whole one. It has a thread of its own, because files are written.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use cored_proto::etcdserverpb as pb;
use tokio::sync::oneshot;

use super::follower::Follower;
use super::{Error, copy};
use crate::api::status::Status;
use crate::auth::Store;
use crate::client::{self, Settings};
use crate::request::Import;

/// gRPC's code of a method that the server does not have.
const UNIMPLEMENTED: u32 = 12;

/// The users and roles, as soon as they have been copied.
pub(super) type Copying = oneshot::Receiver<Result<Arc<Store>, Error>>;

fn start(settings: Settings, directory: PathBuf) -> io::Result<Copying> {
    let (told, copying) = oneshot::channel();
    // The follower may not wait any more.
    let run = move || drop(told.send(copy::users(settings, &directory)));
    thread::Builder::new().name("copy users".into()).spawn(run)?;
    Ok(copying)
}

impl Follower {
    /// Whether users and roles are those of the source; `None` if it does not tell.
    pub(super) async fn has_same_users(&self) -> Result<Option<bool>, Error> {
        match self.source.call(&pb::AuthStatusRequest {}).await {
            Ok(pb::AuthStatusResponse { enabled, auth_revision, .. }) => {
                let here = (self.users.is_enabled(), self.users.revision());
                Ok(Some(here == (enabled, auth_revision)))
            }
            // etcd 3.4
            Err(client::Error::Status { code: UNIMPLEMENTED, .. }) => {
                let there = self.source.call(&pb::AuthUserListRequest {}).await?.users;
                if !there.is_empty() && !self.users.is_enabled() && self.requires_login().await? {
                    return Ok(Some(false));
                }
                Ok((there.is_empty() && self.users.is_empty()).then_some(true))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Whether authentication is enabled at a source without `AuthStatus`. The error for a login without a name tells.
    async fn requires_login(&self) -> Result<bool, Error> {
        match self.source.call(&pb::AuthenticateRequest::default()).await {
            Err(client::Error::Status { message, .. }) => {
                Ok(message == Status::AUTH_FAILED.message)
            }
            response => response.map(|_| true).map_err(Error::from),
        }
    }

    /// Begins to copy users and roles if they differ, and uses those that have arrived. With `waits`, they are the same
    /// afterwards, unless they change again.
    pub(super) async fn copy_users(&mut self, waits: bool) -> Result<(), Error> {
        if waits {
            // It may lack the last changes.
            self.copying = None;
        }
        if self.copying.is_none() {
            let is_same = self.has_same_users().await?;
            if is_same == Some(true) || is_same.is_none() && !waits {
                return Ok(());
            }
            tracing::info!("users or roles of the source have changed; copying them again");
            let settings = self.source.settings().clone();
            self.copying = Some(start(settings, self.directory.clone())?);
        }
        let Some(copying) = &mut self.copying else { return Ok(()) };
        let copied = match waits {
            true => copying.await.ok(),
            false => match copying.try_recv() {
                Err(oneshot::error::TryRecvError::Empty) => return Ok(()),
                copied => copied.ok(),
            },
        };
        self.copying = None;
        let Some(users) = copied.transpose()? else { return Ok(()) };
        let (epoch, first, users) = (self.epoch, self.revision.next(), Some(users));
        self.send(Import { epoch, first, revisions: Vec::new(), users, is_last: false }).await
    }
}
