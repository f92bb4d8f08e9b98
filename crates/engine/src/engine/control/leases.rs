//! Grants and renews leases, and reports and logs their remaining TTL, on the coordinator.
//! Revocation is in [`revocation`](super::revocation).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cored_store::lease::{Clock, TimeToLive};
use cored_store::redo::Control;
use cored_store::tenants::Kind;
use cored_store::txn::TxnError;
use cored_store::types::LeaseId;

use super::revocation::LeaseRevocations;
use crate::engine::reads::all_shards::ShardsOperation;
use crate::engine::{core::Core, message::Origin};
use crate::request::{Error, ReplyBody, TimeToLiveReply};

/// Maximum number of leases whose remaining TTL `log_remaining` logs in one tick.
const REMAINING_MAX: usize = 1000;

/// The default limit on the leases of a user without write permission. Such a user cannot attach
/// keys to a lease, and must not be able to use up the other users' quota with empty leases.
const READERS_LEASES_MAX: usize = 1000;

/// The leader's lease state.
#[derive(Default)]
pub struct Leases {
    /// Leases whose grant is logged but not yet in effect.
    granting: BTreeSet<LeaseId>,
    /// For each user with a lease limit, the number of `LeaseOwner` records that are logged but not
    /// yet in effect. These leases count toward the limit, but the control state does not have them
    /// yet.
    uncounted: BTreeMap<Bytes, usize>,
    /// The expiry times and the pending revocations.
    pub ends: LeaseRevocations,
}

impl Leases {
    /// Called on becoming leader, and when a standby is promoted. Each lease restarts from its last
    /// logged remaining TTL.
    pub fn begin(&mut self, core: &Core) {
        self.ends.clock = Clock::of(&core.control.leases, core.now_ms());
    }

    /// Drops pending changes and waiting clients when the epoch ends.
    pub fn leave(&mut self) {
        self.granting.clear();
        self.uncounted.clear();
        self.ends.leave();
    }

    /// Grants a lease. If `user` has a lease limit, a `LeaseOwner` record follows the grant, so
    /// that the lease counts toward that limit.
    pub fn grant(
        &mut self,
        core: &mut Core,
        origin: Origin,
        lease: LeaseId,
        ttl_s: i64,
        user: Option<Arc<str>>,
    ) {
        if core.control.leases.contains(lease) || self.granting.contains(&lease) {
            // The earlier grant may not be committed yet, so the error waits until it is (R1).
            return core.reply_after_writes(origin, Err(Error::LeaseExists));
        }
        let mut owner = None;
        if let Some(user) = user
            && let Some(max) = leases_max(core, &user)
        {
            let user = Bytes::copy_from_slice(user.as_bytes());
            let uncounted = self.uncounted.get(&user).unwrap_or(&0);
            if core.control.leases.owned_by(&user) + uncounted >= max {
                return core.reply_after_writes(origin, Err(TxnError::TooManyLeases.into()));
            }
            if self.owners_bytes(core) >= core.order.usage().memory.control_bytes_max() {
                return core.reply_state(origin, Err(Error::NoSpace));
            }
            owner = Some(user);
        }
        self.granting.insert(lease);
        let mut at = core.log_control(Control::Grant { lease, ttl_s });
        if let Some(user) = owner {
            *self.uncounted.entry(user.clone()).or_default() += 1;
            at = core.log_control(Control::LeaseOwner { lease, user });
        }
        core.reply_at(at, origin, Ok(ReplyBody::Ttl(ttl_s)));
    }

    /// The total size of the owner names that are stored with leases, including the leases that are
    /// being granted.
    fn owners_bytes(&self, core: &Core) -> usize {
        let uncounted = self.uncounted.iter().map(|(user, count)| user.len() * count);
        core.control.leases.owners_bytes() + uncounted.sum::<usize>()
    }

    /// Updates the leader's expiry times, and its pending grants and revocations, for a control
    /// record that has taken effect.
    pub fn applied(&mut self, core: &mut Core, control: &Control) {
        match control {
            Control::Grant { lease, ttl_s } => {
                self.granting.remove(lease);
                self.ends.clock.grant(*lease, *ttl_s, core.now_ms());
            }
            Control::LeaseOwner { user, .. } => {
                let Some(count) = self.uncounted.get_mut(user) else { return };
                *count -= 1;
                if *count == 0 {
                    self.uncounted.remove(user);
                }
            }
            Control::Remaining(leases) => {
                self.ends.clock.logged(leases);
                // Only renewals log the full TTL.
                if let [(_, 0), ..] = leases[..] {
                    self.ends.clock.end_wait(core.now_ms());
                }
            }
            Control::Revoke(leases) => {
                for lease in leases {
                    self.ends.gone(core, *lease);
                }
            }
            _ => {}
        }
    }

