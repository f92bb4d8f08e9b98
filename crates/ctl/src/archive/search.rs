//! Finds the objects that restore a point: the latest usable snapshot before it, and its run from there.
//!
//! The run is read up to the next snapshot after the point, because a later record may show that the
//! users or the clock had changed by then. A point does not need those files. Only the points that
//! precede the reference to a run's first snapshot need that reference.

use std::pin::pin;

use futures_util::TryStreamExt as _;

use super::chain::Chain;
use super::changes::{ChangeFile, Reference, SnapshotName, show_time};
use super::restore_point::RestorePoint;
use super::target::{RestoreTarget, revision_at};
use crate::failure::Failure;
use crate::print::Outcome;

/// Fails if `target` cannot be restored. With `salvage`, it then returns the latest earlier point
/// instead, if there is one. Prints a warning for whatever it has passed over.
pub async fn find(
    chain: &Chain<'_>,
    target: RestoreTarget,
    salvage: bool,
) -> Result<RestorePoint, Failure> {
    let mut search = Search { chain, target, problems: Vec::new() };
    let found = search.run(salvage).await?;
    let found = found.ok_or_else(|| search.problems.pop().unwrap_or_else(|| begins_later(chain)));
    for problem in search.problems {
        eprintln!("Warning: {problem}.");
    }
    found
}

fn begins_later(chain: &Chain<'_>) -> Failure {
    let Some(SnapshotName { revision, .. }) = chain.snapshots.keys().next() else {
        let path = chain.bucket.url_of(&chain.name()).into();
        return Failure::NotABackup { path, why: "no archive snapshot found".into() };
    };
    Failure::Rejected(format!("the archive begins with revision {revision}, after that point"))
}

struct Search<'a> {
    chain: &'a Chain<'a>,
    target: RestoreTarget,
    /// What is missing or corrupt, in the order in which it was found.
    problems: Vec<Failure>,
}

impl Search<'_> {
    async fn run(&mut self, salvage: bool) -> Result<Option<RestorePoint>, Failure> {
        let chain = self.chain;
        let mut unreferenced = Vec::new();
        let mut first_after = None;
        let mut ends_before = None;
        let mut earlier = None;
        for &name in chain.snapshots.keys().rev() {
            if matches!(self.target, RestoreTarget::Revision(it) if it < name.revision) {
                continue;
            }
            let Some(mut run) = self.note(Run::open(chain, name).await)? else {
                unreferenced.push(name);
                continue;
            };
            if !self.target.is_after(run.reference.taken) {
                first_after = Some(run);
                continue;
            }
            if let Some(revision) = self.reach(&mut run).await? {
                match self.load(run, revision).await? {
                    Some(point) => return Ok(Some(point)),
                    None => continue,
                }
            }
            // The run of an earlier snapshot would not get any further.
            let last = run.last().last;
            ends_before.get_or_insert(run.ends_before(self.target));
            let is_needed = salvage || first_after.is_some();
            if is_needed {
                let end = self.load(run, last).await?;
                earlier = end.map(|it| RestorePoint { target: RestoreTarget::End, ..it });
            }
            if !is_needed || earlier.is_some() {
                break;
            }
        }
        if let Some(mut run) = first_after
            && !matches!(self.target, RestoreTarget::Time(it) if it < run.changes[0].created_ms)
            && let Some(revision) = self.reach(&mut run).await?
            && let Some(mut point) = self.load(run, revision).await?
        {
            // This snapshot was taken after the target, so its users may be an intruder's.
            if let Some(earlier) = earlier {
                point.earlier_users = Some(earlier.users(&earlier.snapshot.backup()?)?);
            }
            return Ok(Some(point));
        }
        self.problems.extend(ends_before);
        if !salvage {
            return Ok(None);
        }
        let mut salvaged = earlier;
        // Without its reference, a snapshot has no time, and anyone may have put it there.
        if !matches!(self.target, RestoreTarget::Time(_)) {
            for name in unreferenced {
                if salvaged.is_none()
                    && let Some(snapshot) = self.note(chain.read_snapshot(name, None).await)?
                {
                    eprintln!(
                        "Warning: nothing proves that this archive has saved {}, or that its users \
                         precede this point. Check its keys and users.",
                        snapshot.path.display()
                    );
                    salvaged = Some(RestorePoint::at_end(snapshot, name, Vec::new()));
                }
            }
        }
        if let Some(RestorePoint { revision, .. }) = salvaged {
            let text =
                format!("all changes after revision {revision} are missing from this restore");
            self.problems.push(Failure::Rejected(text));
        }
        Ok(salvaged)
    }

    /// Reads more of `run`, and returns the target's revision unless the run ends before it.
    async fn reach(&mut self, run: &mut Run) -> Result<Option<i64>, Failure> {
        let Search { chain, target, .. } = *self;
        let is_after_target = |it: &Reference| !target.is_after(it.taken);
        let extended =
            extend(chain, run.last().number + 1, &mut run.changes, is_after_target).await;
        let ChangeFile { number, last, .. } = *run.last();
        let revision = match target {
            RestoreTarget::Time(time_ms) => revision_at(&run.changes, time_ms)?,
            RestoreTarget::Revision(revision) if revision <= last => Some(revision),
            RestoreTarget::Revision(_) => None,
            RestoreTarget::End => {
                let is_ahead =
                    chain.snapshots.keys().next_back().is_some_and(|it| it.revision > last);
                if number < chain.last_number() || is_ahead { None } else { Some(last) }
            }
        };
        match extended {
            Ok(()) => {}
            Err(failure) if revision.is_some() => eprintln!(
                "Warning: {failure}. That is after this point, but a change of the clock around it may \
                 be unnoticed."
            ),
            Err(failure @ Failure::Bucket { .. }) => return Err(failure),
            Err(failure) => run.failure = Some(failure),
        }
        Ok(revision)
    }

    async fn load(&mut self, run: Run, revision: i64) -> Result<Option<RestorePoint>, Failure> {
        let Reference { name, checksum, .. } = run.reference;
        if revision < name.revision {
            return Ok(None);
        }
        let snapshot = self.chain.read_snapshot(name, Some(checksum)).await;
        let Some(snapshot) = self.note(snapshot)? else { return Ok(None) };
        let point = RestorePoint::at_end(snapshot, name, run.changes);
        Ok(Some(RestorePoint { revision, target: self.target, ..point }))
    }

    /// Remembers a failure, unless it is one of the store. An outage must not change the result.
    fn note<T>(&mut self, result: Result<T, Failure>) -> Result<Option<T>, Failure> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(failure @ Failure::Bucket { .. }) => Err(failure),
            Err(failure) => {
                self.problems.push(failure);
                Ok(None)
            }
        }
    }
}

