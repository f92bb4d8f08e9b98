//! Runs the jobs of each member's background thread on the server's own checkpoint directory:
//! builds, cleanups, and copies of a peer's checkpoint. Any file system call of a job can fail, or
//! be the last one before a crash.
//!
//! A copy takes time, stalls in a partition, and breaks when its connection does. The receiver's
//! code runs once the stream has ended, with the bytes that have arrived.

use std::io::ErrorKind::UnexpectedEof;
use std::path::Path;
use std::sync::Arc;

use cored_disk::checkpoints::transfer::{CheckpointSender, Purpose, Request, UploadStep};
use cored_disk::checkpoints::{BuildError, Checkpoints, FilePart};
use cored_disk::file_system::{Access, FileSystem as _};
use cored_engine::{BackgroundWork, Input, NeedsCheckpoint};
use cored_handshake::Kind;
use cored_wal::testing::Crash;

use super::{CoreIndex, World};
use crate::data_directory::MEMBER_DIR;
use crate::file_system::Fault;
use crate::job::{Download, Job};
use crate::member::Member;
use crate::statistics::Category;
use crate::trace::{Actor, Trace};
use crate::{Plan, Random};

/// A copy fails after this long without progress, as in the server.
const IO_TIMEOUT_MS: u64 = 20_000;

/// The number of file system calls of a member's first build, and of the syncs among them. Most
/// jobs have fewer.
const CALLS_MAX: u64 = 26;
const SYNCS_MAX: u64 = 8;
const STEP_CALLS_MAX: u64 = 6;

/// How a job has ended.
#[derive(Debug)]
pub(super) enum JobOutcome {
    Built,
    TidiedUp,
    Copied,
    /// The peer had no checkpoint to send.
    Declined,
    /// The stream ended early.
    Interrupted,
    Failed,
    Crashed,
}

impl World {
    /// Queues a job that a core has requested in its turn.
    pub(super) fn queue_job(&mut self, (member, core): CoreIndex, work: BackgroundWork) {
        let trace = self.trace();
        let member = &mut self.members[member];
        let who = member.cores[core].who;
        let is_copying = member.is_copying();
        let mut copy = |purpose, peer| {
            member.senders.offer(peer, is_copying).map(|peer| Job::Copy(purpose, peer))
        };
        let job = match work {
            BackgroundWork::Build(mut build) => {
                // The load is too light for the engine to ask for more threads. Without a pool, the
                // build divides its work as it would for them, and runs the tasks in turn.
                build.threads = build.threads.max(self.settings.build_threads);
                trace.line(who, format_args!("begins a checkpoint at revision {}", build.at));
                Some(Job::Build(build))
            }
            BackgroundWork::Hurry(_) => None,
            BackgroundWork::CatchUp(NeedsCheckpoint { member, lane, kept: index }) => {
                copy(Purpose::CatchUp { lane, index }, member)
            }
            BackgroundWork::Repair(peer) => copy(Purpose::Repair, peer),
            BackgroundWork::Drop(_) => Some(Job::TidyUp),
        };
        member.jobs.extend(job);
    }

    /// Runs a member's jobs until one has to wait for the network.
    pub(super) fn run_jobs(&mut self, at: usize, may_fail: bool) {
        while self.members[at].has_job() && !self.members[at].builds_stalled {
            let has_fault = may_fail && self.is_due(self.settings.job_fault_period);
            let has_fault =
                has_fault && self.plan_file_fault(at) || may_fail && self.plan_step_fault(at);
            let trace = self.trace();
            let member = &mut self.members[at];
            let job = member.jobs.pop_front().expect("it has a job");
            let result = { member.release }.run(|| member.run_job(job, trace));
            let crash = member.directory.fs.end_plan();
            let outcome = match result {
                _ if crash.is_some() => JobOutcome::Crashed,
                Ok(outcome) => outcome,
                Err(BuildError::Io { .. }) if has_fault => JobOutcome::Failed,
                Err(BuildError::Corrupt(_) | BuildError::ReadBack(_)) if self.is_corrupt => {
                    JobOutcome::Failed
                }
                Err(BuildError::Replaced) => JobOutcome::Failed,
                Err(error) => panic!("a checkpoint fails without a fault: {error}"),
            };
            self.triggers.observe(self.statistics.count(Category::Job, &outcome));
            if let Some(how) = crash {
                return self.crash(at, how);
            }
            if self.is_corrupt {
                continue;
            }
            self.members[at].assert_files_exist();
            if matches!(outcome, JobOutcome::Built) && self.is_checked() {
                self.members[at].check_built_checkpoint(self.has_lacked_job_space);
            }
        }
    }

