//! The per-core engine: shards and lanes, cross-shard operations, and the requests and watch
//! streams of the core's clients. W is the watermark.
//!
//! A turn is [`Engine::begin`], one [`Engine::step`] per [`Input`], then [`Engine::flush`]. These
//! do no I/O; they only fill [`Effects`]. The core's drive loop (`cores::drive_loop`) executes the
//! effects: it appends records to the log, sends messages to other cores and members, and delivers
//! responses. The simulation runs the same code from a seed. Between two turns, all cores may
//! change their role together; see [`Engine::wants_role_change`]. On the leader, a request takes
//! one of these paths:
//!
//! ```text
//! request ─▶ dispatch ─▶ (any core) requests::shard ─▶ requests::writes ─▶ lane ─▶ log
//!               │            the reply is in WaitQueue ◀── watermark ◀── committed
//!               ├─▶ operations::transactions: latch, read, log one record, apply, release
//!               ├─▶ reads::ranges: read several shards at one revision, merge
//!               └─▶ coordinator (lane 0's core): leases, compaction, members, alarms
//! ```
//!
//! The table lists the modules from the lowest layer to the highest, row by row. Each may use only
//! those listed before it (`tests/tidy/main.rs`). A protocol's module holds both its coordinator
//! side and its per-core side.
//!
//! ```text
//! bottom      peer_message  messages between members   stats         sizes and counters
//!             message       messages between cores     turn          inputs and effects
//!             core          shared state, which each protocol's methods take as an argument
//! protocols   requests      single-shard requests      reads         cross-shard reads
//!             watches       watch streams              operations    cross-shard writes
//!             forwarding    requests on a follower     confirmation  leadership checks for reads
//!             members       membership changes         control       leases, users, compaction
//!             reports       load, usage, leader        moves         range moves between shards
//!             transfer      leadership transfer        log_writer    logs the lanes' records
//!             epoch         elections, epoch changes   checkpoint    checkpoint creation
//! top         coordinator   extra state on core 0      dispatch      connects the protocols
//!             health        what is wrong              progress      how far the core has come
//! ```

mod checkpoint;
mod confirmation;
mod control;
mod coordinator;
mod core;
mod dispatch;
mod epoch;
mod forwarding;
mod health;
mod log_writer;
mod members;
mod message;
mod moves;
mod operations;
mod peer_message;
mod progress;
mod reads;
mod reports;
mod requests;
mod stats;
mod transfer;
mod turn;
mod watches;

use std::sync::Arc;

use cored_proto::etcdserverpb as pb;
use cored_store::auth;
use cored_store::format_version::ClusterVersion;
use cored_store::tenants::Tenants;
use cored_store::types::{CoreId, LaneId, Position, Revision};
use cored_store::watch::{Counts, Hub};

use self::core::work::WorkQueue;
use self::core::{Core, LaneState, Membership};
use crate::control_state::ControlState;
use crate::lane::Group;
use crate::order::{Order, Role};
use crate::replay::{InitialState, Merge};
use crate::shard::Shard;
use crate::timeouts::Timeouts;
use checkpoint::director::CheckpointDirector;
use checkpoint::growth::GrowthMeter;
use checkpoint::retention::EntryRetention;
use control::compaction::Compaction;
use control::gc::GarbageCollection;
use coordinator::Coordinator;
use dispatch::Timers;
use epoch::{applier::Applier, follower::Follower};
use forwarding::Forwarding;
use log_writer::LogWriter;
use operations::transactions::CrossShardTransactions;
use reads::queries::ShardsQueries;
use reads::sharded::ShardedReads;
pub use reports::LEASE_MEMORY_BYTES;
use reports::Reports;
use requests::backpressure::Backpressure;
use watches::Watches;

