//! Pending requests and held replies. A reply passes through these stages:
//!
//! ```text
//! stage          what happens
//! gate           the reply waits until the watermark reaches a position (R1)
//! confirmation   the reply waits until a quorum confirms that this member was the leader when the
//!                request arrived (R4). Skipped if the member is alone, or if the request took a
//!                position or needs only local data
//! delivery       the reply goes to the client, or to the member that forwarded the request
//! ```
//!
//! A forwarded request is one that another member has sent to this member. A request that this
//! member has forwarded to the leader is called *sent* here. A reply is *held* for a confirmation,
//! and a request is *held back* during a leadership transfer.

use std::collections::BTreeMap;

use super::pending::PendingConfirmations;
use crate::engine::peer_message::{PeerMessage, RemoteOrigin};
use crate::engine::turn::{Effect, Effects};
use crate::order::MemoryUse;
use crate::request::{Error, Reply, Request, RequestId};

// The top bits of a request ID identify its source. Client requests have none of them set. See also
// `READ_INDEX` and `QUEUE_NOTICE` in `peer_message`.

/// Marks requests forwarded by other members.
const FORWARDED: u64 = 1 << 63;

/// Marks stop notices, with which a member tells its peers that it is shutting down.
pub const STOP_NOTICE: u64 = 1 << 61;

/// Writes up to this size are *small writes*. Small and large writes have separate limits, so that
/// large writes cannot cause small writes to be throttled or rejected.
const SMALL_WRITE_BYTES: usize = 4096;

/// The [`size_class`] of the other writes.
pub const LARGE_CLASS: usize = 1;

/// 0 for a small write, and [`LARGE_CLASS`] for a large one.
pub fn size_class(bytes: usize) -> usize {
    if bytes > SMALL_WRITE_BYTES { LARGE_CLASS } else { 0 }
}

pub fn is_forwarded(id: RequestId) -> bool {
    id.number & FORWARDED != 0
}

/// How a core of the leader treats new requests. A leadership transfer goes through these states in
/// order.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum Intake {
    #[default]
    Open,
    /// New requests are held back while earlier ones are still pending.
    Draining,
    /// New requests are held back, and all earlier ones have been replied to.
    Drained,
}

/// A request that arrived while this member was not the leader, or was transferring leadership; see
/// [`Forwarding`](crate::engine::forwarding::Forwarding).
pub struct FollowerRequest {
    pub request: Request,
    pub since_ms: u64,
    /// When its timeout last started. At first, that is `since_ms`.
    pub restarted_ms: u64,
    pub stage: RequestStage,
}

/// The progress of a [`FollowerRequest`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestStage {
    /// Not started: waiting for a leader that accepts requests, or for this core to serve clients.
    Waits,
    /// Waiting for a response from the given member, which was the leader when the request was
    /// sent.
    Sent(u64),
    /// Waiting for this member's watermark to reach a position from the leader. A linearizable read
    /// waits for a confirmed position, which may not have arrived yet. A sent request waits for the
    /// position in the leader's reply.
    Reads,
    /// Executing on this member. As on the leader, execution has no timeout.
    Runs,
}

struct ForwardedRequest {
    from: u64,
    requester: RemoteOrigin,
    /// The approximate memory for the request and its reply.
    bytes: usize,
}

/// This core's pending requests and held replies.
///
/// Invariant: `forwarded_bytes` has the sums over `forwarded`.
pub struct Replies {
    pub confirming: PendingConfirmations,
    /// Requests forwarded by other members. On a follower, these are only requests for a digest (a
    /// hash of the store).
    forwarded: BTreeMap<RequestId, ForwardedRequest>,
    /// By [`size_class`].
    forwarded_bytes: [usize; 2],
    /// What they have borrowed, as last published.
    borrowed_bytes: u64,
    pub as_follower: BTreeMap<RequestId, FollowerRequest>,
    pub intake: Intake,
    /// The latest client request that this core has accepted as leader. A step-down fails all
    /// pending requests up to this ID.
    latest_request: RequestId,
    /// The number of control records that this core has applied. A reply to a peer carries it in
    /// the field `others`. Together with the reply's revision, it forms the position that the peer
    /// waits for.
    pub control_records: u64,
}

impl Replies {
    pub fn new() -> Replies {
        Replies {
            confirming: PendingConfirmations::default(),
            forwarded: BTreeMap::new(),
            forwarded_bytes: [0; 2],
            borrowed_bytes: 0,
            as_follower: BTreeMap::new(),
            intake: Intake::default(),
            latest_request: RequestId::of_member(0),
            control_records: 0,
        }
    }

    /// Registers a request that this member will execute as leader, so that [`Self::fail`] covers
    /// it. Ignores a forwarded request, which [`Self::expect_forwarded`] has registered.
    pub fn expect(&mut self, id: RequestId) {
        if !is_forwarded(id) {
            self.latest_request = self.latest_request.max(id);
        }
    }

    /// Registers a forwarded request. Returns its local ID, which is `number` with the `FORWARDED`
    /// bit set, or `None` if the pending requests exceed their budget and can borrow no more.
    /// Peers limit their own clients, but they may have far more memory. Renewals end immediately.
    pub fn expect_forwarded(
        &mut self,
        from: u64,
        requester: RemoteOrigin,
        number: u64,
        request: &Request,
        memory: &MemoryUse,
    ) -> Option<RequestId> {
        let id = RequestId { number: FORWARDED | number, ..requester.id };
        let bytes = request.memory_bytes(id.allowance);
        if self.forwarded_bytes[size_class(bytes)] >= memory.forwarded_bytes_max() {
            self.publish_loan(memory);
            let can_borrow = !memory.is_short() && memory.unused_bytes() >= bytes as u64;
            if !can_borrow && !request.is_renewal() {
                return None;
            }
        }
        self.forwarded_bytes[size_class(bytes)] += bytes;
        self.forwarded.insert(id, ForwardedRequest { from, requester, bytes });
        Some(id)
    }

