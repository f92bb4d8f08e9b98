//! On the core of lane 0: directs the transfer of the leadership.

use super::Message;
use crate::engine::control::full_disks::FullDisks;
use crate::engine::{Core, Effects, Note};

/// The longest time for the answers to earlier requests. Then their clients are told that the
/// leader has changed.
const WITHIN_MS: u64 = 1000;

/// A member leads for at least this time, even if its disk is slow. So the leadership does not go back
/// and forth if disks are slow by turns.
const LEADS_MS: u64 = 10_000;

/// On the coordinator of the leader.
#[derive(Default)]
pub struct LeaderTransfer {
    /// The transfer in progress, if any.
    progress: Option<TransferProgress>,
    /// When this member began to serve as the leader.
    leads_since_ms: u64,
}

struct TransferProgress {
    /// The new leader; `None` for the voter with the most entries.
    to: Option<u64>,
    by_ms: u64,
    /// How many cores have answered all earlier requests.
    drained: u16,
}

impl LeaderTransfer {
    /// This member begins to serve as the leader.
    pub fn begin(&mut self, core: &Core) {
        self.leads_since_ms = core.now_ms();
    }

    pub fn is_idle(&self) -> bool {
        self.progress.is_none()
    }

    /// In `term`, a core has found that the disk of this member hangs or is much slower than those of these other
    /// voters. One of them shall lead.
    pub fn disk_behind(
        &mut self,
        core: &mut Core,
        term: u64,
        hangs: bool,
        faster: &[u64],
        fx: &mut Effects,
    ) {
        let group = &core.lanes[0].group;
        if !group.is_leader() || group.term() != term {
            return;
        }
        let others = group.followers().filter(|(member, _)| faster.contains(member));
        let Some((to, _)) = others.max_by_key(|(_, matched)| *matched) else { return };
        if hangs {
            core.give_up_lead(Some(to), "a write to its disk hangs", fx);
            self.progress = None;
        } else if self.is_idle() && core.leads() && core.now_ms() >= self.leads_since_ms + LEADS_MS
        {
            core.order.leader().hand_to(Some(to));
        } else {
            return;
        }
        fx.notes.push(Note::DiskBehind { to: core.named(to), hangs });
        core.want_turn();
    }

    /// One more core has answered all earlier requests.
    pub fn core_drained(&mut self, core: &mut Core) {
        if let Some(progress) = &mut self.progress {
            progress.drained += 1;
            core.want_turn();
        }
    }

    /// Continues with a transfer, or begins one if it was requested. Returns whether one has begun.
    pub fn proceed(&mut self, core: &mut Core, disks: &FullDisks, fx: &mut Effects) -> bool {
        if let Some(to) = core.order.leader().take_successor()
            && core.leads()
            && self.is_idle()
            && successor(core, disks, to).is_some()
        {
            let by_ms = core.now_ms() + WITHIN_MS;
            self.progress = Some(TransferProgress { to, by_ms, drained: 0 });
            core.send_to_all(|| Message::HoldRequests, fx);
            return true;
        }
        let Some(TransferProgress { to, by_ms, drained }) = &self.progress else { return false };
        let is_late = core.now_ms() >= *by_ms;
        if *drained < core.core_count && !is_late {
            return false;
        }
        // The chosen member may have been removed meanwhile, or its disk hangs.
        let last = core.lanes[0].group.last_index();
        let chosen =
            successor(core, disks, *to).filter(|(_, matched)| !is_late || *matched == last);
        let successor = chosen.or_else(|| successor(core, disks, None));
        if successor.is_some_and(|(_, matched)| matched < last) && !is_late {
            return false;
        }
        let reason = match to {
            Some(_) => "it was asked to pass the lead on",
            None => "it stops, or is to be removed",
        };
        core.give_up_lead(successor.map(|(member, _)| member), reason, fx);
        self.progress = None;
        false
    }
}

/// The other voter with the most entries, and the index of the last one; with `to` only that
/// member. A voter whose disk is full comes after those that have nearly all entries, too. `None` if
/// no such member can be elected.
fn successor(core: &Core, disks: &FullDisks, to: Option<u64>) -> Option<(u64, u64)> {
    let group = &core.lanes[0].group;
    let others = group
        .followers()
        .filter(|(member, _)| core.members.is_voter(*member) && to.is_none_or(|to| to == *member));
    let is_good = |member| {
        core.has_caught_up(member) && core.lanes[0].has_answered(member) && !disks.is_full(member)
    };
    others.max_by_key(|(member, matched)| (is_good(*member), *matched))
}
