//! State shared by all parts of a core's engine: its lanes and shards, its copy of the control
//! state, its position, messages to other cores, and replies.

pub mod lane;
pub mod lane_election;
mod lanes;
pub mod membership;
pub mod pending;
pub mod proposals;
pub mod replies;
pub mod value_reads;
pub mod wait_queue;
pub mod work;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cored_store::cluster::MemberLabel;
use cored_store::format_version::Release;
use cored_store::limits::Limits;
use cored_store::redo::{self, Configuration, Control, Record};
use cored_store::tenants::Tenants;
use cored_store::txn::Allowance;
use cored_store::types::{CoreId, LaneId, Position, Revision};

use crate::control_state::ControlState;
use crate::engine::message::{CoreMessage, Message, Origin, requests};
use crate::engine::{
    peer_message::PeerMessage,
    turn::{Effect, Effects},
};
use crate::order::{Feed, Order, Role, RoleRequests};
use crate::request::{Error, Reply, ReplyBody, RequestId};
use crate::shard::{Context, OutgoingEvents};
use crate::timeouts::Timeouts;
use lanes::Lanes;
use replies::Replies;
use value_reads::ValueReads;
use wait_queue::WaitQueue;
use work::TurnMeter;

pub(super) use lane::LaneState;
pub use membership::Membership;
pub use wait_queue::WaitAction;

/// How far a core has come since startup. Only advances.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Readiness {
    /// Serves nothing from local data, which may be older than what it returned before the restart.
    Starting,
    /// The member has applied everything that its logs prove to be committed.
    Restored,
    /// The drive loop has been notified that this core can serve clients.
    Open,
}

#[derive(Default)]
struct Mailbox {
    /// Messages from this core to itself.
    local: VecDeque<Message>,
    /// Messages that must be sent after this turn's events (R11).
    after_events: Vec<(CoreId, Message)>,
}

/// The state that every protocol on this core uses. Fields with an invariant are private.
pub(super) struct Core {
    pub(super) id: CoreId,
    pub(super) core_count: u16,
    pub(super) lane_count: u16,
    pub(super) limits: Limits,
    /// How many latched range deletions this core may run at a time. At 0, all range deletions and
    /// lease revocations wait until a checkpoint has freed memory.
    pub(super) deletions_max: usize,
    pub(super) timeouts: Timeouts,
    pub(super) order: Arc<Order>,
    pub(super) members: Membership,
    /// Leader only: a position that no member can reach without knowing `members` (R14).
    pub(super) configured_at: Position,
    /// Leader only: for each core, the members that lag far behind in its lanes. The coordinator
    /// tracks all cores; other cores track only themselves.
    behind: BTreeMap<CoreId, BTreeSet<u64>>,
    /// The requests that the last role change carried out. They determine the role.
    role: RoleRequests,
    /// Whether this core has seen a newer request, so that this turn is its last in the role.
    is_changing_role: bool,
    /// W when this core last loaded it. Its shards hold all writes up to it, and perhaps more.
    position: Position,
    /// This core's copy of the control state, which is exactly the state at `position` (R13).
    pub(super) control: ControlState,
    /// The last control record that this core has applied.
    pub(super) feed: Feed,
    /// Coordinator only: the last control record appended to the feed.
    feed_end: Option<Feed>,
    /// This core's lanes and their shards, in ascending order.
    pub(super) lanes: Lanes,
    pub(super) replies: Replies,
    pub(super) waiting: WaitQueue,
    pub(super) value_reads: ValueReads,
    pub(super) meter: TurnMeter,
    mailbox: Mailbox,
    /// This turn's events, for the cores whose clients watch the keys.
    pub(super) outgoing: OutgoingEvents,
    /// The limits in `control`, with their meters.
    pub(super) tenants: Arc<Tenants>,
    /// The number of records that this core has merged or applied as a follower.
    pub(super) decoded: u64,
    next_operation: u64,
    now_ms: u64,
    readiness: Readiness,
    is_stopping: bool,
    /// Why this member just stepped down or stopped following its leader, for logging.
    step_down_reason: Option<&'static str>,
    wants_turn: bool,
    turn_watermark: Revision,
}

