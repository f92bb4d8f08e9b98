//! Creates a new member's data directory from a backup: a checkpoint and an identity file. The logs
//! are created on first startup.
//!
//! The caller writes the checkpoint's blocks and segments, and provides a [stage](crate::staging) as the
//! directory.

use std::path::Path;
use std::{fs, io};

use cored_config::Config;
use cored_engine::checkpoint_format::Manifest;
use cored_engine::lane::Cut;
use cored_store::cluster::Members;
use cored_store::format_version::{ClusterVersion, Release};
use cored_store::mvcc::build::{FileOffset, Sink};
use cored_store::mvcc::checkpoint::Contents;
use cored_store::redo::{self, Control, Epoch};
use cored_store::types::Revision;
use sha2::{Digest as _, Sha256};

use super::checkpoints::{
    BuildError, CheckpointWriter, DIRECTORY, Throttle, ThrottleOverride, manifest_file,
};
use super::data_dir::{self, DataDirectory, IDENTITY};
use super::file_system::{FileSystem as _, OsFileSystem};
use crate::Error;
use crate::backup::Backup;

const CHECKPOINT_NUMBER: u64 = 1;

/// The restored state counts as each lane's first entry. A member with empty logs is therefore
/// missing entries and must fetch a checkpoint (R16), instead of applying the logs to an empty
/// store.
pub(super) const CUT: Cut = Cut { index: 1, term: 1 };

/// The new member's initial state, except for its keys.
#[derive(Debug)]
pub struct InitialState {
    pub at: Revision,
    pub compacted: Revision,
    /// Redo records of the control state.
    pub control: Vec<u8>,
    pub is_auth_enabled: bool,
    /// A fingerprint of the keys: the first bytes of the backup's SHA-256. It is hashed into the
    /// new cluster ID along with the other fields. The ID therefore differs from the original
    /// cluster's, and members restored from different states reject each other. If `None`, the ID
    /// depends only on the flags.
    pub fingerprint: Option<u64>,
}

impl InitialState {
    pub fn of(backup: &Backup, fingerprint: Option<u64>) -> InitialState {
        InitialState {
            at: backup.revision,
            compacted: backup.control.compacted,
            control: backup.records(),
            is_auth_enabled: backup.control.auth.is_enabled(),
            fingerprint,
        }
    }

    /// A hash of the whole state, or `None` without a fingerprint.
    fn hash(&self) -> Option<u64> {
        let InitialState { at, compacted, control, fingerprint, .. } = self;
        let numbers =
            [(*fingerprint)?.to_le_bytes(), at.0.to_le_bytes(), compacted.0.to_le_bytes()];
        let hash = Sha256::new().chain_update(numbers.concat()).chain_update(control).finalize();
        Some(u64::from_be_bytes(*hash.first_chunk().expect("32 bytes")))
    }
}

/// The restored member's IDs, and what an operator must know about its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredIds {
    pub cluster: u64,
    pub member: u64,
    pub index_bytes: u64,
    pub is_auth_enabled: bool,
}

/// Creates the `member` directory in `config.data_dir`, which must not contain member data. `fill`
/// writes all keys and returns where they are. On failure, the new files are removed.
pub fn restore<E: From<Error>>(
    config: &Config,
    initial: InitialState,
    fill: impl FnOnce(&mut Blocks) -> Result<Contents, E>,
) -> Result<RestoredIds, E> {
    let mut of_backup = config.clone();
    if let Some(hash) = initial.hash() {
        // A second restore of a backup takes the revision back, so it should be another cluster. But
        // members that are restored separately must arrive at the same ID. Their term rises all the
        // same, because a cluster's first election takes it from the clock.
        let is_alone = config.initial_cluster.len() == 1;
        let suffix = if is_alone { data_dir::random() } else { hash };
        of_backup.cluster_token += &format!("\0{suffix:016x}");
    }
    let members = crate::initial_cluster::members(&of_backup).map_err(Error::from)?;
    restore_as(config, members, CUT, initial, fill)
}

