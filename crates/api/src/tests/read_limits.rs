//! What a read-only transaction may read.

use cored_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget};
use pb::range_request::SortTarget;

use super::double::{World, settings};
use crate::status::Status;

#[test]
fn a_small_read_only_transaction_cannot_read_the_store_again_and_again() {
    let mut world = World::with(crate::Settings { max_txn_ops: 10_000, ..settings() });
    for key in ["a", "b"] {
        let put =
            pb::PutRequest { key: key.into(), value: vec![7; 1 << 20].into(), ..<_>::default() };
        world.call::<pb::PutResponse>("etcdserverpb.KV/Put", &put).expect("written");
    }
    let compare = pb::Compare {
        key: "a".into(),
        range_end: "z".into(),
        target: CompareTarget::Value as i32,
        result: CompareResult::Greater as i32,
        ..Default::default()
    };
    let sorted = pb::RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        limit: 1,
        keys_only: true,
        sort_target: SortTarget::Value as i32,
        ..Default::default()
    };
    let sort = pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(sorted)) };
    let mut error_of = |compares, sorts| {
        let compare = vec![compare.clone(); compares];
        let txn = pb::TxnRequest { compare, success: vec![sort.clone(); sorts], failure: vec![] };
        world.call::<pb::TxnResponse>("etcdserverpb.KV/Txn", &txn).err()
    };
    assert_eq!(error_of(10, 10), None);
    assert_eq!(error_of(1000, 0), Some(Status::TOO_MANY_OPS));
    assert_eq!(error_of(0, 1000), Some(Status::RESPONSE_TOO_LARGE));
}
