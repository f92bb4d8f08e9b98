//! Creates and locks the data directory, and holds the member's [`Identity`].
//!
//! As in etcd, all state lives in the `member` subdirectory, which operators may move, archive or
//! remove. Other files in the data directory are ignored. `docs/formats.md` lists the contents of
//! `member`.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cored_config::{Config, LANES_DEFAULT, MEMBER_DIR, Url};
use cored_engine::replay::{CheckpointState, InitialState};
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_wal::disk::direct::FileLock;
use cored_wal::disk::is_full;

use super::checkpoints::Checkpoints;
use super::logs::{self, LogEnds, Startup, WalDirectory};
use super::{checkpoints, files};
use crate::Error;
use crate::file_system::{FileSystem as _, OsFileSystem};
use crate::identity::IDENTITY_NEW;

pub use crate::identity::{IDENTITY, Identity, read_identity, write};

/// The lock file in `member`. It holds the ID of the last process that has locked it.
pub const LOCK: &str = "lock";

/// An empty file in `member`, which exists if the latest startup had `--force-new-cluster`.
const FORCED: &str = "forced";

/// The directory in `member` in which new data is [staged](crate::staging).
pub(super) const STAGED: &str = "staged";

/// etcd's database directory and database file.
pub(super) const SNAP: &str = "snap";
pub(super) const DB: &str = "snap/db";
const DB_NEW: &str = "snap/db.new";

/// The contents of `member/snap/db`. Scripts test for this file to see whether a member has data.
/// etcd opens it before writing anything, and exits because it is not a database. Without it, etcd
/// could start with an empty store.
///
/// The text is part of the format: any other content is treated as an etcd database.
pub const DB_PLACEHOLDER: &str = "This member's data is in cored's format, which etcd cannot read. This file is no \
    backup: use `etcdctl snapshot save`, or archive the whole directory `member` of a stopped member.\n";

/// A data directory that this process has locked.
#[derive(Debug)]
pub struct DataDirectory {
    /// The `member` directory.
    path: PathBuf,
    identity: Identity,
    /// That of [`LOCK`] is the first.
    locks: Vec<FileLock>,
}

impl DataDirectory {
    /// Opens the data directory, creating it (mode 0700) if needed. Call after
    /// [`convert`](super::convert::convert). A new directory gets `--lanes` lanes.
    pub fn open<E: From<Error>>(
        config: &Config,
        bootstrap: impl FnOnce() -> Result<(Members, Option<u16>), E>,
    ) -> Result<DataDirectory, E> {
        check_complete(&config.member_dir())?;
        let (path, locks) = make(config)?;
        if let Some(identity) = read_identity(&OsFileSystem, &path)? {
            if let Some(requested) = config.lanes
                && requested != identity.lanes
            {
                return Err(Error::Lanes { path, requested, found: identity.lanes }.into());
            }
            if identity.configuration.members.is_empty() && config.initial_cluster.len() > 1 {
                let path = path.display();
                tracing::warn!(%path, "this member was created as a single-member cluster; --initial-cluster is ignored");
            }
            if config.discovery.is_some() {
                let path = path.display();
                tracing::warn!(%path, "discovery is ignored since the member is initialized already");
            }
            return Ok(DataDirectory { path, identity, locks });
        }
        let (members, joined) = bootstrap()?;
        let data_dir =
            DataDirectory { path, identity: new_identity(config, members, joined)?, locks };
        data_dir.write()?;
        Ok(data_dir)
    }

    /// Opens and locks an existing member's data directory without otherwise modifying it.
    pub(crate) fn existing(data_dir: &Path) -> Result<DataDirectory, Error> {
        let path = member_dir(data_dir)?;
        let Some(identity) = read_identity(&OsFileSystem, &path)? else {
            return Err(Error::NotOurs { path, why: "it has no identity".into() });
        };
        let locks = vec![lock(&path)?];
        Ok(DataDirectory { path, identity, locks })
    }

