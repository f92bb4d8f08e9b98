//! `snapshot verify`: checks every byte of a backup or of a data directory.

use std::path::Path;

use cored_disk::verify::verify as data_directory;

use super::failure::Failure;
use super::file::BackupFile;
use super::print::Format;
use super::status::status;

/// Verifies a backup or a stopped member's data directory, and returns a summary or the first
/// error. `wal_dir` overrides the WAL location. If an etcd backup has no checksum, little of it can
/// be verified.
pub fn verify(path: &Path, wal_dir: Option<&Path>) -> Result<String, Failure> {
    if path.is_dir() {
        return Ok(data_directory(path, wal_dir)?.to_string());
    }
    backup(&BackupFile::open(path)?)
}

/// Like [`verify`], for a backup that is open.
pub fn backup(file: &BackupFile) -> Result<String, Failure> {
    let summary =
        status(file)?.show(Format::Simple).expect("the simple format is always supported");
    let checksum = if file.has_checksum() { "its checksum is valid" } else { "it has no checksum" };
    Ok(format!("{summary}intact, {checksum}\n"))
}
