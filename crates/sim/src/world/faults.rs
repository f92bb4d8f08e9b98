//! The faults of the random phase: their kinds, whom they hit, and when they expire.

use cored_store::types::LaneId;
use cored_wal::testing::Crash;

use super::{CoreIndex, World};
use crate::Plan;
use crate::draws::{Draws, log_uniform};
use crate::member::MemoryFault;
use crate::network::Behavior;
use crate::statistics::Category;
use crate::trace::Actor;

/// An ordinary fault expires after this many steps at the latest, so that it cannot take up the
/// whole run.
const STEPS_MAX: u64 = 2500;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Fault {
    Kill,
    PowerLoss,
    /// A graceful shutdown.
    Stop,
    /// All members exit at the same time.
    ExitAll,
    /// The time between an exit and the next start. The new process already exists, but it is
    /// paused and unreachable.
    Down,
    PauseCore,
    PauseMember,
    Isolate,
    /// All messages to the member are lost.
    DropIncoming,
    /// All messages from the member are lost.
    DropOutgoing,
    /// The messages to one peer are lost.
    CutOneWay,
    CutBothWays,
    /// The messages from one core to one peer are lost.
    CutCore,
    /// The messages from one core to one peer arrive only after the fault.
    StallConnection,
    StallIncoming,
    StallOutgoing,
    /// The member's messages about one lane, in both directions, arrive only after the fault.
    StallLane,
    /// Only urgent messages reach the member. The others arrive after the fault.
    StallBulk,
    ResetConnections,
    StallDisk,
    StallDisks,
    FillDisks,
    /// The member is short of memory, or has none left.
    FillMemory,
    /// The member steps down in one lane.
    LoseLane,
    TransferLeadership,
    ChangeMembers,
    RequestCheckpoint,
    MoveRange,
    /// Several clients send a request to the member at the same time.
    RequestBurst,
}

/// Each kind, with the name of its weight, and whether it needs several members.
const KINDS: [(Fault, &str, bool); 28] = [
    (Fault::Kill, "kill", false),
    (Fault::PowerLoss, "power_loss", false),
    (Fault::Stop, "stop", false),
    (Fault::ExitAll, "exit_all", true),
    (Fault::PauseCore, "pause_core", false),
    (Fault::PauseMember, "pause_member", true),
    (Fault::Isolate, "isolate", true),
    (Fault::DropIncoming, "drop_incoming", true),
    (Fault::DropOutgoing, "drop_outgoing", true),
    (Fault::CutOneWay, "cut_one_way", true),
    (Fault::CutBothWays, "cut_both_ways", true),
    (Fault::CutCore, "cut_core", true),
    (Fault::StallConnection, "stall_connection", true),
    (Fault::StallIncoming, "stall_incoming", true),
    (Fault::StallOutgoing, "stall_outgoing", true),
    (Fault::StallLane, "stall_lane", true),
    (Fault::StallBulk, "stall_bulk", true),
    (Fault::ResetConnections, "reset_connections", true),
    (Fault::StallDisk, "stall_disk", false),
    (Fault::StallDisks, "stall_disks", false),
    (Fault::FillDisks, "fill_disks", true),
    (Fault::FillMemory, "fill_memory", false),
    (Fault::LoseLane, "lose_lane", false),
    (Fault::TransferLeadership, "transfer_leadership", true),
    (Fault::ChangeMembers, "change_members", true),
    (Fault::RequestCheckpoint, "request_checkpoint", false),
    (Fault::MoveRange, "move_range", false),
    (Fault::RequestBurst, "request_burst", false),
];

impl Fault {
    /// Turns each kind on or off. Returns each as many times as its weight.
    pub(crate) fn draw_weights(draws: &mut Draws, plan: Plan) -> Vec<Fault> {
        let percent_on = draws.one_of("fault_kinds_percent", &[15, 30, 50]);
        let mut faults = Vec::new();
        for (fault, name, _) in KINDS.into_iter().filter(|kind| kind.0.is_allowed_by(plan)) {
            // These kinds have found the most bugs, and a single member has few others.
            let is_favored = !plan.changes
                || matches!(
                    fault,
                    Fault::Kill | Fault::PowerLoss | Fault::PauseCore | Fault::StallDisk
                )
                || fault == Fault::ChangeMembers;
            let factor = if is_favored { 2 } else { 1 };
            let weight = draws.by(name, |random| {
                if random.percent(factor * percent_on) { factor << random.below(4) } else { 0 }
            });
            faults.extend((0..weight).map(|_| fault));
        }
        faults
    }

