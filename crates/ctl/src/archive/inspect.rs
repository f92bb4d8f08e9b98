//! `archive list` and `archive verify`. They change nothing, so an archiver may be running.

use std::path::PathBuf;

use clap::Subcommand;
use cored_os::timestamp;

use super::changes::{ChangeFile, Kind, Record};
use super::directory::Files;
use super::download;
use super::restore_point::RestorePoint;
use super::target::RestoreTarget;
use super::users::UsersFile;
use crate::bucket::{BucketFlags, Cache};
use crate::failure::Failure;
use crate::file::BackupFile;
use crate::print::{Outcome, Printer};
use crate::status::status;

#[derive(Subcommand, Debug)]
pub enum Inspect {
    /// Shows the revisions and times that an archive can restore, its snapshots, and its users.
    List {
        /// The archive: a directory, or s3://BUCKET/PREFIX.
        #[arg(value_name = "DIR")]
        path: PathBuf,
    },
    /// Verifies every byte of an archive, that its files are one history, and that its end can be restored.
    Verify {
        /// The archive: a directory, or s3://BUCKET/PREFIX.
        #[arg(value_name = "DIR")]
        path: PathBuf,
    },
}

impl Inspect {
    pub async fn run(self, flags: &BucketFlags, out: &Printer) -> Outcome {
        let verifies = matches!(self, Inspect::Verify { .. });
        let (Inspect::List { path } | Inspect::Verify { path }) = self;
        let cache;
        let files = match flags.bucket(&path)? {
            None => Files::list(&path)?,
            Some(bucket) => {
                cache = Cache::create()?;
                download::all(&bucket, cache.path(), verifies).await?
            }
        };
        if files.snapshots.is_empty() {
            return Err(Failure::NotABackup { path, why: "no archive snapshot found".into() });
        }
        let name_object = |failure| Cache::name_object(failure, &path);
        if !verifies {
            return list(&files, out).map_err(name_object);
        }
        verify(&files).map_err(name_object)?;
        list(&files, out)?;
        out.line("intact")
    }
}

/// Consecutive revisions, with the times of their records in milliseconds since the Unix epoch.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Span {
    pub(super) first: i64,
    pub(super) last: i64,
    times_ms: Option<(i64, i64)>,
}

/// The revisions that can be restored, in order. There is a gap between any two spans.
pub(super) fn restorable(files: &Files) -> Result<Vec<Span>, Failure> {
    let mut chains: Vec<Span> = Vec::new();
    for file in files.changes_from(0) {
        let file = file?;
        // A chain can restore the revision before its first change too.
        let chain = chains.pop_if(|chain| chain.last + 1 == file.first);
        let first = chain.as_ref().map_or(file.first - 1, |chain| chain.first);
        let began = chain.and_then(|chain| chain.times_ms);
        let began_ms = began.map_or(file.extent.earliest_ms, |(began_ms, _)| began_ms);
        let times_ms = Some((began_ms, file.extent.latest_ms));
        chains.push(Span { first, last: file.extent.last, times_ms });
    }
    let mut spans: Vec<Span> = Vec::new();
    for &snapshot in &files.snapshots {
        if spans.last().is_some_and(|span| snapshot <= span.last) {
            continue;
        }
        let chain = chains.iter().find(|chain| (chain.first..=chain.last).contains(&snapshot));
        let mut span = Span { first: snapshot, last: snapshot, times_ms: None };
        if let Some(chain) = chain {
            span.last = chain.last;
            span.times_ms = chain.times_ms;
        }
        if let Some((began_ms, _)) = &mut span.times_ms {
            *began_ms = first_time_ms(files, snapshot)?.unwrap_or(*began_ms);
        }
        spans.push(span);
    }
    Ok(spans)
}

/// When the archive reached `revision`, if it has a record of that.
fn first_time_ms(files: &Files, revision: i64) -> Result<Option<i64>, Failure> {
    let Some(file) = files.changes_from(revision).next().transpose()? else { return Ok(None) };
    let is_of_source = |record: &Record<'_>| matches!(record.kind, Kind::Changes | Kind::Latest);
    Ok(file
        .records()
        .filter(is_of_source)
        .find(|record| record.revision == revision)
        .map(|record| record.time_ms))
}

fn list(files: &Files, out: &Printer) -> Outcome {
    let spans = restorable(files)?;
    let time = |ms: i64| timestamp(ms.max(0).cast_unsigned() * 1000);
    for (number, Span { first, last, times_ms }) in spans.iter().enumerate() {
        let after_previous = spans[..number].last().map_or(*first, |span| span.last + 1);
        if after_previous < *first {
            out.line(format_args!("gap       revisions {after_previous} to {}", first - 1))?;
        }
        let times = times_ms.map(|(from, to)| format!(", from {} to {}", time(from), time(to)));
        out.line(format_args!(
            "restores  revisions {first} to {last}{}",
            times.unwrap_or_default()
        ))?;
    }
    for &revision in &files.snapshots {
        let since_epoch = files.saved_at(revision).duration_since(std::time::UNIX_EPOCH);
        let saved = timestamp(since_epoch.unwrap_or_default().as_micros() as u64);
        out.line(format_args!("snapshot  revision {revision}, saved at {saved}"))?;
    }
    let mut previous = None;
    for &number in &files.users {
        let UsersFile { before, users: Some(users), .. } = files.read_users(number)? else {
            continue;
        };
        if previous.replace(users.clone()).as_ref() == Some(&users) {
            continue;
        }
        let state = if users.is_enabled() { "enabled" } else { "disabled" };
        let revision = before.revision;
        let time = before.time();
        out.line(format_args!("users     revision {revision}, at {time}, authentication {state}"))?;
    }
    Ok(())
}

fn verify(files: &Files) -> Outcome {
    let mut previous: Option<ChangeFile> = None;
    for file in files.changes_from(0) {
        let file = file?;
        file.check()?;
        file.check_tail()?;
        files.check_users_of(&file)?;
        if let Some(previous) = &previous {
            file.check_follows(previous)?;
        }
        previous = Some(file);
    }
    let last = previous.take();
    for &number in &files.users {
        let file = files.open_users(number)?;
        UsersFile::decode(&file)?;
        if let Some(previous) = &previous {
            file.check_follows(previous)?;
        }
        previous = Some(file);
    }
    // The files of 0.5 have only their numbers.
    for pair in files.users.windows(2) {
        if pair[0] + 1 != pair[1] {
            let path = files.users_file(pair[0] + 1);
            return Err(Failure::Corrupt { path, why: "it is missing".into() });
        }
    }
    for &revision in &files.snapshots {
        let path = files.snapshot(revision);
        files.check_snapshot(revision, &BackupFile::open(&path)?, last.as_ref())?;
        status(&path)?;
    }
    let end = RestorePoint::among(files.clone(), RestoreTarget::End)?;
    let snapshot = BackupFile::open(&end.snapshot)?;
    end.later(&snapshot)?;
    if let Some(warning) = end.users(&snapshot.backup()?)?.warning {
        eprintln!("Warning: {warning}.");
    }
    Ok(())
}
