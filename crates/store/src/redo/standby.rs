//! Encodes changes of the standby's state.
//!
//! Releases before 0.6 could log them as an alarm or a member record of member 0. Members that start
//! on such logs send those entries to each other unchanged, so this module still decodes them.

use super::Control;
use crate::standby::{Progress, SourceRecord, StandbyChange};

/// The alarm type with which an old record marks a standby.
pub(super) const ALARM: i32 = i32::MIN + 1;

crate::variants! { StandbyChange {
    0 Start,
    1 Report { cluster_id, caught_up_ms, progress, members },
    2 Promote,
} }

crate::variants! { Progress {
    0 Replicating,
    1 TakingOver,
    2 Failing(reason),
    3 Diverged(reason),
} }

crate::fields! { SourceRecord { identity, caught_up_ms, progress, fences } }

/// What an old record stands for. Any other record is returned as it is.
pub(super) fn from_old_record(control: Control) -> Control {
    match control {
        Control::Alarm { member: 0, alarm: ALARM, on } => {
            Control::Standby(if on { StandbyChange::Start } else { StandbyChange::Promote })
        }
        // It describes the source, which no longer matters after the takeover.
        Control::Member(member) if member.id == 0 => Control::NoOp,
        control => control,
    }
}
