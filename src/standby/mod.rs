//! Runs this cluster as a standby that replicates from a live cluster, the source, and can take
//! over from it.
//!
//! After the [`seed`], it runs on one dedicated thread, using [`cored_client`]. The thread has no access
//! to the engine: it sends ordinary requests to core 0 ([`serve`]), and the engine checks that each
//! revision gets the expected number. Standby mode is part of the control state
//! ([`Standby`](cored_store::standby::Standby)), so it is replicated and survives restarts. Operators
//! control the thread through [`Source::command`].

mod connections;
mod environment;
mod error;
pub(crate) mod handshake;
mod proxy;
pub(crate) mod seed;
mod writes;

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use bytes::Bytes;
use cored_api::BoxFuture;
use cored_api::upstream::{Command, StreamEvent, Upstream};
use cored_follow::{EngineReply, OperatorRequest, Options, SourceState};
use cored_proto::Method;
use cored_proto::coredpb::{ProxiedWrites, StandbyReport};
use cored_proto::etcdserverpb::ResponseHeader;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

pub use connections::FILES_MAX;
pub use error::Error;

use cored_api::Caller;
use cored_api::request_queue::RequestQueue;
use cored_api::status::Status;
use cored_client::{Client, ClusterIdentity, ClusterPin, Settings};
use cored_net::runtime as executor;
use cored_store::auth::Permit;

use connections::Connections;
use environment::{EngineRequest, Network, SourceClient};
use proxy::{Body, ProxiedCall};
use writes::RecentWrites;

const COMMANDS_MAX: usize = 8;

/// The cores' handle to the standby thread.
#[derive(Debug)]
pub struct Source {
    calls: mpsc::UnboundedSender<ProxiedCall>,
    commands: Mutex<futures_channel::mpsc::Sender<OperatorRequest>>,
    /// Its times count from `began`.
    state: watch::Receiver<SourceState>,
    began: Instant,
    writes: RecentWrites,
}

impl Source {
    /// The source's revision, if its quorum has confirmed it recently, and the time since the last
    /// confirmation or else since startup.
    pub fn contact(&self) -> (Option<i64>, Duration) {
        let state = self.state.borrow();
        let now = self.began.elapsed();
        (state.revision(now), now.saturating_sub(state.confirmed.unwrap_or_default().0))
    }

    /// Whether no endpoint of the source has had a quorum for a while.
    pub fn contact_is_lost(&self) -> bool {
        self.state.borrow().is_lost
    }
}

impl Upstream for Source {
    fn call(
        &self,
        method: Method,
        caller: &Caller,
        request: Bytes,
        is_read: bool,
        header: Option<ResponseHeader>,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        let (reply, response) = oneshot::channel();
        // Sending fails only if the thread has exited.
        let _ = self.calls.send(ProxiedCall::new(
            method,
            caller,
            Body::Unary { request, is_read, header, response: reply },
        ));
        Box::pin(async { response.await.unwrap_or(Err(Status::STOPPED)) })
    }

    fn stream(
        &self,
        method: Method,
        caller: &Caller,
    ) -> (mpsc::Sender<Bytes>, mpsc::Receiver<StreamEvent>) {
        let (input, requests) = mpsc::channel(1);
        let (responses, output) = mpsc::channel(1);
        // If the thread has exited, the stream closes without a response.
        let _ =
            self.calls.send(ProxiedCall::new(method, caller, Body::Stream { requests, responses }));
        (input, output)
    }

    fn lost(&self) -> BoxFuture<'static, ()> {
        let mut state = self.state.clone();
        // Waiting fails only if the thread has exited.
        Box::pin(async move { _ = state.wait_for(|state| state.is_lost).await })
    }

    fn is_lost(&self) -> bool {
        self.contact_is_lost()
    }

    fn proxied_writes(&self) -> ProxiedWrites {
        self.writes.report()
    }

    fn command(&self, command: Command) -> BoxFuture<'_, Option<StandbyReport>> {
        Box::pin(async move {
            let (sender, response) = futures_channel::oneshot::channel();
            self.commands.lock().try_send((command, sender)).ok()?;
            response.await.ok()
        })
    }
}

/// Core 0's end of the channels from the standby's thread.
#[derive(Debug)]
pub struct EngineRequests {
    requests: mpsc::Receiver<EngineRequest>,
    /// Takes the source that the replicated state names.
    recorded: oneshot::Sender<ClusterIdentity>,
}

/// Spawns the standby thread. Unnamed temporary files are created in `directory`.
pub(crate) fn start(
    settings: Settings,
    options: Options,
    directory: PathBuf,
    responses_bytes: usize,
) -> io::Result<(Arc<Source>, EngineRequests)> {
    let (calls, passed) = mpsc::unbounded_channel();
    let (commands, command_receiver) = futures_channel::mpsc::channel(COMMANDS_MAX);
    let began = Instant::now();
    let (published, state) = watch::channel(SourceState::default());
    let (requests, receiver) = mpsc::channel(1);
    let (recorded, recorded_source) = oneshot::channel();
    let writes = RecentWrites::default();
    let source = Source { calls, commands: commands.into(), state, began, writes: writes.clone() };
    let run = move || {
        let runtime = match cored_client::runtime() {
            Ok(runtime) => runtime,
            Err(error) => return tracing::warn!(%error, "cannot follow the source"),
        };
        runtime.block_on(async move {
            let (avoid, avoided) = watch::channel(Vec::new());
            let (elected, term) = watch::channel(0);
            // Until then, any cluster at the source's address would be taken for it.
            let Ok(recorded) = recorded_source.await else { return };
            let pin = ClusterPin::to(recorded);
            let client = Client::new(settings.clone()).pinned(&pin).avoiding(avoided.clone());
            let network = Network {
                source: SourceClient { began, client: Rc::new(client), directory },
                idle: Default::default(),
                engine: requests,
                avoided: avoid,
                term: elected,
                state: published,
                writes: writes.clone(),
                usage: Arc::clone(&options.usage),
            };
            let connections = Connections::new(settings, pin, avoided, responses_bytes);
            // It outlives the replicator, because the calls in progress must still get their responses.
            let proxy = proxy::run(Rc::clone(&connections), term, writes, passed, responses_bytes);
            let proxy = tokio::task::spawn_local(proxy);
            cored_follow::run(network, options, command_receiver).await;
            connections.stop_reusing();
            let _ = proxy.await;
        });
    };
    thread::Builder::new().name("follow".into()).spawn(run)?;
    Ok((Arc::new(source), EngineRequests { requests: receiver, recorded }))
}

/// Serves the standby's thread. Runs on core 0.
pub async fn serve(
    queue: Rc<RequestQueue>,
    EngineRequests { mut requests, recorded }: EngineRequests,
) {
    queue.auth_known().await;
    let source = queue.view().source_record.identity;
    // There is no source after a takeover. The thread then exits without having contacted anything.
    // A standby of 0.4 or earlier knows no ID of its source, so only the comparison of the data counts.
    if !queue.view().follows {
        return tracing::warn!("this cluster is not a standby; --follow has no effect");
    }
    // The thread may have failed to start.
    let _ = recorded.send(source);
    while let Some((request, reply)) = requests.recv().await {
        let queue = Rc::clone(&queue);
        executor::spawn(async move {
            let response = queue.call(Permit::MEMBER, request).await;
            let view = queue.view();
            // The thread may have stopped waiting.
            let _ = reply.send(EngineReply {
                reply: response,
                follows: view.follows,
                epoch: view.term,
                users: view.auth.clone(),
                source: view.source_record.clone(),
            });
        });
    }
}
