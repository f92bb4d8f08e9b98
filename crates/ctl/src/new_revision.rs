//! The revision at which a restored or recovered cluster continues.
//!
//! Clients may have seen revisions that the data lacks. If the cluster used those again, a resumed watch
//! would skip its writes without an error. So it continues above all of them, and compacts the rest.
//!
//! The data cannot tell which those are. Suppose that a backup at revision 10 is restored and raised by
//! a fixed 1000, and that clients then see revision 1020. If that cluster is lost too, a second restore
//! of the backup starts at 1010 again. The new revision is therefore the Unix time in microseconds. No
//! cluster that averages less than a million revisions a second overtakes that.

use std::ops::Range;

use cored_store::types::Revision;

use crate::failure::Failure;

/// What happens if revisions are used a second time.
pub const REUSE_RISK: &str = "a client that has seen later revisions can miss changes without \
    noticing, when it resumes a watch or trusts its cache";

/// A clock outside this range, in microseconds, is wrong. It begins in 2026 and ends in 2255, with the
/// integers that a double holds exactly. JavaScript, jq and Prometheus keep revisions in doubles.
const CLOCK_RANGE: Range<i64> = 1_767_225_600_000_000..1 << 53;

/// The default for `--bump-to`.
pub fn of_clock() -> Result<i64, Failure> {
    of_time(cored_os::unix_ms())
}

fn of_time(unix_ms: u64) -> Result<i64, Failure> {
    let revision = unix_ms.cast_signed().saturating_mul(1000);
    if CLOCK_RANGE.contains(&revision) {
        return Ok(revision);
    }
    Err(Failure::Rejected(
        "the new revision is the time in microseconds, but the clock of this machine is wrong. Set \
         it, or pass --bump-to or --keep-revision"
            .into(),
    ))
}

/// The distance from `known`, a revision that the source has had, to the new revision `to`. Fails unless
/// that is higher.
pub fn bump(known: i64, to: i64) -> Result<i64, Failure> {
    if to >= Revision::RESTORE_LIMIT.0 {
        return Err(Failure::Rejected("the resulting revision is too large".into()));
    }
    if to > known {
        return Ok(to - known);
    }
    Err(Failure::Rejected(format!(
        "the new revision {to} is not above {known}, which the source has had. By default it is the \
         time in microseconds, so check the clock. Otherwise pass --bump-to with a revision above \
         all that clients have seen, or --keep-revision"
    )))
}

/// The error for one of several members, each of which would read the clock at another time.
pub fn must_be_chosen() -> Failure {
    match of_clock() {
        Ok(revision) => Failure::Rejected(format!(
            "the members of a cluster must be restored to the same new revision. Pass \
             --bump-to={revision} for each of them: that is the time in microseconds, and ends the \
             watches of all earlier clusters. With --keep-revision instead, {REUSE_RISK}"
        )),
        Err(failure) => failure,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_yields_no_revision() {
        assert_eq!(of_time(1_800_000_000_123).ok(), Some(1_800_000_000_123_000));
        for unix_ms in [0, 86_400_000, (1 << 53) / 1000 + 1, u64::MAX] {
            assert!(of_time(unix_ms).is_err(), "{unix_ms}");
        }
    }
}
