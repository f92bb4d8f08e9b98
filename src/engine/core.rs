//! What all parts of the engine use: the lanes and shards of this core, its copy of the control
//! state, the shared revision counter and watermark, messages to other cores, and answers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use super::requests::{self, answers::Answers};
use super::waiting::{Then, Waiting};
use crate::cluster::Named;
use crate::control::ControlState;
use crate::engine::lanes::proposals::TrackedRecord;
use crate::engine::lanes::state::LaneState;
use crate::engine::members::membership::Membership;
use crate::engine::message::{CoreMessage, Message, Origin};
use crate::engine::peer_message::PeerMessage;
use crate::engine::turn::Effects;
use crate::keys::{CoreId, LaneId, Revision};
use crate::order::Order;
use crate::redo::{self, Record};
use crate::release::Release;
use crate::request::{Answer, Error, Reply, RequestId};
use crate::shard::{Context, Outgoing};

/// What a core does with entries that are committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum EpochRole {
    /// Installs them in the order of revisions, as far as the leader allows (R8). A member begins
    /// with this role.
    Following,
    /// Nothing: the member leads this epoch, and has installed its own writes already.
    Leading(u64),
    /// Keeps them for later, because not all cores of the member have left this epoch.
    Leaving(u64),
}

/// What a core can answer after a start. It never goes back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Readiness {
    /// Nothing from its own data, which may be older than what it has shown before.
    Starting,
    /// The member has installed everything that its logs prove to be committed.
    Restored,
    /// The drive loop was told that this core can serve clients.
    Open,
}

/// Messages that wait on this core.
#[derive(Default)]
struct Mailbox {
    /// Messages of this core to itself.
    local: VecDeque<Message>,
    /// Messages that must be sent after the events of this turn (R11).
    after_events: Vec<(CoreId, Message)>,
    /// Messages that wait for a newer range map, each with the version that it needs.
    awaiting_map: Vec<(u64, Message)>,
    /// Messages of an epoch that has not begun on this core yet.
    early: Vec<(CoreId, CoreMessage)>,
}

/// See the module's documentation. Fields that change by a rule are private, and their methods tell the rule.
pub(super) struct Core {
    pub(super) id: CoreId,
    /// Number of cores.
    pub(super) core_count: u16,
    /// Number of lanes of all cores.
    pub(super) lane_count: u16,
    pub(super) order: Arc<Order>,
    pub(super) members: Membership,
    /// On the coordinator: the marks of the members that this one is connected with, and its own.
    pub(super) marks: BTreeMap<u64, u64>,
    /// On the coordinator: the releases of the members that this one was connected with, and its own.
    pub(super) releases: BTreeMap<u64, Release>,
    /// While this member leads: members that lack much in the lanes of a core, by core. The coordinator knows this of all
    /// cores, the others only of themselves.
    behind: BTreeMap<CoreId, BTreeSet<u64>>,
    role: EpochRole,
    /// The newest epoch that has ended, as far as this core knows.
    ended: u64,
    /// This core's copy of the control state (R13).
    pub(super) control: ControlState,
    /// The lanes of this core with their shards, in ascending order.
    pub(super) lanes: Vec<LaneState>,
    pub(super) answers: Answers,
    pub(super) waiting: Waiting,
    mailbox: Mailbox,
    /// The events of this turn, for the cores whose clients watch the keys.
    pub(super) outgoing: Outgoing,
    next_operation: u64,
    now_ms: u64,
    readiness: Readiness,
    is_stopping: bool,
    /// Why this member has just given the lead up, or no longer follows the leader. For the log.
    lead_ends: Option<&'static str>,
    wants_turn: bool,
    turn_watermark: Revision,
}

impl Core {
    /// The core `id` of a member with `core_count` cores and `lane_count` lanes.
    pub(super) fn new(
        id: CoreId,
        (core_count, lane_count): (u16, u16),
        order: Arc<Order>,
        members: Membership,
        control: ControlState,
        lanes: Vec<LaneState>,
    ) -> Core {
        Core {
            id,
            core_count,
            lane_count,
            order,
            members,
            marks: BTreeMap::new(),
            releases: BTreeMap::new(),
            behind: BTreeMap::new(),
            role: EpochRole::Following,
            ended: 0,
            control,
            lanes,
            answers: Answers::new(),
            waiting: Waiting::default(),
            mailbox: Mailbox::default(),
            outgoing: Outgoing::default(),
            next_operation: 1,
            now_ms: 0,
            readiness: Readiness::Starting,
            is_stopping: false,
            lead_ends: None,
            wants_turn: true,
            turn_watermark: Revision::ZERO,
        }
    }

