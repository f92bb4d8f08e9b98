//! Connects [`cored_follow`] to a cluster, for an archiver.

use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use cored_client::ClusterIdentity;
use cored_client::revisions::{self, Changes, Revisions};
use cored_follow::feed::{self, Download, Snapshot};
use cored_follow::{Clock, Error as FollowError, Sleep};
use cored_proto::etcdserverpb::{HashKvRequest, HashKvResponse};
use cored_store::types::Revision;
use futures_lite::future::or;
use tokio::time::{Instant, sleep_until};

use crate::client::{Call, Client};
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::save;

/// Calls to a cluster.
pub struct Remote<'a>(pub &'a Client);

impl cored_follow::Remote for Remote<'_> {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, FollowError> {
        Ok(self.0.call(request).await?)
    }
}

/// Whether a new feed may succeed after this error.
pub fn is_transient(error: &FollowError) -> bool {
    matches!(error, FollowError::Source(error) if error.is_outage())
}

/// A cluster from which feeds are opened, one after the other.
#[derive(Clone)]
pub struct Source {
    pub client: Rc<Client>,
    began: Instant,
    /// Where a snapshot is saved, if the sink asks for any.
    snapshot: Option<PathBuf>,
}

impl Source {
    pub fn new(client: Rc<Client>, snapshot: Option<PathBuf>) -> Source {
        Source { client, began: Instant::now(), snapshot }
    }

    pub async fn connect(&self) -> Result<Session, FollowError> {
        let client = Rc::new(self.client.session().await?);
        Ok(Session { source: Source { client, ..self.clone() }, revisions: None })
    }
}

pub struct Session {
    source: Source,
    revisions: Option<Revisions>,
}

impl cored_follow::Remote for Session {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, FollowError> {
        Ok(self.source.client.call(request).await?)
    }
}

impl Clock for Session {
    fn now(&self) -> Duration {
        self.source.began.elapsed()
    }

    fn unix_ms(&self) -> u64 {
        cored_os::unix_ms()
    }

    fn sleep_until(&self, time: Duration) -> Sleep {
        Box::pin(sleep_until(self.source.began + time))
    }
}

/// A snapshot whose checksum is verified.
pub struct SavedSnapshot {
    pub file: BackupFile,
    pub backup: cored_disk::backup::Backup,
}

impl feed::Session for Session {
    type File = SavedSnapshot;

    fn identity(&self) -> ClusterIdentity {
        self.source.client.pin().get()
    }

    async fn hash(&self, at: Revision) -> Result<HashKvResponse, FollowError> {
        let request = HashKvRequest { revision: at.0 };
        Ok(self.source.client.call_without_deadline(&request).await?)
    }

    async fn watch(&mut self, last: Revision) -> Result<(), FollowError> {
        self.revisions = Some(Revisions::after(Rc::clone(&self.source.client), last.0).await?);
        Ok(())
    }

    async fn next(&mut self) -> Result<Changes, revisions::Error> {
        self.revisions.as_mut().expect("a feed starts with the watch").next().await
    }

    async fn compacted(&self) -> Result<i64, FollowError> {
        Ok(revisions::compacted(&self.source.client).await?)
    }

    fn download(&self) -> Download<SavedSnapshot> {
        let path = self.source.snapshot.clone().expect("a sink with users has a place for them");
        let client = Rc::clone(&self.source.client);
        let (mut sender, download) = futures_channel::oneshot::channel();
        let saved = async move {
            // The feed checks the snapshot's revision.
            match save::save(&client, cored_client::snapshot::NATIVE, None, &path).await {
                Err(Failure::Server { source, .. }) => return Err(source.into()),
                saved => saved?,
            };
            let file = BackupFile::open(&path)?;
            let backup = file.backup()?;
            let users = backup.control.auth.clone();
            Ok(Snapshot { revision: backup.revision, users, file: SavedSnapshot { file, backup } })
        };
        tokio::task::spawn_local(async move {
            let canceled = async {
                sender.cancellation().await;
                None
            };
            if let Some(result) = or(canceled, async { Some(saved.await) }).await {
                // The feed may have been dropped just now.
                let _ = sender.send(result);
            }
        });
        download
    }
}
