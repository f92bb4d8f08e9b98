//! The calls that wait for memory. Owners take turns, and so do the connections of each owner. The
//! calls of one connection and class are served in order.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;
use std::task::Waker;
use std::time::Instant;

use cored_metrics::waits::Wait;
use cored_store::pool::Pool;
use futures_channel::oneshot;

use super::{Class, Holder, UNCHARGED_BYTES};
use crate::shares::{Charge, Pools};

/// The first three are the parts of the pool.
const CLASSES: [Class; 4] = [Class::Request, Class::Response, Class::Local, Class::Connection];

/// A connection stays in the queue until a call of [`Queue::serve`] finds that it has no waiters left.
#[derive(Default)]
pub(super) struct Queue {
    /// By class.
    lines: [Line; CLASSES.len()],
}

#[derive(Default)]
struct Line {
    /// By owner ID. The next connection comes first.
    owners: RefCell<BTreeMap<u64, VecDeque<Rc<Holder>>>>,
    last_owner: Cell<u64>,
}

/// A connection's calls in the queue. The limit on streams bounds them.
#[derive(Default)]
pub(super) struct Waiters {
    /// By class, and then in the order of their arrival.
    calls: [RefCell<BTreeMap<u64, Waiter>>; CLASSES.len()],
    is_queued: [Cell<bool>; CLASSES.len()],
}

struct Waiter {
    bytes: usize,
    since: Instant,
    /// The charge keeps the memory until the call runs again.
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
            // The next call of its connection may be smaller.
            self.holder.memory.wake_server();
        }
    }
}

impl Holder {
    /// The class that has room for `bytes`, if any. A local call also takes memory for responses.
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

    /// Like [`Holder::admit`], for a new call. It does not overtake the calls of its owner.
    #[inline]
    pub(super) fn admit_now(&self, class: Class, bytes: usize) -> Option<Class> {
        let owners = self.memory.queue.lines[class as usize].owners.borrow();
        if !owners.is_empty() && owners.contains_key(&self.share.owner_id()) {
            return None;
        }
        self.admit(class, bytes)
    }

    /// Waits for the turn of a call. The caller must then charge `bytes` to the returned class.
    pub(super) async fn wait(self: &Rc<Holder>, class: Class, bytes: usize) -> Class {
        crate::trace::blocked(Wait::Memory);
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

    /// Grants memory to the first or the last waiting call. Returns false if it does not fit.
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

    /// Grants memory while there is some. `waker` is woken when more is released.
    ///
    /// If requests have just been evicted, the latest ones come first. Those that have queued with the
    /// evicted ones will probably stall too, and a later one must not wait for each of them to do so.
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

    /// Whether a request has waited for long, and whether a response has. A connection whose responses
    /// wait for its client does not count, because that may be what it waits for.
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

/// Serves one call of an owner's next connection. Returns whether it could. A connection that holds
/// nothing keeps its turn, so that smaller calls cannot starve it.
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
