//! Converts JSON to protobuf, guided by the message's `Shape`, a table of its fields. It accepts
//! the same input as Go's `protojson` with unknown fields ignored.
//!
//! `serde_json` parses, and each field is encoded as soon as it is read. No tree is built, so
//! memory stays within a small multiple of the input size.

use std::fmt;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use cored_proto::shape::{Field, Kind, Shape};
use prost::encoding::{WireType, encode_key, encode_varint};
use serde_core::Deserialize;
use serde_core::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::value::RawValue;

use super::encoding::Encoding;
use super::split::malformed;

/// Maximum nesting depth of messages, the same as prost's.
const DEPTH_MAX: usize = 100;

const PADDED: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true);
const UNPADDED: GeneralPurposeConfig =
    PADDED.with_decode_padding_mode(DecodePaddingMode::RequireNone);

/// Decoders, indexed by whether the text is URL-safe, then by whether it is unpadded.
static BASE64: [[GeneralPurpose; 2]; 2] = [
    [
        GeneralPurpose::new(&alphabet::STANDARD, PADDED),
        GeneralPurpose::new(&alphabet::STANDARD, UNPADDED),
    ],
    [
        GeneralPurpose::new(&alphabet::URL_SAFE, PADDED),
        GeneralPurpose::new(&alphabet::URL_SAFE, UNPADDED),
    ],
];

/// Encodes one JSON value as a message of this shape. The error is the text for the client.
pub(crate) fn message(
    json: &[u8],
    shape: &'static Shape,
    encoding: Encoding,
) -> Result<Vec<u8>, String> {
    // Validated here because `serde_json` does not check the strings that it skips.
    let json = std::str::from_utf8(json).map_err(|_| malformed("invalid UTF-8"))?;
    let mut parser = serde_json::Deserializer::from_str(json);
    // `DEPTH_MAX` bounds the recursion instead. Its 100 levels of messages can take 150 levels of
    // JSON, more than `serde_json`'s own limit of 128.
    parser.disable_recursion_limit();
    let mut out = Vec::with_capacity(json.len());
    let root = Transcoder { target: Target::Object(shape), encoding, depth: 1, out: &mut out };
    root.deserialize(&mut parser).map_err(malformed)?;
    Ok(out)
}

/// Reads one JSON value and appends its encoding to `out`. Yields `false` for a `null` field.
struct Transcoder<'a> {
    target: Target,
    encoding: Encoding,
    /// Nesting depth of the message that `out` belongs to.
    depth: usize,
    out: &'a mut Vec<u8>,
}

/// What the next JSON value must be.
#[derive(Clone, Copy)]
enum Target {
    /// The fields of a message.
    Object(&'static Shape),
    /// `null`, or else an `Array` or a `Value`.
    Field(&'static Field),
    /// The items of a repeated field.
    Array(&'static Field),
    /// One value of the field's type.
    Value(&'static Field),
}

impl Transcoder<'_> {
    fn child(&mut self, target: Target) -> Transcoder<'_> {
        Transcoder { target, out: self.out, ..*self }
    }

    /// Appends a scalar, given as valid JSON text. Returns `None` if it does not fit the field.
    fn scalar(&mut self, field: &Field, json: &str) -> Option<()> {
        // Zero is the default and is omitted, except in a list or a oneof.
        let keep_zero = field.repeated || field.oneof.is_some();
        let string = || {
            if !json.starts_with('"') {
                return None;
            }
            serde_json::from_str::<String>(json).ok()
        };
        let number = match field.kind {
            Kind::Bool => u64::from(json.parse::<bool>().ok()?),
            Kind::Int64 => integer::<i64>(json)?.cast_unsigned(),
            Kind::Uint64 => integer::<u64>(json)?,
            Kind::Uint32 => integer::<u32>(json)?.into(),
            Kind::Enum(names) if json.starts_with('"') => {
                let name = string()?;
                match names.values.iter().find(|value| value.0 == name) {
                    Some(value) => i64::from(value.1).cast_unsigned(),
                    // Unknown names are ignored, like unknown fields.
                    None => return Some(()),
                }
            }
            Kind::Enum(_) => i64::from(integer::<i32>(json)?).cast_unsigned(),
            Kind::String | Kind::Bytes => {
                let bytes = match (field.kind, self.encoding) {
                    (Kind::Bytes, Encoding::Base64) => decode_base64(string()?)?,
                    _ => string()?.into_bytes(),
                };
                if keep_zero || !bytes.is_empty() {
                    put_bytes(field, &bytes, self.out);
                }
                return Some(());
            }
            Kind::Message(_) => return None,
        };
        if keep_zero || number != 0 {
            encode_key(field.number, WireType::Varint, self.out);
            encode_varint(number, self.out);
        }
        Some(())
    }
}

impl<'de> DeserializeSeed<'de> for Transcoder<'_> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(mut self, parser: D) -> Result<bool, D::Error> {
        let field = match self.target {
            Target::Object(_) | Target::Array(_) => return parser.deserialize_any(self),
            Target::Field(_) => return parser.deserialize_option(self),
            Target::Value(field) => field,
        };
        if let Kind::Message(shape) = field.kind {
            if self.depth == DEPTH_MAX {
                return Err(Error::custom("exceeded max recursion depth"));
            }
            let target = Target::Object(shape);
            let mut inner = Vec::new();
            Transcoder { target, encoding: self.encoding, depth: self.depth + 1, out: &mut inner }
                .deserialize(parser)?;
            put_bytes(field, &inner, self.out);
            return Ok(true);
        }
        // Taken as text because the parser would round `9007199254740993.0` to an `f64`.
        let json = <&RawValue>::deserialize(parser)?.get();
        self.scalar(field, json).map(|()| true).ok_or_else(|| {
            let kind = field.kind.name();
            let name = field.json_name;
            Error::custom(format_args!("invalid value for {kind} field {name}: {json:.100}"))
        })
    }
}

