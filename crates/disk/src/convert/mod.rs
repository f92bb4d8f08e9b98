//! Converts an etcd data directory in place, at startup. `etcd_directory` decides whether that
//! is safe. The *placeholder file* takes the place of etcd's database, so that etcd
//! cannot start on the converted directory. The new data is [staged](crate::staging) like any other:
//!
//! ```text
//! stage     restore snap/db; link it as snap/etcd-original/db; commit
//! install   replace snap/db by the placeholder, atomically
//!           move etcd's other files of snap/ and of the WAL directory into etcd-original/ there
//!           install the new data
//! ```
//!
//! Until the placeholder is written, etcd can still start, so after a crash the conversion starts over.

mod etcd_directory;
#[cfg(test)]
mod tests;
mod v2;
mod wal;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use cored_config::{Config, MEMBER_DIR, Url};
use cored_wal::disk::direct::FileLock;

use super::data_dir::{self, DB, IDENTITY, SNAP};
use super::files::{self, move_into, names};
use super::restore::{InitialState, restore_as};
use super::staging::{self, COMMITTED, StagedDirectory};
use super::{checkpoints, sizing};
use crate::Error;
use crate::backup::etcd::Snapshot;
use etcd_directory::EtcdDirectory;

/// The subdirectory of `snap` and of the WAL directory that keeps etcd's files.
const ORIGINAL: &str = "etcd-original";

/// Converts the data directory if it is etcd's, or finishes an interrupted conversion. Returns whether
/// it has done either.
///
/// # Errors
/// - [`Error::Etcd`] if the etcd data cannot be converted, [`Error::Unsupported`] if a part of it
///   would be lost, [`Error::Locked`] while etcd is using it,
///   [`Error::IndexMemory`] or [`Error::OlderRelease`]. Nothing has changed in these cases.
/// - [`Error::Directory`]. The next call resumes the conversion.
pub fn convert(config: &Config) -> Result<bool, Error> {
    let member = data_dir::member_dir(&config.data_dir)?;
    if data_dir::has_etcd_db(&member) {
        let etcd = EtcdDirectory::lock(config)?;
        stage(config, &etcd)?;
        let lock = data_dir::lock(&member)?;
        data_dir::write_placeholder(&member).map_err(Error::directory(&member))?;
        install(config, lock).map(|()| true)
    } else if member.join(COMMITTED).exists() && member.join(SNAP).join(ORIGINAL).exists() {
        install(config, data_dir::lock(&member)?).map(|()| true)
    } else if wal::segments(&config.wal_dir).map_err(Error::directory(&config.wal_dir))?.is_empty()
    {
        Ok(false)
    } else {
        let wal_dir = config.wal_dir.display();
        Err(rejected(
            config,
            format!("{wal_dir} contains an etcd WAL, but {DB} is not its database"),
        ))
    }
}

fn stage(config: &Config, etcd: &EtcdDirectory) -> Result<(), Error> {
    let corrupt = |error| rejected(config, format!("{DB}: {error}"));
    let snapshot = Snapshot::open(etcd.db()).map_err(corrupt)?;
    etcd.check_supported(&snapshot, config)?;
    let (members, last) = etcd.members(&snapshot, config)?;
    let member = config.member_dir();
    let backup = &snapshot.backup;
    tracing::info!(revision = backup.revision.0, "converting the etcd data directory");
    let by_key = snapshot.by_key().map_err(corrupt)?;

    let stage = StagedDirectory::new(config)?;
    let staged = &stage.config;
    let restored = restore_as(staged, members, last, InitialState::of(backup, None), |blocks| {
        let contents = by_key.build(blocks).map_err(Error::directory(&staged.data_dir))?;
        // etcd can still serve these keys, so do not replace it by a member that rejects all puts.
        let index_bytes = sizing::index_bytes(&contents);
        sizing::require(index_bytes, sizing::memory_to_write(index_bytes))?;
        Ok::<_, Error>(contents)
    });
    if let Err(error) = restored {
        // The first error is the one to report.
        let _ = fs::remove_dir_all(&staged.data_dir);
        return Err(error);
    }
    let original = member.join(SNAP).join(ORIGINAL);
    keep_db(&member.join(DB), &original).map_err(Error::directory(&original))?;
    stage.commit()
}

