//! Runs one member's part of [`cored_follow`] against the simulated [`Source`] and engine. Nothing
//! wakes it: the simulation polls it, and every wait checks its condition again.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use cored_engine::request::Request;
use cored_follow::feed::{Download, Session, Snapshot};
use cored_follow::{
    Clock, Command, EngineReply, Environment, OperatorRequest, Options, Remote, Sleep, SourceState,
};
use cored_proto::call::{Call, ClusterIdentity, Down, Error};
use cored_proto::coredpb::StandbyReport;
use cored_proto::history::{self, Changes};
use cored_proto::{Method, etcdserverpb as pb};
use cored_random::Random;
use cored_store::limits::Limits;
use cored_store::types::Revision;
use futures_channel::{mpsc, oneshot};
use pb::alarm_request::AlarmAction;
use prost::Message as _;

use super::source::{AlarmCall, FIRST_IDENTITY, Source, URLS, change_role};

const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The role of a stranger, who controls an old copy of the source.
pub(super) const STRANGER: &str = "stranger";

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
}

impl Replicator {
    pub(super) fn new(source: &Rc<RefCell<Source>>, seed: u64) -> Replicator {
        let shared = Rc::new(Shared {
            source: Rc::clone(source),
            random: Random::new(seed).into(),
            request: Default::default(),
            reply: Default::default(),
            endpoint: Default::default(),
        });
        let endpoints = URLS.iter().map(ToString::to_string).collect();
        let options = Options { endpoints, usage: Default::default(), limits: Limits::SMALL };
        let (commands, received) = mpsc::channel(1);
        let run = cored_follow::run(Simulated(Rc::clone(&shared)), options, received);
        // It is still polled after the takeover.
        let run = Box::pin(async {
            run.await;
            std::future::pending().await
        });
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
    pub(super) fn command(&mut self, command: Command) -> oneshot::Receiver<StandbyReport> {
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
        let method = Method::at(C::PATH).expect("a method");
        let request = request.encode_to_vec();
        let deadline = self.source.borrow().now + CALL_TIMEOUT;
        let responds = |source: &Source| source.serves_at(member);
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
        let response = self.source.borrow().read(method, &request).map_err(out_of_range)?;
        Ok(C::Response::decode(&response[..]).expect("its response"))
    }

    /// Like the client's pin, fails unless the source is the cluster that was copied.
    fn check_pin(&self) -> Result<(), Error> {
        let expected = FIRST_IDENTITY;
        let found = self.source.borrow().identity();
        if !expected.admits(found) {
            return Err(Error::OtherCluster { expected, found });
        }
        Ok(())
    }

    fn send_alarm(&self, fence: u64, on: bool) -> u64 {
        let mut source = self.source.borrow_mut();
        let number = source.alarm_count;
        source.alarm_count += 1;
        source.alarm_calls.push(AlarmCall { number, fence, on });
        number
    }
}

fn out_of_range(message: &str) -> Error {
    Error::Status { code: 11, message: message.to_owned() }
}

fn member_at(url: &str) -> usize {
    URLS.iter().position(|it| *it == url).expect("a member of the source")
}

impl Remote for Simulated {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, cored_follow::Error> {
        let member = self.0.endpoint.get();
        self.0.check_pin()?;
        let response = self.0.call(member, request, || self.0.endpoint.get() != member).await;
        self.0.check_pin()?;
        Ok(response?)
    }
}

impl Clock for Simulated {
    fn now(&self) -> Duration {
        self.0.source.borrow().now
    }

    fn unix_ms(&self) -> u64 {
        1 + self.now().as_millis() as u64
    }

    fn sleep_until(&self, time: Duration) -> Sleep {
        let source = Rc::clone(&self.0.source);
        Box::pin(poll_fn(
            move |_| if source.borrow().now >= time { Poll::Ready(()) } else { Poll::Pending },
        ))
    }
}

impl Environment for Simulated {
    type Session = SimulatedSession;

    fn random(&self) -> u64 {
        self.0.random.borrow_mut().number()
    }

    async fn request(&self, request: Request) -> Option<EngineReply> {
        self.0.reply.take();
        self.0.request.replace(Some(request));
        Some(poll_fn(|_| self.0.reply.take().map_or(Poll::Pending, Poll::Ready)).await)
    }

    async fn identify(&self, url: &str) -> (ClusterIdentity, Result<pb::ResponseHeader, Down>) {
        match self.0.call(member_at(url), &history::read_at(0), || false).await {
            Ok(read) => (self.0.source.borrow().identity(), Ok(read.header.unwrap_or_default())),
            Err(error) => {
                let down = Down::Silent { why: error.to_string(), is_closed: false };
                (ClusterIdentity::default(), Err(down))
            }
        }
    }

