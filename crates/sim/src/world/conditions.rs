//! Checks that an outage does not look healthy, and that a healthy cluster has no condition.

use std::collections::BTreeSet;

use cored_conditions::{EngineConditions, Finding};
use cored_engine::request::{Error, Reply};

use super::World;
use crate::member::Member;
use crate::violation::Violation;

/// Writes that fail for this long must have a condition. A single one can take 7 s to time out.
const REPORTED_WITHIN_MS: u64 = 10_000;

/// A time in which writes have failed, and none has succeeded.
#[derive(Default)]
pub(super) struct Outage {
    since_ms: u64,
    last_failure_ms: u64,
    is_reported: bool,
    /// By member.
    conditions: Vec<EngineConditions>,
}

fn find(member: &Member, conditions: &mut EngineConditions, now_ms: u64) -> Vec<Finding> {
    let health = member.cores.first().and_then(|core| core.engine.health());
    health.map(|it| conditions.find(&it, &BTreeSet::new(), now_ms)).unwrap_or_default()
}

impl World {
    /// Call with the reply to each request.
    pub(super) fn check_outage(
        &mut self,
        id: u64,
        reply: &Result<Reply, Error>,
    ) -> Result<(), Violation> {
        let is_put =
            self.checker.request(id).and_then(|it| it.cost_bytes()).is_some_and(|it| it > 0);
        // The engine of a standby rejects puts, which the server would pass to the source.
        if !is_put || !self.has_taken_over() {
            return Ok(());
        }
        if !matches!(
            reply,
            Err(Error::NoLeader | Error::Timeout | Error::LeaderChanged | Error::NoSpace)
        ) {
            self.outage = None;
            return Ok(());
        }
        let now_ms = self.now_ms;
        // Nobody has tried in between.
        self.outage.take_if(|outage| now_ms > outage.last_failure_ms + REPORTED_WITHIN_MS);
        let outage =
            self.outage.get_or_insert_with(|| Outage { since_ms: now_ms, ..Outage::default() });
        outage.last_failure_ms = now_ms;
        self.watch_outage();
        if self
            .outage
            .as_ref()
            .is_some_and(|it| !it.is_reported && now_ms > it.since_ms + REPORTED_WITHIN_MS)
        {
            return Err(
                self.stuck("writes keep failing, and no member has a condition that says so")
            );
        }
        Ok(())
    }

    /// Call at every tick.
    pub(super) fn watch_outage(&mut self) {
        let Some(outage) = self.outage.as_mut().filter(|outage| !outage.is_reported) else {
            return;
        };
        outage.conditions.resize_with(self.members.len(), EngineConditions::default);
        // A thread outside the engine reports a core or a disk that has stalled.
        outage.is_reported = !self.paused.is_empty();
        for (member, conditions) in self.members.iter().zip(&mut outage.conditions) {
            let found = find(member, conditions, self.now_ms);
            let says_so =
                member.disks_stalled || found.iter().any(|it| it.kind.impact().fails_writes());
            outage.is_reported |= says_so && !member.is_removed;
        }
    }

    /// Once the faults have ended, only the alarms that clients have raised may be left.
    pub(super) fn check_conditions_clear(&mut self) -> Result<(), super::finish::EarlyStop> {
        self.work_until("a condition outlasts the faults", |world| {
            let mut found = world
                .present()
                .flat_map(|at| find(&world.members[at], &mut EngineConditions::default(), 0));
            found.all(|finding| finding.alarm.is_some())
        })
    }
}
