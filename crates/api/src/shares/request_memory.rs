//! Bounds the request bytes that a member's connections hold, from a request's first byte until its
//! call ends. A request that exceeds its connection's [share](crate::shares) waits, and is not read
//! meanwhile. It holds nothing of this memory while it waits, so waiting requests cannot block each
//! other. What has arrived of it counts toward its connection, and it is rejected only if that has no
//! room.
//!
//! A partially received request that has made little progress for a while is *evicted* (rejected)
//! if another one waits. Otherwise a client that starts requests and never finishes them could
//! prevent others at its address from sending large ones.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures_channel::oneshot;

use crate::shares::{Charge, Share, Shares};
use crate::status::{Code, Status};

/// A request that receives less than this within `pause_max` may be evicted.
const PROGRESS_BYTES: usize = 64 << 10;

/// A call's memory up to this size is counted with its stream.
pub const UNCHARGED_BYTES: usize = 4 << 10;

/// An owner may hold this fraction (1/n) of the connections' budget even if others have used it up. The
/// member then closes the largest connections, instead of rejecting the calls of small ones.
const GUARANTEED_DIVISOR: usize = 64;

const EXHAUSTED: Status = Status::fixed(Code::ResourceExhausted, "etcdserver: too many requests");

/// A core's requests that are partially received, or wait.
pub(crate) struct Requests {
    shares: Rc<Shares>,
    pause_max: Duration,
    /// Ordered by last progress, oldest first.
    partial: RefCell<BTreeMap<u64, Entry>>,
    /// In the order of their arrival. The limit on streams bounds them.
    waiting: RefCell<BTreeMap<u64, Waiter>>,
    /// Wakes the task that calls [`Requests::serve`].
    pub(super) server: Cell<Option<Waker>>,
    /// Whether that task repeats the call periodically.
    is_watched: Cell<bool>,
}

struct Entry {
    charge: Charge,
    /// When the request last grew by [`PROGRESS_BYTES`].
    progressed_at: Instant,
    /// The bytes that it has received since.
    received_bytes: usize,
    /// Wakes the task that waits for the rest of the request.
    waker: Option<Waker>,
}

struct Waiter {
    share: Rc<Share>,
    bytes: usize,
    served: oneshot::Sender<Charge>,
}

/// Dequeues a waiting request if it is cancelled.
struct WaitGuard<'a> {
    all: &'a Requests,
    number: u64,
}

impl Share {
    /// Charges the connection for `bytes` that one of its calls holds. Fails if that exceeds its share.
    #[inline]
    pub(super) fn hold(&self, bytes: usize) -> Result<Option<Charge>, Status> {
        if bytes <= UNCHARGED_BYTES {
            return Ok(None);
        }
        let account = &self.accounts.connections;
        let guaranteed_bytes = account.pool_size() / GUARANTEED_DIVISOR;
        if account.held_by_owner() + bytes > guaranteed_bytes && !account.has_room(bytes) {
            return Err(EXHAUSTED);
        }
        let mut charge = account.charge();
        charge.set(bytes);
        Ok(Some(charge))
    }

    /// Charges a request without checking the share.
    pub(super) fn charge_request(&self, bytes: usize) -> Charge {
        let mut charge = self.accounts.requests.charge();
        charge.set(bytes);
        charge
    }

    /// Whether a request may take `bytes` without waiting. It does not overtake the earlier requests
    /// of its connection.
    fn admits_request(&self, bytes: usize) -> bool {
        bytes <= UNCHARGED_BYTES
            || self.waiting_requests.get() == 0 && self.accounts.requests.may_proceed(bytes)
    }
}

impl Requests {
    /// A request may be evicted if it grows by less than 64 KiB in `pause_max`.
    pub(super) fn new(shares: Rc<Shares>, pause_max: Duration) -> Requests {
        Requests {
            shares,
            pause_max,
            partial: RefCell::default(),
            waiting: RefCell::default(),
            server: Cell::new(None),
            is_watched: Cell::new(false),
        }
    }

    pub(super) fn wake_server(&self) {
        if let Some(waker) = self.server.take() {
            waker.wake();
        }
    }

    /// Evicts stalled requests if any core has one that waits, and admits those that now fit. `waker`
    /// is woken when memory is released. Returns whether this must also be repeated periodically.
    pub(super) fn serve(&self, waker: &Waker) -> bool {
        let has_evicted =
            self.shares.member.waiting_cores.load(Relaxed) > 0 && self.evict_stalled();
        let mut numbers: Vec<u64> = self.waiting.borrow().keys().copied().collect();
        if !numbers.is_empty() {
            self.shares.pools.requests.wake_on_release(waker);
        }
        // Those that have queued with the evicted ones will probably stall too. A later request must
        // not wait for each of them to do so.
        if has_evicted {
            numbers.reverse();
        }
        let mut blocked = HashSet::new();
        for number in numbers {
            let waiting = self.waiting.borrow();
            let Waiter { share, bytes, .. } = &waiting[&number];
            if blocked.contains(&share.number) || !share.accounts.requests.may_proceed(*bytes) {
                blocked.insert(share.number);
                continue;
            }
            drop(waiting);
            let Waiter { share, bytes, served } = self.dequeue(number).expect("it was just seen");
            served.send(share.charge_request(bytes)).expect("dropped requests leave the queue");
        }
        self.is_watched.set(!self.partial.borrow().is_empty());
        self.is_watched.get()
    }

    fn watch_for_stalls(&self) {
        if !self.is_watched.get() {
            self.wake_server();
        }
    }

    pub(super) fn pause_max(&self) -> Duration {
        self.pause_max
    }

