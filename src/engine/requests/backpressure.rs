//! Write back-pressure. While a checkpoint is built, memory has everything that was written since,
//! and the log grows. So writes get slower the closer both come to their limits, and never stop: the
//! coordinator says how many bytes the clients of each core may write in a second, and the core
//! delays the rest. Reads and deletions are never delayed.
//!
//! A follower cannot delay clients. If its memory or log is used up, it takes few entries until its checkpoint is ready.
//! The leader sends the others again, and a quorum of other members goes on without it.

use std::collections::VecDeque;

use crate::control::cost_bytes;
use crate::engine::checkpoint::write_limit::WRITE_BYTES_MIN;
use crate::engine::{Core, PeerMessage};
use crate::request::{Request, RequestId};

/// How many of the waiting requests one turn starts.
pub const STARTED_MAX: usize = 64;

/// After a pause, clients may write at once what the limit allows in this time. Longer than the time
/// between two ticks, since a core without other work continues with the next tick.
const BURST_MS: u64 = 200;

/// A follower always takes entries up to this size, because a new leader needs them to begin its epoch.
const TAKEN_BYTES: usize = 1024;

/// Writes up to this size have a share of their own, so that they do not wait until long ones are paid for.
const SHORT_BYTES: usize = 4096;

/// The limit for this core, and the requests that wait. Their number is limited by what clients may
/// have in progress.
#[derive(Default)]
pub struct Backpressure {
    /// Bytes that may be written in a second; `None` if there is no limit.
    bytes_per_s: Option<u64>,
    /// The shares of short and of long writes.
    shares: [Share; 2],
}

/// If both shares have requests that wait, each has half of the limit.
#[derive(Default)]
struct Share {
    /// Bytes that may be written now. Negative after a large request.
    credit: i64,
    credited_ms: u64,
    waiting: VecDeque<(RequestId, Request)>,
}

impl Backpressure {
    pub fn is_empty(&self) -> bool {
        self.shares.iter().all(|share| share.waiting.is_empty())
    }

    /// Sets the limit. There is none during shutdown.
    pub fn limit(&mut self, core: &mut Core, bytes_per_s: Option<u64>) {
        if self.bytes_per_s.is_none() {
            for share in &mut self.shares {
                (share.credit, share.credited_ms) = (0, core.now_ms());
            }
        }
        self.bytes_per_s = bytes_per_s.filter(|_| !core.is_stopping());
        core.want_turn();
    }

    /// The epoch has ended: forgets the requests that wait. The limit may stay.
    pub fn leave(&mut self) {
        self.shares.iter_mut().for_each(|share| share.waiting.clear());
    }

    /// Whether this core, as part of a follower, does not take the entries of a message.
    pub fn refuses(&mut self, core: &Core, message: &PeerMessage) -> bool {
        let is_used_up = self.bytes_per_s.is_some_and(|left| left <= WRITE_BYTES_MIN);
        if !is_used_up || core.leads() || message.entry_bytes() <= TAKEN_BYTES {
            return false;
        }
        !self.take(message.version_bytes(), core.now_ms())
    }

    /// Whether a request must wait. If not, it counts as written.
    pub fn holds_back(&mut self, request: &Request, now_ms: u64) -> bool {
        let bytes = bytes(request);
        bytes > 0 && (!self.share(bytes).waiting.is_empty() || !self.take(bytes, now_ms))
    }

    pub fn wait(&mut self, id: RequestId, request: Request) {
        self.share(bytes(&request)).waiting.push_back((id, request));
    }

    /// Returns the next request that can start now.
    pub fn next(&mut self, now_ms: u64) -> Option<(RequestId, Request)> {
        (0..self.shares.len()).find_map(|at| {
            let bytes = bytes(&self.shares[at].waiting.front()?.1);
            self.take(bytes, now_ms).then(|| self.shares[at].waiting.pop_front())?
        })
    }

    fn share(&mut self, bytes: usize) -> &mut Share {
        &mut self.shares[usize::from(bytes > SHORT_BYTES)]
    }

    /// Whether so many bytes can be written now. Then they count as written.
    fn take(&mut self, bytes: usize, now_ms: u64) -> bool {
        let Some(bytes_per_s) = self.bytes_per_s else { return true };
        let in_use = self.shares.iter().filter(|share| !share.waiting.is_empty()).count();
        let bytes_per_s = bytes_per_s / in_use.max(1) as u64;
        let share = self.share(bytes);
        let earned = |ms: u64| i64::try_from(bytes_per_s.saturating_mul(ms) / 1000);
        let earned = |ms| earned(ms).unwrap_or(i64::MAX);
        let passed_ms = now_ms - share.credited_ms;
        if earned(passed_ms) > 0 {
            share.credited_ms = now_ms;
            let most = earned(BURST_MS).max(1);
            share.credit = share.credit.saturating_add(earned(passed_ms)).min(most);
        }
        let may_write = share.credit > 0;
        if may_write {
            share.credit -= bytes as i64;
        }
        may_write
    }
}

/// What a request counts. 0 if it is never delayed.
fn bytes(request: &Request) -> usize {
    cost_bytes(request).map_or(0, |bytes| usize::try_from(bytes).unwrap_or(usize::MAX))
}