pub use checkpoint::director::STOP_MS;
pub use dispatch::RoleChange;
pub use health::Health;
pub use members::removal::count_removal_notice;
pub use message::CoreMessage;
pub use peer_message::{Frontier, InvalidMessage, NeedsCheckpoint, PeerMessage, RemoteOrigin};
pub use progress::Progress;
pub use stats::CoreStats;
pub use turn::{
    Application, BackgroundWork, CheckpointBuild, Decision, DiskSpace, Effect, Effects,
    EngineSettings, Input, Invitation, LogEvent, MembershipChange, RequestWait, Setup, Step,
    ValueReadId, WaitCause,
};

/// The reported size of an empty store. As in etcd, it is not 0, because scripts divide by it and
/// JSON omits zeros.
const EMPTY_BYTES: usize = 4096;

/// The state of one core.
pub struct Engine {
    core: Core,
    /// Present only on lane 0's core.
    coordinator: Option<Box<Coordinator>>,
    applier: Applier,
    forwarding: Forwarding,
    work: WorkQueue,
    transactions: CrossShardTransactions,
    reads: ShardedReads,
    watches: Watches,
    queries: ShardsQueries,
    backpressure: Backpressure,
    garbage: GarbageCollection,
    log: LogWriter,
    growth: GrowthMeter,
    reports: Reports,
    timers: Timers,
    retention: EntryRetention,
}

impl Engine {
    /// Creates an engine from recovered state. It serves clients only after [`Effect::Serve`].
    pub fn new(setup: Setup) -> Engine {
        let settings = setup.settings;
        let InitialState { at, control, cuts, members: known, committed } = setup.start;
        let configuration = match known {
            Some(known) if known.replaces(&settings.members) => known,
            _ => settings.members.clone(),
        };
        let members = Membership::new(settings.member, Arc::new(configuration));
        let checkpoint = setup.checkpoint;
        let in_use = control.map.lanes();
        let mut lanes = Vec::with_capacity(setup.groups.len());
        for (lane, recovered) in setup.groups {
            let mut shard = Shard::new(settings.limits);
            let owned = control.map.of_lane(lane).collect();
            shard.begin(owned, checkpoint.as_ref());
            if in_use.contains(&lane) {
                shard.load_leases();
            }
            shard.compact(control.compacted);
            let group = Group::new(lane, members.id, &members.voters, recovered, &settings.limits);
            lanes.push(LaneState::new(shard, group, cuts[usize::from(lane.0)], &settings.limits));
        }
        let merge = Merge::new(at, control.epoch.clone(), &cuts);
        let has_garbage = control.compacted > Revision::ZERO;
        let mut core =
            Core::new(setup.core, setup.cores, setup.lanes, &settings, members, control, lanes);
        core.update_tenants(&[]);
        let is_coordinator = core.is_coordinator();
        let members_version = core.members.configuration.version;
        let coordinator = if is_coordinator {
            let compaction = Compaction::new(setup.cores, settings.auto_compaction);
            let director = CheckpointDirector::new(checkpoint, core.control.version, &settings);
            let follower = Follower::new(merge, &committed, setup.cores);
            let coordinator =
                Coordinator::new(&core, compaction, director, follower, settings.priority);
            Some(Box::new(coordinator))
        } else {
            None
        };
        Engine {
            coordinator,
            applier: Applier::new(&mut core, committed),
            forwarding: Forwarding::new(settings.session),
            work: WorkQueue::default(),
            transactions: CrossShardTransactions::default(),
            reads: ShardedReads::default(),
            watches: Watches::new(Hub::new(core.id, settings.hub)),
            queries: ShardsQueries::default(),
            backpressure: Backpressure::default(),
            garbage: GarbageCollection::new(has_garbage),
            log: LogWriter::new(members_version),
            growth: GrowthMeter::new(if is_coordinator { setup.log_bytes } else { 0 }),
            reports: Reports::default(),
            timers: Timers::new(settings.raft_tick_ms),
            retention: EntryRetention::new(
                settings.checkpoint_bytes,
                settings.memory.versions_bytes_max,
            ),
            core,
        }
    }

    /// Starts a turn and loads the watermark. Call this before draining the messages from other
    /// cores, and pass all of them to this turn, so that the core has every event up to that
    /// watermark (R11).
    pub fn begin(&mut self) {
        self.core.begin_turn();
    }

