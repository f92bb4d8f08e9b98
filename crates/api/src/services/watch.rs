//! The Watch service: relays messages between a client and its core's *watch hub*, the part of the
//! engine that manages watchers. The only check here is read permission for the watched keys, which
//! the engine repeats whenever users or roles lose permissions.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use cored_proto::etcdserverpb as pb;
use cored_store::auth::{Access, Principal};
use pb::watch_request::RequestUnion;

use crate::request_queue::WatchStream;
use crate::shares::response_memory::Reservation;
use crate::status::Status;
use crate::stream::{Requests, Responses};
use crate::{Api, Caller, decode_streamed};

impl Api {
    pub(crate) async fn watch(
        &self,
        caller: &Caller,
        requests: &mut Requests,
        responses: &Responses,
    ) -> Result<(), Status> {
        let stream = self.queue.watch(&caller.memory);
        let (unread, unread_bytes) = (Reservation::default(), 0);
        let mut relay = Relay {
            api: self,
            caller,
            stream,
            requests,
            responses,
            accepts_requests: true,
            unread_bytes,
            unread,
        };
        poll_fn(|cx| relay.poll(cx)).await
    }

    /// Checks that the caller may watch the requested keys, and returns the user.
    fn permit_watch(
        &self,
        caller: &Caller,
        create: &pb::WatchCreateRequest,
    ) -> Result<Option<Principal>, Status> {
        let who = self.identify(caller);
        // An empty key means the smallest key.
        let key = if create.key.is_empty() { b"\0" } else { &create.key[..] };
        let permitted = self
            .permit(&who, |auth, by| auth.check(by, Access::Read, key, &create.range_end))
            .map(drop);
        self.audit_keys("Watch", caller, &who, (key, &create.range_end), &permitted);
        permitted?;
        Ok(who.principal()?.cloned())
    }
}

struct Relay<'a> {
    api: &'a Api,
    caller: &'a Caller,
    stream: WatchStream,
    requests: &'a mut Requests,
    responses: &'a Responses,
    /// False once the client has half-closed the stream. Existing watches continue.
    accepts_requests: bool,
    /// Bytes of responses that were queued but not yet received by the client.
    unread_bytes: usize,
    /// The stall timer for `unread_bytes`. A client that stalls for minutes is disconnected.
    unread: Reservation,
}

/// Maximum requests forwarded per poll, before yielding so that responses can be sent.
const REQUESTS_MAX: usize = 64;

impl Relay<'_> {
    /// Relays messages in both directions until none are left. Stops reading requests while the
    /// client is not receiving responses, because each request produces more responses.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        if self.unread_bytes > 0 && self.responses.is_empty() {
            // The frontend resumes this task only after sending what it took from the queue, so an
            // empty queue means that all responses were sent.
            self.stream.received(std::mem::take(&mut self.unread_bytes));
            self.unread = Reservation::default();
        }
        for _ in 0..REQUESTS_MAX {
            if let Poll::Ready(end) = self.poll_responses(cx) {
                return Poll::Ready(end);
            }
            if !ready!(self.responses.poll_ready(cx)) {
                return Poll::Ready(Ok(()));
            }
            if !self.accepts_requests || !self.stream.is_open() {
                return Poll::Pending;
            }
            ready!(self.stream.poll_ready(cx));
            match ready!(self.requests.poll_next()) {
                Some(request) => self.forward(decode_streamed(request?)?),
                None => self.accepts_requests = false,
            }
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Forwards a request to the hub. Rejections also go through the hub, to keep responses in
    /// order.
    fn forward(&self, request: pb::WatchRequest) {
        // As in etcd, a negative revision is rejected before permissions are checked.
        if let Some(RequestUnion::CreateRequest(create)) = &request.request_union
            && create.start_revision >= 0
        {
            match self.api.permit_watch(self.caller, create) {
                Ok(Some(principal)) => self.stream.identify(principal),
                Ok(None) => {}
                Err(status) => return self.stream.reject(status.to_go_string()),
            }
        }
        self.stream.send(request);
    }

    /// Forwards the hub's responses while the queue has room. Ready only when the stream closes.
    fn poll_responses(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Status>> {
        while self.responses.poll_ready(cx) == Poll::Ready(true) {
            let run = ready!(self.stream.poll_next(cx))?;
            if self.unread_bytes == 0 {
                self.unread = self.caller.memory.start_sending_events();
            }
            self.unread_bytes += run.len_bytes();
            self.responses.push_run(run);
        }
        Poll::Pending
    }
}
