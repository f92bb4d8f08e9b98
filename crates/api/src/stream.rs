//! The queues between the frontend and a streaming call's handler: one for client messages and one
//! for responses. Each carries encoded protobuf messages. Framing is left to the frontend.
//!
//! One task runs both ends of a queue, and polls the reader after the writer. A new message
//! therefore wakes nobody: that would only poll the task a second time.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
pub use cored_store::watch::{MessagePart, MessageRun};

use crate::handover::Handover;
use crate::status::Status;

/// Backpressure threshold for [`Responses::ready`].
pub const WAITING_BYTES_MAX: usize = 256 << 10;

/// How much a client accepts now. The transport sets this before it asks for more output. Clones refer
/// to the same window.
#[derive(Clone, Debug, Default)]
pub struct Window(Rc<WindowState>);

#[derive(Debug, Default)]
struct WindowState {
    bytes: Cell<Option<usize>>,
    allows_partial_rows: Cell<bool>,
    requires_whole_message: Cell<bool>,
}

impl Window {
    /// A client can announce any window and never read.
    const BYTES_MAX: usize = 1 << 20;
    /// For a transport without flow control.
    const DEFAULT_BYTES: usize = 256 << 10;

    #[inline]
    pub fn set(&self, bytes: usize) {
        self.0.bytes.set(Some(bytes));
    }

    /// Lets the chunks of a response end inside a row.
    pub fn allow_partial_rows(&self) {
        self.0.allows_partial_rows.set(true);
    }

    pub(crate) fn allows_partial_rows(&self) -> bool {
        self.0.allows_partial_rows.get()
    }

    /// Has a response that fails padded to its announced length, before its error is returned.
    pub fn require_whole_message(&self) {
        self.0.requires_whole_message.set(true);
    }

    pub(crate) fn requires_whole_message(&self) -> bool {
        self.0.requires_whole_message.get()
    }

    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        self.0.bytes.get().unwrap_or(Window::DEFAULT_BYTES).min(Window::BYTES_MAX)
    }
}

/// Capacity that an empty queue retains.
pub(crate) const KEPT_RUNS: usize = 24;

/// A run's size including its queue slot. The slot counts twice because a `VecDeque` grows by
/// doubling.
fn cost_bytes(run: &MessageRun) -> usize {
    2 * size_of::<MessageRun>() + run.len_bytes()
}

#[derive(Debug, Default)]
struct Shared {
    queue: VecDeque<MessageRun>,
    bytes: usize,
    window: Window,
    /// The final status, set when the producer finishes the stream.
    end: Option<Result<(), Status>>,
    /// The consumer was dropped.
    closed: bool,
    /// The producer is waiting in [`Responses::drained`].
    waits_for_last: bool,
    /// Woken when the queue has room.
    producer: Option<Waker>,
    /// Woken when the consumer is dropped.
    on_close: Option<Waker>,
}

impl Shared {
    /// Accounts for a dequeued cost of `bytes`.
    fn on_dequeue(&mut self, bytes: usize) {
        self.bytes -= bytes;
        if self.queue.is_empty() {
            self.queue.shrink_to(KEPT_RUNS);
        }
        if self.bytes <= WAITING_BYTES_MAX
            && let Some(waker) = self.producer.take()
        {
            waker.wake();
        }
    }
}

/// Stores the task's waker in `slot`, without a clone if it is already there.
pub(crate) fn register(slot: &mut Option<Waker>, cx: &Context<'_>) {
    match slot {
        Some(waker) => waker.clone_from(cx.waker()),
        None => *slot = Some(cx.waker().clone()),
    }
}

/// Creates a queue and returns its `(writer, reader)`.
pub fn pair() -> (Responses, Requests) {
    let shared = Rc::new(RefCell::new(Shared::default()));
    (Responses(Rc::clone(&shared), None), Requests(shared))
}

/// A queue's reader. Handlers read client messages from one, and the frontend reads responses from
/// another.
#[derive(Debug)]
pub struct Requests(Rc<RefCell<Shared>>);

