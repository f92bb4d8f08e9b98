//! Write backpressure. During a checkpoint build, memory use and the log keep growing. The closer
//! either gets to its limit, the more writes are throttled. They stop only if the new versions
//! overflow their budget. The coordinator sets the *write limit*, a per-core rate in bytes per second,
//! and each core delays the writes that exceed it. Reads and deletions are not counted.
//!
//! A follower cannot throttle clients, so it drops Raft entries once the write limit has fallen to
//! its minimum. The leader resends them, and meanwhile a quorum of the other members proceeds without
//! this follower.

use std::collections::VecDeque;

use cored_store::probe::probe;

use crate::engine::core::replies::size_class;
use crate::engine::{core::Core, peer_message::PeerMessage, turn::WaitCause};
use crate::request::{Request, RequestId};

/// Minimum per-core write rate in bytes per second: about a thousand small values. A minute at this
/// rate adds little memory.
pub const WRITE_BYTES_MIN: u64 = 256 << 10;

/// Maximum number of throttled requests started per turn.
pub const STARTED_MAX: usize = 64;

/// Unused write credit accumulates for at most this long. This exceeds the tick interval, because
/// an otherwise idle core starts throttled writes only on a tick, and would lose credit in between.
const BURST_MS: u64 = 200;

/// The write limit does not apply to a message with at most this many bytes of entries, because a new
/// leader must commit a few small entries to start its epoch.
const ALWAYS_ACCEPTED_BYTES: usize = 1024;

/// This core's write limit and throttled requests. The queues are bounded by the limit on in-flight
/// client requests.
#[derive(Default)]
pub struct Backpressure {
    /// `None` if there is no limit.
    bytes_per_s: Option<u64>,
    /// One bucket for small writes (index 0) and one for large writes (index 1). If both have
    /// requests waiting, each gets half the rate.
    shares: [TokenBucket; 2],
}

#[derive(Default)]
struct TokenBucket {
    /// Bytes that may be written now. Negative after a large request.
    credit: i64,
    credited_ms: u64,
    waiting: VecDeque<(RequestId, Request)>,
}

impl Backpressure {
    pub fn is_empty(&self) -> bool {
        self.shares.iter().all(|share| share.waiting.is_empty())
    }

    pub fn is_at_minimum(&self) -> bool {
        self.bytes_per_s.is_some_and(|limit| limit <= WRITE_BYTES_MIN)
    }

    /// Sets the limit, which is ignored during shutdown.
    pub fn limit(&mut self, core: &mut Core, bytes_per_s: Option<u64>) {
        if self.bytes_per_s.is_none() {
            for share in &mut self.shares {
                share.credit = 0;
                share.credited_ms = core.now_ms();
            }
        }
        self.bytes_per_s = if core.is_stopping() { None } else { bytes_per_s };
        core.want_turn();
    }

    /// Drops the throttled requests when the epoch ends. The limit stays.
    pub fn leave(&mut self) {
        for share in &mut self.shares {
            share.waiting.clear();
        }
    }

    /// Whether this member must drop the entries in `message`, because it is a follower and has no
    /// memory for them. Entries that fit the write limit are charged to it.
    pub fn rejects(&mut self, core: &Core, message: &PeerMessage) -> bool {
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
        // It must be able to start with whatever it has accepted.
        if core.order.usage().memory.is_exhausted() {
            let has_versions = message.version_bytes() > entry_bytes;
            return has_versions || entry_bytes > ALWAYS_ACCEPTED_BYTES;
        }
        if !self.is_at_minimum() || entry_bytes <= ALWAYS_ACCEPTED_BYTES {
            return false;
        }
        probe("a follower throttles entries");
        !self.take(message.version_bytes(), core.now_ms())
    }

    /// Whether a request must wait. If not, its bytes are charged.
    pub fn holds_back(&mut self, id: RequestId, request: &Request, now_ms: u64) -> bool {
        if self.bytes_per_s.is_none() && self.is_empty() {
            return false;
        }
        let bytes = request.written_bytes(id.allowance);
        if bytes == 0 {
            return false;
        }
        // A write must not overtake the throttled writes of its size class.
        if !self.share(bytes).waiting.is_empty() {
            return true;
        }
        !self.take(bytes, now_ms)
    }

    /// Queues a request for which `holds_back` has returned true.
    pub fn wait(&mut self, id: RequestId, request: Request) {
        self.share(request.written_bytes(id.allowance)).waiting.push_back((id, request));
    }

    /// Removes and charges the next throttled request that the rate allows, small writes first.
    pub fn next(&mut self, now_ms: u64) -> Option<(RequestId, Request)> {
        for class in 0..self.shares.len() {
            let Some((id, request)) = self.shares[class].waiting.front() else { continue };
            let bytes = request.written_bytes(id.allowance);
            if self.take(bytes, now_ms) {
                return self.shares[class].waiting.pop_front();
            }
        }
        None
    }

    fn share(&mut self, bytes: usize) -> &mut TokenBucket {
        &mut self.shares[size_class(bytes)]
    }

    /// If the write limit allows writing `bytes` now, charges them and returns true.
    fn take(&mut self, bytes: usize, now_ms: u64) -> bool {
        let Some(bytes_per_s) = self.bytes_per_s else { return true };
        let in_use = self.shares.iter().filter(|share| !share.waiting.is_empty()).count();
        let bytes_per_s = bytes_per_s / in_use.max(1) as u64;
        self.share(bytes).take(bytes, bytes_per_s, now_ms)
    }
}

/// Why writes are throttled, given that they are.
pub fn cause(core: &Core) -> WaitCause {
    if core.order.usage().memory.is_short() { WaitCause::Memory } else { WaitCause::Backpressure }
}

impl TokenBucket {
    /// Adds the credit earned since the last refill. If the credit is then positive, charges
    /// `bytes` and returns true, even if the credit becomes negative.
    fn take(&mut self, bytes: usize, bytes_per_s: u64, now_ms: u64) -> bool {
        let earned =
            |ms: u64| i64::try_from(bytes_per_s.saturating_mul(ms) / 1000).unwrap_or(i64::MAX);
        let passed_ms = now_ms - self.credited_ms;
        if earned(passed_ms) > 0 {
            self.credited_ms = now_ms;
            let credit_max = earned(BURST_MS).max(1);
            self.credit = self.credit.saturating_add(earned(passed_ms)).min(credit_max);
        }
        let may_write = self.credit > 0;
        if may_write {
            self.credit -= bytes as i64;
        }
        may_write
    }
}
