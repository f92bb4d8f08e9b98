//! The background thread, for slow work that must not run on an executor: building checkpoints,
//! freeing large structures, and fetching a peer's checkpoint. It throttles itself unless its result
//! is awaited. Its priority is not lower than the cores', because on busy CPUs writes would then wait
//! too long for a checkpoint.
//!
//! The cores only load a checkpoint at startup, so after fetching one the member shuts down
//! gracefully and restarts.

use std::io::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use concurrent_queue::ConcurrentQueue;
use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_disk::checkpoints::transfer::{Purpose, Senders};
use cored_disk::checkpoints::{BuildError, Checkpoints, ThrottleOverride};
use cored_disk::disk_reserve::DiskReserve;
use cored_engine::order::Usage;
use cored_engine::{BackgroundWork, CheckpointBuild, NeedsCheckpoint};
use cored_peer::{CheckpointClient, Links, Route};
use cored_store::mvcc;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::types::Revision;
use parking_lot::Mutex;

use super::cache::Warming;
use super::priority::enter_background;
use super::scrub;
use crate::memory::allocator;

/// An idle thread looks this often for files that were removed from the directory, and verifies the
/// manifest. A busy one replaces the manifest with each checkpoint.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// It looks this often whether the readers of obsolete files have closed them.
const RETIRED_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A copy that has made progress is resumed with the same peer, until this many attempts made none.
const RESUME_ATTEMPTS_MAX: u32 = 3;

const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug)]
enum Job {
    Build(Box<CheckpointBuild>),
    Drop(Vec<mvcc::ReplacedLayers>),
    /// Copy the latest checkpoint of the given peer, at these URLs, and restart from it. A repair
    /// of lost values copies only those, and needs no restart.
    Copy(Purpose, Route),
}

/// The result of a [`Job::Build`]: the new checkpoint, or `None` if it failed.
pub(crate) type BuildResult = Option<Arc<Checkpoint>>;

#[derive(Clone)]
pub(crate) struct Background {
    jobs: Sender<Job>,
    built: Arc<ConcurrentQueue<BuildResult>>,
    latest: LatestCheckpoint,
    hurry: ThrottleOverride,
    copying: Arc<AtomicBool>,
    senders: Arc<Mutex<Senders>>,
}

impl Background {
    /// Spawns the thread. It calls `wake_cores` when there is a result to [take](Background::take), and
    /// `replaced` after fetching a peer's checkpoint, in which case the member must restart.
    pub(crate) fn start(
        mut checkpoints: Checkpoints,
        reserve: DiskReserve,
        usage: Arc<Usage>,
        peers: CheckpointClient,
        replaced: impl Fn() + Send + 'static,
        wake_cores: impl Fn() + Send + 'static,
    ) -> io::Result<Background> {
        let (jobs, received) = mpsc::channel();
        let built = Arc::new(ConcurrentQueue::unbounded());
        let queue = Arc::clone(&built);
        let latest = checkpoints.shared();
        let hurry = checkpoints.hurry();
        let copying = Arc::new(AtomicBool::new(false));
        let is_copying = Arc::clone(&copying);
        scrub::start(checkpoints.shared())?;
        thread::Builder::new().name("background".to_owned()).spawn(move || {
            enter_background();
            let mut warming = Warming::default();
            warming.resume(&checkpoints);
            // Remove files left by an earlier process.
            checkpoints.tidy_up();
            // When the current build began, while it takes its steps.
            let mut build_began = None;
            let mut loan = RepairLoan { usage, bytes: 0 };
            loop {
                loan.update(&checkpoints);
                let Some(job) = next_job(&received, &mut checkpoints) else { return };
                match job {
                    Job::Build(build) => {
                        if build_began.is_none() {
                            checkpoints.report_missing_files();
                        }
                        let began = build_began.take().unwrap_or_else(Instant::now);
                        let built = run(&mut checkpoints, &build, &reserve, began);
                        if built.as_ref().is_some_and(|it| it.is_partial()) {
                            build_began = Some(began);
                        }
                        drop(build);
                        // The queue is only closed when the process exits.
                        let _ = queue.push(built);
                        wake_cores();
                    }
                    Job::Copy(purpose, route) => {
                        if try_copy(&mut checkpoints, &peers, purpose, &route, &reserve, &loan) {
                            replaced();
                        }
                        is_copying.store(false, Relaxed);
                    }
                    Job::Drop(layers) => {
                        warming.interrupt();
                        free(layers, &mut checkpoints, &reserve);
                        warming.resume(&checkpoints);
                    }
                }
            }
        })?;
        Ok(Background { jobs, built, latest, hurry, copying, senders: Arc::default() })
    }

