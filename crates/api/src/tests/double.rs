//! Test doubles for the API. A `World` runs the real services on a minimal executor, against a fake
//! engine (`Model`). The executor polls only woken tasks, so a missed wakeup fails the test.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use cored_conditions::{EngineConditions, Reporter};
use cored_engine::Health;
use cored_engine::order::{Quota, Usage};
use cored_engine::request::Error;
use cored_proto::Method;
use cored_proto::etcdserverpb::AlarmMember;
use futures_lite::StreamExt as _;
use prost::Message;

use super::memory::TestMemory;
use super::model::Model;
use crate::auth::logins::Logins;
use crate::auth::passwords::Passwords;
use crate::auth::sessions::Sessions;
use crate::auth::tokens::Issuer;
use crate::http::endpoints::Page;
use crate::request_queue::{Identity, Inbox, RequestQueue};
use crate::services::backup::BackupProvider;
use crate::status::Status;
use crate::stream::{Requests, Responses, pair};
use crate::{Api, Caller, Response, Settings};

pub const IDENTITY: Identity = Identity { cluster_id: 0x77, member_id: 0x1234_5678_9abc };
pub const TERM: u64 = 3;

/// A single-threaded test member.
pub struct World {
    pub api: Rc<Api>,
    pub queue: Rc<RequestQueue>,
    pub model: Model,
    tasks: Vec<Option<Task>>,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    woken: Arc<WakeFlag>,
}

struct WakeFlag(AtomicBool);

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// A unary call that may still be pending.
pub struct Call {
    task: usize,
    outcome: Rc<RefCell<Option<Result<Bytes, Status>>>>,
}

/// The client side of a streaming call.
pub struct Stream {
    task: usize,
    pub requests: Option<Responses>,
    pub responses: Option<Requests>,
    /// The call's error status, once it has been read. `None` on success.
    pub end: Option<Status>,
}

pub fn settings() -> Settings {
    let usage = Usage::default();
    usage.set_own_quota(Quota::Derived(2 << 30));
    Settings {
        cached_tokens_max: 100_000,
        write_rows_bytes_max: cored_store::txn::RESPONSE_BYTES_MAX,
        source: None,
        max_request_bytes: 3 << 19,
        max_txn_ops: 128,
        client_urls: vec!["http://127.0.0.1:2379".to_owned()],
        leader: Arc::default(),
        election: Duration::from_secs(1),
        sleep: |_| Box::pin(std::future::pending()),
        usage: Arc::new(usage),
        pins: Arc::default(),
        min_lease_ttl_s: 2,
        issuer: Arc::new(Issuer::Simple(Sessions::new(Duration::from_secs(300), usize::MAX))),
        archive: Arc::default(),
        logins: Arc::new(Logins::new(usize::MAX)),
        passwords: Arc::new(Passwords::new(4)),
        signatures: Arc::default(),
        audit: None,
        cores: Arc::default(),
        conditions: Arc::default(),
        slow_request: Duration::MAX,
        log_slow: |_| {},
        profile: None,
    }
}

pub fn method(path: &str) -> Method {
    Method::at(&format!("/{path}")).unwrap_or_else(|| panic!("{path} is in the API"))
}

impl World {
    pub fn new() -> World {
        World::with(settings())
    }

    pub fn with(settings: Settings) -> World {
        World::make(settings, None)
    }

    /// A member with a backup provider.
    pub fn with_backups(backups: Option<Rc<dyn BackupProvider>>) -> World {
        World::make(settings(), backups)
    }

    fn make(settings: Settings, backups: Option<Rc<dyn BackupProvider>>) -> World {
        let queue = RequestQueue::new(IDENTITY);
        queue.publish(|view| {
            view.epoch = TERM;
            view.auth = Some(Arc::default());
        });
        queue.open();
        settings.leader.set(Some(IDENTITY.member_id));
        let metrics = settings.cores.first().cloned().unwrap_or_default();
        let api = Api::new(settings, Rc::clone(&queue), backups, metrics);
        World { api, queue, model: Model::new(), tasks: Vec::new() }
    }