    /// The pending forwarded requests in arrival order: each one's local ID, member and origin.
    pub fn forwarded(&self) -> impl DoubleEndedIterator<Item = (RequestId, u64, RemoteOrigin)> {
        self.forwarded.iter().map(|(id, request)| (*id, request.from, request.requester))
    }

    /// Publishes by how much the forwarded requests exceed their budget.
    #[inline]
    pub fn publish_loan(&mut self, memory: &MemoryUse) {
        if self.borrowed_bytes == 0 && self.forwarded.is_empty() {
            return;
        }
        let excess = self.forwarded_bytes.map(|it| it.saturating_sub(memory.forwarded_bytes_max()));
        let borrowed_bytes = (excess[0] + excess[1]) as u64;
        memory.change_lent_bytes(self.borrowed_bytes, borrowed_bytes);
        self.borrowed_bytes = borrowed_bytes;
    }

    /// Whether a request must wait for the next leader, because it arrived during a leadership
    /// transfer.
    pub fn holds_back(&self, id: RequestId) -> bool {
        self.intake != Intake::Open && !self.confirming.is_open(id)
    }

    /// Starts holding back new requests for a leadership transfer.
    pub fn hold_requests(&mut self) {
        self.intake = Intake::Draining;
    }

    /// Whether the core has just drained: new requests are being held back, all earlier requests
    /// have been replied to, and [`Self::finish_draining`] has not recorded that yet.
    pub fn has_drained(&self) -> bool {
        self.intake == Intake::Draining && self.confirming.is_idle()
    }

    /// Returns true exactly once, when the core [has drained](Self::has_drained).
    pub fn finish_draining(&mut self) -> bool {
        let drained = self.has_drained();
        if drained {
            self.intake = Intake::Drained;
        }
        drained
    }

    /// Replies to one of this core's requests. If the request needs a confirmation, the reply is
    /// held until a quorum confirms that this member was the leader when the request arrived (R4).
    pub fn reply(&mut self, id: RequestId, reply: Result<Reply, Error>, fx: &mut Effects) {
        match self.confirming.close(id, &reply) {
            Some(arrived) => self.confirming.hold(arrived, id, reply),
            None => self.deliver(id, reply, fx),
        }
    }

    /// Sends a reply to the client, or to the member that forwarded the request.
    pub fn deliver(&mut self, id: RequestId, reply: Result<Reply, Error>, fx: &mut Effects) {
        if !self.as_follower.is_empty() {
            self.as_follower.remove(&id);
        }
        if !is_forwarded(id) {
            fx.replies.push((id, reply));
        } else if let Some(ForwardedRequest { from, requester, bytes }) = self.forwarded.remove(&id)
        {
            self.forwarded_bytes[size_class(bytes)] -= bytes;
            fx.peers.push((
                from,
                PeerMessage::Reply { requester, reply, others: self.control_records },
            ));
        }
    }

    /// Replies to a request that arrived while this member was not the leader, unless it already
    /// has a reply.
    pub fn reply_as_follower(
        &mut self,
        id: RequestId,
        reply: Result<Reply, Error>,
        fx: &mut Effects,
    ) {
        if self.as_follower.remove(&id).is_some() {
            self.deliver(id, reply, fx);
        }
    }

    /// Marks a follower request as running locally and returns it, unless it already has a reply.
    pub fn run_as_follower(&mut self, id: RequestId) -> Option<Request> {
        let waiting = self.as_follower.get_mut(&id)?;
        waiting.stage = RequestStage::Runs;
        Some(waiting.request.clone())
    }

    /// Fails the requests sent to members that match `is_lost`. The requests cannot be
    /// retried, since they may have been executed.
    pub fn fail_sent(&mut self, is_lost: impl Fn(u64) -> bool, fx: &mut Effects) {
        let lost = self.as_follower.extract_if(.., |_, request| match request.stage {
            RequestStage::Sent(member) => is_lost(member),
            _ => false,
        });
        for (id, _) in lost {
            fx.replies.push((id, Err(Error::LeaderChanged)));
        }
    }

    /// Delivers the held replies up to sequence number `upto`, which is now confirmed.
    pub fn confirmed(&mut self, upto: u64, fx: &mut Effects) {
        self.confirming.confirmed(upto);
        while let Some((id, reply)) = self.confirming.next_confirmed(upto) {
            self.deliver(id, reply, fx);
        }
    }

    /// Delivers all held replies, because this is now the only member.
    pub fn confirm_all(&mut self, fx: &mut Effects) {
        self.confirmed(self.confirming.arrived(), fx);
    }

    /// Called when the epoch ends. Fails the pending requests that this core accepted as leader;
    /// their writes may or may not be committed. Client requests that were held back for a
    /// leadership transfer keep waiting for the next leader.
    pub fn fail(&mut self, fx: &mut Effects) {
        fx.rare.push(Effect::Fail(self.latest_request, Error::LeaderChanged));
        self.forwarded_bytes = [0; 2];
        for ForwardedRequest { from, requester, .. } in
            std::mem::take(&mut self.forwarded).into_values()
        {
            let reply = Err(Error::LeaderChanged);
            fx.peers.push((
                from,
                PeerMessage::Reply { requester, reply, others: self.control_records },
            ));
        }
        // Also fail the requests that are still waiting for an earlier leader's response.
        self.fail_sent(|_| true, fx);
        self.confirming = PendingConfirmations::default();
        self.intake = Intake::Open;
    }
}
