//! The coordinator's side of the checkpoint protocol: drives all cores through the steps that the
//! parent module lists. [`triggers`] has the events that start a checkpoint.
//!
//! A checkpoint holds the lanes' cuts, so that they do not advance. A read that takes several turns
//! pins its revision. A checkpoint keeps the versions that such a read needs, even if they are
//! compacted. Those versions are *pinned garbage*.

mod triggers;

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_store::format_version::{ClusterVersion, Downgrade, Release};
use cored_store::mvcc::checkpoint::{Checkpoint, Corruption};
use cored_store::mvcc::{Layer, ReplacedLayers};
use cored_store::probe::probe;
use cored_store::redo::{self, Record};
use cored_store::types::{LaneId, Revision};

use super::controller::WriteController;
use super::defragmentation::Defragmentation;
use super::policy::Policy;
use super::reason::Reason;
use super::stage::Stage;
use crate::checkpoint_format::Manifest;
use crate::engine::core::Core;
use crate::engine::message::Origin;
use crate::engine::message::checkpoint::{Growth, Message};
use crate::engine::turn::{
    BackgroundWork, CheckpointBuild, Decision, Effects, EngineSettings, LogEvent,
};
use crate::lane::Cut;
use crate::request::{DefragmentResult, Reply, ReplyBody};

const FOR_CLIENT: Reason = Reason::Request("a client requested it");

/// The delay before a failed build is retried.
const RETRY_MS: u64 = 5_000;

/// How long shutdown waits for the final checkpoint before abandoning it. No data is lost, because
/// the logs contain everything.
pub const STOP_MS: u64 = 5_000;

/// The checkpoint in progress, and the clients that wait for it.
///
/// Invariants:
/// - One checkpoint runs at a time, through the [`Stage`]s in their order. After the swap of a
///   partial checkpoint, the stage returns to `Building`.
/// - The lanes' cuts are held exactly in the stages `Wanted` and `Freezing`.
/// - No client waits in the stage `Idle`.
/// - `finished_defragmentation` is set only in the stage `Swapping`.
pub struct CheckpointDirector {
    policy: Policy,
    controller: WriteController,
    stage: Stage,
    /// The checkpoint that the shards read from.
    latest: Option<Arc<Checkpoint>>,
    properties: Properties,
    /// Clients waiting for the current checkpoint.
    waiting: Vec<Origin>,
    /// Clients that asked after the current checkpoint's position was chosen. That checkpoint may
    /// lack their writes, so they wait for the next one.
    waiting_for_next: Vec<Origin>,
    defragmentation: Option<Defragmentation>,
    /// A defragmentation and its result, while the cores swap in its last checkpoint.
    finished_defragmentation: Option<(Defragmentation, DefragmentResult)>,
    /// Whether the latest checkpoint or the one in progress has pinned garbage, as last passed to
    /// `Pins::set_behind`. Stays set until a checkpoint without such garbage is complete.
    has_pinned_garbage: bool,
    /// Whether the older release can read the latest complete checkpoint, and the logs after it. It
    /// stays set during later checkpoints, which follow each other without a pause under a heavy load.
    is_converted: bool,
    shutdown: Shutdown,
}

/// Describes the checkpoint in progress, or else the latest one.
#[derive(Default)]
struct Properties {
    /// The compaction with which the checkpoint was frozen. A retry may apply a later one, but not if
    /// it only repeats the last step.
    compacted: Revision,
    /// Whether the checkpoint has pinned garbage.
    keeps_pinned: bool,
    /// Whether the older release can read the checkpoint, and the logs after it.
    has_older_formats: bool,
}

#[derive(Default)]
struct Shutdown {
    /// The number of cores that have sent their final growth report.
    final_reports: u16,
    /// The time at which shutdown stops waiting for the checkpoint in progress. `None` if shutdown
    /// does not wait for one.
    deadline_ms: Option<u64>,
}

impl CheckpointDirector {
    /// `latest` is the checkpoint that the member has started from, if any, and `version` is the
    /// cluster version at its position.
    pub fn new(
        latest: Option<Arc<Checkpoint>>,
        version: ClusterVersion,
        settings: &EngineSettings,
    ) -> CheckpointDirector {
        let mut policy =
            Policy::new(settings.checkpoint_bytes, settings.scales_wal_limit, settings.memory);
        if let Some(latest) = &latest {
            policy.set_latest(latest);
        }
        CheckpointDirector {
            policy,
            controller: WriteController::default(),
            stage: Stage::Idle,
            latest,
            properties: Properties::default(),
            waiting: Vec::new(),
            waiting_for_next: Vec::new(),
            defragmentation: None,
            finished_defragmentation: None,
            has_pinned_garbage: false,
            is_converted: version.downgrade == Downgrade::No && !version.may_have_newer_records(),
            shutdown: Shutdown::default(),
        }
    }

