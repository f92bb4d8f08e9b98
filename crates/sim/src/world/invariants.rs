//! Compares the members' internal state with the [history](crate::history) during the run. Clients
//! would notice a violation only if they asked the right member at the right moment.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use cored_engine::PeerMessage;
use cored_engine::request::{Error, Reply, Request};
use cored_store::mvcc::VersionRef;
use cored_store::mvcc::base::Base;
use cored_store::txn::gathered_state::OwnedRow;
use cored_store::types::{KeyRange, Revision};

use super::finish::EarlyStop;
use super::{CoreIndex, World};
use crate::checker::{Rows, Violation};
use crate::history::History;
use crate::member::Phase;

/// The end of a run waits for the expiry of leases with at most this TTL.
const AWAITED_TTL_MAX_S: i64 = 10;

#[derive(Default)]
pub(super) struct Invariants {
    pub(super) history: History,
    /// The highest watermark of any leader.
    published: Revision,
    /// What each core had when it was last compared with the history.
    compared: BTreeMap<CoreIndex, Comparison>,
}

#[derive(Default)]
struct Comparison {
    /// The addresses identify the process and its checkpoint.
    order: Weak<cored_engine::order::Order>,
    base: Weak<Base>,
    at: Revision,
    map_version: u64,
}

impl World {
    /// Called after each step of a core. Extends the history and, at the end of a turn, compares the
    /// core with it.
    pub(super) fn check_step(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        let entries = std::mem::take(&mut self.members[member].cores[core].entries);
        if self.plan.malformed || self.plan.load {
            return Ok(());
        }
        let Invariants { history, published, .. } = &mut self.invariants;
        entries.iter().try_for_each(|entry| history.logged(entry))?;
        let cores = &self.members[member].cores;
        let watermark = self.members[member].order.watermark();
        history.extend_to(watermark)?;
        if watermark > *published && cores.iter().any(|it| it.engine.is_serving()) {
            *published = watermark;
        }
        // Reading a corrupt block would start its repair.
        if cores[core].phase != Phase::Acting || self.is_corrupt {
            return Ok(());
        }
        let who = cores[core].who;
        self.compare_core((member, core)).map_err(|what| Violation::new(format!("{who}: {what}")))
    }

    /// Compares a core's keys and checkpoint with the history, if they may have changed.
    fn compare_core(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        let (order, engine) =
            (&self.members[member].order, &self.members[member].cores[core].engine);
        let Invariants { history, compared, .. } = &mut self.invariants;
        let last = compared.entry((member, core)).or_default();
        if last.order.as_ptr() != Arc::as_ptr(order) {
            *last = Comparison { order: Arc::downgrade(order), ..Comparison::default() };
        }
        let (at, map) = (order.watermark(), &engine.control().map);
        let mut is_new = (last.at, last.map_version) != (at, map.version());
        (last.at, last.map_version) = (at, map.version());
        for (lane, shard) in engine.settled_shards() {
            if let Some(base) =
                shard.store().base().filter(|it| last.base.as_ptr() != Arc::as_ptr(it))
            {
                (last.base, is_new) = (Arc::downgrade(base), true);
                compare_checkpoint(base, history.states().at(base.at())?)?;
            }
            if is_new {
                let mut found = Vec::new();
                let ranges: Vec<KeyRange> = map.of_lane(lane).collect();
                for range in &ranges {
                    shard.store().scan(range, Some(at), &mut |version| {
                        found.push(version);
                        true
                    });
                }
                let rows = history.states().at(at)?.iter();
                let expected = rows.filter(|(key, _)| map.lane_of(key) == lane);
                compare_keys(format_args!("shard {} at {at}", lane.0), &found, expected)?;
            }
        }
        Ok(())
    }

    /// Checks a response of the core at `place`.
    pub(super) fn check_response(
        &self,
        place: CoreIndex,
        id: u64,
        reply: &Result<Reply, Error>,
    ) -> Result<(), Violation> {
        let needs_leader = match self.checker.request(id) {
            Some(Request::Range(range)) => !range.serializable,
            Some(Request::Status | Request::HashKv { .. } | Request::Watermark) => false,
            _ => true,
        };
        // A member that has found no leader since its start serves what its own logs prove (R4).
        match reply {
            Ok(reply) if needs_leader || self.members[place.0].cores[place.1].is_open => {
                self.check_published(place, reply.revision)
            }
            _ => Ok(()),
        }
    }

