use std::time::Duration;

use cored_engine::request::Error;
use cored_proto::mvccpb::KeyValue;
use pb::range_request::SortTarget;

use prost::Message;

use super::*;
use crate::Caller;
use crate::ranges::large::APPEND_BYTES;
use crate::shares::memory::Account;
use crate::status::Code;
use crate::tests::double::{Stream, World, settings};
use crate::tests::header;
use crate::tests::memory::TestMemory;

fn put(world: &mut World, key: &str, value: &str) -> pb::PutResponse {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    let put = pb::PutRequest { key, value, prev_kv: true, ..Default::default() };
    world.call("etcdserverpb.KV/Put", &put).expect("puts")
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() }
}

fn range(world: &mut World, request: &pb::RangeRequest) -> pb::RangeResponse {
    world.call("etcdserverpb.KV/Range", request).expect("ranges")
}

/// Returns a streamed range's chunks and its error, if any.
fn chunks_of(
    world: &mut World,
    request: &pb::RangeRequest,
) -> (Vec<pb::RangeStreamResponse>, Option<Status>) {
    let mut stream = world.open("etcdserverpb.KV/RangeStream", Caller::default());
    world.send(&stream, request);
    let chunks = std::iter::from_fn(|| world.receive_or_end(&mut stream)).collect();
    (chunks, stream.end)
}

fn merged(chunks: &[pb::RangeStreamResponse]) -> pb::RangeResponse {
    let mut whole = Vec::new();
    for chunk in chunks {
        let chunk = chunk.range_response.as_ref().expect("a chunk");
        chunk.encode(&mut whole).expect("a Vec grows");
    }
    pb::RangeResponse::decode(&whole[..]).expect("concatenated messages merge")
}

#[test]
fn a_put_returns_its_revision_and_the_previous_value() {
    let mut world = World::new();
    let first = put(&mut world, "a", "1");
    assert_eq!(first, pb::PutResponse { header: header(2), prev_kv: None });
    let second = put(&mut world, "a", "2");
    assert_eq!(second.header, header(3));
    assert_eq!(second.prev_kv.map(|kv| (kv.value, kv.mod_revision)), Some(("1".into(), 2)));
}

#[test]
fn a_range_is_encoded_as_prost_would() {
    let mut world = World::new();
    put(&mut world, "a", "1");
    put(&mut world, "b", "2");
    for request in [
        all(),
        pb::RangeRequest { limit: 1, ..all() },
        pb::RangeRequest { count_only: true, ..all() },
        pb::RangeRequest { key: "none".into(), ..Default::default() },
    ] {
        let bytes = prost::Message::encode_to_vec(&request).into();
        let response = world.call_bytes("etcdserverpb.KV/Range", bytes).expect("ranges");
        let decoded = pb::RangeResponse::decode(response.clone()).expect("decodes");
        assert_eq!(decoded.encode_to_vec(), response, "{request:?}");
        assert_eq!(decoded.header, header(3));
    }
    let limited = range(&mut world, &pb::RangeRequest { limit: 1, ..all() });
    assert_eq!((limited.kvs.len(), limited.more, limited.count), (1, true, 2));
}

#[test]
fn a_range_with_an_appended_header_decodes_normally() {
    let mut world = World::new();
    let value = "v".repeat(APPEND_BYTES);
    put(&mut world, "a", &value);
    let large = range(&mut world, &all());
    assert_eq!((large.header, large.count, large.more), (header(2), 1, false));
    assert_eq!(large.kvs.len(), 1);
    assert_eq!(large.kvs[0].value, value);
}

/// Extracts the response to a transaction's single operation.
fn only_range(txn: pb::TxnResponse) -> pb::RangeResponse {
    match txn.responses.into_iter().next().and_then(|op| op.response) {
        Some(pb::response_op::Response::ResponseRange(range)) => range,
        Some(pb::response_op::Response::ResponseTxn(txn)) => only_range(txn),
        other => panic!("{other:?}"),
    }
}

