//! The coordinator: the state that exists only on lane 0's core, for work that involves all cores
//! (leases, compactions, checkpoints, range moves, epochs). This file connects those protocols.
//!
//! A range move is mutually exclusive with operations over all shards and with checkpoints that
//! have frozen the shards. Whichever has to wait starts when the other finishes.

mod corruption;
mod full_disks;
mod import;

use std::sync::Arc;

use cored_store::mvcc::ReplacedLayers;
use cored_store::types::{CoreId, KeyRange, LaneId, Revision};

use crate::engine::checkpoint::director::CheckpointDirector;
use crate::engine::confirmation::ConfirmationRounds;
use crate::engine::control::cluster_version::VersionChanges;
use crate::engine::control::compaction::Compaction;
use crate::engine::control::leases::Leases;
use crate::engine::control::proposed_state::{ProposedState, publish_member};
use crate::engine::control::records::{ControlRecords, OnEffect};
use crate::engine::control::revocation::Revoker;
use crate::engine::core::{Core, WaitAction};
use crate::engine::epoch::change::EpochStart;
use crate::engine::epoch::frontier::FrontierSender;
use crate::engine::epoch::replacement::LeaderReplacement;
use crate::engine::members::MemberChanges;
use crate::engine::message::operations::ClaimResult;
use crate::engine::message::reads::{LeasedSearch, ShardsReply};
use crate::engine::moves::director::{Balance, RangeMoves};
use crate::engine::reads::all_shards::{OperationProgress, ShardsOperation, ShardsOperations};
use crate::engine::reports::LeaderEvents;
use crate::engine::transfer::director::LeaderTransfer;
use crate::engine::transfer::stall_detector::StallDetector;
use crate::engine::{message::Origin, turn::Effects};
use crate::order::Epochs;
use crate::request::{Error, Reply, ReplyBody, Request};
use crate::route::ClaimId;
use corruption::CorruptionHandler;
use full_disks::{FullDisks, OwnDisk};
use import::Imports;

/// State that exists only on the leader. It is dropped as a whole when the epoch ends.
#[derive(Default)]
pub(super) struct Leadership {
    pub(super) records: ControlRecords,
    pub(super) proposed: ProposedState,
    pub(super) members: MemberChanges,
    pub(super) frontier: FrontierSender,
    pub(super) rounds: ConfirmationRounds,
    pub(super) transfer: LeaderTransfer,
    pub(super) disks: FullDisks,
    pub(super) version: VersionChanges,
}

/// Core 0's extra state. `leading` is reset when an epoch ends; the other fields outlive it.
pub(super) struct Coordinator {
    /// The member ID that clients see.
    pub(super) member_id: u64,
    pub(super) leading: Leadership,
    pub(super) compaction: Compaction,
    pub(super) leases: Leases,
    pub(super) operations: ShardsOperations,
    pub(super) imports: Imports,
    pub(super) moves: RangeMoves,
    pub(super) checkpoint: CheckpointDirector,
    pub(super) corruption: CorruptionHandler,
    pub(super) disk: OwnDisk,
    pub(super) silent_cores: StallDetector,
    pub(super) epoch_start: EpochStart,
    pub(super) replacement: LeaderReplacement,
    pub(super) leader_events: LeaderEvents,
    /// The large revision that operations or a checkpoint are waiting for.
    awaited_large: Option<Revision>,
}

impl Coordinator {
    pub(super) fn new(
        core: &Core,
        member_id: u64,
        compaction: Compaction,
        leases: Leases,
        checkpoint: CheckpointDirector,
    ) -> Coordinator {
        Coordinator {
            member_id,
            leading: Leadership::default(),
            compaction,
            leases,
            operations: ShardsOperations::default(),
            imports: Imports::default(),
            moves: RangeMoves::new(core.core_count, core.lane_count),
            checkpoint,
            corruption: CorruptionHandler::default(),
            disk: OwnDisk::default(),
            silent_cores: StallDetector::new(core.core_count),
            epoch_start: EpochStart::default(),
            replacement: LeaderReplacement::new(core),
            leader_events: LeaderEvents::default(),
            awaited_large: None,
        }
    }

    /// Called on becoming leader.
    pub(super) fn begin(&mut self, core: &Core) {
        self.epoch_start = EpochStart::default();
        self.leading.proposed.begin(core);
        self.leading.transfer.begin(core);
        self.leading.disks.begin(core.now_ms());
        self.compaction.begin(core.control.compacted);
        self.leases.begin(core);
    }

