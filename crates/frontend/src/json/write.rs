//! Converts protobuf to JSON, guided by the message's `Shape`, a table of its fields. The output
//! matches etcd's gateway: field names as declared, zero values omitted, 64-bit integers as
//! strings, bytes as base64 or text, enums by name, and no whitespace.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, BytesMut};
use cored_api::wire::{self, Value};
use cored_proto::shape::{Field, Kind, Shape};
use prost::encoding::decode_varint;

use super::encoding::Encoding;
use Failure::Malformed;

/// Why a message cannot be converted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The bytes are not a message of this shape.
    Malformed,
    /// The client asked for text, but a value is not UTF-8.
    NotUtf8,
}

/// Appends an encoded message as JSON. On failure, `out` holds partial output.
pub(crate) fn message(
    mut bytes: &[u8],
    shape: &'static Shape,
    encoding: Encoding,
    out: &mut BytesMut,
) -> Result<(), Failure> {
    let mut values = Vec::new();
    while !bytes.is_empty() {
        values.extend(next_value(&mut bytes, shape)?);
    }
    // Usually sorted already: encoders write fields in this order.
    values.sort_by_key(|value| value.0);
    let mut object = Object::begin(shape, out);
    for same in values.chunk_by(|a, b| a.0 == b.0) {
        // For a duplicated non-repeated field, the last value wins.
        let first = if shape.fields[same[0].0].repeated { 0 } else { same.len() - 1 };
        for &(at, value) in &same[first..] {
            object.write(at, value, encoding, out)?;
        }
    }
    object.end(out);
    Ok(())
}

/// A JSON object under construction. A list's items must be written consecutively.
pub(super) struct Object {
    pub(super) shape: &'static Shape,
    /// Index of the last field written.
    last: Option<usize>,
}

impl Object {
    pub(super) fn begin(shape: &'static Shape, out: &mut BytesMut) -> Object {
        out.put_u8(b'{');
        Object { shape, last: None }
    }

    /// Appends a value of field `at`, unless it is the default.
    pub(super) fn write(
        &mut self,
        at: usize,
        value: Value<'_>,
        encoding: Encoding,
        out: &mut BytesMut,
    ) -> Result<(), Failure> {
        let field = &self.shape.fields[at];
        let scalar = !matches!(field.kind, Kind::Message(_) | Kind::String | Kind::Bytes);
        match value {
            // Repeated scalars are packed.
            Value::Bytes(mut packed) if field.repeated && scalar => {
                while !packed.is_empty() {
                    let number = decode_varint(&mut packed).map_err(|_| Malformed)?;
                    self.write(at, Value::Number(number), encoding, out)?;
                }
            }
            _ if !field.repeated && field.oneof.is_none() && is_zero(value, field) => {}
            _ => {
                self.begin_value(at, out);
                write_value(value, field, encoding, out)?;
            }
        }
        Ok(())
    }

    /// Appends what precedes a value of field `at`: its name, or a comma between list items.
    pub(super) fn begin_value(&mut self, at: usize, out: &mut BytesMut) {
        let field = &self.shape.fields[at];
        if field.repeated && self.last == Some(at) {
            return out.put_u8(b',');
        }
        self.end_list(out);
        if self.last.replace(at).is_some() {
            out.put_u8(b',');
        }
        out.put_u8(b'"');
        out.put_slice(field.name.as_bytes());
        out.put_slice(if field.repeated { b"\":[" } else { b"\":" });
    }

    pub(super) fn end(&self, out: &mut BytesMut) {
        self.end_list(out);
        out.put_u8(b'}');
    }

    fn end_list(&self, out: &mut BytesMut) {
        if self.last.is_some_and(|last| self.shape.fields[last].repeated) {
            out.put_u8(b']');
        }
    }
}

/// Consumes one field. Returns its index in the shape and its value, or `None` for an unknown
/// field.
fn next_value<'a>(
    bytes: &mut &'a [u8],
    shape: &'static Shape,
) -> Result<Option<(usize, Value<'a>)>, Failure> {
    let field = wire::next_field(bytes).ok_or(Malformed)?;
    if field.missing_bytes > 0 {
        return Err(Malformed);
    }
    Ok(field_index(shape, field.number).zip(field.value))
}