fn txn_of(op: pb::request_op::Request) -> pb::TxnRequest {
    let success = vec![pb::RequestOp { request: Some(op) }];
    pb::TxnRequest { success, ..Default::default() }
}

/// Large ranges are read in slices, including in read-only transactions. The reference is a nested
/// transaction, which the engine evaluates in one step.
#[test]
fn sliced_ranges_match_engine_evaluation() {
    let mut world = World::new();
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 100 };
    world.call::<pb::LeaseGrantResponse>("etcdserverpb.Lease/LeaseGrant", &grant).expect("granted");
    for n in 0..40_usize {
        let (key, value) =
            (format!("k{:02}", n * 7 % 31), vec![b'a' + (n * 5 % 9) as u8; 64 << 10]);
        let (key, value, lease) = (key.into(), value.into(), 7);
        let put = pb::PutRequest { key, value, lease, ..Default::default() };
        world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put).expect("puts");
    }
    let mut requests = vec![
        pb::RangeRequest { revision: 36, ..all() },
        pb::RangeRequest { keys_only: true, ..all() },
        pb::RangeRequest { keys_only: true, sort_target: SortTarget::Value as i32, ..all() },
        pb::RangeRequest { min_mod_revision: 9, max_create_revision: 30, ..all() },
    ];
    for sort_target in 0..5 {
        for sort_order in 0..3 {
            requests.push(pb::RangeRequest { sort_target, sort_order, ..all() });
            let min_mod_revision = 15;
            requests.push(pb::RangeRequest { sort_target, sort_order, min_mod_revision, ..all() });
        }
    }
    for request in requests {
        for limit in [0, 1, 20, 29, 30, 31, 32] {
            let request = pb::RangeRequest { limit, ..request.clone() };
            let txn = txn_of(pb::request_op::Request::RequestRange(request.clone()));
            let nested = txn_of(pb::request_op::Request::RequestTxn(txn.clone()));
            let mut call = |txn| world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", txn);
            let (txn, nested) = (call(&txn).expect("reads"), call(&nested).expect("reads"));
            let header = txn.header;
            let expected = only_range(nested);
            assert!(expected.kvs.iter().all(|kv| kv.lease == 7), "even with keys_only");
            assert!(only_range(txn) == expected, "in a transaction: {request:?}");
            let expected = pb::RangeResponse { header, ..expected };
            assert!(range(&mut world, &request) == expected, "{request:?}");
        }
    }
    let slices = world.model.requests.iter().filter(|sent| matches!(sent, Request::Slice(_)));
    assert!(slices.count() > 1000);
}

/// Each row exceeds the sorter's window, and together they exceed what a response may buffer.
#[test]
fn large_rows_are_sorted() {
    let mut world = World::new();
    for n in 0..18_u8 {
        let value = char::from(b'a' + n * 7 % 18).to_string().repeat(1 << 20);
        put(&mut world, &format!("k{n:02}"), &value);
    }
    let (sort_target, sort_order) = (SortTarget::Value as i32, 2);
    let by_value = pb::RangeRequest { sort_target, sort_order, ..all() };
    let sorted = range(&mut world, &by_value).kvs;
    assert!(sorted.iter().map(|kv| kv.value[0]).eq((b'a'..b'a' + 18).rev()));
    let keys = range(&mut world, &pb::RangeRequest { keys_only: true, limit: 17, ..by_value });
    let without_value = |kv: &KeyValue| KeyValue { value: Bytes::new(), ..kv.clone() };
    assert_eq!(keys.kvs, sorted[..17].iter().map(without_value).collect::<Vec<_>>());
    assert_eq!((keys.count, keys.more), (18, true));
}

