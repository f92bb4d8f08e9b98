use bytes::Bytes;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::range_request::{SortOrder, SortTarget};
use pb::response_op::Response;

use super::gathered_state::{GatheredState, OwnedRow};
use super::*;

fn state(keys: &[(&str, &str)]) -> GatheredState {
    let mut state =
        GatheredState { current: Revision(9), limits: Limits::SMALL, ..GatheredState::default() };
    for (key, value) in keys {
        let row = OwnedRow {
            value: Bytes::copy_from_slice(value.as_bytes()),
            create: Revision(5),
            modified: Revision(7),
            version: 2,
            lease: LeaseId::NONE,
        };
        state.latest.insert(Bytes::copy_from_slice(key.as_bytes()), row);
    }
    state
}

fn op(request: Request) -> pb::RequestOp {
    pb::RequestOp { request: Some(request) }
}

fn put(key: &str, value: &str) -> pb::RequestOp {
    let (key, value) = (key.to_owned().into(), value.to_owned().into());
    op(Request::RequestPut(pb::PutRequest { key, value, ..Default::default() }))
}

fn delete(key: &str, end: &str) -> pb::RequestOp {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    op(Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false }))
}

fn range(key: &str, end: &str) -> pb::RequestOp {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    op(Request::RequestRange(pb::RangeRequest { key, range_end, ..Default::default() }))
}

fn compare(
    key: &str,
    target: CompareTarget,
    result: CompareResult,
    union: TargetUnion,
) -> pb::Compare {
    pb::Compare {
        result: result as i32,
        target: target as i32,
        key: key.to_owned().into(),
        target_union: Some(union),
        ..Default::default()
    }
}

fn version_is(key: &str, version: i64) -> pb::Compare {
    let version = TargetUnion::Version(version);
    compare(key, CompareTarget::Version, CompareResult::Equal, version)
}

fn holds(state: &GatheredState, compare: &pb::Compare) -> bool {
    super::compare::holds(state, compare, &Meter::unlimited())
}

fn run(state: &mut GatheredState, txn: &pb::TxnRequest) -> Result<TxnOutcome, TxnError> {
    let plan = plan(state, txn)?;
    Ok(execute(state, txn, &plan, &mut || Revision(10)))
}

#[test]
fn values_kept_by_ignore_value_are_limited() {
    let (half, large) = ("v".repeat(KEPT_BYTES_MAX / 2), "v".repeat(KEPT_BYTES_MAX + 1));
    let mut state = state(&[("a", &half), ("b", &half), ("c", &large), ("d", "v")]);
    let keep = |key: &'static str| {
        let put = pb::PutRequest { key: key.into(), ignore_value: true, ..Default::default() };
        op(Request::RequestPut(put))
    };
    let txn = |success| pb::TxnRequest { success, ..Default::default() };
    let nested = op(Request::RequestTxn(txn(vec![keep("c"), keep("d")])));
    let too_much = txn(vec![put("e", "1"), keep("a"), keep("b"), nested]);
    assert_eq!(run(&mut state, &too_much).expect_err("one byte more"), TxnError::RecordTooLarge);
    assert_eq!(state.writes.writes().count(), 0);
    let mut fits = txn(vec![keep("a"), keep("b"), keep("c")]);
    fits.failure = too_much.success;
    run(&mut state, &fits).expect("neither the largest value nor the other branch counts");
    assert_eq!(state.writes.writes().count(), 3);
}

#[test]
fn an_absent_key_has_zero_fields_and_no_value() {
    let state = state(&[]);
    for (result, holds_for_zero) in [
        (CompareResult::Equal, true),
        (CompareResult::NotEqual, false),
        (CompareResult::Less, false),
    ] {
        let version = compare("a", CompareTarget::Version, result, TargetUnion::Version(0));
        assert_eq!(holds(&state, &version), holds_for_zero, "{result:?}");
        let value = compare("a", CompareTarget::Value, result, TargetUnion::Value(Bytes::new()));
        assert!(!holds(&state, &value), "{result:?}");
    }
}

