//! Size-based log file rotation. It uses the file names of `lumberjack`, etcd's rotation library,
//! so files that etcd rotated also expire.
//!
//! ```text
//! etcd.log                                 the current file
//! etcd-2026-11-24T15-27-49.136.log         rotated at that time
//! etcd-2026-11-23T09-02-11.507.log.gz      rotated and compressed
//! ```

use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, SyncSender};
use std::thread;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use cored_config::Rotation;
use cored_os::timestamp;
use flate2::Compression;
use flate2::write::GzEncoder;

use super::output::{self, append_to};

/// The timestamp in a file name, with `0` for each digit. Such names sort chronologically.
const TIME_PATTERN: &str = "0000-00-00T00-00-00.000";

/// A log file that is renamed and replaced when it is full.
pub struct RotatingFile {
    file: File,
    len_bytes: u64,
    backups: Backups,
    /// The Unix time in the name of the latest rotated file.
    rotated_at: Duration,
    /// Wakes the clean-up thread. Compression takes seconds and must not delay logging.
    clean_up: SyncSender<()>,
}

impl RotatingFile {
    /// Opens `path` for appending, creating it and its directory if needed. It must be a regular
    /// file.
    pub fn open(path: &Path, rotation: Rotation) -> io::Result<RotatingFile> {
        let backups = Backups { path: std::path::absolute(path)?, rotation };
        fs::create_dir_all(backups.directory())?;
        let file = append_to(path)?;
        let metadata = file.metadata()?;
        if !metadata.is_file() {
            return Err(io::Error::other("only a regular file can be rotated"));
        }
        let (clean_up, requests) = mpsc::sync_channel(1);
        let cleaned = backups.clone();
        thread::Builder::new().name("log-rotation".into()).spawn(move || {
            for () in std::iter::once(()).chain(requests) {
                if let Err(error) = cleaned.clean_up() {
                    tracing::warn!(%error, "cannot delete or compress rotated log files");
                }
            }
        })?;
        Ok(RotatingFile {
            file,
            len_bytes: metadata.len(),
            backups,
            rotated_at: Duration::ZERO,
            clean_up,
        })
    }

    /// Appends lines. No line is split between two files. Returns how many could not be written.
    pub fn write(&mut self, lines: &[u8]) -> u64 {
        let mut failed = 0;
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            let len_bytes = line.len() as u64;
            if self.len_bytes > 0
                && self.len_bytes + len_bytes > self.backups.rotation.size_bytes_max
            {
                // Reset the size first: if the rotation fails, the old file stays in use, and the
                // next attempt comes after another `size_bytes_max` bytes.
                self.len_bytes = 0;
                if let Err(error) = self.rotate() {
                    tracing::warn!(%error, "cannot rotate the log file");
                }
            }
            failed += u64::from(!output::write(&self.file, line));
            self.len_bytes += len_bytes;
        }
        failed
    }

    fn rotate(&mut self) -> io::Result<()> {
        // Two rotations in one millisecond must not get the same name.
        self.rotated_at = now().max(self.rotated_at + Duration::from_millis(1));
        let path = &self.backups.path;
        match fs::rename(path, self.backups.path_at(&self.backups.time(self.rotated_at))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let old = std::mem::replace(&mut self.file, append_to(path)?);
        // If the channel is full, a clean-up is pending already.
        let _ = self.clean_up.try_send(());
        self.file.set_permissions(old.metadata()?.permissions())
    }
}

/// The rotated files of one log file.
#[derive(Clone)]
struct Backups {
    /// The absolute path of the current file.
    path: PathBuf,
    rotation: Rotation,
}

impl Backups {
    /// Deletes surplus and expired files, and compresses the rest if configured.
    fn clean_up(&self) -> io::Result<()> {
        let mut times = Vec::new();
        for entry in fs::read_dir(self.directory())? {
            times.extend(self.time_in(&entry?.path()));
        }
        times.sort_by(|one, other| other.cmp(one));
        times.dedup();
        let oldest = self.rotation.age_max.map(|age| self.time(now().saturating_sub(age)));
        for (newer, time) in times.iter().enumerate() {
            let plain = self.path_at(time);
            let compressed = plain.with_added_extension("gz");
            let is_surplus = self.rotation.backups_max.is_some_and(|max| newer >= max);
            if is_surplus || oldest.as_ref().is_some_and(|oldest| time < oldest) {
                [plain, compressed]
                    .iter()
                    .filter(|path| path.exists())
                    .try_for_each(fs::remove_file)?;
            } else if self.rotation.compress && plain.exists() {
                compress(&plain, &compressed)?;
            }
        }
        Ok(())
    }

    fn directory(&self) -> &Path {
        self.path.parent().unwrap_or(&self.path)
    }

