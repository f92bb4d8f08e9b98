//! The binary encoding of redo records and peer messages. Each type declares its format once, for
//! both encoding and decoding.
//!
//! ```text
//! type                encoding
//! number              LEB128 varint; a negative number is cast to u64, and takes 10 bytes
//! bytes, text         length, then the bytes; the same for a protobuf message
//! list, option        count, then the items; an option is a list of at most one
//! struct, enum        the fields in a fixed order, preceded by the variant's tag for an enum
//! ```

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use cored_proto::{authpb, coredpb, etcdserverpb as pb};
use prost::Message;

use crate::format_version::{ClusterVersion, Downgrade, Release};
use crate::types::{CoreId, KeyRange, LaneId, LeaseId, Position, Revision};

/// The bytes are not a record or message that this release knows. They have passed a checksum, so
/// the cause is not disk or network corruption.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum DecodeError {
    #[error("a record of a newer release, with tag {tag}")]
    Newer { tag: u8 },
    /// No release produces these bytes.
    #[error("malformed at byte {offset_bytes}")]
    At { offset_bytes: usize },
}

/// A value that can be encoded in a record or message.
pub trait Field: Sized {
    fn put(&self, out: &mut Vec<u8>);

    fn get(from: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

/// An enum whose variants are identified by a tag.
pub trait Tagged: Sized {
    fn tag(&self) -> u8;

    /// Appends the variant's fields, without the tag.
    fn put_fields(&self, out: &mut Vec<u8>);

    /// Decodes the fields of the variant with this tag. Fails if the tag is unknown.
    fn get_fields(tag: u8, from: &mut Reader<'_>) -> Result<Self, DecodeError>;
}

impl<T: Tagged> Field for T {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.tag());
        self.put_fields(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<T, DecodeError> {
        let tag = from.byte()?;
        T::get_fields(tag, from)
    }
}

/// Implements [`Field`] for structs, encoding the fields in the order listed.
#[macro_export]
macro_rules! fields {
    ($($name:ident { $($field:tt),+ $(,)? })+) => { $(
        impl $crate::redo::fields::Field for $name {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                $($crate::redo::fields::Field::put(&self.$field, out);)+
            }

            #[inline]
            fn get(
                from: &mut $crate::redo::Reader<'_>,
            ) -> Result<$name, $crate::redo::DecodeError> {
                Ok($name { $($field: $crate::redo::fields::Field::get(from)?),+ })
            }
        }
    )+ };
}

/// Implements [`Tagged`] for an enum. Each variant is listed with its tag and its fields.
///
/// A variant listed after `flat` wraps another tagged enum. It has no tag of its own, and is
/// encoded exactly like the inner value. A variant listed after `never` is never encoded.
///
/// If a field's type cannot implement [`Field`], list the field as `name as module`. The functions
/// `put` and `get` of that module then encode and decode it.
#[macro_export]
macro_rules! variants {
    ($name:ident {
        $($tag:literal $variant:ident $(($($item:ident $(as $item_by:ident)?),+))?
            $({ $($field:ident $(as $field_by:ident)?),+ })?,)+
        $(flat $($flat:ident)+,)?
        $(never $($never:ident)+,)?
    }) => {
        impl $crate::redo::fields::Tagged for $name {
            fn tag(&self) -> u8 {
                match self {
                    $($name::$variant { .. } => $tag,)+
                    $($($name::$flat(inner) => inner.tag(),)+)?
                    $($($name::$never { .. } => unreachable!("this variant is never encoded"),)+)?
                }
            }

            fn put_fields(&self, _out: &mut Vec<u8>) {
                match self {
                    $($name::$variant $(($($item),+))? $({ $($field),+ })? => {
                        $($($crate::codec_fn!(put $($item_by)?)($item, _out);)+)?
                        $($($crate::codec_fn!(put $($field_by)?)($field, _out);)+)?
                    })+
                    $($($name::$flat(inner) => inner.put_fields(_out),)+)?
                    $($($name::$never { .. } => unreachable!("it has no tag"),)+)?
                }
            }

            fn get_fields(
                tag: u8,
                from: &mut $crate::redo::Reader<'_>,
            ) -> Result<$name, $crate::redo::DecodeError> {
                Ok(match tag {
                    $($tag => {
                        $($(let $item = $crate::codec_fn!(get $($item_by)?)(from)?;)+)?
                        $($(let $field = $crate::codec_fn!(get $($field_by)?)(from)?;)+)?
                        $name::$variant $(($($item),+))? $({ $($field),+ })?
                    })+
                    _ => {
                        $($(if let Ok(inner) = $crate::redo::fields::Tagged::get_fields(tag, from) {
                            return Ok($name::$flat(inner));
                        })+)?
                        return Err(from.malformed());
                    }
                })
            }
        }
    };
}

/// Implements [`Field`] for a type by converting it to and from another type that implements it.
/// Each entry has the form `Type as Other: to_other, from_other;`. `from_other` returns `None` for
/// an invalid value.
#[macro_export]
macro_rules! written_as {
    ($($name:ty as $other:ty: $to:expr, $from:expr;)+) => { $(
        impl $crate::redo::fields::Field for $name {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                let to: fn(&$name) -> $other = $to;
                $crate::redo::fields::Field::put(&to(self), out);
            }

            #[inline]
            fn get(
                from: &mut $crate::redo::Reader<'_>,
            ) -> Result<$name, $crate::redo::DecodeError> {
                let convert: fn($other) -> Option<$name> = $from;
                convert($crate::redo::fields::Field::get(from)?).ok_or_else(|| from.malformed())
            }
        }
    )+ };
}

/// Expands to the path of the function `put` or `get`: that of the given module, or else that of
/// [`Field`].
#[macro_export]
macro_rules! codec_fn {
    ($function:ident) => {
        $crate::redo::fields::Field::$function
    };
    ($function:ident $module:ident) => {
        $module::$function
    };
}

/// Appends a varint.
#[inline]
pub fn number(out: &mut Vec<u8>, mut n: u64) {
    while n > 0x7f {
        out.push(n as u8 | 0x80);
        n >>= 7;
    }
    out.push(n as u8);
}

/// Appends a length-prefixed byte string.
#[inline]
pub fn string(out: &mut Vec<u8>, bytes: &[u8]) {
    number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// A zero-copy decoder of consecutive fields.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    pub(super) bytes: &'a [u8],
    pub(super) at: usize,
}

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader::from(bytes, 0)
    }

    /// Starts reading at offset `at`.
    pub fn from(bytes: &'a [u8], at: usize) -> Reader<'a> {
        Reader { bytes, at }
    }

    /// The offset of the next field.
    pub fn at(&self) -> usize {
        self.at
    }

    pub fn is_at_end(&self) -> bool {
        self.at == self.bytes.len()
    }

    /// The error for invalid bytes at the current offset.
    pub fn malformed(&self) -> DecodeError {
        DecodeError::At { offset_bytes: self.at }
    }

    #[inline]
    pub fn byte(&mut self) -> Result<u8, DecodeError> {
        let byte = *self.bytes.get(self.at).ok_or_else(|| self.malformed())?;
        self.at += 1;
        Ok(byte)
    }

    /// Reads a varint.
    #[inline]
    pub fn number(&mut self) -> Result<u64, DecodeError> {
        let mut n = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            n |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(n);
            }
        }
        Err(self.malformed())
    }

    /// Reads a length-prefixed byte string without copying it.
    #[inline]
    pub fn string(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.count()?;
        let from = self.at;
        self.at += len;
        Ok(&self.bytes[from..self.at])
    }

    /// Reads a length or item count. Every item takes at least one byte, so the count is checked
    /// against the remaining input and cannot cause a huge allocation.
    #[inline]
    pub(super) fn count(&mut self) -> Result<usize, DecodeError> {
        let count = self.number()?;
        if count > (self.bytes.len() - self.at) as u64 {
            return Err(self.malformed());
        }
        Ok(count as usize)
    }

    pub(super) fn message<M: Message + Default>(&mut self) -> Result<M, DecodeError> {
        M::decode(self.string()?).map_err(|_| self.malformed())
    }
}