/// With small values the engine builds the whole response. With large ones the rows are read from
/// the history after the write (see `deferred_rows`).
#[test]
fn a_write_returns_the_same_rows_whatever_their_size() {
    use pb::request_op::Request as Op;
    let keys = |key: &'static str, end: &'static str| (Bytes::from(key), Bytes::from(end));
    let read = |(key, range_end)| pb::RangeRequest { key, range_end, ..Default::default() };
    let delete = |(key, range_end)| {
        Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: true })
    };
    let write = |key: &'static str| {
        Op::RequestPut(pb::PutRequest { key: key.into(), prev_kv: true, ..Default::default() })
    };
    let txn = |ops: Vec<Op>| pb::TxnRequest {
        success: ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect(),
        ..Default::default()
    };
    let descending = pb::RangeRequest { sort_order: 2, limit: 3, ..read(keys("a", "z")) };
    let request = txn(vec![
        Op::RequestRange(descending),
        Op::RequestRange(pb::RangeRequest { revision: 3, ..all() }),
        write("s"),
        Op::RequestTxn(txn(vec![delete(keys("c", "e")), delete(keys("b", "r"))])),
        // This range sits between two writes to its keys.
        Op::RequestRange(read(keys("a", "d"))),
        delete(keys("a", "")),
        write("u"),
        Op::RequestRange(all()),
    ]);
    let [small, large] = [1, 1 << 20].map(|len| {
        let mut world = World::new();
        ('a'..='t').for_each(|key| _ = put(&mut world, &key.to_string(), &"v".repeat(len)));
        let mut response: pb::TxnResponse =
            world.call("etcdserverpb.KV/Txn", &request).expect("ok");
        shorten_values(&mut response);
        response
    });
    assert_eq!(small, large);
}

fn shorten_values(response: &mut pb::TxnResponse) {
    use pb::response_op::Response;
    for response in response.responses.iter_mut().filter_map(|op| op.response.as_mut()) {
        let rows = match response {
            Response::ResponseRange(range) => &mut range.kvs[..],
            Response::ResponsePut(put) => put.prev_kv.as_mut_slice(),
            Response::ResponseDeleteRange(delete) => &mut delete.prev_kvs[..],
            Response::ResponseTxn(nested) => {
                shorten_values(nested);
                continue;
            }
        };
        rows.iter_mut().for_each(|row| row.value.truncate(1));
    }
}

#[test]
fn a_transaction_reads_single_keys_of_any_size() {
    let mut world = World::new();
    put(&mut world, "k", &"v".repeat(1 << 20));
    let read = pb::RangeRequest { key: "k".into(), ..Default::default() };
    let mut txn = txn_of(pb::request_op::Request::RequestRange(read));
    txn.success = vec![txn.success[0].clone(); 17];
    let response: pb::TxnResponse = world.call("etcdserverpb.KV/Txn", &txn).expect("reads");
    assert_eq!(response.responses.len(), 17);
    assert_eq!(only_range(response).kvs[0].value.len(), 1 << 20);
}

#[test]
fn a_serializable_transaction_needs_no_leader() {
    let mut world = World::new();
    put(&mut world, "a", "1");
    let read = |serializable| {
        let range = pb::RangeRequest { key: "a".into(), serializable, ..Default::default() };
        txn_of(pb::request_op::Request::RequestRange(range))
    };
    let target_union = Some(pb::compare::TargetUnion::Version(1));
    let compare = vec![pb::Compare { key: "a".into(), target_union, ..Default::default() }];
    for (txn, needs_leader) in [
        (pb::TxnRequest::default(), true),
        (pb::TxnRequest { compare: compare.clone(), ..Default::default() }, true),
        (pb::TxnRequest { compare, ..read(true) }, false),
        (read(true), false),
        (read(false), true),
    ] {
        world.model.requests.clear();
        let response: pb::TxnResponse = world.call("etcdserverpb.KV/Txn", &txn).expect("reads");
        assert_eq!((response.header, response.responses.len()), (header(2), txn.success.len()));
        let is_local = |request: &Request| match request {
            Request::Range(range) => range.serializable,
            other => *other == Request::Watermark,
        };
        assert_eq!(world.model.requests.iter().all(is_local), !needs_leader, "{txn:?}");
    }
}

