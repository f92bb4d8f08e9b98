//! The data directory of a stopped member whose cluster has lost its majority. It can be inspected,
//! and made the only member of its cluster, as `--force-new-cluster` does on startup.

mod replay;

use std::sync::Arc;

use cored_config::Config;
use cored_engine::replay::CheckpointState;
use cored_store::mvcc::checkpoint::ValueSettings;
use cored_store::redo::Configuration;
use cored_store::types::{Position, Revision};
use cored_wal::disk::direct::{DirectDisk, IoBackend};

use super::checkpoints::Checkpoints;
use super::data_dir::{self, DataDirectory, Identity};
use super::file_system::OsFileSystem;
use super::logs::{Logs, WalDirectory};
use super::old_formats;
use crate::Error;
use crate::owner::OwnerGuard;

/// A locked data directory, recovered as on startup.
pub struct Survivor {
    config: Config,
    data_dir: DataDirectory,
    checkpoints: Checkpoints,
    state: CheckpointState,
    directory: WalDirectory,
    logs: Logs<DirectDisk>,
    /// The last membership that it knows.
    pub members: Configuration,
    /// Last, so that it is dropped after all files are closed.
    _owner: OwnerGuard,
}

impl Survivor {
    /// Opens `config.data_dir`, with its logs in `config.wal_dir`. Fails with [`Error::Locked`] if
    /// its member is running, and otherwise as startup would.
    pub fn open(mut config: Config) -> Result<Survivor, Error> {
        let _owner = OwnerGuard::new(&config.data_dir, &config.wal_dir);
        old_formats::convert_layout(&config)?;
        old_formats::convert_checkpoint(&config)?;
        let mut data_dir = DataDirectory::existing(&config.data_dir)?;
        // Another number of cores would rewrite the logs.
        config.cores = data_dir.identity().logs.len().max(1) as u16;
        let checkpoints = data_dir.read_checkpoints()?;
        let state = checkpoints.state()?;
        let directory = WalDirectory::open(&config.wal_dir, IoBackend::Threads)?;
        let checkpoint = checkpoints.checkpoint();
        let logs = data_dir.startup(&config, &directory, &state, checkpoint).open()?;
        let members = data_dir.members(&config, &logs.recovery.start)?.configuration;
        Ok(Survivor { config, data_dir, checkpoints, state, directory, logs, members, _owner })
    }

    pub fn identity(&self) -> &Identity {
        self.data_dir.identity()
    }

    /// The members, with the client URLs that its checkpoint has for them.
    pub fn known_members(&self) -> Configuration {
        self.logs.recovery.start.control.known_members(&self.members)
    }

    /// The epoch and the position at which its gap-free history ends. Of two survivors, the one with
    /// the higher value has every acknowledged write that the other has.
    pub fn history_end(&self) -> (u64, Position) {
        self.logs.recovery.start.committed.exposed
    }

    /// Atomically removes all other members.
    pub fn continue_alone(mut self) -> Result<Survivor, Error> {
        let checkpoint = self.checkpoints.checkpoint();
        let mut startup =
            self.data_dir.startup(&self.config, &self.directory, &self.state, checkpoint);
        self.logs = startup.force_new_cluster(
            self.logs,
            &self.members,
            data_dir::random(),
            cored_os::unix_ms(),
        )?;
        self.members = self.identity().configuration.clone();
        Ok(self)
    }

    /// Atomically raises the revision of a cluster's only member by `bump`, and compacts everything
    /// below. Returns the new revision, or `None` for a standby, which must keep its source's.
    ///
    /// Revisions have no gaps in a log, so this moves all data into a checkpoint.
    pub fn raise_revision(mut self, bump: i64) -> Result<Option<Revision>, Error> {
        assert_eq!(self.members.members.len(), 1, "other members would have the old revisions");
        self.logs.close(self.data_dir.identity())?;
        drop(self.checkpoints);
        let data_dir = &mut self.data_dir;
        let path = self.config.member_dir();
        let settings = ValueSettings::default();
        let mut checkpoints =
            Checkpoints::open(Arc::new(OsFileSystem), &path, data_dir.identity(), &settings)?;
        self.config.cores = 1;
        let checkpoint = checkpoints.checkpoint();
        let logs =
            data_dir.startup(&self.config, &self.directory, &self.state, checkpoint).open()?;
        let identity = data_dir.identity();
        checkpoints.set_identity(identity);
        let frozen = replay::freeze(logs, identity, self.members);
        let log = identity.logs.start;
        let Some(mut build) = frozen.map_err(|source| Error::Log { log, source })? else {
            return Ok(None);
        };
        build.raise_revision(bump);
        checkpoints.hurry().disable_permanently();
        loop {
            let built = checkpoints.build(&build).map_err(|error| Error::Directory {
                path: path.clone(),
                source: std::io::Error::other(error),
            })?;
            if !built.checkpoint.is_partial() {
                return Ok(Some(build.at.revision));
            }
            build.checkpoint = Some(built.checkpoint);
        }
    }
}
