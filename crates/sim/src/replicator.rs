//! Runs one member's part of [`cored_follow`] against the simulated [`Source`] and engine. Nothing
//! wakes it: the simulation polls it, and every wait checks its condition again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cored_engine::request::{ReplyBody, Request};
use cored_follow::{
    Command, EngineReply, Environment, Feed, OperatorRequest, Options, PendingUsers, SourceState,
};
use cored_net::client::revisions::{self, Step};
use cored_net::client::{Call, Error};
use cored_proto::{Method, etcdserverpb as pb};
use cored_random::Random;
use cored_store::limits::Limits;
use cored_store::types::{LeaseId, Revision};
use futures_channel::{mpsc, oneshot};
use pb::alarm_request::AlarmAction;
use prost::Message as _;
use serde_json::Value;

use super::source::{AlarmCall, ENDPOINTS, MemberState, Source, URLS};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Replicator {
    run: Pin<Box<dyn Future<Output = ()>>>,
    shared: Rc<Shared>,
    commands: mpsc::Sender<OperatorRequest>,
}

struct Shared {
    source: Rc<RefCell<Source>>,
    random: RefCell<Random>,
    /// The request for the engine, until the simulation takes it, and then the reply.
    request: RefCell<Option<Request>>,
    reply: RefCell<Option<EngineReply>>,
    /// The index of the endpoint that calls and the feed use.
    endpoint: Cell<usize>,
    /// The standby's leases, according to the engine's replies.
    leases: RefCell<BTreeSet<LeaseId>>,
}

impl Replicator {
    pub(super) fn new(source: &Rc<RefCell<Source>>, seed: u64) -> Replicator {
        let (request, reply, endpoint, leases) = Default::default();
        let (source, random) = (Rc::clone(source), Random::new(seed).into());
        let shared = Rc::new(Shared { source, random, request, reply, endpoint, leases });
        let endpoints = URLS[..ENDPOINTS].iter().map(ToString::to_string).collect();
        let options =
            Options { endpoints, cluster_id: 7 << 32, quota_bytes: -1, limits: Limits::SMALL };
        let (commands, received) = mpsc::channel(1);
        let run = Box::pin(cored_follow::run(Simulated(Rc::clone(&shared)), options, received));
        Replicator { run, shared, commands }
    }

    /// Runs until it must wait. Returns its new request for the engine, which replaces any other.
    pub(super) fn poll(&mut self) -> Option<Request> {
        let _ = self.run.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        self.shared.request.take()
    }

    pub(super) fn on_reply(&self, reply: EngineReply) {
        self.shared.reply.replace(Some(reply));
    }

    /// Returns the receiver of the report, which is canceled if too many commands are queued.
    pub(super) fn command(&mut self, command: Command) -> oneshot::Receiver<Value> {
        let (sender, report) = oneshot::channel();
        let _ = self.commands.try_send((command, sender));
        report
    }
}

struct Simulated(Rc<Shared>);

impl Shared {
    fn one_in(&self, n: u64) -> bool {
        self.random.borrow_mut().one_in(n)
    }

    /// Waits, a little longer than necessary, until `holds`. Fails at the deadline, or if the caller's
    /// endpoint has been avoided.
    async fn wait(
        &self,
        deadline: Duration,
        is_avoided: impl Fn() -> bool,
        holds: impl Fn(&Source) -> bool,
    ) -> Result<(), Error> {
        poll_fn(|_| {
            let source = self.source.borrow();
            match () {
                _ if is_avoided() => Poll::Ready(Err(Error::Silent)),
                _ if holds(&source) && self.one_in(2) => Poll::Ready(Ok(())),
                _ if source.now >= deadline => Poll::Ready(Err(Error::Deadline { last: None })),
                _ => Poll::Pending,
            }
        })
        .await
    }