#[test]
fn only_rows_between_two_writes_must_fit_in_memory() {
    let mut world = World::new();
    let value = "v".repeat(1 << 20);
    put(&mut world, "k", &value);
    let read = pb::request_op::Request::RequestRange(all());
    let reads = |count| {
        let success = vec![pb::RequestOp { request: Some(read.clone()) }; count];
        pb::TxnRequest { success, ..Default::default() }
    };
    let writes = |count| {
        let mut txn = reads(count);
        let put = pb::PutRequest { key: "other".into(), ..Default::default() };
        let request = Some(pb::request_op::Request::RequestPut(put));
        txn.success.push(pb::RequestOp { request });
        txn
    };
    let mut call = |txn| world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn);
    let between_writes = |count| {
        let mut txn = writes(count);
        let put = pb::PutRequest { key: "first".into(), ..Default::default() };
        txn.success.insert(0, txn_of(pb::request_op::Request::RequestPut(put)).success.remove(0));
        txn
    };
    call(between_writes(15)).expect("it fits");
    assert_eq!(call(between_writes(17)).err(), Some(Status::RESPONSE_TOO_LARGE));
    assert_eq!(call(writes(17)).expect("read from the history").responses.len(), 18);
    let response = call(reads(17)).expect("read-only txns are read in slices");
    assert_eq!((response.succeeded, response.responses.len()), (true, 17));
}

/// A transaction that puts the key `written`, and then reads `range` this many times.
fn put_and_read(range: &pb::RangeRequest, count: usize) -> pb::TxnRequest {
    let put = pb::PutRequest { key: "written".into(), ..Default::default() };
    let mut txn = txn_of(pb::request_op::Request::RequestPut(put));
    let request = Some(pb::request_op::Request::RequestRange(range.clone()));
    txn.success.extend(vec![pb::RequestOp { request }; count]);
    txn
}

fn world_with_large_values() -> World {
    let mut world = World::with(crate::Settings { max_txn_ops: 10_000, ..settings() });
    for key in ["a", "b"] {
        put(&mut world, key, &key.repeat(1 << 20));
    }
    world
}

#[test]
fn a_write_whose_deferred_rows_are_too_much_work_has_no_effect() {
    let mut world = world_with_large_values();
    let single = pb::RangeRequest { key: "a".into(), ..Default::default() };
    let sorted = pb::RangeRequest { limit: 1, sort_target: SortTarget::Value as i32, ..all() };
    for range in [single, sorted, all()] {
        let txn = put_and_read(&range, 8000);
        let response = world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn);
        assert_eq!(response.err(), Some(Status::TOO_MANY_OPS), "{range:?}");
        assert_eq!(world.model.keys(), ["a", "b"]);
    }
}

fn assert_applied(status: &Status, revision: i64) {
    let applied = format!("cored: the write was applied at revision {revision}, ");
    assert!(status.code == Code::Unknown && status.message.starts_with(&applied), "{status:?}");
}

/// The model's scans do not charge for values, like those of a leader of release 0.7.
#[test]
fn the_rows_that_are_read_after_a_write_are_limited() {
    let by_value = pb::RangeRequest { limit: 1, sort_target: SortTarget::Value as i32, ..all() };
    for range in [all(), by_value] {
        let mut world = world_with_large_values();
        let txn = put_and_read(&range, 1000);
        let status = world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn).expect_err("fails");
        assert_applied(&status, world.model.revision());
        let slices = world.model.requests.iter().filter(|sent| matches!(sent, Request::Slice(_)));
        assert!(slices.count() < 300);
    }
}

