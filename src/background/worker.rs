//! The background thread, for slow work that must not run on an executor: building checkpoints,
//! freeing large structures, fetching a peer's checkpoint, and scrubbing (scanning for corrupt
//! data). It throttles itself unless its result is awaited. Its priority is not lower than the
//! cores', because on busy CPUs writes would then wait too long for a checkpoint.
//!
//! The cores only load a checkpoint at startup, so after fetching one the member shuts down
//! gracefully and restarts.

use std::io::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use concurrent_queue::ConcurrentQueue;
use cored_conditions::{Finding, Kind, Reporter, of_member};
use cored_disk::checkpoints::latest::LatestCheckpoint;
use cored_disk::checkpoints::transfer::{Purpose, Senders};
use cored_disk::checkpoints::{BuildError, Checkpoints, Part, Throttle, ThrottleOverride};
use cored_disk::disk_reserve::DiskReserve;
use cored_engine::{BackgroundWork, CheckpointBuild, NeedsCheckpoint};
use cored_peer::{CheckpointClient, Links, Route};
use cored_store::mvcc;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::types::Revision;

use super::cache::Warming;
use super::priority::enter_background;
use crate::memory::allocator;

/// The time over which one scrub of the latest checkpoint is spread: 3.4 MB/s for 2 GiB.
const SCRUB_INTERVAL: Duration = Duration::from_secs(600);

/// Limits the scrub's reads. A large checkpoint thus takes longer: 40 minutes for 20 GB.
const SCRUB_BYTES_PER_S_MAX: f64 = 8e6;

/// An overdue scrub verifies about this much before the thread checks for the next job.
const SCRUB_BURST_BYTES: u64 = 16 << 20;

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
        thread::Builder::new().name("background".to_owned()).spawn(move || {
            enter_background();
            let mut warming = Warming::default();
            warming.resume(&checkpoints);
            // Remove files left by an earlier process.
            checkpoints.tidy_up();
            let mut scrub = Scrub { part: 0, due: Instant::now() + SCRUB_INTERVAL / 10 };
            // When the current build began, while it takes its steps.
            let mut build_began = None;
            loop {
                scrub.catch_up(&checkpoints);
                let wait = scrub.due.saturating_duration_since(Instant::now());
                let job = match received.recv_timeout(wait) {
                    Ok(job) => job,
                    Err(RecvTimeoutError::Timeout) => {
                        // Remove obsolete files that a backup has closed since. This cannot wait for
                        // the next checkpoint, which a full disk may prevent.
                        if checkpoints.has_retired_files() {
                            checkpoints.tidy_up();
                        }
                        continue;
                    }
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                match job {
                    Job::Build(build) => {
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
                        if try_copy(&mut checkpoints, &peers, purpose, &route, &reserve) {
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
        let mut senders = self.senders.lock().unwrap_or_else(PoisonError::into_inner);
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

/// Frees what a checkpoint has replaced, once all cores use it.
fn free(layers: Vec<mvcc::ReplacedLayers>, checkpoints: &mut Checkpoints, reserve: &DiskReserve) {
    drop(layers);
    // Return the freed pages to the kernel, because new versions would take seconds to reuse them.
    allocator::release_free_memory();
    // This removes the files that only the old checkpoint needs.
    checkpoints.tidy_up();
    if let Some(checkpoint) = checkpoints.checkpoint()
        && !checkpoint.is_partial()
    {
        reserve.set_checkpoint(checkpoint);
    }
}

struct Scrub {
    /// Index of the last verified block or segment in the latest checkpoint.
    part: usize,
    due: Instant,
}

impl Scrub {
    /// Verifies the parts that are due, so that jobs delay the scrub but do not slow it down. The
    /// next checkpoint replaces a corrupt file, if possible before anything needs it.
    fn catch_up(&mut self, checkpoints: &Checkpoints) {
        let mut checked_bytes = 0;
        // A small checkpoint has long pauses, which must not delay the scrub of a larger successor.
        let pause_max = SCRUB_INTERVAL / 10;
        while checked_bytes < SCRUB_BURST_BYTES && self.due <= Instant::now() {
            let Some(checkpoint) = checkpoints.checkpoint().filter(|it| it.keys() > 0) else {
                self.due = Instant::now() + pause_max;
                return;
            };
            let contents = checkpoint.contents();
            self.part = (self.part + 1) % contents.parts().count();
            if self.part == 0 {
                checkpoints.report_missing_files();
            }
            let part = Part::all(contents).nth(self.part).expect("in range");
            let bytes = part.len_bytes();
            let all_bytes = contents.len_bytes();
            let mut pace = Throttle::new(ThrottleOverride::default());
            if let Err(error) = part.check(checkpoint, &mut || pace.pause(0)) {
                tracing::warn!(%error, "cannot read the checkpoint");
            }
            checked_bytes += bytes;
            let share = SCRUB_INTERVAL.mul_f64(bytes as f64 / all_bytes as f64).min(pause_max);
            self.due += share.max(Duration::from_secs_f64(bytes as f64 / SCRUB_BYTES_PER_S_MAX));
        }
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
    let attempt = |checkpoints: &mut Checkpoints| {
        let Some(request) = checkpoints.request(purpose) else { return Ok(None) };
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
) -> bool {
    if matches!(purpose, Purpose::CatchUp { .. }) {
        let cause = format!("{} is far behind, and copies a checkpoint", of_member().member());
        of_member().update(Reporter::Copies, [Finding::about(Kind::CatchingUp, "copy", cause)]);
    }
    let copied = copy(checkpoints, peers, purpose, route);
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
    checkpoints.report_missing_files();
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
