//! The stages of one checkpoint, as the [director](super::director) tracks them.

use std::sync::Arc;

use cored_store::format_version::Release;
use cored_store::mvcc::ReplacedLayers;
use cored_store::mvcc::checkpoint::Checkpoint;

use crate::engine::turn::CheckpointBuild;
use crate::lane::Cut;
use crate::order::Pin;

/// The progress of a checkpoint. In `Freezing` and `Swapping`, `missing` counts the cores that have
/// not responded yet.
pub(super) enum Stage {
    Idle,
    /// The lanes' cuts are held. A later turn chooses the position and freezes the shards.
    Wanted,
    /// Waiting for all cores to freeze their shards. A core may apply a later compaction before it
    /// freezes. The pin keeps that core from garbage-collecting history that the checkpoint needs.
    Freezing {
        missing: u16,
        build: CheckpointBuild,
        /// The release whose formats the checkpoint uses.
        release: Release,
        _pin: Pin,
    },
    /// A background thread is building the checkpoint. A failed build is retried at `retry_at_ms`.
    Building {
        build: CheckpointBuild,
        retry_at_ms: Option<u64>,
    },
    /// Waiting to swap in the new checkpoint, which has these cuts. If it is partial, the build
    /// continues with `rest` afterwards.
    Built {
        checkpoint: Arc<Checkpoint>,
        cuts: Arc<[Cut]>,
        rest: Option<CheckpointBuild>,
    },
    /// Waiting for all cores to switch to the new checkpoint. `dropped` collects the data that the
    /// shards no longer use, for the background thread to free. `rest` is as in `Built`.
    Swapping {
        missing: u16,
        dropped: Vec<ReplacedLayers>,
        rest: Option<CheckpointBuild>,
    },
}

impl Stage {
    pub(super) fn is_idle(&self) -> bool {
        matches!(self, Stage::Idle)
    }

    /// Whether a build is running, or will continue after the swap of a partial checkpoint. False
    /// while a failed build waits for its retry.
    pub(super) fn is_building(&self) -> bool {
        match self {
            Stage::Building { retry_at_ms, .. } => retry_at_ms.is_none(),
            Stage::Built { rest, .. } | Stage::Swapping { rest, .. } => rest.is_some(),
            Stage::Idle | Stage::Wanted | Stage::Freezing { .. } => false,
        }
    }
}
