//! Determines the cluster's quota: the lowest size that reaches the own quotas of a majority of the
//! voters. A learner or a minority with a small disk therefore stops no writes, whichever member
//! leads. If such a disk really fills up, `full_members` handles it.
//!
//! Each member reports its own quota to the leader, which logs the result in a control record. All
//! members thus have the same quota, and keep it across restarts and elections. A new leader may
//! never hear from some voters, so it changes the quota only as far as the reports prove it wrong:
//!
//! ```text
//! own quotas of the voters   logged before   logged now
//! 2  8  9                    none            8
//! 2  ?  9                    8               8: the silent voter may still have 8
//! 2  ?  4                    8               4
//! 16 ?  16                   8               16
//! ```

use std::collections::BTreeMap;

use cored_store::redo::Control;

use super::Coordinator;
use crate::engine::control::records::OnEffect;
use crate::engine::{core::Core, peer_message::PeerMessage, turn::Effects};
use crate::order::Quota;

/// Interval at which a member resends its own quota, because messages can be lost.
const REPORT_INTERVAL_MS: u64 = 1_000;

impl Coordinator {
    pub fn on_quota_report(&mut self, core: &Core, member: u64, bytes: i64) {
        if core.is_leading() && core.members.is_voter(member) {
            self.leading.quotas.insert(member, bytes);
        }
    }

    /// Reports this member's own quota or, on the leader, logs the cluster's. Called on every tick.
    pub fn check_quota(&mut self, core: &mut Core, fx: &mut Effects) {
        // The membership may have changed.
        publish_quota(core);
        let Some(own_bytes) = core.order.usage().own_quota_bytes() else { return };
        if core.members.is_alone || !core.release().has_cluster_quota() {
            return;
        }
        if core.is_leading() {
            self.leading.quotas.insert(core.members.id, own_bytes);
            self.log_quota(core);
        } else {
            self.report_quota(core, own_bytes, fx);
        }
    }

    fn report_quota(&mut self, core: &Core, bytes: i64, fx: &mut Effects) {
        let Some(leader) = core.lanes[0].group.leader() else { return };
        let is_due = core.now_ms() >= self.quota_report_at_ms;
        if is_due && leader != core.members.id && core.members.has_vote() {
            self.quota_report_at_ms = core.now_ms() + REPORT_INTERVAL_MS;
            fx.peers.push((leader, PeerMessage::Quota(bytes)));
        }
    }

    fn log_quota(&mut self, core: &mut Core) {
        // A pending record may be a quota, or a downgrade after which none may be logged.
        if !self.leading.records.is_empty() {
            return;
        }
        let logged = core.control.quota_bytes;
        let agreed = agreed_bytes(&core.members.voters.voters, &self.leading.quotas, logged);
        if let Some(bytes) = agreed
            && agreed != logged
        {
            self.leading.records.log(core, Control::Quota(bytes), OnEffect::Nothing);
        }
    }
}

/// Tells all cores the cluster's quota. The only voter is a majority by itself, and needs no record.
pub fn publish_quota(core: &Core) {
    let usage = core.order.usage();
    let is_only_voter = core.members.voters.voters == [core.members.id];
    let bytes = if is_only_voter { usage.own_quota_bytes() } else { core.control.quota_bytes };
    usage.set_cluster_quota(bytes);
}

/// The cluster's quota, given the own quotas that were `reported`, by member ID, and the quota that
/// was `logged` before. `None` until a majority has reported.
fn agreed_bytes(voters: &[u64], reported: &BTreeMap<u64, i64>, logged: Option<i64>) -> Option<i64> {
    let mut known: Vec<i64> = voters.iter().filter_map(|it| reported.get(it).copied()).collect();
    known.sort_unstable_by_key(|bytes| Quota::rank(*bytes));
    // If all voters had reported, the quota would be at this index. It is still there if the silent
    // voters have the highest quotas, and moves down by one for each of them that has the lowest.
    let index = voters.len() / 2;
    let highest = *known.get(index)?;
    let lowest = known[index - (voters.len() - known.len())];
    match logged {
        Some(bytes) if Quota::rank(bytes) < Quota::rank(lowest) => Some(lowest),
        Some(bytes) if Quota::rank(bytes) < Quota::rank(highest) => Some(bytes),
        _ => Some(highest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A quota of 0 stands for a voter that has not reported.
    fn agreed(quotas: &[i64], logged: Option<i64>) -> Option<i64> {
        let voters: Vec<u64> = (0..quotas.len() as u64).collect();
        let mut reported: BTreeMap<u64, i64> = (0..).zip(quotas.iter().copied()).collect();
        reported.retain(|_, bytes| *bytes != 0);
        // A former voter.
        reported.insert(99, 1);
        agreed_bytes(&voters, &reported, logged)
    }

    #[test]
    fn only_a_majority_lowers_the_quota() {
        assert_eq!(agreed(&[8], Some(9)), Some(8));
        assert_eq!(agreed(&[2, 8], None), Some(8));
        assert_eq!(agreed(&[9, 2, 8], None), Some(8));
        assert_eq!(agreed(&[9, 2, 2], Some(8)), Some(2));
        assert_eq!(agreed(&[2, 2, 8, 8, 9], Some(2)), Some(8));
        assert_eq!(agreed(&[2, -1, -1], Some(2)), Some(-1));
        assert_eq!(agreed(&[2, 2, -1], Some(-1)), Some(2));
    }

    #[test]
    fn a_silent_voter_changes_nothing() {
        assert_eq!(agreed(&[2, 0, 0], Some(8)), None);
        assert_eq!(agreed(&[2, 0, 9], Some(8)), Some(8));
        assert_eq!(agreed(&[2, 0, 9], None), Some(9));
        assert_eq!(agreed(&[2, 0, 4], Some(8)), Some(4));
        assert_eq!(agreed(&[16, 0, 17], Some(8)), Some(16));
        assert_eq!(agreed(&[2, 2, 0, 0, 9], Some(8)), Some(8));
    }
}
