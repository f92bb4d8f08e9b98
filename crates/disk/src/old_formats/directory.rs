//! Converts and verifies a data directory of any earlier release.
//!
//! The checkpoint of 0.3 or 0.4 is converted as a member writes any other: new files under the next
//! number, which are read back, and then one rename that publishes their manifest. It has the same
//! position and cuts, so the logs and the peers notice nothing. Startup later removes the old files.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::sync::Arc;

use cored_config::{Config, MEMBER_DIR};
use cored_engine::checkpoint_format::Manifest;
use cored_store::mvcc::checkpoint::{Contents, ValueSettings};

use super::blocks::{BlockSource, VisitError, unreadable};
use super::flat::{self, FlatDirectory};
use super::interrupted;
use super::manifest::OldManifest;
use crate::checkpoints::{
    self, BuildError, CheckpointWriter, Checkpoints, FilePart, Throttle, manifest_file, published,
};
use crate::data_dir::{self, DataDirectory, Identity};
use crate::file_system::{FileSystem as _, OsFileSystem};
use crate::files::names;
use crate::summary::DirectorySummary;
use crate::{Error, logs, sizing};

/// Gives the data directory the current layout, before anything else opens it. Returns whether it has
/// converted data. Can be repeated after a crash at any point.
///
/// # Errors
/// Those of a startup, and [`Error::OldCluster`]. The old release can then still open the directory,
/// unless the disk has failed after the conversion was committed.
pub fn convert_layout(config: &Config) -> Result<bool, Error> {
    if !data_dir::has_flat_layout(&config.data_dir) {
        interrupted::finish(config)?;
        return flat::reject_without_identity(config).map(|()| false);
    }
    FlatDirectory::open(&config.data_dir, &config.wal_dir)?.convert(config)?;
    Ok(true)
}

/// Gives the latest checkpoint a current format, after any staged data was installed. Returns whether
/// it had an old one. Can be repeated after a crash at any point.
pub fn convert_checkpoint(config: &Config) -> Result<bool, Error> {
    let directory = config.member_dir().join(checkpoints::DIRECTORY);
    if latest_if_old(&directory)?.is_none() {
        return Ok(false);
    }
    let locked = DataDirectory::existing(&config.data_dir)?;
    // The old release may have been running until now.
    let Some(old) = latest_if_old(&directory)? else { return Ok(false) };
    tracing::info!(format = old.version, "converting the checkpoint of an earlier release");
    let checkpoints = open(&locked)?;
    let number = old.manifest.number + 1;
    let manifest = write_next(&checkpoints, &directory, old).inspect_err(|_| {
        // The old release would not remove all of these. The first error is the one to report.
        let prefix = format!("{number:012}.");
        for name in names(&directory).unwrap_or_default() {
            if name.starts_with(&prefix) {
                let _ = OsFileSystem.remove(&directory.join(name));
            }
        }
    })?;
    checkpoints.publish(&manifest).map_err(|error| failed(&directory, error))?;
    Ok(true)
}

/// Writes and verifies the files of the checkpoint after `old`, and returns its manifest.
fn write_next(
    checkpoints: &Checkpoints,
    directory: &Path,
    old: OldManifest,
) -> Result<Manifest, Error> {
    let has_segments = old.has_segments();
    let mut manifest = Manifest { number: old.manifest.number + 1, ..old.manifest };
    if has_segments {
        let hashed = BlockSource::Directory(directory).add_hashes(&mut manifest);
        hashed.map_err(|error| unreadable(directory, error))?;
    } else {
        manifest.contents = rebuild(checkpoints, directory, &manifest)?;
    }
    sizing::require_to_start(sizing::index_bytes(&manifest.contents))?;
    let loaded = checkpoints.load(manifest.clone())?;
    // A corrupt segment of the old release stays in use, so that a peer can repair its values.
    if !has_segments {
        FilePart::check_all(&loaded.checkpoint).map_err(|error| unreadable(directory, error))?;
    }
    Ok(manifest)
}

/// Copies the keys of `manifest` into files with its number.
fn rebuild(
    checkpoints: &Checkpoints,
    directory: &Path,
    manifest: &Manifest,
) -> Result<Contents, Error> {
    let hurry = checkpoints.hurry();
    hurry.disable_permanently();
    let pace = Throttle::new(hurry);
    let mut writer = CheckpointWriter::new(&OsFileSystem, directory, manifest.number, pace, 0);
    let source = BlockSource::Directory(directory);
    let contents = match source.rebuild(manifest, &[], manifest.compacted, &mut writer) {
        Ok(contents) => contents,
        Err(VisitError::Read(error)) => return Err(unreadable(directory, error)),
        Err(VisitError::Write(error)) => return Err(failed(directory, error)),
    };
    writer.finish().map_err(|error| failed(directory, error))?;
    Ok(contents)
}