    /// Plans a fault in a member's next job. Returns false if this run has no such faults.
    fn plan_file_fault(&mut self, member: usize) -> bool {
        let fs = &self.members[member].directory.fs;
        let Plan { crashes, disk_faults, .. } = self.plan;
        let call = self.random.below(CALLS_MAX);
        match self.random.below(6) {
            0 if disk_faults => fs.plan(call, Fault::Error),
            1 if disk_faults => {
                self.has_lacked_job_space = true;
                fs.plan(call, Fault::Full);
            }
            2 if crashes => fs.plan(call, Fault::Crash(Crash::Kill)),
            3 if crashes => fs.plan(call, Fault::Crash(Crash::Power)),
            4.. if crashes => fs.plan_power_loss_at_sync(self.random.below(SYNCS_MAX)),
            _ => return false,
        }
        true
    }

    /// Sometimes plans an error in the next step of a build. A step makes so few calls that the other
    /// faults rarely hit it.
    fn plan_step_fault(&mut self, member: usize) -> bool {
        let member = &self.members[member];
        let is_step = matches!(member.jobs.front(), Some(Job::Build(_)))
            && member.checkpoints.checkpoint().is_some_and(|it| it.is_partial());
        let has_fault = is_step && self.plan.disk_faults && self.random.one_in(10);
        if has_fault {
            let fault = if self.random.coin() { Fault::Error } else { Fault::Full };
            self.has_lacked_job_space |= fault == Fault::Full;
            member.directory.fs.plan(self.random.below(STEP_CALLS_MAX), fault);
        }
        has_fault
    }

    /// Starts or continues a member's copy of a checkpoint, if it is the next job.
    pub(super) fn advance_copy(&mut self, at: usize) {
        let member = &mut self.members[at];
        if member.builds_stalled {
            return;
        }
        if member.is_joining() && !member.is_copying() {
            self.join(at);
        }
        if let Some(&Job::Copy(purpose, peer)) = self.members[at].jobs.front() {
            self.members[at].jobs.pop_front();
            if let Some(download) = self.request_checkpoint(at, purpose, peer) {
                self.members[at].jobs.push_front(Job::Download(Box::new(download)));
            }
        }
        let is_download = |job: &mut Job| matches!(job, Job::Download(_));
        if let Some(Job::Download(mut download)) = self.members[at].jobs.pop_front_if(is_download) {
            self.transmit(&mut download, at);
            self.members[at].jobs.push_front(Job::Download(download));
        }
    }

    /// Has a new member ask any other for its checkpoint, or exit if it was removed meanwhile.
    fn join(&mut self, at: usize) {
        let member = &mut self.members[at];
        let listed = &self.configuration.members;
        member.transport.is_rejected = listed.iter().all(|it| it.id != member.id);
        for peer in listed.iter().filter(|it| it.id != member.id) {
            member.transport.links.entry(peer.id).or_default().urls.clone_from(&peer.peer_ur_ls);
        }
        let peer = listed[self.random.index(listed.len())].id;
        let must_lead = self.random.coin();
        member.jobs.push_back(Job::Copy(Purpose::Join { must_lead }, peer));
    }