    /// Drops waiting clients and pending changes when the epoch ends.
    pub(super) fn leave(&mut self) {
        self.leading = Leadership::default();
        self.compaction.leave();
        self.leases.leave();
        self.imports = Imports::default();
        self.operations.leave();
        self.moves.leave();
        self.awaited_large = None;
    }

    /// Whether no work remains at shutdown.
    pub(super) fn is_quiet(&self, core: &Core) -> bool {
        self.leading.records.is_empty()
            && self.leases.ends.is_idle()
            && self.leading.transfer.is_idle()
            && self.checkpoint.is_quiet(core.core_count)
    }

    pub(super) fn command(
        &mut self,
        core: &mut Core,
        origin: Origin,
        request: Request,
        fx: &mut Effects,
    ) {
        if let Some(error) = core.control.alarms.rejection(&request) {
            return core.reply_state(origin, Err(error));
        }
        let records = &mut self.leading.records;
        let operation = match request {
            Request::Compact { revision, physical } => {
                let at = Revision(revision);
                return self.compaction.compact(core, records, origin, at, physical);
            }
            Request::LeaseGrant { id, ttl_s } => {
                return self.leases.grant(core, records, origin, id, ttl_s);
            }
            Request::LeaseRevoke { id, forbidden } => {
                let by = Revoker { origin, forbidden, has_begun: false };
                return self.leases.ends.revoke(core, by, id);
            }
            Request::LeaseKeepAlive { ids } => {
                return self.leases.keep_alive(core, records, origin, &ids);
            }
            Request::LeaseLeases => {
                let leases: Vec<_> = self.leases.ends.clock.by_expiry().collect();
                debug_assert_eq!(leases.len(), core.control.leases.len());
                return core.reply_state(origin, Ok(ReplyBody::Leases(leases)));
            }
            Request::Members(change) => {
                return self.leading.members.change(core, origin, change, fx);
            }
            Request::Alarm(request) => {
                return self.leading.proposed.alarm(core, records, origin, request);
            }
            Request::Publish(member) => return publish_member(core, records, origin, member),
            Request::Downgrade { to } => {
                return self.leading.version.change(core, records, origin, to);
            }
            Request::Auth { by, command } => {
                return self.leading.proposed.change_auth(
                    core,
                    records,
                    origin,
                    by.as_ref(),
                    &command,
                );
            }
            Request::Checkpoint => return self.checkpoint.request(core, origin, fx),
            Request::LeaseTimeToLive { id, keys } => {
                self.leases.time_to_live(core, origin, id, keys)
            }
            Request::CheckLeaseKeys { leases, forbidden } => {
                let search = Arc::new(LeasedSearch { leases, forbidden });
                Some(ShardsOperation::Search { search, origin })
            }
            Request::HashKv { revision } => ShardsOperations::hash(core, origin, revision),
            Request::Import(import) => Some(ShardsOperation::Import { import, origin }),
            Request::Hash => ShardsOperations::hash(core, origin, 0),
            other => unreachable!("{other:?} is not a coordinator request"),
        };
        if let Some(operation) = operation {
            self.begin_operation(core, operation, fx);
        }
    }

    pub(super) fn control_done(&mut self, core: &mut Core, number: u64, fx: &mut Effects) {
        let Some(then) = self.leading.records.done(core, number) else { return };
        let revision = core.order.watermark();
        let done = |body| Ok(Reply { revision, body });
        match then {
            OnEffect::Nothing => {}
            OnEffect::Compacted(at, true, origin) => {
                self.compaction.reply_when_collected(core, at, origin, fx);
            }
            OnEffect::AutoCompacted(at, began_ms) => {
                self.compaction.auto_compacted(core, at, began_ms, fx);
            }
            OnEffect::Compacted(_, false, origin)
            | OnEffect::Published(origin)
            | OnEffect::FollowingEnded(origin) => {
                core.respond(origin, done(ReplyBody::Done), fx);
            }
            OnEffect::Granted(lease, ttl_s, origin) => {
                self.leases.granted(lease);
                core.respond(origin, done(ReplyBody::Ttl(ttl_s)), fx);
            }
            OnEffect::Auth(outcome, origin) => {
                let reply = outcome.map_err(Error::from).and_then(|()| done(ReplyBody::Done));
                core.respond(origin, reply, fx);
            }
            OnEffect::Alarm(reported, origin) => {
                let body = ReplyBody::Alarms(reported.into_iter().collect());
                // Wait for previously accepted writes, so that whoever raised `CORRUPT` reads the
                // final state.
                core.respond_at(core.order.counter(), origin, done(body));
            }
            OnEffect::Renewed(ttls_s, revision, origin) => {
                core.respond(origin, Ok(Reply { revision, body: ReplyBody::Ttls(ttls_s) }), fx);
            }
            OnEffect::Version(version, origin) => {
                self.leading.version.done(version);
                origin.into_iter().for_each(|it| core.respond(it, done(ReplyBody::Done), fx));
            }
            OnEffect::LeasesRevoked => {
                let progress =
                    self.leases.ends.keyless_revoked(core, &mut self.leading.records, fx);
                self.check_ended(core, progress, fx);
            }
        }
    }