impl Core {
    pub(super) fn new(
        id: CoreId,
        (core_count, lane_count): (u16, u16),
        (limits, timeouts): (Limits, Timeouts),
        order: Arc<Order>,
        members: Membership,
        control: ControlState,
        lanes: Vec<LaneState>,
    ) -> Core {
        let feed = order.take_feed();
        Core {
            position: order.position(),
            feed_end: (id == CoreId(0)).then(|| feed.clone()),
            feed,
            id,
            core_count,
            lane_count,
            limits,
            deletions_max: usize::MAX,
            timeouts,
            order,
            members,
            configured_at: Position::default(),
            behind: BTreeMap::new(),
            role: RoleRequests::default(),
            is_changing_role: false,
            control,
            lanes: Lanes::new(lanes),
            replies: Replies::new(),
            waiting: WaitQueue::default(),
            value_reads: ValueReads::default(),
            meter: TurnMeter::new(&limits),
            mailbox: Mailbox::default(),
            outgoing: OutgoingEvents::default(),
            tenants: Arc::default(),
            decoded: 0,
            next_operation: 1,
            now_ms: 0,
            readiness: Readiness::Starting,
            is_stopping: false,
            step_down_reason: None,
            wants_turn: true,
            turn_watermark: Revision::ZERO,
        }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// Advances the time, never backward.
    pub(super) fn advance(&mut self, now_ms: u64) {
        self.now_ms = self.now_ms.max(now_ms);
    }

    /// Whether this is lane 0's core, which runs the coordinator.
    pub(super) fn is_coordinator(&self) -> bool {
        self.id == CoreId(0)
    }

    pub(super) fn named(&self, member: u64) -> MemberLabel {
        let known = self.control.known_members(&self.members.configuration);
        let known = known.members.iter().find(|known| known.id == member);
        known.map_or_else(|| MemberLabel { id: member, name: String::new() }, MemberLabel::of)
    }

    pub(super) fn position(&self) -> Position {
        self.position
    }

    /// The revision at this core's position.
    pub(super) fn revision(&self) -> Revision {
        self.position.revision
    }

    /// Moves this core's position to W. The caller must apply the feed up to it.
    pub(super) fn load_position(&mut self) {
        self.position = self.order.position();
        self.replies.others = self.position.others;
    }

    /// Loads the watermark for a new turn.
    pub(super) fn begin_turn(&mut self) {
        assert!(!self.is_changing_role, "no turn runs during a role change");
        self.turn_watermark = self.order.watermark();
        self.wants_turn = false;
        self.meter.begin_turn();
    }

    /// The watermark at the start of this turn. Watchers receive events up to it (R11).
    pub(super) fn turn_watermark(&self) -> Revision {
        self.turn_watermark
    }

    /// Requests another turn immediately, even without input.
    pub(super) fn want_turn(&mut self) {
        self.wants_turn = true;
    }

    pub(super) fn want_turn_if(&mut self, has_work: bool) {
        self.wants_turn |= has_work;
    }

    pub(super) fn wants_turn(&self) -> bool {
        self.wants_turn
    }

    /// Whether this member has applied everything that its logs prove to be committed. Once true,
    /// stays true.
    pub(super) fn is_restored(&self) -> bool {
        self.readiness >= Readiness::Restored
    }

    pub(super) fn note_restored(&mut self) {
        self.readiness = self.readiness.max(Readiness::Restored);
    }

    /// Whether this core serves clients. Once true, stays true.
    pub(super) fn is_open(&self) -> bool {
        self.readiness == Readiness::Open
    }

    /// Tells the drive loop that this core can serve clients.
    pub(super) fn open(&mut self, fx: &mut Effects) {
        self.readiness = Readiness::Open;
        fx.rare.push(Effect::Serve);
    }

    /// Whether the member is shutting down. Once true, stays true.
    pub(super) fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    pub(super) fn stop(&mut self) {
        self.is_stopping = true;
    }

    /// Steps down in lane 0, which ends the epoch (R7). The `successor`, if any, campaigns
    /// immediately. `reason` is logged. Coordinator only.
    pub(super) fn step_down_as_leader(
        &mut self,
        successor: Option<u64>,
        reason: &'static str,
        fx: &mut Effects,
    ) {
        let group = &mut self.lanes[0].group;
        match successor {
            Some(to) => fx.peers.push((to, PeerMessage::Raft(LaneId(0), group.transfer_to(to)))),
            None => group.step_down(),
        }
        self.step_down_reason = Some(reason);
        self.want_turn();
    }

    pub(super) fn set_step_down_reason(&mut self, reason: &'static str) {
        self.step_down_reason = Some(reason);
    }

    pub(super) fn take_step_down_reason(&mut self) -> Option<&'static str> {
        self.step_down_reason.take()
    }

