//! The coordinator: the state that exists only on lane 0's core, for work that involves all cores
//! (leases, compactions, checkpoints, range moves, epochs). This file connects those protocols. The
//! submodules handle corrupt values (`corruption`), full disks and memory (`full_members`), entries
//! that do not fit (`rejected_entries`), the cluster's quota (`quota`), and a standby's imports
//! (`import`).
//!
//! In this module, an operation is a [`ShardsOperation`]: work over all shards, such as a lease
//! revocation, an import or `HashKV`. Operations and range moves wait for each other. Likewise, a
//! move's hand-over (R10), which sends the keys to their new shard, excludes two steps of a
//! checkpoint: the freeze of the versions to write, and the swap that replaces them with the
//! checkpoint.

mod corruption;
mod full_members;
mod import;
mod quota;
mod rejected_entries;

use std::collections::BTreeMap;

use cored_store::format_version::Release;
use cored_store::mvcc::Digest;
use cored_store::probe::{probe, probe_if};
use cored_store::types::{CoreId, KeyRange, LaneId, Position, Revision};

use crate::engine::checkpoint::director::CheckpointDirector;
use crate::engine::confirmation::ConfirmationRounds;
use crate::engine::control::archiver;
use crate::engine::control::cluster_version::VersionChanges;
use crate::engine::control::compaction::Compaction;
use crate::engine::control::leases::Leases;
use crate::engine::control::proposed_state::{ProposedState, publish_member};
use crate::engine::control::records::{ControlRecords, OnEffect};
use crate::engine::control::revocation_batch::Revoker;
use crate::engine::core::{Core, WaitAction};
use crate::engine::epoch::change::EpochStart;
use crate::engine::epoch::follower::Follower;
use crate::engine::epoch::frontier::FrontierSender;
use crate::engine::epoch::replacement::LeaderReplacement;
use crate::engine::members::MemberChanges;
use crate::engine::message::operations::ClaimResult;
use crate::engine::message::reads::ShardsReply;
use crate::engine::moves::director::RangeMoves;
use crate::engine::reads::all_shards::{OperationProgress, ShardsOperation, ShardsOperations};
use crate::engine::reads::searches::{LeaseSearches, SearchOutcome, SearchRequest};
use crate::engine::reports::LeaderEvents;
use crate::engine::transfer::director::LeaderTransfer;
use crate::engine::transfer::priority::Priorities;
use crate::engine::transfer::stall_detector::StallDetector;
use crate::engine::{message::Origin, turn::Effects};
use crate::request::{Command, ReplyBody};
use crate::route::ClaimId;
use corruption::CorruptionHandler;
pub(super) use full_members::SpaceReport;
use full_members::{OwnSpace, SpaceReports};
use import::Imports;
pub(super) use quota::publish_quota;
use rejected_entries::Rejections;

/// State that exists only on the leader. It is dropped as a whole when the epoch ends.
#[derive(Default)]
pub(super) struct Leadership {
    pub(super) records: ControlRecords,
    pub(super) proposed: ProposedState,
    pub(super) frontier: FrontierSender,
    pub(super) rounds: ConfirmationRounds,
    pub(super) searches: LeaseSearches,
    pub(super) transfer: LeaderTransfer,
    pub(super) spaces: SpaceReports,
    /// The own quotas that voters have reported, by member ID.
    quotas: BTreeMap<u64, i64>,
    pub(super) version: VersionChanges,
}

/// Core 0's extra state. When an epoch ends, `leading` is reset as a whole. The other fields
/// outlive the epoch, and `leave` drops only the leader's pending work from them.
///
/// Invariants:
/// - No operation over all shards starts while a range moves, and the leader starts no move while
///   such an operation runs.
/// - No keys are handed over while the shards are being frozen or swapped.
pub(super) struct Coordinator {
    /// By member ID, the cored release of this member and of the others that it has connected to.
    pub(super) releases: BTreeMap<u64, Release>,
    pub(super) leading: Leadership,
    pub(super) members: MemberChanges,
    pub(super) compaction: Compaction,
    pub(super) leases: Leases,
    pub(super) operations: ShardsOperations,
    pub(super) imports: Imports,
    pub(super) moves: RangeMoves,
    pub(super) checkpoint: CheckpointDirector,
    pub(super) corruption: CorruptionHandler,
    pub(super) own: OwnSpace,
    pub(super) stall_detector: StallDetector,
    pub(super) follower: Follower,
    pub(super) epoch_start: EpochStart,
    pub(super) replacement: LeaderReplacement,
    pub(super) priorities: Priorities,
    pub(super) leader_events: LeaderEvents,
    rejections: Option<Rejections>,
    /// The large revision that operations or a checkpoint are waiting for.
    awaited_large: Option<Revision>,
    /// When this member next reports its own quota to the leader.
    quota_report_at_ms: u64,
}

