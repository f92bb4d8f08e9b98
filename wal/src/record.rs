//! The on-disk format of records. A record is stored as one checksummed *frame*, or as several if
//! it is larger than a group (the frames of one disk write).

use crate::buffer::Buffer;
use crate::segment::Key;

pub const PAYLOAD_BYTES_MAX: usize = 1 << 30;

pub const HEADER_BYTES: usize = 40;

/// Frames start at multiples of this.
pub const FRAME_ALIGN: usize = 8;

const _: () = assert!(HEADER_BYTES.is_multiple_of(FRAME_ALIGN), "payloads must start aligned too");

/// The number of a record in its log, counting from 1. Zero means "none yet". If recovery finds
/// only the first frames of a record, it drops the record but does not reuse its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Sequence(pub u64);

/// Marks the first frame of a record.
pub const FIRST: u8 = 1;
/// Marks the last frame of a record.
pub const LAST: u8 = 2;
/// Marks carried state (see `Log::set_carry`), which is repeated at the start of each segment, one
/// frame per lane and kind. The last of these frames also has [`LAST`].
pub const CARRY: u8 = 4;
/// Marks a seal: a frame without payload, which an idle log writes. The seal's `acked_through`
/// tells recovery that the last records were durable.
pub const SEAL: u8 = 8;

/// The bytes before the payload of every frame, little-endian.
///
/// ```text
/// offset  size  field
///      0     4  crc32c         over bytes 4..40 and the payload, seeded by the segment's `Key`
///      4     4  tag            from that `Key`; tells this segment's frames from stale ones
///      8     8  sequence       of the record; in carried state and seals, of the last record begun
///     16     8  acked_through  every record up to this was durable when the frame was written
///     24     4  previous       crc32c of the log's previous frame; 0 in the log's first frame
///     28     4  len_bytes      payload in this frame
///     32     2  lane           the caller's; see `Log::append`
///     34     1  kind           the caller's too
///     35     1  flags          first 1, last 2, carry 4 (6 in the last carry frame), seal 8
///     36     4  place          the frame's intended offset in its file, in units of 8 bytes
///     40   len  payload        then zeros up to the next multiple of 8
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct Header {
    pub sequence: u64,
    pub acked_through: u64,
    pub previous: u32,
    pub len_bytes: u32,
    pub lane: u16,
    pub kind: u8,
    /// [`FIRST`], [`LAST`], [`CARRY`], [`SEAL`].
    pub flags: u8,
    /// The frame's intended offset in its file, in units of [`FRAME_ALIGN`].
    pub place: u32,
}

impl Header {
    /// Whether the frame was written for this file offset. Detects misdirected writes.
    pub fn belongs_at(&self, offset_bytes: u64) -> bool {
        u64::from(self.place) * FRAME_ALIGN as u64 == offset_bytes
    }
}

/// A frame with a valid tag, flags and checksum. It may still be at the wrong offset, or not follow
/// the previous frame.
#[derive(Clone, Copy, Debug)]
pub struct Frame<'a> {
    pub header: Header,
    /// The checksum, which the next frame repeats as `previous`.
    pub crc: u32,
    pub payload: &'a [u8],
}

/// Size of a frame with this much payload, padding included.
pub fn frame_bytes(payload_bytes: usize) -> usize {
    (HEADER_BYTES + payload_bytes).next_multiple_of(FRAME_ALIGN)
}

/// Appends a frame header to a group. Fields that are only known at write time (checksum, tag,
/// `acked_through`, `previous`, `place`) stay zero until [`finish`]. The caller must then append
/// exactly `header.len_bytes` and pad to [`FRAME_ALIGN`].
pub(crate) fn begin(buffer: &mut Buffer, header: &Header) {
    let mut bytes = [0; HEADER_BYTES];
    bytes[8..16].copy_from_slice(&header.sequence.to_le_bytes());
    bytes[28..32].copy_from_slice(&header.len_bytes.to_le_bytes());
    bytes[32..34].copy_from_slice(&header.lane.to_le_bytes());
    bytes[34] = header.kind;
    bytes[35] = header.flags;
    buffer.extend(&bytes);
}