#[test]
fn a_missing_value_operand_is_empty() {
    let state = state(&[("a", "1"), ("empty", "")]);
    let bare = |key: &str, result| {
        let value = TargetUnion::Value(Bytes::new());
        let given = compare(key, CompareTarget::Value, result, value);
        holds(&state, &pb::Compare { target_union: None, ..given })
    };
    assert!(!bare("a", CompareResult::Equal));
    assert!(bare("a", CompareResult::Greater));
    assert!(bare("empty", CompareResult::Equal));
    assert!(!bare("absent", CompareResult::Equal));
}

#[test]
fn unknown_compare_targets_and_operators_behave_as_in_etcd() {
    let state = state(&[("a", "1")]);
    let version = |target, result| pb::Compare { target, result, ..version_is("a", 2) };
    let (known, equal) = (CompareTarget::Version as i32, CompareResult::Equal as i32);
    assert!(holds(&state, &version(known, equal)));
    assert!(holds(&state, &version(known, 7)), "an unknown operator always holds");
    assert!(holds(&state, &version(9, equal)), "everything equals an unknown target");
    assert!(!holds(&state, &version(9, CompareResult::Less as i32)));
    let value = TargetUnion::Value(Bytes::new());
    let absent = compare("b", CompareTarget::Value, CompareResult::Equal, value);
    assert!(!holds(&state, &pb::Compare { result: 7, ..absent }), "no value, no comparison");
}

#[test]
fn a_range_compare_holds_only_if_it_holds_for_every_key() {
    let state = state(&[("a", "1"), ("b", "2")]);
    let mut all =
        compare("a", CompareTarget::Version, CompareResult::Equal, TargetUnion::Version(2));
    all.range_end = "z".into();
    assert!(holds(&state, &all));
    let value = TargetUnion::Value("1".into());
    let mut one = compare("a", CompareTarget::Value, CompareResult::Equal, value);
    assert!(holds(&state, &one));
    one.range_end = "z".into();
    assert!(!holds(&state, &one));
}

#[test]
fn reads_see_earlier_writes_and_report_their_revision() {
    let mut state = state(&[("a", "1")]);
    let success = vec![range("a", ""), put("a", "2"), range("a", ""), delete("a", "")];
    let txn = pb::TxnRequest { success, ..Default::default() };
    let mut executed = run(&mut state, &txn).expect("runs");
    assert_eq!(executed.revision, Some(Revision(10)));
    fill_headers(&mut executed.response, Revision(9));
    let ranges: Vec<_> = executed
        .response
        .responses
        .iter()
        .filter_map(|op| match &op.response {
            Some(Response::ResponseRange(range)) => Some(range),
            _ => None,
        })
        .collect();
    assert_eq!(ranges[0].header.as_ref().map(|header| header.revision), Some(9));
    assert_eq!(ranges[1].header.as_ref().map(|header| header.revision), Some(10));
    let kv = &ranges[1].kvs[0];
    assert_eq!((&kv.value[..], kv.mod_revision, kv.version), (&b"2"[..], 10, 3));
    assert_eq!(state.writes.writes().count(), 2);
}

#[test]
fn nested_compares_see_the_state_before_the_transaction() {
    let mut state = state(&[]);
    let absent =
        compare("n", CompareTarget::Version, CompareResult::Equal, TargetUnion::Version(0));
    let nested = pb::TxnRequest {
        compare: vec![absent],
        success: vec![put("seen", "absent")],
        failure: vec![put("seen", "present")],
    };
    let success = vec![put("n", "1"), op(Request::RequestTxn(nested))];
    let txn = pb::TxnRequest { success, ..Default::default() };
    run(&mut state, &txn).expect("runs");
    assert_eq!(state.get(b"seen").map(|row| row.value.bytes().to_vec()), Some(b"absent".to_vec()));
}

#[test]
fn an_invalid_operation_rejects_the_transaction_before_any_write() {
    let mut state = state(&[("a", "1")]);
    let future = op(Request::RequestRange(pb::RangeRequest {
        key: "a".into(),
        revision: 99,
        ..Default::default()
    }));
    let txn = pb::TxnRequest { success: vec![put("x", "1"), future], ..Default::default() };
    assert_eq!(run(&mut state, &txn).map(|_| ()), Err(TxnError::FutureRevision));
    assert_eq!(state.writes.writes().count(), 0);
}

