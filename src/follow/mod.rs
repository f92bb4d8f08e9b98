//! Runs this cluster as a standby that replicates from a live cluster, the *source*, and can take
//! over from it.
//!
//! ```text
//! seed       on first startup, seed the data directory from a snapshot of the source
//! follow     the leader watches all source keys and imports each revision under the same number;
//!            users and roles are copied again when they change
//! proxy      every member proxies client calls to the source
//! take over  stop the source's writes ─▶ import its last revision ─▶ compare hashes ─▶ serve
//! ```
//!
//! All of this runs on one dedicated thread, using [`cored_net::client`]. The thread has no access
//! to the engine: it sends ordinary requests to core 0 ([`serve`]), and the engine checks that each
//! revision gets the expected number. Standby mode is stored as an internal alarm
//! ([`FOLLOWS`](cored_store::redo::FOLLOWS)), so it is replicated and survives restarts. Operators
//! control the thread through [`Source::command`].

mod error;
mod leases;
mod proxy;
mod replicator;
mod seed;
mod takeover;
mod users;

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use cored_api::backup::BoxFuture;
use cored_api::upstream::{Command, Upstream};
use cored_proto::Method;
use serde_json::Value;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, oneshot};

pub use error::Error;
pub use seed::copy;

use cored_api::Caller;
use cored_api::request_queue::RequestQueue;
use cored_api::status::Status;
use cored_engine::request::{self, Reply, Request};
use cored_net::client::{Client, Settings};
use cored_net::runtime as executor;
use cored_store::auth::{Permit, Store};

use proxy::{Body, MESSAGES_MAX, ProxiedCall};
use replicator::Replicator;

const COMMANDS_MAX: usize = 8;

/// The cores' handle to the standby thread.
#[derive(Debug)]
pub struct Source {
    calls: mpsc::UnboundedSender<ProxiedCall>,
    commands: mpsc::Sender<(Command, oneshot::Sender<Value>)>,
}

impl Upstream for Source {
    fn call(
        &self,
        method: Method,
        caller: &Caller,
        request: Bytes,
        is_read: bool,
    ) -> BoxFuture<'static, Result<Bytes, Status>> {
        let (reply, response) = oneshot::channel();
        // Sending fails only if the thread has exited.
        let _ = self.calls.send(ProxiedCall::new(
            method,
            caller,
            Body::Unary { request, is_read, response: reply },
        ));
        Box::pin(async { response.await.unwrap_or(Err(Status::STOPPED)) })
    }

    fn stream(
        &self,
        method: Method,
        caller: &Caller,
    ) -> (mpsc::Sender<Bytes>, mpsc::Receiver<Result<Bytes, Status>>) {
        let (input, requests) = mpsc::channel(1);
        let (responses, output) = mpsc::channel(MESSAGES_MAX);
        // If the thread has exited, the stream closes without a response.
        let _ =
            self.calls.send(ProxiedCall::new(method, caller, Body::Stream { requests, responses }));
        (input, output)
    }

    fn command(&self, command: Command) -> BoxFuture<'_, Option<Value>> {
        Box::pin(async move {
            let (sender, response) = oneshot::channel();
            self.commands.try_send((command, sender)).ok()?;
            response.await.ok()
        })
    }
}

#[derive(Debug)]
struct EngineReply {
    reply: Result<Reply, request::Error>,
    follows: bool,
    /// The epoch, if this member leads.
    epoch: u64,
    users: Arc<Store>,
}

/// A request from the standby thread to the engine.
type EngineRequest = (Request, oneshot::Sender<EngineReply>);

/// Core 0's end of the standby thread's request channel.
#[derive(Debug)]
pub struct EngineRequests(mpsc::Receiver<EngineRequest>);

/// Spawns the standby thread. `cluster_id` is this cluster's ID. Unnamed temporary files are
/// created in `directory`.
pub fn start(
    settings: Settings,
    cluster_id: u64,
    directory: PathBuf,
) -> io::Result<(Arc<Source>, EngineRequests)> {
    let (calls, passed) = mpsc::unbounded_channel();
    let (commands, command_receiver) = mpsc::channel(COMMANDS_MAX);
    let (requests, receiver) = mpsc::channel(1);
    let run = move || {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.enable_all().build_local(LocalOptions::default());
        let runtime = match runtime {
            Ok(runtime) => runtime,
            Err(error) => return tracing::error!(%error, "cannot follow the source"),
        };
        runtime.block_on(async move {
            let follower = Replicator::new(
                Rc::new(Client::new(settings.clone())),
                requests,
                cluster_id,
                directory,
            );
            tokio::task::spawn_local(follower.run(command_receiver));
            proxy::run(settings, passed).await;
        });
    };
    thread::Builder::new().name("follow".into()).spawn(run)?;
    Ok((Arc::new(Source { calls, commands }), EngineRequests(receiver)))
}

/// Forwards the standby thread's requests to the engine. Runs on core 0.
pub async fn serve(queue: Rc<RequestQueue>, EngineRequests(mut requests): EngineRequests) {
    while let Some((request, reply)) = requests.recv().await {
        let queue = Rc::clone(&queue);
        executor::spawn(async move {
            let response = queue.call(Permit::MEMBER, request).await;
            let (follows, epoch, users) = (queue.follows(), queue.term(), queue.users());
            // The thread may have stopped waiting.
            let _ = reply.send(EngineReply { reply: response, follows, epoch, users });
        });
    }
}
