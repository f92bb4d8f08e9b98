//! Reads individual fields of encoded, possibly truncated, protobuf messages. Use `prost` for
//! everything else.

use bytes::Buf as _;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Value<'a> {
    Number(u64),
    /// Bytes, a string or an embedded message.
    Bytes(&'a [u8]),
}

/// Iterates over `(field number, value)`, stopping at the first field that [`next`] cannot read.
pub(crate) fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, Value<'_>)> {
    std::iter::from_fn(move || next(&mut message))
}

/// Consumes the first field. Returns `None` if it is malformed or has a wire type that the API does
/// not use.
pub(crate) fn next<'a>(message: &mut &'a [u8]) -> Option<(u32, Value<'a>)> {
    let (number, kind) = decode_key(message).ok()?;
    let value = decode_varint(message).ok()?;
    match kind {
        WireType::Varint => Some((number, Value::Number(value))),
        WireType::LengthDelimited => {
            let len = usize::try_from(value).unwrap_or(usize::MAX).min(message.len());
            let bytes = &message[..len];
            message.advance(len);
            Some((number, Value::Bytes(bytes)))
        }
        _ => None,
    }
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
    while !message.is_empty() {
        let mut rest = message;
        match next(&mut rest) {
            Some((at, Value::Bytes(bytes))) if at == number => (found, message) = (bytes, rest),
            Some(_) => message = rest,
            None => {
                let Ok((at, kind)) = decode_key(&mut message) else { break };
                if skip_field(kind, at, &mut message, DecodeContext::default()).is_err() {
                    break;
                }
            }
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
