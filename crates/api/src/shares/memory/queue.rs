//! The calls on one core that wait for memory.
//!
//! In a single first-in, first-out queue, a client with 1,000 waiting calls would delay another
//! client's call by all of them. Each budget therefore has a queue that is served round-robin at
//! two levels: the owners take turns, and so do the connections of each owner. The calls of one
//! connection are served in order of arrival.
//!
//! ```text
//! owner A   connection 1   a1 a2 a3
//!           connection 2   a4            served as: a1 b1 a4 b2 a2 a3
//! owner B   connection 3   b1 b2
//! ```
//!
//! An owner whose next call does not fit in its share is skipped, so it blocks no other owner.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;
use std::task::Waker;
use std::time::Instant;

use cored_metrics::ClientLimit;
use cored_metrics::waits::Wait;
use cored_store::pool::Pool;
use futures_channel::oneshot;

use super::{Class, Holder, UNCHARGED_BYTES};
use crate::shares::{Charge, Pools};

/// The first three are the budgets of the message pool.
const CLASSES: [Class; 4] = [Class::Request, Class::Response, Class::Local, Class::Connection];

/// The connections that have waiting calls. A cancelled call does not remove its connection, which
/// stays until [`Queue::serve`] finds that it has no calls left.
#[derive(Default)]
pub(super) struct Queue {
    /// By class.
    lines: [Line; CLASSES.len()],
}

/// The queue for one budget.
#[derive(Default)]
struct Line {
    /// Each owner's connections, by owner ID. The connection whose turn is next is at the front.
    owners: RefCell<BTreeMap<u64, VecDeque<Rc<Holder>>>>,
    /// The owner that had the latest turn.
    last_owner: Cell<u64>,
}

/// One connection's waiting calls. Each call has a stream, so the limit on streams bounds them.
#[derive(Default)]
pub(super) struct Waiters {
    /// By class, and then in the order of their arrival.
    calls: [RefCell<BTreeMap<u64, Waiter>>; CLASSES.len()],
    is_queued: [Cell<bool>; CLASSES.len()],
}

struct Waiter {
    bytes: usize,
    since: Instant,
    /// Receives the granted memory. The charge keeps other calls from taking that memory before
    /// this call's task runs again.
    served: oneshot::Sender<(Class, Charge)>,
}

/// Dequeues a waiting call if it is cancelled.
struct WaitGuard<'a> {
    holder: &'a Holder,
    class: Class,
    number: u64,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let calls = &self.holder.waiters.calls[self.class as usize];
        if calls.borrow_mut().remove(&self.number).is_some() {
            // The connection's next call may be smaller, and fit immediately.
            self.holder.memory.wake_server();
        }
    }
}

impl Holder {
    /// Returns the budget that has room for `bytes`, if any. A local call tries the budget for
    /// responses first, which leaves the budget for local calls free for when it is needed.
    #[inline]
    fn admit(&self, class: Class, bytes: usize) -> Option<Class> {
        if class == Class::Local && self.account(Class::Response).has_room(bytes) {
            return Some(Class::Response);
        }
        let account = self.account(class);
        let fits = match class {
            Class::Connection => bytes <= account.spare(),
            _ => account.may_proceed(bytes),
        };
        fits.then_some(class)
    }

    /// Like [`Holder::admit`], for a call that has just arrived. Returns `None` if the owner has
    /// calls in the queue, or a series of small calls could overtake a large one forever.
    #[inline]
    pub(super) fn admit_now(&self, class: Class, bytes: usize) -> Option<Class> {
        let owners = self.memory.queue.lines[class as usize].owners.borrow();
        if !owners.is_empty() && owners.contains_key(&self.share.owner_id()) {
            return None;
        }
        self.admit(class, bytes)
    }

    /// Queues a call, and waits until it is granted `bytes`. The caller must then charge them to
    /// the returned budget, before it yields.
    pub(super) async fn wait(self: &Rc<Holder>, class: Class, bytes: usize) -> Class {
        crate::trace::blocked(Wait::Memory);
        let _at_limit = ClientLimit::Memory.reach();
        let guard = WaitGuard { holder: self, class, number: self.memory.shares.number() };
        let (served, granted) = oneshot::channel();
        let waiter = Waiter { bytes, since: Instant::now(), served };
        self.waiters.calls[class as usize].borrow_mut().insert(guard.number, waiter);
        if !self.waiters.is_queued[class as usize].replace(true) {
            let mut owners = self.memory.queue.lines[class as usize].owners.borrow_mut();
            owners.entry(self.share.owner_id()).or_default().push_back(Rc::clone(self));
        }
        self.memory.wake_server();
        granted.await.expect("a call waits until it is served or dropped").0
    }

