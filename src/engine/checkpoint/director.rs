//! On the core of lane 0: decides when a checkpoint begins, and directs the steps of all cores.

use std::sync::Arc;

use cored_proto::etcdserverpb::AlarmType;

use super::Message;
use super::build::CheckpointBuild;
use super::growth::Growth;
use super::write_limit;
use crate::engine::{Core, Decision, Effects, Note, Origin, Then};
use crate::keys::{LaneId, Revision};
use crate::lane::Cut;
use crate::mvcc::base::{Base, Corrupt};
use crate::mvcc::{Layer, Replaced};
use crate::order::{EpochRecord, Epochs, Pin};
use crate::redo::{self, Record};
use crate::release::Downgrade;
use crate::request::{Answer, Reply};

/// Milliseconds until a failed build is repeated.
const RETRY_MS: u64 = 5_000;

/// A member that stops makes a last checkpoint if its logs have at least this size, so that the
/// next start has nothing to replay.
const STOP_MIN_BYTES: u64 = 1 << 20;

/// A member that stops makes no checkpoint if the old one and the logs together have more than
/// this: to write it would take longer than operators want to wait, and longer than the next start
/// takes to read the logs.
const QUICK_MAX_BYTES: u64 = 1 << 30;

/// The longest time in milliseconds that a member that stops waits for its last checkpoint. An
/// unfinished checkpoint is given up. Nothing is lost, because the logs have everything.
pub const STOP_MS: u64 = 5_000;

/// Garbage alone is a reason for a new checkpoint only if keys and values in the old one have at
/// least this size.
const GARBAGE_MIN_BYTES: u64 = 16 << 20;

/// While the disk is full, a checkpoint is made whenever the logs have reached this size. Deletions
/// are still allowed, and fill the logs, too.
const FULL_LOG_BYTES: u64 = 16 << 20;

/// If new versions need more memory than this, a checkpoint comes before the next range moves: to send so many to another
/// core takes about a second.
const MOVED_BYTES_MAX: u64 = 512 << 20;

/// A checkpoint is made early, only to keep the logs small, when they are this much larger than the store.
const EARLY_LOG_BYTES: u64 = 16 << 20;

/// Early checkpoints write at most this many bytes for each millisecond in which clients write: 1 MB/s. So they take
/// well below 1 % of a CPU, and a store that grows faster than that has none.
const EARLY_BYTES_PER_MS: u64 = 1_000;

/// Clients count as writing from when the logs have grown by this much since the last checkpoint.
const WRITING_LOG_BYTES: u64 = 1 << 20;

/// The state of checkpoints on the coordinator: the one that is being made, and what decides when
/// the next one begins.
#[derive(Default)]
pub struct Checkpointing {
    /// See `Setup::checkpoint_bytes` and `Setup::memory_bytes_max`.
    pub due: Growth,
    /// See `Setup::logs_scale`.
    pub logs_scale: bool,
    stage: Stage,
    /// Clients that wait for the current checkpoint.
    waiting: Vec<Origin>,
    /// Clients that came too late for it, and wait for the next one.
    next: Vec<Origin>,
    /// The newest checkpoint.
    base: Option<Arc<Base>>,
    /// The number of reads that had found a damaged block in `base`, at the last check.
    bad_reads: u64,
    /// The newest checkpoint has no history below this revision.
    compacted: Revision,
    /// Per lane the last entry such that the newest checkpoint contains all records up to it. Empty
    /// until this process has made a checkpoint.
    cuts: Vec<Cut>,
    /// Log and memory that were used since the newest checkpoint was marked, as reported by the cores.
    grown: Growth,
    /// What was used before that and is not in a finished checkpoint.
    frozen: Growth,
    /// A checkpoint should be made before it is due, because the logs have void records. After a
    /// recorded epoch has voided them, a start must read the logs twice.
    wanted: bool,
    /// Since when the logs have had [`WRITING_LOG_BYTES`].
    writing_since_ms: Option<u64>,
    /// The checkpoint that is being made is an early one; see [`EARLY_LOG_BYTES`].
    is_early: bool,
    /// During a downgrade: the older release can read the newest checkpoint, or the one that is being made.
    is_older: bool,
    /// How many bytes the clients of each core may write in a second, if that is limited.
    write_limit: Option<u64>,
    /// How many cores have sent their last report of logged bytes, because the member stops.
    stopping: u16,
    /// The member stops, and waits for the current checkpoint until this time.
    stop_ms: Option<u64>,
}

