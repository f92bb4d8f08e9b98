//! Aims faults at protocol events. A uniformly random fault rarely hits a window of one step, but
//! such windows open right after a member sends, logs or syncs something, or reaches a probe.
//!
//! An event is anything that the [statistics](crate::statistics) count, so a new variant of a
//! message or record is covered without a change here. A trigger fires in two ways:
//!
//! - The seed arms a few kinds of events, each with one fault that then follows it repeatedly.
//! - Any kind can fire with any fault while it is still rare in this run.
//!
//! Many bugs need a second fault while the first one lasts, so one that fires may schedule another.

use std::collections::BTreeMap;

use cored_store::probe;

use super::{CoreIndex, Fault, World};
use crate::draws::{Draws, log_uniform};
use crate::statistics::{Category, Event, Name};
use crate::trace::Actor;
use crate::{Plan, Random};

/// The faults that can follow an event, each as many times as its weight.
const FAULTS: [Fault; 20] = [
    Fault::PowerLoss,
    Fault::PowerLoss,
    Fault::PowerLoss,
    Fault::Kill,
    Fault::PauseCore,
    Fault::PauseCore,
    Fault::PauseMember,
    Fault::Isolate,
    Fault::StallIncoming,
    Fault::StallLane,
    Fault::ResetConnections,
    Fault::StallDisk,
    Fault::StallDisk,
    Fault::StallDisks,
    Fault::LoseLane,
    Fault::ChangeMembers,
    Fault::RequestCheckpoint,
    Fault::RequestCheckpoint,
    Fault::MoveRange,
    Fault::RequestBurst,
];

/// A follow-up fault comes within this many steps.
const FOLLOW_UP_STEPS_MAX: u64 = 400;

pub(crate) struct Triggers {
    seed: u64,
    random: Random,
    faults: Vec<Fault>,
    /// The share of all kinds that are armed.
    armed_percent: u64,
    /// The chance that a kind fires the first time that it occurs. It falls with the square of the
    /// count.
    rare_percent: u64,
    /// The chance that a fault has a follow-up.
    follow_up_percent: u64,
    /// After firing, a kind rests for up to this many steps.
    rest_steps_max: u64,
    /// No trigger fires before this step, or all would hit the first election.
    first_step: u64,
    /// The current step of the random phase, or `None` outside of it.
    pub(super) step: Option<u64>,
    /// The step at which each kind that has fired can do so again.
    resting: BTreeMap<(Category, Name), u64>,
    fired: Vec<(Event, Fault)>,
    /// Each with its step, and the core of the fault before it.
    follow_ups: Vec<(u64, CoreIndex)>,
}

impl Triggers {
    pub(crate) fn draw(draws: &mut Draws, plan: Plan) -> Triggers {
        let seed = draws.by("triggers", Random::number);
        let steps = plan.steps.max(100);
        Triggers {
            seed,
            random: Random::new(seed),
            faults: FAULTS.into_iter().filter(|fault| fault.is_allowed_by(plan)).collect(),
            armed_percent: draws.one_of("armed_percent", &[0, 1, 2, 3]),
            rare_percent: draws.one_of("rare_percent", &[0, 3, 10, 25]),
            follow_up_percent: draws.one_of("follow_up_percent", &[0, 30, 60]),
            rest_steps_max: draws.one_of("trigger_rest_steps", &[steps / 10, steps / 2]),
            first_step: draws.by("first_trigger_step", |it| log_uniform(it, steps / 50, steps / 3)),
            step: None,
            resting: BTreeMap::new(),
            fired: Vec::new(),
            follow_ups: Vec::new(),
        }
    }

    /// Decides whether a fault follows this event. [`World::fire_triggers`] injects it.
    pub(super) fn observe(&mut self, event: Event) {
        let Some(step) = self.step.filter(|step| *step >= self.first_step) else { return };
        let Event { category, name, count } = event;
        let mut of_kind = name.random(self.seed ^ category as u64);
        let fault = if self.random.below(100 * count * count) < self.rare_percent {
            self.random.index(self.faults.len())
        } else if of_kind.percent(self.armed_percent) && self.random.coin() {
            of_kind.index(self.faults.len())
        } else {
            return;
        };
        let rests_until = self.resting.entry((category, name)).or_default();
        if *rests_until <= step {
            *rests_until = step + self.random.below(self.rest_steps_max);
            self.fired.push((event, self.faults[fault]));
        }
    }
}

impl World {
    /// Injects the faults that follow the latest events, which happened at `place`. Returns whether
    /// there were any.
    pub(super) fn fire_triggers(&mut self, place: CoreIndex) -> bool {
        self.count_probes();
        let mut has_fired = false;
        while let Some((Event { category, name, .. }, fault)) = self.triggers.fired.pop() {
            has_fired = true;
            let who = Actor::Core(self.members[place.0].id, place.1);
            self.log(who, format_args!("trigger {category:?} \"{name}\" fires {fault:?}"));
            self.statistics.triggers += 1;
            // What the member has just sent may or may not arrive despite the fault.
            if self.random.coin() {
                let sent = self.network.take_where(|from, _| from == place.0);
                sent.into_iter().for_each(|packet| self.arrive(packet));
            }
            self.inject_near(fault, place, 85);
            // A restart has events too.
            self.count_probes();
        }
        has_fired
    }

    pub(super) fn inject_follow_ups(&mut self) {
        let step = self.scheduler.step;
        while let Some(at) = self.triggers.follow_ups.iter().position(|(due, _)| *due <= step) {
            let (_, place) = self.triggers.follow_ups.remove(at);
            let fault = self.triggers.faults[self.random.index(self.triggers.faults.len())];
            self.inject_near(fault, place, 60);
        }
    }

    /// Injects a fault, in `percent` of the cases at `place`, and perhaps schedules a follow-up.
    fn inject_near(&mut self, fault: Fault, (member, core): CoreIndex, percent: u64) {
        // The member may have exited since, or restarted with fewer cores.
        let cores = self.members[member].cores.len();
        let is_here = cores > 0 && self.random.percent(percent);
        let place = if is_here { (member, core % cores) } else { self.fault_target() };
        self.inject(fault, place, self.settings.faults_max + 1);
        if self.random.percent(self.triggers.follow_up_percent) {
            let due = self.scheduler.step + log_uniform(&mut self.random, 1, FOLLOW_UP_STEPS_MAX);
            self.triggers.follow_ups.push((due, place));
        }
    }

    pub(super) fn count_probes(&mut self) {
        for name in probe::take() {
            self.triggers.observe(self.statistics.count_probe(name));
        }
    }
}