impl Coordinator {
    pub(super) fn new(
        core: &Core,
        compaction: Compaction,
        checkpoint: CheckpointDirector,
        follower: Follower,
        priority: u64,
    ) -> Coordinator {
        publish_quota(core);
        Coordinator {
            releases: BTreeMap::new(),
            leading: Leadership::default(),
            members: MemberChanges::default(),
            compaction,
            leases: Leases::default(),
            operations: ShardsOperations::default(),
            imports: Imports::default(),
            moves: RangeMoves::new(core),
            checkpoint,
            corruption: CorruptionHandler::default(),
            own: OwnSpace::default(),
            stall_detector: StallDetector::new(core.core_count),
            follower,
            epoch_start: EpochStart::default(),
            replacement: LeaderReplacement::new(core),
            priorities: Priorities::new(priority),
            leader_events: LeaderEvents::default(),
            rejections: None,
            awaited_large: None,
            quota_report_at_ms: 0,
        }
    }

    /// Called on becoming leader.
    pub(super) fn begin(&mut self, core: &Core) {
        self.epoch_start = EpochStart::default();
        self.leading.proposed.begin(core);
        self.leading.transfer.begin(core);
        self.leading.spaces.begin(core.now_ms());
        self.publish_budgets(core, true);
        self.compaction.begin(core.control.compacted);
        self.leases.begin(core);
    }

    /// Drops waiting clients and pending changes when the epoch ends.
    pub(super) fn leave(&mut self) {
        self.leading = Leadership::default();
        self.members.leave();
        self.compaction.leave();
        self.leases.leave();
        self.imports = Imports::default();
        self.operations.leave();
        self.moves.leave();
        self.awaited_large = None;
    }

    /// Drops what is known about peers that are no longer members.
    pub(super) fn forget_former_members(&mut self, core: &Core) {
        let is_kept = |id: u64| id == core.members.id || !core.members.voters.excludes(id);
        self.releases.retain(|id, _| is_kept(*id));
        self.members.directory_ids.retain(|id, _| is_kept(*id));
        self.leading.spaces.retain(is_kept);
        self.leading.quotas.retain(|id, _| is_kept(*id));
    }

    /// Whether no work remains at shutdown.
    pub(super) fn is_quiet(&self, core: &Core) -> bool {
        self.leading.records.is_empty()
            && self.leases.ends.is_idle()
            && self.leading.transfer.is_idle()
            && self.checkpoint.is_quiet(core.core_count)
    }