    pub(super) fn is_allowed_by(self, plan: Plan) -> bool {
        let is_exit = matches!(self, Fault::Kill | Fault::PowerLoss | Fault::Stop | Fault::ExitAll);
        let needs_peers =
            KINDS.iter().any(|(fault, _, needs_peers)| *fault == self && *needs_peers);
        (plan.crashes || !is_exit) && (plan.changes || !needs_peers)
    }
}

/// A fault that lasts. It expires at the first of its deadlines.
#[derive(Clone, Copy)]
struct ActiveFault {
    fault: Fault,
    place: CoreIndex,
    /// The other member, for a fault between two.
    peer: usize,
    /// The lane, for a fault of one.
    lane: LaneId,
    until_ms: u64,
    until_step: u64,
    /// Once this many epochs have started, the fault expires within a few steps.
    until_epochs: u64,
}

#[derive(Default)]
pub(super) struct Faults {
    /// Whether the run is in its random phase.
    pub(super) is_injecting: bool,
    active: Vec<ActiveFault>,
    pub(super) stalled_disks: Vec<CoreIndex>,
}

impl World {
    /// Injects a fault of a kind that this seed has. Half of the faults hit the leader.
    pub(super) fn inject_fault(&mut self) {
        if self.settings.faults.is_empty() {
            return;
        }
        let fault = self.settings.faults[self.random.index(self.settings.faults.len())];
        let place = self.fault_target();
        self.inject(fault, place, self.settings.faults_max);
    }

    /// Injects a fault at a core of a running member. One that lasts is skipped if `active_max` are
    /// active.
    pub(super) fn inject(&mut self, fault: Fault, place: CoreIndex, active_max: usize) {
        let member = place.0;
        let peer = self.any_peer(place.0);
        if self.is_down(member) {
            return;
        }
        match fault {
            Fault::Kill => self.crash(member, Crash::Kill),
            Fault::PowerLoss => self.crash(member, Crash::Power),
            Fault::Stop => self.end(member, None),
            Fault::ExitAll => {
                let how = [None, Some(Crash::Kill), Some(Crash::Power)][self.random.index(3)];
                self.end_all(how);
            }
            Fault::ResetConnections => self.reset_connections(member, peer),
            Fault::LoseLane => {
                let lane = self.any_lane();
                self.lose(member, lane);
            }
            Fault::TransferLeadership => {
                let Some(leader) = self.leader() else { return };
                let who = Actor::Member(self.members[leader].id);
                let to = self.members[peer].id;
                self.log(who, format_args!("is told to transfer leadership to member {to}"));
                self.members[leader].order.leader().hand_to(Some(to));
                self.members[leader].cores[0].woken = true;
            }
            Fault::ChangeMembers => self.change_members(),
            Fault::RequestCheckpoint => {
                self.members[member].order.checkpoints().request();
                self.members[member].cores[0].woken = true;
            }
            Fault::MoveRange => self.move_a_range(),
            Fault::RequestBurst => self.send_burst(member),
            Fault::FillDisks if self.members[member].is_full => return,
            _ if self.faults.active.len() >= active_max => return,
            _ => return self.start_temporary_fault(fault, place, peer),
        }
        self.count_fault(fault);
    }

    /// A random core, half of the time one of the leader.
    pub(super) fn fault_target(&mut self) -> CoreIndex {
        let any = self.any_member();
        let member = match self.leader() {
            Some(leader) if self.random.coin() => leader,
            _ => any,
        };
        (member, self.random.index(self.members[member].cores.len()))
    }

    /// Another member, if there is one.
    pub(super) fn any_peer(&mut self, member: usize) -> usize {
        let others: Vec<_> = self.present().filter(|other| *other != member).collect();
        others.get(self.random.index(others.len().max(1))).copied().unwrap_or(member)
    }