written_as! {
    i64 as u64: |n| *n as u64, |n| Some(n as i64);
    i32 as i64: |n| (*n).into(), |n| n.try_into().ok();
    u32 as u64: |n| (*n).into(), |n| n.try_into().ok();
    u16 as u64: |n| (*n).into(), |n| n.try_into().ok();
    bool as u64: |flag| (*flag).into(), |n| (n < 2).then_some(n == 1);
    Option<Release> as u16: |release| release.map_or(0, Release::number),
        |n| Some((n > 0).then(|| Release::from_number(n)));
    Downgrade as u64: |downgrade| *downgrade as u64,
        |n| [Downgrade::No, Downgrade::Begun, Downgrade::Written].get(n as usize).copied();
    ClusterVersion as (u16, Downgrade): |version| (version.release.number(), version.downgrade),
        |(n, downgrade)| Some(ClusterVersion { release: Release::from_number(n), downgrade });
}

fields! {
    Revision { 0 }
    Position { revision, others }
    LeaseId { 0 }
    LaneId { 0 }
    CoreId { 0 }
    KeyRange { start, end }
}

impl Field for u64 {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        number(out, *self);
    }

    #[inline]
    fn get(from: &mut Reader<'_>) -> Result<u64, DecodeError> {
        from.number()
    }
}