    fn pinned(&self) -> ClusterIdentity {
        FIRST_IDENTITY
    }

    async fn connect(&self) -> Result<SimulatedSession, cored_follow::Error> {
        self.call(&pb::StatusRequest {}).await?;
        Ok(SimulatedSession {
            environment: Simulated(Rc::clone(&self.0)),
            member: self.0.endpoint.get(),
            restarts: self.0.source.borrow().restarts,
            last: Cell::default(),
            arrived: RefCell::default(),
        })
    }

    fn publish(&self, state: &SourceState) {
        if state.avoided[self.0.endpoint.get()]
            && let Some(other) = state.avoided.iter().position(|it| !it)
        {
            self.0.endpoint.set(other);
        }
    }
}

/// A connection, whose watch falls silent while its member has no quorum.
struct SimulatedSession {
    environment: Simulated,
    /// The member that it is connected to, and [`Source::restarts`] at that time.
    member: usize,
    restarts: u64,
    /// The last revision that has arrived, once the watch has started.
    last: Cell<Option<Revision>>,
    /// The revisions that have arrived during other calls. They outlive the connection.
    arrived: RefCell<VecDeque<Changes>>,
}

impl SimulatedSession {
    fn is_closed(&self) -> bool {
        let shared = &self.environment.0;
        shared.endpoint.get() != self.member || shared.source.borrow().restarts != self.restarts
    }

    /// Takes the watch's next revision from the source, if that arrives now.
    fn receive(&self) -> Poll<Result<Changes, history::Error>> {
        if self.is_closed() {
            return Poll::Ready(Err(Error::Silent.into()));
        }
        let shared = &self.environment.0;
        let source = shared.source.borrow();
        let Some(last) = self.last.get() else { return Poll::Pending };
        if !source.serves_at(self.member) || shared.one_in(4) {
            return Poll::Pending;
        }
        let next = last.next();
        let compacted = source.compacted();
        if compacted > last {
            let error = history::Error::Compacted { next: next.0, compacted: compacted.0 };
            return Poll::Ready(Err(error));
        }
        let Some(changes) = source.changes(next) else { return Poll::Pending };
        self.last.set(Some(next));
        Poll::Ready(Ok(changes))
    }
}

impl Remote for SimulatedSession {
    async fn call<C: Call>(&self, request: &C) -> Result<C::Response, cored_follow::Error> {
        while let Poll::Ready(Ok(changes)) = self.receive() {
            self.arrived.borrow_mut().push_back(changes);
        }
        Ok(self.environment.0.call(self.member, request, || self.is_closed()).await?)
    }
}

impl Clock for SimulatedSession {
    fn now(&self) -> Duration {
        self.environment.now()
    }

    fn unix_ms(&self) -> u64 {
        self.environment.unix_ms()
    }

    fn sleep_until(&self, time: Duration) -> Sleep {
        self.environment.sleep_until(time)
    }
}

impl Session for SimulatedSession {
    type File = ();

    fn identity(&self) -> ClusterIdentity {
        self.environment.pinned()
    }

    async fn hash(&self, at: Revision) -> Result<pb::HashKvResponse, cored_follow::Error> {
        self.call(&pb::StatusRequest {}).await?;
        Ok(self.environment.0.source.borrow().hash(at).map_err(out_of_range)?)
    }

    async fn watch(&mut self, last: Revision) -> Result<(), cored_follow::Error> {
        self.last.set(Some(last));
        Ok(())
    }

    async fn next(&mut self) -> Result<Changes, history::Error> {
        if let Some(changes) = self.arrived.get_mut().pop_front() {
            return Ok(changes);
        }
        poll_fn(|_| self.receive()).await
    }

    async fn compacted(&self) -> Result<i64, cored_follow::Error> {
        self.call(&pb::StatusRequest {}).await?;
        Ok(self.environment.0.source.borrow().compacted().0)
    }

    /// Sometimes a proxy sends it to a copy of the source that a stranger has changed.
    fn download(&self) -> Download<()> {
        let shared = &self.environment.0;
        let source = shared.source.borrow();
        let mut revision = Revision(source.header().revision);
        let mut users = source.users.clone();
        if shared.one_in(8) {
            change_role(&mut users, STRANGER);
            revision = if shared.one_in(2) { Revision::ZERO } else { Revision(i64::MAX) };
        }
        let (sender, download) = oneshot::channel();
        let _ = sender.send(Ok(Snapshot { revision, users: users.into(), file: () }));
        download
    }
}