    /// Handles one input of the current turn.
    pub fn step(&mut self, input: Input, now_ms: u64, fx: &mut Effects) {
        self.core.advance(now_ms);
        self.catch_up(fx);
        let Engine { core, reads, .. } = self;
        match input {
            Input::Request(id, request) => self.own_request(id, request, fx),
            Input::Abandoned(id) => self.abandon(id, fx),
            Input::Watch(stream, input) => self.watches.input(core, reads, stream, input, fx),
            Input::Mesh(from, message) => self.message(from, message.message, fx),
            Input::Peer(from, message) => self.peer_message(from, message, fx),
            Input::Disconnected(member) => self.forwarding.disconnected(core, member, fx),
            Input::PeerGone(member) => self.peer_gone(member, fx),
            Input::DirectoryId { member, directory_id } => self.coordinate(|coordinator, core| {
                coordinator.members.directory_ids.insert(member, directory_id);
                coordinator.members.log_directory_ids(core);
            }),
            Input::Application(application) => {
                self.coordinate(|coordinator, core| coordinator.members.admit(core, *application));
            }
            Input::Release { member, release } => {
                self.coordinate(|coordinator, _| {
                    coordinator.releases.insert(member, release);
                });
            }
            Input::Persisted(turn) => {
                let entry_bytes = self.log.persisted(core, turn, fx);
                self.growth.add_entries(core, entry_bytes, fx);
            }
            Input::LogProgress { is_paced } => self.log.progressed(core.now_ms(), is_paced),
            Input::Paused { pause_ms } => self.log.skip_pause(pause_ms, core.now_ms()),
            Input::Read(id, values) => core.value_reads.read_done(id, values),
            Input::Tick { logged_bytes, busy_us, turns_us } => {
                self.reports.add_time(core, busy_us, turns_us);
                self.growth.logged(logged_bytes);
                self.tick(fx);
            }
            Input::Move { range, to } => {
                self.coordinate(|coordinator, core| coordinator.move_range(core, range, to, fx));
            }
            Input::Built(checkpoint) => {
                self.coordinate(|coordinator, core| {
                    coordinator.checkpoint.built(core, checkpoint, fx)
                });
            }
            Input::Disk(space) => {
                self.coordinate(|coordinator, core| coordinator.disk_changed(core, space, fx));
            }
            Input::Memory(memory) => {
                self.coordinate(|coordinator, core| coordinator.memory_changed(core, memory, fx));
            }
            Input::Stop => self.stop(fx),
        }
        self.run_local(fx);
    }

    /// Finishes a turn: proposes new records, advances the watermark, and releases the replies that
    /// it covers. Two orderings matter. `check_leadership` precedes `advance_lanes`, so that a core
    /// that has lost a lane proposes nothing. `events_sent` follows `send_events`, so that the
    /// watermark passes a revision only after its events are queued (R11).
    pub fn flush(&mut self, now_ms: u64, fx: &mut Effects) {
        self.core.advance(now_ms);
        self.catch_up(fx);
        self.log.compare_disks(&self.core);
        self.continue_transfer(fx);
        self.check_leadership(fx);
        if !self.core.is_changing_role() {
            self.advance_lanes(fx);
        }
        self.watches.send_events(&mut self.core, fx);
        self.watches.advance(&mut self.core, &mut self.reads, fx);
        self.run_local(fx);
        if self.core.is_stopping() && self.is_finished() {
            self.log.end(&mut self.core, fx);
        }
        self.core.value_reads.schedule(&self.core.limits, fx);
        self.core.events_sent(fx);
        self.reports.usage(&mut self.core);
        self.core.replies.publish_loan(&self.core.order.usage().memory);
        self.core.lanes.deactivate_settled();
        // The steps above can create more work. A watcher may have begun to wait for a revision
        // that W has already reached, and reads of keys that have just moved here may be queued.
        let is_settled =
            self.update_awaited() && self.work.is_empty() && !self.core.value_reads.has_ready();
        let has_entries = self
            .coordinator
            .as_ref()
            .is_some_and(|coordinator| coordinator.follower.has_new_entries);
        if !is_settled || self.has_batch() || has_entries || self.core.replies.has_drained() {
            self.core.want_turn();
        }
        if self.core.is_changing_role() && self.core.is_leading() {
            // Fail the requests now: a stalled core can delay the role change indefinitely.
            self.core.replies.fail(fx);
        }
    }

