//! Combines the keepalives that a core's streams queue between two turns into one request. The
//! coordinator, and on a follower the link to the leader, then handle one message per turn.

use std::cell::{OnceCell, RefCell};
use std::future::poll_fn;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};

use cored_engine::request::{Error, Reply, Request, RequestId};
use cored_store::auth::Permit;
use cored_store::types::{LeaseId, Revision};

use super::{RequestQueue, Reservation, Slot, State};

/// Maximum leases renewed per engine request. A full batch takes about half a millisecond.
pub(crate) const KEEP_ALIVE_BATCH_MAX: usize = 500;

/// One request, shared by the calls that wait for its reply.
#[derive(Debug)]
pub(super) struct Batch {
    id: RequestId,
    reply: OnceCell<Result<Reply<Vec<i64>>, Error>>,
    /// One for each call.
    wakers: RefCell<Vec<Waker>>,
}

/// The batch that is still in the inbox, and its index among the requests there.
pub(super) type OpenBatch = (Weak<Batch>, usize);

impl Batch {
    pub(super) fn complete(&self, reply: Result<Reply, Error>) {
        self.reply.set(reply.map(Reply::typed)).expect("the first reply removes the slot");
        self.wakers.take().into_iter().for_each(Waker::wake);
    }
}

/// One call's part in a batch. The request is abandoned once all calls are dropped.
struct BatchCall<'a> {
    queue: &'a RequestQueue,
    batch: Rc<Batch>,
}

impl Drop for BatchCall<'_> {
    fn drop(&mut self) {
        let BatchCall { queue, batch } = self;
        if Rc::strong_count(batch) > 1 {
            queue.joined.update(|joined| joined - 1);
        } else {
            queue.abandon(batch.id);
        }
    }
}

impl RequestQueue {
    /// Renews up to `KEEP_ALIVE_BATCH_MAX` leases, and passes each to `renewed` with its TTL in
    /// seconds. Otherwise like [`RequestQueue::call`]: each call counts as a request in flight.
    pub(crate) async fn keep_alive(
        &self,
        permit: Permit,
        leases: &[LeaseId],
        mut renewed: impl FnMut(Revision, LeaseId, i64),
    ) -> Result<(), Error> {
        self.check_open()?;
        let (batch, first) = self.join_batch(permit, leases);
        let call = BatchCall { queue: self, batch };
        let mut place = None;
        let reply = poll_fn(|cx| {
            if let Some(reply) = call.batch.reply.get() {
                return Poll::Ready(reply);
            }
            let mut wakers = call.batch.wakers.borrow_mut();
            let place = *place.get_or_insert(wakers.len());
            match wakers.get_mut(place) {
                Some(waker) => waker.clone_from(cx.waker()),
                None => wakers.push(cx.waker().clone()),
            }
            Poll::Pending
        });
        let Reply { revision, body: ttls_s } = reply.await.as_ref().map_err(|error| *error)?;
        for (lease, ttl_s) in leases.iter().zip(&ttls_s[first..]) {
            renewed(*revision, *lease, *ttl_s);
        }
        Ok(())
    }

    /// Adds `leases` to the open batch, or else to a new one. Also returns the first one's index.
    fn join_batch(&self, permit: Permit, leases: &[LeaseId]) -> (Rc<Batch>, usize) {
        let mut open = self.open_batch.borrow_mut();
        if let Some(batch) = open.0.upgrade()
            && batch.id.permit == permit
            && batch.reply.get().is_none()
            && let (_, Request::LeaseKeepAlive { ids }) =
                &mut self.inbox.borrow_mut().requests[open.1]
            && ids.len() + leases.len() <= KEEP_ALIVE_BATCH_MAX
        {
            ids.extend_from_slice(leases);
            self.joined.update(|joined| joined + 1);
            return (batch, ids.len() - leases.len());
        }
        let id = RequestId::new(self.number(), permit);
        let batch = Rc::new(Batch { id, reply: OnceCell::new(), wakers: RefCell::default() });
        *open = (Rc::downgrade(&batch), self.inbox.borrow().requests.len());
        let state = State::Batched(Rc::downgrade(&batch));
        self.slots
            .borrow_mut()
            .insert(id.number, Slot { state, held: Reservation::default(), _ticket: None });
        let request = Request::LeaseKeepAlive { ids: leases.to_vec() };
        self.push(|inbox| inbox.requests.push((id, request)));
        (batch, 0)
    }
}
