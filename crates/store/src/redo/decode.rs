//! Zero-copy decoding of redo records.

use bytes::Bytes;

use super::fields::{DecodeError, Field, Reader, Tagged};
use super::{
    Change, Configuration, Control, DELETE, MEMBERS, MEMBERS_WITH_IDS, OTHERS, PART, PUT, Part,
    REVOKE, Record, WRITE, Write, standby,
};
use crate::format_version::{RECORDS, Release};
use crate::types::{LeaseId, Position, Revision};

/// A decoded record. `Write` is the form of `Record::Write` that borrows from the input; `ends` is
/// the lease that the record revokes. `Other` holds a control record or a membership.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RecordRef<'a> {
    Write { at: Position, ends: Option<LeaseId>, writes: Writes<'a> },
    Other(Record),
}

impl RecordRef<'_> {
    /// The record's position. A membership has none.
    pub fn at(&self) -> Option<Position> {
        match self {
            RecordRef::Write { at, .. }
            | RecordRef::Other(Record::Write { at, .. } | Record::Control { at, .. }) => Some(*at),
            RecordRef::Other(Record::Members(_)) => None,
        }
    }
}

/// Iterates over a record's writes, which were validated when the record was decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Writes<'a> {
    /// The first write, kept decoded because most records have only one.
    first: Option<WriteRef<'a>>,
    /// The number of writes after `first`. `bytes` holds their encoding.
    left: usize,
    bytes: &'a [u8],
    /// The place of these writes in a large revision; `None` if they are the whole revision.
    pub part: Option<Part>,
}

/// A key and its new version.
pub type WriteRef<'a> = (&'a [u8], ChangeRef<'a>);

/// The borrowed form of [`Change`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChangeRef<'a> {
    Put { value: &'a [u8], create: Revision, version: i64, lease: LeaseId },
    Delete,
}

impl Change {
    pub fn borrowed(&self) -> ChangeRef<'_> {
        match *self {
            Change::Put { ref value, create, version, lease } => {
                ChangeRef::Put { value, create, version, lease }
            }
            Change::Delete => ChangeRef::Delete,
        }
    }
}

impl<'a> ChangeRef<'a> {
    fn value(&self) -> &'a [u8] {
        match self {
            ChangeRef::Put { value, .. } => value,
            ChangeRef::Delete => &[],
        }
    }

    pub fn lease(&self) -> LeaseId {
        match self {
            ChangeRef::Put { lease, .. } => *lease,
            ChangeRef::Delete => LeaseId::NONE,
        }
    }
}

impl<'a> Writes<'a> {
    /// `bytes` must hold `count` valid writes.
    pub(super) fn encoded(count: usize, bytes: &'a [u8]) -> Writes<'a> {
        Writes { first: None, left: count, bytes, part: None }
    }

    /// Whether these writes complete their revision. Always true unless it is a large revision.
    pub fn is_last_part(&self) -> bool {
        self.part.is_none_or(|part| part.is_last)
    }

    /// The writes with their sub-revisions.
    pub fn numbered(self) -> impl Iterator<Item = (u32, WriteRef<'a>)> {
        (self.part.map_or(0, |part| part.first_sub)..).zip(self)
    }

    /// Approximate size of the remaining writes.
    pub fn len_bytes(&self) -> usize {
        let first = self.first.map_or(0, |(key, change)| key.len() + change.value().len());
        first + self.bytes.len()
    }

    pub fn to_vec(self) -> Vec<Write> {
        let owned = self.map(|(key, change)| {
            let change = match change {
                ChangeRef::Put { value, create, version, lease } => {
                    Change::Put { value: Bytes::copy_from_slice(value), create, version, lease }
                }
                ChangeRef::Delete => Change::Delete,
            };
            Write { key: Bytes::copy_from_slice(key), change }
        });
        owned.collect()
    }
}

impl<'a> Iterator for Writes<'a> {
    type Item = WriteRef<'a>;

    #[inline]
    fn next(&mut self) -> Option<WriteRef<'a>> {
        if let Some(first) = self.first.take() {
            return Some(first);
        }
        self.left = self.left.checked_sub(1)?;
        let mut reader = Reader::new(self.bytes);
        let write = reader.write().expect("checked when the record was read");
        self.bytes = &self.bytes[reader.at..];
        Some(write)
    }
}