    pub(crate) fn start_work(&self, work: BackgroundWork, links: &Links) {
        match work {
            BackgroundWork::Build(build) => {
                self.hurry.end();
                self.push(Job::Build(build));
            }
            BackgroundWork::Hurry(percent) => self.hurry.until(percent),
            BackgroundWork::CatchUp(NeedsCheckpoint { member, lane, kept: index }) => {
                self.start_copy(Purpose::CatchUp { lane, index }, member, links);
            }
            BackgroundWork::Repair(member) => self.start_copy(Purpose::Repair, member, links),
            BackgroundWork::Drop(layers) => self.push(Job::Drop(layers)),
        }
    }

    /// Disables throttling permanently, for shutdown.
    pub(crate) fn hurry(&self) {
        self.hurry.disable_permanently();
    }

    /// Queues a checkpoint fetch, unless one is already in progress.
    fn start_copy(&self, purpose: Purpose, member: u64, links: &Links) {
        let mut senders = self.senders.lock();
        if let Some(member) = senders.offer(member, self.copying.swap(true, Relaxed)) {
            self.push(Job::Copy(purpose, links.route(member)));
        }
    }

    /// The latest checkpoint, for backups.
    pub(crate) fn latest(&self) -> LatestCheckpoint {
        self.latest.clone()
    }

    fn push(&self, job: Job) {
        // The thread runs until the process exits.
        let _ = self.jobs.send(job);
    }

    /// Takes the result of a finished build.
    pub(crate) fn take(&self) -> Option<BuildResult> {
        self.built.pop().ok()
    }
}

/// The memory that a repair has borrowed for the values that no checkpoint has stored yet.
struct RepairLoan {
    usage: Arc<Usage>,
    bytes: u64,
}

impl RepairLoan {
    fn bytes_max(&self) -> u64 {
        self.usage.memory.unused_bytes().saturating_add(self.bytes)
    }

    fn update(&mut self, checkpoints: &Checkpoints) {
        let bytes = checkpoints.checkpoint().map_or(0, |it| it.supplied_bytes() as u64);
        self.usage.memory.change_lent_bytes(std::mem::replace(&mut self.bytes, bytes), bytes);
    }
}

/// Waits for the next job, and looks after the files meanwhile. Returns `None` at the exit.
fn next_job(jobs: &Receiver<Job>, checkpoints: &mut Checkpoints) -> Option<Job> {
    loop {
        let has_retired_files = checkpoints.has_retired_files();
        let interval = if has_retired_files { RETIRED_CHECK_INTERVAL } else { IDLE_CHECK_INTERVAL };
        match jobs.recv_timeout(interval) {
            Ok(job) => return Some(job),
            Err(RecvTimeoutError::Timeout) => checkpoints.report_missing_files(),
            Err(RecvTimeoutError::Disconnected) => return None,
        }
        // Remove obsolete files that a backup has closed since. This cannot wait for the next
        // checkpoint, which a full disk may prevent.
        if has_retired_files {
            checkpoints.tidy_up();
        } else {
            checkpoints.scrub_manifest();
        }
    }
}

/// Frees what a checkpoint has replaced, once all cores use it.
fn free(layers: Vec<mvcc::ReplacedLayers>, checkpoints: &mut Checkpoints, reserve: &DiskReserve) {
    drop(layers);
    // The next step of the build reuses the memory, and no file is obsolete yet.
    if checkpoints.checkpoint().is_some_and(|checkpoint| checkpoint.is_partial()) {
        return;
    }
    // Return the freed pages to the kernel, because new versions would take seconds to reuse them.
    allocator::release_free_memory();
    // This removes the files that only the old checkpoint needs.
    checkpoints.tidy_up();
    if let Some(checkpoint) = checkpoints.checkpoint() {
        reserve.set_checkpoint(checkpoint);
    }
}

/// Copies a peer's latest checkpoint, and returns its revision. Returns `None` if the peer has none
/// that serves `purpose` yet, or if none is needed any more.
pub(crate) fn copy(
    checkpoints: &mut Checkpoints,
    peers: &CheckpointClient,
    purpose: Purpose,
    route: &Route,
) -> io::Result<Option<Revision>> {
    copy_within(checkpoints, peers, purpose, route, 0)
}

