//! The objects of an archive. Each incarnation of the source has a subdirectory with one *chain*:
//!
//! ```text
//! CLUSTER-INCARNATION/   1.changes ◀── 2.changes ◀── 3.changes     4.changes ◀── 5.changes
//!                            │                           │             │
//!                        1-7.snapshot               2-90.snapshot  4-500.snapshot
//! ```
//!
//! Names prove nothing: whoever can write to a bucket can copy, rename and delete objects, even
//! encrypted ones. So each change file states its source, its number and the SHA-256 of its predecessor,
//! and a snapshot counts only if a change file has its SHA-256.
//!
//! Linked files are an *archive run*. The archiver links a file only if it has verified that its
//! source has the keys of the run so far, and otherwise begins a new run, with a snapshot. A
//! restore reads one run, so it has one history, even if two forks of the source share an identity.
//!
//! Only the removal of snapshots, or of the latest or the oldest change files, cannot be noticed. What is
//! left is then an archive with fewer points.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use cored_client::ClusterIdentity;
use cored_store::types::Revision;
use futures_util::{Stream, StreamExt as _, stream};

use super::changes::{ChangeFile, Hash, SnapshotName};
use crate::bucket::Bucket;
use crate::failure::Failure;
use crate::file::{self, BackupFile};
use crate::progress::Progress;

/// Most objects are small, so their round trips take longer than their bytes.
pub const DOWNLOADS_MAX: usize = 16;

/// The names in the subdirectory of one incarnation. An archiver may be adding others.
#[derive(Clone)]
pub struct Chain<'a> {
    pub bucket: &'a Bucket,
    pub source: ClusterIdentity,
    /// The numbers of the change files.
    pub changes: BTreeSet<i64>,
    /// When each snapshot was saved. All times here are by the clock of the store.
    pub snapshots: BTreeMap<SnapshotName, SystemTime>,
    /// When the last object was written.
    pub written: SystemTime,
}

/// Lists the chains, the most recently written one last. Unrelated objects are ignored.
pub async fn list(bucket: &Bucket) -> Result<Vec<Chain<'_>>, Failure> {
    let mut chains = BTreeMap::new();
    let mut has_old_files = false;
    for (name, time) in bucket.list(|directory| parse_source(directory).is_some()).await? {
        let Some((directory, name)) = name.split_once('/') else {
            has_old_files |=
                name.split_once('.').is_some_and(|(number, _)| parse_number(number).is_some());
            continue;
        };
        let Some(source) = parse_source(directory) else { continue };
        let chain = chains.entry(directory.to_owned()).or_insert(Chain::new(bucket, source));
        if let Some(number) = name.strip_suffix(".changes").and_then(parse_number) {
            chain.changes.insert(number);
        } else if let Some(name) = parse_snapshot(name) {
            chain.snapshots.insert(name, time);
        } else {
            continue;
        }
        chain.written = chain.written.max(time);
    }
    let mut chains: Vec<Chain<'_>> = chains.into_values().collect();
    chains.retain(|chain| !chain.changes.is_empty() || !chain.snapshots.is_empty());
    if has_old_files && chains.is_empty() {
        let why = "it is only a subdirectory of an archive, or an archive of 0.6 or earlier. That can be \
            restored, but not continued: archive to a new directory or prefix";
        return Err(Failure::Newer { path: bucket.url.clone().into(), why: why.into() });
    }
    chains.sort_by_key(|chain| chain.written);
    Ok(chains)
}

