//! The input of a checkpoint build, which runs on a background thread.

use std::sync::Arc;

use bytes::Bytes;
use cored_store::format_version::Release;
use cored_store::lease;
use cored_store::mvcc::Layer;
use cored_store::mvcc::build::{Build, Cleaning, Sink};
use cored_store::mvcc::checkpoint::{Checkpoint, Contents, ValueSettings};
use cored_store::redo::{self, Control};
use cored_store::types::{Position, Revision};

use crate::checkpoint_format::Manifest;
use crate::control_state::lease_controls;
use crate::lane::Cut;

/// Everything needed to build a checkpoint. It is a snapshot, so the build can take arbitrarily
/// long.
#[derive(Clone, Debug)]
pub struct CheckpointBuild {
    /// The position whose state the checkpoint holds.
    pub at: Position,
    /// History below this revision is omitted.
    pub compacted: Revision,
    /// Each lane's cut at `at`: the checkpoint contains the lane's entries up to and including it.
    pub cuts: Arc<[Cut]>,
    /// See [`Manifest::term`].
    pub term: Option<u64>,
    /// The membership and the control state except for the leases, encoded as redo records.
    pub control: Bytes,
    /// Encoded only with the manifest, because there may be millions.
    pub leases: lease::Table,
    /// The frozen layers of all shards.
    pub layers: Vec<Arc<Layer>>,
    /// The previous checkpoint.
    pub checkpoint: Option<Arc<Checkpoint>>,
    /// Defragment the files of the checkpoints up to this number; see
    /// [`Cleaning::defragments_through`].
    pub defragments_through: Option<u64>,
    /// The number of threads among which the build divides its work. At least 1.
    pub threads: usize,
}

impl CheckpointBuild {
    /// Omits the history below `compacted`, for a compaction that took effect after the layers
    /// were frozen. On a full disk, the checkpoint might not fit otherwise.
    pub(crate) fn compact(&mut self, compacted: Revision) {
        let compacted = compacted.min(self.at.revision);
        if compacted > self.compacted {
            self.compacted = compacted;
            let control = Control::Compact(compacted);
            let mut record = Vec::new();
            redo::encode_control(&mut record, self.at, &control, Release::OLDEST);
            self.control = [&self.control[..], &record].concat().into();
        }
    }

    /// Raises the checkpoint's revision by `bump`, and omits all history. Used to recover from
    /// quorum loss, on a stopped member without peers. Log records after the cuts then lie below
    /// the checkpoint's position, so the member ignores them.
    pub fn raise_revision(&mut self, bump: i64) {
        self.at.revision = Revision(self.at.revision.0 + bump);
        self.compact(self.at.revision);
    }

    /// Writes the segments and blocks to `sink`. Also cleans the garbage out of old segments, as
    /// far as `space_bytes` of disk space allow. See [`Build`].
    pub fn contents<S: Sink>(
        &self,
        sink: &mut S,
        settings: &ValueSettings,
        space_bytes: u64,
    ) -> Result<Contents, S::Error> {
        let layers: Vec<&Layer> = self.layers.iter().map(Arc::as_ref).collect();
        let build = Build::new(self.checkpoint.as_deref(), &layers, self.compacted, settings);
        let cleaning = Cleaning { space_bytes, defragments_through: self.defragments_through };
        // The version of the manifest that has the term has deltas too.
        Build { cleaning, allows_deltas: self.term.is_some(), ..build }.run(sink)
    }

    pub fn manifest(&self, number: u64, cluster: u64, member: u64, contents: Contents) -> Manifest {
        let mut control = self.control.to_vec();
        for record in lease_controls(&self.leases) {
            redo::encode_control(&mut control, self.at, &record, Release::OLDEST);
        }
        Manifest {
            number,
            cluster,
            member,
            at: self.at.revision,
            others: self.at.others,
            compacted: self.compacted,
            cuts: self.cuts.to_vec(),
            term: self.term,
            control: control.into(),
            contents,
        }
    }
}
