//! Human-readable rendering of a lane's log records.

use cored_store::redo::Reader;
use cored_store::types::{LaneId, Revision};

use super::{LogRecord, LogRecordKind};

/// Renders a log record, one line per redo record. Calls `show` with each line and the revision of
/// its position, if any.
///
/// ```text
/// lane 0 entry 7 term 2: write at 5+1: put "a" (3 bytes)
/// ```
pub fn describe(lane: LaneId, record: &LogRecord, mut show: impl FnMut(Option<Revision>, &str)) {
    let lane = lane.0;
    let [term, index, commit] = record.fields();
    if record.kind == LogRecordKind::HardState {
        // In a hard state, `index` holds the ID of the member voted for, or 0.
        let vote = if index == 0 { "no vote".into() } else { format!("vote for {index:x}") };
        let state = format!("lane {lane} term {term}: {vote}, committed up to entry {commit}");
        return match record.watermark() {
            Some(watermark) => show(None, &format!("{state}, watermark {watermark}")),
            None => show(None, &state),
        };
    }
    let entry = format!("lane {lane} entry {index} term {term}");
    if record.body.is_empty() {
        return show(None, &format!("{entry}: begins the term"));
    }
    let mut reader = Reader::new(&record.body);
    loop {
        match reader.record() {
            Ok(Some(redo)) => show(redo.at().map(|at| at.revision), &format!("{entry}: {redo}")),
            Ok(None) => return,
            Err(malformed) => return show(None, &format!("{entry}: {malformed}")),
        }
    }
}
