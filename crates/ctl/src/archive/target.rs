//! The point to which an archive is restored, and the revision that was current at a given time.

use super::changes::{ChangeFile, Kind, Moment, show_time};
use crate::failure::Failure;

/// A restore target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    End,
    /// Milliseconds since the Unix epoch.
    Time(i64),
    /// The moment at which this revision was written.
    Revision(i64),
}

impl RestoreTarget {
    /// Whether what happened during the revision of `moment`, and by its time, precedes this point.
    pub(super) fn is_after(self, moment: Moment) -> bool {
        match self {
            RestoreTarget::End => true,
            RestoreTarget::Time(time_ms) => moment.time_ms <= time_ms,
            RestoreTarget::Revision(revision) => moment.revision < revision,
        }
    }
}

/// An archiver that gets a revision within this time of hearing of it is keeping up.
const DELAY_MAX_MS: i64 = 1000;

/// Returns the latest revision at `time_ms`, or `None` if the files end before. They must be linked.
///
/// A revision has the time at which it reached the archiver. That says little about the source while
/// the archiver was disconnected, stalled or catching up, so this fails for such a time. It also fails if the
/// archiver's clock has jumped, and passed `time_ms` more than once.
pub fn revision_at(files: &[ChangeFile], time_ms: i64) -> Result<Option<i64>, Failure> {
    let time = show_time(time_ms);
    let mut revision = files[0].first - 1;
    let mut is_before = files[0].created_ms <= time_ms;
    // `first` is the current revision when the clock first passed `time_ms`. `last` is the revision
    // when the clock was last at or before `time_ms`. They differ if the clock was set back.
    let mut first = None;
    let mut last = revision;
    // The highest revision that the source is known to have had by `time_ms`.
    let mut known = revision;
    for record in files.iter().flat_map(ChangeFile::records) {
        if !matches!(record.kind, Kind::Changes | Kind::Latest | Kind::Snapshot) {
            continue;
        }
        if record.time_ms > time_ms {
            if is_before && record.ends_absence() && record.revision > revision.max(known) {
                let why = format!("the archiver was not connected at {time}");
                return Err(offer_nearest(files, &why, revision, record.revision));
            }
            first.get_or_insert(revision);
        }
        if record.ends_stall_at(time_ms) {
            // The poll after this record shows how far the source has come meanwhile.
            let records = files.iter().flat_map(ChangeFile::records);
            let soon = records.filter(|it| it.time_ms <= record.time_ms + 2 * DELAY_MAX_MS);
            let latest = soon.map(|it| it.revision).fold(record.revision, i64::max);
            return Err(offer_nearest(
                files,
                &format!("the archiver was stalled at {time}"),
                last,
                latest,
            ));
        }
        is_before = record.time_ms <= time_ms;
        if record.kind == Kind::Changes {
            revision = record.revision;
        }
        if is_before {
            last = revision;
            known = known.max(record.revision);
        }
    }
    let has_reached = first.is_some() || files.last().is_some_and(|it| it.ended_ms == time_ms);
    match first {
        Some(first) if first != last => Err(Failure::Rejected(format!(
            "the clock of the archiver was set back, so it was {time} more than once: at revision \
             {first} and at {last}. Choose with --revision"
        ))),
        _ if !has_reached => Ok(None),
        _ if known == last
            || arrival_ms(files, known).is_some_and(|ms| ms <= time_ms + DELAY_MAX_MS) =>
        {
            Ok(Some(known))
        }
        _ => {
            let why = format!("the archiver was catching up at {time}");
            Err(offer_nearest(files, &why, last, known))
        }
    }
}

/// When `revision` reached the archiver, if the files have it.
fn arrival_ms(files: &[ChangeFile], revision: i64) -> Option<i64> {
    let mut records = files.iter().flat_map(ChangeFile::records);
    Some(records.find(|it| it.kind == Kind::Changes && it.revision == revision)?.time_ms)
}

/// The error for a time at which the archiver had the revision `had`, and the source up to `latest`.
fn offer_nearest(files: &[ChangeFile], why: &str, had: i64, latest: i64) -> Failure {
    let end = files.last().map_or(had, |file| file.last).min(latest);
    let mut text = format!(
        "{why}: it had revision {had}, and the source was then found at {latest}. The nearest point \
         before is --revision {had}, which discards the writes after it"
    );
    if end == latest {
        text += &format!(". The nearest point after is --revision {latest}");
    } else if end > had {
        text += &format!(
            ". The last point is --revision {end}, which discards {} revisions",
            latest - end
        );
    }
    Failure::Rejected(text)
}