    fn request_checkpoint(&mut self, at: usize, purpose: Purpose, peer: u64) -> Option<Download> {
        let request = self.members[at].checkpoints.request(purpose)?;
        let dialed = self.dial(at, peer, Kind::Checkpoint);
        let what =
            format_args!("requests the checkpoint of member {peer}: {purpose:?}, {dialed:?}");
        self.log(Actor::Member(self.members[at].id), what);
        dialed.ok()?;
        let sender = &self.members[peer as usize - 1];
        let received = Request::read(&mut &request.encode()[..]).expect("a request round-trips");
        let source = sender.checkpoints.sender(sender.order.clone());
        let release = self.members[at].release;
        let now_ms = sender.clock.now_ms(self.now_ms);
        Some(Download {
            peer,
            request,
            upload: Some(source.upload(received, release, now_ms)),
            received: Vec::new(),
            pause_ms: [1, 1, 50, 700][self.random.index(4)],
            next_ms: self.now_ms,
            timeout_ms: self.now_ms + IO_TIMEOUT_MS,
        })
    }

    /// Moves the chunks that are due from the sender to member `to`.
    fn transmit(&mut self, download: &mut Download, to: usize) {
        let from = download.peer as usize - 1;
        let sender = &mut self.members[from];
        if download.timeout_ms <= self.now_ms {
            download.upload = None;
        }
        while let Some(upload) = &mut download.upload
            && download.next_ms <= self.now_ms
            && self.network.is_flowing(from, to)
            && !sender.builds_stalled
        {
            match sender.release.run(|| upload.step(sender.clock.now_ms(self.now_ms))) {
                Ok(UploadStep::Wait { .. }) => return sender.cores[0].woken = true,
                Ok(UploadStep::Send(bytes)) => {
                    let before = download.received.len().next_power_of_two();
                    download.received.extend(bytes);
                    if download.received.len() > before {
                        download.next_ms = self.now_ms + self.random.below(download.pause_ms);
                    }
                    download.timeout_ms = self.now_ms + IO_TIMEOUT_MS;
                }
                Ok(UploadStep::Done) => download.upload = None,
                Err(error) => {
                    assert!(self.is_corrupt, "cannot send an intact checkpoint: {error}");
                    download.upload = None;
                }
            }
        }
    }
}

impl Member {
    /// Whether the member is new and waits for its first checkpoint. The server has not started its
    /// cores by then. Here they run, but without connections.
    pub(crate) fn is_joining(&self) -> bool {
        self.joins && self.checkpoints.latest().is_none()
    }

    pub(super) fn is_copying(&self) -> bool {
        self.jobs.iter().any(|job| matches!(job, Job::Copy(..) | Job::Download(_)))
    }

    /// Whether [`World::run_jobs`] has work.
    pub(super) fn has_job(&self) -> bool {
        match self.jobs.front() {
            Some(Job::Build(_) | Job::TidyUp) => true,
            Some(Job::Download(download)) => download.upload.is_none(),
            Some(Job::Copy(..)) | None => false,
        }
    }

    /// Ends the stream of a copy from `peer`, whose connections have closed.
    pub(super) fn break_download(&mut self, peer: u64) {
        if let Some(Job::Download(download)) = self.jobs.front_mut()
            && download.peer == peer
        {
            download.upload = None;
        }
    }

    fn run_job(&mut self, job: Job, trace: Trace) -> Result<JobOutcome, BuildError> {
        let who = Actor::Member(self.id);
        let failed =
            |error: &BuildError| trace.line(who, format_args!("checkpoint fails: {error}"));
        match job {
            Job::Build(build) => {
                let built = self.checkpoints.build(&build).inspect_err(failed);
                let checkpoint = built.as_ref().ok().map(|found| found.checkpoint.clone());
                self.cores[0].inputs.push_back(Input::Built(checkpoint));
                let state =
                    if built?.checkpoint.is_partial() { "partly loaded" } else { "finished" };
                trace.line(who, format_args!("checkpoint at revision {} is {state}", build.at));
                Ok(JobOutcome::Built)
            }
            Job::TidyUp => {
                self.checkpoints.tidy_up();
                Ok(JobOutcome::TidiedUp)
            }
            Job::Copy(..) => unreachable!("it waits for the network"),
            Job::Download(download) => {
                let Download { peer, request, received, .. } = *download;
                match self.checkpoints.receive(&request, &mut &received[..]).inspect_err(failed) {
                    Ok(None) => Ok(JobOutcome::Declined),
                    Ok(Some(_)) => {
                        trace.line(who, format_args!("copies the checkpoint of member {peer}"));
                        self.is_replaced = true;
                        Ok(JobOutcome::Copied)
                    }
                    Err(BuildError::Io { source, .. }) if source.kind() == UnexpectedEof => {
                        Ok(JobOutcome::Interrupted)
                    }
                    Err(error) => Err(error),
                }
            }
        }
    }

