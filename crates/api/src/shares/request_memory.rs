//! Bounds the request bytes that all connections of a core hold, from a request's first byte until
//! its call ends. A request that exceeds its connection's [share](crate::shares) is rejected.
//!
//! A partially received request that has made little progress for a while is *evicted* (rejected)
//! to make room for another. Otherwise a client that starts requests and never finishes them could
//! prevent others at its address from sending large ones.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use crate::shares::{Charge, Share};
use crate::status::{Code, Status};

/// A request that receives less than this within `pause_max` may be evicted.
const PROGRESS_BYTES: usize = 64 << 10;

/// A call's memory up to this size is covered by the limit on streams.
pub const UNCHARGED_BYTES: usize = 4 << 10;

const EXHAUSTED: Status = Status::fixed(Code::ResourceExhausted, "etcdserver: too many requests");

/// A core's partially received requests.
pub(crate) struct PartialRequests {
    pause_max: Duration,
    /// Ordered by last progress, oldest first.
    entries: RefCell<BTreeMap<u64, Entry>>,
    next: Cell<u64>,
}

struct Entry {
    charge: Charge,
    received_bytes: usize,
    /// When the request last grew by [`PROGRESS_BYTES`].
    progressed_at: Instant,
    /// `received_bytes` at that time.
    progressed_bytes: usize,
    /// Wakes the task that waits for the rest of the request.
    waker: Option<Waker>,
}

impl PartialRequests {
    /// A request may be evicted if it grows by less than 64 KiB in `pause_max`.
    pub(crate) fn new(pause_max: Duration) -> PartialRequests {
        PartialRequests { pause_max, entries: RefCell::default(), next: Cell::new(0) }
    }

    /// Grows `charge` by `bytes`, evicting stalled requests as necessary. Empties it on failure.
    pub(crate) fn grow(&self, charge: &mut Charge, bytes: usize) -> Result<(), Status> {
        // A request gets the same share whether it arrives whole or in parts.
        let bytes = charge.amount() + bytes;
        charge.resize(0);
        while !charge.resize(bytes) {
            let mut entries = self.entries.borrow_mut();
            let oldest = entries.first_entry().ok_or(EXHAUSTED)?;
            if oldest.get().progressed_at.elapsed() < self.pause_max {
                return Err(EXHAUSTED);
            }
            if let Some(waker) = oldest.remove().waker {
                waker.wake();
            }
        }
        Ok(())
    }
}

/// The charge for a request that is being received, released on drop. The default is unlimited.
#[derive(Default)]
pub struct PartialRequest {
    charged_to: Option<(Rc<PartialRequests>, Rc<Share>)>,
    /// Key in `entries`; `None` while nothing is charged.
    number: Option<u64>,
}

impl PartialRequest {
    pub(crate) fn new(all: &Rc<PartialRequests>, share: &Rc<Share>) -> PartialRequest {
        PartialRequest { charged_to: Some((Rc::clone(all), Rc::clone(share))), number: None }
    }

    /// Charges `bytes` more. Fails if that exceeds the share, or this request was evicted.
    pub fn add(&mut self, bytes: usize) -> Result<(), Status> {
        self.add_buffered(bytes, bytes)
    }

    /// Like [`PartialRequest::add`], for `len` received bytes that made a buffer grow by `bytes`.
    pub fn add_buffered(&mut self, len: usize, bytes: usize) -> Result<(), Status> {
        let Some((all, share)) = &self.charged_to else { return Ok(()) };
        if len == 0 {
            return Ok(());
        }
        let own = self.number.take();
        let mut entry = match own {
            Some(number) => all.entries.borrow_mut().remove(&number).ok_or(EXHAUSTED)?,
            None => Entry {
                charge: share.accounts.requests.charge(),
                received_bytes: 0,
                progressed_at: Instant::now(),
                progressed_bytes: 0,
                waker: None,
            },
        };
        if bytes > 0 {
            all.grow(&mut entry.charge, bytes)?;
        }
        entry.received_bytes += len;
        // Keep the position in the eviction order unless the request has made progress.
        let has_progressed = entry.received_bytes >= entry.progressed_bytes + PROGRESS_BYTES;
        let number = match own {
            Some(number) if !has_progressed => number,
            _ => {
                entry.progressed_at = Instant::now();
                entry.progressed_bytes = entry.received_bytes;
                all.next.replace(all.next.get() + 1)
            }
        };
        all.entries.borrow_mut().insert(number, entry);
        self.number = Some(number);
        Ok(())
    }

    /// Charges a buffer that stays while its call does something else, and so cannot be evicted.
    pub fn hold(&self, bytes: usize) -> Result<Option<Charge>, Status> {
        let Some((all, share)) = &self.charged_to else { return Ok(None) };
        if bytes <= UNCHARGED_BYTES {
            return Ok(None);
        }
        let mut charge = share.accounts.requests.charge();
        all.grow(&mut charge, bytes).map(|()| Some(charge))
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
            match all.entries.borrow_mut().get_mut(&number) {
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
            && let Some((all, _)) = &self.charged_to
        {
            all.entries.borrow_mut().remove(&number);
        }
    }
}

impl Drop for PartialRequest {
    fn drop(&mut self) {
        self.release();
    }
}
