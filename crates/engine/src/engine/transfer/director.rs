//! The coordinator's side of a leadership transfer: waits for the cores to finish their client
//! requests (drain), picks a successor, and steps down.
//!
//! A *transfer request* is made with `Leader::hand_to` or `Leader::offer_to`, and may name a
//! target. A member is *silent* if the leader has not heard from it for an election timeout.

use crate::engine::core::Core;
use crate::engine::message::transfer::Message;
use crate::engine::turn::{Effects, LogEvent};

/// A slow disk triggers a transfer only after leading this long, so that leadership does not flap
/// when disks are intermittently slow.
const MIN_TENURE_MS: u64 = 10_000;

#[derive(Default)]
pub struct LeaderTransfer {
    /// A transfer request that waits for its silent target to respond.
    deferred: Option<TransferRequest>,
    progress: Option<TransferProgress>,
    leads_since_ms: u64,
}

struct TransferRequest {
    /// The target, or `None` for the best voter.
    to: Option<u64>,
    expires_ms: u64,
}

struct TransferProgress {
    /// The target, or `None` for the best voter.
    to: Option<u64>,
    deadline_ms: u64,
    /// The number of cores that have replied to all their client requests.
    drained: u16,
}

impl LeaderTransfer {
    /// Called on becoming leader.
    pub fn begin(&mut self, core: &Core) {
        self.leads_since_ms = core.now_ms();
    }

    pub fn is_idle(&self) -> bool {
        self.progress.is_none()
    }

    /// Handles a core's report, made in `term`, that the local disk has stalled or is much slower
    /// than the disks of the `faster` voters. Transfers leadership to one of those voters:
    /// immediately if the disk has stalled, and otherwise after draining. A disk that is only slow
    /// is ignored during another transfer, and until this member has led for `MIN_TENURE_MS`.
    pub fn disk_behind(
        &mut self,
        core: &mut Core,
        term: u64,
        is_stalled: bool,
        faster: &[u64],
        fx: &mut Effects,
    ) {
        let group = &core.lanes[0].group;
        if !group.is_leader() || group.term() != term {
            return;
        }
        let others = group.followers().filter(|(member, _)| faster.contains(member));
        let best = others.max_by_key(|(member, matched)| (*matched, group.priority(*member)));
        let Some((to, _)) = best else { return };
        if is_stalled {
            core.step_down_as_leader(Some(to), "a write to its disk has stalled", fx);
            self.progress = None;
        } else if self.is_idle()
            && core.is_leading()
            && core.now_ms() >= self.leads_since_ms + MIN_TENURE_MS
        {
            // `proceed` starts the transfer.
            core.order.leader().hand_to(Some(to));
        } else {
            return;
        }
        fx.log_events.push(LogEvent::SlowDisk { to: core.named(to), is_stalled });
        core.want_turn();
    }

    pub fn core_drained(&mut self, core: &mut Core) {
        if let Some(progress) = &mut self.progress {
            progress.drained += 1;
            core.want_turn();
        }
    }

    /// Advances a transfer, or starts one if requested. Returns whether one just started. `is_full`
    /// tells whether a member's disk is full.
    pub fn proceed(
        &mut self,
        core: &mut Core,
        is_full: &dyn Fn(u64) -> bool,
        fx: &mut Effects,
    ) -> bool {
        if let Some(TransferRequest { to, .. }) = self.take_request(core)
            && successor(core, is_full, to, false).is_some()
        {
            let deadline_ms = core.now_ms() + core.timeouts.drain_ms;
            self.progress = Some(TransferProgress { to, deadline_ms, drained: 0 });
            core.send_to_all(|| Message::HoldRequests, fx);
            return true;
        }
        self.step_down_if_ready(core, is_full, fx);
        false
    }

    /// Returns the latest transfer request if it can start now.
    ///
    /// A request with a silent target waits for that target to respond, because the target may have
    /// just returned. As in etcd, the request is dropped after one election timeout. Starting the
    /// transfer anyway would make some other voter the leader, because it cannot be canceled.
    fn take_request(&mut self, core: &Core) -> Option<TransferRequest> {
        let deferred = self.deferred.take();
        let request = match core.order.leader().take_successor() {
            Some(to) => {
                TransferRequest { to, expires_ms: core.now_ms() + core.timeouts.election_ms }
            }
            None => deferred?,
        };
        if !core.is_leading() || !self.is_idle() || core.now_ms() > request.expires_ms {
            return None;
        }
        if request.to.is_some_and(|to| core.lanes[0].is_silent(to)) {
            self.deferred = Some(request);
            return None;
        }
        Some(request)
    }

    /// Completes the transfer once all cores have drained and the successor has all entries of
    /// lane 0, or else at the deadline.
    fn step_down_if_ready(
        &mut self,
        core: &mut Core,
        is_full: &dyn Fn(u64) -> bool,
        fx: &mut Effects,
    ) {
        let Some(TransferProgress { to, deadline_ms, drained }) = self.progress else { return };
        let is_late = core.now_ms() >= deadline_ms;
        if drained < core.core_count && !is_late {
            return;
        }
        let last = core.lanes[0].group.last_index();
        let successor = match successor(core, is_full, to, is_late) {
            Some((member, matched)) if !is_late || matched == last => Some((member, matched)),
            // The target was removed meanwhile, or has not caught up in time.
            _ => successor(core, is_full, None, is_late),
        };
        if !is_late && successor.is_some_and(|(_, matched)| matched < last) {
            return;
        }
        let reason = match to {
            Some(_) => "it was asked to transfer leadership",
            None => "it is stopping, being removed, out of disk space or corrupt",
        };
        core.step_down_as_leader(successor.map(|(member, _)| member), reason, fx);
        self.progress = None;
    }
}

/// Picks the next leader among the other voters, and returns it with the last index that it has
/// acknowledged in lane 0. If `to` is given, only that member is considered. Returns `None` if
/// there is no candidate.
///
/// Voters that are caught up, responsive and have disk space are preferred, then those with a
/// higher priority, then those with more entries. Once the deadline has passed (`is_late`),
/// priorities are ignored, because there is no time left for a voter to catch up.
fn successor(
    core: &Core,
    is_full: &dyn Fn(u64) -> bool,
    to: Option<u64>,
    is_late: bool,
) -> Option<(u64, u64)> {
    let group = &core.lanes[0].group;
    let others = group
        .followers()
        .filter(|(member, _)| core.members.is_voter(*member) && to.is_none_or(|to| to == *member));
    let is_good = |member| {
        core.has_caught_up(member) && core.lanes[0].has_responded(member) && !is_full(member)
    };
    let priority = |member| if is_late { 0 } else { group.priority(member) };
    others.max_by_key(|(member, matched)| (is_good(*member), priority(*member), *matched))
}