    /// Asserts that the latest checkpoint, and each one that a shard still reads, has all its files
    /// in full. Only jobs create and remove files. An open file outlives its name, so reads would
    /// not notice.
    fn assert_files_exist(&self) {
        let shards = self.cores.iter().flat_map(|core| core.engine.settled_shards());
        let mut in_use: Vec<_> = shards.filter_map(|(_, it)| it.store().checkpoint()).collect();
        in_use.extend(self.checkpoints.checkpoint());
        in_use.dedup_by(|a, b| Arc::ptr_eq(a, b));
        for checkpoint in in_use {
            let written = checkpoint.blocks().iter().filter(|row| row.is_written());
            let blocks = written.map(|row| (row.file_id(), row.file_range()));
            for (file, part) in blocks.chain(checkpoint.contents().file_ranges()) {
                let len_bytes = self.directory.fs.peek_len_bytes(&self.checkpoints.file(file));
                assert!(
                    len_bytes >= Some(part.end),
                    "member {}: the checkpoint at {} needs {part:?} of {file}, whose length is {len_bytes:?}",
                    self.id,
                    checkpoint.at()
                );
            }
        }
    }

    /// Flips a bit in a block or a segment of the latest checkpoint, or truncates its file. Returns
    /// false if there is none.
    pub(super) fn corrupt_checkpoint(&self, random: &mut Random) -> bool {
        let Some(contents) = self.checkpoints.latest().map(|found| &found.manifest.contents) else {
            return false;
        };
        let parts: Vec<_> = contents.file_ranges().collect();
        let Some((file, part)) = parts.get(random.index(parts.len().max(1))) else { return false };
        let offset = part.start + random.below(part.end - part.start);
        let path = self.checkpoints.file(*file);
        if random.one_in(4) {
            let file = self.directory.fs.open(&path, Access::Update).expect("it exists");
            file.truncate(offset).and_then(|()| file.sync()).expect("no fault is planned");
        } else {
            self.directory.fs.flip_bit(&path, offset as usize);
        }
        true
    }

    /// Whether `source` would send its checkpoint right now, if this member's were corrupt.
    pub(super) fn can_be_repaired_by(&mut self, source: &CheckpointSender) -> bool {
        // Like a repair, this asks for any checkpoint that is not older than the member's own.
        let Some(request) = self.checkpoints.request(Purpose::Join { must_lead: false }) else {
            return false;
        };
        matches!(source.upload(request, self.binary, 0).step(0), Ok(UploadStep::Send(_)))
    }

    /// Copies the checkpoint of `repair_source`, as the server does before it starts.
    pub(crate) fn repair_index(&mut self) {
        let source = self.repair_source.take().expect("the index is intact");
        let fs = Arc::new(self.directory.fs.clone());
        let opened =
            Checkpoints::open_for_repair(fs, Path::new(MEMBER_DIR), &self.directory.identity());
        let mut checkpoints = opened.expect("the manifest is intact");
        let request = checkpoints.request(Purpose::Repair).expect("it needs a checkpoint");
        let mut upload = source.upload(request.clone(), self.release, 0);
        let mut received = Vec::new();
        while let UploadStep::Send(bytes) = upload.step(0).expect("the peer is intact") {
            received.extend(bytes);
        }
        let copied = checkpoints.receive(&request, &mut &received[..]);
        copied.expect("no fault is planned").expect("the peer has a checkpoint");
    }

    /// Verifies the latest checkpoint's files, as the server does periodically. Returns whether
    /// they are intact.
    pub(super) fn scrub(&self) -> bool {
        let Some(checkpoint) = self.checkpoints.checkpoint() else {
            return true;
        };
        FilePart::all(checkpoint.contents()).all(|part| part.check(checkpoint, &mut || ()).is_ok())
            && checkpoint.fault().is_none()
    }
}
