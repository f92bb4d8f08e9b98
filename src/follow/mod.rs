//! Runs this cluster as a standby that replicates from a live cluster, the *source*, and can take
//! over from it.
//!
//! ```text
//! copy       on first startup, seed the data directory from a snapshot of the source
//! follow     the leader watches all source keys and imports each revision under the same number;
//!            users and roles are copied again when they change
//! pass       every member proxies client calls to the source
//! take over  fence the source ─▶ import its last revision ─▶ compare hashes ─▶ serve
//! ```
//!
//! All of this runs on one dedicated thread, using [`crate::client`]. The thread has no access to
//! the engine: it sends ordinary requests to core 0 ([`serve`]), and the engine checks that each
//! revision gets the expected number. Standby mode is stored as an internal alarm
//! ([`FOLLOWS`](crate::redo::FOLLOWS)), so it is replicated and survives restarts. Operators
//! control the thread through [`Source::command`].

mod copy;
mod error;
mod follower;
mod leases;
mod pass;
mod take_over;
mod users;

use std::io;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::thread;

use bytes::Bytes;
use cored_proto::Method;
use serde_json::Value;
use tokio::runtime::{Builder, LocalOptions};
use tokio::sync::{mpsc, oneshot};

pub use copy::copy;
pub use error::Error;

use crate::api::Caller;
use crate::api::request_queue::RequestQueue;
use crate::api::status::Status;
use crate::auth::{Permit, Store};
use crate::client::{Client, Settings};
use crate::order::Epoch;
use crate::request::{self, Answer, Request};
use crate::runtime as executor;
use follower::Follower;
use pass::{Body, MESSAGES_MAX, Passed};

/// Capacity of the operator command queue.
const COMMANDS_MAX: usize = 8;

/// An operator command. The response is JSON.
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

/// The cores' handle to the standby thread.
#[derive(Debug)]
pub struct Source {
    calls: mpsc::UnboundedSender<Passed>,
    commands: mpsc::Sender<(Command, oneshot::Sender<Value>)>,
}

impl Source {
    /// Proxies a unary client call to the source. If `is_read`, the call has no side effects and
    /// may be retried. Fails with the source's status or a retryable one.
    pub async fn ask(
        &self,
        method: &'static Method,
        caller: &Caller,
        request: Bytes,
        is_read: bool,
    ) -> Result<Bytes, Status> {
        let (answer, answered) = oneshot::channel();
        // If the thread has exited, the reply channel is dropped.
        let _ =
            self.calls.send(Passed::new(method, caller, Body::Only { request, is_read, answer }));
        answered.await.unwrap_or(Err(Status::STOPPED))
    }

    /// Proxies a streaming client call to the source. Returns a sender for requests and a receiver
    /// for responses; an error, if any, is the last item. Dropping the receiver cancels the call.
    pub fn stream(
        &self,
        method: &'static Method,
        caller: &Caller,
    ) -> (mpsc::Sender<Bytes>, mpsc::Receiver<Result<Bytes, Status>>) {
        let (input, requests) = mpsc::channel(MESSAGES_MAX);
        let (responses, output) = mpsc::channel(MESSAGES_MAX);
        // If the thread has exited, the stream closes without a response.
        let _ = self.calls.send(Passed::new(method, caller, Body::Stream { requests, responses }));
        (input, output)
    }

    /// Executes an operator command. Returns `None` if the queue is full.
    pub async fn command(&self, command: Command) -> Option<Value> {
        let (answer, answered) = oneshot::channel();
        self.commands.try_send((command, answer)).ok()?;
        answered.await.ok()
    }
}

/// The engine's reply, with the local cluster's state at that time.
#[derive(Debug)]
struct Own {
    answer: Result<Answer, request::Error>,
    follows: bool,
    /// The epoch, if this member leads.
    epoch: Epoch,
    users: Arc<Store>,
}

/// A request from the standby thread to the engine.
type Ask = (Request, oneshot::Sender<Own>);

/// Core 0's end of the standby thread's request channel.
#[derive(Debug)]
pub struct Asks(mpsc::Receiver<Ask>);

/// Spawns the standby thread. `cluster_id` is this cluster's ID. Unnamed temporary files are created in
/// `directory`.
pub fn start(
    settings: Settings,
    cluster_id: u64,
    directory: PathBuf,
) -> io::Result<(Arc<Source>, Asks)> {
    let (calls, passed) = mpsc::unbounded_channel();
    let (commands, command_receiver) = mpsc::channel(COMMANDS_MAX);
    let (asks, asked) = mpsc::channel(1);
    let run = move || {
        let mut runtime = Builder::new_current_thread();
        let runtime = runtime.enable_all().build_local(LocalOptions::default());
        let runtime = match runtime {
            Ok(runtime) => runtime,
            Err(error) => return tracing::error!(%error, "cannot follow the source"),
        };
        runtime.block_on(async move {
            let follower =
                Follower::new(Rc::new(Client::new(settings.clone())), asks, cluster_id, directory);
            tokio::task::spawn_local(follower.run(command_receiver));
            pass::run(settings, passed).await;
        });
    };
    thread::Builder::new().name("follow".into()).spawn(run)?;
    Ok((Arc::new(Source { calls, commands }), Asks(asked)))
}

/// Forwards the standby thread's requests to the engine. Runs on core 0.
pub async fn serve(queue: Rc<RequestQueue>, Asks(mut asks): Asks) {
    while let Some((request, reply)) = asks.recv().await {
        let queue = Rc::clone(&queue);
        executor::spawn(async move {
            let answer = queue.ask(Permit::MEMBER, request).await;
            let (follows, epoch, users) = (queue.follows(), queue.term(), queue.users());
            // The thread may have stopped waiting.
            let _ = reply.send(Own { answer, follows, epoch, users });
        });
    }
}
