//! A watch stream's end of the request queue.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use cored_proto::etcdserverpb as pb;
use cored_store::auth::Principal;
use cored_store::watch::{MessageRun, StreamId, SuspendedStream, WatchInput};

use super::{RequestQueue, UNREPORTED_BYTES_MAX, WATCH_BATCH_MAX};
use crate::shares::Charge;
use crate::shares::response_memory::Account;
use crate::status::Status;
use crate::stream::{KEPT_RUNS, register};

/// A client's watch stream. Dropping it cancels its watches.
pub struct WatchStream {
    pub(super) queue: Rc<RequestQueue>,
    pub(super) id: StreamId,
    /// The latest batch of watch inputs that has a request of this stream.
    pub(super) sent_in: Cell<Option<u64>>,
}

impl WatchStream {
    /// Ready if the stream may queue another request.
    pub fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let is_full = self.queue.inbox.borrow().watch.len() >= WATCH_BATCH_MAX;
        if !is_full || self.sent_in.get() != Some(self.queue.watch_batch.get()) {
            return Poll::Ready(());
        }
        self.queue.blocked_streams.borrow_mut().insert(self.id, cx.waker().clone());
        Poll::Pending
    }

    /// Whether the engine is ready for requests. If not, the last task to call
    /// [`WatchStream::poll_next`] is woken when it is.
    pub fn is_open(&self) -> bool {
        self.queue.is_open.get()
    }

    /// Sets the user for the next request.
    pub fn identify(&self, principal: Principal) {
        let input = (self.id, WatchInput::Identified(principal));
        self.queue.push(|inbox| inbox.watch.push(input));
    }

    /// Rejects a create request. This goes through the engine to keep responses in request order.
    pub fn reject(&self, reason: String) {
        self.sent_in.set(Some(self.queue.watch_batch.get()));
        let input = (self.id, WatchInput::Rejected(reason));
        self.queue.push(|inbox| inbox.watch.push(input));
    }

    /// Has the hub end the stream, so that its client logs in again and resumes.
    pub fn require_login(&self) {
        self.sent_in.set(Some(self.queue.watch_batch.get()));
        self.queue.push(|inbox| inbox.watch.push((self.id, WatchInput::LoginOutdated)));
    }

    pub fn send(&self, request: pb::WatchRequest) {
        self.sent_in.set(Some(self.queue.watch_batch.get()));
        let input = (self.id, WatchInput::Request(request));
        self.queue.push(|inbox| inbox.watch.push(input));
    }

    /// Asks the hub for the stream's state. No request may follow.
    pub(crate) fn suspend(&self) {
        self.queue.push(|inbox| inbox.watch.push((self.id, WatchInput::Suspend)));
    }

    /// Waits for that state, and takes it with the remaining responses. Never ready for a stream that
    /// has failed.
    pub(crate) fn poll_suspended(
        &self,
        cx: &Context<'_>,
    ) -> Poll<(Box<SuspendedStream>, VecDeque<MessageRun>)> {
        let mut streams = self.queue.streams.borrow_mut();
        let queue = streams.get_mut(&self.id).expect("open until it is dropped");
        if let Some(state) = queue.suspended.take() {
            return Poll::Ready((state, std::mem::take(&mut queue.responses)));
        }
        register(&mut queue.waker, cx);
        Poll::Pending
    }

    /// Continues a suspended stream in this new one. The transport has `sending_bytes` of earlier
    /// responses, which must be reported as [received](WatchStream::received).
    pub(crate) fn resume(
        &self,
        state: Box<SuspendedStream>,
        responses: VecDeque<MessageRun>,
        sending_bytes: usize,
    ) {
        let unread_bytes =
            sending_bytes + responses.iter().map(MessageRun::len_bytes).sum::<usize>();
        let mut streams = self.queue.streams.borrow_mut();
        let queue = streams.get_mut(&self.id).expect("open until it is dropped");
        queue.unread.add(unread_bytes);
        queue.responses = responses;
        queue.unread.charge_queue(&queue.responses);
        let input = (self.id, WatchInput::Resume { state, unread_bytes });
        self.queue.push(|inbox| inbox.watch.push(input));
    }

    /// Returns the next encoded `WatchResponse`s. Fails on shutdown, or if the hub has ended the
    /// stream.
    pub async fn next(&self) -> Result<MessageRun, Status> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    pub fn poll_next(&self, cx: &mut Context<'_>) -> Poll<Result<MessageRun, Status>> {
        let mut streams = self.queue.streams.borrow_mut();
        let queue = streams.get_mut(&self.id).expect("open until it is dropped");
        match queue.responses.pop_front() {
            Some(response) => Poll::Ready(Ok(response)),
            None if self.queue.closed.get().is_some() => Poll::Ready(Err(Status::STOPPED)),
            None if let Some(error) = queue.error => Poll::Ready(Err(error.into())),
            None => {
                queue.responses.shrink_to(KEPT_RUNS);
                queue.unread.charge_queue(&queue.responses);
                register(&mut queue.waker, cx);
                Poll::Pending
            }
        }
    }

    /// Reports to the engine that the client has received `bytes` of responses.
    pub fn received(&self, bytes: usize) {
        if let Some(queue) = self.queue.streams.borrow_mut().get_mut(&self.id) {
            queue.unread.remove(bytes);
        }
        let input = (self.id, WatchInput::Sent { bytes });
        self.queue.unreported_bytes.update(|unreported| unreported + bytes);
        if self.queue.unreported_bytes.get() <= UNREPORTED_BYTES_MAX {
            return self.queue.unreported.borrow_mut().push(input);
        }
        self.queue.push(|inbox| inbox.watch.push(input));
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.queue.streams.borrow_mut().remove(&self.id);
        let input = (self.id, WatchInput::Close);
        self.queue.push(|inbox| inbox.watch.push(input));
    }
}

/// Counts the responses that a stream's client has not received as memory of its connection.
#[derive(Debug, Default)]
pub(super) struct UnreadEvents {
    account: Account,
    bytes: usize,
    /// For their queue. Small responses that many streams share take less than their entries.
    queue: Option<Charge>,
}

impl UnreadEvents {
    pub(super) fn new(account: &Account) -> UnreadEvents {
        let queue = account.share().map(|share| share.accounts.connections.charge());
        UnreadEvents { account: account.clone(), bytes: 0, queue }
    }

    /// Call after the queue has grown or shrunk. A short one counts with its stream.
    pub(super) fn charge_queue(&mut self, responses: &VecDeque<MessageRun>) {
        if let Some(charge) = &mut self.queue {
            charge.set(responses.capacity().saturating_sub(KEPT_RUNS) * size_of::<MessageRun>());
        }
    }

    pub(super) fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    fn remove(&mut self, bytes: usize) {
        self.set(self.bytes.saturating_sub(bytes));
    }

    fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        if let Some(share) = self.account.share() {
            share.event_bytes.update(|all| all + bytes - before);
        }
    }
}

impl Drop for UnreadEvents {
    fn drop(&mut self) {
        self.set(0);
    }
}