    /// Starts an operation, or queues it behind a range move or a large revision.
    fn begin_operation(&mut self, core: &mut Core, operation: ShardsOperation, fx: &mut Effects) {
        // Queue behind a planned move only if that move can start soon. It cannot while a
        // checkpoint or a digest (`HashKV`) is running, and both can be slow.
        let can_move = self.moves.has_move()
            && !self.checkpoint.excludes_moves()
            && !self.operations.has_digest();
        let reads_above_watermark = matches!(operation, ShardsOperation::KeysOf { .. });
        let is_costly = reads_above_watermark && self.await_large_revision(core);
        if self.moves.is_moving() || can_move || is_costly {
            return self.operations.waiting.push_back(operation);
        }
        self.operations.running += 1;
        let progress = match operation {
            ShardsOperation::EndLeases => return self.leases.ends.begin(core, fx),
            ShardsOperation::Import { import, origin } => self.import(core, *import, origin, fx),
            operation => self.operations.begin_read(core, operation, fx),
        };
        self.check_ended(core, progress, fx);
    }

    /// Starts the operations that were waiting for a move that has finished or cannot start yet.
    fn begin_waiting_operations(&mut self, core: &mut Core, fx: &mut Effects) {
        for operation in std::mem::take(&mut self.operations.waiting) {
            self.begin_operation(core, operation, fx);
        }
    }

    /// If an operation has finished, starts the range move that was waiting for it.
    fn check_ended(&mut self, core: &mut Core, progress: OperationProgress, fx: &mut Effects) {
        if progress == OperationProgress::Ended {
            self.operations.running -= 1;
            self.begin_waiting_move(core, fx);
        }
    }

    /// Starts the planned move, unless an operation over all shards is running or a checkpoint has
    /// frozen the shards.
    fn begin_waiting_move(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.operations.running == 0 && !self.checkpoint.excludes_moves() {
            self.moves.begin(core, fx);
        }
    }

    /// Starts revoking expired and client-revoked leases, unless that is already under way.
    pub(super) fn revoke_leases(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.leases.ends.take_expired(core) {
            self.begin_operation(core, ShardsOperation::EndLeases, fx);
        }
    }

    /// Returns whether a large revision is partly applied, and if so requests a turn for when W
    /// reaches it. Work that is O(versions above W) should wait until then (R12).
    fn await_large_revision(&mut self, core: &mut Core) -> bool {
        let Some(at) = core.order.applying(core.now_ms()) else { return false };
        if self.awaited_large.replace(at) != Some(at) {
            core.waiting.push(at, WaitAction::Turn);
        }
        true
    }

    /// Continues an import with a large revision, and resumes operations that were waiting for one.
    pub(super) fn continue_large_revisions(&mut self, core: &mut Core, fx: &mut Effects) {
        let progress = self.imports.proceed(core, fx);
        self.check_ended(core, progress, fx);
        let is_over = |at: &mut Revision| core.order.applying(core.now_ms()) != Some(*at);
        if self.awaited_large.take_if(is_over).is_some() {
            self.begin_waiting_operations(core, fx);
        }
    }

    /// Whether `op` belongs to the coordinator rather than to a transaction.
    pub(super) fn owns_operation(&self, op: ClaimId) -> bool {
        self.moves.is_operation(op)
            || self.leases.ends.is_operation(op)
            || self.imports.is_operation(op)
    }

    pub(super) fn claimed(
        &mut self,
        core: &mut Core,
        op: ClaimId,
        result: ClaimResult,
        fx: &mut Effects,
    ) {
        if self.moves.is_operation(op) {
            return self.moves.claimed(core, &result, fx);
        }
        let progress = self.leases.ends.claimed(core, &mut self.leading.records, result, fx);
        self.check_ended(core, progress, fx);
    }

    /// Called when a shard has applied lease revocations or imported revisions.
    pub(super) fn on_applied(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        let progress = match self.imports.is_operation(op) {
            true => self.imports.on_applied(core),
            false => self.leases.ends.on_applied(core, fx),
        };
        self.check_ended(core, progress, fx);
    }

    pub(super) fn on_query_reply(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        found: ShardsReply,
        fx: &mut Effects,
    ) {
        let progress = self.operations.receive(core, from, op, found, fx);
        self.check_ended(core, progress, fx);
    }