    /// Creates and locks a data directory. It has no identity file until [`DataDirectory::write`]
    /// is called.
    pub fn create(config: &Config, members: Members) -> Result<DataDirectory, Error> {
        let identity = new_identity(config, members, None)?;
        let (path, locks) = make(config)?;
        Ok(DataDirectory { path, identity, locks })
    }

    /// Removes, best effort, the files from [`DataDirectory::create`] and [`DataDirectory::write`].
    pub(crate) fn abandon(self) {
        for name in [IDENTITY, IDENTITY_NEW, DB, LOCK] {
            let _ = fs::remove_file(self.path.join(name));
        }
        let _ = fs::remove_dir(self.path.join(SNAP));
        let _ = fs::remove_dir(&self.path);
    }

    /// The `member` directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Describes the [`LOCK`] file that this process holds, wherever its path leads by now.
    pub fn lock_metadata(&self) -> io::Result<fs::Metadata> {
        self.locks[0].file().metadata()
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns whether the directory was created for a single-member cluster.
    pub fn was_created_single(&self) -> bool {
        self.identity.configuration.members.is_empty()
    }

    /// Like [`DataDirectory::latest_members`], but fails with [`Error::Removed`] if this member is
    /// not among them.
    pub fn members(&self, config: &Config, start: &InitialState) -> Result<Members, Error> {
        let members = self.latest_members(config, start);
        members.own().ok_or_else(|| Error::Removed { path: self.path.clone() })?;
        Ok(members)
    }

    /// Returns the current membership: the recovered one if it is newer than the identity file's.
    /// This member's name and client URLs come from its flags.
    pub fn latest_members(&self, config: &Config, start: &InitialState) -> Members {
        let strings = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
        let Identity { cluster: cluster_id, member: own_id, directory_id, .. } = self.identity;
        let mut configuration = self.identity.configuration.clone();
        if configuration.members.is_empty() {
            let peer_ur_ls = strings(&config.advertise_peer_urls);
            let own = pb::Member { id: own_id, peer_ur_ls, ..pb::Member::default() };
            configuration.members.push(own);
        }
        let logged = start.members.as_ref();
        if let Some(newer) = logged.filter(|logged| logged.replaces(&configuration)) {
            configuration.clone_from(newer);
        }
        let mut configuration = start.control.known_members(&configuration);
        let own = configuration.members.iter_mut().find(|member| member.id == own_id);
        let Some(own) = own else {
            return Members { cluster_id, own_id, directory_id, configuration };
        };
        let advertised = strings(&config.advertise_peer_urls);
        if own.peer_ur_ls.iter().any(|url| !advertised.contains(url)) {
            let id = format!("{own_id:x}");
            let urls = advertised.join(",");
            let known = own.peer_ur_ls.join(",");
            tracing::warn!(
                known,
                advertised = urls,
                "the membership lists different peer URLs for this member. If it has moved, run: \
                 etcdctl member update {id} --peer-urls={urls}"
            );
        }
        own.name.clone_from(&config.name);
        own.client_ur_ls = strings(&config.advertise_client_urls);
        Members { cluster_id, own_id, directory_id, configuration }
    }

    /// Returns whether this member is joining an existing cluster and has no data yet.
    pub fn joins_cluster(&self) -> bool {
        self.identity.configuration.version > 0 && !self.has_data()
    }

    /// Returns whether there is data from an earlier run or a restore.
    pub fn has_data(&self) -> bool {
        !self.identity.logs.is_empty() || self.identity.checkpoint
    }

    /// Whether the latest startup had `--force-new-cluster`.
    pub fn had_force_flag(&self) -> Result<bool, Error> {
        let file = self.path.join(FORCED);
        file.try_exists().map_err(Error::directory(&file))
    }

    /// Durably records whether this startup has `--force-new-cluster`.
    pub fn note_force_flag(&self, is_set: bool) -> Result<(), Error> {
        if self.had_force_flag()? == is_set {
            return Ok(());
        }
        let file = self.path.join(FORCED);
        let changed = if is_set { File::create(&file).map(drop) } else { fs::remove_file(&file) };
        changed
            .and_then(|()| OsFileSystem.sync_directory(&self.path))
            .map_err(Error::directory(&file))
    }

    /// Loads the latest checkpoint without a cache, and changes nothing on disk.
    pub(crate) fn read_checkpoints(&self) -> Result<Checkpoints, Error> {
        Checkpoints::read(Arc::new(OsFileSystem), &self.path, &self.identity, &Default::default())
    }

    /// Prepares to open the logs in `directory`, on top of the latest checkpoint.
    pub fn startup<'a>(
        &'a mut self,
        config: &Config,
        directory: &'a WalDirectory,
        state: &'a CheckpointState,
        checkpoint: Option<&'a Arc<Checkpoint>>,
    ) -> Startup<'a, WalDirectory> {
        Startup {
            directory,
            fs: &OsFileSystem,
            path: &self.path,
            ends: LogEnds::read(&self.path, &self.identity),
            identity: &mut self.identity,
            state,
            checkpoint,
            cores: config.cores,
            options: logs::options(config),
            memory_bytes: cored_os::memory_bytes(),
            is_concurrent: true,
        }
    }

    /// Writes the identity file.
    pub fn write(&self) -> Result<(), Error> {
        let failed = Error::directory(&self.path.join(IDENTITY));
        write(&OsFileSystem, &self.path, &self.identity).map_err(failed)
    }

    /// Sets [`Identity::checkpoint`], without writing the file.
    pub fn note_checkpoint(&mut self) {
        self.identity.checkpoint = true;
    }
}

