//! Connects the data directory (`cored_disk`) to clients and to other members.

pub(crate) mod background;
pub(crate) mod backups;
pub(crate) mod force_new_cluster;

use std::io::{self, Write};

use cored_disk::checkpoints::transfer::OutgoingCheckpoint;
use cored_engine::checkpoint_format::Needs;
use cored_peer::CheckpointSource;
use cored_store::format_version::Release;

#[derive(Debug)]
pub(crate) struct CheckpointSender(pub OutgoingCheckpoint);

impl CheckpointSource for CheckpointSender {
    fn send(
        &self,
        needs: &Needs,
        release: Release,
        must_lead: bool,
        to: &mut dyn Write,
    ) -> io::Result<bool> {
        self.0.send(needs, release, must_lead, to)
    }
}
