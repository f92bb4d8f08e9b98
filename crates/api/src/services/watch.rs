//! The Watch service: relays messages between a client and its core's *watch hub*, the part of the
//! engine that manages watchers. The only check here is read permission for the watched keys, which
//! the engine repeats whenever users or roles lose permissions.

use std::cell::Cell;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use cored_proto::etcdserverpb as pb;
use cored_store::auth::{Access, Principal};
use pb::watch_request::RequestUnion;

use crate::auth::authorize::Credential;
use crate::handover::{Handover, MovedWatch};
use crate::request_queue::WatchStream;
use crate::status::Status;
use crate::stream::{Requests, Responses, Window};
use crate::{Api, Caller, decode_streamed};

impl Api {
    pub(crate) async fn watch(
        &self,
        caller: &Caller,
        requests: &mut Requests,
        responses: &Responses,
    ) -> Result<(), Status> {
        let stream = self.queue.watch(&caller.memory);
        let mut relay = Relay {
            api: self,
            caller,
            stream,
            requests,
            responses,
            login: None,
            accepts_requests: true,
            unread_bytes: 0,
            has_unread_part: false,
            is_in_revision: Rc::default(),
            window: responses.window(),
            watchers: Rc::default(),
            is_suspending: false,
        };
        if let Some(handover) = responses.handover() {
            relay.allow_moves(handover);
        }
        relay.stream.sent(0, relay.window.bytes(), true);
        poll_fn(|cx| match relay.poll(cx) {
            Poll::Pending => relay.poll_handover(cx).map(Ok),
            ended => ended,
        })
        .await
    }
}

struct Relay<'a> {
    api: &'a Api,
    caller: &'a Caller,
    stream: WatchStream,
    requests: &'a mut Requests,
    responses: &'a Responses,
    /// The user of the last watcher.
    login: Option<Principal>,
    /// False once the client has half-closed the stream. Existing watches continue.
    accepts_requests: bool,
    /// The memory of the responses that were passed to the transport, and not reported as sent yet.
    unread_bytes: usize,
    /// Whether they include a part of a message.
    has_unread_part: bool,
    /// Whether the transport has got only some parts of a revision.
    is_in_revision: Rc<Cell<bool>>,
    window: Window,
    /// An estimate: the requests to create a watcher, less those to cancel one. A move corrects it.
    watchers: Rc<Cell<usize>>,
    /// Whether the hub has been asked for the stream's state.
    is_suspending: bool,
}

/// A stream with more watchers does not move, because one turn would have to suspend them all.
const MOVED_WATCHERS_MAX: usize = 4096;

/// Maximum requests forwarded per poll, before yielding so that responses can be sent.
const REQUESTS_MAX: usize = 64;

