//! A watch stream's end of the request queue.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll};

use cored_proto::etcdserverpb as pb;
use cored_store::auth::Principal;
use cored_store::watch::{HubConfig, MessageRun, StreamId, SuspendedStream, WatchInput};

use super::{RequestQueue, WATCH_BATCH_MAX};
use crate::status::Status;
use crate::stream::{KEPT_RUNS, register};

/// A client's watch stream. Dropping it cancels its watches.
pub struct WatchStream {
    pub(super) queue: Rc<RequestQueue>,
    pub(super) id: StreamId,
    /// The latest batch of watch inputs that has a request of this stream.
    pub(super) sent_in: Cell<Option<u64>>,
    /// The same for a report of sent responses.
    pub(super) reported_in: Cell<Option<u64>>,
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
    /// responses, which must be reported as [sent](WatchStream::sent).
    pub(crate) fn resume(
        &self,
        state: Box<SuspendedStream>,
        responses: VecDeque<MessageRun>,
        sending_bytes: usize,
    ) {
        let unread_bytes =
            sending_bytes + responses.iter().map(MessageRun::memory_bytes).sum::<usize>();
        let mut streams = self.queue.streams.borrow_mut();
        let queue = streams.get_mut(&self.id).expect("open until it is dropped");
        queue.responses = responses;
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
                register(&mut queue.waker, cx);
                Poll::Pending
            }
        }
    }

    /// Reports to the engine that responses with `bytes` of memory have been sent, and that the client
    /// accepts `window_bytes` more. The hub does not wait for a small amount, so that is left for the
    /// next turn unless it `is_urgent`. An event then needs no second turn.
    pub fn sent(&self, bytes: usize, window_bytes: usize, is_urgent: bool) {
        let input = (self.id, WatchInput::Sent { bytes, window_bytes });
        let batch = Some(self.queue.watch_batch.get());
        let is_first = self.reported_in.replace(batch) != batch;
        if is_first && !is_urgent && bytes <= HubConfig::UNREAD_BYTES / 2 {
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
