//! Bounds the bytes of partially received requests across all connections of a core. Each such
//! request holds a *share* of the budget, which grows as its bytes arrive.
//!
//! At the limit, a request that has made little progress for a while is *evicted* (rejected) to
//! make room for another. Otherwise a client that starts requests and never finishes them could
//! prevent everyone else from sending large ones.
//!
//! One connection's requests together get no more than remains free for all others.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_api::status::{Code, Status};
use http_body::{Body, Frame};

/// A request that receives less than this within `pause_max` may be evicted.
const PROGRESS_BYTES: usize = 64 << 10;

const EXHAUSTED: Status = Status::fixed(Code::ResourceExhausted, "etcdserver: too many requests");

/// A byte budget shared by several requests. Clones refer to the same budget.
#[derive(Clone, Debug)]
pub struct Budget {
    shared: Rc<Shared>,
    /// ID of the connection that this handle charges, or 0 for none.
    connection: u64,
}

#[derive(Debug)]
struct Shared {
    bytes_max: usize,
    pause_max: Duration,
    used: Cell<usize>,
    /// `used`, broken down by connection.
    used_by: RefCell<BTreeMap<u64, usize>>,
    /// Ordered by last progress, oldest first.
    shares: RefCell<BTreeMap<u64, Share>>,
    next: Cell<u64>,
}

#[derive(Debug)]
struct Share {
    connection: u64,
    bytes: usize,
    /// When the share last grew by [`PROGRESS_BYTES`], and its size at that point.
    progress: (Instant, usize),
    /// Wakes the task that waits for the rest of the request.
    waker: Option<Waker>,
}

impl Budget {
    /// Creates a budget. A share may be evicted if it grows by less than 64 KiB in `pause_max`.
    pub fn new(bytes_max: usize, pause_max: Duration) -> Budget {
        let (used, used_by) = (Cell::new(0), RefCell::default());
        let (shares, next) = (RefCell::default(), Cell::new(0));
        let shared = Shared { bytes_max, pause_max, used, used_by, shares, next };
        Budget { shared: Rc::new(shared), connection: 0 }
    }

    /// A handle to the same budget that charges the given connection.
    pub(super) fn of(&self, connection: u64) -> Budget {
        Budget { shared: Rc::clone(&self.shared), connection }
    }

    #[cfg(test)]
    pub fn used(&self) -> usize {
        self.shared.used.get()
    }

    pub(super) fn share(&self) -> RequestShare {
        RequestShare { budget: self.clone(), number: None }
    }

    /// Evicts the share with the oldest progress, if that was at least `pause_max` ago. Returns
    /// whether it did.
    fn evict(&self) -> bool {
        let mut shares = self.shared.shares.borrow_mut();
        let oldest = shares.first_entry();
        let Some(stalled) =
            oldest.filter(|it| it.get().progress.0.elapsed() >= self.shared.pause_max)
        else {
            return false;
        };
        let Share { connection, bytes, waker, .. } = stalled.remove();
        self.shared.change(connection, bytes, 0);
        if let Some(waker) = waker {
            waker.wake();
        }
        true
    }
}

impl Shared {
    /// Resizes one of the connection's requests from `before` to `now` bytes.
    fn change(&self, connection: u64, before: usize, now: usize) {
        self.used.set(self.used.get() + now - before);
        let mut used_by = self.used_by.borrow_mut();
        let used = used_by.entry(connection).or_default();
        *used = *used + now - before;
        if *used == 0 {
            used_by.remove(&connection);
        }
    }

    /// Whether one of the connection's requests, currently `own` bytes, may grow by `more`.
    fn may_add(&self, connection: u64, own: usize, more: usize) -> bool {
        let free = self.bytes_max.saturating_sub(self.used.get());
        let used = self.used_by.borrow().get(&connection).copied().unwrap_or(0);
        more <= free && (connection == 0 || used == own || used + more <= free)
    }
}

/// One request's share of the budget, released on drop.
#[derive(Debug)]
pub(super) struct RequestShare {
    budget: Budget,
    /// Key in `shares`; `None` while the share is empty.
    number: Option<u64>,
}

impl RequestShare {
    /// Grows the share by `bytes`. Fails with [`EXHAUSTED`] if the budget is exhausted or this
    /// share was evicted.
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), Status> {
        if bytes == 0 {
            return Ok(());
        }
        let Budget { shared, connection } = &self.budget;
        let (shares, connection) = (&shared.shares, *connection);
        let own = self.number.take();
        let share = own.map(|number| shares.borrow_mut().remove(&number).ok_or(EXHAUSTED));
        let share = share.transpose()?;
        let before = share.as_ref().map_or(0, |share| share.bytes);
        while !shared.may_add(connection, before, bytes) {
            if !self.budget.evict() {
                shared.change(connection, before, 0);
                return Err(EXHAUSTED);
            }
        }
        let now = before + bytes;
        shared.change(connection, before, now);
        let slow = share.filter(|share| now < share.progress.1 + PROGRESS_BYTES);
        let progress = slow.map_or_else(|| (Instant::now(), now), |share| share.progress);
        // Keep the share's position in the eviction order unless it has grown by `PROGRESS_BYTES`.
        let number = own.filter(|_| progress.1 < now);
        let number = number.unwrap_or_else(|| shared.next.replace(shared.next.get() + 1));
        let share = Share { connection, bytes: now, progress, waker: None };
        shares.borrow_mut().insert(number, share);
        self.number = Some(number);
        Ok(())
    }

    /// Waits for `more`, the next part of the request. Fails with [`EXHAUSTED`] if the share is
    /// evicted in the meantime.
    pub(super) async fn wait<T>(&self, more: impl Future<Output = T>) -> Result<T, Status> {
        let mut more = pin!(more);
        poll_fn(|cx| {
            if let Poll::Ready(more) = more.as_mut().poll(cx) {
                return Poll::Ready(Ok(more));
            }
            let Some(number) = self.number else { return Poll::Pending };
            match self.budget.shared.shares.borrow_mut().get_mut(&number) {
                Some(share) => share.waker = Some(cx.waker().clone()),
                None => return Poll::Ready(Err(EXHAUSTED)),
            }
            Poll::Pending
        })
        .await
    }

    /// Waits for the body's next non-empty chunk, ignoring trailers. Fails like
    /// [`RequestShare::wait`], or with `broken` if reading the body fails.
    pub(super) async fn next_chunk<B: Body<Data = Bytes> + Unpin>(
        &self,
        body: &mut B,
        broken: Status,
    ) -> Result<Option<Bytes>, Status> {
        loop {
            let frame = self.wait(poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx))).await?;
            match frame.map(|frame| frame.map(Frame::into_data)) {
                None => return Ok(None),
                Some(Ok(Ok(chunk))) if !chunk.is_empty() => return Ok(Some(chunk)),
                Some(Ok(_)) => {}
                Some(Err(_)) => return Err(broken),
            }
        }
    }

    pub(super) fn release(&mut self) {
        let Some(number) = self.number.take() else { return };
        let share = self.budget.shared.shares.borrow_mut().remove(&number);
        if let Some(Share { connection, bytes, .. }) = share {
            self.budget.shared.change(connection, bytes, 0);
        }
    }
}

impl Drop for RequestShare {
    fn drop(&mut self) {
        self.release();
    }
}
