//! State shared by all parts of a core's engine: its lanes and shards, its copy of the control
//! state, its position, messages to other cores, and replies.
//!
//! ```text
//! module          contents
//! lanes           the core's lanes, and which of them are active
//! lane            one lane and its shard
//! proposals       a lane's records in flight
//! unapplied       the memory of a lane's entries that wait to be applied
//! lane_election   how lane 0's leader wins another lane
//! cursor          the core's position, and its place in the feed of control records
//! membership      voters and learners
//! role            following or leading
//! leadership      what a core knows only while it leads
//! lifecycle       startup and shutdown
//! turn_state      the turn's time, watermark, budget and events
//! work            queued work, and its budget per turn
//! value_reads     operations that wait for values from the disk
//! wait_queue      actions that wait for the watermark
//! pending         replies that wait for a leadership confirmation
//! replies         pending requests, and the delivery of their replies
//! waits           reports of requests that are set aside
//! mailbox         messages to cores
//! ```

mod cursor;
pub mod lane;
pub mod lane_election;
mod lanes;
mod leadership;
mod lifecycle;
mod mailbox;
pub mod membership;
pub mod pending;
pub mod proposals;
pub mod replies;
mod role;
mod turn_state;
pub mod unapplied;
pub mod value_reads;
pub mod wait_queue;
pub mod waits;
pub mod work;

use std::collections::BTreeSet;
use std::sync::Arc;

use cored_store::cluster::MemberLabel;
use cored_store::format_version::Release;
use cored_store::limits::Limits;
use cored_store::redo::{self, Configuration, Control, Record};
use cored_store::tenants::Tenants;
use cored_store::txn::Allowance;
use cored_store::types::{CoreId, LaneId, Position, Revision};

use crate::control_state::ControlState;
use crate::engine::message::{Message, Origin, requests};
use crate::engine::{
    peer_message::PeerMessage,
    turn::{Effect, Effects, EngineSettings},
};
use crate::lane::ELECTION_TICKS;
use crate::order::{Order, Role, RoleRequests};
use crate::request::{Error, Reply, ReplyBody, Request, RequestId};
use crate::shard::Context;
use crate::timeouts::Timeouts;
use cursor::Cursor;
use lanes::Lanes;
use leadership::Leadership;
use lifecycle::Lifecycle;
use mailbox::Mailbox;
use replies::Replies;
use role::RoleState;
use turn_state::TurnState;
use value_reads::ValueReads;
use wait_queue::WaitQueue;

pub(super) use lane::LaneState;
pub use membership::Membership;
pub use wait_queue::WaitAction;

/// The state that every protocol on this core uses.
///
/// Invariants, in addition to those of the fields' types:
/// - `lanes[i]` is lane `id + i * core_count`, so the coordinator's first lane is lane 0.
/// - Whenever an input is handled, `control` is exactly the state at the cursor's position (R13).
///   The shards hold all writes up to that position, and perhaps later ones.
/// - Every lane's Raft group has the voters in `members` (R14).
/// - Only a leader has unfinished positions, and the watermark has passed none of them (R2).
/// - No turn begins during a role change (R7).
/// - Between turns, the mailbox is empty.
pub(super) struct Core {
    // Fixed at startup.
    pub(super) id: CoreId,
    pub(super) core_count: u16,
    pub(super) lane_count: u16,
    pub(super) limits: Limits,
    pub(super) timeouts: Timeouts,
    pub(super) order: Arc<Order>,

    // The replicated state, which records change.
    pub(super) cursor: Cursor,
    pub(super) control: ControlState,
    /// The limits on users and prefixes from `control`, with the meters that track their use.
    pub(super) tenants: Arc<Tenants>,
    pub(super) members: Membership,
    pub(super) lanes: Lanes,
    /// How many times this core has decoded a record as a follower, to merge it or to apply it.
    pub(super) decoded: u64,

    // What the member is doing.
    pub(super) lifecycle: Lifecycle,
    role: RoleState,
    pub(super) leadership: Leadership,
    /// On the coordinator, the voters that have told this member of its removal.
    pub(super) removal_notices: BTreeSet<u64>,

    // The requests and operations in progress.
    pub(super) replies: Replies,
    pub(super) waiting: WaitQueue,
    pub(super) value_reads: ValueReads,
    /// The writes that would grow a prefix whose usage is still being counted. They hold no latches.
    /// The limit on the requests in flight bounds this list.
    pub(super) awaiting_counts: Vec<(Origin, Request)>,
    next_operation: u64,

    // The current turn.
    pub(super) turn: TurnState,
    mailbox: Mailbox,
}