#[derive(Default)]
enum Stage {
    #[default]
    /// No checkpoint is being made.
    Idle,
    /// Waits for the cuts of `missing` cores. If an epoch has ended meanwhile, `again` is set, and
    /// all cores are asked again.
    Marking { missing: u16, cuts: Vec<Cut>, reach: Revision, again: bool },
    /// Waits until W ≥ `reach` and no range is being moved.
    AwaitingWatermark { cuts: Vec<Cut>, reach: Revision },
    /// Waits until all cores have frozen their shards. Until then, none may collect garbage above R.
    Freezing { missing: u16, build: CheckpointBuild, _pin: Pin },
    /// A background thread builds the checkpoint. After a failure it tries again at `retry_at_ms`.
    Building { build: CheckpointBuild, retry_at_ms: Option<u64> },
    /// Waits until all cores use the new checkpoint. `dropped` is the data that it has replaced.
    Swapping { missing: u16, dropped: Vec<Replaced> },
}

impl Checkpointing {
    /// Begins with the newest checkpoint, if there is one. `wanted` tells whether another one
    /// should be made early.
    pub fn new(
        base: Option<Arc<Base>>,
        wanted: bool,
        due: Growth,
        logs_scale: bool,
    ) -> Checkpointing {
        Checkpointing { base, wanted, due, logs_scale, ..Checkpointing::default() }
    }

    /// Whether no range may begin to move, because layers are frozen.
    pub fn excludes_moves(&self) -> bool {
        matches!(
            self.stage,
            Stage::Freezing { .. } | Stage::Building { .. } | Stage::Swapping { .. }
        )
    }

    /// Whether the newest checkpoint lacks so much that ranges would move slowly.
    pub fn lacks_much(&self) -> bool {
        self.grown.memory_bytes > MOVED_BYTES_MAX
    }

    /// Begins a checkpoint because a range is to move.
    pub fn begin_before_move(&mut self, core: &mut Core, fx: &mut Effects) {
        if matches!(self.stage, Stage::Idle) {
            self.decide("a range is to move", core, fx);
        }
    }

    /// Whether a member with `cores` cores that was told to stop may end now: all cores have sent
    /// their last report, and it waits for no checkpoint.
    pub fn is_quiet(&self, cores: u16) -> bool {
        let is_idle = self.stop_ms.is_none() || matches!(self.stage, Stage::Idle);
        is_idle && self.stopping == cores
    }

    /// Size of the newest checkpoint.
    fn base_bytes(&self) -> u64 {
        self.base.as_ref().map_or(0, |base| base.file_bytes())
    }

    /// How much of the checkpoint should be built by now. All of it if clients wait: for itself, for the next one, or
    /// because their writes are slowed down.
    fn build_percent(&self) -> u8 {
        if !self.waiting.is_empty() || !self.next.is_empty() || self.write_limit.is_some() {
            return 100;
        }
        write_limit::build_percent(self.due(), self.grown)
    }

    /// Whether the next checkpoint takes little time.
    fn is_quick(&self) -> bool {
        self.base_bytes() + self.grown.log_bytes <= QUICK_MAX_BYTES
    }