#[test]
fn the_first_invalid_operation_determines_the_error() {
    let rejection = |ops: Vec<pb::RequestOp>| {
        let txn = pb::TxnRequest { success: ops, ..Default::default() };
        run(&mut state(&[("a", "1")]), &txn).map(|_| ())
    };
    let leased = |key: &str, ignore_value| {
        let put = pb::PutRequest { key: key.to_owned().into(), lease: 5, ..Default::default() };
        op(Request::RequestPut(pb::PutRequest { ignore_value, ..put }))
    };
    let at = |revision| {
        let key = "a".into();
        op(Request::RequestRange(pb::RangeRequest { key, revision, ..Default::default() }))
    };
    let nested =
        |ops| op(Request::RequestTxn(pb::TxnRequest { success: ops, ..Default::default() }));
    assert_eq!(rejection(vec![leased("a", false), at(99)]), Err(TxnError::LeaseNotFound));
    assert_eq!(rejection(vec![at(99), leased("a", false)]), Err(TxnError::FutureRevision));
    assert_eq!(rejection(vec![nested(vec![at(99)]), at(-1)]), Err(TxnError::FutureRevision));
    assert_eq!(rejection(vec![leased("b", true)]), Err(TxnError::LeaseNotFound));
}

#[test]
fn a_compare_without_an_operand_uses_the_default() {
    let state = state(&[("a", "1")]);
    let value = |result| pb::Compare {
        result: result as i32,
        target: CompareTarget::Value as i32,
        key: "a".into(),
        ..Default::default()
    };
    assert!(holds(&state, &value(CompareResult::Greater)));
    assert!(!holds(&state, &value(CompareResult::Equal)));
}

#[test]
fn a_negative_revision_counts_as_compacted_in_a_transaction() {
    let mut state = state(&[("a", "1")]);
    let past = op(Request::RequestRange(pb::RangeRequest {
        key: "a".into(),
        revision: -1,
        ..Default::default()
    }));
    let txn = pb::TxnRequest { success: vec![past], ..Default::default() };
    assert_eq!(run(&mut state, &txn).map(|_| ()), Err(TxnError::Compacted));
}

/// This transaction makes etcd 3.7.5 panic, immediately and on every restart.
#[test]
fn ignore_value_after_an_unbounded_delete_is_key_not_found() {
    let mut state = state(&[("b", "1")]);
    let keep = op(Request::RequestPut(pb::PutRequest {
        key: "b".into(),
        ignore_value: true,
        ..Default::default()
    }));
    let txn = pb::TxnRequest { success: vec![delete("a", "\0"), keep], ..Default::default() };
    assert!(!has_duplicates(&txn), "etcd's check misses this");
    assert_eq!(run(&mut state, &txn).map(|_| ()), Err(TxnError::KeyNotFound));
    assert_eq!(state.writes.writes().count(), 0);
    let txn =
        pb::TxnRequest { success: vec![delete("a", "\0"), put("b", "2")], ..Default::default() };
    run(&mut state, &txn).expect("a plain put recreates the key");
    assert_eq!(state.get(b"b").map(|row| (row.version, row.create)), Some((1, Revision(10))));
}

#[test]
fn two_writes_of_a_key_on_one_branch_are_duplicates() {
    let txn = |success: Vec<pb::RequestOp>| pb::TxnRequest { success, ..Default::default() };
    let nested = |success, failure| {
        op(Request::RequestTxn(pb::TxnRequest { success, failure, ..Default::default() }))
    };
    assert!(has_duplicates(&txn(vec![put("a", "1"), put("a", "2")])));
    assert!(has_duplicates(&txn(vec![put("b", "1"), delete("a", "c")])));
    assert!(!has_duplicates(&txn(vec![put("c", "1"), delete("a", "c")])));
    assert!(!has_duplicates(&txn(vec![delete("a", "c"), delete("b", "d")])));
    assert!(!has_duplicates(&txn(vec![nested(vec![put("a", "1")], vec![put("a", "2")])])));
    assert!(has_duplicates(&txn(vec![
        nested(vec![put("a", "1")], vec![]),
        nested(vec![], vec![put("a", "2")]),
    ])));
    assert!(has_duplicates(&txn(vec![put("a", "1"), nested(vec![delete("a", "")], vec![])])));
    assert!(has_duplicates(&txn(vec![put("a", "1"), nested(vec![], vec![delete("a", "")])])));
}

