//! The queued work of a member's background thread, which `world::background` runs.

use cored_disk::checkpoints::transfer::{Purpose, Request, Upload};
use cored_engine::CheckpointBuild;

/// Jobs run one at a time, in order.
pub(super) enum Job {
    Build(Box<CheckpointBuild>),
    TidyUp,
    /// Copy the checkpoint of the member with this ID. Becomes a `Download` when its turn comes.
    Copy(Purpose, u64),
    Download(Box<Download>),
}

pub(super) struct Download {
    pub(super) peer: u64,
    pub(super) request: Request,
    /// The sender's side, until the stream ends.
    pub(super) upload: Option<Upload>,
    pub(super) received: Vec<u8>,
    /// The longest pause, of which there is one whenever `received` has doubled. A pause after each
    /// chunk would make a copy of hundreds of tiny segments take minutes.
    pub(super) pause_ms: u64,
    /// When the next chunk can arrive.
    pub(super) next_ms: u64,
    pub(super) timeout_ms: u64,
}
