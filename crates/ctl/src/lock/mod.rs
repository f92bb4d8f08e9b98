//! `lock` and `elect`.
//!
//! **Invariant.** Work that relies on a lock or on leadership ends before its lease can have expired. For
//! a lock's command, that includes every process that it has started. Without a command, the work is
//! whatever waits for this process to exit.
//!
//! ```text
//! session       renews the lease; validity says how long work may then go on
//! queue         the key that waits for the lock, and then holds it
//! job           starts the guard, and passes it renewals and signals as messages
//! guard         a second process, which runs the command and terminates its descendants
//! ```

mod descendants;
mod guard;
mod job;
mod message;
mod queue;
mod session;
mod signals;
mod validity;

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::pin::pin;
use std::rc::Rc;

use bytes::Bytes;
use clap::Args;
use cored_proto::etcdserverpb::{RangeRequest, RangeResponse};
use cored_proto::v3electionpb::{LeaderRequest, LeaderResponse};
use futures_lite::future::or;

use crate::client::{Call as _, Error, Response as _};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::go;
use crate::kv::bytes;
use crate::print::Outcome;
use crate::process::stopped;
use crate::reconnect::{Reconnect, Resumable};
use crate::renewal::now;
pub use guard::run as run_guard;
use job::{Ending, Job};
use queue::Place;
use session::Session;
use signals::Signals;
use validity::until;

/// Holds a lock until this command is stopped, or while another command runs.
///
/// If the lock is lost or cannot be renewed in time, that command and all its processes are
/// terminated, and this one fails.
#[derive(Args, Debug)]
pub struct Lock {
    /// Lock name, and a command to run while it is held. The command gets the lock's key in
    /// ETCD_LOCK_KEY and its revision in ETCD_LOCK_REV.
    #[arg(value_name = "NAME [-- COMMAND…]")]
    words: Vec<OsString>,
    /// Seconds until the lock is released if this process dies. It outlasts an outage of 70 % of that.
    #[arg(long, value_parser = go::parse_seconds, default_value = "10")]
    ttl: i64,
}

impl Lock {
    /// Acquires, holds and releases the lock. A failing command's exit code is propagated.
    pub async fn run(self, context: Context) -> Outcome {
        let [name, command @ ..] = &self.words[..] else {
            let text = "lock takes a lock name argument and an optional command to execute";
            return Err(Failure::bad_args(text));
        };
        let claim =
            Claim { name: bytes(name), value: Bytes::new(), command, lost: "session expired" };
        claim.run(&context, self.ttl).await
    }
}

/// Campaigns in an election, or observes its leader.
#[derive(Args, Debug)]
pub struct Elect {
    /// Election name, and the value to publish while leading.
    #[arg(value_name = "NAME [PROPOSAL]")]
    words: Vec<OsString>,
    /// Only observe the current and future leaders.
    #[arg(short, long)]
    listen: bool,
    /// Seconds until another candidate takes over if this process dies. If its leadership cannot be
    /// renewed, this command fails before then.
    #[arg(long, value_parser = go::parse_seconds, default_value = "60")]
    ttl: i64,
}

impl Elect {
    pub async fn run(self, context: Context) -> Outcome {
        match (&self.words[..], self.listen) {
            ([name], true) => observe(name, &context).await,
            ([name, proposal], false) => {
                let claim = Claim {
                    name: bytes(name),
                    value: bytes(proposal),
                    command: &[],
                    lost: "elect: session expired",
                };
                claim.run(&context, self.ttl).await
            }
            ([_], false) => Err(Failure::bad_args("no proposal argument but -l not set")),
            ([_, _], true) => Err(Failure::bad_args("proposal given but -l is set")),
            _ => {
                let text =
                    "elect takes one election name argument and an optional proposal argument";
                Err(Failure::bad_args(text))
            }
        }
    }
}

