//! The data directories of 0.1 and 0.2, which have `identity`, `lock`, `checkpoint/` and `wal/` at the
//! top. Their logs have no positions, so the conversion moves everything into one new checkpoint:
//!
//! ```text
//! stage     write the checkpoint and an identity with the same IDs; commit them
//! switch    rename the old identity, after which the old release cannot start
//! install   as for any staged data
//! ```
//!
//! After a crash before the switch, the conversion starts over. The old files are not modified.
//!
//! The members of a cluster would arrive at different checkpoints, and none knows which of its entries
//! are committed. So they are converted only with `--force-new-cluster`, which keeps one of them.

use std::fs;
use std::path::{Path, PathBuf};

use cored_config::{Config, MEMBER_DIR, WAL_DIR};
use cored_engine::checkpoint_format::Manifest;
use cored_engine::lane::Cut;
use cored_store::cluster::Members;
use cored_store::format_version::Release;
use cored_store::redo::{self, Configuration, Record};
use cored_store::types::Revision;
use cored_wal::disk::direct::FileLock;

use super::blocks::{BlockSource, VisitError, unreadable};
use super::history::{History, MergedState};
use super::lanes::{self, OldLogs};
use super::manifest::OldManifest;
use super::records;
use crate::backup::Backup;
use crate::checkpoints::{self, manifest_file, published};
use crate::data_dir::{self, IDENTITY, Identity};
use crate::file_system::{FileSystem as _, OsFileSystem};
use crate::restore::{CUT, InitialState, restore_as};
use crate::staging::{self, StagedDirectory};
use crate::{Error, identity, sizing};

/// The name of the old identity file after the switch.
const CONVERTED_IDENTITY: &str = "identity.converted";

/// Whether `data_dir` was converted from this layout.
pub fn was_flat(data_dir: &Path) -> bool {
    data_dir.join(CONVERTED_IDENTITY).exists()
}

/// Fails if the directory has logs of this layout that were never converted, and no identity for them. It
/// would otherwise count as empty.
pub(super) fn reject_without_identity(config: &Config) -> Result<(), Error> {
    let path = &config.data_dir;
    let wal = path.join("wal");
    let is_converted = config.member_dir().exists() || was_flat(path);
    let names = crate::files::names(&wal).unwrap_or_default();
    let has_logs = names.iter().any(|name| cored_wal::segment::parse_name(name).is_some());
    if has_logs && !is_converted && config.wal_dir != wal {
        let why = "it has the logs of cored 0.1 or 0.2, and no identity".into();
        return Err(Error::NotOurs { path: path.clone(), why });
    }
    Ok(())
}

/// A locked directory, whose checkpoint's manifest and logs have been read.
pub(super) struct FlatDirectory {
    path: PathBuf,
    pub identity: Identity,
    /// That of an empty store, if there is no checkpoint.
    pub manifest: Manifest,
    pub logs: OldLogs,
    wal_dir: PathBuf,
    _lock: FileLock,
}

/// What a member continues with.
pub(super) struct ReplayedMember<'a> {
    state: MergedState<'a>,
    /// The last committed membership. It is empty if the member has always been alone.
    members: Configuration,
    has_peers: bool,
}

impl FlatDirectory {
    /// Changes nothing but the lock file. `wal_dir` is where this release would keep the logs.
    pub(super) fn open(path: &Path, wal_dir: &Path) -> Result<FlatDirectory, Error> {
        let _lock = data_dir::lock(path)?;
        let identity = read_identity(path)?;
        let manifest = read_manifest(&path.join(checkpoints::DIRECTORY), &identity)?;
        let wal_dir = if wal_dir == path.join(WAL_DIR) { path.join("wal") } else { wal_dir.into() };
        let logs = lanes::read(&identity, &wal_dir, &manifest.cuts)?;
        Ok(FlatDirectory { path: path.to_owned(), identity, manifest, logs, wal_dir, _lock })
    }