#[test]
fn an_error_after_a_write_says_that_it_was_applied() {
    use cored_store::txn::TxnError;
    let delete = pb::DeleteRangeRequest { key: "a".into(), range_end: "z".into(), prev_kv: true };
    for error in
        [TxnError::Compacted.into(), Error::TooManyRequests, Error::NoLeader, Error::Corrupt]
    {
        let mut world = World::new();
        for n in 0..17 {
            put(&mut world, &format!("k{n}"), &"v".repeat(1 << 20));
        }
        world.model.rejects_slices = Some(error);
        let txn = put_and_read(&all(), 1);
        let failed = world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn);
        assert_applied(&failed.expect_err("no rows"), 19);
        let failed = world.call::<pb::DeleteRangeResponse>("etcdserverpb.KV/DeleteRange", &delete);
        assert_applied(&failed.expect_err("no rows"), 20);
        assert_eq!(world.model.revision(), 20, "nothing was retried");
    }
}

#[test]
fn a_read_only_transaction_reads_only_the_values_that_it_compares() {
    let mut world = World::new();
    for target in [pb::compare::CompareTarget::Mod, pb::compare::CompareTarget::Value] {
        let pb::RangeRequest { key, range_end, .. } = all();
        let compare = vec![pb::Compare { key, range_end, target: target as i32, ..<_>::default() }];
        let txn = pb::TxnRequest { compare, ..Default::default() };
        world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn).expect("compares");
        let Some(Request::Range(range)) = world.model.requests.pop() else { panic!("a range") };
        assert_eq!(range.keys_only, target == pb::compare::CompareTarget::Mod);
    }
}

/// A read-only transaction's compares are evaluated outside the engine. The reference is the same
/// transaction nested in another, which the engine evaluates.
#[test]
fn read_only_compares_match_engine_evaluation() {
    use pb::compare::TargetUnion;
    let mut world = World::new();
    for (key, value) in [("a", "1"), ("b", "2"), ("a", "2"), ("c", "2")] {
        put(&mut world, key, value);
    }
    let unions = [
        None,
        Some(TargetUnion::Value("2".into())),
        Some(TargetUnion::Version(1)),
        Some(TargetUnion::ModRevision(4)),
    ];
    for (key, end) in [("a", "d"), ("b", "d"), ("x", "z"), ("a", "")] {
        for target in 0..6 {
            for result in 0..5 {
                for target_union in &unions {
                    let (key, range_end) = (key.into(), end.into());
                    let target_union = target_union.clone();
                    let compare = pb::Compare { result, target, key, range_end, target_union };
                    let read = pb::request_op::Request::RequestRange(all());
                    let txn = pb::TxnRequest { compare: vec![compare], ..txn_of(read) };
                    let nested = txn_of(pb::request_op::Request::RequestTxn(txn.clone()));
                    let mut call = |txn| {
                        let response = world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", txn);
                        response.expect("reads")
                    };
                    let (response, outer) = (call(&txn), call(&nested));
                    let Some(pb::response_op::Response::ResponseTxn(inner)) =
                        outer.responses.into_iter().next().and_then(|op| op.response)
                    else {
                        panic!("a transaction")
                    };
                    assert_eq!(response.succeeded, inner.succeeded, "{txn:?}");
                    assert_eq!(response.responses, inner.responses, "{txn:?}");
                }
            }
        }
    }
}

#[test]
fn range_responses_round_trip_with_extreme_values() {
    for count in [0, 1, 127, 128, i64::MAX, -1] {
        for more in [false, true] {
            for kvs in [0, 3, APPEND_BYTES] {
                let kv = KeyValue { key: vec![b'k'; kvs].into(), ..Default::default() };
                let kvs = if kvs == 0 { Vec::new() } else { vec![kv] };
                let encoded = pb::RangeResponse { kvs: kvs.clone(), ..Default::default() };
                let encoded = BytesMut::from(&encoded.encode_to_vec()[..]);
                let reply = RangeReply { kvs: encoded, more, count };
                let bytes = range_response(header(i64::MAX), reply);
                let decoded = pb::RangeResponse::decode(bytes).expect("decodes");
                let expected = pb::RangeResponse { header: header(i64::MAX), kvs, more, count };
                assert_eq!(decoded, expected);
            }
        }
    }
}