/// Like [`restore`], but with the given membership and IDs instead of deriving them from the flags
/// and the fingerprint. Lane 0 continues after the entry `last`, and all lanes after its term.
pub(super) fn restore_as<E: From<Error>>(
    config: &Config,
    members: Members,
    last: Cut,
    initial: InitialState,
    fill: impl FnOnce(&mut Blocks) -> Result<Contents, E>,
) -> Result<RestoredIds, E> {
    let mut data_dir = DataDirectory::create(config, members)?;
    let directory = data_dir.path().join(DIRECTORY);
    if directory.exists() || data_dir.path().join(IDENTITY).exists() {
        return Err(Error::Directory {
            path: data_dir.path().to_owned(),
            source: io::ErrorKind::AlreadyExists.into(),
        }
        .into());
    }
    let done = write(&mut data_dir, &directory, last, initial, fill);
    if done.is_err() {
        // Ignore a failed cleanup, so that the original error is reported.
        let _ = fs::remove_dir_all(&directory);
        data_dir.abandon();
    }
    done
}

fn write<E: From<Error>>(
    data_dir: &mut DataDirectory,
    directory: &Path,
    last: Cut,
    initial: InitialState,
    fill: impl FnOnce(&mut Blocks) -> Result<Contents, E>,
) -> Result<RestoredIds, E> {
    let failed = Error::directory(directory);
    OsFileSystem.create_directory(directory).map_err(&failed)?;
    let hurry = ThrottleOverride::default();
    hurry.disable_permanently();
    let writer =
        CheckpointWriter::new(&OsFileSystem, directory, CHECKPOINT_NUMBER, Throttle::new(hurry), 0);
    let mut blocks = Blocks(writer);
    let contents = fill(&mut blocks)?;
    let index_bytes = crate::sizing::index_bytes(&contents);
    blocks.0.finish().map_err(io_error).map_err(&failed)?;
    let identity = data_dir.identity().clone();
    let InitialState { at, compacted, mut control, is_auth_enabled, .. } = initial;
    let mut cuts = vec![Cut { term: last.term, ..CUT }; usize::from(identity.lanes)];
    cuts[0] = last;
    // Record the restored state as an epoch (R6). A cluster that started empty can have first
    // entries with the same index and term, and only its epoch records tell it apart.
    let barriers = cuts.iter().map(|cut| cut.index).collect();
    let epoch = Epoch { number: last.term, resume: at.into(), barriers };
    let position = epoch.resume.next_control();
    redo::encode_control(&mut control, position, &Control::Epoch(epoch), Release::OLDEST);
    // The checkpoint has the formats of this release.
    let version = ClusterVersion { release: Release::OWN, ..ClusterVersion::default() };
    redo::encode_control(&mut control, position, &Control::Version(version), Release::OLDEST);
    let manifest = Manifest {
        number: CHECKPOINT_NUMBER,
        cluster: identity.cluster,
        member: identity.member,
        at,
        others: position.others,
        compacted,
        cuts,
        // Only the manifest's version with a term can hold a backup's deltas. Term 0 demands nothing.
        term: if contents.deltas.is_empty() { None } else { Some(0) },
        control: control.into(),
        contents,
    };
    let path = manifest_file(directory, CHECKPOINT_NUMBER);
    let written =
        OsFileSystem.replace(&path, &path.with_added_extension("new"), &manifest.encode());
    written.map_err(Error::directory(&path))?;
    data_dir.note_checkpoint();
    data_dir.write()?;
    Ok(RestoredIds {
        cluster: identity.cluster,
        member: identity.member,
        index_bytes,
        is_auth_enabled,
    })
}

/// The files that are being written.
pub struct Blocks<'a>(CheckpointWriter<'a>);

impl Sink for Blocks<'_> {
    type Error = io::Error;

    fn block(&mut self, bytes: &[u8]) -> io::Result<FileOffset> {
        self.0.block(bytes).map_err(io_error)
    }

    fn random(&mut self) -> u64 {
        self.0.random()
    }

    fn append(&mut self, segment: u32, bytes: &[u8]) -> io::Result<()> {
        self.0.append(segment, bytes).map_err(io_error)
    }

    fn end_segment(&mut self) -> io::Result<FileOffset> {
        self.0.end_segment().map_err(io_error)
    }
}

fn io_error(error: BuildError) -> io::Error {
    match error {
        BuildError::Io { source, .. } => source,
        other => io::Error::other(other),
    }
}