    /// Whether an early checkpoint is due for a store with `in_use` bytes.
    fn is_early_due(&self, in_use: u64, now_ms: u64) -> bool {
        let store_bytes = in_use.max(self.base_bytes());
        let is_cheap = |since_ms| now_ms >= since_ms + store_bytes / EARLY_BYTES_PER_MS;
        self.logs_scale
            && self.grown.log_bytes >= store_bytes + EARLY_LOG_BYTES
            && self.writing_since_ms.is_some_and(is_cheap)
    }

    /// In the stage `AwaitingWatermark`: the revision that W must reach.
    pub fn awaits(&self) -> Option<Revision> {
        match &self.stage {
            Stage::AwaitingWatermark { reach, .. } => Some(*reach),
            _ => None,
        }
    }

    /// Whether a damaged block of the checkpoint was read since the last call. Returns what is wrong
    /// with it.
    pub fn new_fault(&mut self, core: &Core) -> Option<Corrupt> {
        let bad_reads = core.bad_reads();
        let before = std::mem::replace(&mut self.bad_reads, bad_reads);
        if bad_reads == before || bad_reads == 0 {
            return None;
        }
        core.lanes.first().and_then(|state| state.shard.store().fault())
    }

    /// The disk is full: makes a checkpoint, which frees space in the logs. `is_new` tells whether
    /// the disk was not full before.
    pub fn disk_full(&mut self, core: &mut Core, is_new: bool, fx: &mut Effects) {
        let helps = is_new || self.grown.log_bytes >= FULL_LOG_BYTES;
        if helps && matches!(self.stage, Stage::Idle) {
            self.decide("the disk is full", core, fx);
        }
    }

    /// During a downgrade: whether this member still has data that the older release cannot read.
    pub fn has_newer_formats(&self, core: &Core) -> bool {
        let is_older = self.is_older && matches!(self.stage, Stage::Idle);
        let own = core.releases.get(&core.members.id);
        core.control.version.downgrade != Downgrade::No
            && own.is_some_and(|own| *own > core.release())
            && !is_older
    }

    /// Forgets that the older release can read the newest checkpoint: after a change of the version, for example a downgrade
    /// that begins again, records and checkpoints can have newer formats.
    pub fn version_changed(&mut self) {
        self.is_older = false;
    }

    /// Answers a client when a checkpoint contains everything written so far.
    pub fn ask(&mut self, core: &mut Core, origin: Origin, fx: &mut Effects) {
        match self.stage {
            Stage::Idle => {
                self.waiting.push(origin);
                self.begin_for_clients(core, fx);
            }
            // R is not chosen yet, so this checkpoint will contain what the client needs.
            Stage::Marking { .. } | Stage::AwaitingWatermark { .. } => self.waiting.push(origin),
            _ => {
                self.next.push(origin);
                fx.build_percent = 100;
            }
        }
    }

    /// Begins the checkpoint that clients wait for.
    pub fn begin_for_clients(&mut self, core: &mut Core, fx: &mut Effects) {
        self.decide("a client asks for it", core, fx);
    }