async fn observe(name: &OsString, context: &Context) -> Outcome {
    let client = Rc::new(context.client()?);
    let reconnect = || Reconnect::new(&client, "cannot observe the election");
    let request = LeaderRequest { name: bytes(name) };
    let listen = async {
        let mut stream = Resumable::open(reconnect(), LeaderRequest::PATH, &request, true).await?;
        let mut last = None;
        loop {
            let Some(LeaderResponse { header, kv }) = stream.next().await? else {
                // The server ends the call in the same way if it shuts down, and if it denies it.
                let (key, range_end) = queue::range(&request.name);
                let read = RangeRequest { key, range_end, count_only: true, ..<_>::default() };
                if reconnect().retry(async || client.call(&read).await).await.is_err() {
                    return Err(Failure::new(Code::Error, "elect: observer lost"));
                }
                stream.reopen(Error::Broken("the call was closed".into()))?;
                continue;
            };
            stream.resume_with(&request);
            // Each new call begins with the current leader.
            if kv != last {
                last.clone_from(&kv);
                let kvs = kv.into_iter().collect();
                context.out.range(&RangeResponse { header, kvs, ..<_>::default() })?;
                context.out.flush()?;
            }
        }
    };
    or(stopped(), listen).await
}

/// A request for a lock or for leadership.
struct Claim<'a> {
    name: Bytes,
    value: Bytes,
    /// If it is empty, the claim lasts until this process is stopped.
    command: &'a [OsString],
    /// etcdctl's error for a loss.
    lost: &'static str,
}

impl Claim<'_> {
    async fn run(&self, context: &Context, ttl: i64) -> Outcome {
        let client = Rc::new(context.client()?);
        let session = Session::new(&client, ttl).await?;
        let mut signals = Signals::catch()?;
        let ending = self.hold(context, &session, &mut signals).await;
        let validity = session.validity();
        let (outcome, deadline) = match ending {
            // The exit tells of the loss, so it must not wait for the cluster.
            Ok(Ending::Lost(why)) => {
                let failure = Failure::new(Code::Error, format!("{}: {why}", self.lost));
                (Err(failure), validity.lost().kill_at)
            }
            Ok(Ending::Finished(outcome)) => (outcome, validity.kill_at),
            Err(failure) => (Err(failure), validity.lost().kill_at),
        };
        let deadline = deadline.min(now() + client.settings().command_timeout);
        let is_released = matches!(until(deadline, session.revoke()).await, Some(Ok(())));
        if !is_released && outcome.is_ok() {
            eprintln!("Warning: the lease was not revoked, so the next holder waits for its TTL");
        }
        outcome
    }

    /// Waits for the first place in the queue, and keeps it until the work has ended.
    async fn hold(
        &self,
        context: &Context,
        session: &Session,
        signals: &mut Signals,
    ) -> Result<Ending, Failure> {
        let mut expired = pin!(session.keep());
        let acquired = async {
            let place = Place::take(session, self.name.clone(), self.value.clone()).await?;
            let own = place.wait_for_turn().await?;
            Ok(own.ok_or_else(|| place.deleted()).map(|own| (place, own)))
        };
        let canceled = async {
            signals.next().await;
            Err(Failure::new(Code::Error, "context canceled"))
        };
        let waited = or(async { Ok(Err(expired.as_mut().await)) }, or(canceled, acquired));
        let (place, own) = match waited.await? {
            Ok(acquired) => acquired,
            Err(why) => return Ok(Ending::Lost(why)),
        };
        let revision = own.header().revision;
        let lost = or(expired, place.until_lost(revision));
        if self.command.is_empty() {
            context.out.range(&own)?;
            context.out.flush()?;
            let stopped = async {
                signals.next().await;
                Ending::Finished(Ok(()))
            };
            return Ok(or(async { Ending::Lost(lost.await) }, stopped).await);
        }

        let variables = [
            ("ETCD_LOCK_KEY", OsString::from_vec(place.key.to_vec())),
            ("ETCD_LOCK_REV", revision.to_string().into()),
        ];
        let job = Job::start(self.command, variables, session.subscribe());
        let job = job.map_err(|error| {
            Failure::new(Code::Error, format!("cannot supervise the command: {error}"))
        })?;
        let ending = job.finish(lost, signals).await;
        // The watch may not have reported a deletion yet. If the cluster does not respond, the lease
        // has at least outlasted the command.
        let timeout = session.reconnect.client.settings().command_timeout;
        let deadline = session.validity().kill_at.min(now() + timeout);
        if matches!(ending, Ending::Finished(_))
            && let Some(Ok(None)) = until(deadline, place.confirm()).await
        {
            return Ok(Ending::Lost(place.deleted()));
        }
        Ok(ending)
    }
}
