//! The coordinator's side of checkpoints: decides when to start one and drives all cores through
//! the steps. The parent module lists the steps.

mod early;
mod memory;

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_store::format_version::{Downgrade, Release};
use cored_store::mvcc::checkpoint::{Checkpoint, Corruption};
use cored_store::mvcc::{Layer, ReplacedLayers};
use cored_store::probe::probe;
use cored_store::redo::{self, Record};
use cored_store::types::{LaneId, Revision};

use super::defragmentation::Defragmentation;
use super::stage::Stage;
use super::write_limit;
use crate::engine::core::Core;
use crate::engine::message::Origin;
use crate::engine::message::checkpoint::{Growth, Message};
use crate::engine::turn::{
    BackgroundWork, CheckpointBuild, Decision, Effects, LogEvent, Memory, Pressure,
};
use crate::lane::Cut;
use crate::request::{DefragmentResult, Reply, ReplyBody};

const RETRY_MS: u64 = 5_000;

/// The pause before a checkpoint that only frees space or memory, and may fail to.
const SHRINK_INTERVAL_MS: u64 = 2_000;

/// The further pause before a full disk is defragmented again. There may be room for it by then,
/// because a backup has ended or other files were removed.
const DEFRAGMENT_RETRY_MS: u64 = 8_000;

/// Minimum log size for a final checkpoint at shutdown, which saves the next startup from replaying
/// the logs.
const STOP_MIN_BYTES: u64 = 1 << 20;

/// The shutdown checkpoint is skipped if the previous one's blocks plus the logs exceed this size.
/// Writing it would take longer than operators want to wait, and longer than replaying the logs.
const QUICK_MAX_BYTES: u64 = 1 << 30;

/// How long shutdown waits for the final checkpoint before abandoning it. No data is lost, because
/// the logs contain everything.
pub const STOP_MS: u64 = 5_000;

/// Garbage alone triggers a checkpoint only if the previous one holds at least this many bytes of
/// keys and values.
const GARBAGE_MIN_BYTES: u64 = 16 << 20;

/// While the disk is full, a checkpoint starts whenever the logs reach this size. Deletions are
/// still allowed, and they grow the logs too.
const FULL_LOG_BYTES: u64 = 16 << 20;

/// If uncheckpointed versions use more memory than this, a checkpoint runs before the next range
/// move. Sending this much to another core takes about a second.
const MOVED_BYTES_MAX: u64 = 512 << 20;

/// Clients are considered to be writing once the logs have grown by this much since the last
/// checkpoint.
const WRITING_LOG_BYTES: u64 = 1 << 20;

/// The coordinator's checkpoint state: the checkpoint in progress, and the triggers for the next
/// one.
pub struct CheckpointDirector {
    /// See `EngineSettings::checkpoint_bytes`.
    pub checkpoint_bytes: u64,
    /// See `EngineSettings::scales_wal_limit`.
    pub scales_wal_limit: bool,
    memory: Memory,
    stage: Stage,
    /// Clients waiting for the current checkpoint.
    waiting: Vec<Origin>,
    /// Clients that asked after the current checkpoint's revision was chosen, and need the next
    /// one.
    next: Vec<Origin>,
    /// The latest checkpoint.
    latest: Option<Arc<Checkpoint>>,
    /// The earliest time for a checkpoint whose only purpose is to shrink the segments or the index.
    shrink_at_ms: u64,
    defragmentation: Option<Defragmentation>,
    /// Its result, while the cores swap in its last checkpoint.
    defragmented: Option<(Defragmentation, DefragmentResult)>,
    /// The latest checkpoint has no history below this revision.
    compacted: Revision,
    /// Whether the latest or in-progress checkpoint keeps compacted versions for pinned reads.
    keeps_pinned: bool,
    /// Set from then on, until a checkpoint without them has replaced it.
    is_behind: bool,
    /// Log and memory usage reported by the cores since the last freeze.
    grown: Growth,
    /// Usage from before the last freeze. Reset when the checkpoint has been built.
    frozen: Growth,
    /// When the logs reached [`WRITING_LOG_BYTES`].
    writing_since_ms: Option<u64>,
    /// Whether the checkpoint in progress is an early one; see [`early`].
    is_early: bool,
    /// During a downgrade, whether the older release can read the latest or in-progress checkpoint.
    is_older: bool,
    /// The per-core client write limit in bytes per second, if any.
    write_limit: Option<u64>,
    /// See `Core::deletions_max`.
    deletions_max: usize,
    /// The number of cores that have sent their final growth report at shutdown.
    stopping: u16,
    /// At shutdown, the deadline for the checkpoint in progress.
    stop_ms: Option<u64>,
}

