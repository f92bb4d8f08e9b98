//! Changes the role of all of a member's cores in one step, in place of the server's barrier (R7).

use cored_engine::order::Role;

use super::World;
use crate::member::{Core, Member, Phase};
use crate::statistics::Category;
use crate::trace::Actor;

impl Core {
    /// Whether the core has finished its last turn in a role, and waits for the other cores.
    pub(crate) fn is_at_barrier(&self) -> bool {
        self.phase == Phase::Resting && self.engine.wants_role_change()
    }
}

impl World {
    /// Whether all of a member's cores are at the barrier. One paused core stalls them all.
    pub(super) fn can_change_role(&self, member: usize) -> bool {
        let mut cores = self.members[member].cores.iter().enumerate();
        cores.all(|(at, core)| core.is_at_barrier() && !self.paused.contains(&(member, at)))
    }

    pub(super) fn change_role(&mut self, member: usize) {
        let trace = self.trace();
        let Member { id, cores, release, clock, .. } = &mut self.members[member];
        let before = cores[0].engine.role();
        release.run(|| {
            let leave = |core: &mut Core| {
                core.engine.leave_role(core.inbox.drain(..).collect(), &mut core.fx)
            };
            let changes: Vec<_> = cores.iter_mut().map(leave).collect();
            for (core, change) in cores.iter_mut().zip(changes) {
                core.engine.enter_role(change, clock.now_ms(trace.now_ms), &mut core.fx);
            }
        });
        let who = Actor::Member(*id);
        let role = cores[0].engine.role();
        // The role changes nowhere else, so this holds in every turn.
        assert!(cores.iter().all(|core| core.engine.role() == role), "all cores have one role");
        self.statistics.epochs += u64::from(matches!(role, Role::Leading(_)));
        self.triggers.observe(self.statistics.count(Category::Role, &role));
        match (before, role) {
            (_, Role::Leading(epoch)) => trace.line(who, format_args!("leads epoch {epoch}")),
            (Role::Leading(epoch), _) => trace.line(who, format_args!("leaves epoch {epoch}")),
            _ => trace.line(who, format_args!("gives up its lanes")),
        }
    }
}