    /// Begins a checkpoint if it is time. Repeats a failed build. Ends the throttling of a build
    /// that takes too long.
    pub fn tick(&mut self, core: &mut Core, fx: &mut Effects) {
        let watermark = core.order.watermark();
        let compacted = core.order.pins().limit_collection(core.control.compacted.min(watermark));
        let in_use = u64::try_from(core.order.usage().bytes_in_use()).unwrap_or(0);
        // During these alarms an operator must free space or find damage. Only a checkpoint that makes the next start
        // faster waits for that.
        let alarmed = core.control.alarms.is_raised(AlarmType::Nospace)
            || core.control.alarms.is_raised(AlarmType::Corrupt);
        let many = self.grown.memory_bytes >= self.due.memory_bytes;
        let due = many || self.grown.log_bytes >= self.due().log_bytes;
        let build_percent = self.build_percent();
        let has_newer_formats = self.has_newer_formats(core);
        match &mut self.stage {
            Stage::Idle => {
                // At least half of the checkpoint is garbage, and a new compaction allows to remove
                // some of it.
                let kept = self.base.as_ref().map_or(0, |base| base.logical_bytes());
                let more = compacted > self.compacted;
                let garbage = kept >= GARBAGE_MIN_BYTES && more && in_use < kept / 2;
                // To read the logs twice takes less time than to write a large checkpoint.
                let wanted = self.wanted && self.is_quick() && !alarmed;
                let reasons = [
                    (many, "new versions need much memory"),
                    (due, "the logs are large"),
                    (garbage, "half of the last one is garbage"),
                    (wanted, "the logs have void records"),
                    (
                        has_newer_formats
                            && core.is_open()
                            && core.control.version.downgrade == Downgrade::Written,
                        "the cluster goes back to an older release",
                    ),
                ];
                if let Some((_, reason)) = reasons.iter().find(|(holds, _)| *holds) {
                    self.decide(reason, core, fx);
                } else if self.is_early_due(in_use, core.now_ms()) {
                    self.decide("the logs are much larger than the store", core, fx);
                    self.is_early = true;
                }
            }
            Stage::Building { build, retry_at_ms }
                if retry_at_ms.is_some_and(|at| at <= core.now_ms()) =>
            {
                *retry_at_ms = None;
                build.compact(compacted);
                fx.build = Some(Box::new(build.clone()));
            }
            Stage::Building { .. } => fx.build_percent = build_percent,
            _ => {}
        }
        self.limit_writes(core, fx);
    }

    /// Begins a checkpoint if another member needs one. Called in each turn, because that member waits.
    pub fn begin_if_requested(&mut self, core: &mut Core, fx: &mut Effects) {
        let can_begin = matches!(self.stage, Stage::Idle) && !core.is_stopping();
        if can_begin && core.order.take_checkpoint_request() {
            self.decide("another member needs it", core, fx);
        }
    }

    /// The member stops: makes a last checkpoint if the logs are large enough and it does not take
    /// long.
    fn stop(&mut self, core: &mut Core, fx: &mut Effects) {
        if !self.is_quick() {
            return;
        }
        self.stop_ms = Some(core.now_ms() + STOP_MS);
        if matches!(self.stage, Stage::Idle) && self.grown.log_bytes >= STOP_MIN_BYTES {
            self.decide("the member stops", core, fx);
        }
    }

    /// While the member stops: gives up the last checkpoint if it takes longer than [`STOP_MS`].
    pub fn stop_tick(&mut self, core: &Core) {
        self.stop_ms.take_if(|at| *at <= core.now_ms());
    }

    /// Begins a checkpoint for this reason.
    fn decide(&mut self, reason: &'static str, core: &mut Core, fx: &mut Effects) {
        let Growth { log_bytes, memory_bytes } = self.grown;
        let decision = Decision::Checkpoint { reason, log_bytes, memory_bytes };
        fx.notes.push(Note::Decision(decision));
        self.is_early = false;
        self.begin(core, fx);
    }

    /// Begins a checkpoint: asks all cores for the cuts of their lanes.
    fn begin(&mut self, core: &mut Core, fx: &mut Effects) {
        let cuts = vec![Cut::default(); usize::from(core.lane_count)];
        self.wanted = false;
        // After a start from a checkpoint, the control state can be ahead of the logs. These still get older entries, which can
        // have newer formats. When this member can serve clients, it has all of them.
        self.is_older = core.is_open() && core.control.version.downgrade == Downgrade::Written;
        let (missing, reach) = (core.core_count, Revision::ZERO);
        self.stage = Stage::Marking { missing, cuts, reach, again: false };
        core.send_to_all(|| Message::Mark, fx);
    }