/// Fails if new files would get another key than those of `chains`, or if that cannot be checked.
pub async fn check_key(chains: &[Chain<'_>]) -> Result<(), Failure> {
    let Some(latest) = chains.last() else { return Ok(()) };
    let mut outcome = Ok(());
    // A single file may also be corrupt, or be someone else's.
    for number in latest.changes.first().into_iter().chain(latest.changes.last()) {
        match latest.read(*number).await {
            Err(failure @ Failure::Bucket { .. }) => return Err(failure),
            Err(failure @ Failure::Rejected(_)) => outcome = Err(failure),
            _ => return Ok(()),
        }
    }
    outcome
}

/// The names of the objects that [`Chain::expired`] has found.
#[derive(Debug, Default)]
pub struct Expired {
    pub snapshots: Vec<String>,
    pub changes: Vec<String>,
}

impl<'a> Chain<'a> {
    pub fn new(bucket: &'a Bucket, source: ClusterIdentity) -> Chain<'a> {
        let written = SystemTime::UNIX_EPOCH;
        Chain { bucket, source, changes: BTreeSet::new(), snapshots: BTreeMap::new(), written }
    }

    /// The name of the subdirectory, and the value of `--incarnation`.
    pub fn name(&self) -> String {
        directory_of(self.source)
    }

    pub fn changes_object(&self, number: i64) -> String {
        format!("{}/{number:019}.changes", self.name())
    }

    pub fn snapshot_object(&self, name: SnapshotName) -> String {
        format!("{}/{:019}-{:019}.snapshot", self.name(), name.number, name.revision)
    }

    /// The number of the last change file that is known to have existed, or 0.
    pub fn last_number(&self) -> i64 {
        let of_snapshot = self.snapshots.keys().next_back().map_or(0, |name| name.number);
        of_snapshot.max(self.changes.last().copied().unwrap_or(0))
    }

    /// The objects that are not needed to restore to `keep` before the snapshot `latest`.
    ///
    /// The time between two snapshots counts as `interval` at most. A clock that jumps ahead, or an
    /// archiver that was stopped for long, thus expires no more than one snapshot. For the same reason,
    /// a chain never expires another: its source may be an empty cluster that has replaced a lost one.
    pub fn expired(&self, latest: SnapshotName, keep: Duration, interval: Duration) -> Expired {
        let mut snapshots = self.snapshots.range(..=latest).rev();
        let Some((mut oldest, mut saved)) = snapshots.next() else { return Expired::default() };
        let mut age = Duration::ZERO;
        while age < keep {
            let Some((name, earlier)) = snapshots.next() else { return Expired::default() };
            age += saved.duration_since(*earlier).unwrap_or_default().min(interval);
            oldest = name;
            saved = earlier;
        }
        let snapshots = self.snapshots.keys().take_while(|name| name.number < oldest.number);
        Expired {
            snapshots: snapshots.map(|name| self.snapshot_object(*name)).collect(),
            changes: self
                .changes
                .range(..oldest.number)
                .map(|it| self.changes_object(*it))
                .collect(),
        }
    }

    /// Reads the change files from the number `first` on. The caller must check their links.
    pub fn read_from(&self, first: i64) -> impl Stream<Item = Result<ChangeFile, Failure>> {
        let last = self.last_number();
        let mut progress = Progress::new(format!("Reading {}", self.bucket.url));
        let files = stream::iter(first..=last).map(|number| self.read(number));
        files.buffered(DOWNLOADS_MAX).zip(stream::iter(first..)).map(move |(file, number)| {
            progress.show(format_args!("file {number} of {last}"));
            file
        })
    }

    pub async fn read(&self, number: i64) -> Result<ChangeFile, Failure> {
        let (path, bytes) = self.fetch(&self.changes_object(number)).await?;
        let file = ChangeFile::decode(path, bytes)?;
        if file.source != self.source || file.number != number {
            return Err(Failure::corrupt(file.path, "it was written under another name"));
        }
        Ok(file)
    }

    /// Reads a snapshot, and verifies its content. `checksum` is that of its reference, if it has one.
    pub async fn read_snapshot(
        &self,
        name: SnapshotName,
        checksum: Option<Hash>,
    ) -> Result<BackupFile, Failure> {
        let (path, bytes) = self.fetch(&self.snapshot_object(name)).await?;
        let file = BackupFile::of(path, bytes)?;
        file.digest(true)?;
        if !file.has_checksum()
            || checksum.is_some() && file.checksum() != checksum
            || file.backup()?.revision.0 != name.revision
        {
            return Err(Failure::corrupt(file.path, "it is not the snapshot that was saved"));
        }
        Ok(file)
    }

    /// The error for a snapshot to which its run has no reference.
    pub fn unreferenced(&self, name: SnapshotName) -> Failure {
        let url = self.bucket.url_of(&self.snapshot_object(name));
        Failure::corrupt(url, "no change file refers to it")
    }

    async fn fetch(&self, object: &str) -> Result<(PathBuf, bytes::Bytes), Failure> {
        let path = PathBuf::from(self.bucket.url_of(object));
        let Some(file) = self.bucket.fetch(object).await? else {
            return Err(Failure::corrupt(path, "it is missing"));
        };
        let bytes = file::map(&file).map_err(Failure::file(&path))?;
        Ok((path, bytes))
    }
}

fn directory_of(source: ClusterIdentity) -> String {
    format!("{:016x}-{:016x}", source.cluster_id, source.incarnation)
}

fn parse_source(directory: &str) -> Option<ClusterIdentity> {
    let source = ClusterIdentity::from_metadata(directory.replace('-', "/").as_bytes())?;
    if directory_of(source) == directory { Some(source) } else { None }
}

fn parse_snapshot(name: &str) -> Option<SnapshotName> {
    let (number, revision) = name.strip_suffix(".snapshot")?.split_once('-')?;
    Some(SnapshotName { number: parse_number(number)?, revision: parse_number(revision)? })
}

fn parse_number(text: &str) -> Option<i64> {
    // A sign or another length would give an object a second name.
    if text.len() != 19 || !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok().filter(|number| *number < Revision::RESTORE_LIMIT.0)
}
