//! The request with which a member asks a peer for its checkpoint, or for values that it has lost.

use std::collections::BTreeSet;
use std::io::{self, Read};

use bytes::{Buf as _, BufMut as _, Bytes, TryGetError};
use cored_engine::checkpoint_format::{ALIGN_BYTES, Manifest};
use cored_store::mvcc::VersionId;
use cored_store::mvcc::checkpoint::{Contents, SegmentId, SegmentRef};
use cored_store::probe::probe_if;
use cored_store::types::{LaneId, Position, Revision};

/// However much memory a member has, it asks for lost values only until they take this much.
pub(super) const LOST_BYTES_MAX: usize = 64 << 20;

/// It also stops once the list of their keys takes this much, because the peer holds that list, and
/// may have less memory.
pub(super) const LOST_KEYS_BYTES_MAX: usize = 4 << 20;

/// Why a member needs a peer's checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It is new. With `must_lead`, only the leader may send.
    Join { must_lead: bool },
    /// It is missing entries of `lane`, which the peer has evicted up to `index`.
    CatchUp { lane: LaneId, index: u64 },
    /// It has lost values, or a block.
    Repair,
}

/// A copy of a segment that the requester has. The ID says which segment it is, and the rest that
/// the copy is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::checkpoints) struct SegmentCopy {
    pub number: u32,
    /// A request never offers a segment that has none.
    pub id: Option<SegmentId>,
    /// The size and the CRC-32C of the file, with its padding.
    pub len: u32,
    pub crc: u32,
}

impl SegmentCopy {
    pub(in crate::checkpoints) fn of(descriptor: &SegmentRef) -> SegmentCopy {
        let padding = (descriptor.len.wrapping_neg() % ALIGN_BYTES as u32) as usize;
        let crc = crc32c::crc32c_append(descriptor.crc, &[0; ALIGN_BYTES as usize][..padding]);
        let len = descriptor.len.wrapping_add(padding as u32);
        SegmentCopy { number: descriptor.number, id: descriptor.id, len, crc }
    }
}

/// A request for a checkpoint.
///
/// ```text
/// offset  size  field, little-endian
///      0     1  purpose   0: join; 1: join, only from the leader; 2: catch up; 3: repair
///      1     2  lane      to catch up, else 0
///      3     8  index     likewise
///     11    16  own       position of the requester's checkpoint: revision, other records
///     27     4  crc32c    over all preceding bytes
///     31     4  length    of the next three fields
///     35     8  space     the bytes that the requester has room for
///     43     …  segments  count (4), then each number (4), ID (8), length (4), crc32c (4). The requester has these
///      .     …  values    each revision (8), sub-revision (4), key length (4), key. It wants only these
///      .     4  crc32c    over all preceding bytes
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    pub(super) purpose: Purpose,
    pub(super) own: Position,
    /// `u64::MAX` if it is unknown.
    pub(super) space_bytes: u64,
    pub(super) segments: BTreeSet<SegmentCopy>,
    pub(super) values: Vec<(VersionId, Bytes)>,
}

impl Request {
    pub(super) fn new(purpose: Purpose, own: Position) -> Request {
        Request {
            purpose,
            own,
            space_bytes: u64::MAX,
            segments: BTreeSet::new(),
            values: Vec::new(),
        }
    }

    /// Whether the response omits this segment.
    pub(super) fn omits(&self, descriptor: &SegmentRef) -> bool {
        self.segments.contains(&SegmentCopy::of(descriptor))
    }

    /// The size of the blocks and segments in a response with `contents`.
    pub(super) fn response_bytes(&self, contents: &Contents) -> u64 {
        let segments = contents.segments.iter().filter(|descriptor| !self.omits(descriptor));
        let lengths = contents
            .all_blocks()
            .map(|descriptor| descriptor.len)
            .chain(segments.map(|descriptor| descriptor.len));
        lengths.map(|len| u64::from(len).next_multiple_of(ALIGN_BYTES)).sum()
    }

