//! Cross-shard transactions must give the same responses as single-shard ones.

use cored_store::limits::Limits;
use cored_store::txn::TxnError;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Op;

use super::*;

/// Two nodes with the same keys: in the first, one shard owns them all; in the second, each shard
/// owns half. The values are larger in total than a transaction may copy across shards.
fn filled() -> [Node; 2] {
    let mut nodes = [Node::new(2, 2), two()];
    for node in &mut nodes {
        for n in 0..40 {
            let value = format!("{:02}{}", n * 7 % 40, "v".repeat(64 << 10));
            node.put(0, &format!("{}{n:02}", ["a", "x"][n % 2]), &value);
        }
    }
    nodes
}

fn read(request: pb::RangeRequest) -> pb::RequestOp {
    let (key, range_end) = (Bytes::from_static(b"\0"), Bytes::from_static(b"\0"));
    let request = Some(Op::RequestRange(pb::RangeRequest { key, range_end, ..request }));
    pb::RequestOp { request }
}

fn delete(key: &str, range_end: &str) -> pb::RequestOp {
    let (key, range_end) = (key.to_owned().into(), range_end.to_owned().into());
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
    pb::RequestOp { request: Some(Op::RequestDeleteRange(delete)) }
}

/// Compares all values with `value`.
fn values(result: CompareResult, value: &str) -> pb::Compare {
    pb::Compare {
        result: result as i32,
        target: CompareTarget::Value as i32,
        key: Bytes::from_static(b"\0"),
        range_end: Bytes::from_static(b"\0"),
        target_union: Some(TargetUnion::Value(value.to_owned().into())),
    }
}

/// Runs `txn` on both nodes, asserts that the responses match, and returns one.
fn reply(nodes: &mut [Node; 2], txn: &pb::TxnRequest) -> pb::TxnResponse {
    let [one, several] = nodes.each_mut().map(|node| {
        let reply = node.call(1, Request::Txn(txn.clone())).expect("a reply");
        let ReplyBody::Txn(response) = reply.body else { panic!("a transaction") };
        (reply.revision, response)
    });
    assert!(one == several, "{txn:?}");
    several.1
}

#[test]
fn only_what_a_transaction_needs_is_copied() {
    let mut nodes = filled();
    let some = |limit| pb::RangeRequest { limit, ..Default::default() };
    let mut requests = vec![
        some(1),
        pb::RangeRequest { keys_only: true, ..some(0) },
        pb::RangeRequest { count_only: true, ..some(0) },
        pb::RangeRequest { revision: 30, ..some(1) },
        pb::RangeRequest { min_mod_revision: 20, ..some(2) },
    ];
    for sort_target in 0..=SortTarget::Value as i32 {
        for sort_order in 0..=SortOrder::Descend as i32 {
            requests.push(pb::RangeRequest { sort_target, sort_order, ..some(2) });
        }
    }
    for request in requests {
        let success = vec![put_op("zz", 0), read(request)];
        reply(&mut nodes, &pb::TxnRequest { success, ..Default::default() });
    }
}

#[test]
fn values_are_compared_in_their_own_shard() {
    let mut nodes = filled();
    let (all, none) = (CompareResult::Less, CompareResult::Greater);
    for (compare, holds) in
        [(vec![], true), (vec![values(all, "z")], true), (vec![values(none, "20")], false)]
    {
        let (success, failure) = (vec![put_op("zz", 0)], vec![put_op("aa", 0)]);
        let txn = pb::TxnRequest { compare, success, failure };
        assert_eq!(reply(&mut nodes, &txn).succeeded, holds);
    }
}

#[test]
fn a_range_sees_earlier_writes_in_its_transaction() {
    let first = || read(pb::RangeRequest { limit: 1, ..Default::default() });
    for success in [
        vec![first(), delete("a", "z")],
        vec![delete("a", "x20"), first(), delete("x20", "z"), first()],
        vec![put_op("a00", 0), first(), put_op("a", 0), first()],
    ] {
        reply(&mut filled(), &pb::TxnRequest { success, ..Default::default() });
    }
}

/// These empty ranges start in different shards.
#[test]
fn ranges_without_keys_need_no_shard() {
    let success = vec![delete("z", "y"), delete("b", "a")];
    let txn = pb::TxnRequest { success, ..Default::default() };
    assert_eq!(reply(&mut [Node::new(2, 2), two()], &txn).responses.len(), 2);
}

#[test]
fn repeated_reads_of_the_same_keys_are_limited() {
    let txn = |count| {
        let all = read(pb::RangeRequest { min_mod_revision: 9999, ..Default::default() });
        let compare = vec![values(CompareResult::Less, "z")];
        let success = [vec![put_op("a00", 0)], vec![all; count]].concat();
        Request::Txn(pb::TxnRequest { compare, success, ..Default::default() })
    };
    // Each range covers 40 keys of 64 KiB, and the compare reads them twice.
    let most = Limits::SMALL.txn_work_keys / (40 * 64);
    for mut node in filled() {
        let written = node.call(1, txn(most - 2)).expect("not too many").revision;
        assert_eq!(node.call(1, txn(most + 1)).err(), Some(TxnError::TooMuchWork.into()));
        assert_eq!(node.put(0, "a", ""), written.0 + 1, "no revision was taken");
    }
}

#[test]
fn deferred_rows_are_charged_before_the_write() {
    let deferred = |range: &pb::RangeRequest| {
        let request = Some(Op::RequestRange(cored_store::txn::deferred(range)));
        pb::RequestOp { request }
    };
    let single = |key: &'static str| pb::RangeRequest { key: key.into(), ..Default::default() };
    let first = pb::RangeRequest { limit: 1, ..everything() };
    let sorted = pb::RangeRequest { sort_order: SortOrder::Descend as i32, ..first.clone() };
    let value = "v".repeat(64 << 10).into();
    let put = Op::RequestPut(pb::PutRequest { key: "z".into(), value, ..Default::default() });
    for mut node in filled() {
        // Each row has 64 KiB.
        for (range, rows) in [
            (single("a00"), 1),
            (single("z"), 1),
            (first.clone(), 1),
            (sorted.clone(), 40),
            (everything(), 40),
        ] {
            let txn = |count| {
                let mut success = vec![pb::RequestOp { request: Some(put.clone()) }];
                success.extend(vec![deferred(&range); count]);
                Request::Txn(pb::TxnRequest { success, ..Default::default() })
            };
            let most = Limits::SMALL.txn_work_keys / (rows * 64);
            let written = node.call(1, txn(most / 3)).expect("not too many").revision;
            let rejected = node.call(1, txn(most + 1)).err();
            assert_eq!(rejected, Some(TxnError::TooMuchWork.into()), "{range:?}");
            assert_eq!(node.put(0, "b", ""), written.0 + 1, "no revision was taken");
        }
    }
}
