//! The random phase of a run. Each step advances one of the cores, disks and connections that have
//! work, and may add a request or a fault. If nothing has work, time jumps ahead.

use cored_engine::Input;
use cored_wal::Disk as _;

use super::finish::EarlyStop;
use super::settings::Settings;
use super::{CoreIndex, Fault, World};
use crate::Random;
use crate::draws::log_uniform;
use crate::member::Phase;
use crate::statistics::Name;
use crate::trace::Actor;
use crate::violation::Violation;

/// Timers fire at this interval. Each core gets a tick in every fifth slot, so every 100 ms.
const SLOT_MS: u64 = 20;

const DESCHEDULED_STEPS_MAX: u64 = 200;

/// Something that can run.
#[derive(Clone, Copy)]
enum Task {
    Core(CoreIndex),
    Disk(CoreIndex),
    Network,
}

#[derive(Default)]
pub(super) struct Scheduler {
    pub(super) step: u64,
    /// The part of the time that is below a millisecond.
    fraction_us: u64,
    /// The latest slot whose timers have fired.
    slot: u64,
    /// Determines the speed of each task, until it is drawn again.
    speeds: u64,
    /// A core that was preempted in a turn, and until this step runs only if nothing else can.
    descheduled: Option<(CoreIndex, u64)>,
    /// The tasks that have work, each with the sum of the weights up to and including it.
    runnable: Vec<(u64, Task)>,
}

impl Scheduler {
    /// Adds a task with a weight of `share` times its speed, which is at most 2 to the `skew`.
    fn add(&mut self, task: Task, share: u64, skew: u64) {
        let number = match task {
            Task::Network => 0,
            Task::Core((member, core)) => (member << 16) + 2 * core + 1,
            Task::Disk((member, disk)) => (member << 16) + 2 * disk + 2,
        };
        let speed = Random::new(self.speeds ^ number as u64).scaled(skew + 1);
        let sum = self.runnable.last().map_or(0, |(sum, _)| *sum);
        self.runnable.push((sum + (share << speed), task));
    }
}

impl World {
    pub(super) fn run_random_phase(&mut self) -> Result<(), EarlyStop> {
        self.network.behavior = self.settings.network;
        self.faults.is_injecting = true;
        for _ in 0..self.plan.steps {
            self.triggers.step = Some(self.scheduler.step);
            self.disturb();
            let had_work = self.advance()?;
            if !had_work && self.random.one_in(4) {
                self.client_acts();
            }
            self.statistics.steps += 1;
            self.statistics.steps_with_leader += u64::from(self.has_running_leader());
        }
        self.faults.is_injecting = false;
        self.members.iter_mut().for_each(|member| member.pin = None);
        self.triggers.step = None;
        Ok(())
    }

    fn has_running_leader(&self) -> bool {
        let is_running = |at: usize| self.paused.iter().all(|place| place.0 != at);
        self.leaders().any(is_running)
    }

    /// True once in `period` calls on average, and never if it is 0.
    pub(super) fn is_due(&mut self, period: u64) -> bool {
        period > 0 && self.random.one_in(period)
    }

    /// Lets clients, operators and faults act.
    fn disturb(&mut self) {
        if self.following.is_some() {
            self.replicator_acts();
        }
        if self.is_due(self.settings.request_period * self.settings.burst_max.div_ceil(2)) {
            (0..=self.random.below(self.settings.burst_max)).for_each(|_| self.client_acts());
        }
        if self.is_due(self.settings.watch_period) {
            self.watcher_acts();
        }
        if self.is_due(self.settings.move_period) || self.is_due(5) && self.has_few_ranges() {
            self.move_a_range();
        }
        if self.is_due(self.settings.checkpoint_period) {
            let place = self.any_core();
            self.inject(Fault::RequestCheckpoint, place, 0);
        }
        if self.is_due(self.settings.alarm_period) {
            self.change_an_alarm();
        }
        if self.is_due(self.settings.step_down_period) && self.has_records_in_flight() {
            self.inject(Fault::LoseLane, (0, 0), 0);
        }
        if self.plan.changes && self.is_due(self.settings.member_change_period) {
            self.change_members();
        }
        if self.plan.releases && self.is_due(300) {
            self.operate(true);
        }
        if self.is_due(self.settings.fault_period) {
            self.inject_fault();
        }
        self.inject_follow_ups();
    }