    /// Whether a freeze or swap may have reached only some shards. Until it has reached all shards,
    /// no range move may hand keys over from one shard to another.
    pub fn excludes_hand_overs(&self) -> bool {
        matches!(self.stage, Stage::Freezing { .. } | Stage::Swapping { .. })
    }

    /// Whether a checkpoint has begun and is waiting for the call to `freeze`.
    pub fn is_wanted(&self) -> bool {
        matches!(self.stage, Stage::Wanted)
    }

    pub fn policy(&self) -> &Policy {
        &self.policy
    }

    /// Whether shutdown may complete: all cores have sent their final growth report, and shutdown
    /// is not waiting for a checkpoint.
    pub fn is_quiet(&self, cores: u16) -> bool {
        let is_done_waiting = self.shutdown.deadline_ms.is_none() || self.stage.is_idle();
        is_done_waiting && self.shutdown.final_reports == cores
    }

    /// The progress, in percent, up to which the build runs without pausing between its writes. It
    /// is 100 if clients are waiting for this checkpoint or the next, and during a defragmentation.
    fn build_percent(&self) -> u8 {
        let is_awaited = !self.waiting.is_empty() || !self.waiting_for_next.is_empty();
        if is_awaited || self.defragmentation.is_some() {
            return 100;
        }
        self.controller.build_percent(&self.policy)
    }

    /// What is corrupt in the latest checkpoint.
    pub fn fault(&self) -> Option<Corruption> {
        self.latest.as_ref()?.fault()
    }

    /// The garbage in the latest checkpoint's segments.
    pub fn garbage_bytes(&self) -> u64 {
        self.latest.as_ref().map_or(0, |latest| latest.garbage_bytes())
    }