    /// Applies the logs to the checkpoint's control state. Fails if they contradict each other.
    pub(super) fn replay(&self) -> Result<ReplayedMember<'_>, Error> {
        let saved = records::decode(&self.manifest.control).map_err(|error| Error::Checkpoint {
            path: manifest_file(&self.path.join(checkpoints::DIRECTORY), self.manifest.number),
            why: error.to_string(),
        })?;
        let history = History::new(&self.manifest, saved, &self.logs.lanes)?;
        let mut members = &self.identity.configuration;
        for (logged, is_committed) in history.memberships() {
            if is_committed && logged.replaces(members) {
                members = logged;
            }
        }
        let latest = history.memberships().map(|(it, _)| it).max_by_key(|it| it.version);
        let latest = latest.filter(|it| it.members.len() > 1);
        let has_peers = members.members.len() > 1 || latest.is_some_and(|it| it.replaces(members));
        // 0.2 wrote the identity of a forced member first, and removed its unusable entries afterwards.
        let may_have_gaps = has_peers || latest.is_some();
        let state = if may_have_gaps { history.merge_usable()? } else { history.merge_all()? };
        Ok(ReplayedMember { state, members: members.clone(), has_peers })
    }

    /// Converts the directory, whose member has the settings `config`.
    pub(super) fn convert(self, config: &Config) -> Result<(), Error> {
        let path = &self.path;
        let found = self.identity.lanes;
        if let Some(requested) = config.lanes.filter(|requested| *requested != found) {
            return Err(Error::Lanes { path: path.clone(), requested, found });
        }
        let ReplayedMember { state, members, has_peers } = self.replay()?;
        let is_member = members.members.iter().any(|member| member.id == self.identity.member);
        if !members.members.is_empty() && !is_member {
            return Err(Error::Removed { path: path.clone() });
        }
        if has_peers && !config.force_new_cluster {
            let MergedState { epoch, revision, .. } = state;
            return Err(Error::OldCluster { path: path.clone(), epoch, revision });
        }
        tracing::info!(revision = state.revision.0, "converting the data of cored 0.1 or 0.2");
        // 0.2 has a file of the name `member`. The reserve's space may be needed now.
        for unneeded in [MEMBER_DIR, "reserve"].map(|name| path.join(name)) {
            if unneeded.is_file() {
                OsFileSystem.remove(&unneeded).map_err(Error::directory(&unneeded))?;
            }
        }
        let name = self.identity.name.clone();
        let stage = StagedDirectory::new(&Config { lanes: Some(found), name, ..config.clone() })?;
        if let Err(error) = self.stage(&stage.config, state, members) {
            // The first error is the one to report.
            let _ = fs::remove_dir_all(&stage.config.data_dir);
            return Err(error);
        }
        stage.commit()?;
        let switched = OsFileSystem.rename(&path.join(IDENTITY), &path.join(CONVERTED_IDENTITY));
        switched
            .and_then(|()| OsFileSystem.sync_directory(path))
            .map_err(Error::directory(path))?;
        tracing::warn!(
            checkpoint = %path.join(checkpoints::DIRECTORY).display(),
            wal_dir = %self.wal_dir.display(),
            "converted the data of cored 0.1 or 0.2 into {}. Delete the old files outside of it when \
             you no longer need them, but not a --wal-dir",
            config.member_dir().display()
        );
        staging::resume(config)
    }

    fn stage(
        &self,
        staged: &Config,
        state: MergedState<'_>,
        configuration: Configuration,
    ) -> Result<(), Error> {
        let MergedState { revision, control, later, .. } = state;
        let compacted = control.compacted;
        let mut initial = InitialState::of(&Backup { revision, control }, None);
        if !configuration.members.is_empty() {
            let record = Record::Members(configuration.clone());
            redo::encode(&mut initial.control, &record, Release::OWN);
        }
        // Within one cluster ID, clients expect that no term or index falls.
        let lanes = &self.logs.lanes;
        let index = self.manifest.cuts[0].index + lanes[0].entries.len() as u64;
        let term = lanes.iter().map(|lane| lane.term).fold(CUT.term, u64::max);
        let last = Cut { index: index.max(CUT.index), term };
        let Identity { cluster: cluster_id, member: own_id, directory_id, .. } = self.identity;
        let members = Members { cluster_id, own_id, directory_id, configuration };
        let directory = self.path.join(checkpoints::DIRECTORY);
        let source = BlockSource::Directory(&directory);
        restore_as(staged, members, last, initial, |blocks| {
            let contents = match source.rebuild(&self.manifest, &later, compacted, blocks) {
                Ok(contents) => contents,
                Err(VisitError::Read(error)) => return Err(unreadable(&directory, error)),
                Err(VisitError::Write(error)) => {
                    return Err(Error::directory(&staged.data_dir)(error));
                }
            };
            // The old release can still serve these keys.
            sizing::require_to_start(sizing::index_bytes(&contents))?;
            Ok(contents)
        })?;
        Ok(())
    }
}

/// The formats 1 to 3 have today's lines, except that `logs` is a count, and that 0.1 has no `mark`.
fn read_identity(path: &Path) -> Result<Identity, Error> {
    let file = path.join(IDENTITY);
    let bytes = OsFileSystem.read(&file).map_err(Error::directory(&file))?;
    let text = String::from_utf8(bytes).unwrap_or_default();
    let line = |key: &str| match (key, identity::line_of(&text, key)) {
        ("mark", None) => Some("0".to_owned()),
        ("logs", Some(count)) => Some(format!("0..{count}")),
        (_, value) => value,
    };
    let why = match identity::decode(&text, line) {
        Some(found) if matches!(line("format").as_deref(), Some("1" | "2" | "3")) => {
            return Ok(found);
        }
        Some(_) => "its identity has a format that no release writes there",
        None => "its identity is corrupt",
    };
    Err(Error::NotOurs { path: path.to_owned(), why: why.to_owned() })
}

fn read_manifest(directory: &Path, identity: &Identity) -> Result<Manifest, Error> {
    let lanes = usize::from(identity.lanes);
    let numbers = published(&OsFileSystem, directory).map_err(Error::directory(directory))?;
    let Some(number) = numbers.last() else {
        if identity.checkpoint {
            let why = "the manifest is missing, although this member has written one".into();
            return Err(Error::Checkpoint { path: directory.to_owned(), why });
        }
        let cuts = vec![Cut::default(); lanes];
        let compacted = Revision::NEVER;
        return Ok(Manifest { at: Revision::FIRST, compacted, cuts, ..Manifest::default() });
    };
    let path = manifest_file(directory, *number);
    let bytes = OsFileSystem.read(&path).map_err(Error::directory(&path))?;
    let why = match OldManifest::decode(&bytes) {
        Ok(Some(OldManifest { version: 1, manifest }))
            if (manifest.cluster, manifest.member) == (identity.cluster, identity.member)
                && manifest.cuts.len() == lanes =>
        {
            return Ok(manifest);
        }
        Ok(_) => "it belongs to another member".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(Error::Checkpoint { path, why })
}
