//! Converts API messages to the JSON of etcd's gateway. Gateway requests are sent in this form, and
//! both gRPC and gateway responses are compared in it.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Buf;
use cored_proto::shape::{Field, Kind, Shape};
use prost::encoding::{WireType, decode_key, decode_varint};
use serde_json::{Map, Value, json};

/// The fields of type `bytes`. They contain keys or values.
pub const BYTES: &[&str] = &["key", "range_end", "value", "keys"];

/// Converts an encoded message to the gateway's JSON.
pub fn of(mut bytes: &[u8], shape: &Shape) -> Value {
    let mut object = Map::new();
    while bytes.has_remaining() {
        let (number, wire) = decode_key(&mut bytes).expect("a message");
        let field = shape.fields.iter().find(|field| field.number == number);
        let field = field.unwrap_or_else(|| panic!("{} has no field {number}", shape.name));
        let number = decode_varint(&mut bytes).expect("a message");
        let values = if wire == WireType::Varint {
            vec![scalar(number, field)]
        } else {
            let inside = bytes.copy_to_bytes(number as usize);
            composite(&inside, field)
        };
        if field.repeated {
            let list = object.entry(field.name).or_insert_with(|| json!([]));
            list.as_array_mut().expect("a list").extend(values);
        } else {
            object.extend(values.into_iter().map(|value| (field.name.to_owned(), value)));
        }
    }
    Value::Object(object)
}

fn scalar(number: u64, field: &Field) -> Value {
    match field.kind {
        Kind::Bool => json!(number != 0),
        Kind::Int64 => json!(number.cast_signed().to_string()),
        Kind::Uint64 => json!(number.to_string()),
        Kind::Uint32 => json!(number),
        Kind::Enum(names) => {
            let number = number as i32;
            let known = names.values.iter().find(|value| value.1 == number);
            known.map_or(json!(number), |(name, _)| json!(name))
        }
        other => panic!("{} is not a number but {other:?}", field.name),
    }
}

fn composite(mut bytes: &[u8], field: &Field) -> Vec<Value> {
    match field.kind {
        Kind::Message(shape) => vec![of(bytes, shape)],
        Kind::String => vec![json!(String::from_utf8_lossy(bytes))],
        Kind::Bytes => vec![json!(STANDARD.encode(bytes))],
        _ => {
            let mut packed = Vec::new();
            while bytes.has_remaining() {
                packed.push(scalar(decode_varint(&mut bytes).expect("a message"), field));
            }
            packed
        }
    }
}

/// Decodes keys and values to text, for display.
pub fn readable(value: &Value) -> Value {
    let text = |value: &Value| match value.as_str().map(|text| STANDARD.decode(text)) {
        Some(Ok(bytes)) if bytes.len() > 100 => json!(format!("({} bytes)", bytes.len())),
        Some(Ok(bytes)) => json!(bytes.escape_ascii().to_string()),
        _ => readable(value),
    };
    match value {
        Value::Object(fields) => {
            let field = |(name, value): (&String, &Value)| {
                let value = match value {
                    Value::Array(list) if BYTES.contains(&name.as_str()) => {
                        list.iter().map(text).collect()
                    }
                    value if BYTES.contains(&name.as_str()) => text(value),
                    value => readable(value),
                };
                (name.clone(), value)
            };
            Value::Object(fields.iter().map(field).collect())
        }
        Value::Array(list) => list.iter().map(readable).collect(),
        other => other.clone(),
    }
}