impl Relay<'_> {
    /// Lets the stream move to another core, and continues it if it has just moved here.
    fn allow_moves(&mut self, handover: &Handover) {
        let queue = Rc::clone(&self.api.queue);
        let watchers = Rc::clone(&self.watchers);
        let is_in_revision = Rc::clone(&self.is_in_revision);
        handover.allow(move || {
            let view = queue.view();
            watchers.get() <= MOVED_WATCHERS_MAX && !view.follows && !is_in_revision.get()
        });
        let Some(MovedWatch { state, responses }) = handover.watch.take() else { return };
        self.watchers.set(state.watchers());
        self.login.clone_from(&state.principal);
        self.unread_bytes = self.responses.queued_bytes();
        self.stream.resume(state, responses, self.unread_bytes);
    }

    /// Ready once the stream is suspended for a handover. That begins after its last request.
    fn poll_handover(&mut self, cx: &Context<'_>) -> Poll<()> {
        let Some(handover) = self.responses.handover() else { return Poll::Pending };
        if !self.is_suspending {
            if !(self.requests.is_finished() && handover.begin()) {
                return Poll::Pending;
            }
            self.is_suspending = true;
            self.stream.suspend();
        }
        let (state, responses) = ready!(self.stream.poll_suspended(cx));
        handover.watch.set(Some(MovedWatch { state, responses }));
        Poll::Ready(())
    }

    /// Relays messages in both directions until none are left. Requests come first, or steady events
    /// would keep a cancellation from being read.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if self.unread_bytes > 0 && self.responses.is_empty() {
            // The frontend resumes this task only after sending what it took from the queue, so an
            // empty queue means that all responses were sent.
            let bytes = std::mem::take(&mut self.unread_bytes);
            self.stream.sent(bytes, self.window.bytes(), std::mem::take(&mut self.has_unread_part));
        }
        if !ready!(self.responses.poll_ready(cx)) {
            return Poll::Ready(Ok(()));
        }
        if let Poll::Ready(status) = self.poll_requests(cx) {
            return Poll::Ready(Err(status));
        }
        self.poll_responses(cx)
    }

    /// Forwards requests, unless their responses would have to wait for the rest of a revision. Ready
    /// only if one is malformed.
    fn poll_requests(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        for _ in 0..REQUESTS_MAX {
            if !self.accepts_requests || !self.stream.is_open() || self.is_in_revision.get() {
                return Poll::Pending;
            }
            ready!(self.stream.poll_ready(cx));
            match ready!(self.requests.poll_next()).map(|request| decode_streamed(request?)) {
                Some(Ok(request)) => self.forward(request),
                Some(Err(status)) => return Poll::Ready(status),
                None => self.accepts_requests = false,
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Forwards a request to the hub. Rejections also go through the hub, to keep responses in
    /// order.
    fn forward(&mut self, request: pb::WatchRequest) {
        // As in etcd, a negative revision is rejected before permissions are checked.
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union
            && create.start_revision >= 0
            && let Err(status) = self.permit(create)
        {
            return self.stream.reject(status.to_go_string());
        }
        match request.request_union {
            Some(RequestUnion::CreateRequest(_)) => self.watchers.update(|count| count + 1),
            Some(RequestUnion::CancelRequest(_)) => {
                self.watchers.update(|count| count.saturating_sub(1))
            }
            _ => {}
        }
        self.stream.send(request);
    }

    /// Checks that the caller may watch the requested keys, and tells the hub the user.
    fn permit(&mut self, create: &pb::WatchCreateRequest) -> Result<(), Status> {
        let who = self.identify()?;
        // An empty key means the smallest key.
        let key = if create.key.is_empty() { b"\0" } else { &create.key[..] };
        let permitted = self
            .api
            .permit(&who, |auth, by| auth.check(by, Access::Read, key, &create.range_end))
            .map(drop);
        self.api.audit_keys("Watch", self.caller, &who, key, &create.range_end, &permitted);
        permitted?;
        if let Credential::User(principal) = who {
            self.stream.identify(principal.clone());
            self.login = Some(principal);
        }
        Ok(())
    }

    /// A client cannot replace the token of a stream, so the stream's user stays logged in when the
    /// token expires, and when other users change.
    fn identify(&self) -> Result<Credential, Status> {
        let auth = self.api.queue.auth()?;
        let user = match (self.api.identify(self.caller), &self.login) {
            (Credential::User(principal), _) => principal.user,
            (Credential::Invalid, Some(login)) if auth.is_logged_in(Some(login)) => {
                Arc::clone(&login.user)
            }
            (other, _) => return Ok(other),
        };
        Ok(Credential::User(Principal { user, revision: auth.revision() }))
    }

    /// Forwards the hub's responses while the queue has room. Ready only when the stream closes.
    fn poll_responses(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        while self.responses.poll_ready(cx) == Poll::Ready(true) {
            let run = ready!(self.stream.poll_next(cx))?;
            if let Some(part) = run.part() {
                self.has_unread_part = true;
                self.is_in_revision.set(!part.is_last);
            }
            self.unread_bytes += run.memory_bytes();
            self.responses.push_run(run);
        }
        Poll::Pending
    }
}
