use prost::Message as _;

use super::*;
use crate::tests::double::World;
use cored_proto::etcdserverpb::request_op::Request;

const PUT: &str = "etcdserverpb.KV/Put";
const RANGE: &str = "etcdserverpb.KV/Range";
const DELETE: &str = "etcdserverpb.KV/DeleteRange";
const TXN: &str = "etcdserverpb.KV/Txn";

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn put_of(key: &str) -> pb::PutRequest {
    pb::PutRequest { key: key.to_owned().into(), ..Default::default() }
}

fn put_op(key: &str) -> pb::RequestOp {
    op(Request::RequestPut(put_of(key)))
}

fn range_of(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

fn range_op(key: &str) -> pb::RequestOp {
    op(Request::RequestRange(range_of(key)))
}

fn delete_op(key: &str, end: &str) -> pb::RequestOp {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    op(Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false }))
}

fn txn_op(success: Vec<pb::RequestOp>) -> pb::RequestOp {
    op(Request::RequestTxn(then(success)))
}

fn then(success: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { success, ..Default::default() }
}

fn otherwise(failure: Vec<pb::RequestOp>) -> pb::TxnRequest {
    pb::TxnRequest { failure, ..Default::default() }
}

fn comparing(key: &str, times: usize) -> pb::TxnRequest {
    let compare = pb::Compare { key: key.to_owned().into(), ..Default::default() };
    pb::TxnRequest { compare: vec![compare; times], ..Default::default() }
}

/// The expected errors are those of etcd 3.7.5.
#[test]
fn invalid_requests_get_etcds_errors_in_etcds_order() {
    let long = |len: usize| pb::PutRequest { value: vec![0; len].into(), ..put_of("k") };
    let cases: Vec<Case> = vec![
        case(RANGE, range_of(""), Some(Status::EMPTY_KEY)),
        case(RANGE, pb::RangeRequest { sort_target: 9, ..range_of("") }, Some(Status::EMPTY_KEY)),
        case(
            RANGE,
            pb::RangeRequest { sort_order: 7, ..range_of("a") },
            Some(Status::INVALID_SORT_OPTION),
        ),
        case(
            RANGE,
            pb::RangeRequest { sort_target: -1, ..range_of("a") },
            Some(Status::INVALID_SORT_OPTION),
        ),
        case(RANGE, pb::RangeRequest { limit: -5, ..range_of("a") }, None),
        case(PUT, put_of(""), Some(Status::EMPTY_KEY)),
        case(
            PUT,
            pb::PutRequest {
                value: "v".into(),
                lease: 1,
                ignore_value: true,
                ignore_lease: true,
                ..put_of("a")
            },
            Some(Status::VALUE_PROVIDED),
        ),
        case(
            PUT,
            pb::PutRequest { lease: 1, ignore_value: true, ignore_lease: true, ..put_of("a") },
            Some(Status::LEASE_PROVIDED),
        ),
        case(
            PUT,
            pb::PutRequest { ignore_lease: true, ..put_of("none") },
            Some(Status::KEY_NOT_FOUND),
        ),
        case(PUT, pb::PutRequest { lease: 99, ..put_of("a") }, Some(Status::LEASE_NOT_FOUND)),
        // The largest put that etcd accepts by default, and one byte more.
        case(PUT, long((3 << 19) - 17 - 7), None),
        case(PUT, long((3 << 19) - 17 - 6), Some(Status::REQUEST_TOO_LARGE)),
        case(DELETE, pb::DeleteRangeRequest::default(), Some(Status::EMPTY_KEY)),
        case(TXN, pb::TxnRequest::default(), None),
        case(TXN, then(vec![pb::RequestOp::default()]), Some(Status::KEY_NOT_FOUND)),
        case(TXN, comparing("", 1), Some(Status::EMPTY_KEY)),
        case(TXN, then(vec![range_op(""), pb::RequestOp::default()]), Some(Status::EMPTY_KEY)),
        case(
            TXN,
            pb::TxnRequest {
                success: vec![txn_op(vec![pb::RequestOp::default()])],
                failure: vec![put_op("")],
                ..Default::default()
            },
            Some(Status::KEY_NOT_FOUND),
        ),
        case(TXN, then(vec![range_op("a"); 128]), None),
        case(TXN, then(vec![range_op("a"); 129]), Some(Status::TOO_MANY_OPS)),
        case(TXN, otherwise(vec![range_op("a"); 129]), Some(Status::TOO_MANY_OPS)),
        case(TXN, comparing("a", 129), Some(Status::TOO_MANY_OPS)),
        // A nested transaction gets whatever its parent leaves of the operation limit.
        case(TXN, nested(127, 0), None),
        case(TXN, nested(127, 1), Some(Status::TOO_MANY_OPS)),
        case(TXN, nested(126, 1), None),
        case(TXN, nested(126, 2), Some(Status::TOO_MANY_OPS)),
        // Duplicates are checked last.
        case(TXN, then(vec![put_op("a"), put_op("a")]), Some(Status::DUPLICATE_KEY)),
        case(TXN, then(vec![put_op("a"), put_op("a"), put_op("")]), Some(Status::EMPTY_KEY)),
        case(TXN, otherwise(vec![put_op("b"), delete_op("a", "c")]), Some(Status::DUPLICATE_KEY)),
        case(TXN, then(vec![put_op("a"), txn_op(vec![put_op("a")])]), Some(Status::DUPLICATE_KEY)),
    ];
    for (number, (path, call, expected)) in cases.into_iter().enumerate() {
        assert_eq!(call(&mut World::new()), expected, "case {number}: {path}");
    }
}