/// Implements `Field` for byte strings and text. Decoding copies them out of the input buffer.
#[macro_export]
macro_rules! strings {
    ($($name:ty: $from:expr;)+) => { $(
        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                string(out, self[..].as_ref());
            }

            fn get(from: &mut Reader<'_>) -> Result<$name, DecodeError> {
                let convert: fn(&[u8]) -> Option<$name> = $from;
                convert(from.string()?).ok_or_else(|| from.malformed())
            }
        }
    )+ };
}

strings! {
    Bytes: |bytes| Some(Bytes::copy_from_slice(bytes));
    BytesMut: |bytes| Some(bytes.into());
    Vec<u8>: |bytes| Some(bytes.to_vec());
    String: |bytes| std::str::from_utf8(bytes).ok().map(str::to_owned);
    Arc<str>: |bytes| std::str::from_utf8(bytes).ok().map(Arc::from);
}

/// Implements `Field` for protobuf messages.
#[macro_export]
macro_rules! messages {
    ($($name:ty),+ $(,)?) => { $(
        impl Field for $name {
            fn put(&self, out: &mut Vec<u8>) {
                number(out, self.encoded_len() as u64);
                self.encode(out).expect("a vector grows as needed");
            }

            fn get(from: &mut Reader<'_>) -> Result<$name, DecodeError> {
                from.message()
            }
        }
    )+ };
}

messages! {
    authpb::Permission, authpb::UserAddOptions, pb::AlarmMember, pb::AlarmRequest, pb::DeleteRangeRequest,
    pb::DeleteRangeResponse, pb::Member, pb::PutRequest, pb::PutResponse, pb::RangeRequest, pb::TxnRequest, pb::TxnResponse,
    coredpb::Limit,
}

impl<T: Field> Field for Vec<T> {
    fn put(&self, out: &mut Vec<u8>) {
        number(out, self.len() as u64);
        for item in self {
            item.put(out);
        }
    }

    fn get(from: &mut Reader<'_>) -> Result<Vec<T>, DecodeError> {
        (0..from.count()?).map(|_| T::get(from)).collect()
    }
}

impl<T: Field> Field for Option<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.is_some().put(out);
        if let Some(value) = self {
            value.put(out);
        }
    }

    fn get(from: &mut Reader<'_>) -> Result<Option<T>, DecodeError> {
        if bool::get(from)? { T::get(from).map(Some) } else { Ok(None) }
    }
}

/// Implements `Field` for an optional user or role. `None`, a deletion, is encoded as an empty
/// message. An existing user or role is never empty, since it has a name.
#[macro_export]
macro_rules! deletable {
    ($($name:ty),+) => { $(
        impl Field for Option<$name> {
            fn put(&self, out: &mut Vec<u8>) {
                string(out, &self.as_ref().map_or_else(Vec::new, Message::encode_to_vec));
            }

            fn get(from: &mut Reader<'_>) -> Result<Option<$name>, DecodeError> {
                let is_deleted = from.clone().number()? == 0;
                let record = from.message()?;
                Ok(if is_deleted { None } else { Some(record) })
            }
        }
    )+ };
}

deletable!(authpb::User, authpb::Role);

impl<T: Field> Field for Arc<T> {
    fn put(&self, out: &mut Vec<u8>) {
        (**self).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Arc<T>, DecodeError> {
        T::get(from).map(Arc::new)
    }
}

impl Field for Arc<[u64]> {
    fn put(&self, out: &mut Vec<u8>) {
        number(out, self.len() as u64);
        for &n in self.iter() {
            number(out, n);
        }
    }

    fn get(from: &mut Reader<'_>) -> Result<Arc<[u64]>, DecodeError> {
        Vec::get(from).map(Arc::from)
    }
}

impl<A: Field, B: Field> Field for (A, B) {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
        self.1.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<(A, B), DecodeError> {
        Ok((A::get(from)?, B::get(from)?))
    }
}