impl CheckpointDirector {
    /// `latest` is the checkpoint that the member has started from, if any.
    pub fn new(
        latest: Option<Arc<Checkpoint>>,
        checkpoint_bytes: u64,
        scales_wal_limit: bool,
        memory: Memory,
    ) -> CheckpointDirector {
        CheckpointDirector {
            checkpoint_bytes,
            scales_wal_limit,
            memory,
            stage: Stage::Idle,
            waiting: Vec::new(),
            next: Vec::new(),
            latest,
            shrink_at_ms: 0,
            defragmentation: None,
            defragmented: None,
            compacted: Revision::default(),
            keeps_pinned: false,
            is_behind: false,
            grown: Growth::default(),
            frozen: Growth::default(),
            writing_since_ms: None,
            is_early: false,
            is_older: false,
            write_limit: None,
            deletions_max: usize::MAX,
            stopping: 0,
            stop_ms: None,
        }
    }

    /// Whether some shards may be frozen and others not, so that no keys can move between them.
    pub fn excludes_hand_overs(&self) -> bool {
        matches!(self.stage, Stage::Freezing { .. } | Stage::Swapping { .. })
    }

    pub fn is_wanted(&self) -> bool {
        matches!(self.stage, Stage::Wanted)
    }

    /// Whether so much data is uncheckpointed that a range move would be slow.
    pub fn has_large_backlog(&self) -> bool {
        self.grown.memory_bytes > MOVED_BYTES_MAX
    }

    pub fn begin_before_move(&mut self, core: &mut Core, fx: &mut Effects) {
        if matches!(self.stage, Stage::Idle) {
            self.decide("a range is about to move", core, fx);
        }
    }

    /// Whether shutdown may complete: all cores have sent their final report, and no checkpoint is
    /// being waited for.
    pub fn is_quiet(&self, cores: u16) -> bool {
        let is_idle = self.stop_ms.is_none() || matches!(self.stage, Stage::Idle);
        is_idle && self.stopping == cores
    }

    fn latest_bytes(&self) -> u64 {
        self.latest.as_ref().map_or(0, |it| it.block_bytes())
    }

    /// The progress, in percent, up to which the build runs unthrottled. 100 if clients are waiting
    /// for this checkpoint or the next, or if their writes are throttled.
    fn build_percent(&self) -> u8 {
        let is_awaited = !self.waiting.is_empty() || !self.next.is_empty();
        if is_awaited || self.defragmentation.is_some() || self.write_limit.is_some() {
            return 100;
        }
        let mut due = self.due();
        if self.is_early {
            // It should be complete when the next early one is due.
            due.memory_bytes = due.memory_bytes.min(self.early_memory_bytes());
        }
        write_limit::build_percent(due, self.grown)
    }

    fn is_quick(&self) -> bool {
        self.latest_bytes() + self.grown.log_bytes <= QUICK_MAX_BYTES
    }

    /// What is corrupt in the latest checkpoint.
    pub fn fault(&self) -> Option<Corruption> {
        self.latest.as_ref()?.fault()
    }

    /// The garbage in the latest checkpoint's segments.
    pub fn garbage_bytes(&self) -> u64 {
        self.latest.as_ref().map_or(0, |it| it.garbage_bytes())
    }

    fn needs_cleaning(&self) -> bool {
        self.latest.as_ref().is_some_and(|it| it.needs_cleaning())
    }

