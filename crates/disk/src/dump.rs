//! `cored dump`: prints a stopped member's identity, checkpoint manifests and log records, one item
//! per line. Values and passwords are omitted.
//!
//! After corruption it continues with the next part of the directory. Like
//! [`verify`](super::verify), it locks the directory but does not modify it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use cored_config::WAL_DIR;
use cored_engine::checkpoint_format::Manifest;
use cored_engine::lane::{LogRecord, describe};
use cored_store::redo::Reader;
use cored_store::types::{LaneId, Revision};
use cored_wal::disk::direct::IoBackend;
use cored_wal::{Error as LogError, Owner, Sequence};

use super::checkpoints::{DIRECTORY, manifest_file, published};
use super::data_dir::{self, Identity};
use super::file_system::OsFileSystem;
use super::logs::{LogDirectory as _, LogEnds, WalDirectory};
use super::old_formats::read_any_manifest;
use crate::Error;

/// The arguments of `cored dump`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    pub data_dir: PathBuf,
    /// The WAL directory, if it is outside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// Print only the log records of this lane.
    pub lane: Option<u16>,
    /// In each lane, start at the first log record with this revision or a later one.
    pub from: Revision,
}

/// Prints the contents of a data directory to `out`.
///
/// # Errors
/// Returns the first corruption found, after printing everything that is readable. Fails
/// immediately with [`Error::Locked`] if a member is using the directory, or [`Error::NotOurs`]
/// if it has no identity file.
pub fn dump(options: &Options, out: impl Write) -> Result<(), Error> {
    let path = &data_dir::member_dir(&options.data_dir)?;
    let read = data_dir::read_identity(&OsFileSystem, path);
    if let Ok(None) = read {
        return Err(Error::NotOurs { path: path.clone(), why: "it has no identity".into() });
    }
    let _lock = data_dir::lock(path)?;
    let mut dump = Dump { out: BufWriter::new(out), first: None };
    let identity = match read {
        Ok(identity) => identity,
        Err(failure) => {
            dump.fail("identity", failure);
            None
        }
    };
    if let Some(identity) = &identity {
        dump.identity(identity);
    }
    dump.checkpoints(&path.join(DIRECTORY));
    let inside = options.data_dir.join(WAL_DIR);
    let wal_dir = options.wal_dir.as_deref().unwrap_or(&inside);
    let ends = identity.as_ref().map(|it| LogEnds::read(path, it)).unwrap_or_default();
    if let Err(failure) = dump.logs(wal_dir, identity.as_ref(), &ends, options) {
        dump.fail("logs", failure);
    }
    // Standard output may be closed, for instance by `head`.
    let _ = dump.out.flush();
    match dump.first {
        Some(error) => Err(error),
        None => Ok(()),
    }
}

struct Dump<W: Write> {
    out: BufWriter<W>,
    first: Option<Error>,
}

impl<W: Write> Dump<W> {
    fn line(&mut self, line: fmt::Arguments<'_>) {
        // Standard output may be closed.
        let _ = writeln!(self.out, "{}", cored_config::escape::one_line(&line.to_string()));
    }

    /// Prints and records a failure in one part of the dump.
    fn fail(&mut self, what: &str, failure: Error) {
        self.line(format_args!("{what}: cannot continue: {failure}"));
        self.first.get_or_insert(failure);
    }

    fn identity(&mut self, identity: &Identity) {
        let Identity { cluster, member, lanes, logs, name, configuration, .. } = identity;
        self.line(format_args!("member {member:x} of cluster {cluster:x}: name {name:?}"));
        self.line(format_args!("identity: {lanes} lanes, {} logs", logs.len()));
        for member in &configuration.members {
            let id = member.id;
            let name = &member.name;
            let urls = member.peer_ur_ls.join(" ");
            self.line(format_args!("identity: initial member {id:x} {name:?} at {urls}"));
        }
    }

    fn checkpoints(&mut self, directory: &Path) {
        let numbers = match published(&OsFileSystem, directory) {
            Ok(numbers) => numbers,
            Err(source) => return self.fail("checkpoints", Error::directory(directory)(source)),
        };
        if numbers.is_empty() {
            self.line(format_args!("no checkpoint"));
        }
        for number in numbers {
            match read_any_manifest(&manifest_file(directory, number)) {
                Ok(manifest) => self.manifest(directory, &manifest),
                Err(failure) => self.fail(&format!("checkpoint {number}"), failure),
            }
        }
    }