impl<'de> Visitor<'de> for Transcoder<'_> {
    type Value = bool;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if matches!(self.target, Target::Array(_)) { "an array" } else { "an object" })
    }

    fn visit_none<E>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_some<D: Deserializer<'de>>(mut self, parser: D) -> Result<bool, D::Error> {
        let Target::Field(field) = self.target else { unreachable!("only fields are optional") };
        let target = if field.repeated { Target::Array(field) } else { Target::Value(field) };
        self.child(target).deserialize(parser)
    }

    /// The default error would quote the whole string, which escaping can make six times as large.
    fn visit_str<E: Error>(self, _: &str) -> Result<bool, E> {
        Err(E::invalid_type(Unexpected::Other("string"), &self))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<bool, A::Error> {
        let Target::Array(field) = self.target else {
            return Err(Error::invalid_type(Unexpected::Other("array"), &self));
        };
        while items.next_element_seed(self.child(Target::Value(field)))?.is_some() {}
        Ok(true)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<bool, A::Error> {
        let Target::Object(shape) = self.target else {
            return Err(Error::invalid_type(Unexpected::Other("object"), &self));
        };
        let mut seen_fields = 0_u32;
        let mut seen_oneofs = 0_u32;
        while let Some(name) = entries.next_key::<String>()? {
            let is_named = |field: &Field| field.json_name == name || field.name == name;
            let Some(at) = shape.fields.iter().position(is_named) else {
                entries.next_value::<IgnoredAny>()?;
                continue;
            };
            let field = &shape.fields[at];
            if !insert(&mut seen_fields, at) {
                return Err(Error::duplicate_field(field.name));
            }
            if entries.next_value_seed(self.child(Target::Field(field)))?
                && let Some(oneof) = field.oneof
                && !insert(&mut seen_oneofs, oneof as usize)
            {
                let oneof = shape.oneofs[oneof as usize];
                return Err(Error::custom(format_args!("oneof {oneof} is already set")));
            }
        }
        Ok(true)
    }
}

/// Adds `index` to a bit set. Returns `false` if it was already present.
fn insert(set: &mut u32, index: usize) -> bool {
    let is_new = *set & (1 << index) == 0;
    *set |= 1 << index;
    is_new
}

/// Parses an integer exactly. It may be quoted and use any JSON number notation: `"1.5e1"` is 15.
fn integer<T: TryFrom<i128>>(json: &str) -> Option<T> {
    if json.starts_with('"') {
        let content = serde_json::from_str::<String>(json).ok()?;
        let number = serde_json::from_str::<&RawValue>(&content).ok()?.get();
        if number != content || number.starts_with('"') {
            return None;
        }
        return integer(number);
    }
    let (mantissa, exponent) = json.split_once(['e', 'E']).unwrap_or((json, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let digits = digits.trim_end_matches('0');
    if matches!(digits, "" | "-") {
        return T::try_from(0).ok();
    }
    // Go rejects larger exponents even if leading zeros make up for them.
    let exponent = exponent.parse::<i32>().ok().filter(|exponent| *exponent <= 20)?;
    let zeros = i64::from(exponent) + whole.len() as i64 - digits.len() as i64;
    let scale = 10_i128.checked_pow(zeros.try_into().ok()?)?;
    T::try_from(digits.parse::<i128>().ok()?.checked_mul(scale)?).ok()
}

/// Skips line breaks, as Go does. Tools such as `base64` insert them.
fn decode_base64(mut text: String) -> Option<Vec<u8>> {
    if text.contains('\n') || text.contains('\r') {
        text.retain(|character| !matches!(character, '\n' | '\r'));
    }
    let url_safe = usize::from(text.contains(['-', '_']));
    let unpadded = usize::from(!text.len().is_multiple_of(4));
    BASE64[url_safe][unpadded].decode(text).ok()
}

fn put_bytes(field: &Field, bytes: &[u8], out: &mut Vec<u8>) {
    encode_key(field.number, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}
