//! A thread for long work that must not run on an executor: building checkpoints, freeing large structures, copying
//! the checkpoint of another member, and scrubbing (looking for damaged blocks). It makes pauses, unless somebody waits
//! for its work. Its priority is not lower than that of the cores: on busy CPUs, writes would have to wait too long for a
//! checkpoint.
//!
//! The cores load a checkpoint only at a start. So a member restarts after it has copied one, by the same steps as a
//! member that stops.

use std::error::Error;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::{Duration, Instant};

use concurrent_queue::ConcurrentQueue;

use super::backups::Newest;
use super::checkpoints::{Checkpoints, Hurry};
use super::disk_reserve::DiskReserve;
use crate::checkpoint::Needs;
use crate::engine::{CheckpointBuild, Effects, NeedsCheckpoint};
use crate::mvcc;
use crate::mvcc::base::Base;
use crate::node::logging;
use crate::peer::{self, Links};

/// Time between two scrubs of the newest checkpoint. A scrub runs only while there are no jobs.
const SCRUB_EVERY: Duration = Duration::from_secs(24 * 3600);

/// Time between two attempts to copy a checkpoint of another member.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// Pause between two blocks of a scrub: about 2.5 MB/s.
const SCRUB_PAUSE: Duration = Duration::from_millis(100);

/// A job for the thread.
#[derive(Debug)]
pub(crate) enum Job {
    /// Build the next checkpoint.
    Build(Box<CheckpointBuild>),
    /// Free these structures.
    Drop(Vec<mvcc::Replaced>),
    /// Copy the newest checkpoint of another member, which is at these URLs, and restart the process from it.
    Fetch(NeedsCheckpoint, Vec<String>),
    /// Replace the damaged checkpoint by the newest one of another member, which is at these URLs.
    Repair(u64, Vec<String>),
    /// The alarm about a checkpoint that was replaced is ended.
    ForgetRepair,
}

/// The checkpoint that was replaced by that of another member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Replaced {
    /// It was too old: this member lacks entries that the other one has only in its checkpoint.
    Old,
    /// It had damaged blocks.
    Damaged,
}

/// The result of a [`Job::Build`]: the new image, or `None` if it failed.
pub(crate) type Built = Option<Arc<Base>>;

/// Sends jobs to the thread and receives results.
#[derive(Clone)]
pub(crate) struct Background {
    jobs: Sender<Job>,
    built: Arc<ConcurrentQueue<Built>>,
    newest: Newest,
    hurry: Hurry,
    copying: Arc<AtomicBool>,
}

impl Background {
    /// Starts the thread. It calls `ring` when there is a result to [take](Background::take), and `replaced` when it
    /// has copied the checkpoint of another member. Then this one must restart.
    ///
    /// # Errors
    /// The operating system refuses another thread.
    pub(crate) fn start(
        mut checkpoints: Checkpoints,
        reserve: DiskReserve,
        peers: peer::Checkpoints,
        replaced: impl Fn(Replaced) + Send + 'static,
        ring: impl Fn() + Send + 'static,
    ) -> io::Result<Background> {
        let (jobs, received) = mpsc::channel();
        let built = Arc::new(ConcurrentQueue::unbounded());
        let queue = Arc::clone(&built);
        let newest = Newest::default();
        newest.set(checkpoints.newest().cloned());
        let publish = newest.clone();
        let hurry = checkpoints.hurry();
        let copying = Arc::new(AtomicBool::new(false));
        let is_copying = Arc::clone(&copying);
        thread::Builder::new().name("background".to_owned()).spawn(move || {
            yield_to_cores();
            // Remove files that an earlier process left.
            checkpoints.tidy_up();
            let mut scrub = Scrub { block: 0, due: Instant::now() + SCRUB_EVERY };
            loop {
                // A job does not postpone the next scrub.
                let wait = scrub.due.saturating_duration_since(Instant::now());
                let job = match received.recv_timeout(wait) {
                    Ok(job) => job,
                    Err(RecvTimeoutError::Timeout) => {
                        scrub.step(&checkpoints);
                        continue;
                    }
                    Err(RecvTimeoutError::Disconnected) => return,
                };
                match job {
                    Job::Build(build) => {
                        let built = run(&mut checkpoints, &build, &reserve);
                        drop(build);
                        publish.set(checkpoints.newest().cloned());
                        // The queue is closed only when the process ends.
                        let _ = queue.push(built);
                        ring();
                    }
                    Job::Fetch(behind, urls) => {
                        if fetch(&mut checkpoints, &peers, behind, &urls) {
                            replaced(Replaced::Old);
                            return refuse_builds(&received, &queue, &ring);
                        }
                        is_copying.store(false, Relaxed);
                    }
                    Job::Repair(member, urls) => {
                        if repair(&mut checkpoints, &peers, member, &urls) {
                            replaced(Replaced::Damaged);
                            return refuse_builds(&received, &queue, &ring);
                        }
                        is_copying.store(false, Relaxed);
                    }
                    Job::ForgetRepair => checkpoints.forget_repair(),
                    Job::Drop(layers) => {
                        drop(layers);
                        // All cores use the new image now, so files that only the old one needs can be removed.
                        checkpoints.tidy_up();
                    }
                }
            }
        })?;
        Ok(Background { jobs, built, newest, hurry, copying })
    }