/// Verifies a directory that needs a conversion, without changing it. Returns `None` for any other.
pub(crate) fn verify(data_dir: &Path, wal_dir: &Path) -> Result<Option<DirectorySummary>, Error> {
    if data_dir::has_flat_layout(data_dir) {
        let flat = FlatDirectory::open(data_dir, wal_dir)?;
        check_blocks(&data_dir.join(checkpoints::DIRECTORY), &flat.manifest)?;
        flat.replay()?;
        let logs = (flat.logs.records, flat.logs.bytes);
        return Ok(Some(summary(&flat.identity, &flat.manifest, logs)));
    }
    let directory = data_dir.join(MEMBER_DIR).join(checkpoints::DIRECTORY);
    if latest_if_old(&directory)?.is_none() {
        return Ok(None);
    }
    let locked = DataDirectory::existing(data_dir)?;
    let Some(mut old) = latest_if_old(&directory)? else { return Ok(None) };
    if old.has_segments() {
        let hashed = BlockSource::Directory(&directory).add_hashes(&mut old.manifest);
        hashed.map_err(|error| unreadable(&directory, error))?;
        let loaded = open(&locked)?.load(old.manifest.clone())?;
        FilePart::check_all(&loaded.checkpoint).map_err(|error| unreadable(&directory, error))?;
    } else {
        check_blocks(&directory, &old.manifest)?;
    }
    let logs = logs::verify(locked.path(), locked.identity(), wal_dir)?;
    Ok(Some(summary(locked.identity(), &old.manifest, logs)))
}

/// Reads a manifest of 0.3 or later, only to show it.
pub(crate) fn read_any_manifest(path: &Path) -> Result<Manifest, Error> {
    match read_if_old(path)? {
        Some(old) => Ok(old.manifest),
        None => checkpoints::read_manifest(&OsFileSystem, path),
    }
}

fn check_blocks(directory: &Path, manifest: &Manifest) -> Result<(), Error> {
    let visited =
        BlockSource::Directory(directory).visit_keys(manifest, |_| Ok::<_, Infallible>(()));
    visited.map_err(|VisitError::Read(error)| unreadable(directory, error))
}

fn summary(identity: &Identity, manifest: &Manifest, logs: (u64, u64)) -> DirectorySummary {
    let blocks = &manifest.contents.blocks;
    let (records, bytes) = logs;
    DirectorySummary {
        cluster: identity.cluster,
        member: identity.member,
        checkpoint: if manifest.number > 0 { Some(manifest.at) } else { None },
        blocks: blocks.len(),
        keys: blocks.iter().map(|block| u64::from(block.live)).sum(),
        records,
        bytes,
    }
}

fn latest_if_old(directory: &Path) -> Result<Option<OldManifest>, Error> {
    // Whoever opens the directory next reports why it cannot be listed.
    match published(&OsFileSystem, directory).unwrap_or_default().last() {
        Some(number) => read_if_old(&manifest_file(directory, *number)),
        None => Ok(None),
    }
}

/// Leaves the errors of any other manifest to its regular reader, which has advice for them.
fn read_if_old(path: &Path) -> Result<Option<OldManifest>, Error> {
    let Err(Error::OlderRelease { .. }) = checkpoints::read_manifest(&OsFileSystem, path) else {
        return Ok(None);
    };
    let bytes = OsFileSystem.read(path).map_err(Error::directory(path))?;
    let why = match OldManifest::decode(&bytes) {
        Ok(Some(OldManifest { version: ..=1, .. })) => {
            "it belongs to a directory of cored 0.1 or 0.2".to_owned()
        }
        Ok(old) => return Ok(old),
        Err(error) => error.to_string(),
    };
    Err(Error::Checkpoint { path: path.to_owned(), why })
}

fn open(locked: &DataDirectory) -> Result<Checkpoints, Error> {
    let settings = ValueSettings::default();
    Checkpoints::empty(Arc::new(OsFileSystem), locked.path(), locked.identity(), &settings)
}

fn failed(directory: &Path, error: BuildError) -> Error {
    match error {
        BuildError::Io { path, source } => Error::Directory { path, source },
        other => Error::directory(directory)(io::Error::other(other)),
    }
}