    /// The time in milliseconds. It never falls.
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Sets the time, unless it is later already.
    pub(super) fn advance(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Whether this is the core of lane 0, which has the coordinator.
    pub(super) fn is_coordinator(&self) -> bool {
        self.id == CoreId(0)
    }

    /// A member with its name, for the log.
    pub(super) fn named(&self, member: u64) -> Named {
        let known = self.control.known_members(&self.members.configuration);
        let known = known.members.iter().find(|known| known.id == member);
        known.map_or_else(|| Named { id: member, name: String::new() }, Named::of)
    }

    /// Loads the watermark for a new turn.
    pub(super) fn begin_turn(&mut self) {
        self.turn_watermark = self.order.watermark();
        self.wants_turn = false;
    }

    /// The watermark at the beginning of this turn. Watchers get the events up to it (R11).
    pub(super) fn turn_watermark(&self) -> Revision {
        self.turn_watermark
    }

    /// There is work left, so the next turn begins at once, even without an input.
    pub(super) fn want_turn(&mut self) {
        self.wants_turn = true;
    }

    pub(super) fn want_turn_if(&mut self, has_work: bool) {
        self.wants_turn |= has_work;
    }

    pub(super) fn wants_turn(&self) -> bool {
        self.wants_turn
    }

    /// Whether this member has installed everything that its logs prove to be committed. It stays true.
    pub(super) fn is_restored(&self) -> bool {
        self.readiness >= Readiness::Restored
    }

    pub(super) fn note_restored(&mut self) {
        self.readiness = self.readiness.max(Readiness::Restored);
    }

    /// Whether this core serves clients. It stays true.
    pub(super) fn is_open(&self) -> bool {
        self.readiness == Readiness::Open
    }

    /// Tells the drive loop that this core can serve clients.
    pub(super) fn open(&mut self, fx: &mut Effects) {
        self.readiness = Readiness::Open;
        fx.serves = true;
    }

    /// Whether the member was told to stop. It stays true.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// On the coordinator: steps down in lane 0, which ends the epoch (R6). A `successor` stands for election at once. The
    /// `reason` is for the log.
    pub(super) fn give_up_lead(
        &mut self,
        successor: Option<u64>,
        reason: &'static str,
        fx: &mut Effects,
    ) {
        let group = &mut self.lanes[0].group;
        match successor {
            Some(to) => fx.peers.push((to, PeerMessage::Raft(LaneId(0), group.hand_to(to)))),
            None => group.step_down(),
        }
        self.lead_ends = Some(reason);
        self.want_turn();
    }

    /// Notes for the log why this member has just given the lead up, or no longer follows the leader.
    pub(super) fn note_why_lead_ends(&mut self, reason: &'static str) {
        self.lead_ends = Some(reason);
    }

    pub(super) fn take_why_lead_ends(&mut self) -> Option<&'static str> {
        self.lead_ends.take()
    }

    /// Notes the members that lack much in the lanes of `core`. Returns whether that is news.
    pub(super) fn note_behind(&mut self, core: CoreId, members: &BTreeSet<u64>) -> bool {
        self.behind.insert(core, members.clone()).as_ref() != Some(members)
    }

    /// On the coordinator of the leader: whether a member has nearly all entries of all lanes.
    pub(super) fn has_caught_up(&self, member: u64) -> bool {
        self.lanes[0].group.has_caught_up(member)
            && !self.behind.values().any(|behind| behind.contains(&member))
    }

    pub(super) fn role(&self) -> EpochRole {
        self.role
    }

    /// Begins to serve as part of the leader of `epoch`.
    pub(super) fn lead(&mut self, epoch: u64) {
        self.role = EpochRole::Leading(epoch);
        self.want_turn();
    }

