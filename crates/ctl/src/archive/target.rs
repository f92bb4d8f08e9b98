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

    /// Whether `moment` has a later time or a later revision.
    pub(super) fn is_before(self, moment: Moment) -> bool {
        !self.is_after(moment) && self != RestoreTarget::Revision(moment.revision)
    }
}

/// Returns the latest revision at `time_ms`, or `None` if the files end before. They must be linked.
///
/// The archiver's clock can jump, so times are not monotonic. Fails if the clock passed `time_ms`
/// more than once, or if the archiver was disconnected then and the source changed in the meantime.
pub fn revision_at(files: &[ChangeFile], time_ms: i64) -> Result<Option<i64>, Failure> {
    let time = show_time(time_ms);
    let mut revision = files[0].first - 1;
    let mut is_before = files[0].created_ms <= time_ms;
    // `first` is the current revision when the clock first passed `time_ms`. `last` is the revision
    // when the clock was last at or before `time_ms`. They differ if the clock was set back.
    let mut first = None;
    let mut last = revision;
    for record in files.iter().flat_map(ChangeFile::records) {
        if !matches!(record.kind, Kind::Changes | Kind::Latest | Kind::Snapshot) {
            continue;
        }
        if record.time_ms > time_ms {
            if is_before && record.kind == Kind::Latest && record.revision > revision {
                let latest = record.revision;
                return Err(Failure::Rejected(format!(
                    "the archiver was not connected at {time}. Revisions {} to {latest} came before \
                     {}. Choose a --revision from {revision} to {latest}",
                    revision + 1,
                    show_time(record.time_ms)
                )));
            }
            first.get_or_insert(revision);
        }
        is_before = record.time_ms <= time_ms;
        if record.kind == Kind::Changes {
            revision = record.revision;
        }
        if is_before {
            last = revision;
        }
    }
    match first {
        Some(first) if first != last => Err(Failure::Rejected(format!(
            "the clock of the archiver was set back, so it was {time} more than once: at revision \
             {first} and at {last}. Choose with --revision"
        ))),
        first => Ok(first),
    }
}
