//! Leadership transfer: on an operator's request, by priority, before the leader shuts down or is
//! removed, or because of a slow disk, a full disk or a corrupt checkpoint.
//!
//! The leader first *drains*: it completes the requests in flight. A request therefore fails only
//! if draining times out. The cores exchange these messages:
//!
//! ```text
//! message        sender     when
//! HoldRequests   core 0     the transfer starts: all cores hold new requests back
//! Drained        each core  it has replied to all earlier requests
//! ```
//!
//! Core 0 waits, for at most an election timeout, until all cores have drained and the successor
//! has all entries of lane 0. It then tells the successor to campaign immediately, and steps down.
//! The epoch ends as usual (R7), and each core forwards its held requests to the new leader.
//!
//! A transfer is never cancelled. While it is in progress, the leader rejects the requests that
//! followers forward, and the followers retry them until the next leader accepts them.
//!
//! If a disk write or a core (see `stall_detector`) has stalled, requests cannot complete, so core
//! 0 steps down immediately without draining.
//!
//! `director` carries out a transfer. `disk_comparison`, `priority` and `stall_detector` each
//! detect one reason for a transfer.

pub mod director;
pub mod disk_comparison;
pub mod priority;
pub mod stall_detector;

use std::collections::BTreeSet;

use cored_store::types::CoreId;

use crate::engine::message::transfer::Message;
use crate::engine::{core::Core, turn::Effects};

/// Breaks ties between equally suitable successors. The choice varies by term, so that a member
/// with a fault that shows only while it leads is not chosen every time.
pub fn tie_breaker(member: u64, term: u64) -> u64 {
    // Fibonacci hashing: the factor is 2^64 divided by the golden ratio.
    (member ^ term).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Tells the coordinator which members lag in any of this core's lanes, if that has changed. Called
/// on each of the leader's Raft ticks.
pub fn report_lagging(core: &mut Core, fx: &mut Effects) {
    let is_far_behind =
        |member: &u64| !core.lanes.iter().all(|state| state.group.has_caught_up(*member));
    let members: BTreeSet<u64> = core.members.others().filter(is_far_behind).collect();
    let has_changed = core.leadership.note_behind(core.id, &members);
    if has_changed {
        core.send(CoreId(0), Message::Behind { core: core.id, members }, fx);
    }
}
