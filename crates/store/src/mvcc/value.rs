//! A version's value: either its bytes, or its place in a checkpoint file.

/// The size of an encoded [`Place`].
pub(super) const PLACE_BYTES: usize = 20;

/// A value as readers see it. Its length is always known.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Value<'a> {
    Loaded(&'a [u8]),
    /// The value is in a file. [`Store::read_value`](super::Store::read_value) gets its bytes.
    Stored([u8; PLACE_BYTES]),
}

impl<'a> Value<'a> {
    pub const EMPTY: Value<'static> = Value::Loaded(&[]);

    #[inline]
    pub fn len(self) -> usize {
        match self {
            Value::Loaded(bytes) => bytes.len(),
            Value::Stored(place) => Place::decode(&place).len as usize,
        }
    }

    pub fn is_empty(self) -> bool {
        self.len() == 0
    }

    /// # Panics
    /// If the value was not loaded.
    #[inline]
    pub fn bytes(self) -> &'a [u8] {
        match self {
            Value::Loaded(bytes) => bytes,
            Value::Stored(_) => panic!("a value was used before it was read from the disk"),
        }
    }
}

/// Where a value is stored. Places differ between members, so nothing replicated may depend on one.
///
/// ```text
/// offset  size  field, little-endian
///      0     4  segment   its number in the manifest
///      4     8  offset    in that segment
///     12     4  len
///     16     4  crc32c    of the value
/// ```
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Place {
    pub segment: u32,
    pub offset: u64,
    pub len: u32,
    pub crc: u32,
}

impl Place {
    pub(super) fn of(segment: u32, offset: u64, value: &[u8]) -> Place {
        let len = u32::try_from(value.len()).expect("values are bounded by the request size");
        Place { segment, offset, len, crc: crc32c::crc32c(value) }
    }

    #[inline]
    pub(super) fn decode(bytes: &[u8; PLACE_BYTES]) -> Place {
        let word = |at: usize| u32::from_le_bytes(*bytes[at..].first_chunk().expect("in range"));
        let offset = u64::from(word(4)) | u64::from(word(8)) << 32;
        Place { segment: word(0), offset, len: word(12), crc: word(16) }
    }

    pub(super) fn encode(self) -> [u8; PLACE_BYTES] {
        let mut bytes = [0; PLACE_BYTES];
        bytes[..4].copy_from_slice(&self.segment.to_le_bytes());
        bytes[4..12].copy_from_slice(&self.offset.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.len.to_le_bytes());
        bytes[16..].copy_from_slice(&self.crc.to_le_bytes());
        bytes
    }

    pub fn end(self) -> u64 {
        self.offset.saturating_add(self.len.into())
    }

    /// Whether `bytes` have the length and the CRC of the value that was stored here.
    pub fn matches(self, bytes: &[u8]) -> bool {
        bytes.len() == self.len as usize && crc32c::crc32c(bytes) == self.crc
    }
}
