//! Keeps a core's view of the [limits per user and prefix](cored_store::tenants) up to date.

use std::sync::Arc;

use cored_store::auth::ROOT;
use cored_store::tenants::{Kind, Limit, Tenants};

use crate::engine::core::{Core, LaneState};

/// Keys that a core counts per turn after a prefix gets a limit, or a range has moved.
const COUNTED_KEYS_MAX: usize = 1024;

impl Core {
    /// Rebuilds this core's tenants from the control state. Must be called at startup, and after
    /// `changes` were applied to the control state. With default limits, also after a change to the
    /// users.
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

    /// On the coordinator, updates each user's lease count. Must be called after a lease has got an
    /// owner or was revoked.
    pub fn meter_leases(&self) {
        if !self.is_coordinator() {
            return;
        }
        for (user, tenant) in self.tenants.iter() {
            tenant.meters[Kind::Leases].set(self.control.leases.owned_by(user) as i64);
        }
    }

    /// Counts some keys under limited prefixes, in one of the shards that need it.
    pub fn count_prefixes(&mut self) {
        if self.tenants.iter().next().is_none() {
            return;
        }
        let is_due = |state: &LaneState| {
            state.moving.is_none() && state.shard.store().is_counting_prefixes()
        };
        if let Some(index) = self.lanes.iter().position(is_due) {
            self.lanes[index].shard.count_prefixes(COUNTED_KEYS_MAX);
            self.want_turn();
        }
    }
}
