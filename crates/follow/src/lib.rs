//! How a *standby* cluster replicates from a live cluster, its *source*, and takes over from it.
//!
//! ```text
//! monitor      every member probes each endpoint of the source with linearizable reads
//! feed         the source's revisions, leases, users and compactions; also for archives
//! verify       before a feed begins, the source must have the copy's history
//! replicator   the leader runs a feed, and records the standby's state
//! import       it imports each revision under the same number
//! takeover     compare hashes ─▶ stop the source's writes ─▶ import its last revision ─▶ serve
//! fence        the alarm that stops those writes
//! ```
//!
//! **Invariant.** Of a source and all its standbys, at most one accepts writes.
//!
//! **It must not know** about sockets, threads or clocks. It reaches the source and the engine only
//! through an [`Environment`], so the simulation runs the same code as the server.

#![forbid(unsafe_code)]

pub mod feed;
pub mod fence;
mod import;
mod monitor;
mod replicator;
mod takeover;
pub mod verify;

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use cored_engine::order::Usage;
use cored_engine::request::{self, Reply, Request};
use cored_proto::call::{self, Call, ClusterIdentity, Down};
use cored_proto::coredpb::StandbyReport;
use cored_proto::etcdserverpb as pb;
use cored_proto::history;
use cored_store::auth::Store;
use cored_store::limits::Limits;
use cored_store::standby::SourceRecord;
use cored_store::types::Revision;
use futures_channel::{mpsc, oneshot};
use futures_lite::future::or;

pub use monitor::SourceState;

/// A cluster at the other end of a connection.
#[expect(async_fn_in_trait, reason = "everything runs in one task")]
pub trait Remote {
    /// Fails after a few seconds.
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, Error>;
}

pub trait Clock {
    /// The time since startup.
    fn now(&self) -> Duration;

    fn unix_ms(&self) -> u64;

    fn sleep_until(&self, time: Duration) -> Sleep;
}

pub type Sleep = Pin<Box<dyn Future<Output = ()>>>;

/// The source, this member's engine, and time. Calls to the source go to an endpoint that the last
/// [published](Environment::publish) state does not avoid.
#[expect(async_fn_in_trait, reason = "everything runs in one task")]
pub trait Environment: Remote + Clock {
    type Session: feed::Session<File = ()>;

    fn random(&self) -> u64;

    /// Sends a request to this member's engine.
    async fn request(&self, request: Request) -> Option<EngineReply>;

    /// Makes a linearizable read at one endpoint. Also returns which cluster has responded, as far as
    /// that is known, even if it has rejected the call.
    async fn identify(&self, url: &str) -> (ClusterIdentity, Result<pb::ResponseHeader, Down>);

    /// The only cluster whose responses are used, by this member's calls and by those that it proxies.
    fn pinned(&self) -> ClusterIdentity;

    async fn connect(&self) -> Result<Self::Session, Error>;

    fn publish(&self, state: &SourceState);
}

/// The engine's reply, and its state at that time.
#[derive(Debug)]
pub struct EngineReply {
    pub reply: Result<Reply, request::Error>,
    /// Whether this cluster is still a standby.
    pub follows: bool,
    /// The epoch, if this member leads.
    pub epoch: u64,
    /// `None` until the member is open, which a successful reply implies.
    pub users: Option<Arc<Store>>,
    pub source: Arc<SourceRecord>,
}

/// An operator command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Command {
    /// Report replication progress and anything that would block a takeover.
    Status,
    /// Run all takeover checks without changing anything.
    Check,
    TakeOver,
}

/// A command, and where its report goes.
pub type OperatorRequest = (Command, oneshot::Sender<StandbyReport>);

#[derive(Clone, Debug)]
pub struct Options {
    /// `--follow`.
    pub endpoints: Vec<String>,
    /// For the quota in force on this member.
    pub usage: Arc<Usage>,
    pub limits: Limits,
}

/// Why replication or a takeover has failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the source: {0}")]
    Source(#[from] call::Error),
    /// With what each endpoint showed.
    #[error("no endpoint of the source is usable: {0}")]
    SourceLost(String),
    #[error("this cluster: {0}")]
    Own(#[from] request::Error),
    /// A failure of a sink other than a standby.
    #[error(transparent)]
    Sink(Box<dyn std::error::Error + Send + Sync>),
    /// The source does not continue the history that was copied from it, and never will.
    #[error("{0}")]
    Diverged(String),
    /// The source has compacted revisions that the copy needs, as the text says.
    #[error("{0}")]
    Compacted(String),
    /// The source has compacted this revision before it could be compared. Its watch may still have
    /// all later ones.
    #[error("the source compacted revision {0} while it was being compared")]
    Overtaken(Revision),
    /// This cluster lacks the memory or the disk space for the source's next change, as the text says.
    #[error("this cluster has no room for the source's next change: {0}")]
    NoRoom(String),
    /// The source sent unexpected revisions.
    #[error("{0}")]
    Revisions(history::Error),
    #[error("{0}")]
    Rejected(String),
}

impl From<history::Error> for Error {
    fn from(error: history::Error) -> Error {
        use history::Error::{Call, Compacted, TooLarge};
        match error {
            Call(error) => Error::Source(error),
            Compacted { .. } => Error::Compacted(error.to_string()),
            TooLarge { .. } => Error::NoRoom(error.to_string()),
            error => Error::Revisions(error),
        }
    }
}

/// Runs one member's part, until the cluster has taken over.
pub async fn run(
    environment: impl Environment,
    options: Options,
    mut commands: mpsc::Receiver<OperatorRequest>,
) {
    let source = monitor::Source::new(&environment, &options.endpoints);
    let mut replicator = replicator::Replicator::new(&source, &options);
    // The replicator learns from the monitor without a waker, so it must be polled second.
    or(source.monitor(), replicator.run(&mut commands)).await;
}

/// Runs `work` until `deadline`.
async fn until<T>(
    environment: &impl Clock,
    deadline: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    let late = async {
        environment.sleep_until(deadline).await;
        None
    };
    or(async { Some(work.await) }, late).await
}

/// Runs all of `work` concurrently, and returns the results in order.
pub async fn all<F: Future>(work: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let start = |work| (Box::pin(work), None);
    let mut all: Vec<_> = work.into_iter().map(start).collect();
    poll_fn(|cx| {
        for (work, result) in all.iter_mut().filter(|(_, result)| result.is_none()) {
            if let Poll::Ready(ready) = work.as_mut().poll(cx) {
                *result = Some(ready);
            }
        }
        if all.iter().all(|(_, result)| result.is_some()) { Poll::Ready(()) } else { Poll::Pending }
    })
    .await;
    all.into_iter().filter_map(|(_, result)| result).collect()
}
