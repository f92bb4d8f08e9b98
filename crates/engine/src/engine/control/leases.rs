//! Grants and renews leases, and reports and logs their remaining TTL, on the coordinator.
//! Revocation is in [`revocation`](super::revocation).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use cored_store::lease::Clock;
use cored_store::redo::Control;
use cored_store::tenants::Kind;
use cored_store::txn::TxnError;
use cored_store::types::LeaseId;

use super::revocation::LeaseRevocations;
use crate::engine::reads::all_shards::ShardsOperation;
use crate::engine::{core::Core, message::Origin};
use crate::request::{Error, ReplyBody, TimeToLiveReply};

/// Maximum number of leases in one remaining-TTL record.
const REMAINING_MAX: usize = 1000;

/// The limit for a user who has none and may write no key. Its leases can never have keys, and must
/// not use up the others' quota.
const READERS_LEASES_MAX: i64 = 1000;

/// The leader's lease state.
#[derive(Default)]
pub struct Leases {
    /// Leases whose grant is logged but not yet in effect.
    granting: BTreeSet<LeaseId>,
    /// For users with a limit, how many of their leases are logged but do not count yet.
    uncounted: BTreeMap<Bytes, usize>,
    pub ends: LeaseRevocations,
}

impl Leases {
    /// Called on becoming leader. Each lease restarts from its last logged remaining TTL.
    pub fn begin(&mut self, core: &Core) {
        self.ends.clock = Clock::of(&core.control.leases, core.now_ms());
    }

    /// Drops pending changes and waiting clients when the epoch ends.
    pub fn leave(&mut self) {
        self.granting.clear();
        self.uncounted.clear();
        self.ends.clock = Clock::default();
        self.ends.leave();
    }

    pub fn grant(
        &mut self,
        core: &mut Core,
        origin: Origin,
        lease: LeaseId,
        ttl_s: i64,
        user: Option<Arc<str>>,
    ) {
        if core.control.leases.contains(lease) || self.granting.contains(&lease) {
            // The other grant may still be in flight.
            return core.reply_after_writes(origin, Err(Error::LeaseExists));
        }
        let limit = user.and_then(|user| {
            let max = core.tenants.get(user.as_bytes()).and_then(|it| it.max(Kind::Leases));
            let is_reader = || !core.control.auth.may_write_any(&user);
            let max = max.or_else(|| is_reader().then_some(READERS_LEASES_MAX))?;
            Some((Bytes::copy_from_slice(user.as_bytes()), max as usize))
        });
        if let Some((user, max)) = &limit
            && core.control.leases.owned_by(user) + self.uncounted.get(user).unwrap_or(&0) >= *max
        {
            return core.reply_after_writes(origin, Err(TxnError::TooManyLeases.into()));
        }
        if limit.is_some() && self.owners_bytes(core) >= core.order.usage().control_bytes_max() {
            return core.reply_state(origin, Err(Error::NoSpace));
        }
        self.granting.insert(lease);
        let mut at = core.log_control(Control::Grant { lease, ttl_s });
        if let Some((user, _)) = limit {
            *self.uncounted.entry(user.clone()).or_default() += 1;
            at = core.log_control(Control::LeaseOwner { lease, user });
        }
        core.reply_at(at, origin, Ok(ReplyBody::Ttl(ttl_s)));
    }

    /// The bytes of the owners' names in all leases, including those that are being granted.
    fn owners_bytes(&self, core: &Core) -> usize {
        let uncounted = self.uncounted.iter().map(|(user, count)| user.len() * count);
        core.control.leases.owners_bytes() + uncounted.sum::<usize>()
    }

    /// Updates the leader's lease clock for a control record that has taken effect.
    pub fn applied(&mut self, core: &mut Core, control: &Control) {
        match control {
            Control::Grant { lease, ttl_s } => {
                self.granting.remove(lease);
                self.ends.clock.grant(*lease, *ttl_s, 0, core.now_ms());
            }
            Control::LeaseOwner { user, .. } => {
                self.uncounted.entry(user.clone()).and_modify(|count| *count -= 1);
                if self.uncounted.get(user) == Some(&0) {
                    self.uncounted.remove(user);
                }
            }
            Control::Remaining(leases) => self.ends.clock.logged(leases),
            Control::Revoke(leases) => leases.iter().for_each(|lease| self.ends.gone(core, *lease)),
            _ => {}
        }
    }

    /// Renews leases. If a lease's logged TTL is below its full TTL, the renewal is logged before
    /// the reply; otherwise a restart would fall back to the shorter one.
    pub fn keep_alive(&mut self, core: &mut Core, origin: Origin, leases: &[LeaseId]) {
        if core.control.alarms.is_fenced() {
            // The lease now expires in the cluster that takes over, which would not learn of this.
            return core.reply_state(origin, Err(Error::Corrupt));
        }
        let mut to_log = Vec::new();
        let renew = |&lease: &LeaseId| {
            if self.ends.is_ending(lease) {
                return 0;
            }
            let Some(renewed) = self.ends.clock.renew(lease, core.now_ms()) else { return 0 };
            if renewed.must_log {
                to_log.push((lease, 0));
            }
            renewed.ttl_s
        };
        let ttls_s = leases.iter().map(renew).collect();
        let at = match to_log.is_empty() {
            true => core.position(),
            false => core.log_control(Control::Remaining(to_log)),
        };
        core.reply_at(at, origin, Ok(ReplyBody::Ttls(ttls_s)));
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
        let Some((granted_s, ttl_s)) = time else {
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

    /// Logs the remaining TTL of leases for which it has fallen well below the logged value.
    pub fn log_remaining(&mut self, core: &mut Core) {
        let remaining = self.ends.clock.take_times_to_log(core.now_ms(), REMAINING_MAX);
        if !remaining.is_empty() {
            core.log_control(Control::Remaining(remaining));
        }
    }

    /// Logs the remaining TTL of all leases, so that they resume from it after a restart.
    pub fn log_all_remaining(&mut self, core: &mut Core) {
        let remaining = self.ends.clock.all_remaining(core.now_ms());
        if !remaining.is_empty() && !core.control.suspends_lease_expiry() {
            core.log_control(Control::Remaining(remaining));
        }
    }
}
