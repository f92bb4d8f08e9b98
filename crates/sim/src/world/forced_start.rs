//! Ends a run with `--force-new-cluster`: in whatever state the random phase has left, all members
//! but one are lost. That one must continue from a state that its cluster had or was about to have,
//! and not from before anything that it has exposed.

use cored_store::types::Position;
use cored_wal::testing::Crash;

use super::World;
use super::finish::EarlyStop;
use crate::checker::Checker;
use crate::history::LoggedEntry;
use crate::leases::Leases;
use crate::trace::Actor;
use crate::users::Users;
use crate::violation::Violation;

/// Requests that the new cluster serves before its next restart.
const REQUESTS: usize = 20;

impl World {
    /// Returns false and does nothing if the chosen member is alone or has no data.
    pub(super) fn force_new_cluster(&mut self) -> Result<bool, EarlyStop> {
        let survivor = self.any_member();
        let member = &self.members[survivor];
        let exposed = member.order.position();
        let is_listed = member.list().members.iter().any(|it| it.id == member.id);
        if !is_listed || member.list().members.len() == 1 || exposed == Position::START {
            return Ok(false);
        }
        self.invariants.history.extend_to(exposed)?;
        // The branch might lack the record of a compaction that the member's checkpoint includes.
        let compacted = self.invariants.history.control_at(exposed)?.compacted;
        if self.invariants.early_compactions.last().is_some_and(|early| *early > compacted) {
            return Ok(false);
        }
        self.log(Actor::Member(member.id), format_args!("is forced to continue alone"));
        self.members[survivor].is_forced = true;
        for other in self.present().filter(|other| *other != survivor) {
            self.members[other].is_removed = true;
            self.crash(other, Crash::Kill);
        }
        let how = if self.random.coin() { Crash::Power } else { Crash::Kill };
        self.crash(survivor, how);
        let (last_epoch, _) = self.members[survivor].recovered;
        self.checker.finish(&self.invariants.history)?;
        // The survivor may not have the renewals that the others acknowledged.
        self.checker.leases = Leases::default();
        self.end_faults();
        self.configuration = self.members[survivor].list().clone();
        self.invariants.unplaced = Some(Vec::new());
        self.work_until("a forced member does not serve", |world| world.leader().is_some())?;
        self.run_until_idle()?;
        let entries = self.invariants.unplaced.take().expect("just set");
        let resume = entries.iter().find_map(LoggedEntry::resume).expect("it serves an epoch");
        let wrong = |why| Violation::new(format!("a forced start resumes at {resume}: {why}"));
        let branch = self.invariants.history.branch(exposed, last_epoch, resume).map_err(wrong)?;
        self.invariants.reset(branch);
        self.compare_member(survivor, &entries).map_err(wrong)?;

        // Clients may have seen more at other members, so they start afresh.
        let latest = self.invariants.history.states().latest();
        self.checker = Checker::resuming(latest);
        self.users = Users::default();
        for _ in 0..REQUESTS {
            self.client_acts();
            self.run_until_idle()?;
        }
        self.crash(survivor, Crash::Power);
        self.run_until_idle()?;
        self.checker.finish(&self.invariants.history)?;
        Ok(true)
    }
}
