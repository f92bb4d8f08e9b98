//! The sending side of a transfer, as a state machine that neither waits nor reads the clock.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cored_engine::checkpoint_format::Snapshot;
use cored_engine::order::Order;
use cored_os::Clock;
use cored_store::format_version::Release;
use cored_store::mvcc::checkpoint::Checkpoint;

use super::{CHECKPOINT_FOLLOWS, NO_CHECKPOINT, Purpose, Request};
use crate::checkpoints::latest::LatestCheckpoint;
use crate::checkpoints::writer::WaiterGuard;
use crate::checkpoints::{Checkpoints, FilePartStream, StoredCheckpoint, ThrottleOverride};
use crate::pacing;

/// How long a peer's request waits for a new checkpoint before the peer has to retry.
pub const BUILD_TIMEOUT_MS: u64 = 10_000;

/// How long the log entries that follow the checkpoint are retained after each chunk is sent. This
/// gives the peer time to receive the next one, or to restart from the checkpoint.
const ENTRY_RETENTION_MS: u64 = 30_000;

/// What a member needs to send its checkpoints while another thread builds new ones.
#[derive(Clone)]
pub struct CheckpointSender {
    latest: LatestCheckpoint,
    hurry: ThrottleOverride,
    order: Arc<Order>,
}

impl Checkpoints {
    pub fn sender(&self, order: Arc<Order>) -> CheckpointSender {
        CheckpointSender { latest: self.shared(), hurry: self.hurry(), order }
    }
}

impl CheckpointSender {
    /// Reads a request from a peer that runs `release`, and sends the response. Blocks. `wake_cores`
    /// wakes the core that schedules checkpoints.
    pub fn serve(
        &self,
        peer: &mut (impl Read + Write),
        release: Release,
        clock: Clock,
        wake_cores: impl Fn(),
    ) -> io::Result<()> {
        pacing::pace_reads_of_this_thread();
        let mut upload = self.upload(Request::read(peer)?, release, clock.now_ms());
        loop {
            let builds = self.latest.builds();
            let now_ms = clock.now_ms();
            match upload.step(now_ms)? {
                UploadStep::Wait { until_ms } => {
                    wake_cores();
                    self.latest.wait_for_build(builds, Duration::from_millis(until_ms - now_ms));
                }
                UploadStep::Send(bytes) => peer.write_all(&bytes)?,
                UploadStep::Done => return Ok(()),
            }
        }
    }

    /// Starts the response to a peer that runs `release`.
    pub fn upload(&self, request: Request, release: Release, now_ms: u64) -> Upload {
        let must_lead = request.purpose == Purpose::Join { must_lead: true };
        let stage = if must_lead && self.order.epoch() == 0 {
            Stage::Declining
        } else {
            let until_ms = now_ms + BUILD_TIMEOUT_MS;
            Stage::Waiting { until_ms, _unthrottled: self.hurry.await_checkpoint() }
        };
        Upload { sender: self.clone(), request, release, stage }
    }
}

/// The response to one request.
pub struct Upload {
    sender: CheckpointSender,
    request: Request,
    /// The peer's release.
    release: Release,
    stage: Stage,
}

enum Stage {
    Waiting {
        until_ms: u64,
        _unthrottled: WaiterGuard,
    },
    Declining,
    Sending(FilePartStream),
    /// The number of requested values that were sent.
    SendingValues(Arc<Checkpoint>, usize),
    Done,
}

#[derive(Debug, PartialEq, Eq)]
pub enum UploadStep {
    /// A new checkpoint was requested. Wake the core that schedules checkpoints, and take the next
    /// step after the next build, or at this time.
    Wait {
        until_ms: u64,
    },
    /// Take the next step once the connection has accepted these bytes.
    Send(Bytes),
    Done,
}

impl Upload {
    /// Fails if a file cannot be read or is corrupt. The caller then closes the connection.
    pub fn step(&mut self, now_ms: u64) -> io::Result<UploadStep> {
        let order = &self.sender.order;
        match &mut self.stage {
            Stage::Waiting { until_ms, .. } => {
                let until_ms = *until_ms;
                order.checkpoints().keep_for_copy(now_ms + ENTRY_RETENTION_MS);
                Ok(self.choose(now_ms, until_ms))
            }
            Stage::Declining => {
                self.stage = Stage::Done;
                Ok(UploadStep::Send(vec![NO_CHECKPOINT].into()))
            }
            Stage::Sending(parts) => {
                order.checkpoints().keep_for_copy(now_ms + ENTRY_RETENTION_MS);
                Ok(parts.next_chunk()?.map_or(UploadStep::Done, UploadStep::Send))
            }
            Stage::SendingValues(checkpoint, sent) => {
                let Some((id, key)) = self.request.values.get(*sent) else {
                    return Ok(UploadStep::Done);
                };
                *sent += 1;
                let encode = |value: &[u8]| [&(value.len() as u32).to_le_bytes(), value].concat();
                let found = checkpoint.version_at(key, *id);
                let read = found.and_then(|it| {
                    checkpoint.reader().read_with(it, |it| encode(it.value.bytes())).ok()
                });
                Ok(UploadStep::Send(read.unwrap_or_else(|| encode(&[])).into()))
            }
            Stage::Done => Ok(UploadStep::Done),
        }
    }

    /// Starts to send the latest checkpoint if it will do, or else requests a new one.
    fn choose(&mut self, now_ms: u64, until_ms: u64) -> UploadStep {
        let CheckpointSender { latest, order, hurry, .. } = &self.sender;
        let (stage, bytes) = match latest.get().filter(|found| self.is_enough(found)) {
            Some(found) if !self.request.values.is_empty() => {
                (Stage::SendingValues(found.checkpoint, 0), vec![CHECKPOINT_FOLLOWS])
            }
            Some(found) => {
                // The peer will reject a checkpoint that does not fit, and ask again.
                let needed_bytes = self.request.response_bytes(&found.manifest.contents);
                let excess_bytes = needed_bytes.saturating_sub(self.request.space_bytes);
                if (1..=found.checkpoint.garbage_bytes()).contains(&excess_bytes) {
                    found.checkpoint.request_defragmentation();
                }
                let revision = found.manifest.at.0;
                tracing::info!(revision, "sending a checkpoint to another member");
                let bytes = [vec![CHECKPOINT_FOLLOWS], Snapshot::of(&found.manifest).head()];
                let is_wanted = |descriptor: &_| !self.request.omits(descriptor);
                (Stage::Sending(FilePartStream::new(found.checkpoint, is_wanted)), bytes.concat())
            }
            None if now_ms < until_ms => {
                order.checkpoints().request();
                return UploadStep::Wait { until_ms };
            }
            None => (Stage::Done, vec![NO_CHECKPOINT]),
        };
        self.stage = stage;
        if !hurry.is_awaited() {
            // No peer is waiting any more, so withdraw the request for another checkpoint.
            let _ = order.checkpoints().take_request();
        }
        UploadStep::Send(bytes.into())
    }

    /// Whether a checkpoint satisfies the request, the peer can read it, and this member still has
    /// all log entries after it.
    fn is_enough(&self, StoredCheckpoint { manifest, .. }: &StoredCheckpoint) -> bool {
        if let Some((latest, _)) = self.request.values.iter().map(|(id, _)| *id).max() {
            return manifest.at >= latest;
        }
        self.request.is_met_by(manifest)
            && manifest.release() <= self.release
            && self.sender.order.lanes().has_all_after(manifest.cuts.iter().map(|cut| cut.index))
    }
}
