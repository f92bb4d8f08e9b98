//! Checks the gateway's JSON against that of etcd 3.7.5. Only the wording of parse errors differs.

use bytes::BytesMut;
use cored_proto::shape::{self, Field, Kind, Shape};
use cored_random::Random;
use prost::Message;

use super::encoding::Encoding;
use super::split::Splitter;
use super::{read, write};

fn shape_of(name: &str) -> &'static Shape {
    shape::find(&format!("etcdserverpb.{name}")).expect("a message of the API")
}

/// Returns the first JSON value in `text`, or the splitter's error.
fn first_value(text: &[u8]) -> Result<BytesMut, String> {
    Splitter::default().next(&mut text.into())?.ok_or_else(|| "unexpected EOF".into())
}

fn decode(name: &str, text: &str) -> Result<Vec<u8>, String> {
    decode_as(Encoding::Base64, name, text)
}

fn decode_as(encoding: Encoding, name: &str, text: &str) -> Result<Vec<u8>, String> {
    read::message(&first_value(text.as_bytes())?, shape_of(name), encoding)
}

fn json(bytes: &[u8], shape: &'static Shape) -> String {
    write_as(Encoding::Base64, bytes, shape).expect("an encoded message")
}

fn write_as(
    encoding: Encoding,
    bytes: &[u8],
    shape: &'static Shape,
) -> Result<String, write::Failure> {
    let mut out = BytesMut::new();
    write::message(bytes, shape, encoding, &mut out)?;
    Ok(String::from_utf8(out.to_vec()).expect("text"))
}