/// Comparing operations pairwise would take minutes. Nesting allows this many in one request.
#[test]
fn a_hundred_thousand_operations_are_checked_quickly() {
    let ops = |n| [put(&format!("put {n}"), ""), delete(&format!("delete {n}"), "")];
    let txn = pb::TxnRequest { success: (0..50_000).flat_map(ops).collect(), ..Default::default() };
    write_set::COMPARISONS.set(0);
    assert!(!has_duplicates(&txn));
    assert!(plan(&state(&[]), &txn).is_ok());
    // An operation has two endpoints. Each sort or search takes about 18 comparisons for one.
    let per_operation = write_set::COMPARISONS.get() / txn.success.len();
    assert!((1..500).contains(&per_operation), "{per_operation} comparisons per operation");
}

#[test]
fn a_range_is_sorted_before_it_is_limited() {
    let mut state = state(&[("a", "3"), ("b", "1"), ("c", "2")]);
    let request = pb::RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        limit: 2,
        sort_order: SortOrder::Descend as i32,
        sort_target: SortTarget::Value as i32,
        keys_only: true,
        ..Default::default()
    };
    let txn =
        pb::TxnRequest { success: vec![op(Request::RequestRange(request))], ..Default::default() };
    let executed = run(&mut state, &txn).expect("runs");
    assert_eq!(executed.revision, None);
    let Some(Response::ResponseRange(response)) = &executed.response.responses[0].response else {
        panic!("expected a range response")
    };
    let keys: Vec<_> = response.kvs.iter().map(|kv| &kv.key[..]).collect();
    assert_eq!((keys, response.more, response.count), (vec![&b"a"[..], b"c"], true, 3));
    assert!(response.kvs.iter().all(|kv| kv.value.is_empty()));
}

/// Runs `request` over all keys. Returns the resulting keys and the `more` flag.
fn run_range(request: pb::RangeRequest) -> (String, bool) {
    let mut state = state(&[("a", "3"), ("b", "1"), ("c", "2"), ("d", "1")]);
    let request = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..request };
    let success = vec![op(Request::RequestRange(request))];
    let executed = run(&mut state, &pb::TxnRequest { success, ..Default::default() });
    let response = executed.expect("runs").response.responses.remove(0).response;
    let Some(Response::ResponseRange(reply)) = response else { panic!("expected a range") };
    let keys = reply.kvs.iter().flat_map(|kv| kv.key.to_vec());
    (String::from_utf8(keys.collect()).expect("text"), reply.more)
}

#[test]
fn a_sort_target_without_an_order_sorts_ascending() {
    let by_value = |limit, order: SortOrder| {
        let sort_target = SortTarget::Value as i32;
        run_range(pb::RangeRequest {
            limit,
            sort_order: order as i32,
            sort_target,
            ..Default::default()
        })
    };
    assert_eq!(by_value(2, SortOrder::None), ("bd".to_owned(), true));
    assert_eq!(by_value(2, SortOrder::Ascend), ("bd".to_owned(), true));
    assert_eq!(by_value(0, SortOrder::None), ("bdca".to_owned(), false));
    assert_eq!(by_value(0, SortOrder::Descend), ("acbd".to_owned(), false), "ties ascend by key");
}

#[test]
fn only_returned_rows_count_toward_the_response_size() {
    let large = "v".repeat(RESPONSE_BYTES_MAX / 2);
    let state = state(&[("a", &large), ("b", &large), ("c", &large)]);
    let state = GatheredState { limits: Limits::SERVER, ..state };
    let all = |request: pb::RangeRequest| {
        let request = pb::RangeRequest { key: "a".into(), range_end: "z".into(), ..request };
        op(Request::RequestRange(request))
    };
    let (sort_order, limit) = (SortOrder::Descend as i32, 1);
    let keep = pb::PutRequest { key: "a".into(), ignore_value: true, ..Default::default() };
    let keep = || op(Request::RequestPut(keep.clone()));
    for (ops, fits) in [
        (vec![all(pb::RangeRequest { keys_only: true, ..Default::default() })], true),
        (vec![all(pb::RangeRequest { limit, ..Default::default() })], true),
        (vec![all(pb::RangeRequest { sort_order, limit, ..Default::default() })], true),
        (vec![all(pb::RangeRequest { min_mod_revision: 7, limit, ..Default::default() })], true),
        (vec![delete("a", "c"), range("a", "z")], true),
        (vec![delete("a", "b"), range("a", "z")], false),
        (vec![range("a", "z"), delete("a", "z")], false),
        (vec![put("x", &large), range("x", "z")], true),
        (vec![put("x", &large), range("x", "z"), range("x", "")], false),
        (vec![keep(), range("a", "")], true),
        (vec![keep(), range("a", ""), range("a", "")], false),
    ] {
        let txn = pb::TxnRequest { success: ops, ..Default::default() };
        let expected = if fits { Ok(()) } else { Err(TxnError::ResponseTooLarge) };
        assert_eq!(plan(&state, &txn).map(drop), expected, "{txn:?}");
    }
}