    /// Executes a request that only the coordinator can serve.
    pub(super) fn command(
        &mut self,
        core: &mut Core,
        origin: Origin,
        command: Command,
        fx: &mut Effects,
    ) {
        if let Err(error) = core.control.auth.admit(origin.id.permit) {
            return core.reply_state(origin, Err(error.into()));
        }
        let records = &mut self.leading.records;
        let hash = ShardsOperations::hash;
        let operation = match command {
            Command::Compact { revision, physical } => {
                let at = Revision(revision);
                return self.compaction.compact(core, records, origin, at, physical);
            }
            Command::LeaseGrant { id, ttl_s, user } => {
                return self.leases.grant(core, origin, id, ttl_s, user);
            }
            Command::LeaseRevoke { id, forbidden } => {
                let by = Revoker { origin, forbidden, has_begun: false };
                return self.leases.ends.revoke(core, by, id);
            }
            Command::LeaseKeepAlive { ids } => {
                return self.leases.keep_alive(core, origin, &ids);
            }
            Command::LeaseLeases => return self.leases.list(core, origin),
            Command::Members(change) => return self.members.change(core, origin, change, fx),
            Command::Alarm(request) => {
                return self.leading.proposed.alarm(core, records, origin, request);
            }
            Command::Publish(member) => return publish_member(core, origin, member),
            Command::Downgrade { to } => {
                return self.leading.version.change(core, records, origin, to);
            }
            Command::Auth { by, command } => {
                let proposed = &mut self.leading.proposed;
                return proposed.change_auth(core, records, origin, by.as_ref(), &command);
            }
            Command::Limits(limits) => {
                return self.leading.proposed.change_limits(core, records, origin, limits);
            }
            Command::Archiver(it) => return archiver::log(core, &self.leading.version, origin, it),
            Command::Defragment => return self.checkpoint.defragment(core, origin, fx),
            Command::Checkpoint => return self.checkpoint.request(core, origin, fx),
            Command::LeaseTimeToLive { id, keys } => {
                self.leases.time_to_live(core, origin, id, keys)
            }
            Command::CheckLeaseKeys { leases, forbidden } => {
                return self.begin_search(
                    core,
                    SearchRequest::check(origin, leases, forbidden),
                    fx,
                );
            }
            Command::CheckedKeepAlive { ids, forbidden } => {
                return self.begin_search(core, SearchRequest::renewal(origin, ids, forbidden), fx);
            }
            Command::HashKv { revision } => hash(core, origin, revision, Digest::hash_kv()),
            Command::HashContent { revision } => hash(core, origin, revision, Digest::content()),
            Command::Import(import) => Some(ShardsOperation::Import { import, origin }),
            // Revision 0 stands for the current revision.
            Command::Hash => hash(core, origin, 0, Digest::hash_kv()),
        };
        if let Some(operation) = operation {
            self.begin_operation(core, operation, fx);
        }
    }

    /// Starts a search of leases, or queues it until the keys of a moved range have arrived.
    fn begin_search(&mut self, core: &mut Core, request: SearchRequest, fx: &mut Effects) {
        if self.moves.awaits_keys() {
            probe("a search of leases waits for a hand-over");
            return self.leading.searches.waiting.push(request);
        }
        self.leading.searches.begin(core, request, fx);
    }

    /// Called when a core replies to the search `op`. After the last reply, responds to the client
    /// or renews its leases.
    pub(super) fn on_search_reply(
        &mut self,
        core: &mut Core,
        op: u64,
        has_found: bool,
        fx: &mut Effects,
    ) {
        let Some((request, outcome)) = self.leading.searches.receive(core, op, has_found) else {
            return;
        };
        let origin = request.origin;
        match outcome {
            SearchOutcome::Overtaken => self.begin_search(core, request, fx),
            SearchOutcome::Forbidden => {
                // The key may have been attached by a write that can still be lost (R1).
                core.reply_after_writes(origin, Err(request.search.forbidden.why.into()));
            }
            SearchOutcome::Permitted if request.renews => {
                let ids = request.search.leases.clone().expect("a renewal names its leases");
                self.command(core, origin, Command::LeaseKeepAlive { ids }, fx);
            }
            SearchOutcome::Permitted => core.reply_state(origin, Ok(ReplyBody::Done)),
        }
    }

    /// Called when a core reports that it has applied the control record at `at`. After the last
    /// core's report, runs the record's follow-up action.
    pub(super) fn control_applied(&mut self, core: &mut Core, at: Position, fx: &mut Effects) {
        match self.leading.records.applied(at) {
            None | Some(OnEffect::Nothing) => {}
            Some(OnEffect::Reply(origin, body)) => core.reply_after_writes(origin, body),
            Some(OnEffect::Collect(at, origin)) => {
                self.compaction.reply_when_collected(core, at, origin, fx);
            }
            Some(OnEffect::AutoCompacted { at, began_ms }) => {
                self.compaction.auto_compacted(core, at, began_ms, fx);
            }
        }
    }

    /// Finishes the running lease revocation, whose records are in effect.
    pub(super) fn revoked(&mut self, core: &mut Core, fx: &mut Effects) {
        self.leases.ends.end(core, fx);
        self.check_ended(core, OperationProgress::Ended, fx);
    }