    /// The uncompressed file that was rotated at `time`.
    fn path_at(&self, time: &str) -> PathBuf {
        let mut name = self.path.file_stem().unwrap_or_default().to_owned();
        name.push(format!("-{time}"));
        self.directory().join(name).with_added_extension(self.path.extension().unwrap_or_default())
    }

    /// The time in the name of a rotated file; `None` for any other file.
    fn time_in(&self, path: &Path) -> Option<String> {
        let start = self.path.file_stem()?.len() + 1;
        let time = path.file_name()?.as_bytes().get(start..start + TIME_PATTERN.len())?;
        let time = std::str::from_utf8(time).ok()?;
        let is_time = time.replace(|letter: char| letter.is_ascii_digit(), "0") == TIME_PATTERN;
        if !is_time {
            return None;
        }
        let plain = self.path_at(time);
        (path == plain || path == plain.with_added_extension("gz")).then(|| time.to_owned())
    }

    /// Formats a time as [`TIME_PATTERN`].
    fn time(&self, since_1970: Duration) -> String {
        let offset_s = if self.rotation.local_time { utc_offset_s(since_1970) } else { 0 };
        let us = u64::try_from(since_1970.as_micros()).unwrap_or(u64::MAX);
        timestamp(us.saturating_add_signed(offset_s * 1_000_000))[..TIME_PATTERN.len()]
            .replace(':', "-")
    }
}

/// Replaces `plain` with `compressed`. If interrupted, `plain` remains and the next clean-up starts
/// over.
fn compress(plain: &Path, compressed: &Path) -> io::Result<()> {
    let mut source = File::open(plain)?;
    let target = append_to(compressed)?;
    target.set_len(0)?;
    target.set_permissions(source.metadata()?.permissions())?;
    let mut encoder = GzEncoder::new(target, Compression::default());
    io::copy(&mut source, &mut encoder)?;
    encoder.finish()?.sync_all()?;
    fs::remove_file(plain)
}

fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

/// The local UTC offset in seconds, or 0 if unknown.
fn utc_offset_s(since_1970: Duration) -> i64 {
    let seconds = since_1970.as_secs().cast_signed();
    // SAFETY: all zeros are a valid `tm`, and both pointers are valid during the call.
    unsafe {
        let mut local: libc::tm = std::mem::zeroed();
        libc::localtime_r(&raw const seconds, &raw mut local);
        local.tm_gmtoff
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    const KEEP_ALL: Rotation = Rotation {
        size_bytes_max: 10,
        age_max: None,
        backups_max: None,
        local_time: true,
        compress: false,
    };

    fn names(directory: &Path) -> Vec<String> {
        let entries = fs::read_dir(directory).expect("a directory").flatten();
        let mut names: Vec<_> = entries.map(|it| it.file_name().display().to_string()).collect();
        names.sort();
        names
    }

    #[test]
    fn files_stay_below_the_size_and_no_line_is_lost_or_split() {
        let directory = tempfile::tempdir().expect("a directory");
        let logs = directory.path().join("new");
        let open = || RotatingFile::open(&logs.join("etcd.log"), KEEP_ALL).expect("opened");
        open().write(b"one\n");
        open().write(b"two\nthree\nfour\nlonger than a file\nsix\n");
        let read = |name: &String| fs::read_to_string(logs.join(name)).expect("text");
        let contents: Vec<_> = names(&logs).iter().map(read).collect();
        assert_eq!(contents, ["one\ntwo\n", "three\n", "four\n", "longer than a file\n", "six\n"]);
    }

    #[test]
    fn only_rotated_files_expire_and_are_compressed() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = |name: &str| directory.path().join(name);
        let others = ["a-notes.log", "a.log", "b-2001-01-01T00-00-00.000.log"];
        let rotated = [
            "a-2001-01-01T00-00-00.000.log.gz",
            "a-3001-01-01T00-00-00.000.log",
            "a-3002-01-01T00-00-00.000.log",
            "a-3002-01-01T00-00-00.000.log.gz",
        ];
        others
            .iter()
            .chain(&rotated)
            .for_each(|name| fs::write(path(name), name).expect("written"));
        let clean_up = |rotation| {
            Backups { path: path("a.log"), rotation }.clean_up().expect("cleaned up");
            names(directory.path())
        };
        let age_max = Some(Duration::from_secs(86_400));
        assert_eq!(clean_up(Rotation { age_max, ..KEEP_ALL }), [&rotated[1..], &others].concat());
        let latest = Rotation { backups_max: Some(1), compress: true, ..KEEP_ALL };
        assert_eq!(clean_up(latest), [&rotated[3..], &others].concat());
        let (file, mut text) = (File::open(path(rotated[3])).expect("kept"), String::new());
        flate2::read::GzDecoder::new(file).read_to_string(&mut text).expect("gzip");
        assert_eq!(text, rotated[2]);
    }
}