#[test]
fn reading_back_own_writes_is_limited() {
    let (state, count) = (state(&[]), Limits::SMALL.txn_work_keys / 10);
    let keys: Vec<String> = (0..count).map(|n| format!("{n:06}")).collect();
    let puts: Vec<pb::RequestOp> = keys.iter().map(|key| put(key, "")).collect();
    let single: Vec<pb::RequestOp> = keys.iter().map(|key| range(key, "")).collect();
    for (reads, expected) in [
        (single, Ok(())),
        (vec![range("0", "1"); 9], Ok(())),
        (vec![range("0", "1"); 11], Err(TxnError::TooMuchWork)),
    ] {
        let success = [puts.clone(), reads].concat();
        let txn = pb::TxnRequest { success, ..Default::default() };
        assert_eq!(plan(&state, &txn).map(drop), expected);
    }
}

#[test]
fn a_repeated_deletion_reads_the_previous_values_once() {
    let keys: Vec<String> = (0..1000).map(|n| format!("{n:06}")).collect();
    let state = state(&keys.iter().map(|key| (&key[..], "")).collect::<Vec<_>>());
    let all = pb::DeleteRangeRequest { key: "0".into(), range_end: "1".into(), prev_kv: true };
    let success = vec![op(Request::RequestDeleteRange(all)); 1000];
    assert!(plan(&state, &pb::TxnRequest { success, ..Default::default() }).is_ok());
}

#[test]
fn a_sort_is_charged_for_the_bytes_that_it_compares() {
    let sorted = pb::RangeRequest {
        key: "a".into(),
        range_end: "z".into(),
        limit: 1,
        sort_target: SortTarget::Value as i32,
        keys_only: true,
        ..Default::default()
    };
    let success = vec![op(Request::RequestRange(sorted)); 100];
    let (txn, tail) = (pb::TxnRequest { success, ..Default::default() }, "v".repeat(100_000));
    for (heads, expected) in [(["1", "2"], Ok(())), (["1", "1"], Err(TxnError::TooMuchWork))] {
        let [a, b] = heads.map(|head| format!("{head}{tail}{tail}"));
        assert_eq!(plan(&state(&[("a", &a), ("b", &b)]), &txn).map(drop), expected);
    }
}

#[test]
fn a_sole_key_is_the_whole_footprint() {
    let update = |compared, success, failure| pb::TxnRequest {
        compare: vec![version_is(compared, 1)],
        success: vec![success],
        failure: vec![failure],
    };
    assert_eq!(sole_key(&update("a", put("a", "v"), range("a", ""))), Some(&b"a"[..]));
    let nested = op(Request::RequestTxn(update("b", put("b", "v"), range("b", ""))));
    for other in [put("b", "v"), range("b", ""), range("a", "b"), delete("a", "b"), nested] {
        assert_eq!(sole_key(&update("a", put("a", "v"), other.clone())), None);
        assert_eq!(sole_key(&update("a", other, range("a", ""))), None);
    }
    assert_eq!(sole_key(&update("b", put("a", "v"), range("a", ""))), None);
    assert_eq!(sole_key(&pb::TxnRequest::default()), None);
}

#[test]
fn only_a_comparison_of_values_is_charged_for_their_size() {
    let state = state(&[("a", &"v".repeat(100 * crate::work::BYTES_PER_KEY))]);
    let work_keys = |target: CompareTarget| {
        let meter = Meter::unlimited();
        let of_a = pb::Compare { key: "a".into(), target: target as i32, ..Default::default() };
        compare::holds(&state, &of_a, &meter);
        meter.used()
    };
    assert_eq!(work_keys(CompareTarget::Value), 100);
    assert_eq!(work_keys(CompareTarget::Mod), 0);
}
