//! The queues between the frontend and a streaming call's handler: one for client messages and one
//! for responses. Each carries encoded protobuf messages between two tasks on one core. Framing is
//! left to the frontend.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use super::status::Status;

/// Backpressure threshold for [`Responses::ready`].
pub const WAITING_BYTES_MAX: usize = 256 << 10;

/// Capacity that an empty queue retains.
const KEPT_MESSAGES: usize = 64;

/// A message's size including its queue slot. The slot counts twice because a `VecDeque` grows by
/// doubling.
fn cost_bytes(message: &Bytes) -> usize {
    2 * size_of::<Bytes>() + message.len()
}

#[derive(Debug, Default)]
struct Shared {
    queue: VecDeque<Bytes>,
    bytes: usize,
    /// The final status, set when the producer finishes the stream.
    end: Option<Result<(), Status>>,
    /// The consumer was dropped.
    closed: bool,
    /// The producer is waiting in [`Responses::drained`].
    waits_for_last: bool,
    consumer: Option<Waker>,
    producer: Option<Waker>,
}

impl Shared {
    fn on_dequeue(&mut self, message: &Bytes) {
        self.bytes -= cost_bytes(message);
        if self.queue.is_empty() {
            self.queue.shrink_to(KEPT_MESSAGES);
        }
        if self.bytes <= WAITING_BYTES_MAX {
            self.wake_producer();
        }
    }

    fn wake_consumer(&mut self) {
        if let Some(waker) = self.consumer.take() {
            waker.wake();
        }
    }

    fn wake_producer(&mut self) {
        if let Some(waker) = self.producer.take() {
            waker.wake();
        }
    }
}

/// Creates a queue and returns its `(writer, reader)`.
pub fn pair() -> (Responses, Requests) {
    let shared = Rc::new(RefCell::new(Shared::default()));
    (Responses(Rc::clone(&shared)), Requests(shared))
}

/// A queue's reader. Handlers read client messages from one, and the frontend reads responses from
/// another.
#[derive(Debug)]
pub struct Requests(Rc<RefCell<Shared>>);

impl Requests {
    /// Returns the next message, or `None` once the stream has finished successfully.
    pub async fn next(&mut self) -> Option<Result<Bytes, Status>> {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Waits for a message, then returns up to `most` of those available. Empty if the stream has
    /// finished successfully.
    pub async fn next_batch(&mut self, most: usize) -> Result<Vec<Bytes>, Status> {
        let Some(first) = self.next().await else { return Ok(Vec::new()) };
        let mut messages = vec![first?];
        let mut shared = self.0.borrow_mut();
        while messages.len() < most
            && let Some(message) = shared.queue.pop_front()
        {
            shared.on_dequeue(&message);
            messages.push(message);
        }
        Ok(messages)
    }

    /// Whether the producer is waiting in `Responses::drained`, i.e. it has pushed its last message
    /// and holds memory until that message is sent.
    pub fn is_last_awaited(&self) -> bool {
        self.0.borrow().waits_for_last
    }

    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, Status>>> {
        let mut shared = self.0.borrow_mut();
        if let Some(message) = shared.queue.pop_front() {
            shared.on_dequeue(&message);
            return Poll::Ready(Some(Ok(message)));
        }
        match shared.end.clone() {
            Some(Ok(())) => Poll::Ready(None),
            Some(Err(status)) => {
                shared.end = Some(Ok(()));
                Poll::Ready(Some(Err(status)))
            }
            None => {
                shared.consumer = Some(cx.waker().clone());
                Poll::Pending
            }
        }
    }
}

impl Drop for Requests {
    fn drop(&mut self) {
        let mut shared = self.0.borrow_mut();
        shared.closed = true;
        shared.queue.clear();
        shared.wake_producer();
    }
}

/// A queue's writer.
#[derive(Debug)]
pub struct Responses(Rc<RefCell<Shared>>);

impl Responses {
    /// Queues a message without blocking. For backpressure, await [`Responses::ready`].
    pub fn push(&self, message: Bytes) {
        let mut shared = self.0.borrow_mut();
        if !shared.closed {
            shared.bytes += cost_bytes(&message);
            shared.queue.push_back(message);
            shared.wake_consumer();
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

    pub fn is_empty(&self) -> bool {
        self.0.borrow().queue.is_empty()
    }

    /// Waits until the reader is dropped. The queue stores only one writer-side waker, so another
    /// task must not await [`Responses::ready`] concurrently.
    pub async fn closed(&self) {
        self.until(|shared| shared.closed).await;
    }

    /// Waits until the reader has taken all messages or is dropped. Call this only after the last
    /// message: the frontend does not resume this task until that message has been sent. As with
    /// [`Responses::closed`], no other task may wait on this writer concurrently.
    pub async fn drained(&self) {
        self.0.borrow_mut().waits_for_last = true;
        self.until(|shared| shared.closed || shared.queue.is_empty()).await;
    }

    async fn until(&self, condition: impl Fn(&Shared) -> bool) {
        poll_fn(|cx| {
            let mut shared = self.0.borrow_mut();
            if condition(&shared) {
                return Poll::Ready(());
            }
            shared.producer = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Finishes the stream with the given status. The first call wins. Dropping the writer finishes
    /// it with success.
    pub fn end(&self, end: Result<(), Status>) {
        let mut shared = self.0.borrow_mut();
        shared.end.get_or_insert(end);
        shared.wake_consumer();
    }
}

impl Drop for Responses {
    fn drop(&mut self) {
        self.end(Ok(()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_includes_the_memory_of_empty_messages() {
        let (writer, mut reader) = pair();
        let mut cx = Context::from_waker(Waker::noop());
        let used_bytes = || writer.0.borrow().queue.capacity() * size_of::<Bytes>();
        while writer.poll_ready(&mut cx).is_ready() {
            writer.push(Bytes::new());
        }
        assert!(used_bytes() <= WAITING_BYTES_MAX, "{}", used_bytes());
        while reader.poll_next(&mut cx).is_ready() {}
        assert!(used_bytes() <= WAITING_BYTES_MAX / 100, "{}", used_bytes());
    }
}
