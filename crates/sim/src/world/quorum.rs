//! Checks that no step that the cluster takes by itself costs a quorum that it had: a removal or a
//! replacement for the roster, a new member's vote, or the choice of a successor.
//!
//! A member can fail right after its last response, and no leader can know that. Both checks are
//! therefore about members that were silent before the step became due.

use cored_engine::lane::Voters;
use cored_store::redo::Configuration;

use super::finish::EarlyStop;
use super::{Fault, World};
use crate::member::{Member, RAFT_TICK_MS};
use crate::violation::Violation;

/// The faults that leave a member without any effect on the others.
const SILENCING_FAULTS: [Fault; 3] = [Fault::Down, Fault::Isolate, Fault::PauseMember];

/// For how many ticks an operator changes the membership.
const CHANGING_TICKS: usize = 30;

/// The time for a roster's additions, checkpoint copies, removals and transfers.
const ROSTER_WITHIN_MS: u64 = 60_000;

impl World {
    /// Called when `leader` has logged the membership `after`. A member that has not even logged the
    /// membership before it has been silent since. The quorum must not come to depend on one.
    pub(super) fn check_quorum_is_kept(
        &self,
        leader: usize,
        after: &Configuration,
    ) -> Result<(), Violation> {
        let before = self.members[leader].cores[0].engine.membership();
        let is_current =
            |it: &Member| it.has_started() && it.wal.latest_version() >= before.version;
        let has_quorum = |list: &Configuration, counts: &dyn Fn(&Member) -> bool| {
            let voters = Voters::from(list).voters;
            let counted = self.members.iter().filter(|it| voters.contains(&it.id) && counts(it));
            2 * counted.count() > voters.len()
        };
        if has_quorum(before, &|it| is_current(it) && !it.is_removed)
            && !has_quorum(after, &is_current)
        {
            let [before, after] = [before, after].map(|list| Voters::from(list).voters);
            return Err(Violation::new(format!(
                "the quorum needs a silent member once the voters {before:?} become {after:?}"
            )));
        }
        Ok(())
    }

    /// A minority of an idle cluster falls silent, and the membership or the roster is changed. The
    /// others must stay a quorum, reach a roster that omits the minority, and accept writes.
    pub(super) fn change_without_minority(&mut self) -> Result<(), EarlyStop> {
        self.calm_down();
        self.be_idle()?;
        let (silent, faults) = self.disable_minority(&SILENCING_FAULTS);
        if silent.is_empty() {
            self.end_faults();
            return Ok(());
        }
        let leader = |world: &World| world.leaders().find(|it| !silent.contains(it));
        self.work_until("a majority elects no leader", |world| leader(world).is_some())?;
        // Otherwise the changes begin while the minority still seems to respond.
        if self.random.coin() {
            self.transfer_without(&silent)?;
        }
        let has_lost_quorum = |world: &World| !world.is_quorum(&world.configuration, &silent);
        if self.settings.has_roster {
            let roster = self.apply_roster_without(&silent)?;
            self.work_within(ROSTER_WITHIN_MS, "a silent minority blocks the roster", |world| {
                world.listed_hosts() == roster || has_lost_quorum(world)
            })?;
        } else {
            for _ in 0..CHANGING_TICKS {
                if self.random.one_in(3) {
                    self.change_members();
                }
                self.work_for(RAFT_TICK_MS)?;
            }
        }
        if has_lost_quorum(self) {
            return Err(self.stuck("a change makes the quorum depend on a silent member").into());
        }
        self.write_without(&silent, &faults)?;
        self.end_faults();
        self.run_until_idle()?;
        // A change whose request has failed can still wait for its round.
        self.be_idle()?;
        self.settle()?;
        self.restore_roster_size()
    }

    /// Once the leader has noticed the silence, it hands over as it does before a shutdown or its
    /// removal. It must choose a successor that responds, so that nobody waits for a timeout.
    fn transfer_without(&mut self, silent: &[usize]) -> Result<(), EarlyStop> {
        let election_ms = self.election_timeout_ms();
        (0..3 * election_ms / RAFT_TICK_MS).try_for_each(|_| self.work_for(RAFT_TICK_MS))?;
        let leader = self.leaders().find(|it| !silent.contains(it));
        let Some(leader) = leader else { return Ok(()) };
        if Voters::from(&self.configuration).voters.len() == 1 {
            return Ok(());
        }
        let epoch = self.members[leader].order.epoch();
        self.members[leader].order.leader().hand_to(None);
        self.members[leader].cores[0].woken = true;
        self.work_within(election_ms, "a transfer needs an election timeout", |world| {
            world.leaders().any(|it| world.members[it].order.epoch() > epoch)
        })
    }
}