    /// Starts what the engine asks for.
    pub(crate) fn carry_out(&self, fx: &mut Effects, links: &Links) {
        if let Some(build) = fx.build.take() {
            self.hurry.end();
            self.push(Job::Build(build));
        }
        if let Some(behind) = fx.needs_checkpoint.take() {
            self.start_copy(Job::Fetch(behind, links.urls(behind.member)));
        }
        if let Some(member) = fx.repair_from.take() {
            self.start_copy(Job::Repair(member, links.urls(member)));
        }
        if fx.build_percent > 0 {
            self.hurry.until(std::mem::take(&mut fx.build_percent));
        }
        if !fx.dropped.is_empty() {
            self.push(Job::Drop(std::mem::take(&mut fx.dropped)));
        }
    }

    /// The member stops: all work is done at full speed from now on.
    pub(crate) fn hurry(&self) {
        self.hurry.begin_for_good();
    }

    /// Starts to copy a checkpoint, unless one is being copied already.
    fn start_copy(&self, job: Job) {
        if !self.copying.swap(true, Relaxed) {
            self.push(job);
        }
    }

    /// A handle that turns the throttling of builds off.
    pub(crate) fn hurry_handle(&self) -> Hurry {
        self.hurry.clone()
    }

    /// The newest checkpoint, for backups and for other members.
    pub(crate) fn newest(&self) -> Newest {
        self.newest.clone()
    }

    /// Queues a job.
    pub(crate) fn push(&self, job: Job) {
        // The thread ends only with the process.
        let _ = self.jobs.send(job);
    }

    /// Returns the result of a build that has finished.
    pub(crate) fn take(&self) -> Option<Built> {
        self.built.pop().ok()
    }
}

/// After a pause, the calling thread does not interrupt a core that runs on the same CPU. It still gets its share of the
/// CPU.
pub(super) fn yield_to_cores() {
    // SAFETY: all zeros is a valid value. The call reads it, and changes the calling thread only. If it fails, the cores
    // are interrupted more often.
    unsafe {
        let parameters: libc::sched_param = std::mem::zeroed();
        libc::sched_setscheduler(0, libc::SCHED_BATCH, &raw const parameters);
    }
}

/// The progress of the scrub.
struct Scrub {
    /// Number of the next block in the newest image.
    block: usize,
    due: Instant,
}

impl Scrub {
    fn step(&mut self, checkpoints: &Checkpoints) {
        let more = checkpoints.scrub(self.block).unwrap_or_else(|error| {
            tracing::error!(error = %error, "cannot read the checkpoint");
            true
        });
        (self.block, self.due) = if more {
            (self.block + 1, Instant::now() + SCRUB_PAUSE)
        } else {
            (0, Instant::now() + SCRUB_EVERY)
        };
    }
}

