//! Decides when a follower's requests time out.
//!
//! The leader's own clients have no timeout. Their writes can queue for a long time: for `--disk-iops`,
//! a slow disk, the write limit, a latch or a large revision. A follower's clients must be able to wait
//! just as long, but a request that was lost, or whose leader is stuck, must fail. So there is one rule:
//!
//! **The timeout restarts with every progress, as long as the request is known to be queued.**
//!
//! A member makes progress when its watermark advances, when it receives or applies a part of a large
//! revision, and while one of its logs waits for `--disk-iops`. A leader also does while its budget
//! for writes grants the bytes of a large write. A request is queued in two cases:
//!
//! - It waits for this member's watermark to reach a position from the leader.
//! - The leader has it. The progress of other clients' writes does not prove that, so the leader sends
//!   a *queue notice* once per election timeout. The notice also reports the leader's own progress.
//!
//! ```text
//! time   follower                     leader
//! 0 s    forwards requests 5 and 6    receives request 5; request 6 is lost
//! 2 s    restarts both timeouts       sends a notice: the oldest request is 5
//! …
//! 20 s   restarts both timeouts       sends its last notice, and then responds to request 5
//! 27 s   request 6 times out
//! ```
//!
//! A notice names only the oldest request of a follower's core, so that thousands of queued requests
//! cost one message. A lost request therefore waits for those before it, but never for later ones.
//!
//! A notice is a response whose request ID has the [`QUEUE_NOTICE`] bit set. It is an error if the
//! leader has made no progress.

use std::collections::{BTreeMap, BTreeSet};

use cored_store::types::Position;

use crate::engine::core::Core;
use crate::engine::core::replies::{FollowerRequest, RequestStage, is_forwarded};
use crate::engine::peer_message::{PeerMessage, QUEUE_NOTICE, RemoteOrigin};
use crate::engine::turn::Effects;
use crate::request::{Error, Reply, ReplyBody, RequestId};

/// The timeout for another member's request for a digest (a hash of the store). It is long because
/// hashing a large store is slow.
const DIGEST_TIMEOUT_MS: u64 = 600_000;

/// With a stalled disk, this member cannot apply the revisions that requests are waiting for. They
/// fail after this long, so that their clients try other members.
const STALLED_DISK_TIMEOUT_MS: u64 = 1000;

#[derive(Default)]
pub struct RequestTimeouts {
    /// The watermark at the last tick.
    watermark: Position,
    /// When this member last made progress, as of the last tick.
    progress_ms: u64,
    /// When the last round of notices took place.
    round_ms: u64,
    /// The latest forwarded request at that time. Later ones get no notice in the next round yet, so a
    /// leader that responds promptly sends none.
    round_request: Option<RequestId>,
}

impl RequestTimeouts {
    /// Sends the notices that are due, and fails the requests that have timed out.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        let now_ms = core.now_ms();
        let watermark = core.order.position();
        if std::mem::replace(&mut self.watermark, watermark) < watermark {
            self.progress_ms = now_ms;
        }
        if core.is_leading() && core.order.write_budget().is_draining() {
            self.progress_ms = now_ms;
        }
        let last_part_ms = core.order.large_revision().last_part_ms();
        self.progress_ms = self.progress_ms.max(last_part_ms).max(core.order.paced_ms());
        if core.is_leading() && now_ms >= self.round_ms + core.timeouts.election_ms {
            self.send_notices(core, fx);
        }
        let mut failed = timed_out(core);
        if !failed.is_empty() && now_ms < self.progress_ms + core.timeouts.request_ms {
            let queued: BTreeSet<_> = core.waiting.as_follower().collect();
            failed.retain(|id| !queued.contains(id));
        }
        if core.order.is_stalled(now_ms) {
            let is_late = |id: &RequestId| {
                let waiting = core.replies.as_follower.get(id);
                waiting.is_some_and(|waiting| now_ms >= waiting.since_ms + STALLED_DISK_TIMEOUT_MS)
            };
            failed.extend(core.waiting.as_follower().filter(is_late));
        }
        for id in failed {
            core.replies.reply_as_follower(id, Err(Error::Timeout), fx);
        }
    }

    fn send_notices(&mut self, core: &Core, fx: &mut Effects) {
        let mut oldest = BTreeMap::new();
        for (id, from, requester) in core.replies.forwarded() {
            if Some(id) > self.round_request {
                break;
            }
            let known = oldest.entry((from, requester.session, requester.core));
            let known = known.or_insert(requester.id);
            *known = requester.id.min(*known);
        }
        for ((to, session, their_core), id) in oldest {
            let id = RequestId { number: QUEUE_NOTICE | id.number, ..id };
            let requester = RemoteOrigin { session, core: their_core, id };
            let reply = if self.progress_ms > self.round_ms {
                Ok(Reply { revision: core.revision(), body: ReplyBody::Done })
            } else {
                Err(Error::Timeout)
            };
            fx.peers.push((to, PeerMessage::Reply { requester, reply, others: 0 }));
        }
        self.round_ms = core.now_ms();
        self.round_request = core.replies.forwarded().next_back().map(|(id, ..)| id);
    }

    /// Handles the leader's notice with the request ID `id`.
    pub fn receive_notice(&self, core: &mut Core, id: RequestId, has_progress: bool) {
        let oldest = RequestId { number: id.number & !QUEUE_NOTICE, ..id };
        let progress_ms = if has_progress { core.now_ms() } else { self.progress_ms };
        for (_, waiting) in core.replies.as_follower.range_mut(oldest..) {
            if matches!(waiting.stage, RequestStage::Sent(_)) {
                waiting.restarted_ms = waiting.restarted_ms.max(progress_ms);
            }
        }
    }
}

/// The requests that have waited for their whole timeout. A request that is already executing
/// (`RequestStage::Runs`) has none.
fn timed_out(core: &Core) -> Vec<RequestId> {
    let now_ms = core.now_ms();
    let request_ms = core.timeouts.request_ms;
    let is_due = |waiting: &FollowerRequest, timeout_ms: u64| {
        waiting.stage != RequestStage::Runs && now_ms >= waiting.restarted_ms + timeout_ms
    };
    let requests = &core.replies.as_follower;
    let mut timed_out = Vec::new();
    // The IDs of client requests ascend in arrival order, so the oldest come first.
    for (&id, waiting) in requests {
        if is_forwarded(id) || now_ms < waiting.since_ms + request_ms {
            break;
        }
        if is_due(waiting, request_ms) {
            timed_out.push(id);
        }
    }
    // Requests from peers sort last. They are always for a digest, and so have a longer timeout.
    for (&id, waiting) in requests.iter().rev() {
        if !is_forwarded(id) {
            break;
        }
        if is_due(waiting, DIGEST_TIMEOUT_MS.max(request_ms)) {
            timed_out.push(id);
        }
    }
    timed_out
}