    /// Renews leases. A renewal is usually not logged. But if a lease's last logged remaining TTL
    /// is below its full TTL, the renewal is logged before the reply. Otherwise the next leader
    /// would resume from the shorter TTL.
    pub fn keep_alive(&mut self, core: &mut Core, origin: Origin, leases: &[LeaseId]) {
        if core.control.alarms.is_fenced() {
            // A standby has fenced this cluster: it has raised an alarm here in order to take over.
            // The standby will then expire the leases, and would never learn of this renewal.
            return core.reply_state(origin, Err(Error::Corrupt));
        }
        let mut to_log = Vec::new();
        // As in etcd, a lease that cannot be renewed gets a TTL of 0.
        let mut ttls_s = vec![0; leases.len()];
        for (&lease, ttl_s) in leases.iter().zip(&mut ttls_s) {
            if self.ends.has_ended(lease) {
                continue;
            }
            let Some(renewed) = self.ends.clock.renew(lease, core.now_ms()) else { continue };
            if renewed.must_log {
                // In the log, 0 stands for the full TTL.
                to_log.push((lease, 0));
            }
            *ttl_s = renewed.ttl_s;
        }
        let at = if to_log.is_empty() {
            core.position()
        } else {
            self.ends.clock.begin_wait(core.now_ms());
            core.log_control(Control::Remaining(to_log))
        };
        core.reply_at(at, origin, Ok(ReplyBody::Ttls(ttls_s)));
    }

    /// Responds with the IDs of all leases, in the order in which they expire.
    pub fn list(&self, core: &mut Core, origin: Origin) {
        let leases: Vec<_> = self.ends.clock.by_expiry().collect();
        debug_assert_eq!(leases.len(), core.control.leases.len());
        core.reply_state(origin, Ok(ReplyBody::Leases(leases)));
    }

    /// Responds with a lease's remaining TTL. If the client also wants the keys, returns the
    /// operation that reads them instead.
    pub fn time_to_live(
        &mut self,
        core: &mut Core,
        origin: Origin,
        lease: LeaseId,
        keys: bool,
    ) -> Option<ShardsOperation> {
        let time = self.ends.clock.time_to_live(lease, core.now_ms());
        let Some(TimeToLive { granted_s, remaining_s: ttl_s }) = time else {
            // As in etcd, a TTL of -1 means that the lease does not exist.
            let gone = ReplyBody::TimeToLive(TimeToLiveReply {
                ttl_s: -1,
                granted_s: 0,
                keys: Vec::new(),
            });
            core.reply_state(origin, Ok(gone));
            return None;
        };
        if keys {
            return Some(ShardsOperation::KeysOf { lease, granted_s, ttl_s, origin });
        }
        let body = ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, granted_s, keys: Vec::new() });
        core.reply_state(origin, Ok(body));
        None
    }

    /// Called on the leader's ticks. Logs the remaining TTLs of inherited leases that nobody renews,
    /// so that they expire even if leaders keep changing.
    pub fn log_remaining(&mut self, core: &mut Core) {
        let remaining = self.ends.clock.take_times_to_log(core.now_ms(), REMAINING_MAX);
        if !remaining.is_empty() {
            core.log_control(Control::Remaining(remaining));
        }
    }

    /// Called on the leader at shutdown. Logs every remaining TTL that has changed since it was
    /// last logged, so that the next leader resumes from those values. Logs nothing while lease
    /// expiry is suspended.
    pub fn log_all_remaining(&mut self, core: &mut Core) {
        let remaining = self.ends.clock.all_remaining(core.now_ms());
        if !remaining.is_empty() && !core.control.suspends_lease_expiry() {
            core.log_control(Control::Remaining(remaining));
        }
    }
}

/// How many leases `user` may own, if there is a limit.
fn leases_max(core: &Core, user: &Arc<str>) -> Option<usize> {
    if let Some(tenant) = core.tenants.get(user.as_bytes())
        && let Some(max) = tenant.max(Kind::Leases)
    {
        return Some(max as usize);
    }
    if core.control.auth.may_write_any(user) { None } else { Some(READERS_LEASES_MAX) }
}