impl Core {
    pub(super) fn new(
        id: CoreId,
        core_count: u16,
        lane_count: u16,
        settings: &EngineSettings,
        members: Membership,
        control: ControlState,
        mut lanes: Vec<LaneState>,
    ) -> Core {
        debug_assert!(
            lanes
                .iter()
                .map(|state| state.lane().0)
                .eq((id.0..lane_count).step_by(core_count.into())),
            "a core has exactly its own lanes, in ascending order"
        );
        // Every elected leader logs an entry in lane 0 after the barrier of the checkpoint's epoch.
        // So without one, the store is empty or was just restored.
        let barrier = control.epoch.barriers.first().copied().unwrap_or(0);
        if id == CoreId(0) && lanes[0].group.last_index() == barrier {
            lanes[0].group.set_first_term(settings.first_term);
        }
        Core {
            id,
            core_count,
            lane_count,
            limits: settings.limits,
            timeouts: Timeouts::new(ELECTION_TICKS as u64 * settings.raft_tick_ms),
            order: Arc::clone(&settings.order),
            cursor: Cursor::new(&settings.order, id == CoreId(0)),
            control,
            tenants: Arc::default(),
            members,
            lanes: Lanes::new(lanes),
            decoded: 0,
            lifecycle: Lifecycle::default(),
            role: RoleState::default(),
            leadership: Leadership::default(),
            removal_notices: BTreeSet::new(),
            replies: Replies::new(),
            waiting: WaitQueue::default(),
            value_reads: ValueReads::default(),
            awaiting_counts: Vec::new(),
            next_operation: 1,
            turn: TurnState::new(&settings.limits),
            mailbox: Mailbox::default(),
        }
    }

    /// Asserts the invariants that hold between turns. Too slow for production.
    pub(super) fn check(&self) {
        let watermark = self.order.position();
        for state in self.lanes.iter() {
            state.proposals.check(watermark);
            state.shard.store().check_tallies();
            let is_configured = state.group.is_configured_as(&self.members.voters);
            assert!(is_configured, "a lane and its core have different memberships (R14)");
            let has_finished_all = state.proposals.bound().is_none();
            assert!(self.is_leading() || has_finished_all, "only a leader takes positions");
        }
        self.waiting.check();
        assert!(self.has_sent_all(), "a message is left after the turn");
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.turn.now_ms()
    }

    /// Advances the time, never backward.
    pub(super) fn advance(&mut self, now_ms: u64) {
        self.turn.advance_time(now_ms);
    }

    /// Whether this is lane 0's core, which runs the coordinator.
    pub(super) fn is_coordinator(&self) -> bool {
        self.id == CoreId(0)
    }

    /// A member's ID and name, for logging. The name is empty if the member is unknown.
    pub(super) fn named(&self, member: u64) -> MemberLabel {
        let known = self.control.known_members(&self.members.configuration);
        match known.members.iter().find(|known| known.id == member) {
            Some(known) => MemberLabel::of(known),
            None => MemberLabel { id: member, name: String::new() },
        }
    }

    pub(super) fn position(&self) -> Position {
        self.cursor.position()
    }

    /// The revision at this core's position.
    pub(super) fn revision(&self) -> Revision {
        self.position().revision
    }

    /// Moves this core's position to the watermark W. The caller must then apply the control
    /// records from [`Cursor::next_record`].
    pub(super) fn load_position(&mut self) {
        self.cursor.advance_to(self.order.position());
        self.replies.control_records = self.position().others;
    }

    /// Loads the watermark for a new turn.
    pub(super) fn begin_turn(&mut self) {
        assert!(!self.role.is_changing(), "no turn runs during a role change");
        self.turn.begin(self.order.watermark());
    }

    /// The watermark at the start of this turn. Watchers receive events up to it (R11).
    pub(super) fn turn_watermark(&self) -> Revision {
        self.turn.watermark()
    }

    /// Requests another turn immediately, even without input.
    pub(super) fn want_turn(&mut self) {
        self.turn.request_another();
    }

    pub(super) fn want_turn_if(&mut self, has_work: bool) {
        if has_work {
            self.turn.request_another();
        }
    }

    pub(super) fn wants_turn(&self) -> bool {
        self.turn.wants_another()
    }

    /// Whether this member has applied everything that its logs prove to be committed. Once true,
    /// stays true.
    pub(super) fn is_restored(&self) -> bool {
        self.lifecycle.is_restored()
    }

    /// Whether this core serves clients. Once true, stays true.
    pub(super) fn is_open(&self) -> bool {
        self.lifecycle.is_open()
    }

    /// Tells the drive loop that this core can serve clients.
    pub(super) fn open(&mut self, fx: &mut Effects) {
        self.lifecycle.open();
        fx.rare.push(Effect::Serve);
    }

    /// Whether the member is shutting down. Once true, stays true.
    pub(super) fn is_stopping(&self) -> bool {
        self.lifecycle.is_stopping()
    }

    /// Steps down in lane 0, which ends the epoch (R7). The `successor`, if any, campaigns
    /// immediately. `reason` is logged. Coordinator only.
    pub(super) fn step_down_as_leader(
        &mut self,
        successor: Option<u64>,
        reason: &'static str,
        fx: &mut Effects,
    ) {
        debug_assert!(self.is_coordinator(), "lane 0 is on another core");
        let group = &mut self.lanes[0].group;
        match successor {
            Some(to) => fx.peers.push((to, PeerMessage::Raft(LaneId(0), group.transfer_to(to)))),
            None => group.step_down(),
        }
        self.role.step_down_reason = Some(reason);
        self.want_turn();
    }