    /// Whether the next turn should start immediately, even without input.
    pub fn wants_turn(&self) -> bool {
        self.core.wants_turn()
    }

    /// Whether this member is the leader, and this core has not begun a role change.
    pub fn is_serving(&self) -> bool {
        self.core.is_leading() && !self.core.is_changing_role()
    }

    /// The member's role. All cores change it together, between turns (R7).
    pub fn role(&self) -> Role {
        self.core.role()
    }

    /// The Raft term of this core's first lane.
    pub fn term(&self) -> u64 {
        self.core.term()
    }

    /// The leader's member ID for response headers, or 0 if none is known.
    pub fn leader_id(&self) -> u64 {
        self.core.order.leader().id().unwrap_or(0)
    }

    /// The users and roles by which this core may authorize callers, or `None` while they are
    /// unknown (R13). Once known, they stay known.
    ///
    /// A core knows them once it is open (serves clients). Before that, it is still replaying its
    /// log, and may not have reached the record that enabled authentication. As an exception, a
    /// member that has waited in vain for a leader uses the users from before its restart, provided
    /// that it has served before and its logs prove those users to be committed.
    #[inline]
    pub fn auth(&self) -> Option<&Arc<auth::Store>> {
        let core = &self.core;
        let has_earlier_users = || {
            self.forwarding.has_waited_alone()
                && self.applier.recovered.is_auth_proven
                && core.control.published.contains_key(&core.members.id)
        };
        if core.is_open() || has_earlier_users() { Some(&core.control.auth) } else { None }
    }

    /// Whether this member was added, and has no vote until it has caught up.
    pub fn is_joining(&self) -> bool {
        let members = &self.core.members;
        members.configuration.joining.contains(&members.id)
    }

    pub fn tenants(&self) -> &Arc<Tenants> {
        &self.core.tenants
    }

    pub fn version(&self) -> ClusterVersion {
        self.core.control.version
    }

    /// The latest membership version that this member would still know after a power loss, or
    /// `None` while a newer one is being logged. The result is up to date only on core 0.
    pub fn durable_members_version(&self) -> Option<u64> {
        self.log.durable_members_version()
    }

    /// The active alarms. Empty except on lane 0's core.
    pub fn alarms(&self) -> Vec<pb::AlarmMember> {
        let all = self.core.control.alarms.of(0);
        if self.core.is_coordinator() { all.collect() } else { Vec::new() }
    }

    pub fn timeouts(&self) -> &Timeouts {
        &self.core.timeouts
    }

    /// The position counter, watermark and other state shared by all cores of this member.
    pub fn order(&self) -> &Order {
        &self.core.order
    }

    /// The highest revision that a reply on this core is waiting for the watermark to reach.
    pub fn latest_write(&self) -> Option<Revision> {
        self.core.waiting.latest_reply().map(|at| at.revision)
    }

    /// Watch hub statistics. O(watchers).
    pub fn watch_counts(&self) -> Counts {
        self.watches.hub.counts()
    }

    /// Whether this core has finished all work after [`Input::Stop`].
    pub fn is_drained(&self) -> bool {
        self.log.has_ended() && self.is_finished()
    }

    /// Whether shutdown is complete, except for logging the final commit indexes.
    fn is_finished(&self) -> bool {
        self.core.is_stopping()
            && !self.core.is_changing_role()
            && self.core.lanes.iter().all(LaneState::is_quiet)
            && self.transactions.is_empty()
            && self.core.waiting.replies() == 0
            && self.log.is_idle()
            && self.backpressure.is_empty()
            && self.work.is_empty()
            && self.core.value_reads.is_empty()
            && self.core.awaiting_counts.is_empty()
            && self.forwarding.can_exit(&self.core)
            && self.coordinator.as_ref().is_none_or(|coordinator| coordinator.is_quiet(&self.core))
    }

