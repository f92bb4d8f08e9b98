//! Loads a member's persistent state: its latest checkpoint and the logs after it. A member that
//! joins a cluster first copies the leader's checkpoint.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cored_config::Config;
use cored_config::tls::Tls;
use cored_disk::checkpoints::Checkpoints;
use cored_disk::data_dir::DataDirectory;
use cored_disk::file_system::OsFileSystem;
use cored_disk::logs::Logs;
use cored_disk::mapped;
use cored_engine::replay::InitialState;
use cored_store::cluster::Members;
use cored_store::mvcc::base::Base;

use super::failure::Failure;
use super::io_methods::IoMethods;
use super::{join, standby};
use crate::storage::force_new_cluster;

/// A member's state as recovered from disk.
pub(super) struct StoredState {
    /// Locked as long as this value lives.
    pub data_dir: DataDirectory,
    pub checkpoints: Checkpoints,
    pub base: Option<Arc<Base>>,
    pub logs: Logs,
    /// The last known membership.
    pub members: Arc<Members>,
    /// How long it took to read checkpoint and logs.
    pub took: Duration,
}

impl StoredState {
    /// Fails if the data is corrupt, unreadable, or belongs to another member.
    pub(super) fn read(
        mut data_dir: DataDirectory,
        config: &Config,
        io: IoMethods,
        peer_tls: &Arc<Tls>,
    ) -> Result<StoredState, Failure> {
        let huge_pages = cored_os::allow_huge_pages(false);
        let has_others = !data_dir.was_created_single() || config.initial_cluster.len() > 1;
        let corrupt = |failure: Failure| failure.in_cluster(has_others);
        let open = |data_dir: &DataDirectory| {
            Checkpoints::open(Arc::new(OsFileSystem), data_dir.path(), data_dir.identity())
        };
        let mut checkpoints = open(&data_dir).map_err(|error| corrupt(error.into()))?;
        let follows = standby::needs_checkpoint(config, data_dir.has_data());
        if data_dir.joins_cluster() || follows {
            let members = data_dir.members(config, &InitialState::default())?;
            let lanes = data_dir.identity().lanes;
            let peers = cored_peer::CheckpointClient::new(&members, lanes, Arc::clone(peer_tls));
            let peers = (&peers, &**peer_tls);
            join::copy_checkpoint(&mut checkpoints, peers, members, config, follows)?;
            data_dir.note_checkpoint();
            checkpoints = open(&data_dir)?;
        }
        let began = Instant::now();
        let checkpoint = checkpoints.state().map_err(|error| corrupt(error.into()))?;
        if has_others || checkpoint.members.as_ref().is_some_and(|known| known.members.len() > 1) {
            // Log replay comes next and may read checkpoint blocks.
            checkpoints.avoid_unreadable();
            mapped::note_failures_in(&checkpoints.unreadable());
        }
        let base = checkpoints.latest().map(|found| Arc::clone(&found.base));
        let logs =
            force_new_cluster::open(&mut data_dir, config, io.log, &checkpoint, base.as_ref());
        let logs = logs.map_err(corrupt)?;
        checkpoints.set_identity(data_dir.identity());
        cored_os::allow_huge_pages(huge_pages);
        let members = Arc::new(data_dir.members(config, &logs.recovery.start)?);
        Ok(StoredState { data_dir, checkpoints, base, logs, members, took: began.elapsed() })
    }
}
