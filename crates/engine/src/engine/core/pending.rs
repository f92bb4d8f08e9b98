//! The per-core side of leadership confirmation (R4). It gives requests sequence numbers in
//! arrival order, and holds each reply until a quorum has confirmed that this member led when the
//! request arrived.
//!
//! A request that took a position needs no confirmation. Its reply waits for the watermark (R1), so
//! a quorum has accepted its record from this leader, after the request arrived.

use std::collections::{BTreeMap, HashMap};

use cored_store::txn;
use foldhash::fast::FixedState;

use crate::request::{Error, Reply, ReplyBody, Request, RequestId, Responder};

/// The requests that a core has accepted as leader, and that are waiting for a reply or a
/// confirmation. A single member registers no requests here.
///
/// Invariant: a request is in `open` until its reply is known. It then moves to `held` if it still
/// needs a confirmation, and is otherwise forgotten.
#[derive(Default)]
pub struct PendingConfirmations {
    /// The sequence number of the latest request. The first request has number 1.
    arrived: u64,
    /// The sequence number up to which this core has requested a confirmation.
    requested: u64,
    /// The sequence number up to which this core has received a confirmation.
    confirmed: u64,
    /// Whether some request needs a confirmation that has not been requested yet.
    needs_confirmation: bool,
    /// The sequence numbers of requests without a reply; 0 if no confirmation is needed.
    open: HashMap<RequestId, u64, FixedState>,
    /// Replies waiting for confirmation, by sequence number.
    held: BTreeMap<u64, (RequestId, Result<Reply, Error>)>,
}

impl PendingConfirmations {
    /// Registers a request that has just arrived. It gets a sequence number unless this member
    /// serves it from local data without a confirmation. A `Responder::ThisSlowly` request is not
    /// tracked at all: it can take minutes, and a leadership transfer waits for all tracked
    /// requests.
    pub fn add(&mut self, id: RequestId, request: &Request) {
        match request.responder() {
            Responder::ThisSlowly => return,
            Responder::This => {
                self.open.insert(id, 0);
                return;
            }
            Responder::ThisConfirmed | Responder::Leader => self.needs_confirmation = true,
            // If the write takes no position, `hold` requests the confirmation.
            Responder::LeaderWriting => {}
        }
        self.arrived += 1;
        self.open.insert(id, self.arrived);
    }

    pub fn arrived(&self) -> u64 {
        self.arrived
    }

    pub fn requested_upto(&self) -> u64 {
        self.requested
    }

    pub fn confirmed_upto(&self) -> u64 {
        self.confirmed
    }

    pub fn is_open(&self, id: RequestId) -> bool {
        self.open.contains_key(&id)
    }

    /// Whether all requests have been replied to, except the untracked `Responder::ThisSlowly`
    /// ones.
    pub fn is_idle(&self) -> bool {
        self.open.is_empty() && self.held.is_empty()
    }

    /// Removes a request from `open`, now that it has a reply. If the reply must be
    /// [held](Self::hold) for a confirmation, returns the request's sequence number.
    pub fn close(&mut self, id: RequestId, reply: &Result<Reply, Error>) -> Option<u64> {
        let arrived = self.open.remove(&id)?;
        let wrote = reply.as_ref().is_ok_and(|reply| took_position(&reply.body));
        if wrote || arrived <= self.confirmed { None } else { Some(arrived) }
    }

    /// Holds a reply until its sequence number is confirmed.
    pub fn hold(&mut self, arrived: u64, id: RequestId, reply: Result<Reply, Error>) {
        debug_assert!(arrived > self.confirmed, "a confirmed reply is held");
        self.needs_confirmation |= arrived > self.requested;
        self.held.insert(arrived, (id, reply));
    }

    /// Returns the sequence number up to which a confirmation must be requested now, or `None` if
    /// none is needed or this member is not the leader.
    pub fn request(&mut self, leads: bool) -> Option<u64> {
        let is_needed = std::mem::take(&mut self.needs_confirmation);
        if !is_needed || !leads {
            return None;
        }
        self.requested = self.arrived;
        Some(self.requested)
    }

    pub fn confirmed(&mut self, upto: u64) {
        // Take the maximum, because a confirmation of fewer requests can still arrive after
        // `Replies::confirm_all` has confirmed all of them.
        self.confirmed = self.confirmed.max(upto);
    }

    /// Removes the next held reply with a sequence number up to `upto`.
    pub fn next_confirmed(&mut self, upto: u64) -> Option<(RequestId, Result<Reply, Error>)> {
        let entry = self.held.first_entry()?;
        if *entry.key() > upto {
            return None;
        }
        Some(entry.remove())
    }
}

/// Whether the reply shows that its request took a position. Returning false is always safe: it
/// only costs an unnecessary confirmation.
fn took_position(body: &ReplyBody) -> bool {
    match body {
        // `Ttl` is the reply to a lease grant.
        ReplyBody::Put(_) | ReplyBody::Ttl(_) => true,
        ReplyBody::DeleteRange(delete) => delete.deleted > 0,
        ReplyBody::Txn(txn) => txn::has_written(txn),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::RangeRequest;
    use cored_store::types::Revision;

    use super::*;

    #[test]
    fn a_serializable_read_needs_no_confirmation() {
        let mut confirming = PendingConfirmations::default();
        for (number, serializable) in [(1, true), (2, false)] {
            let id = RequestId::of_member(number);
            let range = RangeRequest { serializable, ..RangeRequest::default() };
            confirming.add(id, &Request::Range(range));
            assert_eq!(confirming.request(true).is_none(), serializable);
            let reply = Ok(Reply { revision: Revision::FIRST, body: ReplyBody::Done });
            assert_eq!(confirming.close(id, &reply).is_none(), serializable);
        }
    }

    #[test]
    fn a_leadership_transfer_does_not_wait_for_a_checkpoint() {
        let mut confirming = PendingConfirmations::default();
        let id = RequestId::of_member(1);
        confirming.add(id, &Request::Checkpoint);
        assert!(confirming.is_idle());
        let reply = Ok(Reply { revision: Revision::FIRST, body: ReplyBody::Done });
        assert!(confirming.close(id, &reply).is_none());
        let range = RangeRequest { serializable: true, ..RangeRequest::default() };
        confirming.add(id, &Request::Range(range));
        assert!(!confirming.is_idle(), "a transfer would fail this read");
    }
}
