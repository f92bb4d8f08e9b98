//! Encoding and decoding of the integers and byte strings in a manifest.

use bytes::{Buf, BufMut};

/// The input is truncated or invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("malformed at byte {offset_bytes}")]
pub struct DecodeError {
    pub offset_bytes: usize,
}

/// Appends a byte string with a four-byte length prefix.
pub(super) fn put_string(out: &mut Vec<u8>, string: &[u8]) {
    out.put_u32_le(u32::try_from(string.len()).expect("keys and control records are below 4 GiB"));
    out.put_slice(string);
}

pub(super) struct Reader<'a> {
    rest: &'a [u8],
    len: usize,
}

impl<'a> Reader<'a> {
    pub(super) fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes, len: bytes.len() }
    }

    pub(super) fn u32(&mut self) -> Result<u32, DecodeError> {
        self.rest.try_get_u32_le().map_err(|_| self.malformed())
    }

    pub(super) fn u64(&mut self) -> Result<u64, DecodeError> {
        self.rest.try_get_u64_le().map_err(|_| self.malformed())
    }

    pub(super) fn i64(&mut self) -> Result<i64, DecodeError> {
        self.rest.try_get_i64_le().map_err(|_| self.malformed())
    }

    pub(super) fn string(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.u32()? as usize;
        self.bytes(len)
    }

    pub(super) fn bytes(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        self.rest.split_off(..len).ok_or_else(|| self.malformed())
    }

    /// Reads a four-byte count, then that many items with `one`. `least_bytes` is the minimum size
    /// of an item. A count that the remaining input cannot hold is rejected before anything is
    /// allocated.
    pub(super) fn many<T>(
        &mut self,
        least_bytes: usize,
        mut one: impl FnMut(&mut Reader<'a>) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let count = self.u32()? as usize;
        if self.rest.len() < count.saturating_mul(least_bytes) {
            return Err(self.malformed());
        }
        (0..count).map(|_| one(self)).collect()
    }

    /// Fails if there are trailing bytes.
    pub(super) fn end(&self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(self.malformed()) }
    }

    pub(super) fn malformed(&self) -> DecodeError {
        DecodeError { offset_bytes: self.len - self.rest.len() }
    }
}