    /// Leaves `epoch`, and removes the requests and messages that belong to it (R6).
    pub(super) fn leave(&mut self, epoch: u64) {
        self.role = EpochRole::Leaving(epoch);
        self.answers.leave();
        self.waiting.leave();
        self.behind.clear();
        let Mailbox { local, after_events, awaiting_map, early: _ } = &mut self.mailbox;
        awaiting_map.retain(|(_, message)| !message.is_of_epoch());
        local.retain(|message| !message.is_of_epoch());
        after_events.retain(|(_, message)| !message.is_of_epoch());
        self.lanes.iter_mut().for_each(LaneState::leave);
    }

    /// Begins to follow, after all cores have left the epoch.
    pub(super) fn follow(&mut self) {
        self.role = EpochRole::Following;
        self.want_turn();
    }

    /// Whether this core knows that `epoch`, or a later one, has ended.
    pub(super) fn has_ended(&self, epoch: u64) -> bool {
        epoch <= self.ended
    }

    pub(super) fn note_ended(&mut self, epoch: u64) {
        self.ended = self.ended.max(epoch);
    }

    /// Whether this core installs what another member, or an earlier epoch, has written.
    pub(super) fn follows(&self) -> bool {
        self.role == EpochRole::Following
    }

    /// Whether this core serves as part of the leader.
    pub(super) fn leads(&self) -> bool {
        matches!(self.role, EpochRole::Leading(_))
    }

    /// Whether this core has left an epoch, and does not follow yet.
    pub(super) fn leaves(&self) -> bool {
        matches!(self.role, EpochRole::Leaving(_))
    }

    /// The epoch of the messages that this core sends; 0 if it serves none.
    pub(super) fn epoch(&self) -> u64 {
        match self.role {
            EpochRole::Leading(epoch) => epoch,
            EpochRole::Following | EpochRole::Leaving(_) => 0,
        }
    }

    /// The release whose members must be able to read what this core writes and sends.
    pub(super) fn release(&self) -> Release {
        self.control.version.release
    }

    /// The Raft term of this core's first lane, for the headers of responses.
    pub(super) fn term(&self) -> u64 {
        self.lanes.first().map_or(0, |state| state.group.term())
    }

    pub(super) fn core_of(&self, lane: LaneId) -> CoreId {
        CoreId(lane.0 % self.core_count)
    }

    /// The place of one of this core's lanes in [`Core::lanes`].
    pub(super) fn lane_index(&self, lane: LaneId) -> usize {
        assert_eq!(self.core_of(lane), self.id, "{lane:?} is on another core");
        usize::from(lane.0 / self.core_count)
    }

    pub(super) fn lane(&mut self, lane: LaneId) -> &mut LaneState {
        let at = self.lane_index(lane);
        &mut self.lanes[at]
    }

    pub(super) fn all_cores(&self) -> impl Iterator<Item = CoreId> + use<> {
        (0..self.core_count).map(CoreId)
    }

    pub(super) fn other_cores(&self) -> impl Iterator<Item = CoreId> + use<> {
        let this = self.id;
        self.all_cores().filter(move |core| *core != this)
    }

    /// A number for a new operation of this core.
    pub(super) fn new_operation(&mut self) -> u64 {
        self.next_operation += 1;
        self.next_operation - 1
    }