/// Copies the newest checkpoint of another member, because this one lacks entries that the other one has only there.
/// Returns whether that is done.
fn fetch(
    checkpoints: &mut Checkpoints,
    peers: &peer::Checkpoints,
    NeedsCheckpoint { member, lane, kept }: NeedsCheckpoint,
    urls: &[String],
) -> bool {
    let needs = checkpoints.needs().with(lane, kept);
    copy(checkpoints, peers, (member, urls), &needs, "this member lacks old entries")
}

/// Replaces the damaged checkpoint by the newest one of another member. Returns whether that is done.
fn repair(
    checkpoints: &mut Checkpoints,
    peers: &peer::Checkpoints,
    member: u64,
    urls: &[String],
) -> bool {
    let needs = checkpoints.needs();
    let is_done = copy(checkpoints, peers, (member, urls), &needs, "the checkpoint is damaged");
    if is_done {
        checkpoints.note_repair();
    }
    is_done
}

/// Copies the newest checkpoint of another member, if that has what this one needs. Returns whether it did.
fn copy(
    checkpoints: &mut Checkpoints,
    peers: &peer::Checkpoints,
    (member, urls): (u64, &[String]),
    needs: &Needs,
    why: &str,
) -> bool {
    let from = format!("{member:016x}");
    let failed = |error: &dyn Error| {
        tracing::warn!(%error, from, "cannot get a checkpoint of another member");
    };
    let mut socket = match peers.ask(member, urls, needs, false) {
        Ok(Some(socket)) => socket,
        // The other member is still making the checkpoint. The engine asks again.
        Ok(None) => return false,
        Err(error) => {
            failed(&error);
            thread::sleep(ASK_AGAIN);
            return false;
        }
    };
    tracing::info!(from, "{why}; copying the checkpoint of another one");
    match checkpoints.receive(&mut socket) {
        Ok(revision) => tracing::info!(revision, "copied the checkpoint"),
        Err(error) => {
            // For example, the disk is full.
            failed(&error);
            thread::sleep(ASK_AGAIN);
            return false;
        }
    }
    true
}

/// Until this process ends, all builds fail: they would put the damaged blocks into a newer checkpoint than the one that
/// was copied. Files are not removed either, because this process does not know the new ones.
fn refuse_builds(jobs: &Receiver<Job>, built: &ConcurrentQueue<Built>, ring: &impl Fn()) {
    for job in jobs {
        if let Job::Build(_) = job {
            // The queue is closed only when the process ends.
            let _ = built.push(None);
            ring();
        }
    }
}

/// Replaces this process by a new one with the same process id, program, flags and environment (`exec`). Returns only
/// if that fails.
pub(crate) fn restart() -> io::Error {
    let mut arguments = std::env::args_os();
    let name = arguments.next().unwrap_or_default();
    logging::finish();
    Command::new("/proc/self/exe").arg0(name).args(arguments).exec()
}

fn run(checkpoints: &mut Checkpoints, build: &CheckpointBuild, reserve: &DiskReserve) -> Built {
    let began = Instant::now();
    let built = match checkpoints.build(build) {
        // The disk is full. Try again with the space of the reserve.
        Err(error) if error.is_full() && reserve.give_back() => checkpoints.build(build),
        built => built,
    };
    match built {
        Ok(found) => {
            tracing::info!(
                revision = found.manifest.at.0,
                compact_revision = found.manifest.compacted.0,
                keys = found.base.keys(),
                versions = found.base.versions(),
                bytes = found.base.file_bytes(),
                took = ?began.elapsed(),
                "made a checkpoint"
            );
            Some(found.base)
        }
        Err(error) => {
            tracing::error!(error = %error, "cannot make a checkpoint; the logs are kept and it is tried again");
            None
        }
    }
}