    /// Frees the logs and the garbage on a full disk. `is_new` is set if the disk has just become
    /// full.
    pub fn disk_full(&mut self, core: &mut Core, is_new: bool, fx: &mut Effects) {
        let compacted = core.order.pins().limit_collection(core.control.compacted);
        let may_retry = core.now_ms() >= self.shrink_at_ms + DEFRAGMENT_RETRY_MS;
        let has_garbage = compacted > self.compacted
            || may_retry && self.latest.as_ref().is_some_and(|it| it.is_fragmented(u64::MAX));
        let helps = is_new || self.grown.log_bytes >= FULL_LOG_BYTES || has_garbage;
        if (is_new || helps && matches!(self.stage, Stage::Idle)) && self.defragmentation.is_none()
        {
            self.defragmentation = Some(Defragmentation::default());
        }
        if helps && matches!(self.stage, Stage::Idle) {
            self.decide("the disk is full", core, fx);
        }
    }

    /// During a downgrade, whether this member still has data that the older release cannot read.
    pub fn has_newer_formats(&self, core: &Core, releases: &BTreeMap<u64, Release>) -> bool {
        let is_older = self.is_older && matches!(self.stage, Stage::Idle);
        let own = releases.get(&core.members.id);
        core.control.version.downgrade != Downgrade::No
            && own.is_some_and(|own| *own > core.release())
            && !is_older
    }

    /// Resets `is_older`. After a version change, such as a restarted downgrade, records and
    /// checkpoints may use newer formats again.
    pub fn version_changed(&mut self) {
        self.is_older = false;
    }

    /// Responds to `origin` once a checkpoint contains everything written so far.
    pub fn request(&mut self, core: &mut Core, origin: Origin, fx: &mut Effects) {
        match self.stage {
            Stage::Idle => {
                self.waiting.push(origin);
                self.begin_for_clients(core, fx);
            }
            // The position is not chosen yet, so this checkpoint will cover the client's writes.
            Stage::Wanted => self.waiting.push(origin),
            _ => {
                self.next.push(origin);
                fx.start(BackgroundWork::Hurry(100));
            }
        }
    }

    /// Responds to `origin` once the files have almost no garbage, or cannot be made smaller.
    pub fn defragment(&mut self, core: &mut Core, origin: Origin, fx: &mut Effects) {
        self.defragmentation.get_or_insert_default().add_client(origin);
        match self.stage {
            Stage::Idle => self.begin_for_clients(core, fx),
            _ => fx.start(BackgroundWork::Hurry(100)),
        }
    }

    fn begin_for_clients(&mut self, core: &mut Core, fx: &mut Effects) {
        self.decide("a client requested it", core, fx);
    }