    /// Reports the model's state as the member's conditions, as the drive loop does.
    pub fn report_conditions(&self) {
        let alarms = self.model.alarms.logged();
        let health = Health {
            leader: self.model.serves.then_some(IDENTITY.member_id),
            is_open: true,
            election_ms: 1000,
            alarms: alarms.map(|(alarm, member_id)| AlarmMember { member_id, alarm }).collect(),
            is_disk_full: self.model.is_disk_full,
            ..Health::default()
        };
        let findings = EngineConditions::default().find(&health, &Default::default(), 0);
        self.api.settings.conditions.update(Reporter::Coordinator, findings);
    }

    /// Calls a method, which must complete immediately.
    pub fn call<R: Message + Default>(
        &mut self,
        path: &str,
        request: &impl Message,
    ) -> Result<R, Status> {
        let call = self.start(path, request);
        let response = self.outcome(&call).unwrap_or_else(|| panic!("{path} waits"));
        response.map(|bytes| R::decode(bytes).expect("a valid response"))
    }

    /// Like [`World::call`], with an encoded request.
    pub fn call_bytes(&mut self, path: &str, request: Bytes) -> Result<Bytes, Status> {
        let call = self.start_as(Caller::default(), path, request);
        self.outcome(&call).unwrap_or_else(|| panic!("{path} waits"))
    }

    /// Starts a call and runs all tasks.
    pub fn start(&mut self, path: &str, request: &impl Message) -> Call {
        self.start_as(Caller::default(), path, request.encode_to_vec().into())
    }

    /// Like [`World::start`], with a specific caller and an encoded request.
    /// Memory for `responses` bytes, whose waiting calls are served while the world runs.
    pub fn memory(&mut self, responses: usize) -> Rc<TestMemory> {
        let memory = Rc::new(TestMemory::new(responses, Duration::MAX));
        let served = Rc::clone(&memory);
        self.spawn(std::future::poll_fn(move |cx| {
            served.memory.serve(cx.waker());
            Poll::Pending
        }));
        memory
    }

    pub fn start_as(&mut self, caller: Caller, path: &str, request: Bytes) -> Call {
        self.start_call(crate::Call::new(method(path), caller), request)
    }

    pub fn start_call(&mut self, call: crate::Call, request: Bytes) -> Call {
        let outcome = Rc::new(RefCell::new(None));
        let set = Rc::clone(&outcome);
        let progress = Rc::clone(&self.api).unary(call, async move |_| Ok(request));
        let response = async { progress.await?.response().await };
        let task = self.spawn(async move {
            let response = match response.await {
                Ok(response) => Ok(whole(response).await),
                Err(status) => Err(status),
            };
            *set.borrow_mut() = Some(response);
        });
        self.run();
        Call { task, outcome }
    }

    /// The call's result, if it has completed.
    pub fn outcome(&self, call: &Call) -> Option<Result<Bytes, Status>> {
        call.outcome.borrow().clone()
    }

    pub fn cancel(&mut self, call: &Call) {
        self.tasks[call.task] = None;
        self.run();
    }

    pub fn open(&mut self, path: &str, caller: Caller) -> Stream {
        let (requests, mut handler_requests) = pair();
        let receive = async move |_| handler_requests.next().await.transpose();
        let (handler_responses, responses) = pair();
        let serve = Rc::clone(&self.api).stream(
            crate::Call::new(method(path), caller),
            receive,
            handler_responses,
        );
        let task = self.spawn(serve);
        self.run();
        Stream { task, requests: Some(requests), responses: Some(responses), end: None }
    }

    pub fn send(&mut self, stream: &Stream, message: &impl Message) {
        self.send_bytes(stream, message.encode_to_vec().into());
    }

    pub fn send_bytes(&mut self, stream: &Stream, message: Bytes) {
        stream.requests.as_ref().expect("open").push(message);
        self.resume(stream);
    }

