//! The memory of a request that is still being received.
//!
//! Suppose that requests were charged as their bytes arrived. Ten large requests could then fill
//! the budget with their first halves, and each would wait forever for the memory of its second
//! half. A request that has to wait therefore holds nothing of the pool:
//!
//! 1. The frontend calls [`PartialRequest::reserve`] with the size that the request needs.
//! 2. If that exceeds the connection's share, the request releases its charge and waits in the
//!    queue. The frontend does not read it meanwhile, so flow control stops the client.
//! 3. During the wait, the bytes that have already arrived are charged to the budget for
//!    connections. The request is rejected only if the connection has no room for them.
//!
//! A request that has its memory, but whose client stops sending, is evicted (see `stalls`).

use std::future::poll_fn;
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Instant;

use cored_proto::Kind;

use super::{Account, Class, EXHAUSTED, HeldInput, Holder, UNCHARGED_BYTES};
use crate::shares::Charge;
use crate::status::Status;

/// The charge of a [`PartialRequest`]. The connection holds it, so that an eviction can release the
/// memory without waiting for the request's task.
pub(super) struct Entry {
    charge: Charge,
    began: Instant,
    /// Wakes the task that waits for the rest of the request.
    waker: Option<Waker>,
}

/// The charge for a request that is being received, released on drop. The default is unlimited.
#[derive(Default)]
pub struct PartialRequest {
    account: Account,
    /// The key in `Holder::partial`; `None` while nothing is charged.
    number: Option<u64>,
    /// Whether the requests are those of a bidirectional stream.
    is_of_stream: bool,
}

impl Account {
    /// An empty charge for a request that is being received.
    pub fn partial_request(&self) -> PartialRequest {
        self.partial_request_of(Kind::Unary)
    }

    /// Like [`Account::partial_request`], for the requests of a call of this kind.
    pub fn partial_request_of(&self, kind: Kind) -> PartialRequest {
        PartialRequest {
            account: self.clone(),
            number: None,
            is_of_stream: kind == Kind::BidiStream,
        }
    }
}

impl Holder {
    /// Evicts the partial requests whose start `is_long_ago`: releases their memory, and wakes
    /// their tasks, which then fail with `ResourceExhausted`.
    pub(super) fn evict_requests(&self, is_long_ago: impl Fn(Instant) -> bool) {
        let mut partial = self.partial.borrow_mut();
        for (_, Entry { charge, waker, .. }) in
            partial.extract_if(.., |_, it| is_long_ago(it.began))
        {
            self.receiving.remove_awaited(charge.amount());
            if let Some(waker) = waker {
                waker.wake();
            }
        }
    }
}

impl PartialRequest {
    /// Changes the charge to `bytes`, and waits if that exceeds the share. `held_bytes` is the
    /// memory that the request occupies during the wait. Fails with `ResourceExhausted` if the
    /// connection has no room for `held_bytes`.
    pub async fn reserve(&mut self, bytes: usize, held_bytes: usize) -> Result<(), Status> {
        if !self.try_reserve(bytes) {
            let holder = self.account.0.as_ref().expect("an unlimited request never waits");
            let _held = self.hold(held_bytes)?;
            Box::pin(holder.wait(Class::Request, bytes)).await;
            self.charge(bytes);
        }
        Ok(())
    }

    /// Like [`PartialRequest::reserve`], but releases the charge and returns false instead of waiting.
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        // Release first, so that a request that grows in several increments gets the same share as
        // one that arrives whole.
        self.release();
        if let Some(holder) = &self.account.0
            && bytes > UNCHARGED_BYTES
        {
            if holder.admit_now(Class::Request, bytes).is_none() {
                return false;
            }
            self.charge(bytes);
        }
        true
    }

    fn charge(&mut self, bytes: usize) {
        let Some(holder) = &self.account.0 else { return };
        let number = holder.memory.shares.number();
        let entry = Entry {
            charge: holder.charge(Class::Request, bytes),
            began: Instant::now(),
            waker: None,
        };
        holder.partial.borrow_mut().insert(number, entry);
        holder.await_client(&holder.receiving, bytes);
        self.number = Some(number);
    }

    /// Records that `len` more bytes have arrived. Fails if the request was evicted.
    pub fn received(&mut self, len: usize) -> Result<(), Status> {
        let (Some(holder), Some(number)) = (&self.account.0, self.number) else { return Ok(()) };
        if !holder.partial.borrow().contains_key(&number) {
            return Err(EXHAUSTED);
        }
        holder.receiving.add_transferred(len);
        Ok(())
    }

    /// Charges the connection for a buffer that the call keeps while it is not receiving; see
    /// [`Account::hold_request`].
    pub fn hold(&self, bytes: usize) -> Result<Option<HeldInput>, Status> {
        if self.is_of_stream {
            return self.account.hold_stream_input(bytes);
        }
        Ok(self.account.hold_request(bytes)?.map(HeldInput::from))
    }

    /// Waits for `more`, which yields the request's next bytes. Fails if the request is evicted
    /// first.
    pub async fn wait<T>(&self, more: impl Future<Output = T>) -> Result<T, Status> {
        let mut more = pin!(more);
        poll_fn(|cx| {
            if let Poll::Ready(more) = more.as_mut().poll(cx) {
                return Poll::Ready(Ok(more));
            }
            let (Some(holder), Some(number)) = (&self.account.0, self.number) else {
                return Poll::Pending;
            };
            match holder.partial.borrow_mut().get_mut(&number) {
                Some(entry) => entry.waker = Some(cx.waker().clone()),
                None => return Poll::Ready(Err(EXHAUSTED)),
            }
            Poll::Pending
        })
        .await
    }

    /// Releases the charge of a complete message, which admission then charges to its call.
    pub fn release(&mut self) {
        if let Some(number) = self.number.take()
            && let Some(holder) = &self.account.0
            && let Some(entry) = holder.partial.borrow_mut().remove(&number)
        {
            holder.receiving.remove_awaited(entry.charge.amount());
        }
    }
}

impl Drop for PartialRequest {
    fn drop(&mut self) {
        self.release();
    }
}