    /// Forces a step-down in one of this core's lanes. For the simulation.
    pub fn lose(&mut self, lane: LaneId) {
        self.core.lane(lane).group.step_down();
    }

    /// The control state in effect on this core.
    pub fn control(&self) -> &ControlState {
        &self.core.control
    }

    /// This core's shards, except one that waits for a range. For the simulation.
    pub fn settled_shards(&self) -> impl Iterator<Item = (LaneId, &Shard)> {
        let settled = self.core.lanes.iter().filter(|state| state.arriving.is_none());
        settled.map(|state| (state.lane(), &state.shard))
    }

    /// This core's position, which [`Engine::control`] reflects.
    pub fn position(&self) -> Position {
        self.core.position()
    }

    /// The membership in effect on this core.
    pub fn membership(&self) -> &cored_store::redo::Configuration {
        &self.core.members.configuration
    }

    /// Asserts this core's invariants between turns. For the simulation.
    pub fn check(&self) {
        self.core.check();
    }

    /// Calls `act` with the coordinator. Panics unless this is lane 0's core.
    fn coordinate(&mut self, act: impl FnOnce(&mut Coordinator, &mut Core)) {
        let coordinator = self.coordinator.as_mut().expect("on the core of lane 0");
        act(coordinator, &mut self.core);
    }

    fn has_batch(&self) -> bool {
        self.core.lanes.active().any(|state| state.proposals.has_batch())
    }

    /// Applies, proposes and commits records, until nothing is left to do or the role must change.
    /// In the loop, `publish` advances W, `catch_up` brings this core to W, and `release` runs what
    /// waited for it. `rearrange_shards` must directly follow `catch_up`, because a checkpoint's
    /// freeze needs a freshly loaded position.
    fn advance_lanes(&mut self, fx: &mut Effects) {
        self.take_lanes(fx);
        if self.core.follows() {
            self.follow_lanes(fx);
        }
        self.continue_incremental_work(fx);
        self.run_local(fx);
        while !self.core.is_changing_role() {
            self.drain_lanes(fx);
            self.publish(fx);
            self.catch_up(fx);
            if let Some(coordinator) = &mut self.coordinator {
                coordinator.rearrange_shards(&mut self.core, fx);
                coordinator.leading.records.request_reports(&mut self.core, fx);
            }
            self.check_readiness(fx);
            self.release(fx);
            self.run_local(fx);
            if self.has_batch() {
                continue;
            }
            self.watches.send_events(&mut self.core, fx);
            self.send_to_peers(fx);
            let is_settled = self.update_awaited();
            if is_settled {
                break;
            }
        }
    }

    /// Proposes the new records of each lane that has work, and processes its Raft group's output.
    fn drain_lanes(&mut self, fx: &mut Effects) {
        let mut from = 0;
        while let Some(lane_index) = self.core.lanes.next_active(from) {
            from = lane_index + 1;
            self.core.lanes[lane_index].propose();
            while let Some(progress) = self.log.drain(&mut self.core, lane_index, fx) {
                let has_more = progress.has_more;
                self.lane_progressed(lane_index, progress, fx);
                if !has_more {
                    break;
                }
            }
        }
    }

    /// On the leader, publishes how far W may advance: to just before this core's oldest record
    /// that is not yet both committed and applied (R2). If W advances, wakes the cores that wait
    /// for it.
    fn publish(&mut self, fx: &mut Effects) {
        let core = &mut self.core;
        for state in core.lanes.active_mut() {
            state.proposals.retire();
        }
        let bound = core.lanes.active().filter_map(|state| state.proposals.bound()).min();
        if !core.is_leading() {
            return;
        }
        let has_advanced = core.order.hold(core.id, bound);
        if has_advanced {
            core.wake_waiting(fx);
        }
    }