    /// No member may expose a revision before a leader does, or a later read there could go back.
    pub(super) fn check_published(&self, place: CoreIndex, at: Revision) -> Result<(), Violation> {
        // A new leader publishes its resume revision with the epoch record, before it serves.
        let published = self.invariants.published.max(self.invariants.history.resumed());
        if at <= published {
            return Ok(());
        }
        let text = format!("responds at revision {at}, but no leader has published more than");
        Err(Violation::new(format!("member {} {text} {published}", place.0 + 1)))
    }

    /// Lets time pass without requests. Each lease must expire within its TTL, counted from the
    /// start of the last epoch.
    pub(super) fn check_leases_expire(&mut self) -> Result<(), EarlyStop> {
        let (mut epoch, mut since_ms) = (0, 0);
        loop {
            let leader = &self.members[self.leader().expect("there is a leader after all work")];
            if leader.order.epoch() != epoch {
                (epoch, since_ms) = (leader.order.epoch(), self.now_ms);
            }
            let control = leader.cores[0].engine.control();
            let short = control.leases.iter().filter(|(_, it)| it.ttl_s <= AWAITED_TTL_MAX_S);
            let Some((id, lease)) = short.min_by_key(|(_, it)| it.ttl_s) else { return Ok(()) };
            if control.alarms.suspends_lease_expiry() {
                return Ok(());
            }
            // The margin covers a slow clock and a few ticks.
            if self.now_ms > since_ms + 1200 * lease.ttl_s as u64 + 1500 {
                return Err(self.stuck(&format!("{id:?} does not expire")).into());
            }
            self.tick_all(500);
            self.run_until_idle()?;
        }
    }

    /// Records that a member has reported this membership version as committed.
    pub(super) fn record_committed_membership(&mut self, version: u64) {
        let first_cores = self.members.iter().filter_map(|member| member.cores.first());
        let term = first_cores.map(|core| core.engine.term()).max().unwrap_or(0);
        let latest = self.lists.entry(term).or_default();
        *latest = version.max(*latest);
    }

    /// Called after each turn of a core, before its effects are carried out.
    pub(super) fn check_knowledge(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        if self.plan.malformed {
            return Ok(());
        }
        let core = &self.members[member].cores[core];
        // A standby takes its users, and their revision, from the source.
        if core.is_open && !self.plan.follows {
            self.restarts.served(member, &core.engine)?;
        }
        // A control record takes effect only once the watermark reaches its position (R13), so the
        // compaction revision can never be above the watermark.
        let (compacted, watermark) =
            (core.engine.control().compacted, core.engine.order().watermark());
        if compacted > watermark {
            let text = format!("has compacted below {compacted}, and its watermark is {watermark}");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        let known = core.engine.membership_version();
        for (_, message) in &core.fx.peers {
            // A new leader must know the latest committed membership before it takes over a lane.
            // Otherwise the quorum that it fetches entries from could miss committed ones (R5).
            if let PeerMessage::FetchEntries { term, .. } = message
                && let Some((_, newer)) = self.lists.range(..term).find(|(_, it)| **it > known)
            {
                let text =
                    format!("takes a lane with membership {known}, but {newer} is committed");
                return Err(Violation::new(format!("member {} {text}", member + 1)));
            }
        }
        Ok(())
    }
}

fn compare_checkpoint(base: &Base, rows: &Rows) -> Result<(), Violation> {
    let at = base.at();
    let found: Vec<_> = rows.keys().filter_map(|key| base.latest(key).ok()?).collect();
    compare_keys(format_args!("the checkpoint at {at}"), &found, rows.iter())?;
    if base.live() != rows.len() as u64 || base.blocks().iter().any(|block| block.latest > at) {
        return Err(Violation::new(format!("the checkpoint at {at} has extra keys or versions")));
    }
    Ok(())
}

fn compare_keys<'a>(
    what: std::fmt::Arguments<'_>,
    found: &[VersionRef<'_>],
    expected: impl Iterator<Item = (&'a bytes::Bytes, &'a OwnedRow)> + Clone,
) -> Result<(), Violation> {
    let found =
        found.iter().map(|it| (it.key, it.modified, it.create, it.version, it.lease, it.value));
    let expected = expected
        .map(|(key, it)| (&key[..], it.modified, it.create, it.version, it.lease, &it.value[..]));
    if found.clone().eq(expected.clone()) {
        return Ok(());
    }
    let show = |(key, modified, ..): (&[u8], Revision, _, _, _, _)| {
        format!("{}@{modified}", key.escape_ascii())
    };
    let (found, expected): (Vec<_>, Vec<_>) =
        (found.map(show).collect(), expected.map(show).collect());
    Err(Violation::new(format!("{what} has the keys {found:?}, which differ from {expected:?}")))
}
