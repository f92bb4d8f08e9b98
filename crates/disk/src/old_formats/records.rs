//! The redo records of 0.1 and 0.2. They have today's tags and fields, with two differences.
//!
//! - Control records take no position. The revision in such a record is the latest one at the time,
//!   so it orders the record among the writes.
//! - The epoch record has the tag 8, and the term of each lane's barrier.

use cored_store::redo::fields::Field;
use cored_store::redo::{Configuration, Control, DecodeError, Reader, Record, RecordRef, Writes};
use cored_store::types::{LeaseId, Revision};

const EPOCH: u8 = 8;

pub(super) enum OldRecord<'a> {
    Write { at: Revision, writes: Writes<'a> },
    Control { at: Revision, control: Control },
    Epoch(OldEpoch),
    Members(Configuration),
}

#[derive(Clone, Debug, Default)]
pub(super) struct OldEpoch {
    pub number: u64,
    /// The records of earlier epochs above this revision are void.
    pub resume: Revision,
    /// For each lane, the index and the term of the entry that starts this epoch there.
    pub barriers: Vec<(u64, u64)>,
}

/// Decodes an entry, or a manifest's control state. The revocation of a lease becomes a write, if the
/// lease had keys, and a control record.
pub(super) fn decode(bytes: &[u8]) -> Result<Vec<OldRecord<'_>>, DecodeError> {
    let mut records = Vec::new();
    let mut reader = Reader::new(bytes);
    while !reader.is_at_end() {
        if bytes[reader.at()] == EPOCH {
            reader.byte()?;
            let number = Field::get(&mut reader)?;
            let resume = Field::get(&mut reader)?;
            let barriers = Field::get(&mut reader)?;
            records.push(OldRecord::Epoch(OldEpoch { number, resume, barriers }));
            continue;
        }
        match reader.record()? {
            Some(RecordRef::Write { at, ends, writes }) => {
                let at = at.revision;
                if writes.numbered().next().is_some() {
                    records.push(OldRecord::Write { at, writes });
                }
                let revoke = |lease: LeaseId| Control::Revoke(vec![lease]);
                records.extend(ends.map(|lease| OldRecord::Control { at, control: revoke(lease) }));
            }
            Some(RecordRef::Other(Record::Control { at, control })) => {
                records.push(OldRecord::Control { at: at.revision, control });
            }
            Some(RecordRef::Other(Record::Members(members))) => {
                records.push(OldRecord::Members(members));
            }
            Some(RecordRef::Other(Record::Write { .. })) | None => return Err(reader.malformed()),
        }
    }
    Ok(records)
}