    fn has_records_in_flight(&self) -> bool {
        let mut orders = self.leaders().map(|at| &self.members[at].order);
        orders.any(|order| order.counter() > order.position())
    }

    fn has_few_ranges(&self) -> bool {
        let ranges = |at: usize| self.members[at].cores[0].engine.control().map.starts().len();
        self.lanes > 1 && self.leader().is_some_and(|at| ranges(at) < self.settings.ranges_min)
    }

    /// Runs one task and advances the time. Returns whether any task had work.
    pub(super) fn advance(&mut self) -> Result<bool, EarlyStop> {
        self.check_time()?;
        self.scheduler.step += 1;
        self.expire_faults();
        if self.is_due(self.settings.skew_period) {
            self.scheduler.speeds = self.random.number();
        }
        if self.is_due(40) {
            self.receive_a_watch_response();
        }
        if self.is_due(self.settings.background_period) {
            let member = self.any_member();
            self.run_jobs(member, self.faults.is_injecting);
            self.fire_triggers((member, 0));
        }
        let task = self.choose_task();
        match task {
            Some(Task::Core(place)) => self.run_turn(place)?,
            Some(Task::Disk(place)) => self.finish_io(place),
            // Messages come in bursts, and delivering one is much less work than a turn.
            Some(Task::Network) => {
                (0..=self.network.len().min(64) / 4).for_each(|_| self.deliver_packet());
            }
            None => self.now_ms += SLOT_MS - self.now_ms % SLOT_MS,
        }
        let elapsed_us = self.scheduler.fraction_us + self.settings.step_us;
        self.now_ms += elapsed_us / 1000;
        self.scheduler.fraction_us = elapsed_us % 1000;
        self.check_time()?;
        if self.now_ms / SLOT_MS > self.scheduler.slot {
            self.scheduler.slot = self.now_ms / SLOT_MS;
            self.fire_timers();
        }
        Ok(task.is_some())
    }

    fn choose_task(&mut self) -> Option<Task> {
        let skew = self.settings.skew;
        self.scheduler.runnable.clear();
        let step = self.scheduler.step;
        let descheduled = self.scheduler.descheduled.filter(|(_, until)| *until > step);
        if !self.network.is_empty() {
            self.scheduler.add(Task::Network, self.network.len().min(64) as u64, skew);
        }
        for member in 0..self.members.len() {
            for core in 0..self.members[member].cores.len() {
                let place = (member, core);
                if self.core_has_work(place) && descheduled.is_none_or(|(it, _)| it != place) {
                    self.scheduler.add(Task::Core(place), 1, skew);
                }
                if self.disk_has_work(place) {
                    self.scheduler.add(Task::Disk(place), 1, skew);
                }
            }
        }
        if self.scheduler.runnable.is_empty() && self.scheduler.descheduled.take().is_some() {
            return self.choose_task();
        }
        let runnable = &self.scheduler.runnable;
        let drawn = self.random.below(runnable.last()?.0);
        let (_, task) = runnable[runnable.partition_point(|(sum, _)| *sum <= drawn)];
        self.note(drawn);
        Some(task)
    }

    pub(super) fn core_has_work(&self, place: CoreIndex) -> bool {
        let member = &self.members[place.0];
        let core = &member.cores[place.1];
        if core.is_at_barrier() {
            return self.can_change_role(place.0);
        }
        let has_work = core.phase != Phase::Resting
            || core.wants_turn()
            || member.disks[place.1].has_completions();
        has_work && !self.paused.contains(&place)
    }

