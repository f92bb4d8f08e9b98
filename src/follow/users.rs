//! Copies users and roles again after they change at the source. Password hashes are only available
//! in a snapshot, so this downloads a full one, on a separate thread because the file I/O blocks.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use cored_api::status::Status;
use cored_engine::request::Import;
use cored_net::client::{self, Settings};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Store;
use tokio::sync::oneshot;

use super::replicator::Replicator;
use super::{Error, seed};

/// The gRPC status code for an unknown method.
const UNIMPLEMENTED: u32 = 12;

pub(super) type PendingUsers = oneshot::Receiver<Result<Arc<Store>, Error>>;

fn start(settings: Settings, directory: PathBuf) -> io::Result<PendingUsers> {
    let (sender, copying) = oneshot::channel();
    // The replicator may have stopped waiting.
    let run = move || drop(sender.send(seed::users(settings, &directory)));
    thread::Builder::new().name("copy users".into()).spawn(run)?;
    Ok(copying)
}

impl Replicator {
    /// Returns whether users and roles match the source's, or `None` if that cannot be determined.
    pub(super) async fn has_same_users(&self) -> Result<Option<bool>, Error> {
        match self.source.call(&pb::AuthStatusRequest {}).await {
            Ok(pb::AuthStatusResponse { enabled, auth_revision, .. }) => {
                let here = (self.users.is_enabled(), self.users.revision());
                Ok(Some(here == (enabled, auth_revision)))
            }
            // etcd 3.4 has no `AuthStatus`.
            Err(client::Error::Status { code: UNIMPLEMENTED, .. }) => {
                let there = self.source.call(&pb::AuthUserListRequest {}).await?.users;
                if !there.is_empty() && !self.users.is_enabled() && self.is_auth_enabled().await? {
                    return Ok(Some(false));
                }
                Ok((there.is_empty() && self.users.is_empty()).then_some(true))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Detects whether authentication is enabled at a source without `AuthStatus`, from the error
    /// that an empty `Authenticate` request returns.
    async fn is_auth_enabled(&self) -> Result<bool, Error> {
        match self.source.call(&pb::AuthenticateRequest::default()).await {
            Err(client::Error::Status { message, .. }) => {
                Ok(message == Status::AUTH_FAILED.message)
            }
            response => response.map(|_| true).map_err(Error::from),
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