/// A nonzero random number.
pub fn random() -> u64 {
    logs::salt().max(1)
}

/// Returns the path of the `member` directory, which need not exist.
///
/// Fails with [`Error::OlderRelease`] if the directory has not been given that layout yet, and with
/// [`Error::NotOurs`] if `data_dir` is itself a `member` directory.
pub(crate) fn member_dir(data_dir: &Path) -> Result<PathBuf, Error> {
    let path = data_dir.to_owned();
    if has_flat_layout(data_dir) {
        Err(Error::OlderRelease { path, what: "the layout of cored 0.1 and 0.2".into() })
    } else if has_identity_at_top(data_dir) {
        Err(Error::NotOurs { path, why: "it is the `member` subdirectory of one".into() })
    } else {
        Ok(path.join(MEMBER_DIR))
    }
}

/// Whether the member's files are directly in the data directory, as in 0.1 and 0.2.
pub(crate) fn has_flat_layout(data_dir: &Path) -> bool {
    has_identity_at_top(data_dir) && !data_dir.join(DB).exists()
}

fn has_identity_at_top(data_dir: &Path) -> bool {
    !data_dir.join(MEMBER_DIR).join(SNAP).exists()
        && fs::read(data_dir.join(IDENTITY)).is_ok_and(|text| text.starts_with(b"cored: member\n"))
}

/// Fails if `member` was meant to get data that it does not have, because it would start empty.
fn check_complete(member: &Path) -> Result<(), Error> {
    let staged = member.join(STAGED);
    if !staged.exists() || member.join(IDENTITY).exists() {
        return Ok(());
    }
    let why = format!(
        "a restore or a copy into it was interrupted, or is still running. Run the restore again. \
         To start without its data, remove {}",
        staged.display()
    );
    Err(Error::Interrupted { path: member.to_owned(), why })
}

/// Returns whether `member` contains a [`DB`] file other than [`DB_PLACEHOLDER`].
pub(super) fn has_etcd_db(member: &Path) -> bool {
    let mut start = Vec::new();
    let limit = DB_PLACEHOLDER.len() as u64 + 1;
    let read = File::open(member.join(DB)).and_then(|db| db.take(limit).read_to_end(&mut start));
    read.is_ok() && start != DB_PLACEHOLDER.as_bytes()
}

/// Atomically replaces `member`'s [`DB`] file with the placeholder.
pub(super) fn write_placeholder(member: &Path) -> io::Result<()> {
    OsFileSystem.replace(&member.join(DB), &member.join(DB_NEW), DB_PLACEHOLDER.as_bytes())
}

