//! Connects [`cored_follow`] to the source over gRPC, to core 0, and to the clock.

use std::cell::RefCell;
use std::collections::HashMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::thread;
use std::time::Duration;

use cored_client::revisions::{self, KnownRevision, Revisions, Step};
use cored_client::{Call, Client, Down, Error, Settings, probe_peer};
use cored_conditions::{Finding, Kind, of_member};
use cored_engine::request::Request;
use cored_follow::survey::Prober;
use cored_follow::{EngineReply, Environment, Feed, PendingUsers, Remote, SourceState};
use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::{EngineRequest, seed};

pub(super) struct Network {
    pub(super) began: Instant,
    pub(super) source: Rc<Client>,
    /// The idle clients of single endpoints.
    pub(super) idle: RefCell<HashMap<String, Client>>,
    pub(super) engine: mpsc::Sender<EngineRequest>,
    pub(super) avoided: watch::Sender<Vec<bool>>,
    pub(super) term: watch::Sender<u64>,
    pub(super) state: watch::Sender<SourceState>,
    /// For unnamed temporary files.
    pub(super) directory: PathBuf,
}

impl Remote for Network {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, cored_follow::Error> {
        Ok(self.source.call(request).await?)
    }

    async fn hash(
        &self,
        Revision(revision): Revision,
    ) -> Result<pb::HashKvResponse, cored_follow::Error> {
        Ok(self.source.call_without_deadline(&pb::HashKvRequest { revision }).await?)
    }
}

impl Prober for Network {
    async fn probe(&self, url: &str) -> Result<pb::ResponseHeader, Down> {
        let idle = self.idle.borrow_mut().remove(url);
        let client = idle.unwrap_or_else(|| self.source.only(url));
        let response = client.probe(&revisions::read_at(0)).await;
        self.idle.borrow_mut().insert(url.to_owned(), client);
        Ok(response?.header.unwrap_or_default())
    }

    async fn probe_peer(&self, url: &str, greeting: &[u8]) -> bool {
        probe_peer(url, greeting, self.source.settings().dial_timeout).await
    }
}

impl Environment for Network {
    type Feed = Watch;

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn unix_ms(&self) -> u64 {
        cored_os::unix_ms()
    }

    async fn sleep_until(&self, time: Duration) {
        sleep_until(self.began + time).await;
    }

    fn random(&self) -> u32 {
        getrandom::u32().expect("the operating system has random numbers")
    }

    async fn request(&self, request: Request) -> Option<EngineReply> {
        let (reply, replied) = oneshot::channel();
        self.engine.send((request, reply)).await.ok()?;
        replied.await.ok()
    }

    async fn members_at(&self, endpoint: &str) -> Result<Vec<pb::Member>, Error> {
        Ok(self.source.only(endpoint).call(&pb::MemberListRequest::default()).await?.members)
    }

    async fn compacted(&self) -> Result<i64, Error> {
        revisions::compacted(&self.source).await
    }

    fn feed(&self, cluster_id: u64, last: Revision) -> Watch {
        let last = KnownRevision::number(last.0);
        Watch(Revisions::after(Rc::clone(&self.source), last).of_cluster(cluster_id))
    }

    /// Runs on a separate thread, because the file I/O blocks.
    fn copy_users(&self) -> PendingUsers {
        let (sender, copying) = futures_channel::oneshot::channel();
        let settings: Settings = self.source.settings().clone();
        let avoided = self.avoided.subscribe();
        let directory = self.directory.clone();
        let run = move || {
            let users = seed::users(&Client::new(settings).avoiding(avoided), &directory);
            // The replicator may have stopped waiting.
            let _ = sender.send(users.map_err(|error| error.to_string()));
        };
        // If the thread cannot start, the receiver is canceled.
        let _ = thread::Builder::new().name("copy users".into()).spawn(run);
        copying
    }

    fn publish(&self, state: &SourceState) {
        if *self.avoided.borrow() != state.avoided {
            self.avoided.send_replace(state.avoided.clone());
        }
        self.term.send_if_modified(|term| std::mem::replace(term, state.term) != state.term);
        self.state.send_replace(state.clone());
    }

    fn report_return(&self, cause: String) {
        of_member().note(Finding::new(Kind::SourceIsBack, cause));
    }
}

pub(super) struct Watch(Revisions);

impl Feed for Watch {
    async fn next(&mut self) -> Result<Step, revisions::Error> {
        self.0.next().await
    }
}