    async fn call<C: Call>(
        &self,
        member: usize,
        request: &C,
        is_avoided: impl Fn() -> bool,
    ) -> Result<C::Response, Error> {
        let (method, request) = (Method::at(C::PATH).expect("a method"), request.encode_to_vec());
        let deadline = self.source.borrow().now + CALL_TIMEOUT;
        let responds = |source: &Source| match method {
            Method::MemberList => source.members[member] != MemberState::Silent,
            _ => source.serves_at(member),
        };
        self.wait(deadline, &is_avoided, responds).await?;
        if method == Method::Alarm
            && let Ok(change) = pb::AlarmRequest::decode(&request[..])
            && change.action() != AlarmAction::Get
        {
            let number =
                self.send_alarm(change.member_id, change.action() == AlarmAction::Activate);
            let is_done = |source: &Source| {
                responds(source) && source.alarm_calls.iter().all(|it| it.number != number)
            };
            self.wait(deadline, &is_avoided, is_done).await?;
        }
        match self.source.borrow().read(method, &request) {
            Ok(response) => Ok(C::Response::decode(&response[..]).expect("its response")),
            Err(message) => Err(Error::Status { code: 11, message: message.to_owned() }),
        }
    }

    fn send_alarm(&self, fence: u64, on: bool) -> u64 {
        let mut source = self.source.borrow_mut();
        let number = source.alarm_count;
        source.alarm_count += 1;
        source.alarm_calls.push(AlarmCall { number, fence, on });
        number
    }
}

impl Environment for Simulated {
    type Feed = SimulatedFeed;

    fn now(&self) -> Duration {
        self.0.source.borrow().now
    }

    async fn sleep_until(&self, time: Duration) {
        poll_fn(|_| if self.now() >= time { Poll::Ready(()) } else { Poll::Pending }).await;
    }

    fn random(&self) -> u32 {
        self.0.random.borrow_mut().number() as u32
    }

    async fn request(&self, request: Request) -> Option<EngineReply> {
        self.0.reply.take();
        self.0.request.replace(Some(request.clone()));
        let replied = poll_fn(|_| self.0.reply.take().map_or(Poll::Pending, Poll::Ready)).await;
        let mut leases = self.0.leases.borrow_mut();
        match (request, replied.reply.as_ref().map(|reply| &reply.body)) {
            (_, Ok(ReplyBody::Leases(all))) => *leases = all.iter().copied().collect(),
            (Request::LeaseGrant { id, .. }, Ok(_)) => _ = leases.insert(id),
            (Request::LeaseRevoke { id, .. }, Ok(_)) => _ = leases.remove(&id),
            (Request::Import(import), Ok(_)) if import.is_last => {
                self.0.source.borrow_mut().taken_over = Some(leases.clone());
            }
            _ => {}
        }
        Some(replied)
    }

    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, Error> {
        let member = self.0.endpoint.get();
        self.0.call(member, request, || self.0.endpoint.get() != member).await
    }

    async fn call_at<C: Call>(&self, endpoint: &str, request: &C) -> Result<C::Response, Error> {
        let member = URLS.iter().position(|url| *url == endpoint).expect("a member of the source");
        self.0.call(member, request, || false).await
    }

    /// Like etcd at its compaction revision, returns a hash that cannot be compared. The simulation
    /// compares all revisions itself.
    async fn hash(&self, at: Revision) -> Result<pb::HashKvResponse, Error> {
        Ok(pb::HashKvResponse { compact_revision: at.0, ..Default::default() })
    }

    async fn compacted(&self) -> Result<i64, Error> {
        Ok(self.0.source.borrow().compacted().0)
    }

    fn feed(&self, last: Revision) -> SimulatedFeed {
        SimulatedFeed { shared: Rc::clone(&self.0), last }
    }

    fn copy_users(&self) -> PendingUsers {
        unreachable!("the source has no users")
    }

    fn publish(&self, state: &SourceState) {
        if state.avoided[self.0.endpoint.get()] {
            self.0.endpoint.set(state.avoided.iter().position(|it| !it).expect("never all"));
        }
    }
}

/// A watch, which falls silent while its member has no quorum.
struct SimulatedFeed {
    shared: Rc<Shared>,
    last: Revision,
}

impl Feed for SimulatedFeed {
    async fn next(&mut self) -> Result<Step, revisions::Error> {
        poll_fn(|_| {
            let source = self.shared.source.borrow();
            let is_sent = source.serves_at(self.shared.endpoint.get()) && !self.shared.one_in(4);
            let Some(changes) = source.changes(self.last.next()).filter(|_| is_sent) else {
                return Poll::Pending;
            };
            self.last = self.last.next();
            Poll::Ready(Ok(Step::Changes(changes)))
        })
        .await
    }
}