    /// The state that a shard needs to evaluate a request.
    pub(super) fn context<'a>(
        control: &'a ControlState,
        order: &Order,
        highest: Revision,
    ) -> Context<'a> {
        Context {
            leases: &control.leases,
            compacted: control.compacted,
            current: order.watermark().max(highest),
        }
    }

    pub(super) fn send(&mut self, to: CoreId, message: impl Into<Message>, fx: &mut Effects) {
        if to == self.id {
            self.mailbox.local.push_back(message.into());
        } else {
            self.post(to, message, fx);
        }
    }

    pub(super) fn send_to_all<M: Into<Message>>(
        &mut self,
        message: impl Fn() -> M,
        fx: &mut Effects,
    ) {
        for core in self.all_cores() {
            self.send(core, message(), fx);
        }
    }

    /// Sends a message to another core.
    pub(super) fn post(&self, to: CoreId, message: impl Into<Message>, fx: &mut Effects) {
        fx.mesh.push((to, CoreMessage { epoch: self.epoch(), message: message.into() }));
    }

    /// As [`Core::send`], but another core gets the message after the events of this turn (R11).
    pub(super) fn send_after_events(&mut self, to: CoreId, message: impl Into<Message>) {
        if to == self.id {
            self.mailbox.local.push_back(message.into());
        } else {
            self.mailbox.after_events.push((to, message.into()));
        }
    }

    /// The events of this turn are sent: sends the messages that waited for that.
    pub(super) fn events_sent(&mut self, fx: &mut Effects) {
        for (core, message) in std::mem::take(&mut self.mailbox.after_events) {
            self.post(core, message, fx);
        }
    }

    /// The next message of this core to itself.
    pub(super) fn next_local(&mut self) -> Option<Message> {
        self.mailbox.local.pop_front()
    }

    /// Whether no message is left that a turn must process or send.
    #[cfg(any(test, feature = "sim"))]
    pub(super) fn has_sent_all(&self) -> bool {
        self.mailbox.local.is_empty() && self.mailbox.after_events.is_empty()
    }

    /// Returns a message of another core, if it can be processed now. One that belongs to an epoch is dropped if that
    /// epoch has ended, and kept for [`Core::take_early`] if it has not begun here yet.
    pub(super) fn accept(&mut self, from: CoreId, message: CoreMessage) -> Option<Message> {
        if !message.message.is_of_epoch() || message.epoch == self.epoch() {
            return Some(message.message);
        }
        if message.epoch > self.epoch() && !self.has_ended(message.epoch) {
            self.mailbox.early.push((from, message));
        }
        None
    }

    pub(super) fn take_early(&mut self) -> Vec<(CoreId, CoreMessage)> {
        std::mem::take(&mut self.mailbox.early)
    }

    /// Processes `message` again when this core's range map has reached `version`.
    pub(super) fn when_map(&mut self, version: u64, message: impl Into<Message>) {
        let message = message.into();
        if self.control.map.version() < version {
            self.mailbox.awaiting_map.push((version, message));
        } else {
            self.mailbox.local.push_back(message);
        }
    }

    /// Releases the messages that waited for the range map that this core has now.
    pub(super) fn release_awaiting_map(&mut self) {
        for (version, message) in std::mem::take(&mut self.mailbox.awaiting_map) {
            self.when_map(version, message);
        }
    }

    /// Answers a request of this core; see [`Answers::answer`].
    pub(super) fn answer(
        &mut self,
        id: RequestId,
        answer: Result<Answer, Error>,
        fx: &mut Effects,
    ) {
        self.answers.answer(id, answer, fx);
    }

    /// Answers a request that a client has sent to this core or to another one.
    pub(super) fn respond(
        &mut self,
        origin: Origin,
        answer: Result<Answer, Error>,
        fx: &mut Effects,
    ) {
        if origin.core == self.id {
            self.answer(origin.id, answer, fx);
        } else {
            self.post(origin.core, requests::Message::Answer { id: origin.id, answer }, fx);
        }
    }

    /// Answers when the watermark has reached `gate` (R1).
    pub(super) fn respond_at(
        &mut self,
        gate: Revision,
        origin: Origin,
        answer: Result<Answer, Error>,
    ) {
        self.waiting.push(gate, Then::Answer(origin, answer));
    }

    /// Answers with control state. The answer waits until W has reached every revision that it may
    /// depend on.
    pub(super) fn answer_state(&mut self, origin: Origin, reply: Result<Reply, Error>) {
        let revision = self.order.watermark().max(self.control.newest_lease_end());
        self.respond_at(revision, origin, reply.map(|reply| Answer { revision, reply }));
    }

    /// Appends a record without a revision to a lane of this core.
    pub(super) fn log(&mut self, lane: LaneId, item: TrackedRecord, record: &Record) {
        let release = self.release();
        let state = self.lane(lane);
        redo::encode(state.proposals.batch(), record, release);
        state.add_item(item, record.at());
    }

    /// How many reads on this member have found a damaged block in the checkpoint.
    pub(super) fn bad_reads(&self) -> u64 {
        self.lanes.first().map_or(0, |lane| lane.shard.store().bad_reads())
    }

    /// Calls `read` and returns its result; `None` if a damaged block was read meanwhile. All cores
    /// share the counter, so a read on another core can also be the reason.
    pub(super) fn unless_corrupt<T>(&mut self, read: impl FnOnce(&mut Core) -> T) -> Option<T> {
        let before = self.bad_reads();
        let found = read(self);
        (self.bad_reads() == before).then_some(found)
    }
}