/// Members forward responses to each other, so the nesting must stay within the decoder's limit.
#[test]
fn the_response_to_the_deepest_transaction_can_be_decoded() {
    let nested = |levels: usize| {
        let ops = (1..levels).fold(vec![put_op("a")], |ops, _| vec![txn_op(ops)]);
        then(ops).encode_to_vec().into()
    };
    let mut world = World::new();
    let response = world.call_bytes(TXN, nested(TXN_LEVELS_MAX)).expect("accepted");
    pb::TxnResponse::decode(response).expect("not too deep");
    let deeper = world.call_bytes(TXN, nested(TXN_LEVELS_MAX + 1));
    assert_eq!(deeper, Err(Status::TOO_MANY_OPS));
}

/// A path, the call, and the expected error.
type Case = (&'static str, Box<dyn FnOnce(&mut World) -> Option<Status>>, Option<Status>);

fn case(
    path: &'static str,
    request: impl prost::Message + 'static,
    rejected: Option<Status>,
) -> Case {
    let call =
        move |world: &mut World| world.call_bytes(path, request.encode_to_vec().into()).err();
    (path, Box::new(call), rejected)
}

fn nested(beside: usize, inside: usize) -> pb::TxnRequest {
    let mut success = vec![range_op("a"); beside];
    success.push(txn_op(vec![range_op("a"); inside]));
    then(success)
}

#[test]
fn an_invalid_request_never_reaches_the_engine() {
    let mut world = World::new();
    let _ = world.call_bytes(PUT, prost::Message::encode_to_vec(&put_of("")).into());
    assert!(world.model.requests.is_empty());
}

#[test]
fn the_size_limit_applies_to_writes_but_not_reads() {
    let key = "k".repeat(3 << 19);
    let mut world = World::new();
    let send = |world: &mut World, txn: &pb::TxnRequest| {
        world.call_bytes(TXN, prost::Message::encode_to_vec(txn).into()).err()
    };
    assert_eq!(send(&mut world, &then(vec![range_op(&key)])), None);
    let rejected = Some(Status::REQUEST_TOO_LARGE);
    assert_eq!(send(&mut world, &then(vec![put_op(&key)])), rejected);
    assert_eq!(send(&mut world, &then(vec![txn_op(vec![range_op(&key)])])), rejected);
}

#[test]
fn range_streams_support_only_key_order() {
    let ok = [
        (SortOrder::None, SortTarget::Key),
        (SortOrder::Ascend, SortTarget::Key),
        (SortOrder::None, SortTarget::Value),
    ];
    let sorted = [(SortOrder::Descend, SortTarget::Key), (SortOrder::Ascend, SortTarget::Mod)];
    let with = |(order, target): (SortOrder, SortTarget)| pb::RangeRequest {
        sort_order: order as i32,
        sort_target: target as i32,
        ..range_of("a")
    };
    for order in ok {
        assert_eq!(range_stream(&with(order)), Ok(()), "{order:?}");
    }
    for order in sorted {
        assert_eq!(range_stream(&with(order)), Err(Status::STREAM_SORTED), "{order:?}");
    }
    for filtered in [
        pb::RangeRequest { min_mod_revision: 1, ..range_of("a") },
        pb::RangeRequest { max_mod_revision: 1, ..range_of("a") },
        pb::RangeRequest { min_create_revision: 1, ..range_of("a") },
        pb::RangeRequest { max_create_revision: 1, ..range_of("a") },
    ] {
        assert_eq!(range_stream(&filtered), Err(Status::STREAM_FILTERED));
    }
    assert_eq!(range_stream(&range_of("")), Err(Status::EMPTY_KEY));
}

#[test]
fn lease_ttl_has_a_minimum_and_a_maximum() {
    assert_eq!(lease_ttl_s(-5, 2), Ok(2));
    assert_eq!(lease_ttl_s(1, 2), Ok(2));
    assert_eq!(lease_ttl_s(LEASE_TTL_MAX_S, 2), Ok(LEASE_TTL_MAX_S));
    assert_eq!(lease_ttl_s(LEASE_TTL_MAX_S + 1, 2), Err(Status::LEASE_TTL_TOO_LARGE));
}

#[test]
fn huge_transactions_are_rejected_before_decoding() {
    let message = |number: u8, content: &[u8]| {
        let mut out = vec![number << 3 | 2];
        prost::encoding::encode_varint(content.len() as u64, &mut out);
        out.extend(content);
        out
    };
    let put = message(2, &message(2, b""));
    assert_eq!(encoded_txn(&put.repeat(ENTRIES_MAX), 128), Ok(ENTRIES_MAX));
    assert_eq!(encoded_txn(&put.repeat(ENTRIES_MAX + 1), 128), Err(Status::TOO_MANY_OPS));
    assert_eq!(encoded_txn(&put.repeat(ENTRIES_MAX + 1), ENTRIES_MAX), Ok(ENTRIES_MAX + 1));
    let nested = message(3, &message(4, &put.repeat(100))).repeat(ENTRIES_MAX / 100);
    assert_eq!(encoded_txn(&nested, 128), Err(Status::TOO_MANY_OPS));
    // Neither unknown fields nor repeated `oneof` fields can hide operations.
    let unknown = [&[0x7d, 0, 0, 0, 0], &put.repeat(2 * ENTRIES_MAX)[..]].concat();
    assert_eq!(encoded_txn(&unknown, 128), Err(Status::TOO_MANY_OPS));
    let many = message(4, &put.repeat(ENTRIES_MAX / 2));
    assert_eq!(encoded_txn(&message(2, &many.repeat(3)), 128), Err(Status::TOO_MANY_OPS));
    let deep = (0..100_000).fold(Vec::new(), |inner, _| {
        if inner.len() < 1 << 20 { message(4, &inner) } else { inner }
    });
    let _ = encoded_txn(&deep, 128);
}