/// The linked files from where a snapshot begins, at least up to its reference.
struct Run {
    reference: Reference,
    changes: Vec<ChangeFile>,
    /// Why the next file cannot be used.
    failure: Option<Failure>,
}

impl Run {
    async fn open(chain: &Chain<'_>, name: SnapshotName) -> Result<Run, Failure> {
        let mut changes = Vec::new();
        extend(chain, name.number, &mut changes, |it| it.name.number >= name.number).await?;
        let reference = changes.iter().flat_map(ChangeFile::references).find(|it| it.name == name);
        match reference {
            Some(reference) if changes[0].first <= name.revision + 1 => {
                Ok(Run { reference, changes, failure: None })
            }
            _ => Err(chain.unreferenced(name)),
        }
    }

    fn last(&self) -> &ChangeFile {
        self.changes.last().expect("a file has the reference")
    }

    /// Says what is missing between this run and `target`.
    fn ends_before(&mut self, target: RestoreTarget) -> Failure {
        let ChangeFile { last, ended_ms, .. } = *self.last();
        let missing = match target {
            RestoreTarget::End => format!("revision {} to its end", last + 1),
            RestoreTarget::Revision(revision) => format!("revision {} to {revision}", last + 1),
            RestoreTarget::Time(time_ms) => {
                format!("changes from {} to {}", show_time(ended_ms), show_time(time_ms))
            }
        };
        let text = format!(
            "the archive has no {missing}; --salvage restores revision {last}, and discards all later writes"
        );
        match self.failure.take() {
            Some(Failure::Corrupt { path, why }) => {
                Failure::corrupt(path, format!("{why}, so {text}"))
            }
            Some(failure) => failure,
            None => Failure::Rejected(text),
        }
    }
}

/// Appends the files from the number `first` on, until one has a reference that `is_last` accepts, or
/// the run ends.
async fn extend(
    chain: &Chain<'_>,
    first: i64,
    changes: &mut Vec<ChangeFile>,
    is_last: impl Fn(&Reference) -> bool,
) -> Outcome {
    let mut files = pin!(chain.read_from(first));
    while let Some(file) = files.try_next().await? {
        if let Some(previous) = changes.last()
            && !file.follows(previous)?
        {
            break;
        }
        let is_done = file.references().any(|it| is_last(&it));
        changes.push(file);
        if is_done {
            break;
        }
    }
    Ok(())
}