    /// Starts a checkpoint if one is due, retries a failed build, and speeds up a build that is
    /// falling behind.
    pub fn tick(&mut self, core: &mut Core, releases: &BTreeMap<u64, Release>, fx: &mut Effects) {
        let is_behind = self.keeps_pinned || self.is_behind && !matches!(self.stage, Stage::Idle);
        if std::mem::replace(&mut self.is_behind, is_behind) != is_behind {
            core.order.pins().set_behind(is_behind);
        }
        self.revoke_pins(core);
        let compacted = core.order.pins().limit_collection(core.control.compacted);
        let in_use = u64::try_from(core.order.usage().bytes_in_use()).unwrap_or(0);
        let is_memory_due = self.grown.memory_bytes >= self.due().memory_bytes;
        let due = is_memory_due || self.grown.log_bytes >= self.due().log_bytes;
        let build_percent = self.build_percent();
        let has_newer_formats = self.has_newer_formats(core, releases);
        let may_shrink = core.now_ms() >= self.shrink_at_ms;
        let is_full = self.full_memory().is_some();
        let is_short = self.memory.pressure >= Pressure::Moderate;
        match &mut self.stage {
            Stage::Idle => {
                let makes_room = may_shrink && self.begin_requested_defragmentation();
                // At least half of the checkpoint is garbage, and a new compaction lets us remove
                // some of it.
                let kept = self.latest.as_ref().map_or(0, |it| it.logical_bytes());
                let more = compacted > self.compacted;
                let garbage = kept >= GARBAGE_MIN_BYTES && more && in_use < kept / 2;
                // The garbage in a checkpoint is only estimated, so those versions may count
                // toward the quota until it is replaced.
                let is_unpinned = self.keeps_pinned && compacted == core.control.compacted;
                let reasons = [
                    (
                        is_unpinned && core.order.usage().is_half_full(),
                        "a read has released versions",
                    ),
                    (is_memory_due, "new versions use a lot of memory"),
                    (due, "the logs are large"),
                    (self.latest.as_ref().is_some_and(|it| it.needs_repair()), "a file is corrupt"),
                    (makes_room, "a copy of a checkpoint needs room"),
                    (garbage, "half of the last one is garbage"),
                    (may_shrink && self.needs_cleaning(), "the segments have much garbage"),
                    (may_shrink && is_short && more, "memory is short after a compaction"),
                    (
                        may_shrink && is_full && (more || self.grown.memory_bytes > 0),
                        "the memory is full",
                    ),
                    (
                        has_newer_formats && core.control.version.downgrade == Downgrade::Written,
                        "the cluster is being downgraded",
                    ),
                ];
                if let Some((_, reason)) = reasons.iter().find(|(holds, _)| *holds) {
                    self.decide(reason, core, fx);
                } else if let Some(reason) = self.early_reason(core, in_use) {
                    self.decide(reason, core, fx);
                    self.is_early = true;
                }
            }
            Stage::Building { build, retry_at_ms }
                if retry_at_ms.is_some_and(|at| at <= core.now_ms()) =>
            {
                *retry_at_ms = None;
                probe("a failed build is retried");
                build.compact(compacted);
                fx.start(BackgroundWork::Build(Box::new(build.clone())));
            }
            Stage::Building { .. } => fx.start(BackgroundWork::Hurry(build_percent)),
            _ => {}
        }
        self.limit_writes(core, fx);
    }

    /// Returns whether a copy of a checkpoint has asked for one, and it would free anything.
    fn begin_requested_defragmentation(&mut self) -> bool {
        let Some(latest) = &self.latest else { return false };
        let is_due = latest.is_defragmentation_requested() && latest.is_fragmented(u64::MAX);
        if is_due {
            self.defragmentation.get_or_insert_default();
        }
        is_due
    }

    /// Starts a checkpoint if another member needs one. Called every turn, because that member is
    /// blocked.
    pub fn begin_if_requested(&mut self, core: &mut Core, fx: &mut Effects) {
        let can_begin = matches!(self.stage, Stage::Idle) && !core.is_stopping();
        if can_begin && core.order.take_checkpoint_request() {
            self.decide("another member needs it", core, fx);
        }
    }

    /// Starts a final checkpoint at shutdown, if the logs are large enough and it will be quick.
    fn stop(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.is_quick() {
            return;
        }
        self.stop_ms = Some(core.now_ms() + STOP_MS);
        if matches!(self.stage, Stage::Idle) && self.grown.log_bytes >= STOP_MIN_BYTES {
            self.decide("the member is stopping", core, fx);
        }
    }

    /// Abandons the shutdown checkpoint after [`STOP_MS`].
    pub fn stop_tick(&mut self, core: &Core) {
        self.stop_ms.take_if(|at| *at <= core.now_ms());
    }

    fn decide(&mut self, reason: &'static str, core: &mut Core, fx: &mut Effects) {
        let Growth { log_bytes, memory_bytes } = self.grown;
        let decision = Decision::Checkpoint { reason, log_bytes, memory_bytes };
        fx.log_events.push(LogEvent::Decision(decision));
        (self.is_early, self.stage) = (false, Stage::Wanted);
        core.order.hold_cuts(true);
        core.want_turn();
    }

