//! Converts messages to JSON as Go's `encoding/json` does for etcd's API structs: declared field
//! names, zero values omitted, integers and enums as numbers, bytes in base64.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Buf as _;
use cored_proto::mvccpb::Event;
use cored_proto::shape::{self, Field, Kind, Shape};
use prost::Message as _;
use prost::encoding::decode_varint;
use serde_json::{Map, Value};

use crate::client::Response;

pub fn value<A: Response>(response: &A) -> Value {
    message(&response.encode_to_vec(), A::shape())
}

pub fn event(event: &Event) -> Value {
    let shape = shape::find("mvccpb.Event").expect("each message of the API has a shape");
    message(&event.encode_to_vec(), shape)
}

/// Serializes JSON on one line, escaping HTML characters as Go does.
pub fn text(value: &Value) -> String {
    let escape = |text: String, c: char| text.replace(c, &format!("\\u{:04x}", u32::from(c)));
    ['<', '>', '&', '\u{2028}', '\u{2029}'].into_iter().fold(value.to_string(), escape)
}

/// Removes the last field of each response header from the result of [`text`]. A string cannot
/// contain the pattern, because its quotes are escaped.
pub fn without_leader_ids(text: &str) -> String {
    let mut parts = text.split(",\"leader_id\":");
    let mut kept = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        kept += part.trim_start_matches(|c: char| c.is_ascii_digit());
    }
    kept
}

/// Decodes a message. It comes from our own encoder, so it is valid and its fields are in order.
fn message(mut bytes: &[u8], shape: &'static Shape) -> Value {
    const VALID: &str = "our encoder's output is valid";
    let mut fields = Map::new();
    while !bytes.is_empty() {
        let key = decode_varint(&mut bytes).expect(VALID);
        let at = shape.fields.binary_search_by_key(&(key >> 3), |f| u64::from(f.number));
        let field = &shape.fields[at.expect("the shape has all fields")];
        let value = if key & 7 == 0 {
            number(decode_varint(&mut bytes).expect(VALID), field)
        } else {
            let len = decode_varint(&mut bytes).expect(VALID) as usize;
            let (inside, _) = bytes.split_at(len);
            bytes.advance(len);
            match field.kind {
                Kind::Message(shape) => message(inside, shape),
                Kind::Bytes => STANDARD.encode(inside).into(),
                _ => String::from_utf8_lossy(inside).into(),
            }
        };
        if field.repeated {
            let list = fields.entry(field.name).or_insert_with(|| Value::Array(Vec::new()));
            list.as_array_mut().expect("a list").push(value);
        } else {
            fields.insert(field.name.to_owned(), value);
        }
    }
    Value::Object(fields)
}

fn number(number: u64, field: &Field) -> Value {
    match field.kind {
        Kind::Bool => (number != 0).into(),
        Kind::Int64 | Kind::Enum(_) => number.cast_signed().into(),
        _ => number.into(),
    }
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::{HashKvResponse, RangeResponse, ResponseHeader};
    use cored_proto::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn json_matches_etcdctl() {
        let header = Some(ResponseHeader { cluster_id: u64::MAX, revision: 6, ..<_>::default() });
        let kv = KeyValue { key: "a".into(), value: "\0<".into(), lease: -1, ..<_>::default() };
        let response = RangeResponse { header, kvs: vec![kv.clone(), kv], more: true, count: 0 };
        let pair = "{\"key\":\"YQ==\",\"value\":\"ADw=\",\"lease\":-1}";
        let header = "{\"cluster_id\":18446744073709551615,\"revision\":6}";
        let expected = format!("{{\"header\":{header},\"kvs\":[{pair},{pair}],\"more\":true}}");
        assert_eq!(text(&value(&response)), expected);
        let response = HashKvResponse { compact_revision: -1, ..<_>::default() };
        assert_eq!(text(&value(&response)), "{\"compact_revision\":-1}");
        assert_eq!(text(&"<a&b>".into()), "\"\\u003ca\\u0026b\\u003e\"");
    }
}