/// Hard-links the database into the directory `original`, or copies it if hard links are
/// unsupported.
fn keep_db(db: &Path, original: &Path) -> io::Result<()> {
    let kept = original.join("db");
    files::make_directory(original)?;
    files::step()?;
    unless_missing(fs::remove_file(&kept))?;
    if fs::hard_link(db, &kept).is_err() {
        fs::copy(db, &kept)?;
    }
    File::open(&kept)?.sync_all()?;
    files::sync_directory(original)
}

/// Sets etcd's files aside, and installs the committed data. Idempotent.
fn install(config: &Config, lock: FileLock) -> Result<(), Error> {
    let member = config.member_dir();
    let wal_dir = &config.wal_dir;
    let snap = member.join(SNAP);
    // Otherwise an earlier startup has got further, or the commit is a later one than the conversion.
    let has_etcd_wal = !wal::segments(wal_dir).map_err(Error::directory(wal_dir))?.is_empty();
    set_aside(&snap, |name| name != "db" && name != ORIGINAL).map_err(Error::directory(&snap))?;
    if has_etcd_wal {
        tracing::warn!(
            go_back = rollback_commands(config),
            "converted the etcd data directory. Its files are kept in {} and {}; remove these when \
             you no longer need them. To roll back to etcd with the data as of this conversion, \
             stop cored and run the commands in go-back. To keep later writes, restore a snapshot \
             with etcdutl instead",
            snap.join(ORIGINAL).display(),
            wal_dir.join(ORIGINAL).display(),
        );
    }
    set_aside(wal_dir, wal::is_etcd_file).map_err(Error::directory(wal_dir))?;
    drop(lock);
    staging::resume(config)
}

/// Moves etcd's entries in `directory` into its [`ORIGINAL`] subdirectory.
fn set_aside(directory: &Path, is_etcds: impl Fn(&str) -> bool) -> io::Result<()> {
    let original = directory.join(ORIGINAL);
    for name in names(directory)?.into_iter().filter(|name| is_etcds(name)) {
        files::make_directory(&original)?;
        move_into(&original, &directory.join(name))?;
    }
    Ok(())
}

fn unless_missing(result: io::Result<()>) -> io::Result<()> {
    result
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Shell commands that undo a conversion, even if cored has not created its logs yet. The database
/// is moved last, so etcd cannot start on a partly restored directory.
fn rollback_commands(config: &Config) -> String {
    let member = quoted(config.member_dir());
    let wal = quoted(&config.wal_dir);
    let checkpoint = checkpoints::DIRECTORY;
    // Find an unused name for the directory that receives cored's files. An earlier rollback may
    // have left one.
    let mut paths =
        (1u64..).map(|number| config.data_dir.join(format!("{MEMBER_DIR}.cored.{number}")));
    let aside = quoted(paths.find(|path| !path.exists()).expect("one is unused"));
    format!(
        "mkdir {aside} && mv {member}/{IDENTITY} {member}/{checkpoint} {aside} && \
         find {wal}/ -maxdepth 1 -name '*.wal' -exec mv {{}} {aside} ';' && \
         mv {wal}/{ORIGINAL}/* {wal} && mv -f {member}/{SNAP}/{ORIGINAL}/* {member}/{SNAP} && \
         rmdir {wal}/{ORIGINAL} {member}/{SNAP}/{ORIGINAL}"
    )
}

/// Builds the error for a directory that cannot be converted, with commands that migrate its data
/// through a snapshot.
fn rejected(config: &Config, why: String) -> Error {
    let data = quoted(&config.data_dir);
    let wal = quoted(&config.wal_dir);
    let mut commands = format!(
        "coredctl snapshot restore etcd.snap --data-dir {data}/restored --name {} --initial-cluster {} \
         --initial-advertise-peer-urls {} --keep-revision && mv {data}/member {data}/member.etcd && mv {data}/restored/member {data}",
        quoted(&config.name),
        quoted(Config::format_cluster(&config.initial_cluster)),
        quoted(Url::join(&config.advertise_peer_urls)),
    );
    if !config.wal_dir.starts_with(config.member_dir()) {
        commands += &format!(" && mv {wal}/* {data}/member.etcd");
    }
    Error::Etcd { path: config.data_dir.clone(), why, commands }
}

/// Quotes a word for the shell, if needed.
fn quoted(word: impl Into<PathBuf>) -> String {
    let word = word.into().display().to_string();
    if word.chars().all(|it| it.is_ascii_alphanumeric() || "/._-=:,".contains(it)) {
        word
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
