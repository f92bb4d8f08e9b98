//! Holds a revision back until the sink has the users that protect it.
//!
//! An etcd checks the permissions of a watch only when it is created. Suppose that a standby watches a
//! source without authentication. The operator enables it, and writes a secret. The watch delivers the
//! secret, and the standby, which knows no users, would give it to anyone once the source is down. The
//! same goes for an administrator who was deleted before the secret was written.
//!
//! So a revision is cleared only if the source, after writing it, has the sink's users, or has sent a
//! snapshot with its own. Neither happens once the feed's user has lost its permissions: that changes
//! the users, and only `root` gets a snapshot. etcd 3.4 does not expose such changes, but there the
//! check itself needs `root`.

use std::time::Duration;

use cored_proto::call::ClusterIdentity;
use cored_proto::history::Changes;
use cored_store::types::Revision;

use super::{Feed, Session, Sink, has_users, latest};
use crate::Error;

/// An etcd writes a Raft entry for each check of its users, so its revisions are collected for this long.
const ETCD_CHECK_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct Clearance {
    /// The last revision that the sink may get.
    last: Revision,
    /// A revision that was taken from the watch before it was cleared. It precedes all that are still
    /// in the watch.
    pub(super) held: Option<Changes>,
    /// Whether the users were found to differ since the last poll. Polls copy them.
    pub(super) awaits_poll: bool,
    next_check: Duration,
}

impl Clearance {
    pub(super) fn up_to(last: Revision) -> Clearance {
        Clearance { last, held: None, awaits_poll: false, next_check: Duration::ZERO }
    }

    pub(super) fn covers(&self, revision: Revision) -> bool {
        revision <= self.last
    }

    pub(super) fn extend_to(&mut self, revision: Revision) {
        self.last = self.last.max(revision);
    }
}

impl<S: Session> Feed<S> {
    /// Returns `first` if the sink may get it. Otherwise [`Feed::wait`] returns it again after the next
    /// poll.
    pub async fn clear(
        &mut self,
        first: Changes,
        sink: &impl Sink<S::File>,
    ) -> Result<Option<Changes>, Error> {
        let revision = Revision(first.revision);
        if self.clearance.covers(revision) {
            return Ok(Some(first));
        }
        if self.session.identity().incarnation == ClusterIdentity::ETCD {
            self.session.sleep_until(self.clearance.next_check).await;
            self.clearance.next_check = self.session.now() + ETCD_CHECK_INTERVAL;
        }
        if self.try_to_clear(revision, sink).await? {
            return Ok(Some(first));
        }
        self.clearance.held = Some(first);
        self.clearance.awaits_poll = true;
        Ok(None)
    }

    /// Clears a revision that has arrived, and copies the users if that is necessary.
    pub(super) async fn clear_now(
        &mut self,
        revision: Revision,
        sink: &mut impl Sink<S::File>,
    ) -> Result<(), Error> {
        while !self.clearance.covers(revision) && !self.try_to_clear(revision, sink).await? {
            self.copy_users(sink).await?;
        }
        Ok(())
    }

    /// Clears a revision that has arrived, and the source's backlog after it, unless the source has other
    /// users than the sink. Returns whether it has.
    async fn try_to_clear(
        &mut self,
        revision: Revision,
        sink: &impl Sink<S::File>,
    ) -> Result<bool, Error> {
        // The order matters: the users must be at least as recent as the revision.
        let latest = latest(&self.session, sink.revision()).await?;
        if let Some(users) = sink.users()
            && has_users(&self.session, users).await? == Some(false)
        {
            return Ok(false);
        }
        self.clearance.extend_to(latest.max(revision));
        Ok(true)
    }
}