    /// Half-closes the stream from the client side.
    pub fn close_send(&mut self, stream: &mut Stream) {
        stream.requests = None;
        self.resume(stream);
    }

    /// Polls the stream's handler after its requests have changed, as the frontend does.
    fn resume(&mut self, stream: &Stream) {
        self.tasks[stream.task].iter().for_each(|task| task.woken.wake_by_ref());
        self.run();
    }

    /// Returns the next message, or `None` if there is none yet or the stream is closed.
    pub fn receive<R: Message + Default>(&mut self, stream: &mut Stream) -> Option<R> {
        let responses = stream.responses.as_mut().expect("open");
        let next = responses.poll_next();
        self.run();
        match next {
            Poll::Ready(Some(Ok(message))) => Some(R::decode(message).expect("a valid response")),
            Poll::Ready(Some(Err(status))) => {
                stream.end = Some(status);
                None
            }
            Poll::Ready(None) | Poll::Pending => None,
        }
    }

    /// Like [`World::receive`], but panics if the call is pending.
    pub fn receive_or_end<R: Message + Default>(&mut self, stream: &mut Stream) -> Option<R> {
        let next = self.receive(stream);
        assert!(next.is_some() || !self.serves(stream), "the call waits");
        next
    }

    /// Whether the stream's handler is still running.
    pub fn serves(&self, stream: &Stream) -> bool {
        self.tasks[stream.task].is_some()
    }

    /// Requests an HTTP endpoint.
    pub fn page(&mut self, path: &str, query: &str) -> Option<Page> {
        let outcome = Rc::new(RefCell::new(None));
        let set = Rc::clone(&outcome);
        let page = Rc::clone(&self.api).page(path.to_owned(), query.to_owned(), Caller::default());
        self.spawn(async move {
            let page = page.await;
            *set.borrow_mut() = Some(page);
        });
        self.run();
        outcome.take().expect("a page does not wait")
    }

    pub(super) fn spawn(&mut self, future: impl Future<Output = ()> + 'static) -> usize {
        let woken = Arc::new(WakeFlag(AtomicBool::new(true)));
        self.tasks.push(Some(Task { future: Box::pin(future), woken }));
        self.tasks.len() - 1
    }

    /// Runs the tasks and the engine until both are idle.
    pub fn run(&mut self) {
        loop {
            let mut progressed = false;
            for slot in &mut self.tasks {
                let Some(task) = slot else { continue };
                if !task.woken.0.swap(false, Ordering::Relaxed) {
                    continue;
                }
                progressed = true;
                let waker = Waker::from(Arc::clone(&task.woken));
                if task.future.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
                    *slot = None;
                }
            }
            let inbox = if self.model.is_paused { Inbox::default() } else { self.queue.take(true) };
            progressed |= !inbox.is_empty();
            for (id, request) in inbox.requests {
                self.model.requests.push(request.clone());
                let admitted = self.model.auth.admit(id.permit).map_err(Error::from);
                self.model.allowance = id.allowance;
                let reply = admitted.and_then(|()| self.model.request(request));
                self.queue.publish(|view| view.auth = Some(self.model.auth.clone()));
                self.queue.deliver(id, reply);
            }
            for (id, input) in inbox.watch {
                self.model.watch(id, input);
            }
            for (id, response) in self.model.responses.drain(..) {
                self.queue.deliver_watch(id, Bytes::from(response.encode_to_vec()).into());
            }
            if !progressed {
                return;
            }
        }
    }
}

/// Collects a response into one buffer.
async fn whole(response: Response) -> Bytes {
    let mut large = match response {
        Response::Whole(message, _) => return message,
        Response::Large(large) => large,
    };
    let mut message = BytesMut::new();
    while let Some(chunk) = large.chunks.next().await {
        message.extend_from_slice(&chunk.expect("the rest can be read"));
    }
    assert_eq!(message.len(), large.len_bytes as usize, "the announced length");
    message.freeze()
}