/// Creates the `member` directory and its [`DB`] file if they are missing, and locks both.
fn make(config: &Config) -> Result<(PathBuf, Vec<FileLock>), Error> {
    let data_dir = &config.data_dir;
    let path = member_dir(&config.data_dir)?;
    if path.join(checkpoints::DIRECTORY).exists() && !path.join(IDENTITY).exists() {
        return Err(Error::NotOurs { path, why: "it has a checkpoint and no identity".into() });
    }
    let mode = fs::metadata(data_dir).map_or(0, |found| found.permissions().mode() & 0o777);
    if mode & 0o077 != 0 {
        let path = data_dir.display();
        let mode = format!("{mode:o}");
        tracing::warn!(%path, mode, "the data directory is accessible to other users; mode 700 is recommended");
    }
    let failed = |source| Error::Directory { path: path.clone(), source };
    files::make_directory(&path.join(SNAP)).map_err(failed)?;
    let lock = lock(&path)?;
    if !path.join(DB).exists() {
        write_placeholder(&path).map_err(failed)?;
    }
    let db_lock = lock_db(&path)?;
    Ok((path, vec![lock, db_lock]))
}

/// Takes the lock that a running etcd holds on its [`DB`] file: bbolt's exclusive `flock`. A tool
/// that gets this lock concludes that no member is running. It then finds that the placeholder is
/// not a valid database, and may delete the directory.
pub(super) fn lock_db(member: &Path) -> Result<FileLock, Error> {
    let path = member.join(DB);
    // NFS grants an exclusive lock only to writers.
    let db = OpenOptions::new().read(true).write(true).open(&path);
    match db.and_then(FileLock::try_new) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(Error::Locked { path: member.to_owned(), pid: None })
        }
        lock => lock.map_err(Error::directory(&path)),
    }
}

pub fn lock(path: &Path) -> Result<FileLock, Error> {
    let directory = |source| Error::Directory { path: path.join(LOCK), source };
    let mut options = OpenOptions::new();
    let options = options.write(true).create(true).truncate(false).mode(files::FILE_MODE);
    let lock = match options.open(path.join(LOCK)).and_then(FileLock::try_new) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            // The PID is only used in the error message.
            let pid = fs::read_to_string(path.join(LOCK)).unwrap_or_default();
            return Err(Error::Locked { path: path.to_owned(), pid: pid.trim().parse().ok() });
        }
        lock => lock.map_err(directory)?,
    };
    let file = lock.file();
    // Overwrite the old PID and then truncate, which works even on a full disk.
    let note = format!("{}\n", std::process::id());
    let noted =
        file.write_all_at(note.as_bytes(), 0).and_then(|()| file.set_len(note.len() as u64));
    match noted {
        Err(error) if !is_full(&error) => Err(directory(error)),
        _ => Ok(lock),
    }
}

/// Builds a new member's identity. If the member joins an existing cluster, `joined` is that
/// cluster's lane count. A directory ID of 0 stands for a random one.
fn new_identity(config: &Config, members: Members, joined: Option<u16>) -> Result<Identity, Error> {
    let Members { cluster_id, own_id, directory_id, mut configuration } = members;
    // This member has no cluster data yet. The directory IDs arrive with the next membership in its
    // log.
    configuration.directory_ids = BTreeMap::new();
    configuration.incarnation = 0;
    if let Some(requested) = config.lanes
        && let Some(found) = joined
        && requested != found
    {
        return Err(Error::Lanes { path: config.data_dir.clone(), requested, found });
    }
    if configuration.members.len() == 1 {
        configuration.members.clear();
    }
    Ok(Identity {
        cluster: cluster_id,
        member: own_id,
        directory_id: if directory_id == 0 { random() } else { directory_id },
        lanes: joined.or(config.lanes).unwrap_or(LANES_DEFAULT),
        logs: 0..0,
        checkpoint: false,
        name: config.name.clone(),
        configuration,
    })
}

#[cfg(test)]
mod tests;