    /// Sends the frontier to followers (R8) and requests the leadership confirmations that pending
    /// requests need (R4). At shutdown, also sends the stop notices.
    fn send_to_peers(&mut self, fx: &mut Effects) {
        let core = &mut self.core;
        if core.members.is_alone {
            return;
        }
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.leading.frontier.send(core, fx);
        }
        self.forwarding.request_read_index(core, fx);
        self.forwarding.send_stop_notices(core, fx);
        if let Some(upto) = core.replies.confirming.request(core.is_leading()) {
            core.send(CoreId(0), message::confirmation::Message::Confirm { upto }, fx);
        }
        self.run_local(fx);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.leading.rounds.begin(&mut self.core);
        }
    }

    /// Advances long-running work by one bounded step, so that turns stay short.
    fn continue_incremental_work(&mut self, fx: &mut Effects) {
        self.drain_work(fx);
        checkpoint::steps::evict_entries(&mut self.core);
        self.core.update_indexes();
        members::report_caught_up(&mut self.core, fx);
        self.start_throttled(fx);
        self.transactions.proceed(&mut self.core, fx);
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.continue_large_revisions(&mut self.core, fx);
            coordinator.revoke_leases(&mut self.core, fx);
            coordinator.members.proceed(&mut self.core, fx);
            coordinator.balance(&mut self.core, fx);
            coordinator.checkpoint.begin_if_urgent(&mut self.core, fx);
        }
        self.queries.process_next(&mut self.core, fx);
        if self.garbage.update_due(&self.core) {
            self.watches.update_pin(&self.core);
        }
        self.garbage.collect(&mut self.core, fx);
        self.core.count_prefixes(fx);
    }

    fn stop(&mut self, fx: &mut Effects) {
        self.core.lifecycle.stop();
        if let Some(coordinator) = &mut self.coordinator {
            coordinator.stop(&mut self.core);
        }
        self.growth.report(&mut self.core, true, fx);
    }

    pub fn stats(&self) -> CoreStats {
        let mut stats = CoreStats {
            compacted: self.core.control.compacted,
            collected: self.garbage.collected,
            events: self.watches.hub.sent_events(),
            decoded: self.core.decoded,
            late_heartbeats: self.timers.late_heartbeats,
            read_indexes_failed: self.forwarding.failed_read_indexes,
            read_indexes_slow: self.forwarding.slow_read_indexes,
            ..CoreStats::default()
        };
        if let Some(coordinator) = &self.coordinator {
            let bytes = EMPTY_BYTES + self.core.control.leases.len() * LEASE_MEMORY_BYTES;
            stats.bytes = bytes + coordinator.checkpoint.garbage_bytes() as usize;
            stats.bytes_in_use = bytes as i64;
            stats.shards = self.core.control.map.lanes().len();
            stats.range_moves = coordinator.moves.completed;
            stats.leases_expired = coordinator.leases.ends.expired;
            stats.is_disk_full = coordinator.own.space.is_disk_full;
            stats.is_leaderless = self.core.lanes[0].group.is_leaderless();
            stats.is_corrupt = coordinator.corruption.is_corrupt;
            stats.has_newer_formats =
                coordinator.checkpoint.has_newer_formats(&self.core, &coordinator.releases);
        }
        for state in self.core.lanes.iter() {
            let store = state.shard.store();
            stats.keys += store.keys();
            stats.cache_hits += store.cache_hits();
            stats.cache_misses += store.cache_misses();
            stats.put_bytes += store.put_bytes();
            stats.allocated_bytes += store.bytes();
            stats.recovery_bytes += store.recovery_bytes();
            stats.bytes += store.logical_bytes();
            stats.bytes_in_use += store.bytes_in_use();
            stats.raft_applied += state.group.commit_index();
        }
        stats
    }

    /// Whether this cluster is a standby, according to this core's control state.
    pub fn is_standby(&self) -> bool {
        self.core.control.standby.is_active
    }
}

#[cfg(test)]
mod tests;
