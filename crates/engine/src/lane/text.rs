//! Human-readable rendering of a lane's log records.

use bytes::Buf as _;
use cored_store::redo::Reader;
use cored_store::types::{LaneId, Revision};

use super::{HEAD_BYTES, LogRecordKind};

/// Renders a log record, one line per redo record. Calls `show` with each line and its revision or
/// stamp, if any.
///
/// ```text
/// lane 0 entry 7 term 2: write at 5: put "a" (3 bytes)
/// ```
pub fn describe(
    lane: LaneId,
    kind: u8,
    record: &[u8],
    mut show: impl FnMut(Option<Revision>, &str),
) {
    let lane = lane.0;
    let Some((mut head, data)) = record.split_at_checked(HEAD_BYTES) else {
        return show(
            None,
            &format!("lane {lane}: a record of {} bytes is too short", record.len()),
        );
    };
    let _sequence = head.get_u64_le();
    let (term, index, vote) = (head.get_u64_le(), head.get_u64_le(), head.get_u64_le());
    match LogRecordKind::from_number(kind) {
        None => show(None, &format!("lane {lane}: a record of the unknown kind {kind}")),
        Some(LogRecordKind::HardState) => {
            let vote = if vote == 0 { "no vote".into() } else { format!("vote for {vote:x}") };
            show(None, &format!("lane {lane} term {term}: {vote}, committed up to entry {index}"));
        }
        Some(LogRecordKind::Reset) => {
            show(None, &format!("lane {lane} begins again after entry {index} of term {term}"));
        }
        Some(LogRecordKind::Entry) => {
            let entry = format!("lane {lane} entry {index} term {term}");
            if data.is_empty() {
                return show(None, &format!("{entry}: begins the term"));
            }
            let mut reader = Reader::new(data);
            loop {
                match reader.record() {
                    Ok(Some(record)) => show(record.at(), &format!("{entry}: {record}")),
                    Ok(None) => return,
                    Err(malformed) => return show(None, &format!("{entry}: {malformed}")),
                }
            }
        }
    }
}