#[test]
fn only_the_outermost_txn_header_identifies_the_member() {
    use pb::request_op::Request as Op;
    use pb::response_op::Response;
    let mut world = World::new();
    let op = |request| pb::RequestOp { request: Some(request) };
    let put = |key: &str| {
        let key = key.to_owned().into();
        op(Op::RequestPut(pb::PutRequest { key, ..Default::default() }))
    };
    let nested = pb::TxnRequest { success: vec![put("b")], ..Default::default() };
    let success = vec![put("a"), op(Op::RequestTxn(nested))];
    let txn = pb::TxnRequest { success, ..Default::default() };
    let response: pb::TxnResponse = world.call("etcdserverpb.KV/Txn", &txn).expect("runs");
    assert_eq!(response.header, header(2));
    let Some(Response::ResponsePut(put)) = &response.responses[0].response else { panic!() };
    let bare = pb::ResponseHeader { revision: 2, ..Default::default() };
    assert_eq!(put.header, Some(bare));
    let Some(Response::ResponseTxn(inner)) = &response.responses[1].response else { panic!() };
    assert_eq!(inner.header, Some(pb::ResponseHeader::default()));
}

#[test]
fn compaction_removes_history_and_cannot_be_repeated() {
    let mut world = World::new();
    put(&mut world, "a", "1");
    put(&mut world, "a", "2");
    let compact = pb::CompactionRequest { revision: 3, physical: false };
    let path = "etcdserverpb.KV/Compact";
    let done: pb::CompactionResponse = world.call(path, &compact).expect("compacts");
    assert_eq!(done.header, header(3));
    let again = world.call::<pb::CompactionResponse>(path, &compact);
    assert_eq!(again, Err(Status::COMPACTED));
    let future = pb::CompactionRequest { revision: 9, physical: false };
    let future = world.call::<pb::CompactionResponse>(path, &future);
    assert_eq!(future, Err(Status::FUTURE_REVISION));
    let old = pb::RangeRequest { revision: 2, ..all() };
    let old = world.call::<pb::RangeResponse>("etcdserverpb.KV/Range", &old);
    assert_eq!(old, Err(Status::COMPACTED));
}