    /// Moves a range to another lane, unless a move is already planned or running.
    pub(super) fn move_range(
        &mut self,
        core: &mut Core,
        range: KeyRange,
        to: LaneId,
        fx: &mut Effects,
    ) {
        if !self.moves.has_move() && core.is_leading() && self.moves.plan(core, range, to) {
            self.begin_waiting_move(core, fx);
        }
    }

    /// Finishes a range move and starts the operations that were waiting for it.
    pub(super) fn move_ended(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        self.moves.arrived(core, op, fx);
        // A checkpoint may have been waiting too.
        core.want_turn();
        self.begin_waiting_operations(core, fx);
    }

    /// The revision that W must reach before the freeze. `None` if no checkpoint is at that stage
    /// or a range is moving.
    pub(super) fn checkpoint_awaits(&self) -> Option<Revision> {
        self.checkpoint.awaits().filter(|_| !self.moves.is_moving())
    }

    /// Freezes all shards for a checkpoint, if W has reached the required revision.
    pub(super) fn freeze_for_checkpoint(
        &mut self,
        core: &mut Core,
        epochs: &Epochs,
        watermark: Revision,
        fx: &mut Effects,
    ) {
        if self.checkpoint_awaits().is_none_or(|reach| reach > watermark)
            || self.await_large_revision(core)
        {
            return;
        }
        self.checkpoint.freeze(core, epochs, watermark, fx);
        // Operations may be queued behind a planned move. That move now has to wait for the
        // checkpoint, possibly for long, so let them run first.
        self.begin_waiting_operations(core, fx);
    }

    pub(super) fn swapped(
        &mut self,
        core: &mut Core,
        dropped: Vec<ReplacedLayers>,
        fx: &mut Effects,
    ) {
        let Some(has_waiting_clients) = self.checkpoint.swapped(core, dropped, fx) else { return };
        // A waiting move takes priority over the next checkpoint.
        self.begin_waiting_move(core, fx);
        if has_waiting_clients {
            self.checkpoint.begin_for_clients(core, fx);
        }
    }

    /// Runs the coordinator's periodic work. `lags` is set if this member is far behind the leader.
    pub(super) fn tick(&mut self, core: &mut Core, lags: bool, fx: &mut Effects) {
        if core.is_stopping() {
            return self.checkpoint.stop_tick(core);
        }
        self.silent_cores.tick(core, fx);
        // Let other members win an election first.
        let should_follow = lags || self.disk.is_full || self.silent_cores.has_stalled_core();
        core.lanes[0].group.set_campaigns_late(should_follow);
        self.check_corruption(core, fx);
        self.check_disks(core, fx);
        if !core.is_leading() {
            self.compaction.watch(core);
            return self.checkpoint.tick(core, fx);
        }
        if !core.control.alarms.suspends_lease_expiry() {
            self.leases.log_remaining(core, &mut self.leading.records);
        }
        self.leading.version.tick(core, &mut self.leading.records);
        self.compaction.tick(core, &mut self.leading.records, fx);
        if !self.checkpoint.excludes_moves() {
            match self.moves.balance(core, self.checkpoint.has_large_backlog()) {
                Balance::Nothing => {}
                Balance::Move => self.begin_waiting_move(core, fx),
                Balance::Checkpoint => self.checkpoint.begin_before_move(core, fx),
            }
        }
        self.checkpoint.tick(core, fx);
        if core.order.applying(core.now_ms()).is_some() {
            self.moves.restart_timer(core.now_ms());
        }
        self.break_deadlock(core, fx);
    }

    /// Steps down to break a deadlock: a checkpoint waits for a range move, the move waits for a
    /// quorum, and the quorum needs a member that is waiting for the checkpoint. The move's range
    /// map may already be in the log, so only ending the epoch can cancel the move.
    fn break_deadlock(&self, core: &mut Core, fx: &mut Effects) {
        let is_behind = |member| core.members.is_voter(member) && !core.has_caught_up(member);
        if self.checkpoint.awaits().is_some()
            && self.moves.waits_for_quorum(core.now_ms())
            && core.members.others().any(is_behind)
        {
            core.step_down_as_leader(
                None,
                "the other members cannot proceed without a new checkpoint",
                fx,
            );
        }
    }

    pub(super) fn stop(&mut self, core: &mut Core) {
        if core.is_leading() {
            self.leases.log_all_remaining(core, &mut self.leading.records);
            // Shutdown requests a leadership transfer before this point, but that has no effect if
            // this member was elected afterward. Request it again.
            core.order.leader().hand_to(None);
        }
    }
}
