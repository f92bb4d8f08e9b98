//! Copies the objects that a command needs from an archive in a bucket into a directory, where they
//! are an ordinary archive. An archiver may be uploading meanwhile.

use std::path::{Path, PathBuf};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};

use super::changes::{ChangeFile, Extent};
use super::directory::Files;
use super::restore_point::RestorePoint;
use super::target::RestoreTarget;
use crate::bucket::Bucket;
use crate::failure::Failure;
use crate::print::Outcome;
use crate::progress::Progress;

/// Most objects are small, so their round trips take longer than their bytes.
const DOWNLOADS_MAX: usize = 16;

/// Downloads the whole archive, with or without its snapshots. The result lists them in any case.
pub async fn all(bucket: &Bucket, to: &Path, with_snapshots: bool) -> Result<Files, Failure> {
    let objects = index(bucket, to).await?;
    fetch(bucket, objects.changes.iter().map(|first| objects.complete(*first))).await?;
    if with_snapshots {
        fetch(bucket, objects.snapshots.iter().map(|revision| objects.snapshot(*revision))).await?;
    }
    Ok(objects)
}

/// Lists the objects, and downloads the users and the last change file.
pub async fn index(bucket: &Bucket, to: &Path) -> Result<Files, Failure> {
    let mut objects = Files::of(to, bucket.list("0").await?);
    // The copy of a directory may include this file, which no archiver will complete.
    objects.open = None;
    fetch(bucket, objects.changes.last().map(|first| objects.complete(*first))).await?;
    if let Some(latest) = objects.last_changes()?.and_then(|last| last.latest_users())
        && objects.users.last() < Some(&latest.number)
    {
        // It may have been uploaded while the later names were being listed.
        objects.users = Files::of(to, bucket.list("0").await?).users;
    }
    fetch(bucket, objects.users.iter().map(|number| objects.users_file(*number))).await?;
    Ok(objects)
}

/// Downloads the files that restore `target`. `objects` is the result of [`index`].
pub async fn restore_point(
    bucket: &Bucket,
    objects: &Files,
    target: RestoreTarget,
) -> Result<RestorePoint, Failure> {
    if objects.snapshots.is_empty() {
        let why = "no archive snapshot found".into();
        return Err(Failure::NotABackup { path: bucket.url.clone().into(), why });
    }
    let point = RestorePoint::among(changes_for(bucket, objects, target).await?, target)?;
    bucket.download(&point.snapshot).await?;
    Ok(point)
}

/// Downloads the changes from the last snapshot before `target` up to it. Returns `objects`
/// without the change files that are not in the directory.
async fn changes_for(
    bucket: &Bucket,
    objects: &Files,
    target: RestoreTarget,
) -> Result<Files, Failure> {
    if let RestoreTarget::Time(time_ms) = target {
        fetch_around(bucket, objects, time_ms).await?;
    }
    let mut present = objects.clone();
    present.changes = Files::list(objects.path())?.changes;
    let revision = target.revision(&present)?;
    if let Some(snapshot) = objects.snapshot_before(revision) {
        let later = objects.changes[objects.changes_before(snapshot + 1)..].iter();
        let needed = later.take_while(|first| **first <= revision.saturating_add(1));
        fetch(bucket, needed.map(|first| objects.complete(*first))).await?;
    }
    present.changes = Files::list(objects.path())?.changes;
    Ok(present)
}

/// Whether no change after `revision` is missing because the source had compacted it.
pub async fn is_gapless_after(
    bucket: &Bucket,
    objects: &Files,
    revision: i64,
) -> Result<bool, Failure> {
    let names = &objects.changes[objects.changes_before(revision + 1)..];
    fetch(bucket, names.iter().map(|name| objects.complete(*name))).await?;
    for name in names {
        let file = ChangeFile::open(&objects.complete(*name), true)?;
        let spans_gap = file.first != *name;
        if spans_gap && file.extent.last > revision {
            return Ok(false);
        }
    }
    Ok(true)
}

/// A binary search. It downloads the last change file that begins by `time_ms`, and the next one.
async fn fetch_around(bucket: &Bucket, objects: &Files, time_ms: i64) -> Outcome {
    let mut candidates = &objects.changes[..];
    while !candidates.is_empty() {
        let middle = candidates.len() / 2;
        if extent(bucket, objects.complete(candidates[middle])).await?.earliest_ms <= time_ms {
            candidates = &candidates[middle + 1..];
        } else {
            candidates = &candidates[..middle];
        }
    }
    Ok(())
}

/// Downloads a change file, and returns what it covers.
pub async fn extent(bucket: &Bucket, path: PathBuf) -> Result<Extent, Failure> {
    fetch(bucket, [path.clone()]).await?;
    Ok(ChangeFile::open(&path, true)?.extent)
}

/// Downloads the files that are missing.
async fn fetch(bucket: &Bucket, paths: impl IntoIterator<Item = PathBuf>) -> Outcome {
    let missing: Vec<PathBuf> = paths.into_iter().filter(|path| !path.exists()).collect();
    let downloads = stream::iter(&missing).map(|path| bucket.download(path));
    let mut downloads = downloads.buffer_unordered(DOWNLOADS_MAX);
    let mut progress = Progress::new(format!("Downloading {}", bucket.url));
    let mut done = 0;
    while downloads.try_next().await?.is_some() {
        done += 1;
        progress.show(format_args!("{done} of {} files", missing.len()));
    }
    Ok(())
}