/// Maps a protobuf field number to its index in the shape.
pub(super) fn field_index(shape: &Shape, number: u32) -> Option<usize> {
    shape.fields.binary_search_by_key(&number, |field| field.number).ok()
}

fn is_zero(value: Value<'_>, field: &Field) -> bool {
    match value {
        Value::Number(number) => number == 0,
        Value::Bytes(bytes) => bytes.is_empty() && !matches!(field.kind, Kind::Message(_)),
    }
}

fn write_value(
    value: Value<'_>,
    field: &'static Field,
    encoding: Encoding,
    out: &mut BytesMut,
) -> Result<(), Failure> {
    match (field.kind, value) {
        (Kind::Message(shape), Value::Bytes(bytes)) => message(bytes, shape, encoding, out)?,
        (Kind::Bytes, Value::Bytes(bytes)) => {
            out.put_u8(b'"');
            bytes_unquoted(bytes, encoding, out)?;
            out.put_u8(b'"');
        }
        (Kind::String, Value::Bytes(bytes)) => string(&String::from_utf8_lossy(bytes), out),
        (Kind::Bool, Value::Number(number)) => {
            out.put_slice(if number != 0 { b"true" } else { b"false" });
        }
        (Kind::Int64, Value::Number(number)) => {
            display(format_args!("\"{}\"", number.cast_signed()), out);
        }
        (Kind::Uint64, Value::Number(number)) => display(format_args!("\"{number}\""), out),
        (Kind::Uint32, Value::Number(number)) => display(format_args!("{}", number as u32), out),
        (Kind::Enum(names), Value::Number(number)) => {
            let number = number as i32;
            match names.values.iter().find(|value| value.1 == number) {
                Some((name, _)) => display(format_args!("\"{name}\""), out),
                None => display(format_args!("{number}"), out),
            }
        }
        _ => return Err(Malformed),
    }
    Ok(())
}

/// Appends a key or a value, or a part of one, without its quotes.
pub(super) fn bytes_unquoted(
    bytes: &[u8],
    encoding: Encoding,
    out: &mut BytesMut,
) -> Result<(), Failure> {
    match encoding {
        Encoding::Base64 => base64(bytes, out),
        Encoding::Utf8 => escape(std::str::from_utf8(bytes).map_err(|_| Failure::NotUtf8)?, out),
    }
    Ok(())
}

fn base64(bytes: &[u8], out: &mut BytesMut) {
    let at = out.len();
    let len = base64::encoded_len(bytes.len(), true).expect("far below the address space");
    out.resize(at + len, 0);
    STANDARD.encode_slice(bytes, &mut out[at..]).expect("the length is the encoder's own");
}

/// Appends `text` as a JSON string.
pub(crate) fn string(text: &str, out: &mut BytesMut) {
    out.put_u8(b'"');
    escape(text, out);
    out.put_u8(b'"');
}

fn escape(text: &str, out: &mut BytesMut) {
    let mut plain = 0;
    for (at, byte) in text.bytes().enumerate() {
        let escape: &[u8] = match byte {
            b'"' => b"\\\"",
            b'\\' => b"\\\\",
            8 => b"\\b",
            12 => b"\\f",
            b'\n' => b"\\n",
            b'\r' => b"\\r",
            b'\t' => b"\\t",
            0..=0x1f => b"",
            _ => continue,
        };
        out.put_slice(&text.as_bytes()[plain..at]);
        plain = at + 1;
        if escape.is_empty() {
            display(format_args!("\\u{byte:04x}"), out);
        } else {
            out.put_slice(escape);
        }
    }
    out.put_slice(&text.as_bytes()[plain..]);
}

pub(crate) fn display(text: std::fmt::Arguments<'_>, out: &mut BytesMut) {
    std::fmt::Write::write_fmt(out, text).expect("a BytesMut grows");
}