/// Like [`copy`]. A repair may take `memory_bytes` for lost values.
fn copy_within(
    checkpoints: &mut Checkpoints,
    peers: &CheckpointClient,
    purpose: Purpose,
    route: &Route,
    memory_bytes: u64,
) -> io::Result<Option<Revision>> {
    let attempt = |checkpoints: &mut Checkpoints| {
        let Some(request) = checkpoints.request_within(purpose, memory_bytes) else {
            return Ok(None);
        };
        let mut peer = peers.connect(route)?;
        peer.write_all(&request.encode())?;
        checkpoints.receive(&request, &mut peer).map_err(|error| {
            let kind =
                if error.is_full() { io::ErrorKind::StorageFull } else { io::ErrorKind::Other };
            io::Error::new(kind, error)
        })
    };
    // After any progress, retry with the same peer. Another one has other segments, so a copy from
    // it would start over.
    let mut attempts_left = 0;
    loop {
        let before = checkpoints.copied_segments();
        let copied = attempt(checkpoints);
        if checkpoints.copied_segments() > before {
            attempts_left = RESUME_ATTEMPTS_MAX;
        }
        let error = match copied {
            Err(error) if attempts_left > 0 => error,
            result => return result,
        };
        tracing::warn!(%error, from = format!("{:016x}", route.member), "resuming the copy of a checkpoint");
        attempts_left -= 1;
        thread::sleep(FETCH_RETRY_DELAY);
    }
}

/// Like [`copy`], but logs the result. Returns whether the checkpoint was replaced. If not, the
/// engine asks again.
fn try_copy(
    checkpoints: &mut Checkpoints,
    peers: &CheckpointClient,
    purpose: Purpose,
    route: &Route,
    reserve: &DiskReserve,
    loan: &RepairLoan,
) -> bool {
    if matches!(purpose, Purpose::CatchUp { .. }) {
        let cause = format!("{} is far behind, and copies a checkpoint", of_member().member());
        reserve.shrink();
        of_member().update(Reporter::Copies, [Finding::about(Kind::CatchingUp, "copy", cause)]);
    }
    let copied = copy_within(checkpoints, peers, purpose, route, loan.bytes_max());
    of_member().update(Reporter::Copies, None);
    match copied {
        Ok(Some(revision)) => {
            tracing::info!(revision = revision.0, "copied the checkpoint");
            return true;
        }
        // The peer has no suitable checkpoint yet, it has sent only lost values, or the copy is no
        // longer needed.
        Ok(None) => {}
        Err(error) => {
            let from = format!("{:016x}", route.member);
            tracing::warn!(%error, from, "cannot fetch a checkpoint from another member");
            if error.kind() == io::ErrorKind::StorageFull {
                reserve.release();
            }
            thread::sleep(FETCH_RETRY_DELAY);
        }
    }
    false
}

fn run(
    checkpoints: &mut Checkpoints,
    build: &CheckpointBuild,
    reserve: &DiskReserve,
    began: Instant,
) -> BuildResult {
    reserve.before_build();
    let built = match checkpoints.build(build) {
        // The disk is full. Release the reserve and retry.
        Err(error) if error.is_full() && reserve.release() => checkpoints.build(build),
        built => built,
    };
    match built {
        Ok(found) if found.checkpoint.is_partial() => Some(found.checkpoint),
        Ok(found) => {
            of_member().update(Reporter::Builds, None);
            tracing::info!(
                revision = found.manifest.at.0,
                compact_revision = found.manifest.compacted.0,
                keys = found.checkpoint.keys(),
                versions = found.checkpoint.versions(),
                bytes = found.manifest.contents.len_bytes(),
                deltas = found.manifest.contents.deltas.len(),
                index_bytes = found.checkpoint.index_bytes(),
                took = ?began.elapsed(),
                "created a checkpoint"
            );
            Some(found.checkpoint)
        }
        Err(BuildError::Replaced) => None,
        Err(error) => {
            let cause = format!("{} cannot create a checkpoint: {error}", of_member().member());
            of_member().update(Reporter::Builds, [Finding::new(Kind::CheckpointsFail, cause)]);
            None
        }
    }
}