    /// Returns whether there were any.
    fn evict_stalled(&self) -> bool {
        let mut partial = self.partial.borrow_mut();
        let count = partial.len();
        while let Some(oldest) = partial.first_entry()
            && oldest.get().progressed_at.elapsed() >= self.pause_max
        {
            if let Some(waker) = oldest.remove().waker {
                waker.wake();
            }
        }
        partial.len() < count
    }

    /// Waits until `share` has room for `bytes`. It is charged for `held_bytes` meanwhile.
    async fn wait(
        &self,
        share: &Rc<Share>,
        bytes: usize,
        held_bytes: usize,
    ) -> Result<Charge, Status> {
        let _held = share.hold(held_bytes)?;
        let guard = WaitGuard { all: self, number: self.shares.number() };
        let (served, charge) = oneshot::channel();
        let waiter = Waiter { share: Rc::clone(share), bytes, served };
        self.enqueue(guard.number, waiter);
        Ok(charge.await.expect("a request waits until it is served or dropped"))
    }

    fn enqueue(&self, number: u64, waiter: Waiter) {
        let mut waiting = self.waiting.borrow_mut();
        if waiting.is_empty() {
            self.shares.member.waiting_cores.fetch_add(1, Relaxed);
        }
        waiter.share.waiting_requests.update(|count| count + 1);
        waiting.insert(number, waiter);
        self.wake_server();
    }

    fn dequeue(&self, number: u64) -> Option<Waiter> {
        let mut waiting = self.waiting.borrow_mut();
        let waiter = waiting.remove(&number)?;
        waiter.share.waiting_requests.update(|count| count - 1);
        if waiting.is_empty() {
            self.shares.member.waiting_cores.fetch_sub(1, Relaxed);
        }
        Some(waiter)
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if self.all.dequeue(self.number).is_some() {
            // The next request of its connection may be smaller.
            self.all.wake_server();
        }
    }
}

/// The charge for a request that is being received, released on drop. The default is unlimited.
#[derive(Default)]
pub struct PartialRequest {
    charged_to: Option<(Rc<Requests>, Rc<Share>)>,
    /// The key in `Requests::partial`; `None` while nothing is charged.
    number: Option<u64>,
}

impl PartialRequest {
    pub(super) fn new(all: &Rc<Requests>, share: &Rc<Share>) -> PartialRequest {
        PartialRequest { charged_to: Some((Rc::clone(all), Rc::clone(share))), number: None }
    }

    /// Changes the charge to `bytes`, and waits if that exceeds the share. `held_bytes` is what the
    /// request takes meanwhile. Fails if the connection has no room for that.
    pub async fn reserve(&mut self, bytes: usize, held_bytes: usize) -> Result<(), Status> {
        if self.try_reserve(bytes) {
            return Ok(());
        }
        let (all, share) = self.charged_to.clone().expect("an unlimited request never waits");
        let charge = Box::pin(all.wait(&share, bytes, held_bytes)).await?;
        self.set_charge(&all, charge);
        Ok(())
    }

    /// Like [`PartialRequest::reserve`], but releases the charge and returns false instead of waiting.
    pub fn try_reserve(&mut self, bytes: usize) -> bool {
        // A request gets the same share whether it arrives whole or in parts.
        self.release();
        let Some((all, share)) = self.charged_to.clone() else { return true };
        if !share.admits_request(bytes) {
            return false;
        }
        if bytes > UNCHARGED_BYTES {
            self.set_charge(&all, share.charge_request(bytes));
        }
        true
    }

    fn set_charge(&mut self, all: &Requests, charge: Charge) {
        let number = all.shares.number();
        let entry = Entry { charge, progressed_at: Instant::now(), received_bytes: 0, waker: None };
        all.partial.borrow_mut().insert(number, entry);
        self.number = Some(number);
    }

    /// Records that `len` more bytes have arrived. Fails if the request was evicted.
    pub fn received(&mut self, len: usize) -> Result<(), Status> {
        let (Some((all, _)), Some(number)) = (self.charged_to.clone(), self.number) else {
            return Ok(());
        };
        let mut partial = all.partial.borrow_mut();
        let entry = partial.get_mut(&number).ok_or(EXHAUSTED)?;
        entry.received_bytes += len;
        if entry.received_bytes >= PROGRESS_BYTES {
            let Entry { charge, .. } = partial.remove(&number).expect("it was just seen");
            drop(partial);
            self.set_charge(&all, charge);
        }
        Ok(())
    }

    /// Charges the connection for a buffer that stays while its call does something else.
    pub fn hold(&self, bytes: usize) -> Result<Option<Charge>, Status> {
        let Some((_, share)) = &self.charged_to else { return Ok(None) };
        share.hold(bytes)
    }

    /// Waits for `more`, the next part of the request. Fails if it is evicted in the meantime.
    pub async fn wait<T>(&self, more: impl Future<Output = T>) -> Result<T, Status> {
        let mut more = pin!(more);
        poll_fn(|cx| {
            if let Poll::Ready(more) = more.as_mut().poll(cx) {
                return Poll::Ready(Ok(more));
            }
            let (Some((all, _)), Some(number)) = (&self.charged_to, self.number) else {
                return Poll::Pending;
            };
            match all.partial.borrow_mut().get_mut(&number) {
                Some(entry) => entry.waker = Some(cx.waker().clone()),
                None => return Poll::Ready(Err(EXHAUSTED)),
            }
            all.watch_for_stalls();
            Poll::Pending
        })
        .await
    }

    /// Releases the charge of a complete message, which admission then charges to its call.
    pub fn release(&mut self) {
        if let Some(number) = self.number.take()
            && let Some((all, _)) = &self.charged_to
        {
            all.partial.borrow_mut().remove(&number);
        }
    }
}

impl Drop for PartialRequest {
    fn drop(&mut self) {
        self.release();
    }
}