    /// Freezes all shards at this core's position, which must have been loaded since the checkpoint
    /// became [wanted](CheckpointDirector::is_wanted). If another core has already collected
    /// garbage that the state there has, retries in the next turn.
    pub fn freeze(&mut self, core: &mut Core, fx: &mut Effects) {
        let (at, pins) = (core.position(), core.order.pins());
        // Keep the history that pinned reads need. Later reads never need older history.
        let compacted = pins.limit_collection(core.control.compacted);
        let Some(pin) = pins.pin_for_checkpoint(compacted.max(Revision::ZERO)) else {
            return core.want_turn();
        };
        self.keeps_pinned = compacted < core.control.compacted;
        let (mut control, release) = (Vec::new(), core.release());
        for record in core.control.controls() {
            redo::encode_control(&mut control, at, &record, release);
        }
        let build = CheckpointBuild {
            at,
            compacted,
            cuts: vec![Cut::default(); usize::from(core.lane_count)].into(),
            control: control.into(),
            layers: Vec::new(),
            checkpoint: self.latest.clone(),
            defragments_through: self.defragmentation.as_mut().map(Defragmentation::begin_step),
        };
        self.is_older = core.control.version.downgrade == Downgrade::Written;
        self.stage = Stage::Freezing { missing: core.core_count, build, release, _pin: pin };
        let epoch = Arc::new(core.control.epoch.clone());
        core.send_to_all(|| Message::Freeze { at, epoch: Arc::clone(&epoch) }, fx);
    }

    /// Records one core's frozen layers and cuts, and starts the build once all have reported.
    pub fn frozen(
        &mut self,
        core: &mut Core,
        mut layers: Vec<Arc<Layer>>,
        cuts: Vec<(LaneId, Cut)>,
        fx: &mut Effects,
    ) {
        self.frozen.add(std::mem::take(&mut self.grown));
        self.writing_since_ms = None;
        let Stage::Freezing { missing, build, release, .. } = &mut self.stage else {
            unreachable!("cores freeze only when asked")
        };
        build.layers.append(&mut layers);
        for (lane, cut) in cuts {
            Arc::make_mut(&mut build.cuts)[usize::from(lane.0)] = cut;
        }
        *missing -= 1;
        if *missing > 0 {
            return;
        }
        // The membership has no position, so it is read after the cuts: when the freeze began, this
        // core may have committed one below lane 0's cut without having switched to it yet (R14).
        let (mut members, configuration) = (Vec::new(), (*core.members.configuration).clone());
        redo::encode(&mut members, &Record::Members(configuration), *release);
        build.control = [&members, &build.control[..]].concat().into();
        core.order.hold_cuts(false);
        // A hand-over may be waiting.
        core.want_turn();
        let build = build.clone();
        self.start_build(build, fx);
    }

    fn start_build(&mut self, build: CheckpointBuild, fx: &mut Effects) {
        fx.start(BackgroundWork::Build(Box::new(build.clone())));
        fx.start(BackgroundWork::Hurry(self.build_percent()));
        self.stage = Stage::Building { build, retry_at_ms: None };
    }

