//! The source's users, roles and limits. Password hashes are only available in a snapshot, so a change
//! of the users needs a full download.
//!
//! That download uses the verified connection, because another one could reach a copy of the cluster
//! with the same identity and a stranger's users.

use std::sync::Arc;
use std::time::Duration;

use cored_proto::coredpb::LimitListRequest;
use cored_proto::{call, etcdserverpb as pb};
use cored_store::auth::Store;
use cored_store::types::Revision;
use futures_channel::oneshot;

use super::{Feed, POLL_INTERVAL, Session, Sink, latest};
use crate::{Error, Remote};

#[derive(Debug)]
pub struct Snapshot<File> {
    pub revision: Revision,
    pub users: Arc<Store>,
    pub file: File,
}

/// A download in progress. Dropping it cancels that.
pub type Download<File> = oneshot::Receiver<Result<Snapshot<File>, Error>>;

pub(super) struct PendingDownload<File> {
    download: Download<File>,
    began: Duration,
    began_ms: u64,
    /// What the source had before it began. There is no auth revision in etcd 3.4.
    revision: Revision,
    auth_revision: Option<u64>,
}

impl<S: Session> Feed<S> {
    pub(super) async fn poll_limits(&self, sink: &mut impl Sink<S::File>) -> Result<(), Error> {
        if sink.users().is_none() {
            return Ok(());
        }
        match self.session.call(&LimitListRequest {}).await {
            Err(Error::Source(error)) if error.is_unimplemented() => Ok(()),
            listed => sink.set_limits(listed?.limits).await,
        }
    }

    /// Passes on a finished download, or else starts one if the sink wants it. That must have the
    /// revision `latest`, which a linearizable read has just returned.
    pub(super) async fn poll_users(
        &mut self,
        sink: &mut impl Sink<S::File>,
        latest: Revision,
    ) -> Result<(), Error> {
        if let Some(mut pending) = self.download.take() {
            match pending.download.try_recv().transpose() {
                Some(result) => return self.finish_download(&pending, result, sink).await,
                None => self.download = Some(pending),
            }
        }
        let Some(users) = sink.users() else { return Ok(()) };
        let has_users = has_users(&self.session, users).await?;
        let is_wanted = sink.wants_snapshot(has_users)?;
        if self.download.is_none() && is_wanted && self.session.now() >= self.next_download {
            self.download = Some(self.begin_download(latest).await?);
        }
        Ok(())
    }

    /// Copies users and roles now, unless they are known to be the source's.
    pub async fn copy_users(&mut self, sink: &mut impl Sink<S::File>) -> Result<(), Error> {
        // A download in progress may be missing the latest changes.
        self.download = None;
        let Some(users) = sink.users() else { return Ok(()) };
        if has_users(&self.session, users).await? == Some(true) {
            return Ok(());
        }
        let mut pending = self.begin_download(sink.revision()).await?;
        let result = (&mut pending.download).await;
        self.finish_download(&pending, result, sink).await
    }

    async fn begin_download(&self, revision: Revision) -> Result<PendingDownload<S::File>, Error> {
        let auth_revision = auth_status(&self.session).await?.map(|it| it.auth_revision);
        Ok(PendingDownload {
            began: self.session.now(),
            began_ms: self.session.unix_ms(),
            download: self.session.download(),
            revision,
            auth_revision,
        })
    }

    async fn finish_download(
        &mut self,
        pending: &PendingDownload<S::File>,
        result: Result<Result<Snapshot<S::File>, Error>, oneshot::Canceled>,
        sink: &mut impl Sink<S::File>,
    ) -> Result<(), Error> {
        // A download is noticed only at the next poll, so a short one causes no pause.
        let now = self.session.now();
        self.next_download = now + (now - pending.began).saturating_sub(POLL_INTERVAL);
        let stopped = |_| Error::Rejected("cannot start downloading a snapshot".to_owned());
        let snapshot = result.map_err(stopped)??;

        // A proxy can send each call of one connection to another server.
        let revisions = pending.revision..=latest(&self.session, sink.revision()).await?;
        let mut fits = revisions.contains(&snapshot.revision);
        if let Some(before) = pending.auth_revision
            && let Some(after) = auth_status(&self.session).await?
        {
            fits &= (before..=after.auth_revision).contains(&snapshot.users.revision());
        }
        if !fits {
            let revision = snapshot.revision;
            let why = format!("its snapshot at revision {revision} is not of its current state");
            return Err(call::Error::Broken(why).into());
        }
        let revision = snapshot.revision;
        sink.take_snapshot(snapshot, pending.began_ms).await?;
        self.clearance.extend_to(revision);
        Ok(())
    }
}

/// The result of [`check_users`].
#[derive(Clone, Copy, Debug)]
pub struct UsersCheck {
    /// `None` if it cannot be determined.
    pub has_users: Option<bool>,
    /// A revision that the source had written before it looked at its users.
    pub after: Revision,
}

/// Like [`check_users`], without the revision.
pub(crate) async fn has_users(source: &impl Remote, users: &Store) -> Result<Option<bool>, Error> {
    Ok(check_users(source, users).await?.has_users)
}

/// Checks whether the source has these users and roles.
///
/// Fails with [`Error::Diverged`] if it has earlier ones. A change of the users has no revision of the
/// keys, so only this shows that a copy from before it has taken the source's place. A member that
/// merely lags is excluded by the linearizable read with which each poll begins.
pub async fn check_users(source: &impl Remote, users: &Store) -> Result<UsersCheck, Error> {
    if let Some(pb::AuthStatusResponse { header, enabled, auth_revision }) =
        auth_status(source).await?
    {
        if !users.is_empty() && auth_revision < users.revision() {
            return Err(Error::Diverged(format!(
                "the source's auth revision is {auth_revision}, but it was {} before; was it restored?",
                users.revision()
            )));
        }
        return Ok(UsersCheck {
            has_users: Some(enabled == users.is_enabled() && auth_revision == users.revision()),
            after: Revision(header.unwrap_or_default().revision),
        });
    }
    let there = source.call(&pb::AuthUserListRequest {}).await?.users;
    let has_users = if there.is_empty() && users.is_empty() {
        Some(true)
    } else if !there.is_empty() && !users.is_enabled() && is_auth_enabled(source).await? {
        Some(false)
    } else {
        None
    };
    Ok(UsersCheck { has_users, after: Revision::FIRST })
}

/// `None` for etcd 3.4, which lacks the method.
async fn auth_status(source: &impl Remote) -> Result<Option<pb::AuthStatusResponse>, Error> {
    match source.call(&pb::AuthStatusRequest {}).await {
        Err(Error::Source(error)) if error.is_unimplemented() => Ok(None),
        status => status.map(Some),
    }
}

/// Detects whether authentication is enabled at a source without `AuthStatus`, from the error that an
/// empty `Authenticate` request returns.
async fn is_auth_enabled(source: &impl Remote) -> Result<bool, Error> {
    match source.call(&pb::AuthenticateRequest::default()).await {
        Err(Error::Source(call::Error::Status { message, .. })) => {
            Ok(message.starts_with("etcdserver: authentication failed"))
        }
        response => response.map(|_| true),
    }
}