    /// Records the members that lag far behind in the lanes of `core`. Returns whether the set
    /// changed.
    pub(super) fn note_behind(&mut self, core: CoreId, members: &BTreeSet<u64>) -> bool {
        self.behind.insert(core, members.clone()).as_ref() != Some(members)
    }

    /// Whether a member has nearly all entries of all lanes. Valid only on the leader's
    /// coordinator.
    pub(super) fn has_caught_up(&self, member: u64) -> bool {
        self.lanes[0].group.has_caught_up(member)
            && !self.behind.values().any(|behind| behind.contains(&member))
    }

    pub(super) fn role(&self) -> Role {
        self.role.role()
    }

    /// Makes this turn the last in its role if any core has requested a change, and wakes the
    /// others so that they notice too.
    pub(super) fn check_role(&mut self, fx: &mut Effects) {
        if self.order.roles().requests() != self.role {
            self.is_changing_role = true;
            fx.wake.extend(self.other_cores());
        }
    }

    pub(super) fn is_changing_role(&self) -> bool {
        self.is_changing_role
    }

    pub(super) fn set_role(&mut self, requests: RoleRequests) {
        (self.role, self.is_changing_role) = (requests, false);
        self.behind.clear();
        self.configured_at = Position::default();
        self.want_turn();
    }

    /// Discards the old role's messages that this core has deferred or not yet sent.
    pub(super) fn discard_epoch_scoped(&mut self, fx: &mut Effects) {
        self.mailbox.local.retain(|message| !message.is_epoch_scoped());
        fx.mesh.retain(|(_, sent)| !sent.message.is_epoch_scoped());
        for state in &mut self.lanes {
            state.awaiting_keys.retain(|(_, message)| !message.is_epoch_scoped());
        }
    }

    /// Whether this member applies records written by another member or in an earlier epoch.
    pub(super) fn follows(&self) -> bool {
        self.role() == Role::Following
    }

    pub(super) fn is_leading(&self) -> bool {
        !self.follows()
    }

    /// The epoch that this member leads, or 0.
    pub(super) fn epoch(&self) -> u64 {
        match self.role() {
            Role::Leading(epoch) => epoch,
            Role::Following => 0,
        }
    }

    /// The cluster version: this core may write and send only formats that this release can read.
    pub(super) fn release(&self) -> Release {
        self.control.version.release
    }

    /// The Raft term of this core's first lane, or without one of lane 0, for response headers.
    pub(super) fn term(&self) -> u64 {
        self.lanes.first().map_or_else(|| self.order.leader().term(), |state| state.group.term())
    }

    pub(super) fn core_of(&self, lane: LaneId) -> CoreId {
        CoreId(lane.0 % self.core_count)
    }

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

    /// Wakes the cores that wait for a position that W has reached. Whoever advances W calls this.
    pub(super) fn wake_waiting(&self, fx: &mut Effects) {
        for core in self.other_cores() {
            if self.order.is_awaited(core) && !fx.wake.contains(&core) {
                fx.wake.push(core);
            }
        }
    }

    /// Allocates an operation ID that is unique on this core.
    pub(super) fn new_operation(&mut self) -> u64 {
        self.next_operation += 1;
        self.next_operation - 1
    }

