//! `archive list` and `archive verify`. They change nothing, so an archiver may be running.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::SystemTime;

use clap::{Args, Subcommand};
use futures_util::{StreamExt as _, stream};

use super::chain::{self, Chain, DOWNLOADS_MAX};
use super::changes::{ChangeFile, Kind, Moment, Reference, show_time};
use super::old_archive;
use super::search;
use super::target::RestoreTarget;
use super::users::Users;
use crate::bucket::{Bucket, BucketFlags};
use crate::failure::Failure;
use crate::print::{Outcome, Printer};
use crate::status::status;

#[derive(Subcommand, Debug)]
pub enum Inspect {
    /// Shows an archive's incarnations, the revisions and times that they can restore, and their
    /// snapshots and users.
    List(Place),
    /// Verifies every byte of an archive, that its files are one history, and that its end can be restored.
    Verify(Place),
}

#[derive(Args, Debug)]
pub struct Place {
    /// The archive: a directory, or s3://BUCKET/PREFIX.
    #[arg(value_name = "DIR")]
    path: PathBuf,
    /// Read only this subdirectory of the archive.
    #[arg(long, value_name = "NAME")]
    incarnation: Option<String>,
}

impl Inspect {
    pub async fn run(self, flags: &BucketFlags, out: &Printer) -> Outcome {
        let verifies = matches!(self, Inspect::Verify(_));
        let (Inspect::List(place) | Inspect::Verify(place)) = self;
        let (bucket, mut problems) = old_archive::open(flags, &place.path).await?;
        if verifies && let Some(problem) = problems.pop() {
            return Err(problem);
        }
        let mut chains = chain::list(&bucket).await?;
        let name = place.incarnation.as_deref();
        let mut inspected = inspect(select(&bucket, &chains, name)?, verifies, out).await;
        if let Err(Failure::Corrupt { .. }) = inspected {
            // The archiver may have expired files since they were listed.
            let listed = std::mem::replace(&mut chains, chain::list(&bucket).await?);
            let oldest = |chain: &Chain<'_>| chain.snapshots.keys().next().copied();
            if !listed.iter().map(oldest).eq(chains.iter().map(oldest)) {
                inspected = inspect(select(&bucket, &chains, name)?, verifies, out).await;
            }
        }
        inspected?;
        if verifies { out.line("intact") } else { Ok(()) }
    }
}

async fn inspect(chains: &[Chain<'_>], verifies: bool, out: &Printer) -> Outcome {
    for chain in chains {
        let contents = Contents::read(chain, verifies).await?;
        out.line(format_args!("incarnation {}", chain.name()))?;
        contents.show(chain, out)?;
        if verifies {
            let end = search::find(chain, RestoreTarget::End, false).await?;
            if let Some(text) = end.users(&end.snapshot.backup()?)?.explain(end.revision) {
                eprintln!("Warning: at the end of the archive, {text}");
            }
        }
    }
    Ok(())
}

/// The chain with this name, or else all. Fails if there is none.
pub fn select<'a, 'b>(
    bucket: &Bucket,
    chains: &'a [Chain<'b>],
    name: Option<&str>,
) -> Result<&'a [Chain<'b>], Failure> {
    if chains.is_empty() {
        let why = "no archive snapshot found".into();
        return Err(Failure::NotABackup { path: bucket.url.clone().into(), why });
    }
    let Some(name) = name else { return Ok(chains) };
    match chains.iter().find(|chain| chain.name() == name) {
        Some(chain) => Ok(std::slice::from_ref(chain)),
        None => Err(offer(&format!("the archive has no incarnation {name}. It has"), chains)),
    }
}

