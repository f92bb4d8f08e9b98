//! Applies the member's [`WriteBudget`] to one core. Reads and deletions are not counted.
//!
//! A leader delays the writes that exceed the budget. A follower cannot do that, because its writes
//! come from the leader's log. It drops the entries instead. The leader resends them, and meanwhile
//! a quorum of the other members proceeds without this follower.

use std::collections::VecDeque;

use cored_store::probe::probe;
use cored_store::txn::TxnError;

use crate::engine::core::replies::{Intake, LARGE_CLASS, size_class};
use crate::engine::{core::Core, peer_message::PeerMessage, turn::WaitCause};
use crate::memory::ORDINARY_WRITE_BYTES;
use crate::order::WriteBudget;
use crate::request::{Error, Request, RequestId};

/// Maximum number of throttled requests started per turn.
pub const STARTED_MAX: usize = 64;

/// The budget does not apply to a message with at most this many bytes of entries, because a new
/// leader must commit a few small entries to start its epoch.
const SMALL_ENTRIES_BYTES: usize = 1024;

/// This core's throttled writes. The queues are bounded by the limit on in-flight client requests.
///
/// Invariant: `due_ms` is `u64::MAX` only if no write waits.
pub struct Backpressure {
    /// By size class, in the order of their tickets.
    waiting: [VecDeque<ThrottledWrite>; 2],
    /// When the core needs a turn, in order to start the next writes.
    due_ms: u64,
}

struct ThrottledWrite {
    ticket: u64,
    id: RequestId,
    request: Request,
}

impl Default for Backpressure {
    fn default() -> Backpressure {
        Backpressure { waiting: Default::default(), due_ms: u64::MAX }
    }
}

impl Backpressure {
    pub fn is_empty(&self) -> bool {
        self.due_ms == u64::MAX
    }

    pub fn due_ms(&self) -> u64 {
        self.due_ms
    }

    /// Drops the throttled writes when the epoch ends, which all cores do together.
    pub fn leave(&mut self, core: &Core) {
        *self = Backpressure::default();
        core.order.write_budget().reset();
    }

    /// Charges a request to the budget. Returns it if it may start now, and otherwise queues it.
    pub fn admit(&mut self, core: &Core, id: RequestId, request: Request) -> Option<Request> {
        let bytes = request.version_bytes();
        // A write that will be rejected anyway, for example because of an alarm, is not throttled.
        if bytes == 0 || core.control.rejection(&request).is_some() {
            return Some(request);
        }
        let budget = core.order.write_budget();
        // The values that `ignore_value` keeps are reserved as large writes once their size is
        // known. Further such puts must wait for those reservations.
        let class = if request.kept_values() > 0 { LARGE_CLASS } else { size_class(bytes) };
        budget.grant(core.now_ms());
        let ticket = budget.reserve(class, bytes);
        if self.waiting[class].is_empty() && budget.is_granted(class, ticket) {
            return Some(request);
        }
        self.waiting[class].push_back(ThrottledWrite { ticket, id, request });
        self.due_ms = WriteBudget::next_grant_ms(core.now_ms());
        None
    }

    /// The small writes that start next.
    pub fn upcoming(&self) -> impl Iterator<Item = &Request> {
        self.waiting[0].iter().map(|write| &write.request)
    }

    /// Removes the next write whose bytes have been granted, small writes first. During shutdown or
    /// a leadership transfer, that is any write. A transfer waits only briefly for the requests in
    /// flight, and the outcome of those that remain is unknown to their clients.
    pub fn next(&mut self, core: &Core) -> Option<(RequestId, Request)> {
        let budget = core.order.write_budget();
        budget.grant(core.now_ms());
        let is_draining = core.is_stopping() || core.replies.intake != Intake::Open;
        let mut next = None;
        for (class, waiting) in self.waiting.iter_mut().enumerate() {
            next =
                waiting.pop_front_if(|write| is_draining || budget.is_granted(class, write.ticket));
            if next.is_some() {
                break;
            }
        }
        let is_empty = self.waiting.iter().all(VecDeque::is_empty);
        self.due_ms = if is_empty { u64::MAX } else { WriteBudget::next_grant_ms(core.now_ms()) };
        next.map(|write| (write.id, write.request))
    }
}

/// Fails if `request` is a write that does not fit in the memory of a member that must take it.
#[inline]
pub fn check_size(core: &Core, request: &Request) -> Result<(), Error> {
    if !matches!(request, Request::Put(_) | Request::Txn(_)) {
        return Ok(());
    }
    let bytes = request.version_bytes() as u64;
    if bytes > ORDINARY_WRITE_BYTES && bytes > core.order.usage().memory.write_bytes_max() {
        return Err(too_large(core));
    }
    Ok(())
}

/// The error for a write that does not fit in the smallest budget. If that budget is only assumed, a
/// retry can succeed as soon as the voters have reported theirs.
pub fn too_large(core: &Core) -> Error {
    if core.order.usage().memory.is_budget_assumed() {
        return Error::TooManyRequests;
    }
    TxnError::RecordTooLarge.into()
}

/// Whether this member must drop the entries in `message`, because it is a follower and they exceed
/// the budget. Otherwise they are charged to it.
pub fn drops_entries(core: &Core, message: &PeerMessage) -> bool {
    let budget = core.order.write_budget();
    let bytes_per_s = budget.bytes_per_s();
    if bytes_per_s.is_none() && core.is_restored() {
        return false;
    }
    let entry_bytes = message.entry_bytes();
    if core.is_leading() || entry_bytes == 0 {
        return false;
    }
    // If earlier entries are missing from this member's log, pass these on uncharged. Raft will
    // reject them, and that rejection makes the leader resend the missing entries.
    if let PeerMessage::Raft(lane, append) = message
        && append.index > core.lanes[core.lane_index(*lane)].group.last_index()
    {
        return false;
    }
    // A member without any memory left takes no versions, however small: it must be able to start
    // with whatever it has accepted.
    let bytes = message.version_bytes();
    if entry_bytes <= SMALL_ENTRIES_BYTES && (bytes_per_s != Some(0) || bytes == entry_bytes) {
        return false;
    }
    // The budget knows only the versions that are applied. Until the member has replayed its logs, it
    // cannot tell whether they leave room for more, and each restart would add to them.
    if !core.is_restored() {
        return true;
    }
    probe("a follower throttles entries");
    budget.grant(core.now_ms());
    !budget.try_reserve(size_class(bytes), bytes)
}

/// Why writes are throttled, given that they are.
pub fn cause(core: &Core) -> WaitCause {
    let memory = &core.order.usage().memory;
    if memory.is_short() || memory.is_full() { WaitCause::Memory } else { WaitCause::Backpressure }
}
