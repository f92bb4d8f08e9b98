//! `lock` and `elect`, built on the server's lock and election services. Both hold a lease while
//! they run.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;
use std::process::Command;
use std::rc::Rc;

use clap::Args;
use cored_proto::etcdserverpb::{RangeRequest, RangeResponse};
use cored_proto::v3electionpb::{CampaignRequest, LeaderRequest, LeaderResponse};
use cored_proto::v3lockpb::LockRequest;
use futures_lite::future::or;
use tokio::signal::unix::{SignalKind, signal};

use crate::client::{Call, Client};
use crate::failure::{Code, Failure};
use crate::flags::Context;
use crate::go;
use crate::kv::bytes;
use crate::lease::Session;
use crate::print::Outcome;
use crate::process::{run, stopped};

/// Seconds after the leader's process dies until another candidate can take over.
const ELECTION_TTL: i64 = 60;

/// Holds a lock until this command is stopped, or while another command runs.
#[derive(Args, Debug)]
pub struct Lock {
    /// Lock name, and a command to run while it is held. The command gets the lock's key in
    /// ETCD_LOCK_KEY and its revision in ETCD_LOCK_REV.
    #[arg(value_name = "NAME [-- COMMAND…]")]
    words: Vec<OsString>,
    /// Seconds until the lock is released if this process dies.
    #[arg(long, value_parser = go::parse_int, default_value = "10")]
    ttl: i64,
}

impl Lock {
    /// Acquires, holds and releases the lock. A failing command's exit code is propagated.
    pub async fn run(self, context: Context) -> Outcome {
        let [name, command @ ..] = &self.words[..] else {
            let text = "lock takes a lock name argument and an optional command to execute";
            return Err(Failure::bad_args(text));
        };
        let client = Rc::new(context.client()?);
        let mut session = Session::new(&client, self.ttl).await?;
        let held = async {
            let request = LockRequest { name: bytes(name), lease: session.lease };
            let lock = wait(&client, &request, &mut session).await?;
            let [program, words @ ..] = command else {
                print_key(&client, &context, lock.key, "lock lost on init").await?;
                return hold(&mut session, "session expired").await;
            };
            let mut child = Command::new(program);
            child.args(words).env("ETCD_LOCK_KEY", OsString::from_vec(lock.key.into()));
            child.env("ETCD_LOCK_REV", lock.header.unwrap_or_default().revision.to_string());
            // Ignore signals and let the child handle them. It keeps running if the lock is lost.
            let _signals = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
            or(run(child), async {
                session.keep().await;
                std::future::pending().await
            })
            .await
        };
        let held = held.await;
        // Revoking the lease also deletes the lock's key.
        let released = session.end().await;
        held.and(released.map_err(Failure::from))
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
}

impl Elect {
    pub async fn run(self, context: Context) -> Outcome {
        match (&self.words[..], self.listen) {
            ([name], true) => observe(name, &context).await,
            ([name, proposal], false) => campaign(name, proposal, &context).await,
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
    let client = context.client()?;
    let listen = async {
        let mut stream = client.open(LeaderRequest::PATH).await?;
        stream.send(&LeaderRequest { name: bytes(name) }, true);
        while let Some(LeaderResponse { header, kv }) = stream.next().await? {
            let kvs = kv.into_iter().collect();
            context.out.range(&RangeResponse { header, kvs, ..<_>::default() })?;
            context.out.flush()?;
        }
        Err(Failure::new(Code::Error, "elect: observer lost"))
    };
    or(stopped(), listen).await
}

async fn campaign(name: &OsString, proposal: &OsString, context: &Context) -> Outcome {
    let client = Rc::new(context.client()?);
    let mut session = Session::new(&client, ELECTION_TTL).await?;
    let led = async {
        let request =
            CampaignRequest { name: bytes(name), lease: session.lease, value: bytes(proposal) };
        let leader = wait(&client, &request, &mut session).await?.leader.unwrap_or_default();
        print_key(&client, context, leader.key, "elect: lost on init").await?;
        hold(&mut session, "elect: session expired").await
    };
    let led = led.await;
    let resigned = session.end().await;
    led.and(resigned.map_err(Failure::from))
}

/// Keeps the lease alive until the process is stopped. Fails with `lost` if the lease ends first.
async fn hold(session: &mut Session, lost: &str) -> Outcome {
    let keep = async {
        session.keep().await;
        Err(Failure::new(Code::Error, lost))
    };
    or(stopped(), keep).await
}

/// Waits for the server to grant a lock or leadership, keeping the lease alive meanwhile.
async fn wait<C: Call>(
    client: &Client,
    request: &C,
    session: &mut Session,
) -> Result<C::Response, Failure> {
    let granted = async { Ok(client.call_without_deadline(request).await?) };
    let aborted = async {
        hold(session, "session expired").await?;
        Err(Failure::new(Code::Error, "context canceled"))
    };
    or(granted, aborted).await
}

async fn print_key(client: &Client, context: &Context, key: bytes::Bytes, lost: &str) -> Outcome {
    let response = client.call(&RangeRequest { key, ..<_>::default() }).await?;
    if response.kvs.is_empty() {
        return Err(Failure::new(Code::Error, lost));
    }
    context.out.range(&response)?;
    context.out.flush()
}