/// An error that lists the incarnations after `text`.
pub fn offer(text: &str, chains: &[Chain<'_>]) -> Failure {
    let mut text = format!("{text}:");
    for chain in chains {
        let written = show_system_time(chain.written);
        text += &format!("\n  --incarnation={}  last written at {written}", chain.name());
    }
    Failure::Rejected(text)
}

/// What a chain can restore.
#[derive(Default)]
struct Contents {
    /// The first and the last point of each run that has a snapshot.
    spans: Vec<[Moment; 2]>,
    /// The snapshots that are there, and whose changes are.
    snapshots: Vec<Reference>,
    /// Each change of the users, and whether authentication is enabled since.
    users: Vec<(Moment, bool)>,
}

impl Contents {
    /// Reads all change files. If it `verifies`, it also reads the snapshots, and fails where it would
    /// otherwise warn.
    async fn read(chain: &Chain<'_>, verifies: bool) -> Result<Contents, Failure> {
        let report = |failure| match failure {
            Failure::Corrupt { .. } if !verifies => {
                eprintln!("Warning: {failure}.");
                Ok(())
            }
            failure => Err(failure),
        };
        // The files before the oldest snapshot restore nothing, and may be partly deleted.
        let oldest = chain.snapshots.keys().next().map_or(0, |name| name.number);
        // The successor of each file is read too, so that the first missing one is named.
        let mut numbers: BTreeSet<i64> = chain.changes.range(oldest..).map(|it| it + 1).collect();
        numbers.retain(|number| *number <= chain.last_number());
        numbers.extend(&chain.changes);

        let mut contents = Contents::default();
        let mut previous: Option<ChangeFile> = None;
        let mut run_start = 0;
        let mut span: Option<[Moment; 2]> = None;
        let mut users = None;
        let mut files = stream::iter(numbers).map(|it| chain.read(it)).buffered(DOWNLOADS_MAX);
        while let Some(file) = files.next().await {
            let before = previous.take();
            let file = match file {
                Ok(file) => previous.insert(file),
                Err(failure) => {
                    report(failure)?;
                    continue;
                }
            };
            let follows = match before {
                Some(before) if file.number > oldest => {
                    file.follows(&before).or_else(|failure| report(failure).map(|()| false))?
                }
                _ => false,
            };
            if !follows {
                contents.spans.extend(span.take());
                run_start = file.number;
            }
            for record in file.records() {
                if let Some(reference) = record.reference()
                    && reference.name.number >= run_start
                    && chain.snapshots.contains_key(&reference.name)
                {
                    span.get_or_insert([reference.taken; 2]);
                    contents.snapshots.push(reference);
                } else if record.kind == Kind::Users {
                    let found = Users::decode(file, &record)?;
                    if users.as_ref() != Some(&found) {
                        contents.users.push((record.moment(), found.auth().is_enabled()));
                    }
                    users = Some(found);
                }
            }
            if let Some([_, last]) = &mut span {
                *last = Moment { revision: file.last, time_ms: file.ended_ms };
            }
        }
        contents.spans.extend(span);

        for &name in chain.snapshots.keys() {
            match contents.snapshots.iter().find(|reference| reference.name == name) {
                None => report(chain.unreferenced(name))?,
                Some(reference) if verifies => {
                    status(&chain.read_snapshot(name, Some(reference.checksum)).await?)?;
                }
                Some(_) => {}
            }
        }
        Ok(contents)
    }

    fn show(&self, chain: &Chain<'_>, out: &Printer) -> Outcome {
        let mut next = i64::MAX;
        for [first, last] in &self.spans {
            if next < first.revision {
                out.line(format_args!("gap       revisions {next} to {}", first.revision - 1))?;
            }
            next = last.revision + 1;
            out.line(format_args!(
                "restores  revisions {} to {}, from {} to {}",
                first.revision,
                last.revision,
                show_time(first.time_ms),
                show_time(last.time_ms)
            ))?;
        }
        for Reference { name, .. } in &self.snapshots {
            let saved = show_system_time(chain.snapshots[name]);
            out.line(format_args!("snapshot  revision {}, saved at {saved}", name.revision))?;
        }
        for (Moment { revision, time_ms }, is_enabled) in &self.users {
            let state = if *is_enabled { "enabled" } else { "disabled" };
            let time = show_time(*time_ms);
            out.line(format_args!(
                "users     revision {revision}, at {time}, authentication {state}"
            ))?;
        }
        Ok(())
    }
}

fn show_system_time(time: SystemTime) -> String {
    show_time(time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis() as i64)
}