    pub fn encode(&self) -> Vec<u8> {
        let (purpose, lane, index) = match self.purpose {
            Purpose::Join { must_lead } => (must_lead.into(), 0, 0),
            Purpose::CatchUp { lane, index } => (2, lane.0, index),
            Purpose::Repair => (3, 0, 0),
        };
        let mut out = vec![purpose];
        out.put_u16_le(lane);
        [index, self.own.revision.0 as u64, self.own.others]
            .iter()
            .for_each(|it| out.put_u64_le(*it));
        out.put_u32_le(crc32c::crc32c(&out));
        let mut lists = Vec::new();
        lists.put_u64_le(self.space_bytes);
        lists.put_u32_le(self.segments.len() as u32);
        for segment in &self.segments {
            lists.put_u32_le(segment.number);
            lists.put_u64_le(SegmentId::encode(segment.id));
            lists.put_u32_le(segment.len);
            lists.put_u32_le(segment.crc);
        }
        for ((revision, sub), key) in &self.values {
            lists.put_i64_le(revision.0);
            lists.put_u32_le(*sub);
            lists.put_u32_le(key.len() as u32);
            lists.put_slice(key);
        }
        out.put_u32_le(lists.len() as u32);
        out.put_slice(&lists);
        out.put_u32_le(crc32c::crc32c(&out));
        out
    }

    pub fn read(from: &mut impl Read) -> io::Result<Request> {
        let mut bytes = vec![0; 31];
        from.read_exact(&mut bytes)?;
        let mut head = &bytes[..];
        let purpose = head.get_u8();
        let lane = LaneId(head.get_u16_le());
        let index = head.get_u64_le();
        let purpose = match purpose {
            0 | 1 => Purpose::Join { must_lead: purpose == 1 },
            2 => Purpose::CatchUp { lane, index },
            _ => Purpose::Repair,
        };
        let own = Position { revision: Revision(head.get_i64_le()), others: head.get_u64_le() };
        let mut request = Request::new(purpose, own);
        let mut len = [0; 4];
        from.read_exact(&mut len)?;
        bytes.extend(len);
        let len = u64::from(u32::from_le_bytes(len)).min(4 * LOST_BYTES_MAX as u64);
        from.take(len + 4).read_to_end(&mut bytes)?;
        let lists = bytes.get(35..bytes.len() - 4).unwrap_or_default();
        request.read_lists(lists).map_err(|_| io::ErrorKind::InvalidData)?;
        // This also verifies the checksums.
        if request.encode() == bytes { Ok(request) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    fn read_lists(&mut self, mut bytes: &[u8]) -> Result<(), TryGetError> {
        self.space_bytes = bytes.try_get_u64_le()?;
        for _ in 0..bytes.try_get_u32_le()? {
            let number = bytes.try_get_u32_le()?;
            let id = SegmentId::decode(bytes.try_get_u64_le()?);
            let len = bytes.try_get_u32_le()?;
            let crc = bytes.try_get_u32_le()?;
            self.segments.insert(SegmentCopy { number, id, len, crc });
        }
        while !bytes.is_empty() {
            let id = (Revision(bytes.try_get_i64_le()?), bytes.try_get_u32_le()?);
            let len = bytes.try_get_u32_le()? as usize;
            self.values.push((id, bytes.copy_to_bytes(len.min(bytes.len()))));
        }
        Ok(())
    }

    /// Whether the requester can use this checkpoint. It must not be older than its own, because its
    /// logs may hold nothing before that.
    pub(super) fn is_met_by(&self, manifest: &Manifest) -> bool {
        let has_entries = match self.purpose {
            Purpose::CatchUp { lane, index } => {
                manifest.cuts.get(usize::from(lane.0)).is_some_and(|cut| cut.index >= index)
            }
            Purpose::Join { .. } | Purpose::Repair => true,
        };
        probe_if(
            "a peer has only an older checkpoint",
            has_entries && manifest.position() < self.own,
        );
        has_entries && manifest.position() >= self.own
    }
}