/// Returns the revision and part header if the log entry holds a part of a large revision. O(1),
/// because a part is always the only record in its entry.
pub fn part_in(entry: &[u8]) -> Option<(Revision, Part)> {
    let mut reader = Reader::new(entry);
    let (PART, _) = reader.tag().ok()? else { return None };
    let revision = Revision::get(&mut reader).ok()?;
    let part = reader.part().ok()?;
    Some((revision, part))
}

/// Iterates over the records of a log entry. The entry must have been validated, which happens when
/// it is received or read from the log. Panics otherwise.
pub fn records_in(entry: &[u8]) -> impl Iterator<Item = RecordRef<'_>> {
    let mut reader = Reader::new(entry);
    std::iter::from_fn(move || reader.record().expect("a batch of redo records"))
}

impl<'a> Reader<'a> {
    /// Decodes the next record, or returns `None` at the end.
    pub fn record(&mut self) -> Result<Option<RecordRef<'a>>, DecodeError> {
        if self.is_at_end() {
            return Ok(None);
        }
        let (tag, others) = self.tag()?;
        if let MEMBERS | MEMBERS_WITH_IDS = tag {
            return Ok(Some(RecordRef::Other(Record::Members(self.members(tag)?))));
        }
        if !matches!(tag, WRITE | PART | REVOKE) && !Release::own().knows(RECORDS, tag) {
            return Err(DecodeError::Newer { tag });
        }
        let at = Position { revision: Field::get(self)?, others };
        let mut ends = None;
        let mut part = None;
        match tag {
            WRITE => {}
            PART => part = Some(self.part()?),
            REVOKE => ends = Some(LeaseId::get(self)?),
            _ => {
                let control = self.control(tag)?;
                return Ok(Some(RecordRef::Other(Record::Control { at, control })));
            }
        }
        Ok(Some(RecordRef::Write { at, ends, writes: Writes { part, ..self.writes()? } }))
    }

    /// The next record's tag, and its position's count of control records ([`Position::others`]).
    fn tag(&mut self) -> Result<(u8, u64), DecodeError> {
        match self.byte()? {
            OTHERS => {
                let others = self.number()?;
                Ok((self.byte()?, others))
            }
            tag => Ok((tag, 0)),
        }
    }

    fn members(&mut self, tag: u8) -> Result<Configuration, DecodeError> {
        let mut configuration = Configuration {
            version: Field::get(self)?,
            members: Field::get(self)?,
            joining: Field::get(self)?,
            ..Configuration::default()
        };
        if tag == MEMBERS_WITH_IDS {
            configuration.incarnation = Field::get(self)?;
            configuration.directory_ids = Vec::get(self)?.into_iter().collect();
        }
        if configuration.is_valid() { Ok(configuration) } else { Err(self.malformed()) }
    }

    fn control(&mut self, tag: u8) -> Result<Control, DecodeError> {
        let control = standby::from_old_record(Control::get_fields(tag, self)?);
        match &control {
            Control::Map { ranges, .. } => {
                let has_all_keys = ranges.first().is_some_and(|(start, _)| start.is_empty());
                if !has_all_keys || !ranges.is_sorted_by(|(start, _), (next, _)| start < next) {
                    return Err(self.malformed());
                }
            }
            // The cluster has moved to a newer release than this binary's, so later records may use
            // formats that it cannot read.
            Control::Version(version) if version.release > Release::own() => {
                return Err(DecodeError::Newer { tag });
            }
            _ => {}
        }
        Ok(control)
    }

    fn part(&mut self) -> Result<Part, DecodeError> {
        let first_sub = u32::try_from(self.number()?).map_err(|_| self.malformed())?;
        Ok(Part { first_sub, is_last: Field::get(self)? })
    }

    fn writes(&mut self) -> Result<Writes<'a>, DecodeError> {
        let count = self.count()?;
        let first = if count > 0 { Some(self.write()?) } else { None };
        let from = self.at;
        let left = count.saturating_sub(1);
        for _ in 0..left {
            self.write()?;
        }
        Ok(Writes { first, left, bytes: &self.bytes[from..self.at], part: None })
    }

    #[inline]
    fn write(&mut self) -> Result<WriteRef<'a>, DecodeError> {
        let tag = self.byte()?;
        let key = self.string()?;
        let change = match tag {
            PUT => ChangeRef::Put {
                value: self.string()?,
                create: Field::get(self)?,
                version: Field::get(self)?,
                lease: Field::get(self)?,
            },
            DELETE => ChangeRef::Delete,
            _ => return Err(self.malformed()),
        };
        Ok((key, change))
    }
}