    /// A core has reported the cuts of its lanes.
    pub fn marked(
        &mut self,
        core: &mut Core,
        marks: Vec<(LaneId, Cut)>,
        reached: Revision,
        fx: &mut Effects,
    ) {
        self.frozen.add(std::mem::take(&mut self.grown));
        self.writing_since_ms = None;
        let Stage::Marking { missing, cuts, reach, again } = &mut self.stage else {
            unreachable!("cores report cuts only when asked")
        };
        for (lane, cut) in marks {
            cuts[usize::from(lane.0)] = cut;
        }
        *reach = reached.max(*reach);
        *missing -= 1;
        if *missing == 0 && *again {
            self.begin(core, fx);
        } else if *missing == 0 {
            let (cuts, reach) = (std::mem::take(cuts), *reach);
            self.stage = Stage::AwaitingWatermark { cuts, reach };
            core.waiting.push(reach, Then::Proceed);
        }
    }

    /// An epoch has ended: asks all cores for their cuts again. The old ones may not be valid, and
    /// W may never reach the old `reach`, because revisions can be void now.
    pub fn mark_again(&mut self, core: &mut Core, fx: &mut Effects) {
        match &mut self.stage {
            Stage::Marking { again, .. } => *again = true,
            Stage::AwaitingWatermark { .. } => self.begin(core, fx),
            _ => {}
        }
    }

    /// W has reached `reach`: sets R to W, and freezes all shards. `epochs` are the recorded ones. Does nothing if
    /// another core has seen a higher W already, and has collected garbage up to there. The next turn tries it
    /// with that W.
    pub fn freeze(
        &mut self,
        core: &mut Core,
        epochs: &Epochs,
        watermark: Revision,
        fx: &mut Effects,
    ) {
        let Some(pin) = core.order.pins().pin(watermark) else {
            core.want_turn();
            return;
        };
        // The checkpoint keeps what long reads still need. Reads that begin later cannot need more.
        let compacted = core.order.pins().limit_collection(core.control.compacted.min(watermark));
        let Stage::AwaitingWatermark { mut cuts, .. } = std::mem::take(&mut self.stage) else {
            unreachable!("the caller has seen what this stage awaits")
        };
        // The logs need not have entries below the cuts of the last checkpoint, so no cut may be
        // lower.
        for (cut, before) in cuts.iter_mut().zip(&self.cuts) {
            if before.index > cut.index {
                *cut = *before;
            }
        }
        let control = control_at(core, epochs, watermark, &cuts);
        let build = CheckpointBuild {
            at: watermark,
            compacted,
            cuts: cuts.into(),
            control,
            layers: Vec::new(),
            base: self.base.clone(),
        };
        self.stage = Stage::Freezing { missing: core.core_count, build, _pin: pin };
        core.send_to_all(|| Message::Freeze { at: watermark }, fx);
    }

    /// A core has frozen its shards. When all have, the build begins.
    pub fn frozen(&mut self, mut layers: Vec<Arc<Layer>>, fx: &mut Effects) {
        let Stage::Freezing { missing, build, .. } = &mut self.stage else {
            unreachable!("cores freeze only when asked")
        };
        build.layers.append(&mut layers);
        *missing -= 1;
        if *missing > 0 {
            return;
        }
        let build = build.clone();
        fx.build = Some(Box::new(build.clone()));
        fx.build_percent = self.build_percent();
        self.stage = Stage::Building { build, retry_at_ms: None };
    }

    /// The new checkpoint is durable, or its build has failed (`None`). Then the layers stay frozen
    /// for the next attempt.
    pub fn built(&mut self, core: &mut Core, base: Option<Arc<Base>>, fx: &mut Effects) {
        let Stage::Building { build, retry_at_ms } = &mut self.stage else {
            unreachable!("one checkpoint is built at a time")
        };
        let Some(base) = base else {
            *retry_at_ms = Some(core.now_ms() + RETRY_MS);
            self.stop_ms = None;
            return self.limit_writes(core, fx);
        };
        let cuts = Arc::clone(&build.cuts);
        self.frozen = Growth::default();
        self.compacted = build.compacted;
        self.cuts = cuts.to_vec();
        self.bad_reads = 0;
        self.base = Some(Arc::clone(&base));
        self.stage = Stage::Swapping { missing: core.core_count, dropped: Vec::new() };
        self.limit_writes(core, fx);
        let is_early = self.is_early;
        let swap = || Message::Swap { base: Arc::clone(&base), cuts: Arc::clone(&cuts), is_early };
        core.send_to_all(swap, fx);
    }