    /// The reason why this member's memory is too full for further writes, or `None` if it is not.
    pub fn full_memory(&self) -> Option<&'static str> {
        self.policy.full_memory()
    }

    /// Whether this member may have data that the previous release cannot read. `releases` has the
    /// release that each member runs, by member ID.
    pub fn has_newer_formats(&self, core: &Core, releases: &BTreeMap<u64, Release>) -> bool {
        if core.release() > Release::PREVIOUS {
            return true;
        }
        !self.is_converted
            && releases.get(&core.members.id).is_some_and(|own| *own > core.release())
    }

    /// Called when the cluster version changes. If records in the newer formats may follow, neither
    /// the latest checkpoint nor the one in progress proves that the older release can read this
    /// member's data. Only a later checkpoint does, even if the downgrade is canceled meanwhile.
    pub fn version_changed(&mut self, version: ClusterVersion) {
        if version.may_have_newer_records() {
            self.properties.has_older_formats = false;
            self.is_converted = false;
        }
    }

    /// Called on each tick during shutdown. Stops waiting for the final checkpoint after
    /// [`STOP_MS`].
    pub fn stop_tick(&mut self, core: &Core) {
        if self.shutdown.deadline_ms.is_some_and(|deadline_ms| core.now_ms() >= deadline_ms) {
            self.shutdown.deadline_ms = None;
        }
    }

    /// Starts a checkpoint by holding the lanes' cuts. A later call to `freeze` chooses the
    /// position, and holding the cuts ensures that no cut has advanced beyond that position.
    fn begin(&mut self, reason: Reason, core: &mut Core, fx: &mut Effects) {
        assert!(self.stage.is_idle(), "a checkpoint began while another was in progress");
        let Growth { log_bytes, memory_bytes } = self.policy.grown();
        let decision = Decision::Checkpoint { reason: reason.text(), log_bytes, memory_bytes };
        fx.log_events.push(LogEvent::Decision(decision));
        self.stage = Stage::Wanted;
        self.controller.on_begun(core.now_ms());
        self.update_throttle(core, fx);
        core.order.checkpoints().hold_cuts(true);
        core.want_turn();
    }

    /// Freezes all shards at this core's position. The caller must have loaded that position after
    /// the checkpoint became [wanted](CheckpointDirector::is_wanted). If another core has already
    /// garbage-collected versions that the checkpoint would need, this only requests another turn,
    /// in which the caller tries again.
    pub fn freeze(&mut self, core: &mut Core, fx: &mut Effects) {
        assert!(self.is_wanted(), "a freeze began without the cuts being held");
        let at = core.position();
        let pins = core.order.pins();
        // The checkpoint drops the history below `compacted`: the last compaction, or the oldest
        // pinned read if that is lower. After this call, no read can pin a lower revision.
        let compacted = pins.limit_collection(core.control.compacted);
        let Some(pin) = pins.pin_for_checkpoint(compacted.max(Revision::ZERO)) else {
            return core.want_turn();
        };
        self.properties.compacted = compacted;
        self.properties.keeps_pinned = compacted < core.control.compacted;
        let mut control = Vec::new();
        let release = core.release();
        for record in core.control.controls_except_leases() {
            redo::encode_control(&mut control, at, &record, release);
        }
        let build = CheckpointBuild {
            at,
            compacted,
            cuts: vec![Cut::default(); usize::from(core.lane_count)].into(),
            term: None,
            control: control.into(),
            leases: core.control.leases.clone(),
            layers: Vec::new(),
            checkpoint: self.latest.clone(),
            defragments_through: self.defragmentation.as_mut().map(Defragmentation::begin_pass),
            threads: core.order.activity().build_threads(),
        };
        self.properties.has_older_formats = !core.control.version.may_have_newer_records();
        self.stage = Stage::Freezing { missing: core.core_count, build, release, _pin: pin };
        let epoch = Arc::new(core.control.epoch.clone());
        core.send_to_all(|| Message::Freeze { at, epoch: Arc::clone(&epoch) }, fx);
    }

    /// Records one core's frozen layers, cuts and term, and starts the build once all have
    /// reported.
    pub fn frozen(
        &mut self,
        core: &mut Core,
        mut layers: Vec<Arc<Layer>>,
        cuts: Vec<(LaneId, Cut)>,
        term: u64,
        fx: &mut Effects,
    ) {
        self.policy.on_frozen();
        let Stage::Freezing { missing, build, release, .. } = &mut self.stage else {
            unreachable!("cores freeze only when asked")
        };
        build.layers.append(&mut layers);
        for (lane, cut) in cuts {
            Arc::make_mut(&mut build.cuts)[usize::from(lane.0)] = cut;
        }
        if Manifest::allows_term(*release) {
            build.term = build.term.max(Some(term));
        }
        *missing -= 1;
        if *missing > 0 {
            return;
        }
        // The membership is read here and not in `freeze`, because it must be at least as new as
        // lane 0's cut. A membership has no position (R14), so `freeze` may have run before this
        // core switched to a committed membership below that cut.
        let mut members = Vec::new();
        let configuration = (*core.members.configuration).clone();
        redo::encode(&mut members, &Record::Members(configuration), *release);
        build.control = [&members, &build.control[..]].concat().into();
        core.order.checkpoints().hold_cuts(false);
        // A range move may be waiting for this stage to end; see `excludes_hand_overs`.
        core.want_turn();
        let build = build.clone();
        self.start_build(core, build, fx);
    }

    fn start_build(&mut self, core: &mut Core, build: CheckpointBuild, fx: &mut Effects) {
        fx.start(BackgroundWork::Build(Box::new(build.clone())));
        self.stage = Stage::Building { build, retry_at_ms: None };
        self.update_throttle(core, fx);
    }

    /// Retries a failed build when that is due. The retry drops the history below `collectable`.
    fn tick_build(&mut self, now_ms: u64, collectable: Revision, fx: &mut Effects) {
        let Stage::Building { build, retry_at_ms } = &mut self.stage else { return };
        if retry_at_ms.is_some_and(|at_ms| now_ms >= at_ms) {
            *retry_at_ms = None;
            probe("a failed build is retried");
            // Include later compactions, so that compacting can free a full disk.
            build.compact(collectable);
            fx.start(BackgroundWork::Build(Box::new(build.clone())));
        }
    }

    /// Handles the build result: a durable checkpoint, a partial one, or `None` on failure. After a
    /// failure, the waiting clients are told that the checkpoint failed, and the layers stay frozen
    /// for the retry.
    pub fn built(
        &mut self,
        core: &mut Core,
        checkpoint: Option<Arc<Checkpoint>>,
        fx: &mut Effects,
    ) {
        let Stage::Building { build, retry_at_ms } = &mut self.stage else {
            unreachable!("one checkpoint is built at a time")
        };
        let Some(checkpoint) = checkpoint else {
            *retry_at_ms = Some(core.now_ms() + RETRY_MS);
            self.policy.on_failed();
            self.controller.on_failed();
            self.shutdown.deadline_ms = None;
            for origin in self.waiting.drain(..).chain(self.waiting_for_next.drain(..)) {
                let reply = Reply { revision: core.revision(), body: ReplyBody::CheckpointFailed };
                core.respond(origin, Ok(reply), fx);
            }
            if let Some(defragmentation) = &mut self.defragmentation {
                respond(defragmentation, DefragmentResult::CheckpointFailed, core, fx);
            }
            return self.update_throttle(core, fx);
        };
        let cuts = Arc::clone(&build.cuts);
        if checkpoint.is_partial() {
            let rest =
                CheckpointBuild { checkpoint: Some(Arc::clone(&checkpoint)), ..build.clone() };
            self.stage = Stage::Built { checkpoint, cuts, rest: Some(rest) };
            return;
        }
        self.policy.on_built(self.properties.compacted);
        self.stage = Stage::Built { checkpoint, cuts, rest: None };
        self.update_throttle(core, fx);
    }

    /// Asks all cores to switch their shards to the new checkpoint, if one has been built.
    pub fn swap(&mut self, core: &mut Core, fx: &mut Effects) {
        let Stage::Built { checkpoint, cuts, rest } = &mut self.stage else { return };
        let checkpoint = Arc::clone(checkpoint);
        let cuts = Arc::clone(cuts);
        let rest = rest.take();
        let previous = self.latest.replace(Arc::clone(&checkpoint));
        self.policy.set_latest(&checkpoint);
        assert!(self.finished_defragmentation.is_none(), "a defragmentation got no response");
        if let Some(mut defragmentation) = self.defragmentation.take() {
            match defragmentation.end_pass(previous.as_deref(), &checkpoint) {
                Some(result) => self.finished_defragmentation = Some((defragmentation, result)),
                None => self.defragmentation = Some(defragmentation),
            }
        }
        self.stage = Stage::Swapping { missing: core.core_count, dropped: Vec::new(), rest };
        let swap =
            || Message::Swap { checkpoint: Arc::clone(&checkpoint), cuts: Arc::clone(&cuts) };
        core.send_to_all(swap, fx);
    }

    /// Records that one core has switched to the new checkpoint. Once all have, responds to the
    /// waiting clients, and starts another checkpoint if further clients or a defragmentation need
    /// one. After a partial checkpoint, continues the build instead.
    pub fn swapped(
        &mut self,
        core: &mut Core,
        mut replaced: Vec<ReplacedLayers>,
        fx: &mut Effects,
    ) {
        let Stage::Swapping { missing, dropped, rest } = &mut self.stage else {
            unreachable!("cores swap only when asked")
        };
        dropped.append(&mut replaced);
        *missing -= 1;
        if *missing > 0 {
            return;
        }
        fx.start(BackgroundWork::Drop(std::mem::take(dropped)));
        if let Some(build) = rest.take() {
            // A range move may be waiting for this stage to end; see `excludes_hand_overs`.
            core.want_turn();
            return self.start_build(core, build, fx);
        }
        self.stage = Stage::Idle;
        self.is_converted = self.properties.has_older_formats;
        self.policy.on_finished(core.now_ms());
        self.controller.on_finished(core.now_ms());
        self.update_throttle(core, fx);
        core.want_turn();
        if let Some((mut defragmentation, result)) = self.finished_defragmentation.take() {
            respond(&mut defragmentation, result, core, fx);
        }
        let revision = core.revision();
        for origin in self.waiting.drain(..) {
            core.respond(origin, Ok(Reply { revision, body: ReplyBody::Done }), fx);
        }
        self.waiting = std::mem::take(&mut self.waiting_for_next);
        // At shutdown, abandon a defragmentation that no client is waiting for.
        if let Some(defragmentation) = &self.defragmentation
            && core.is_stopping()
            && defragmentation.clients.is_empty()
        {
            self.defragmentation = None;
        }
        if !self.waiting.is_empty() {
            self.begin(FOR_CLIENT, core, fx);
        } else if self.defragmentation.is_some() {
            self.begin(Reason::Request("the files are being defragmented"), core, fx);
        }
    }

    /// Adjusts the rate of writes, and speeds up a build that is falling behind them.
    pub fn update_throttle(&mut self, core: &mut Core, fx: &mut Effects) {
        self.controller.update(core, &self.policy, &self.stage, fx);
        if self.stage.is_building() {
            fx.start(BackgroundWork::Hurry(self.build_percent()));
        }
    }
}

fn respond(
    defragmentation: &mut Defragmentation,
    result: DefragmentResult,
    core: &mut Core,
    fx: &mut Effects,
) {
    for origin in defragmentation.clients.drain(..) {
        let reply = Reply { revision: core.revision(), body: ReplyBody::Defragmented(result) };
        core.respond(origin, Ok(reply), fx);
    }
}
