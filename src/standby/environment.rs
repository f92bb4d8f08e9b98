//! Connects [`cored_follow`] to the source over gRPC, to core 0, and to the clock.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cored_client::revisions::{self, Changes, MemoryLimit, Revisions};
use cored_client::{Call, Client, ClusterIdentity, Down};
use cored_engine::order::Usage;
use cored_engine::request::Request;
use cored_follow::feed::{self, Download};
use cored_follow::{Clock, EngineReply, Environment, Remote, Sleep, SourceState};
use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;
use futures_lite::future::or;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::error::Error;
use super::seed;
use super::writes::RecentWrites;

/// A request from the standby thread to the engine.
pub(super) type EngineRequest = (Request, oneshot::Sender<EngineReply>);

/// Calls to the source, and the clock.
pub(super) struct SourceClient {
    pub(super) began: Instant,
    pub(super) client: Rc<Client>,
    /// For unnamed temporary files.
    pub(super) directory: PathBuf,
}

pub(super) struct Network {
    pub(super) source: SourceClient,
    /// The idle clients of single endpoints.
    pub(super) idle: RefCell<HashMap<String, Client>>,
    pub(super) engine: mpsc::Sender<EngineRequest>,
    pub(super) avoided: watch::Sender<Vec<bool>>,
    pub(super) term: watch::Sender<u64>,
    pub(super) state: watch::Sender<SourceState>,
    pub(super) writes: RecentWrites,
    pub(super) usage: Arc<Usage>,
}

impl Remote for Network {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, cored_follow::Error> {
        Ok(self.source.client.call(request).await?)
    }
}

impl Clock for Network {
    fn now(&self) -> Duration {
        self.source.began.elapsed()
    }

    fn sleep_until(&self, time: Duration) -> Sleep {
        Box::pin(sleep_until(self.source.began + time))
    }

    fn unix_ms(&self) -> u64 {
        cored_os::unix_ms()
    }
}

impl Environment for Network {
    type Session = Session;

    fn random(&self) -> u64 {
        getrandom::u64().expect("the operating system has random numbers")
    }

    async fn request(&self, request: Request) -> Option<EngineReply> {
        let (reply, replied) = oneshot::channel();
        self.engine.send((request, reply)).await.ok()?;
        replied.await.ok()
    }

    async fn identify(&self, url: &str) -> (ClusterIdentity, Result<pb::ResponseHeader, Down>) {
        let idle = self.idle.borrow_mut().remove(url);
        let client = idle.unwrap_or_else(|| self.source.client.only(url));
        let response = client.probe(&revisions::read_at(0)).await;
        let identity = client.pin().get();
        self.idle.borrow_mut().insert(url.to_owned(), client);
        (identity, response.map(|it| it.header.unwrap_or_default()))
    }

    fn pinned(&self) -> ClusterIdentity {
        self.source.client.pin().get()
    }

    async fn connect(&self) -> Result<Session, cored_follow::Error> {
        let client = Rc::new(self.source.client.session().await?);
        let directory = self.source.directory.clone();
        let source = SourceClient { began: self.source.began, client, directory };
        Ok(Session { source, revisions: None, usage: Arc::clone(&self.usage) })
    }

    fn publish(&self, state: &SourceState) {
        if *self.avoided.borrow() != state.avoided {
            self.avoided.send_replace(state.avoided.clone());
        }
        self.term.send_if_modified(|term| std::mem::replace(term, state.term) != state.term);
        if let Some((at, revision)) = state.confirmed {
            self.writes.mark(at, revision);
        }
        self.state.send_replace(state.clone());
    }
}

pub(super) struct Session {
    source: SourceClient,
    revisions: Option<Revisions>,
    usage: Arc<Usage>,
}

impl Remote for Session {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, cored_follow::Error> {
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

impl feed::Session for Session {
    type File = ();

    fn identity(&self) -> ClusterIdentity {
        self.source.client.pin().get()
    }

    async fn hash(&self, at: Revision) -> Result<pb::HashKvResponse, cored_follow::Error> {
        let request = pb::HashKvRequest { revision: at.0 };
        Ok(self.source.client.call_without_deadline(&request).await?)
    }

    async fn watch(&mut self, last: Revision) -> Result<(), cored_follow::Error> {
        self.revisions = Some(Revisions::after(Rc::clone(&self.source.client), last.0).await?);
        Ok(())
    }

    async fn next(&mut self) -> Result<Changes, revisions::Error> {
        let revisions = self.revisions.as_mut().expect("a feed starts with the watch");
        revisions.set_limit(MemoryLimit {
            revision_bytes: self.usage.memory.own_revision_bytes_max() as usize,
            event_bytes: self.usage.memory.own_write_bytes_max() as usize,
        });
        revisions.next().await
    }

    async fn compacted(&self) -> Result<i64, cored_follow::Error> {
        Ok(revisions::compacted(&self.source.client).await?)
    }

    fn download(&self) -> Download<()> {
        let (mut sender, download) = futures_channel::oneshot::channel();
        let users = seed::users(Rc::clone(&self.source.client), self.source.directory.clone());
        tokio::task::spawn_local(async move {
            let canceled = async {
                sender.cancellation().await;
                None
            };
            if let Some(users) = or(canceled, async { Some(users.await) }).await {
                // The feed may have been dropped just now.
                let _ = sender.send(users.map_err(|error| match error {
                    Error::Source(error) => error.into(),
                    error => cored_follow::Error::Rejected(error.to_string()),
                }));
            }
        });
        download
    }
}