/// Fills in the missing header fields of all frames of a group that will be written at
/// `offset_bytes` of its file. `previous` is the checksum of the frame before the group. Returns
/// the checksum of the group's last frame.
pub(crate) fn finish(
    group: &mut [u8],
    key: Key,
    offset_bytes: u64,
    acked_through: u64,
    mut previous: u32,
) -> u32 {
    let first_place = offset_bytes as usize / FRAME_ALIGN;
    let mut at = 0;
    while at < group.len() {
        let frame = &mut group[at..];
        let len_bytes = read_u32(frame, 28) as usize;
        let place = u32::try_from(first_place + at / FRAME_ALIGN).expect("at most 1 GiB");
        frame[4..8].copy_from_slice(&key.tag.to_le_bytes());
        frame[16..24].copy_from_slice(&acked_through.to_le_bytes());
        frame[24..28].copy_from_slice(&previous.to_le_bytes());
        frame[36..40].copy_from_slice(&place.to_le_bytes());
        previous = crc32c::crc32c_append(key.seed, &frame[4..HEADER_BYTES + len_bytes]);
        frame[0..4].copy_from_slice(&previous.to_le_bytes());
        at += frame_bytes(len_bytes);
    }
    previous
}

/// Whether the bytes at `at` carry this segment's tag. Does not verify the checksum.
pub fn has_tag(bytes: &[u8], at: usize, key: Key) -> bool {
    bytes.len() >= at + HEADER_BYTES && read_u32(bytes, at + 4) == key.tag
}

/// Decodes the frame at `at` if its tag, flags and checksum are valid. Does not check whether it
/// belongs at that offset.
pub fn decode(bytes: &[u8], at: usize, key: Key) -> Option<Frame<'_>> {
    if !has_tag(bytes, at, key) {
        return None;
    }
    let frame = &bytes[at..];
    let header = header(frame);
    let end = HEADER_BYTES.checked_add(header.len_bytes as usize)?;
    if end > frame.len() || !is_sane(&header) {
        return None;
    }
    let crc = read_u32(frame, 0);
    if crc != crc32c::crc32c_append(key.seed, &frame[4..end]) {
        return None;
    }
    Some(Frame { header, crc, payload: &frame[HEADER_BYTES..end] })
}

/// Parses a header without validating it. `frame` must hold at least [`HEADER_BYTES`].
pub(crate) fn header(frame: &[u8]) -> Header {
    Header {
        sequence: read_u64(frame, 8),
        acked_through: read_u64(frame, 16),
        previous: read_u32(frame, 24),
        len_bytes: read_u32(frame, 28),
        lane: u16::from_le_bytes([frame[32], frame[33]]),
        kind: frame[34],
        flags: frame[35],
        place: read_u32(frame, 36),
    }
}

/// Whether the flags are a valid combination, and `acked_through` covers only earlier records.
fn is_sane(header: &Header) -> bool {
    match header.flags {
        flags if flags & !(FIRST | LAST) == 0 => header.acked_through < header.sequence,
        SEAL => header.len_bytes == 0 && header.acked_through <= header.sequence,
        flags if flags & !LAST == CARRY => header.acked_through <= header.sequence,
        _ => false,
    }
}

fn read_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn read_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn two_frames(key: Key) -> Buffer {
        let mut buffer = Buffer::with_capacity(4096);
        for (sequence, payload) in [(7, b"seven".as_slice()), (8, b"")] {
            let header = Header {
                sequence,
                len_bytes: payload.len() as u32,
                lane: 3,
                kind: 9,
                flags: FIRST | LAST,
                ..Header::default()
            };
            begin(&mut buffer, &header);
            buffer.extend(payload);
            buffer.pad_to(FRAME_ALIGN);
        }
        finish(&mut buffer, key, 8192, 6, 77);
        buffer
    }

    #[test]
    fn frames_round_trip_and_chain_their_checksums() {
        let key = Key::new(1, 2, 3, 4);
        let bytes = two_frames(key);
        let first = decode(&bytes, 0, key).expect("valid");
        assert_eq!(first.payload, b"seven");
        assert_eq!(first.header.previous, 77);
        assert!(first.header.belongs_at(8192) && !first.header.belongs_at(4096));
        assert_eq!((first.header.lane, first.header.kind), (3, 9));
        let second = decode(&bytes, frame_bytes(5), key).expect("valid");
        assert_eq!(second.header.previous, first.crc);
        assert!(second.header.belongs_at(8192 + frame_bytes(5) as u64));
        assert_eq!(second.header.acked_through, 6);
        assert_eq!(second.payload, b"");
    }

    #[test]
    fn a_frame_is_valid_for_one_use_of_one_file_only() {
        let bytes = two_frames(Key::new(1, 2, 3, 4));
        for other in
            [Key::new(0, 2, 3, 4), Key::new(1, 3, 3, 4), Key::new(1, 2, 4, 4), Key::new(1, 2, 3, 5)]
        {
            assert!(decode(&bytes, 0, other).is_none());
        }
    }

    #[test]
    fn zeros_do_not_decode_as_a_frame() {
        assert!(decode(&[0; 4096], 0, Key::new(0, 0, 0, 0)).is_none());
    }
}