    pub(super) fn any_lane(&mut self) -> LaneId {
        LaneId(self.random.below(u64::from(self.lanes)) as u16)
    }

    fn count_fault(&mut self, fault: Fault) {
        self.note(fault as u64);
        self.statistics.faults += 1;
        self.statistics.count(Category::Fault, &fault);
    }

    /// Called when a member has exited. Ends its pauses, and sometimes keeps it down.
    pub(super) fn update_faults_after_exit(&mut self, member: usize) {
        let is_removed = self.members[member].is_removed;
        let ends = |it: &ActiveFault| {
            // A scenario relies on the silence of a member that it has paused, also if that loses power.
            let is_permanent = [it.until_ms, it.until_step, it.until_epochs] == [u64::MAX; 3];
            let is_pause =
                it.fault == Fault::PauseCore || it.fault == Fault::PauseMember && !is_permanent;
            it.place.0 == member && (is_removed || is_pause || it.fault == Fault::FillDisks)
        };
        // A scenario pauses cores and cuts connections directly, which must stay as it is.
        if !self.faults.active.is_empty() {
            self.faults.active.retain(|it| !ends(it));
            self.apply_faults();
        }
        if !self.faults.is_injecting || is_removed {
            return;
        }
        let has_room = self.faults.active.len() < self.settings.faults_max;
        if has_room && self.random.percent(self.settings.downtime_percent) {
            self.start_temporary_fault(Fault::Down, (member, 0), member);
        } else if self.settings.reconnects {
            self.send_burst(member);
        }
    }

    pub(super) fn is_down(&self, member: usize) -> bool {
        self.faults.active.iter().any(|it| it.fault == Fault::Down && it.place.0 == member)
    }

    /// Starts a fault that expires after a time, after a number of steps, or soon after the next
    /// epoch has started.
    fn start_temporary_fault(&mut self, fault: Fault, place: CoreIndex, peer: usize) {
        // A cluster tolerates one such fault, and can change much while the member is away.
        let may_be_long = self.plan.members > 2 && self.faults.active.is_empty();
        let mut ms = self.settings.fault_ms_max;
        let mut steps = STEPS_MAX;
        let mut until_epochs = u64::MAX;
        match self.random.below(3) {
            _ if may_be_long && self.random.percent(self.settings.long_fault_percent) => {
                ms = u64::MAX / 2;
                steps = self.random.below(self.plan.steps);
            }
            0 => ms = log_uniform(&mut self.random, 20, ms),
            1 => steps = log_uniform(&mut self.random, 5, steps),
            // Leave enough time for an election.
            _ if self.plan.changes => {
                ms = ms.max(4000);
                until_epochs = self.statistics.epochs + 1;
            }
            _ => steps = log_uniform(&mut self.random, 5, 200),
        }
        let until_ms = self.now_ms + ms;
        let until_step = self.scheduler.step + steps;
        let permanent = self.permanent_fault(fault, place, peer);
        self.start_fault(ActiveFault { until_ms, until_step, until_epochs, ..permanent });
    }

    pub(super) fn start_permanent_fault(&mut self, fault: Fault, place: CoreIndex) {
        let peer = self.any_peer(place.0);
        let permanent = self.permanent_fault(fault, place, peer);
        self.start_fault(permanent);
    }

    fn permanent_fault(&mut self, fault: Fault, place: CoreIndex, peer: usize) -> ActiveFault {
        ActiveFault {
            fault,
            place,
            peer,
            lane: self.any_lane(),
            until_ms: u64::MAX,
            until_step: u64::MAX,
            until_epochs: u64::MAX,
        }
    }

    fn start_fault(&mut self, active: ActiveFault) {
        self.count_fault(active.fault);
        self.log_fault(active, "starts");
        if active.fault == Fault::FillDisks {
            let trace = self.trace();
            self.was_full = true;
            self.members[active.place.0].fill_disks(self.random.index(20), trace);
        }
        if active.fault == Fault::FillMemory {
            use MemoryFault::{Exhausted, Full, Overflowing, Short};
            let faults = [Short, Full, Overflowing, Exhausted];
            let fault = faults[self.random.index(faults.len())];
            self.set_memory_fault(active.place.0, Some(fault));
        }
        self.faults.active.push(active);
        self.apply_faults();
    }