    /// The state that a shard needs to evaluate a request.
    pub(super) fn context<'a>(
        control: &'a ControlState,
        order: &'a Order,
        at: Position,
        highest: Revision,
    ) -> Context<'a> {
        Context {
            leases: &control.leases,
            usage: order.usage(),
            compacted: control.compacted,
            current: at.revision.max(highest),
            allowance: Allowance::NONE,
        }
    }

    /// Counts the values that a write in the lane at `index` has kept toward the quota, before the
    /// next write is checked. The end of the turn replaces this with the shard's actual size.
    pub(super) fn charge_kept(&mut self, index: usize, kept_bytes: i64) {
        self.lanes[index].bytes_in_use += kept_bytes;
        self.order.usage().changed(0, kept_bytes);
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

    pub(super) fn post(&self, to: CoreId, message: impl Into<Message>, fx: &mut Effects) {
        fx.mesh.push((to, CoreMessage { message: message.into() }));
    }

    /// Like [`Core::send`], but another core receives the message after this turn's events (R11).
    pub(super) fn send_after_events(&mut self, to: CoreId, message: impl Into<Message>) {
        if to == self.id {
            self.mailbox.local.push_back(message.into());
        } else {
            self.mailbox.after_events.push((to, message.into()));
        }
    }

    /// Sends the messages that were waiting for this turn's events to be sent. The order of all
    /// others matters only for each receiver, so they are grouped into one batch per receiver.
    pub(super) fn events_sent(&mut self, fx: &mut Effects) {
        fx.mesh.sort_by_key(|(to, _)| to.0);
        for (core, message) in std::mem::take(&mut self.mailbox.after_events) {
            self.post(core, message, fx);
        }
    }

    pub(super) fn next_local(&mut self) -> Option<Message> {
        self.mailbox.local.pop_front()
    }

    /// Whether no message remains for this turn to process or send.
    pub(super) fn has_sent_all(&self) -> bool {
        self.mailbox.local.is_empty() && self.mailbox.after_events.is_empty()
    }

    pub(super) fn reply(&mut self, id: RequestId, reply: Result<Reply, Error>, fx: &mut Effects) {
        self.replies.reply(id, reply, fx);
    }

    /// Replies to a request, on whichever core received it.
    pub(super) fn respond(
        &mut self,
        origin: Origin,
        reply: Result<Reply, Error>,
        fx: &mut Effects,
    ) {
        if origin.core == self.id {
            self.reply(origin.id, reply, fx);
        } else {
            self.post(origin.core, requests::Message::Reply { id: origin.id, reply }, fx);
        }
    }

    /// Replies once the watermark reaches `gate` (R1).
    pub(super) fn respond_at(
        &mut self,
        gate: Revision,
        origin: Origin,
        reply: Result<Reply, Error>,
    ) {
        self.waiting.push(gate.into(), WaitAction::Reply(origin, reply));
    }

    /// Replies with the revision of position `at`, once the watermark reaches that position (R1).
    pub(super) fn reply_at(
        &mut self,
        at: Position,
        origin: Origin,
        body: Result<ReplyBody, Error>,
    ) {
        let reply = body.map(|body| Reply { revision: at.revision, body });
        self.waiting.push(at, WaitAction::Reply(origin, reply));
    }

    /// Replies with something from the state at this core's position.
    pub(super) fn reply_state(&mut self, origin: Origin, body: Result<ReplyBody, Error>) {
        self.reply_at(self.position, origin, body);
    }

    /// Replies once every record that the leader has logged so far is in effect.
    pub(super) fn reply_after_writes(&mut self, origin: Origin, body: Result<ReplyBody, Error>) {
        self.reply_at(self.order.counter(), origin, body);
    }

    /// Sends a message to the coordinator once this core has reached position `at`, unless the
    /// epoch ends first.
    pub(super) fn notify_coordinator_at(&mut self, at: Position, message: impl Into<Message>) {
        self.waiting.push(at, WaitAction::Notify(Box::new(message.into())));
    }

    /// Logs a control record in lane 0, and returns the position at which it takes effect (R13).
    pub(super) fn log_control(&mut self, control: Control) -> Position {
        let at = self.log_in(LaneId(0), &control);
        self.append_control(at, control);
        at
    }

    /// Takes the next position for a control record, and logs it in one of this core's lanes.
    pub(super) fn log_in(&mut self, lane: LaneId, control: &Control) -> Position {
        let (at, release) = (self.order.take_control(self.id), self.release());
        let LaneState { proposals, group, .. } = self.lane(lane);
        redo::encode_control(proposals.batch(), at, control, release);
        proposals.add(group, at.before_control(), at, true);
        at
    }

    /// On the coordinator, passes a control record to all cores before W can reach it.
    pub(super) fn append_control(&mut self, at: Position, control: Control) {
        if let Some(end) = &mut self.feed_end {
            end.append(at, control);
        }
    }

    /// Logs a membership in an entry of its own. If this member has just lost lane 0, it cannot
    /// propose, and the epoch ends in this turn anyway.
    pub(super) fn log_members(&mut self, configuration: Configuration) {
        let (release, state) = (self.release(), &mut self.lanes[0]);
        if state.group.is_leader() {
            state.propose();
            redo::encode(state.proposals.batch(), &Record::Members(configuration), release);
            state.propose();
            self.want_turn();
        }
    }
}
