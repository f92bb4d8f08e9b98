//! How a *standby* cluster replicates from a live cluster, its *source*, and takes over from it.
//!
//! ```text
//! monitor      every member probes each endpoint of the source with linearizable reads
//! replicator   the leader watches all source keys and imports each revision under the same number
//! leases       it polls leases and compactions, which a watch does not report
//! users        it copies users and roles again when they change
//! takeover     stop the source's writes ─▶ import its last revision ─▶ compare hashes ─▶ serve
//! ```
//!
//! **Invariant.** The source and the standby never both accept writes, unless an operator takes
//! over without a source that this cluster cannot reach.
//!
//! **It must not know** about sockets, threads or clocks. It reaches the source and the engine only
//! through an [`Environment`], so the simulation runs the same code as the server.

#![forbid(unsafe_code)]

mod leases;
mod monitor;
mod replicator;
mod takeover;
mod users;

use std::sync::Arc;
use std::time::Duration;

use cored_engine::request::{self, Reply, Request};
use cored_net::client::revisions::{self, Step};
use cored_net::client::{self, Call};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Store;
use cored_store::limits::Limits;
use cored_store::types::Revision;
use futures_channel::{mpsc, oneshot};
use futures_lite::future::or;
use serde_json::Value;

pub use monitor::SourceState;

/// The source, this member's engine, and time. Calls to the source fail after a few seconds, and go
/// to an endpoint that the last [published](Environment::publish) state does not avoid.
#[expect(async_fn_in_trait, reason = "everything runs in one task")]
pub trait Environment {
    type Feed: Feed;

    /// The time since startup.
    fn now(&self) -> Duration;

    async fn sleep_until(&self, time: Duration);

    fn random(&self) -> u32;

    /// Sends a request to this member's engine.
    async fn request(&self, request: Request) -> Option<EngineReply>;

    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, client::Error>;

    /// Like [`Environment::call`], at exactly this endpoint or client URL.
    async fn call_at<C: Call>(
        &self,
        endpoint: &str,
        request: &C,
    ) -> Result<C::Response, client::Error>;

    /// Calls `HashKV`, which may take minutes.
    async fn hash(&self, at: Revision) -> Result<pb::HashKvResponse, client::Error>;

    /// The source's compaction revision, or 0 if that is unknown.
    async fn compacted(&self) -> Result<i64, client::Error>;

    /// Streams the source's revisions after `last`.
    fn feed(&self, last: Revision) -> Self::Feed;

    /// Starts copying the source's users and roles.
    fn copy_users(&self) -> PendingUsers;

    fn publish(&self, state: &SourceState);
}

/// The source's revisions, in order and without gaps.
#[expect(async_fn_in_trait, reason = "everything runs in one task")]
pub trait Feed {
    /// Must be cancel safe.
    async fn next(&mut self) -> Result<Step, revisions::Error>;
}

/// The result of a copy of the source's users and roles, or why it failed.
pub type PendingUsers = oneshot::Receiver<Result<Arc<Store>, String>>;

/// The engine's reply, and its state at that time.
#[derive(Debug)]
pub struct EngineReply {
    pub reply: Result<Reply, request::Error>,
    /// Whether this cluster is still a standby.
    pub follows: bool,
    /// The epoch, if this member leads.
    pub epoch: u64,
    pub users: Arc<Store>,
}

/// An operator command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Report replication progress and anything that would block a takeover.
    Status,
    /// Run all takeover checks without changing anything.
    Check,
    TakeOver,
    /// Take over with the data replicated so far, because the source is lost.
    WithoutSource,
}

/// A command, and where its report goes.
pub type OperatorRequest = (Command, oneshot::Sender<Value>);

#[derive(Clone, Debug)]
pub struct Options {
    /// `--follow`.
    pub endpoints: Vec<String>,
    /// This cluster's ID, which tags the alarms that it raises at the source.
    pub cluster_id: u64,
    /// This member's quota; negative for none.
    pub quota_bytes: i64,
    pub limits: Limits,
}

/// Why replication or a takeover has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the source: {0}")]
    Source(#[from] client::Error),
    #[error("no endpoint of the source is reachable and has a quorum")]
    SourceLost,
    #[error("this cluster: {0}")]
    Own(#[from] request::Error),
    #[error(
        "the source has compacted revisions that are missing here. Stop all members of this \
         cluster, remove their data directories, and start them again"
    )]
    Compacted,
    /// The source sent unexpected revisions.
    #[error("{0}")]
    Revisions(revisions::Error),
    #[error("{0}")]
    Rejected(String),
}

impl From<revisions::Error> for Error {
    fn from(error: revisions::Error) -> Error {
        match error {
            revisions::Error::Call(error) => Error::Source(error),
            revisions::Error::Compacted { .. } => Error::Compacted,
            error => Error::Revisions(error),
        }
    }
}

/// Runs one member's part until this cluster has taken over, and then only responds to `commands`.
pub async fn run(
    environment: impl Environment,
    options: Options,
    mut commands: mpsc::Receiver<OperatorRequest>,
) {
    let source = monitor::Source::new(&environment, &options.endpoints);
    let mut replicator = replicator::Replicator::new(&source, &options);
    // The replicator learns from the monitor without a waker, so it must be polled second.
    or(source.monitor(), replicator.run(&mut commands)).await;
    replicator.report_until_exit(&mut commands).await;
}

/// Runs `work` until `deadline`.
async fn until<T>(
    environment: &impl Environment,
    deadline: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    let late = async {
        environment.sleep_until(deadline).await;
        None
    };
    or(async { Some(work.await) }, late).await
}
