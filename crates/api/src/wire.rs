//! Reads individual fields of encoded, possibly truncated, protobuf messages, without copying them. Use
//! `prost`'s messages for everything else.

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

/// A field's value as it appears on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Value<'a> {
    Number(u64),
    /// Bytes, a string or an embedded message.
    Bytes(&'a [u8]),
}

#[derive(Clone, Copy, Debug)]
pub struct Field<'a> {
    pub number: u32,
    /// `None` for a wire type that the API does not use.
    pub value: Option<Value<'a>>,
    /// How much of a [`Value::Bytes`] is beyond the end of a truncated message.
    pub missing_bytes: u64,
}

/// Consumes the first field. Returns `None` if it is malformed, or truncated anywhere but in the content
/// of a [`Value::Bytes`].
#[inline]
pub fn next_field<'a>(message: &mut &'a [u8]) -> Option<Field<'a>> {
    let (number, kind) = decode_key(message).ok()?;
    let mut field = Field { number, value: None, missing_bytes: 0 };
    match kind {
        WireType::Varint => field.value = Some(Value::Number(decode_varint(message).ok()?)),
        WireType::LengthDelimited => {
            let len = decode_varint(message).ok()?;
            let present = len.min(message.len() as u64);
            field.value = Some(Value::Bytes(message.split_off(..present as usize)?));
            field.missing_bytes = len - present;
        }
        _ => skip_field(kind, number, message, DecodeContext::default()).ok()?,
    }
    Some(field)
}

/// Iterates over `(field number, value)`, stopping at the first field that [`next`] cannot read.
pub(crate) fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, Value<'_>)> {
    std::iter::from_fn(move || next(&mut message))
}

/// Like [`next_field`], but also returns `None` for a wire type that the API does not use.
pub(crate) fn next<'a>(message: &mut &'a [u8]) -> Option<(u32, Value<'a>)> {
    let field = next_field(message)?;
    Some((field.number, field.value?))
}

/// Returns the first length-delimited field with this number.
pub(crate) fn bytes(message: &[u8], number: u32) -> Option<&[u8]> {
    fields(message).find_map(|field| match field {
        (found, Value::Bytes(bytes)) if found == number => Some(bytes),
        _ => None,
    })
}

/// Returns a length-delimited field as a decoder does: the last one with this number, after skipping
/// fields of any wire type. It is empty if there is none.
pub(crate) fn last_bytes(mut message: &[u8], number: u32) -> &[u8] {
    let mut found = &[][..];
    while !message.is_empty()
        && let Some(field) = next_field(&mut message)
    {
        if field.number == number
            && let Some(Value::Bytes(bytes)) = field.value
        {
            found = bytes;
        }
    }
    found
}

/// Returns the first varint field with this number, or 0 (which protobuf omits).
pub(crate) fn number(message: &[u8], number: u32) -> u64 {
    let found = fields(message).find_map(|field| match field {
        (found, Value::Number(value)) if found == number => Some(value),
        _ => None,
    });
    found.unwrap_or(0)
}
