//! A request's end of the queue, from its submission until its reply has been read.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use cored_engine::request::{Error, Needs, Reply, ReplyBody, RequestId};
use cored_store::txn::Allowance;
use cored_store::types::Revision;

use super::{RequestQueue, Slot, State};
use crate::shares::memory::{KEPT_CHUNK_BYTES, Reservation};
use crate::trace::{self, RequestTrace};

/// The engine's reply, with the memory that was reserved for the response.
pub type Replied = Result<(Reply, Reservation), Error>;

/// Capacity that an empty [`Completions`] retains.
const KEPT_TOKENS: usize = 64;

/// Tells a connection which of its parked calls have their replies.
#[derive(Default)]
pub struct Completions {
    tokens: RefCell<VecDeque<u32>>,
    waker: Cell<Option<Waker>>,
}

impl Completions {
    pub(super) fn push(&self, token: u32) {
        self.tokens.borrow_mut().push_back(token);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    /// Returns the token of the next call. Without one, a later reply wakes the task.
    #[inline]
    pub fn poll_next(&self, cx: &Context<'_>) -> Poll<u32> {
        let mut tokens = self.tokens.borrow_mut();
        if let Some(token) = tokens.pop_front() {
            return Poll::Ready(token);
        }
        tokens.shrink_to(KEPT_TOKENS);
        // Only the connection's task polls, so a waker that is still here is the same.
        self.waker.set(self.waker.take().or_else(|| Some(cx.waker().clone())));
        Poll::Pending
    }
}

/// A submitted request. Dropping it abandons the request, which may still be executed.
pub(crate) struct InFlight {
    pub(super) queue: Rc<RequestQueue>,
    pub(super) id: RequestId,
    pub(super) needs: Needs,
    pub(super) is_read: bool,
}

impl InFlight {
    pub(crate) fn trace(&self, revision: Option<Revision>) -> RequestTrace {
        RequestTrace { number: self.id.number, needs: self.needs, revision }
    }

    pub(crate) fn allowance(&self) -> Allowance {
        self.id.allowance
    }

    /// Sets who is told about the reply. Returns false if that has already arrived.
    fn wait(&self, state: impl FnOnce() -> State) -> bool {
        let mut slots = self.queue.slots.borrow_mut();
        let slot = slots.get_mut(&self.id.number).expect("a slot stays until it is read");
        let must_wait = !matches!(slot.state, State::Replied(_));
        if must_wait {
            slot.state = state();
        }
        must_wait
    }

    pub(crate) fn notify(&self, completions: &Rc<Completions>, token: u32) {
        if !self.wait(|| State::Parked(Rc::clone(completions), token)) {
            completions.push(token);
        }
    }

    pub(crate) fn poll_replied(&self, cx: &Context<'_>) -> Poll<()> {
        let is_waiting = self.wait(|| State::Waiting(Some(cx.waker().clone())));
        if is_waiting { Poll::Pending } else { Poll::Ready(()) }
    }

    /// Takes the reply if it has arrived and is `wanted`.
    #[inline]
    fn take_if(&mut self, wanted: impl FnOnce(&Result<Reply, Error>) -> bool) -> Option<Replied> {
        let mut slots = self.queue.slots.borrow_mut();
        let Entry::Occupied(slot) = slots.entry(self.id.number) else { return None };
        if !matches!(&slot.get().state, State::Replied(reply) if wanted(reply)) {
            return None;
        }
        let Slot { state: State::Replied(reply), held, .. } = slot.remove() else { return None };
        self.is_read = true;
        Some(reply.map(|reply| (reply, held)))
    }

    /// Takes the reply if it has arrived, and is neither an error nor a range that may have to be sent
    /// in parts.
    #[inline]
    pub(crate) fn take_success(&mut self) -> Option<(Reply, Reservation)> {
        let is_whole = |reply: &Reply| match &reply.body {
            ReplyBody::LargeRange(_) => false,
            ReplyBody::Range(rows) => rows.kvs.len() <= KEPT_CHUNK_BYTES,
            _ => true,
        };
        self.take_if(|reply| reply.as_ref().is_ok_and(is_whole))?.ok()
    }

    pub(crate) async fn reply(mut self) -> Replied {
        poll_fn(|cx| self.poll_replied(cx)).await;
        let replied = self.take_if(|_| true).expect("the reply has arrived");
        trace::request(self.trace(replied.as_ref().ok().map(|(reply, _)| reply.revision)));
        replied
    }
}

impl Drop for InFlight {
    #[inline]
    fn drop(&mut self) {
        if !self.is_read {
            self.queue.abandon(self.id);
        }
    }
}