#[test]
fn malformed_messages_get_grpc_gos_error() {
    let mut world = World::new();
    for bytes in
        [&b"\xff"[..], b"\x0a\x05a", b"\x0b", b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x7f"]
    {
        for path in ["etcdserverpb.KV/Put", "etcdserverpb.KV/Range", "etcdserverpb.KV/Txn"] {
            let rejected = world.call_bytes(path, Bytes::from_static(bytes)).expect_err(path);
            assert_eq!(rejected.code, Code::Internal);
            let text =
                "grpc: error unmarshalling request: proto: cannot parse invalid wire-format data";
            assert_eq!(rejected.message, text);
        }
    }
    let (_, end) = {
        let mut stream = world.open("etcdserverpb.KV/RangeStream", Caller::default());
        world.send_bytes(&stream, Bytes::from_static(b"\xff"));
        (world.receive_or_end::<pb::RangeStreamResponse>(&mut stream), stream.end)
    };
    let text = "grpc: failed to unmarshal the received message: proto: cannot parse invalid wire-format data";
    assert_eq!(end.map(|end| (end.code, end.message)), Some((Code::Internal, text.into())));
}

/// The decoder rejects deeply nested transactions before the stack overflows.
#[test]
fn excessive_nesting_is_rejected() {
    let mut message = Vec::new();
    for _ in 0..20_000 {
        for tag in [0x22, 0x12] {
            let mut outer = vec![tag];
            encode_varint(message.len() as u64, &mut outer);
            outer.append(&mut message);
            message = outer;
        }
        if message.len() > 64 << 10 {
            break;
        }
    }
    let rejected = World::new().call_bytes("etcdserverpb.KV/Txn", message.into());
    assert_eq!(rejected.map_err(|status| status.code), Err(Code::Internal));
}

#[test]
fn streamed_chunks_merge_into_the_unary_response() {
    let mut world = World::new();
    for n in 0..57 {
        put(&mut world, &format!("k{n:03}"), "v");
    }
    for request in [
        all(),
        pb::RangeRequest { limit: 1, ..all() },
        pb::RangeRequest { limit: 10, ..all() },
        pb::RangeRequest { limit: 25, ..all() },
        pb::RangeRequest { limit: 57, ..all() },
        pb::RangeRequest { limit: -3, ..all() },
        pb::RangeRequest { keys_only: true, limit: 31, ..all() },
        pb::RangeRequest { count_only: true, ..all() },
        pb::RangeRequest { revision: 20, ..all() },
        pb::RangeRequest { key: "none".into(), ..Default::default() },
    ] {
        let (chunks, end) = chunks_of(&mut world, &request);
        assert_eq!(end, None);
        assert_eq!(merged(&chunks), range(&mut world, &request), "{request:?}");
        let (last, before) = chunks.split_last().expect("at least one");
        let last = last.range_response.as_ref().expect("a chunk");
        assert!(last.header.is_some());
        for chunk in before {
            let chunk = chunk.range_response.as_ref().expect("a chunk");
            assert!(chunk.header.is_none() && chunk.count == 0 && !chunk.more);
        }
    }
}

#[test]
fn a_streamed_range_reads_a_single_revision() {
    let mut world = World::with(crate::Settings { max_request_bytes: 1 << 20, ..settings() });
    let value = "v".repeat(64 << 10);
    for n in 0..30 {
        put(&mut world, &format!("k{n:03}"), &value);
    }
    let mut stream = world.open("etcdserverpb.KV/RangeStream", Caller::default());
    world.send(&stream, &all());
    // The store changes after the client has received only the first chunk.
    put(&mut world, "k999", "new");
    put(&mut world, "k029", "changed");
    let chunks: Vec<pb::RangeStreamResponse> =
        std::iter::from_fn(|| world.receive_or_end(&mut stream)).collect();
    assert!(chunks.len() > 1, "the range is too large for one chunk");
    let whole = merged(&chunks);
    assert_eq!((whole.kvs.len(), whole.count, whole.header), (30, 30, header(31)));
    assert_eq!(whole.kvs[29].value, value);
}

#[test]
fn a_streamed_range_has_backpressure_and_stops_on_disconnect() {
    let mut world = World::new();
    let value = "v".repeat(100 << 10);
    for n in 0..100 {
        put(&mut world, &format!("k{n:03}"), &value);
    }
    let request_count = world.model.requests.len();
    let mut stream = world.open("etcdserverpb.KV/RangeStream", Caller::default());
    world.send(&stream, &all());
    let read = world.model.requests.len() - request_count;
    assert!(read < 6, "{read} of 40 slices were read");
    stream.responses = None;
    world.run();
    assert!(!world.serves(&stream));
    assert_eq!(world.model.requests.len() - request_count, read);
}

#[test]
fn a_streamed_range_holds_only_what_its_client_accepts() {
    // The smaller range is first read whole.
    for keys in [50, 500] {
        let mut world = World::new();
        for n in 0..keys {
            put(&mut world, &format!("k{n:03}"), &"v".repeat(10_000));
        }
        let mut memory = TestMemory::new(4 << 20, Duration::MAX);
        memory.others = None;
        let account = memory.account();
        let caller = Caller { memory: account.clone(), ..Caller::default() };
        let mut stream = world.open("etcdserverpb.KV/RangeStream", caller);
        stream.responses.as_ref().expect("open").set_window(70_000);
        world.send(&stream, &all());
        let mut rows = 0;
        while let Some(chunk) = world.receive_or_end::<pb::RangeStreamResponse>(&mut stream) {
            let kvs = chunk.range_response.expect("a chunk").kvs;
            assert!(kvs.len() <= 7 && account.held_bytes() == 0);
            rows += kvs.len();
        }
        assert_eq!(rows, keys);
    }
}

#[test]
fn a_streamed_row_that_its_connection_has_no_memory_for_is_sent_in_parts() {
    let mut world = World::new();
    let values = [10, 300_000, 10, 10, 70_000, 1_000_000, 10].map(|bytes| "v".repeat(bytes));
    for (n, value) in values.iter().enumerate() {
        put(&mut world, &format!("k{n}"), value);
    }
    let account = world.memory(32 << 20).account();
    let caller = Caller { memory: account.clone(), ..Caller::default() };
    let mut stream = world.open("etcdserverpb.KV/RangeStream", caller);
    world.send(&stream, &all());
    let mut message = Vec::new();
    let mut received = Vec::new();
    while let Some(run) = stream.responses.as_mut().expect("open").pop_run() {
        assert!(run.len_bytes() < 50_000 && account.held_bytes() == 0);
        let part = run.part();
        assert_eq!(part.map_or(0, |part| part.offset as usize), message.len());
        message.extend_from_slice(run.rest());
        if part.is_none_or(|part| part.message_bytes as usize == message.len()) {
            let response = pb::RangeStreamResponse::decode(&message[..]).expect("well-formed");
            received.extend(response.range_response.expect("a chunk").kvs);
            message.clear();
        }
        world.run();
    }
    assert!(received.iter().map(|kv| &kv.value).eq(&values));
}

#[test]
fn a_streamed_range_is_rejected_like_a_unary_one() {
    let mut world = World::new();
    let rejected = |world: &mut World, request: &pb::RangeRequest| {
        let (chunks, end) = chunks_of(world, request);
        assert_eq!(chunks, []);
        end
    };
    let sorted = pb::RangeRequest { sort_order: 2, ..all() };
    assert_eq!(rejected(&mut world, &sorted), Some(Status::STREAM_SORTED));
    assert_eq!(rejected(&mut world, &pb::RangeRequest::default()), Some(Status::EMPTY_KEY));
    let future = pb::RangeRequest { revision: 9, ..all() };
    assert_eq!(rejected(&mut world, &future), Some(Status::FUTURE_REVISION));
    world.model.rejects = Some(Error::NoLeader);
    assert_eq!(rejected(&mut world, &all()), Some(Status::NO_LEADER));
    let mut stream: Stream = world.open("etcdserverpb.KV/RangeStream", Caller::default());
    world.close_send(&mut stream);
    assert_eq!(world.receive_or_end::<pb::RangeStreamResponse>(&mut stream), None);
    assert_eq!(stream.end, Some(Status::NO_REQUEST));
}

#[test]
fn a_heavy_writer_does_not_starve_other_writers() {
    let mut world = World::new();
    let memory = world.memory(64 << 20);
    let (abusive, normal) = (memory.account(), memory.account());
    let write = |world: &mut World, memory: &Account, bytes: usize| {
        let (key, value) = ("a".into(), vec![0; bytes].into());
        let put = pb::PutRequest { key, value, ..Default::default() };
        let caller = Caller { memory: memory.clone(), ..Caller::default() };
        world.start_as(caller, "etcdserverpb.KV/Put", put.encode_to_vec().into())
    };
    world.model.is_paused = true;
    let mut calls: Vec<_> = (0..50).map(|_| write(&mut world, &abusive, 1_400_000)).collect();
    calls.push(write(&mut world, &normal, 100_000));
    world.model.is_paused = false;
    world.run();
    assert!(calls.iter().all(|call| matches!(world.outcome(call), Some(Ok(_)))));
    let is_small = |sent: &Request| matches!(sent, Request::Put(put) if put.value.len() == 100_000);
    let before = world.model.requests.iter().position(is_small).expect("written");
    assert!(before < 10, "{before} large writes went first");
}

/// Protobuf merges a repeated message, so decoding would hide a second header. JSON does not.
#[test]
fn a_transactions_response_has_one_header() {
    let txn = pb::TxnRequest::default().encode_to_vec().into();
    let response = World::new().call_bytes("etcdserverpb.KV/Txn", txn).expect("a response");
    assert_eq!(crate::wire::fields(&response).filter(|(number, _)| *number == 1).count(), 1);
}