    /// Grants memory to the connection's oldest waiting call, or to its latest if `is_last`.
    /// Returns false if that call does not fit.
    fn serve_one(&self, class: Class, is_last: bool) -> bool {
        let mut calls = self.waiters.calls[class as usize].borrow_mut();
        let entry = if is_last { calls.last_entry() } else { calls.first_entry() };
        let entry = entry.expect("checked by the caller");
        let Some(class) = self.admit(class, entry.get().bytes) else { return false };
        let Waiter { bytes, served, .. } = entry.remove();
        let sent = served.send((class, self.charge(class, bytes)));
        assert!(sent.is_ok(), "a dropped call is still in the queue");
        true
    }
}

impl Queue {
    /// Whether no call waits for memory of the pool.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.lines[..Class::Connection as usize].iter().all(|line| line.owners.borrow().is_empty())
    }

    /// Grants memory to waiting calls until none fits. `waker` is woken when memory is released.
    ///
    /// `has_evicted` says that stalled requests have just been rejected. Suppose that 100 more
    /// stalled connections are in the queue, and an honest request arrives. In order of arrival,
    /// that request would wait for them to get memory and time out, one batch after another. After
    /// an eviction, each owner's latest requests are therefore served first.
    pub(super) fn serve(&self, pools: &Pools<Pool>, has_evicted: bool, waker: &Waker) {
        for (class, line) in CLASSES.into_iter().zip(&self.lines) {
            let mut owners = line.owners.borrow_mut();
            if owners.is_empty() {
                continue;
            }
            let other = if class == Class::Local { Class::Response } else { class };
            pools.of(class).wake_on_release(waker);
            pools.of(other).wake_on_release(waker);
            let mut blocked = 0;
            while blocked < owners.len() && pools.of(class).free() + pools.of(other).free() > 0 {
                let later = owners.range((Excluded(line.last_owner.get()), Unbounded));
                let (&owner, _) = later.chain(owners.iter()).next().expect("it is not empty");
                line.last_owner.set(owner);
                let connections = owners.get_mut(&owner).expect("it was just found");
                let is_served =
                    serve_owner(connections, class, has_evicted && class == Class::Request);
                if connections.is_empty() {
                    owners.remove(&owner);
                } else if is_served {
                    blocked = 0;
                } else {
                    blocked += 1;
                }
            }
        }
    }

    /// Returns whether a call starves for the memory of its request, and whether one starves for
    /// the memory of its response. A call starves if the start of its wait `is_long_ago`.
    ///
    /// A call does not count as starving for a response if its own connection has unread responses
    /// in the pool. The call may be waiting for exactly that memory, and then harms no other
    /// client.
    pub(super) fn starvation(&self, is_long_ago: impl Fn(Instant) -> bool) -> [bool; 2] {
        let [requests, responses, local, _] = CLASSES.map(|class| {
            let owners = self.lines[class as usize].owners.borrow();
            owners.values().flatten().any(|holder| {
                let calls = holder.waiters.calls[class as usize].borrow();
                calls.values().next().is_some_and(|first| is_long_ago(first.since))
                    && (class == Class::Request
                        || holder.sending.awaited_bytes() <= UNCHARGED_BYTES)
            })
        });
        [requests, responses || local]
    }
}

/// Serves one call of an owner's next connection, and returns whether it could.
///
/// A connection whose call does not fit is normally skipped. One that holds no memory keeps its
/// turn instead. Otherwise the small calls of the owner's other connections would take every byte
/// as it is released, and a large call would never fit.
fn serve_owner(connections: &mut VecDeque<Rc<Holder>>, class: Class, latest_first: bool) -> bool {
    for _ in 0..connections.len() {
        if latest_first {
            connections.rotate_right(1);
        }
        let holder = &connections[0];
        if holder.waiters.calls[class as usize].borrow().is_empty() {
            holder.waiters.is_queued[class as usize].set(false);
            connections.pop_front();
            continue;
        }
        let is_served = holder.serve_one(class, latest_first);
        if !is_served && holder.account(class).held() == 0 {
            return false;
        }
        if !latest_first {
            connections.rotate_left(1);
        }
        if is_served {
            return true;
        }
    }
    false
}
