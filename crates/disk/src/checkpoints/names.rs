//! The names of the files in the checkpoint directory, which the parent module lists.

use std::io;
use std::path::{Path, PathBuf};

use cored_store::mvcc::checkpoint::FileId;

use crate::file_system::FileSystem;

pub(super) const MANIFEST: &str = "manifest";
pub(super) const BLOCKS: &str = "blocks";
pub(super) const VALUES: &str = ".values";
pub(super) const NEW: &str = "manifest.new";

pub(super) fn named(path: &Path, number: u64, kind: &str) -> PathBuf {
    path.join(format!("{number:012}.{kind}"))
}

pub(crate) fn manifest_file(path: &Path, number: u64) -> PathBuf {
    named(path, number, MANIFEST)
}

/// Lists the numbers of all published checkpoints.
pub(crate) fn published(fs: &dyn FileSystem, path: &Path) -> io::Result<Vec<u64>> {
    let mut found = list(fs, path)?;
    found.retain(|(_, kind)| kind == MANIFEST);
    found.sort_unstable();
    Ok(found.into_iter().map(|(number, _)| number).collect())
}

/// Lists the number and extension of every checkpoint file. A missing directory counts as empty.
pub(super) fn list(fs: &dyn FileSystem, path: &Path) -> io::Result<Vec<(u64, String)>> {
    let parse = |name: &String| {
        let (number, kind) = name.split_once('.')?;
        let number = number.parse().ok()?;
        let is_ours = [MANIFEST, NEW].contains(&kind) || file_id(number, kind).is_some();
        is_ours.then(|| (number, kind.to_owned()))
    };
    match fs.list(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        names => Ok(names?.iter().filter_map(parse).collect()),
    }
}

/// Parses the name of a file of blocks or of a segment.
pub(super) fn file_id(checkpoint: u64, kind: &str) -> Option<FileId> {
    let segment =
        if kind == BLOCKS { None } else { Some(kind.strip_suffix(VALUES)?.parse().ok()?) };
    Some(FileId { checkpoint, segment })
}