    pub(super) fn disk_has_work(&self, place: CoreIndex) -> bool {
        let member = &self.members[place.0];
        let disk = &member.disks[place.1];
        let is_stalled = member.disks_stalled || self.faults.stalled_disks.contains(&place);
        let has_reads = member.can_finish_read(place.1);
        !is_stalled && (has_reads || disk.is_busy() && !disk.in_flight().is_empty())
    }

    /// Runs a core to the end of its turn, unless it is preempted.
    fn run_turn(&mut self, place: CoreIndex) -> Result<(), Violation> {
        let crashes = self.statistics.crashes;
        loop {
            self.run_core(place)?;
            if self.fire_triggers(place) || self.statistics.crashes != crashes {
                return Ok(());
            }
            if self.members[place.0].cores[place.1].phase == Phase::Resting {
                return if self.is_due(4) { self.check_wake_ups(place.0) } else { Ok(()) };
            }
            if self.sends_late(place) {
                self.deschedule(place);
                return Ok(());
            }
            if self.is_due(self.settings.preemption) {
                if self.is_due(self.settings.deschedule_period) {
                    self.deschedule(place);
                }
                return Ok(());
            }
        }
    }

    /// Whether the next message that a core sends to another is of a kind that this seed delays.
    fn sends_late(&mut self, (member, core): CoreIndex) -> bool {
        let Settings { late_kinds_percent, kinds_seed, .. } = self.settings;
        let Some((_, message)) = self.members[member].cores[core].mesh.front() else {
            return false;
        };
        late_kinds_percent > 0
            && self.random.coin()
            && Name::of(message, 2).random(kinds_seed).percent(late_kinds_percent)
    }

    fn deschedule(&mut self, place: CoreIndex) {
        let steps = log_uniform(&mut self.random, 4, DESCHEDULED_STEPS_MAX);
        self.scheduler.descheduled = Some((place, self.scheduler.step + steps));
    }

    /// Completes one of a disk's operations, in any order.
    fn finish_io(&mut self, place @ (member, disk): CoreIndex) {
        let reads = self.members[member].cores[disk].reads.len();
        let writes = self.members[member].disks[disk].in_flight().len();
        if reads > 0 && self.random.index(reads + writes) < reads {
            return self.finish_read(place);
        }
        let trace = self.trace();
        let member = &self.members[member];
        let operation = self.random.index(member.disks[disk].in_flight().len());
        trace.disk_write(Actor::Disk(member.id, disk), &member.disks[disk], operation);
        member.disks[disk].finish(operation);
    }

    pub(super) fn finish_read(&mut self, (member, core): CoreIndex) {
        let may_fail = self.faults.is_injecting && self.plan.disk_faults;
        let fails = may_fail && self.is_due(self.settings.failed_read_period);
        self.has_failed_read |= fails;
        let trace = self.trace();
        let core = &mut self.members[member].cores[core];
        let (id, read) = core.reads.swap_remove(self.random.index(core.reads.len()));
        let bytes = read.bytes();
        let values = read.run().inspect_err(|error| assert!(self.is_corrupt, "{error}"));
        let values = if fails { None } else { values.ok() };
        let outcome = if values.is_some() { "reads" } else { "fails to read" };
        trace.line(core.who, format_args!("{outcome} {bytes} bytes of values for {id:?}"));
        core.inputs.push_back(Input::Read(id, values));
    }

    fn fire_timers(&mut self) {
        let slot = self.scheduler.slot as usize;
        self.network.release(self.now_ms);
        self.watch_outage();
        for member in self.present() {
            self.run_threads(member);
            self.fire_triggers((member, 0));
            for core in 0..self.members[member].cores.len() {
                let last = self.members[member].cores[core].inputs.back();
                let has_tick = matches!(last, Some(Input::Tick { .. }));
                if (slot + 2 * member + 3 * core).is_multiple_of(5) && !has_tick {
                    self.tick((member, core));
                }
            }
        }
    }
}