impl Requests {
    /// Returns the next message, or `None` once the stream has finished successfully.
    pub async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        poll_fn(|_| self.poll_next()).await
    }

    /// Returns the next message, if one is queued.
    pub fn pop(&mut self) -> Option<Bytes> {
        let mut shared = self.0.borrow_mut();
        let (message, others) = shared.queue.pop_front()?.split_first();
        let slot_bytes = if others.is_none() { 2 * size_of::<MessageRun>() } else { 0 };
        if let Some(others) = others {
            shared.queue.push_front(others);
        }
        shared.on_dequeue(slot_bytes + message.len());
        Some(message)
    }

    /// Like [`Requests::pop`], but returns a whole run, and copies nothing.
    pub fn pop_run(&mut self) -> Option<MessageRun> {
        let mut shared = self.0.borrow_mut();
        let run = shared.queue.pop_front()?;
        shared.on_dequeue(cost_bytes(&run));
        Some(run)
    }

    /// `Some` if the next run is only a part of a message.
    #[inline]
    pub fn next_part(&self) -> Option<MessagePart> {
        self.0.borrow().queue.front()?.part()
    }

    #[inline]
    pub fn set_window(&self, bytes: usize) {
        self.0.borrow().window.set(bytes);
    }

    /// Whether the producer is waiting in `Responses::drained`, i.e. it holds memory until its last
    /// message is sent.
    pub fn is_last_awaited(&self) -> bool {
        self.0.borrow().waits_for_last
    }

    /// Whether the stream has finished successfully, and all its messages have been taken.
    pub(crate) fn is_finished(&self) -> bool {
        let shared = self.0.borrow();
        shared.queue.is_empty() && shared.end == Some(Ok(()))
    }

    pub fn poll_next(&mut self) -> Poll<Option<Result<Bytes, Status>>> {
        self.peek().map_ok(|()| self.pop().expect("a message is queued"))
    }

    /// Like [`Requests::poll_next`], but leaves a message in the queue.
    pub fn peek(&mut self) -> Poll<Option<Result<(), Status>>> {
        let mut shared = self.0.borrow_mut();
        if !shared.queue.is_empty() {
            return Poll::Ready(Some(Ok(())));
        }
        match &mut shared.end {
            Some(end) => Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err)),
            None => Poll::Pending,
        }
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        let mut shared = self.0.borrow_mut();
        shared.closed = true;
        shared.queue.clear();
        if let Some(waker) = shared.producer.take() {
            waker.wake();
        }
        if let Some(waker) = shared.on_close.take() {
            waker.wake();
        }
    }
}

/// A queue's writer.
#[derive(Debug)]
pub struct Responses(Rc<RefCell<Shared>>, Option<Rc<Handover>>);

impl Responses {
    /// Tells the handler that its transport can move the call to another core.
    pub fn set_handover(&mut self, handover: Rc<Handover>) {
        self.1 = Some(handover);
    }

    pub(crate) fn handover(&self) -> Option<&Handover> {
        self.1.as_deref()
    }

    /// Queues a message without blocking. For backpressure, await [`Responses::ready`].
    pub fn push(&self, message: Bytes) {
        self.push_run(message.into());
    }

    pub fn push_run(&self, run: MessageRun) {
        let mut shared = self.0.borrow_mut();
        if !shared.closed {
            shared.bytes += cost_bytes(&run);
            shared.queue.push_back(run);
        }
    }

    /// Waits until at most [`WAITING_BYTES_MAX`] are queued. Returns false if the reader was
    /// dropped.
    pub async fn ready(&self) -> bool {
        poll_fn(|cx| self.poll_ready(cx)).await
    }

    pub fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<bool> {
        let mut shared = self.0.borrow_mut();
        if shared.closed || shared.bytes <= WAITING_BYTES_MAX {
            return Poll::Ready(!shared.closed);
        }
        shared.producer = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(crate) fn window(&self) -> Window {
        self.0.borrow().window.clone()
    }

    /// The memory of the queued messages.
    pub fn queued_bytes(&self) -> usize {
        self.0.borrow().bytes
    }

    pub fn is_empty(&self) -> bool {
        self.0.borrow().queue.is_empty()
    }

    /// Waits until the reader is dropped.
    pub async fn closed(&self) {
        poll_fn(|cx| {
            let mut shared = self.0.borrow_mut();
            register(&mut shared.on_close, cx);
            if shared.closed { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    /// Waits until the reader has taken all messages or is dropped. The frontend does not resume
    /// this task until they have been sent.
    pub async fn drained(&self) {
        poll_fn(|cx| {
            let mut shared = self.0.borrow_mut();
            shared.waits_for_last = !shared.closed && !shared.queue.is_empty();
            if !shared.waits_for_last {
                return Poll::Ready(());
            }
            shared.producer = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Finishes the stream with the given status. The first call wins. Dropping the writer finishes
    /// it with success, unless the call is suspended.
    pub fn end(&self, end: Result<(), Status>) {
        self.0.borrow_mut().end.get_or_insert(end);
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        if !self.handover().is_some_and(Handover::is_suspended) {
            self.end(Ok(()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_includes_the_memory_of_empty_messages() {
        let (writer, mut reader) = pair();
        let mut cx = Context::from_waker(Waker::noop());
        let used_bytes = || writer.0.borrow().queue.capacity() * size_of::<MessageRun>();
        while writer.poll_ready(&mut cx).is_ready() {
            writer.push(Bytes::new());
        }
        assert!(used_bytes() <= WAITING_BYTES_MAX, "{}", used_bytes());
        while reader.pop().is_some() {}
        assert!(used_bytes() <= WAITING_BYTES_MAX / 100, "{}", used_bytes());
    }
}