    pub(super) fn set_step_down_reason(&mut self, reason: &'static str) {
        self.role.step_down_reason = Some(reason);
    }

    pub(super) fn take_step_down_reason(&mut self) -> Option<&'static str> {
        self.role.step_down_reason.take()
    }

    /// Whether a member has nearly all entries of all lanes. Valid only on the leader's
    /// coordinator.
    pub(super) fn has_caught_up(&self, member: u64) -> bool {
        self.lanes[0].group.has_caught_up(member) && !self.leadership.is_behind(member)
    }

    pub(super) fn role(&self) -> Role {
        self.role.current()
    }

    /// If any core has requested a role change, makes this turn this core's last in its current
    /// role, and wakes the other cores so that they notice the request too.
    pub(super) fn check_role(&mut self, fx: &mut Effects) {
        if self.role.is_outdated(self.order.roles().requests()) {
            self.role.begin_change();
            fx.wake.extend(self.other_cores());
        }
    }

    pub(super) fn is_changing_role(&self) -> bool {
        self.role.is_changing()
    }

    pub(super) fn set_role(&mut self, requests: RoleRequests) {
        self.role.finish_change(requests);
        self.leadership = Leadership::default();
        self.want_turn();
    }

    /// Whether the role is following: this member applies records written by another member or in
    /// an earlier epoch.
    pub(super) fn follows(&self) -> bool {
        self.role() == Role::Following
    }

    pub(super) fn is_leading(&self) -> bool {
        !self.follows()
    }

    /// The epoch that this member leads, or 0 if it is following.
    pub(super) fn epoch(&self) -> u64 {
        match self.role() {
            Role::Leading(epoch) => epoch,
            Role::Following => 0,
        }
    }

    /// The cluster version, as a release. This core may write and send only formats that the
    /// release can read.
    pub(super) fn release(&self) -> Release {
        self.control.version.release
    }

    /// The Raft term of this core's first lane. A core without lanes uses the term that lane 0 has
    /// published.
    pub(super) fn term(&self) -> u64 {
        match self.lanes.first() {
            Some(state) => state.group.term(),
            None => self.order.leader().term(),
        }
    }

    pub(super) fn core_of(&self, lane: LaneId) -> CoreId {
        CoreId(lane.0 % self.core_count)
    }

    pub(super) fn lane_index(&self, lane: LaneId) -> usize {
        assert_eq!(self.core_of(lane), self.id, "{lane:?} is on another core");
        usize::from(lane.0 / self.core_count)
    }

    pub(super) fn lane(&mut self, lane: LaneId) -> &mut LaneState {
        let index = self.lane_index(lane);
        &mut self.lanes[index]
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

    /// The state that a shard needs to evaluate a request. `at` is the core's position, and
    /// `highest` is the shard's highest revision, which may be above the watermark.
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

    /// Call after the layers of one of this core's shards have changed.
    pub(super) fn publish_sealed_layers(&self) {
        for state in self.lanes.iter() {
            self.order.lanes().set_sealed_layers(state.lane(), state.shard.store().sealed_count());
        }
    }

    /// Charges `kept_bytes` to the quota, for the shard at `index`. A put with `ignore_value`
    /// stores the key's existing value again, and the size of the request does not show those
    /// bytes. Charging them now lets the next write's quota check see them. At the end of the turn,
    /// the shard's actual size replaces this charge. The budget for writes is charged too.
    pub(super) fn charge_kept(&mut self, index: usize, kept_bytes: i64) {
        self.lanes[index].bytes_in_use += kept_bytes;
        self.order.usage().changed(0, kept_bytes);
        if kept_bytes > 0 {
            self.order.write_budget().reserve(replies::LARGE_CLASS, kept_bytes as usize);
        }
    }

    /// Replies to a request that this core has received.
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

    /// Replies with a `body` that was read from the state at this core's position.
    pub(super) fn reply_state(&mut self, origin: Origin, body: Result<ReplyBody, Error>) {
        self.reply_at(self.position(), origin, body);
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
    /// Unlike `log_control`, this does not append the record to the feed, so the leader's cores do
    /// not apply it. That suffices for the no-ops after a membership change (R14).
    pub(super) fn log_in(&mut self, lane: LaneId, control: &Control) -> Position {
        let at = self.order.take_control(self.id);
        let release = self.release();
        let state = self.lane(lane);
        redo::encode_control(state.proposals.batch(), at, control, release);
        state.add_record(at.before_control(), at, true);
        at
    }

    /// Appends a control record to the feed that all cores read. The coordinator must call this
    /// before W can reach `at`. On other cores, it does nothing.
    pub(super) fn append_control(&mut self, at: Position, control: Control) {
        self.cursor.append(at, control);
    }

    /// Logs a membership in an entry of its own. Does nothing if this member has just lost lane 0:
    /// it can no longer propose, and its epoch ends in this turn anyway.
    pub(super) fn log_members(&mut self, configuration: Configuration) {
        let release = self.release();
        let state = &mut self.lanes[0];
        if state.may_propose() {
            state.propose();
            redo::encode(state.proposals.batch(), &Record::Members(configuration), release);
            state.propose();
            self.want_turn();
        }
    }
}