    /// A core uses the new checkpoint. When all do, the checkpoint is complete. Then answers the
    /// clients, and returns whether others wait for the next checkpoint.
    pub fn swapped(
        &mut self,
        core: &mut Core,
        mut replaced: Vec<Replaced>,
        fx: &mut Effects,
    ) -> Option<bool> {
        let Stage::Swapping { missing, dropped } = &mut self.stage else {
            unreachable!("cores swap only when asked")
        };
        dropped.append(&mut replaced);
        *missing -= 1;
        if *missing > 0 {
            return None;
        }
        fx.dropped.append(dropped);
        self.stage = Stage::Idle;
        let done = std::mem::replace(&mut self.waiting, std::mem::take(&mut self.next));
        let revision = core.order.watermark();
        for origin in done {
            core.respond(origin, Ok(Answer { revision, reply: Reply::Done }), fx);
        }
        Some(!self.waiting.is_empty())
    }

    /// How much a core has used since its last report, or since it reported its cuts. `last` is set
    /// if it stops and sends no more reports.
    pub fn grown(&mut self, core: &mut Core, growth: Growth, last: bool, fx: &mut Effects) {
        self.grown.add(growth);
        if self.grown.log_bytes >= WRITING_LOG_BYTES {
            self.writing_since_ms.get_or_insert(core.now_ms());
        }
        self.stopping += u16::from(last);
        self.limit_writes(core, fx);
        if last && self.stopping == core.core_count && core.leads() {
            self.stop(core, fx);
        }
    }

    /// The next checkpoint is due when the logs or the memory have grown by this.
    fn due(&self) -> Growth {
        let scaled_bytes = if self.logs_scale { self.base_bytes() / 2 } else { 0 };
        Growth { log_bytes: self.due.log_bytes.max(scaled_bytes), ..self.due }
    }

    /// Sets the limit for writes (see [`backpressure`](crate::engine::requests::backpressure)).
    fn limit_writes(&mut self, core: &mut Core, fx: &mut Effects) {
        let is_built = matches!(self.stage, Stage::Building { retry_at_ms: None, .. });
        let limit = write_limit::bytes_per_s(self.due(), self.frozen, self.grown, core.core_count);
        let limit = limit.filter(|_| is_built);
        if limit != self.write_limit {
            let (before, on) = (std::mem::replace(&mut self.write_limit, limit), limit.is_some());
            if before.is_some() != on {
                fx.notes.push(Note::Decision(Decision::Backpressure { on }));
            }
            core.send_to_all(|| Message::Backpressure(limit), fx);
        }
    }
}

/// The epochs that can void entries above `cuts`, the members, and the control state at revision
/// `at`, as redo records. W must have reached `at`.
fn control_at(core: &Core, epochs: &Epochs, at: Revision, cuts: &[Cut]) -> Vec<u8> {
    let mut epochs = epochs.clone();
    epochs.prune(cuts);
    let (mut out, release) = (Vec::new(), core.release());
    for EpochRecord { epoch, cut, barriers } in epochs.iter().cloned() {
        redo::encode(&mut out, &Record::Epoch { epoch, cut, barriers }, release);
    }
    redo::encode(&mut out, &Record::Members((*core.members.configuration).clone()), release);
    for control in core.control.controls(at) {
        redo::encode(&mut out, &Record::Control { stamp: at, control }, release);
    }
    out
}