    fn log_fault(&self, ActiveFault { fault, place, peer, lane, .. }: ActiveFault, what: &str) {
        let who = Actor::Core(self.members[place.0].id, place.1);
        let peer = self.members[peer].id;
        let lane = lane.0;
        self.log(who, format_args!("fault {fault:?} {what} (peer {peer}, lane {lane})"));
    }

    pub(super) fn expire_faults(&mut self) {
        let step = self.scheduler.step;
        for at in (0..self.faults.active.len()).rev() {
            let active = &mut self.faults.active[at];
            if active.until_epochs <= self.statistics.epochs {
                active.until_epochs = u64::MAX;
                active.until_step = step + log_uniform(&mut self.random, 1, 1000);
            }
            if active.until_ms <= self.now_ms || active.until_step <= step {
                self.end_fault(at);
            }
        }
    }

    /// Ends all faults, and returns the network to its default behavior.
    pub(super) fn end_faults(&mut self) {
        (0..self.faults.active.len()).rev().for_each(|at| self.end_fault(at));
        self.network.behavior = Behavior::default();
        self.network.release(u64::MAX);
    }

    pub(super) fn set_memory_fault(&mut self, member: usize, fault: Option<MemoryFault>) {
        let trace = self.trace();
        self.has_lacked_memory |= fault.is_some();
        self.was_full |= fault.is_some_and(|fault| fault != MemoryFault::Short);
        self.members[member].set_memory_fault(fault, trace);
    }

    fn end_fault(&mut self, at: usize) {
        let active = self.faults.active.remove(at);
        let trace = self.trace();
        self.log_fault(active, "expires");
        if active.fault == Fault::FillDisks {
            self.members[active.place.0].free_disks(trace);
        }
        if active.fault == Fault::FillMemory {
            self.set_memory_fault(active.place.0, None);
        }
        self.apply_faults();
    }

    /// Makes cores, disks and network match the active faults. Must also be called when a member
    /// is added.
    pub(super) fn apply_faults(&mut self) {
        self.paused.clear();
        self.faults.stalled_disks.clear();
        self.network.repair();
        for member in &mut self.members {
            member.disks_stalled = false;
            member.builds_stalled = false;
        }
        for &ActiveFault { fault, place, peer, lane, .. } in &self.faults.active {
            let member = place.0;
            let network = &mut self.network;
            for other in (0..self.members.len()).filter(|other| *other != member) {
                if matches!(fault, Fault::Down | Fault::Isolate | Fault::DropIncoming) {
                    network.interrupt(other, member);
                }
                if matches!(fault, Fault::Down | Fault::Isolate | Fault::DropOutgoing) {
                    network.interrupt(member, other);
                }
                match fault {
                    Fault::StallIncoming => network.stall(other, None, member),
                    Fault::StallOutgoing => network.stall(member, None, other),
                    _ => {}
                }
            }
            let target = &mut self.members[member];
            match fault {
                Fault::PauseCore => self.paused.push(place),
                Fault::PauseMember | Fault::Down => {
                    self.paused.extend((0..target.cores.len()).map(|core| (member, core)));
                    target.builds_stalled = true;
                }
                Fault::StallDisk => self.faults.stalled_disks.push(place),
                Fault::StallDisks => (target.disks_stalled, target.builds_stalled) = (true, true),
                Fault::CutOneWay => network.interrupt(member, peer),
                Fault::CutBothWays => {
                    network.interrupt(member, peer);
                    network.interrupt(peer, member);
                }
                Fault::CutCore => network.interrupt_core(member, place.1, peer),
                Fault::StallConnection => network.stall(member, Some(place.1), peer),
                Fault::StallLane => network.stall_lane(member, lane),
                Fault::StallBulk => network.stall_bulk(member),
                _ => {}
            }
        }
        self.network.release(self.now_ms);
    }

    pub(super) fn has_faults(&self) -> bool {
        !self.faults.active.is_empty()
    }
}
