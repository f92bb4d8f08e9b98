//! Encodes a version as an `mvccpb.KeyValue` straight from the store, so that the value is copied
//! only once. Its methods except `kv_len` and `value_len` panic if the value is not loaded.
//!
//! `put_value` and `value_len` are named for the value in etcd's backend, which is a whole
//! `KeyValue` message. Everywhere else, "value" means the value that the client has put.

use std::ops::Range;

use bytes::{BufMut, BytesMut};
use cored_proto::mvccpb::KeyValue;
use prost::encoding::encoded_len_varint;

use super::{Store, VersionRef};
use crate::types::Revision;

/// Field tags of `mvccpb.KeyValue`: `field number << 3 | wire type`, where type 0 is a varint and 2
/// is bytes. As usual in protobuf, zero and empty fields are omitted.
const KEY: u8 = 1 << 3 | 2;
const CREATE: u8 = 2 << 3;
const MODIFIED: u8 = 3 << 3;
const VERSION: u8 = 4 << 3;
const VALUE: u8 = 5 << 3 | 2;
const LEASE: u8 = 6 << 3;

impl VersionRef<'_> {
    pub fn to_kv(&self) -> KeyValue {
        KeyValue {
            key: self.key.to_vec().into(),
            create_revision: self.create.0,
            mod_revision: self.modified.0,
            version: self.version,
            value: self.value.bytes().to_vec().into(),
            lease: self.lease.0,
        }
    }

    #[inline]
    pub fn kv_len(&self) -> usize {
        let number = |n: i64| if n == 0 { 0 } else { 1 + encoded_len_varint(n as u64) };
        let field = |len: usize| match len {
            0 => 0,
            len => 1 + encoded_len_varint(len as u64) + len,
        };
        field(self.key.len())
            + number(self.create.0)
            + number(self.modified.0)
            + number(self.version)
            + field(self.value.len())
            + number(self.lease.0)
    }

    #[inline]
    pub fn put_kv(&self, out: &mut impl BufMut) {
        self.put_after(FieldBuffer::default(), out);
    }

    /// Writes the message, whose length is `len`, as a field of an enclosing message. `tag` is the
    /// encoded field number and wire type.
    #[inline]
    pub fn put_field(&self, tag: u8, len: usize, out: &mut impl BufMut) {
        let mut fields = FieldBuffer::default();
        fields.length(tag, len);
        self.put_after(fields, out);
    }

    /// Writes the bytes that are already in `fields`, and then the message.
    #[inline]
    fn put_after(&self, mut fields: FieldBuffer, out: &mut impl BufMut) {
        fields.put_bytes(KEY, self.key, out);
        fields.number(CREATE, self.create.0);
        fields.number(MODIFIED, self.modified.0);
        fields.number(VERSION, self.version);
        fields.put_bytes(VALUE, self.value.bytes(), out);
        fields.number(LEASE, self.lease.0);
        fields.put(out);
    }

    /// Writes the `KeyValue` that etcd's backend stores for this version. For a tombstone, it
    /// contains only the key.
    pub fn put_value(&self, out: &mut impl BufMut) {
        self.as_stored().put_kv(out);
    }

    /// The number of bytes that `put_value` writes.
    pub fn value_len(&self) -> usize {
        self.as_stored().kv_len()
    }

    /// This version as etcd's backend stores it, where a tombstone has no `mod_revision`.
    fn as_stored(&self) -> Self {
        let modified = if self.is_tombstone() { Revision::ZERO } else { self.modified };
        VersionRef { modified, ..*self }
    }
}

/// Encodes only some bytes of a message, and reads only the parts of values that are among them. As with
/// any read, the result is incomplete if the store has [missed](Store::has_missed) a value.
pub struct Excerpt<'a> {
    store: &'a Store,
    wanted: Range<usize>,
    /// The length of the message so far.
    len_bytes: usize,
    out: &'a mut BytesMut,
}

impl Store {
    /// Starts a message whose bytes `wanted` are appended to `out`.
    pub fn excerpt<'a>(&'a self, wanted: Range<usize>, out: &'a mut BytesMut) -> Excerpt<'a> {
        Excerpt { store: self, wanted, len_bytes: 0, out }
    }
}

