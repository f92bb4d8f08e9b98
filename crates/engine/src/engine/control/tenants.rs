//! Keeps a core's view of the [limits per user and prefix](cored_store::tenants) up to date.

use std::sync::Arc;

use cored_store::auth::ROOT;
use cored_store::tenants::{Kind, Limit, Tenants};

use crate::engine::core::{Core, LaneState};
use crate::engine::message::{control, requests::Message};
use crate::engine::turn::Effects;

/// The number of keys that a core counts per turn. The keys under a prefix must be counted when the
/// prefix gets a limit, and after a range move.
const COUNTED_KEYS_MAX: usize = 1024;

impl Core {
    /// Rebuilds this core's tenants from the control state. A *tenant* is a user or a key prefix
    /// with limits, and its meters measure its usage. `changes` has the limits that have just
    /// changed. Their rate meters are reset, so that usage under an old limit delays no request.
    ///
    /// Must be called at startup and whenever the limits change. If there are default limits, it
    /// must also be called whenever the users change, because non-root users inherit the defaults.
    pub fn update_tenants(&mut self, changes: &[Limit]) {
        let users =
            self.control.auth.users().filter(|user| !user.roles.iter().any(|role| role == ROOT));
        let limits = &self.control.limits;
        let meters = &self.order.usage().meters;
        self.tenants = Arc::new(Tenants::new(limits, meters, users.map(|user| &user.name)));
        for state in &mut self.lanes {
            state.shard.set_tenants(&self.tenants);
        }
        for limit in changes {
            for tenant in self.tenants.bound_by(&limit.subject, limit.kind()) {
                tenant.meters[limit.kind()].reset_rate();
            }
        }
        self.meter_leases();
    }

    /// On the coordinator, updates each user's lease count. Must be called whenever a lease gets an
    /// owner or is revoked.
    pub fn meter_leases(&self) {
        if !self.is_coordinator() {
            return;
        }
        for (user, tenant) in self.tenants.iter() {
            tenant.meters[Kind::Leases].set(self.control.leases.owned_by(user) as i64);
        }
    }

    /// Continues counting the keys under prefixes that have a limit. Each call counts up to
    /// `COUNTED_KEYS_MAX` keys in one shard, and requests another turn to continue.
    pub fn count_prefixes(&mut self, fx: &mut Effects) {
        if self.tenants.iter().next().is_none() {
            return;
        }
        let Some(index) = self.lanes.iter().position(can_count) else { return };
        self.lanes[index].shard.count_prefixes(COUNTED_KEYS_MAX);
        self.want_turn();
        self.report_if_counted(fx);
    }

    /// Tells all cores if this one has nothing left to count. Must be called whenever a count may have
    /// ended: after each step, and when the limits change, because that can remove its prefix.
    pub fn report_if_counted(&mut self, fx: &mut Effects) {
        if self.is_leading() && !self.lanes.iter().any(can_count) {
            self.send_to_all(|| control::Message::Counted, fx);
        }
    }

    /// Starts the writes again that wait for the usage of a prefix. Called when any core has reported
    /// its count, because the usage is known once the last of them has.
    pub fn retry_awaiting_counts(&mut self, fx: &mut Effects) {
        for (origin, request) in std::mem::take(&mut self.awaiting_counts) {
            // Their keys may have moved meanwhile, so the client's core routes them again.
            self.send(origin.core, Message::WrongOwner { id: origin.id, request }, fx);
        }
    }
}

/// A range that is on its way is in no shard. If its new owner finished before it has arrived, a prefix
/// that has just got its limit would count as known without those keys.
fn can_count(state: &LaneState) -> bool {
    state.shard.store().is_counting_prefixes() && state.arriving.is_none()
}