#[test]
fn requests_are_read_as_etcd_reads_them() {
    for (name, text, expected) in [
        ("PutRequest", r#"{"key":"YQ==","prevKv":true}"#, r#"{"key":"YQ==","prev_kv":true}"#),
        ("PutRequest", r#"{"key":"YQ"}"#, r#"{"key":"YQ=="}"#),
        ("PutRequest", r#"{"key":"YWJj\nYQ==\n"}"#, r#"{"key":"YWJjYQ=="}"#),
        ("PutRequest", r#"{"key":"YWJj\r\nYQ"}"#, r#"{"key":"YWJjYQ=="}"#),
        ("PutRequest", r#"{"key":"\nY-\n_Q\r\n"}"#, r#"{"key":"Y+/Q"}"#),
        ("PutRequest", r#"{"key":"Y-_Q"}"#, r#"{"key":"Y+/Q"}"#),
        ("PutRequest", r#"{"key":"Y\u002b\/Q"}"#, r#"{"key":"Y+/Q"}"#),
        ("PutRequest", r#" {"key" : null , "value":""} "#, "{}"),
        ("PutRequest", r#"{"lease":1e3}"#, r#"{"lease":"1000"}"#),
        ("PutRequest", r#"{"lease":"1e3"}"#, r#"{"lease":"1000"}"#),
        ("PutRequest", r#"{"lease":1.50E1}"#, r#"{"lease":"15"}"#),
        ("PutRequest", r#"{"lease":1200e-2}"#, r#"{"lease":"12"}"#),
        ("PutRequest", r#"{"lease":-0.0}"#, "{}"),
        ("PutRequest", r#"{"lease":-0.050e2}"#, r#"{"lease":"-5"}"#),
        ("PutRequest", r#"{"lease":9007199254740993.0}"#, r#"{"lease":"9007199254740993"}"#),
        ("PutRequest", r#"{"a":1e999,"a":"\ud800","lease":"\u0031"}"#, r#"{"lease":"1"}"#),
        ("Compare", r#"{"value":null,"version":1}"#, r#"{"version":"1"}"#),
        (
            "PutRequest",
            r#"{"lease":"-9223372036854775808"}"#,
            r#"{"lease":"-9223372036854775808"}"#,
        ),
        (
            "PutRequest",
            r#"{"what":{"a":[1,{"b":null}],"c":"}"},"key":"YQ=="}"#,
            r#"{"key":"YQ=="}"#,
        ),
        ("PutRequest", r#"{"key":"YQ=="} garbage"#, r#"{"key":"YQ=="}"#),
        (
            "RangeRequest",
            r#"{"sort_order":"DESCEND","sortTarget":2}"#,
            r#"{"sort_order":"DESCEND","sort_target":"CREATE"}"#,
        ),
        ("RangeRequest", r#"{"sort_order":"NOPE","sort_target":"1"}"#, "{}"),
        ("RangeRequest", r#"{"sort_order":7}"#, r#"{"sort_order":7}"#),
        ("LeaseGrantRequest", r#"{"TTL":60,"ID":"77","id":5}"#, r#"{"TTL":"60","ID":"77"}"#),
        ("Compare", r#"{"version":0}"#, r#"{"version":"0"}"#),
        ("TxnRequest", r#"{"compare":null,"success":[]}"#, "{}"),
        (
            "TxnRequest",
            r#"{"success":[{"requestRange":{"key":"YQ=="}},{"request_txn":{}},{}]}"#,
            r#"{"success":[{"request_range":{"key":"YQ=="}},{"request_txn":{}},{}]}"#,
        ),
        (
            "WatchRequest",
            r#"{"create_request":{"filters":["NODELETE",0,"NOPE"]}}"#,
            r#"{"create_request":{"filters":["NODELETE","NOPUT"]}}"#,
        ),
        ("WatchRequest", r#"{"progress_request":{}}"#, r#"{"progress_request":{}}"#),
        (
            "AuthUserAddRequest",
            r#"{"name":"\ud83d\ude00\n\"","password":"\u0001"}"#,
            "{\"name\":\"\u{1f600}\\n\\\"\",\"password\":\"\\u0001\"}",
        ),
    ] {
        let bytes = decode(name, text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(json(&bytes, shape_of(name)), expected, "{text}");
    }
}

#[test]
fn invalid_requests_are_rejected_with_a_reason() {
    for (name, text, reason) in [
        ("PutRequest", "{", "unexpected EOF"),
        ("PutRequest", "x", "expected an object"),
        ("PutRequest", r#"{"key":"YQ==",}"#, "trailing comma"),
        ("PutRequest", r#"{"key":"YQ==" "a":1}"#, "expected `,` or `}`"),
        ("PutRequest", r#"{"key" 1}"#, "expected `:`"),
        ("PutRequest", "[1 2]", "expected an object"),
        ("PutRequest", r#"{"a":tru}"#, "expected ident"),
        ("PutRequest", r#"{"a":01}"#, "invalid number"),
        ("PutRequest", r#"{"a":1.}"#, "invalid number"),
        ("PutRequest", r#"{"a":1e}"#, "invalid number"),
        ("PutRequest", r#"{"a":"\x"}"#, "invalid escape"),
        ("PutRequest", "{\"a\":\"\n\"}", "control character"),
        ("PutRequest", r#"{"a":"\u00g0"}"#, "invalid escape"),
        ("PutRequest", "[]", "expected an object"),
        ("PutRequest", "null", "expected an object"),
        ("PutRequest", "\"a\"", "expected an object"),
        ("PutRequest", " 12", "expected an object"),
        ("PutRequest", r#"{"key":1}"#, "invalid value for bytes field key: 1 at line 1"),
        ("PutRequest", r#"{"key":"a b"}"#, "invalid value for bytes field key: \"a b\""),
        ("PutRequest", r#"{"key":"YQ=="#, "unexpected EOF"),
        ("PutRequest", "{\n \"lease\": 1.5}", "invalid value for int64 field lease: 1.5 at line 2"),
        (
            "PutRequest",
            r#"{"key":"YQ==","lease":99999999999999999999}"#,
            "invalid value for int64 field lease: 99999999999999999999",
        ),
        ("PutRequest", r#"{"key":"YQ==","prev_kv":"true"}"#, "bool field prevKv: \"true\""),
        ("PutRequest", r#"{"key":"YQ==","key":"Yg=="}"#, "duplicate field `key`"),
        (
            "PutRequest",
            r#"{"key":"YQ==","value":"Yg==","ke\u0079":"YQ=="}"#,
            "duplicate field `key`",
        ),
        ("RangeRequest", r#"{"key":"YQ==","limit":" 1"}"#, "int64 field limit: \" 1\""),
        ("RangeRequest", r#"{"key":"YQ==","limit":"01"}"#, "int64 field limit: \"01\""),
        ("RangeRequest", r#"{"limit":"\"1\""}"#, "int64 field limit"),
        ("RangeRequest", r#"{"limit":[0]}"#, "int64 field limit"),
        (
            "TxnRequest",
            r#"{"compare":[{"key":"YQ==","target":"VALUE","value":"Yg==","version":"1"}]}"#,
            "oneof etcdserverpb.Compare.target_union is already set",
        ),
        ("TxnRequest", r#"{"compare":{"key":"YQ=="}}"#, "object, expected an array"),
        ("TxnRequest", r#"{"compare":"text"}"#, "string, expected an array"),
        ("TxnRequest", r#"{"compare":[null]}"#, "null, expected an object"),
        ("AuthUserAddRequest", r#"{"name":5}"#, "invalid value for string field name: 5"),
        ("AuthUserAddRequest", r#"{"name":"\ud800"}"#, "invalid value for string field name"),
    ] {
        let error = decode(name, text).expect_err(text);
        assert!(error.contains(reason), "{text}: {error}");
    }
}

#[test]
fn values_are_split_regardless_of_chunk_boundaries() {
    let first = r#"{"a\\":"}\"\u00ee","b":[-1.5e+3,2E-1,true,false,null,{}]}"#;
    let second = format!("{{\"a\":[{}0]}}", "-1.0e-1,".repeat(1_000));
    let body = format!(" {first}\r\n{second}{first}\t");
    for chunk_bytes in 1..100 {
        let (mut splitter, mut buffer, mut values) = (Splitter::default(), BytesMut::new(), vec![]);
        for chunk in body.as_bytes().chunks(chunk_bytes) {
            buffer.extend_from_slice(chunk);
            while let Some(value) = splitter.next(&mut buffer).expect("valid") {
                values.push(value);
            }
        }
        assert_eq!(values, [first, &second, first]);
        assert!(buffer.is_empty());
    }
}

#[test]
fn a_syntax_error_is_reported_before_the_value_is_complete() {
    for text in ["{not json\n", "{\"key\":\"YQ==}\n", "{\"a\":[1}", "{\"a\":-\n"] {
        let error = first_value(text.as_bytes()).expect_err(text);
        assert!(error.starts_with("invalid JSON request: "), "{text}: {error}");
    }
}

#[test]
fn invalid_utf8_and_excessive_nesting_are_rejected() {
    let name = b"{\"name\":\"\xff\"}";
    let (value, shape) = (first_value(name).expect("a value"), shape_of("AuthUserAddRequest"));
    let error = read::message(&value, shape, Encoding::Base64);
    assert!(error.expect_err("rejected").contains("invalid UTF-8"));
    let nested = |depth: usize| {
        let open = "{\"success\":[{\"request_txn\":".repeat(depth);
        format!("{open}{{}}{}", "}]}".repeat(depth))
    };
    assert!(decode("TxnRequest", &nested(49)).is_ok());
    assert!(decode("TxnRequest", &nested(50)).is_err());
    let error = decode("TxnRequest", &nested(1000));
    assert!(error.expect_err("rejected").contains("exceeded max recursion depth"));
    let unknown = |depth: usize| format!("{{\"a\":{}1{}}}", "[".repeat(depth), "]".repeat(depth));
    assert_eq!(decode("PutRequest", &unknown(9_999)), Ok(Vec::new()));
    let error = decode("PutRequest", &unknown(10_000));
    assert_eq!(error, Err("invalid JSON request: exceeded max depth".into()));
}

#[test]
fn responses_are_written_as_etcd_writes_them() {
    use cored_proto::etcdserverpb::{Member, MemberListResponse, RangeResponse, ResponseHeader};
    use cored_proto::mvccpb::KeyValue;
    let header = Some(ResponseHeader {
        cluster_id: 6_001_611_773_266_757_492,
        member_id: u64::MAX,
        revision: -1,
        raft_term: 0,
        leader_id: 0,
    });
    let kv = KeyValue { key: "a".into(), version: 8, ..KeyValue::default() };
    let range = RangeResponse { header, kvs: vec![kv, KeyValue::default()], more: true, count: 2 };
    assert_eq!(
        json(&range.encode_to_vec(), shape_of("RangeResponse")),
        "{\"header\":{\"cluster_id\":\"6001611773266757492\",\
         \"member_id\":\"18446744073709551615\",\"revision\":\"-1\"},\
         \"kvs\":[{\"key\":\"YQ==\",\"version\":\"8\"},{}],\"more\":true,\"count\":\"2\"}"
    );
    let member = Member {
        id: 1,
        name: "a".into(),
        peer_ur_ls: vec!["http://x".into()],
        ..Member::default()
    };
    let list = MemberListResponse { header: None, members: vec![member] };
    assert_eq!(
        json(&list.encode_to_vec(), shape_of("MemberListResponse")),
        r#"{"members":[{"ID":"1","name":"a","peerURLs":["http://x"]}]}"#
    );
}

#[test]
fn fields_may_be_in_any_order_and_malformed_messages_fail() {
    // count, then a key-value, then more, then another key-value; and an unknown field.
    let bytes = b"\x20\x02\x12\x03\x0a\x01a\x18\x01\x12\x03\x0a\x01b\xa0\x06\x01";
    let expected = r#"{"kvs":[{"key":"YQ=="},{"key":"Yg=="}],"more":true,"count":"2"}"#;
    assert_eq!(json(bytes, shape_of("RangeResponse")), expected);
    for bytes in [&b"\x12\x05\x0a"[..], b"\x20", b"\x17", b"\x12\x01\xff", b"\x20\x80"] {
        let mut out = BytesMut::new();
        let shape = shape_of("RangeResponse");
        assert!(write::message(bytes, shape, Encoding::Base64, &mut out).is_err());
    }
}

#[test]
fn utf8_encoding_maps_bytes_to_text() {
    for (name, text, base64) in [
        (
            "PutRequest",
            r#"{"key":"a/\u00e9","value":"b c"}"#,
            r#"{"key":"YS/DqQ==","value":"YiBj"}"#,
        ),
        (
            "RangeRequest",
            r#"{"key":"\u0000","range_end":"b"}"#,
            r#"{"key":"AA==","range_end":"Yg=="}"#,
        ),
        ("LeaseTimeToLiveResponse", r#"{"keys":["a",""]}"#, r#"{"keys":["YQ==",""]}"#),
        (
            "TxnRequest",
            r#"{"compare":[{"target":"VALUE","key":"k","value":""}]}"#,
            r#"{"compare":[{"target":"VALUE","key":"aw==","value":""}]}"#,
        ),
    ] {
        let bytes =
            decode_as(Encoding::Utf8, name, text).unwrap_or_else(|error| panic!("{text}: {error}"));
        assert_eq!(json(&bytes, shape_of(name)), base64);
        let again = write_as(Encoding::Utf8, &bytes, shape_of(name)).expect("text");
        assert_eq!(decode_as(Encoding::Utf8, name, &again), Ok(bytes), "{again}");
    }
    let binary = decode("PutRequest", r#"{"key":"YQ==","value":"/w=="}"#).expect("base64");
    let written = write_as(Encoding::Utf8, &binary, shape_of("PutRequest"));
    assert_eq!(written, Err(write::Failure::NotUtf8));
}

/// Appends a random message in canonical JSON: fields in order, zero values omitted.
fn random_message(shape: &'static Shape, random: &mut Random, depth: usize, out: &mut String) {
    out.push('{');
    let mut seen_oneofs = 0_u32;
    let mut first = true;
    for field in shape.fields {
        let taken = field.oneof.is_some_and(|oneof| seen_oneofs & (1 << oneof) != 0);
        if taken || random.below(3) == 0 {
            continue;
        }
        let mut value = String::new();
        if field.repeated {
            let count = if depth > 4 { 0 } else { random.below(3) };
            let items: Vec<String> = (0..count)
                .filter_map(|_| {
                    let mut item = String::new();
                    random_value(field, random, depth, &mut item).then_some(item)
                })
                .collect();
            if items.is_empty() {
                continue;
            }
            value = format!("[{}]", items.join(","));
        } else if !random_value(field, random, depth, &mut value) {
            continue;
        }
        if let Some(oneof) = field.oneof {
            seen_oneofs |= 1 << oneof;
        }
        if !std::mem::take(&mut first) {
            out.push(',');
        }
        out.push_str(&format!("\"{}\":{value}", field.name));
    }
    out.push('}');
}

/// Appends a random value. Returns false if the field must be omitted: outside lists and oneofs,
/// zero means absent.
fn random_value(
    field: &'static Field,
    random: &mut Random,
    depth: usize,
    out: &mut String,
) -> bool {
    let presence = field.repeated || field.oneof.is_some();
    let number = random.number() >> random.below(64);
    let number = if random.below(6) == 0 { 0 } else { number };
    match field.kind {
        Kind::Message(_) if depth > 6 => return false,
        Kind::Message(shape) => random_message(shape, random, depth + 1, out),
        Kind::Bool if presence => return false,
        Kind::Bool => out.push_str("true"),
        _ if number == 0 && !presence => return false,
        Kind::Int64 => out.push_str(&format!("\"{}\"", number.cast_signed())),
        Kind::Uint64 => out.push_str(&format!("\"{number}\"")),
        Kind::Uint32 if number as u32 == 0 && !presence => return false,
        Kind::Uint32 => out.push_str(&format!("{}", number as u32)),
        Kind::Enum(names) => {
            let value = names.values[random.below(names.values.len() as u64) as usize];
            if value.1 == 0 && !presence {
                return false;
            }
            out.push_str(&format!("\"{}\"", value.0));
        }
        Kind::String => {
            let mut json = BytesMut::new();
            write::string(&format!("{number:x}\u{e9}\"\\\t\u{2028}"), &mut json);
            out.push_str(std::str::from_utf8(&json).expect("text"));
        }
        Kind::Bytes => {
            let bytes = &number.to_be_bytes()[random.below(8) as usize..];
            use base64::Engine;
            let text = base64::engine::general_purpose::STANDARD.encode(bytes);
            out.push_str(&format!("\"{text}\""));
        }
    }
    true
}

#[test]
fn json_round_trips_through_protobuf() {
    for seed in 0..400 {
        let mut random = Random::new(seed);
        for name in ["TxnRequest", "TxnResponse", "WatchRequest", "WatchResponse", "StatusResponse"]
        {
            let mut text = String::new();
            random_message(shape_of(name), &mut random, 0, &mut text);
            let bytes = decode(name, &text).unwrap_or_else(|error| panic!("{text}: {error}"));
            assert_eq!(json(&bytes, shape_of(name)), text, "seed {seed}");
            if name == "TxnRequest" {
                // A round trip through prost yields the same JSON.
                let decoded = cored_proto::etcdserverpb::TxnRequest::decode(&bytes[..]);
                let again = decoded.expect("an encoded message").encode_to_vec();
                assert_eq!(json(&again, shape_of(name)), text, "seed {seed}");
            }
        }
    }
}

#[test]
fn corrupt_json_never_causes_a_panic() {
    let text = r#"{"compare":[{"key":"YQ==","target":"VALUE","value":"Yg=="}],"success":[
        {"request_put":{"key":"YWJj","value":"\u0041QI=","lease":"-12"}},{"x":[true,null,1.5e3]}]}"#;
    assert!(decode("TxnRequest", text).is_ok());
    let mut random = Random::new(7);
    for _ in 0..20_000 {
        let mut bytes = text.as_bytes().to_vec();
        for _ in 0..=random.below(3) {
            let at = random.below(bytes.len() as u64) as usize;
            match random.below(3) {
                0 => bytes[at] = random.number() as u8,
                1 => drop(bytes.remove(at)),
                _ => bytes.insert(at, b"{}[]\",:\\u0e-."[random.below(13) as usize]),
            }
        }
        if let Ok(value) = first_value(&bytes)
            && let Ok(message) = read::message(&value, shape_of("TxnRequest"), Encoding::Base64)
        {
            json(&message, shape_of("TxnRequest"));
        }
    }
}

#[test]
fn every_route_has_a_method_and_a_unique_path() {
    let routes = cored_proto::Method::ALL.iter().map(|it| crate::properties(*it).routes.len());
    assert_eq!(crate::routes().len(), routes.sum::<usize>());
}

#[test]
fn a_chunked_range_yields_the_same_json() {
    use cored_proto::etcdserverpb as pb;
    use cored_proto::mvccpb::KeyValue;
    let shape = shape_of("RangeResponse");
    let header = Some(pb::ResponseHeader { revision: 7, ..Default::default() });
    let head = pb::RangeResponse { header, more: true, count: 9, ..Default::default() };
    let rows = |keys: &[&str]| {
        let kv = |key: &&str| KeyValue { key: (*key).to_owned().into(), ..Default::default() };
        pb::RangeResponse { kvs: keys.iter().map(kv).collect(), ..Default::default() }
    };
    for chunks in [vec![], vec![rows(&["a"])], vec![rows(&["a", "b"]), rows(&["c"]), rows(&["d"])]]
    {
        let mut writer = super::ChunkedJson::new(shape, Encoding::Base64);
        let (mut text, mut whole) = (Vec::new(), Vec::new());
        for chunk in std::iter::once(&head).chain(&chunks) {
            chunk.encode(&mut whole).expect("a Vec grows");
            let chunk = chunk.encode_to_vec().into();
            text.extend(writer.write(Some(&chunk)).expect("valid"));
        }
        text.extend(writer.write(None).expect("valid"));
        let read = |text: &[u8]| serde_json::from_slice::<serde_json::Value>(text).expect("JSON");
        assert_eq!(read(&text), read(json(&whole, shape).as_bytes()));
    }
}

#[test]
fn chunks_may_end_inside_embedded_messages() {
    use cored_proto::etcdserverpb as pb;
    use cored_proto::mvccpb::KeyValue;
    use pb::response_op::Response;
    let kv = KeyValue { key: "row".into(), ..Default::default() };
    let kvs = vec![kv.clone(); 3];
    let txn = |responses: Vec<Response>| {
        let ops = responses.into_iter().map(|it| pb::ResponseOp { response: Some(it) });
        pb::TxnResponse { header: None, succeeded: true, responses: ops.collect() }
    };
    let range = pb::RangeResponse { kvs: kvs.clone(), count: 3, ..Default::default() };
    let deleted = pb::DeleteRangeResponse { header: None, deleted: 3, prev_kvs: kvs };
    let nested = txn(vec![Response::ResponseDeleteRange(deleted)]);
    let empty = Response::ResponseRange(pb::RangeResponse::default());
    let whole = txn(vec![Response::ResponseRange(range), Response::ResponseTxn(nested), empty]);
    let (whole, row) = (whole.encode_to_vec(), kv.encode_to_vec());
    // Split before each row's tag and length, and after the row.
    let rows = (0..whole.len()).filter(|&at| whole[at..].starts_with(&row));
    let ends = rows.flat_map(|at| [at - 2, at + row.len()]).chain([whole.len()]);
    let shape = shape_of("TxnResponse");
    let mut writer = super::ChunkedJson::new(shape, Encoding::Base64);
    let (mut text, mut start) = (Vec::new(), 0);
    for end in ends {
        text.extend(writer.write(Some(&whole[start..end].to_vec().into())).expect("valid"));
        start = end;
    }
    text.extend(writer.write(None).expect("valid"));
    assert_eq!(String::from_utf8(text).expect("text"), json(&whole, shape));
}

#[test]
fn chunks_may_end_at_any_byte_and_are_converted_without_delay() {
    use cored_proto::etcdserverpb as pb;
    use cored_proto::mvccpb::{Event, KeyValue};
    let value = "\"\u{e9}\n\u{1f600}\u{1}xy".repeat(100).into();
    let kv = Some(KeyValue { key: "key".into(), value, lease: -1, ..Default::default() });
    let events = vec![Event { r#type: 1, kv: kv.clone(), prev_kv: kv }; 2];
    let response =
        pb::WatchResponse { watch_id: 300, cancel_reason: "why".into(), events, ..<_>::default() };
    let whole = response.encode_to_vec();
    let shape = shape_of("WatchResponse");
    for encoding in [Encoding::Base64, Encoding::Utf8] {
        for chunk_bytes in [1, 2, 5, 64, 1001] {
            let mut writer = super::ChunkedJson::new(shape, encoding);
            let mut text = Vec::new();
            for (n, chunk) in whole.chunks(chunk_bytes).enumerate() {
                text.extend(writer.write(Some(&chunk.to_vec().into())).expect("valid"));
                assert!(text.len() + 20 > n * chunk_bytes, "a value is collected");
            }
            text.extend(writer.write(None).expect("valid"));
            assert_eq!(String::from_utf8(text).ok(), write_as(encoding, &whole, shape).ok());
        }
    }
}