impl Excerpt<'_> {
    pub(crate) fn put_slice(&mut self, bytes: &[u8]) {
        let part = self.advance(bytes.len());
        self.out.extend_from_slice(&bytes[part]);
    }

    /// Adds the start of a length-delimited field.
    pub(crate) fn put_length(&mut self, tag: u8, len: usize) {
        let mut fields = FieldBuffer::default();
        fields.length(tag, len);
        self.put_slice(&fields.bytes[..fields.len]);
    }

    /// Adds what [`VersionRef::put_field`] writes. The value need not be loaded.
    pub fn put_field(&mut self, tag: u8, version: VersionRef<'_>) {
        self.put_length(tag, version.kv_len());
        if !version.key.is_empty() {
            self.put_length(KEY, version.key.len());
            self.put_slice(version.key);
        }
        self.put_number(CREATE, version.create.0);
        self.put_number(MODIFIED, version.modified.0);
        self.put_number(VERSION, version.version);
        if !version.value.is_empty() {
            self.put_length(VALUE, version.value.len());
            let part = self.advance(version.value.len());
            self.store.read_part(version, part, self.out);
        }
        self.put_number(LEASE, version.lease.0);
    }

    fn put_number(&mut self, tag: u8, n: i64) {
        let mut fields = FieldBuffer::default();
        fields.number(tag, n);
        self.put_slice(&fields.bytes[..fields.len]);
    }

    /// Adds `len` bytes to the message, and returns which of them are wanted.
    fn advance(&mut self, len: usize) -> Range<usize> {
        let start = self.len_bytes;
        self.len_bytes += len;
        let within = |offset: usize| offset.saturating_sub(start).min(len);
        within(self.wanted.start)..within(self.wanted.end)
    }
}

/// Batches short fields into one write, because every write to a growable buffer checks its
/// capacity.
struct FieldBuffer {
    bytes: [u8; FIELD_BUFFER_BYTES],
    len: usize,
}

/// Between the key and the value, the buffer holds at most three integer fields and the value's tag
/// and length. Each of the four takes at most 11 bytes.
const FIELD_BUFFER_BYTES: usize = 4 * 11;

impl Default for FieldBuffer {
    #[inline]
    fn default() -> FieldBuffer {
        FieldBuffer { bytes: [0; FIELD_BUFFER_BYTES], len: 0 }
    }
}

impl FieldBuffer {
    #[inline]
    fn push(&mut self, byte: u8) {
        self.bytes[self.len] = byte;
        self.len += 1;
    }

    #[inline]
    fn varint(&mut self, mut n: u64) {
        while n >= 0x80 {
            self.push(n as u8 | 0x80);
            n >>= 7;
        }
        self.push(n as u8);
    }

    #[inline]
    fn length(&mut self, tag: u8, len: usize) {
        self.push(tag);
        self.varint(len as u64);
    }

    #[inline]
    fn number(&mut self, tag: u8, n: i64) {
        if n != 0 {
            self.push(tag);
            self.varint(n as u64);
        }
    }

    #[inline]
    fn put_bytes(&mut self, tag: u8, bytes: &[u8], out: &mut impl BufMut) {
        if !bytes.is_empty() {
            self.length(tag, bytes.len());
            self.put(out);
            out.put_slice(bytes);
        }
    }

    #[inline]
    fn put(&mut self, out: &mut impl BufMut) {
        out.put_slice(&self.bytes[..self.len]);
        self.len = 0;
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use prost::Message as _;

    use super::*;
    use crate::types::LeaseId;

    /// Covers maximum-length varints and empty fields.
    #[test]
    fn the_encoding_matches_prost() {
        for n in [0, 1, 127, 128, i64::MAX, -1] {
            for (key, value) in [(&b"k"[..], &b""[..]), (b"", b"v"), (b"key", &[7; 300])] {
                let (create, modified) = (Revision(n), Revision(n));
                let lease = LeaseId(n);
                let version = VersionRef {
                    key,
                    value: crate::mvcc::Value::Loaded(value),
                    create,
                    modified,
                    sub: 0,
                    version: n,
                    lease,
                };
                let message = cored_proto::mvccpb::KeyValue {
                    key: Bytes::from_static(key),
                    value: Bytes::from_static(value),
                    create_revision: n,
                    mod_revision: n,
                    version: n,
                    lease: n,
                };
                let expected = message.encode_to_vec();
                let mut out = Vec::new();
                version.put_kv(&mut out);
                assert_eq!(out, expected);
                assert_eq!(version.kv_len(), expected.len());
                let mut field = Vec::new();
                version.put_field(0x12, expected.len(), &mut field);
                let mut whole = vec![0x12];
                prost::encoding::encode_varint(expected.len() as u64, &mut whole);
                whole.extend(expected);
                assert_eq!(field, whole);
            }
        }
    }
}