    /// Handles the build result: a durable checkpoint, a partial one, or `None` on failure, in which
    /// case the layers stay frozen for the retry.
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
            self.stop_ms = None;
            for origin in self.waiting.drain(..).chain(self.next.drain(..)) {
                let reply = Reply { revision: core.revision(), body: ReplyBody::CheckpointFailed };
                core.respond(origin, Ok(reply), fx);
            }
            if let Some(defragmentation) = &mut self.defragmentation {
                respond(defragmentation, DefragmentResult::CheckpointFailed, core, fx);
            }
            return self.limit_writes(core, fx);
        };
        let cuts = Arc::clone(&build.cuts);
        if checkpoint.is_partial() {
            let rest =
                CheckpointBuild { checkpoint: Some(Arc::clone(&checkpoint)), ..build.clone() };
            self.stage = Stage::Built { checkpoint, cuts, rest: Some(rest) };
            return;
        }
        self.frozen = Growth::default();
        self.compacted = build.compacted;
        self.stage = Stage::Built { checkpoint, cuts, rest: None };
        self.limit_writes(core, fx);
    }

    /// Switches all shards to the new checkpoint, if one is ready.
    pub fn swap(&mut self, core: &mut Core, fx: &mut Effects) {
        let Stage::Built { checkpoint, cuts, rest } = &mut self.stage else { return };
        let checkpoint = Arc::clone(checkpoint);
        let cuts = Arc::clone(cuts);
        let rest = rest.take();
        let previous = self.latest.replace(Arc::clone(&checkpoint));
        if let Some(mut defragmentation) = self.defragmentation.take() {
            match defragmentation.end_step(previous.as_deref(), &checkpoint) {
                Some(result) => self.defragmented = Some((defragmentation, result)),
                None => self.defragmentation = Some(defragmentation),
            }
        }
        self.stage = Stage::Swapping { missing: core.core_count, dropped: Vec::new(), rest };
        let is_early = self.is_early;
        let swap = || Message::Swap {
            checkpoint: Arc::clone(&checkpoint),
            cuts: Arc::clone(&cuts),
            is_early,
        };
        core.send_to_all(swap, fx);
    }

    /// Records that one core has switched to the new checkpoint. Once all have, responds to the
    /// waiting clients, and starts another checkpoint if any need one.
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
            // A hand-over may be waiting.
            core.want_turn();
            return self.start_build(build, fx);
        }
        self.stage = Stage::Idle;
        self.shrink_at_ms = core.now_ms() + SHRINK_INTERVAL_MS;
        core.want_turn();
        if let Some((mut defragmentation, result)) = self.defragmented.take() {
            respond(&mut defragmentation, result, core, fx);
        }
        let done = std::mem::replace(&mut self.waiting, std::mem::take(&mut self.next));
        let revision = core.revision();
        for origin in done {
            core.respond(origin, Ok(Reply { revision, body: ReplyBody::Done }), fx);
        }
        // Only clients are worth delaying a shutdown for.
        self.defragmentation.take_if(|it| core.is_stopping() && it.clients.is_empty());
        if !self.waiting.is_empty() {
            self.begin_for_clients(core, fx);
        } else if self.defragmentation.is_some() {
            self.decide("the files are being defragmented", core, fx);
        }
    }

    /// Records a core's usage since its last report or since it froze its shards. `last` marks its
    /// final report at shutdown.
    pub fn grown(&mut self, core: &mut Core, growth: Growth, last: bool, fx: &mut Effects) {
        self.grown.add(growth);
        if self.grown.log_bytes >= WRITING_LOG_BYTES {
            self.writing_since_ms.get_or_insert(core.now_ms());
        }
        self.stopping += u16::from(last);
        self.limit_writes(core, fx);
        if last && self.stopping == core.core_count && core.is_leading() {
            self.stop(core, fx);
        }
    }

    /// The growth at which the next checkpoint is due.
    fn due(&self) -> Growth {
        let scaled_bytes = if self.scales_wal_limit { self.latest_bytes() } else { 0 };
        Growth {
            log_bytes: self.checkpoint_bytes.max(scaled_bytes),
            memory_bytes: self.due_memory_bytes(),
        }
    }

    /// Updates the write limit; see [`backpressure`](crate::engine::requests::backpressure).
    fn limit_writes(&mut self, core: &mut Core, fx: &mut Effects) {
        self.limit_deletions(core, fx);
        let is_building = self.stage.is_building();
        let limit = write_limit::bytes_per_s(self.due(), self.frozen, self.grown, core.core_count);
        let mut limit = limit.filter(|_| is_building);
        if self.memory.pressure >= Pressure::Moderate {
            let for_room =
                write_limit::bytes_per_s_for_room(self.memory.room_bytes, core.core_count);
            limit = Some(for_room.min(limit.unwrap_or(u64::MAX)));
        }
        if limit != self.write_limit {
            let (before, on) = (std::mem::replace(&mut self.write_limit, limit), limit.is_some());
            if before.is_some() != on {
                fx.log_events.push(LogEvent::Decision(Decision::Backpressure { on }));
            }
            core.send_to_all(|| Message::Backpressure(limit), fx);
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