    /// Starts an operation over all shards. Queues it instead if it must wait for other operations
    /// of its kind, or for a range move. Listing a lease's keys also waits until a large revision
    /// is applied, and a large import until a checkpoint has freed memory.
    fn begin_operation(&mut self, core: &mut Core, operation: ShardsOperation, fx: &mut Effects) {
        if self.operations.is_at_capacity(&operation) || import::awaits_memory(core, &operation) {
            return self.operations.waiting.push_back(operation);
        }
        // A planned move starts only once no operation is running. New operations therefore queue
        // behind the move, which might otherwise never start. They need not queue while a digest
        // (`HashKV`) is running, because a digest can take long, and blocks the move anyway.
        let yields_to_move = self.moves.has_move() && !self.operations.has_digest();
        // Listing a lease's keys scans all versions above W, and a large revision adds very many.
        let reads_above_watermark = matches!(operation, ShardsOperation::KeysOf { .. });
        let is_costly = reads_above_watermark && self.await_large_revision(core);
        if self.moves.is_moving() || yields_to_move || is_costly {
            probe_if("an operation over all shards waits for a move", !is_costly);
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

    /// Starts the operations that were queued. Those that still have to wait are queued again.
    fn begin_waiting_operations(&mut self, core: &mut Core, fx: &mut Effects) {
        for operation in std::mem::take(&mut self.operations.waiting) {
            self.begin_operation(core, operation, fx);
        }
    }

    /// If an operation has finished, starts the range move or the operations that waited for it.
    fn check_ended(&mut self, core: &mut Core, progress: OperationProgress, fx: &mut Effects) {
        if progress == OperationProgress::Ended {
            debug_assert!(self.operations.running > 0, "an operation ended that never began");
            self.operations.running -= 1;
            self.begin_waiting_move(core, fx);
            self.begin_waiting_operations(core, fx);
        }
    }

    /// Starts the planned move, unless an operation over all shards is running.
    fn begin_waiting_move(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.operations.running == 0 {
            self.moves.begin(core, fx);
            self.check_move_deadline(core, fx);
        }
    }

    /// A parked revocation holds latches, and cannot resume while a move runs. A move that waits may be
    /// waiting for those latches, so it then gives up immediately.
    fn check_move_deadline(&mut self, core: &mut Core, fx: &mut Effects) {
        self.moves.check_deadline(core, self.leases.ends.can_resume(), fx);
    }

    /// Starts revoking expired and client-revoked leases, unless that is already under way.
    pub(super) fn revoke_leases(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.leases.ends.clock.inherit_some() {
            core.want_turn();
        }
        if self.leases.ends.take_expired(core) {
            self.begin_operation(core, ShardsOperation::EndLeases, fx);
        }
    }

    /// Returns whether a large revision (R12) is partly applied, and if so requests a turn for when
    /// W reaches it. Until then the shards hold very many versions above W, so the caller should
    /// postpone work whose cost grows with their number.
    fn await_large_revision(&mut self, core: &mut Core) -> bool {
        let Some(at) = core.order.applying(core.now_ms()) else { return false };
        probe("the coordinator waits for a large revision");
        if self.awaited_large != Some(at) {
            self.awaited_large = Some(at);
            core.waiting.push(at.into(), WaitAction::Turn);
        }
        true
    }

    /// Continues the running import if it contains a large revision (R12). Also starts the
    /// postponed operations once the revision in `awaited_large` is no longer being applied.
    pub(super) fn continue_large_revisions(&mut self, core: &mut Core, fx: &mut Effects) {
        let progress = self.imports.proceed(core, fx);
        self.check_ended(core, progress, fx);
        if let Some(awaited) = self.awaited_large
            && core.order.applying(core.now_ms()) != Some(awaited)
        {
            self.awaited_large = None;
            self.begin_waiting_operations(core, fx);
        }
    }

    /// Whether the claims `op` belong to a range move, a lease revocation or an import, rather than
    /// to a transaction. A claim is a request to one shard for latches or keys (R9).
    pub(super) fn owns_operation(&self, op: ClaimId) -> bool {
        self.moves.is_operation(op)
            || self.leases.ends.is_operation(op)
            || self.imports.is_operation(op)
    }

    /// Called when a shard replies to a claim of a range move or a lease revocation.
    pub(super) fn claimed(
        &mut self,
        core: &mut Core,
        op: ClaimId,
        result: ClaimResult,
        fx: &mut Effects,
    ) {
        if !self.moves.is_operation(op) {
            let progress = self.leases.ends.claimed(core, op, result, fx);
            self.check_ended(core, progress, fx);
        } else if let ClaimResult::Withdrawn = result {
            self.moves.withdrawn(core, op, fx);
            self.begin_waiting_operations(core, fx);
        } else {
            self.moves.claimed(core, fx);
        }
    }

    /// Called when a shard has applied lease revocations or imported revisions.
    pub(super) fn on_applied(&mut self, core: &mut Core, op: ClaimId, fx: &mut Effects) {
        if !self.imports.is_operation(op) {
            return self.leases.ends.on_applied(core);
        }
        let progress = self.imports.on_applied(core);
        self.check_ended(core, progress, fx);
    }

    /// Called when core `from` replies to a query of the read-only operation `op`.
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
        if self.moves.has_move() || !core.is_leading() {
            return;
        }
        if self.moves.plan(core, range, to) {
            self.begin_waiting_move(core, fx);
        }
    }

    /// Ends a move that must give up. Starts the balancer's next move, if one is due and this member can
    /// afford it. For a moment, a move can double the memory of the lease index.
    pub(super) fn balance(&mut self, core: &mut Core, fx: &mut Effects) {
        self.check_move_deadline(core, fx);
        let memory = &core.order.usage().memory;
        let can_afford = memory.leased_bytes() <= memory.unused_bytes();
        if can_afford && self.moves.balance(core) {
            self.begin_waiting_move(core, fx);
        }
    }

    /// Finishes a range move and starts the searches and operations that were waiting for it.
    pub(super) fn move_ended(&mut self, core: &mut Core, fx: &mut Effects) {
        self.moves.arrived(core, fx);
        for request in std::mem::take(&mut self.leading.searches.waiting) {
            self.begin_search(core, request, fx);
        }
        self.begin_waiting_operations(core, fx);
    }

    /// Starts the next step that changes the shards' layers: a freeze, a swap or a hand-over. They
    /// exclude each other, and none of them needs a quorum. Must directly follow
    /// `Engine::catch_up`, because a freeze needs a freshly loaded position.
    pub(super) fn rearrange_shards(&mut self, core: &mut Core, fx: &mut Effects) {
        if self.moves.is_handing_over() {
            debug_assert!(!self.checkpoint.excludes_hand_overs(), "keys move in a freeze or swap");
            probe_if("a checkpoint waits for a hand-over", self.checkpoint.is_wanted());
            return;
        }
        if self.checkpoint.is_wanted() && !self.await_large_revision(core) {
            self.checkpoint.freeze(core, fx);
        }
        self.checkpoint.swap(core, fx);
        probe_if(
            "a move waits for a checkpoint",
            self.checkpoint.excludes_hand_overs() && self.moves.is_moving(),
        );
        if !self.checkpoint.excludes_hand_overs() {
            self.moves.hand_over(core, fx);
        }
    }

    /// Runs the coordinator's periodic work.
    pub(super) fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        self.resume_import(core, fx);
        if core.is_stopping() {
            return self.checkpoint.stop_tick(core);
        }
        self.stall_detector.tick(core, fx);
        self.moves.tick(core, fx);
        // A member that would be a poor leader campaigns late, so that another one wins.
        let lags = self.follower.is_lagging(core);
        let is_unfit = self.own.is_unfit(core.now_ms()) || self.corruption.is_corrupt;
        let should_follow = lags || is_unfit || self.stall_detector.has_stalled_core();
        core.lanes[0].group.set_campaigns_late(should_follow);
        self.priorities.tick(core, fx);
        self.check_corruption(core, fx);
        self.check_rejected_entries(core, fx);
        self.check_space(core, fx);
        self.check_quota(core, fx);
        if !core.is_leading() {
            self.compaction.watch(core);
            return self.checkpoint.tick(core, &self.releases, fx);
        }
        self.leases.ends.tick();
        if !core.control.suspends_lease_expiry() {
            self.leases.log_remaining(core);
        }
        self.members.follow_roster(core, fx);
        self.leading.version.tick(core, &self.releases, &mut self.leading.records);
        self.compaction.tick(core, &mut self.leading.records, fx);
        self.checkpoint.tick(core, &self.releases, fx);
    }

    /// Called at shutdown. A leader logs the leases' remaining TTLs, and transfers its leadership.
    pub(super) fn stop(&mut self, core: &mut Core) {
        if core.is_leading() {
            self.leases.log_all_remaining(core);
            // The shutdown sequence has already requested a leadership transfer. That request had
            // no effect if this member became the leader only afterward, so request a transfer
            // again.
            core.order.leader().hand_to(None);
        }
    }
}
