//! The point to which an archive is restored, and the revision that was current at a given time.

use cored_os::timestamp;

use super::changes::{ChangeFile, Extent, Kind, Record};
use super::directory::Files;
use crate::failure::Failure;

/// A restore target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestoreTarget {
    End,
    /// Milliseconds since the Unix epoch.
    Time(i64),
    Revision(i64),
}

impl RestoreTarget {
    pub(super) fn revision(self, files: &Files) -> Result<i64, Failure> {
        match self {
            RestoreTarget::Revision(revision) => Ok(revision),
            RestoreTarget::End => files.end(),
            RestoreTarget::Time(time_ms) => revision_at(files.changes_from(0), time_ms),
        }
    }
}

/// Returns the latest revision at `time_ms`.
///
/// The archiver's clock can jump, so times are not monotonic. Fails if the clock passed `time_ms`
/// more than once, or if the archiver was disconnected then and the source changed in the meantime.
fn revision_at(
    files: impl Iterator<Item = Result<ChangeFile, Failure>>,
    time_ms: i64,
) -> Result<i64, Failure> {
    let rejected = |text: String| Err(Failure::Rejected(text));
    let shown = |ms: i64| timestamp(ms.max(0).cast_unsigned() * 1000);
    let time = shown(time_ms);
    let mut begin_ms = None;
    let mut end_ms = i64::MIN;
    // `first` is the current revision when the clock first passed `time_ms`. `last` is the revision
    // when the clock was last at or before `time_ms`. They differ if the clock was set back.
    let mut first = None;
    let mut last = None;
    let mut revision = 0;
    for file in files {
        let file = file?;
        let Extent { last: last_of_file, earliest_ms, latest_ms } = file.extent;
        begin_ms.get_or_insert(earliest_ms);
        end_ms = end_ms.max(latest_ms);
        if last.is_some() && first.is_none() && file.first > revision + 1 && earliest_ms > time_ms {
            let from = revision + 1;
            let through = file.first - 1;
            return rejected(format!(
                "the archive has no revision {from} to {through}, from around {time}"
            ));
        }
        revision = file.first - 1;
        if latest_ms <= time_ms {
            revision = last_of_file;
            last = Some(last_of_file);
            continue;
        }
        if earliest_ms > time_ms {
            first.get_or_insert(revision);
            revision = last_of_file;
            continue;
        }
        last = Some(revision);
        let mut is_before = true;
        for Record { kind, time_ms: at_ms, revision: record_revision, .. } in file.records() {
            if at_ms > time_ms {
                if is_before && kind == Kind::Latest && record_revision > revision {
                    return rejected(format!(
                        "the archiver was not connected at {time}. Revisions {} to {record_revision} came before {}. Choose a \
                         --revision from {revision} to {record_revision}",
                        revision + 1,
                        shown(at_ms)
                    ));
                }
                first.get_or_insert(revision);
            }
            is_before = at_ms <= time_ms;
            if kind == Kind::Changes {
                revision = record_revision;
            }
            if is_before {
                last = Some(revision);
            }
        }
    }
    match (first, last) {
        (Some(first), Some(last)) if first == last => Ok(first),
        (Some(first), Some(last)) => rejected(format!(
            "the clock of the archiver was set back, so it was {time} more than once: at revision {first} and at {last}. \
             Choose with --revision"
        )),
        (None, Some(last)) => rejected(format!(
            "the archive ends at {} with revision {last}, before {time}",
            shown(end_ms)
        )),
        (_, None) => match begin_ms {
            Some(ms) => rejected(format!("the archive begins at {}, after {time}", shown(ms))),
            None => rejected("the archive has no times yet; choose a --revision".into()),
        },
    }
}