    fn manifest(&mut self, directory: &Path, manifest: &Manifest) {
        let Manifest { number, at, compacted, cuts, control, contents, .. } = manifest;
        let blocks = &contents.blocks;
        let live: u64 = blocks.iter().map(|block| u64::from(block.live)).sum();
        let compacted = match *compacted {
            Revision::NEVER => "never compacted".to_owned(),
            revision => format!("compacted at {revision}"),
        };
        self.line(format_args!(
            "checkpoint {number}: revision {at}, {compacted}, {live} keys in {} blocks",
            blocks.len()
        ));
        if !contents.deltas.is_empty() {
            let deltas = contents.deltas.len();
            let rows: u64 =
                contents.all_blocks().skip(blocks.len()).map(|it| u64::from(it.versions)).sum();
            self.line(format_args!(
                "checkpoint {number}: changed by {rows} rows in {deltas} deltas"
            ));
        }
        for (lane, cut) in cuts.iter().enumerate() {
            let index = cut.index;
            let term = cut.term;
            self.line(format_args!(
                "checkpoint {number}: lane {lane} up to entry {index} term {term}"
            ));
        }
        let mut files: BTreeMap<_, (usize, u64)> = BTreeMap::new();
        for block in contents.all_blocks() {
            let (count, bytes) = files.entry(block.file_id()).or_default();
            *count += 1;
            *bytes += u64::from(block.len);
        }
        let blocks = files
            .into_iter()
            .map(|(file, (count, bytes))| (file, format!("{count} blocks"), bytes));
        let segments = contents
            .segments
            .iter()
            .map(|row| (row.file_id(), "values".to_owned(), row.len.into()));
        for (file, what, bytes) in blocks.chain(segments) {
            let path = directory.join(file.to_string());
            let missing = if path.exists() { "" } else { ", MISSING" };
            let path = path.display();
            self.line(format_args!(
                "checkpoint {number}: {what}, {bytes} bytes in {path}{missing}"
            ));
        }
        let mut reader = Reader::new(control);
        loop {
            match reader.record() {
                Ok(Some(record)) => self.line(format_args!("checkpoint {number}: {record}")),
                Ok(None) => return,
                Err(malformed) => {
                    let path = manifest_file(directory, *number);
                    let why = malformed.to_string();
                    let what = format!("checkpoint {number}");
                    return self.fail(&what, Error::Checkpoint { path, why });
                }
            }
        }
    }

    /// Prints the logs in `path`. Without an identity, the owner is taken from the log files.
    fn logs(
        &mut self,
        path: &Path,
        identity: Option<&Identity>,
        ends: &LogEnds,
        options: &Options,
    ) -> Result<(), Error> {
        let current = identity.map_or(0..0, |identity| identity.logs.clone());
        if current.is_empty() && !path.exists() {
            self.line(format_args!("no logs"));
            return Ok(());
        }
        let disks = WalDirectory::open(path, IoBackend::Threads)?;
        let found = disks.logs()?;
        for log in current.clone().filter(|log| !found.contains(log)) {
            self.fail(&format!("log {log}"), Error::LogMissing { path: path.to_owned(), log });
        }
        let mut owner = identity.map(Identity::owner);
        for log in found {
            if !current.is_empty() && !current.contains(&log) {
                self.line(format_args!("log {log}: not in use, the next startup removes it"));
                continue;
            }
            let mut read = self.log(&disks, log, owner.unwrap_or_default(), ends.of(log), options);
            if let (None, Err(LogError::Foreign { found, .. })) = (owner, &read) {
                owner = Some(*found);
                read = self.log(&disks, log, *found, ends.of(log), options);
            }
            if let Err(source) = read {
                self.fail(&format!("log {log}"), Error::Log { log, source });
            }
        }
        Ok(())
    }

    fn log(
        &mut self,
        disks: &WalDirectory,
        log: u16,
        owner: Owner,
        known_durable: Sequence,
        options: &Options,
    ) -> Result<(), LogError> {
        // Lanes that have reached `options.from`.
        let mut begun = BTreeSet::new();
        let read = disks.verify(log, owner, known_durable, |record| {
            if options.lane.is_some_and(|lane| lane != record.lane) {
                return;
            }
            let repeated = if record.carry { " (repeated)" } else { "" };
            let decoded = match LogRecord::decode(record.kind, record.payload) {
                Ok(decoded) => decoded,
                Err(why) => {
                    return self.line(format_args!("log {log}: lane {}: {why}", record.lane));
                }
            };
            describe(LaneId(record.lane), &decoded, |at, line| {
                if at >= Some(options.from) {
                    begun.insert(record.lane);
                }
                if options.from == Revision::ZERO || begun.contains(&record.lane) {
                    self.line(format_args!("log {log}: {line}{repeated}"));
                }
            });
        })?;
        let records = read.records;
        let bytes = read.bytes;
        self.line(format_args!("log {log}: the end, after {records} records, {bytes} bytes"));
        if let Some(torn) = read.torn {
            let file = torn.file;
            let at = torn.offset_bytes;
            self.line(format_args!("log {log}: {file} has an unfinished write at byte {at}"));
        }
        Ok(())
    }
}
