use super::*;

const MS: u64 = 1_000_000;

#[test]
fn all_nested_prefixes_of_a_key_are_found() {
    let prefixes = ["", "a", "a/", "a/b", "a/bc", "a/c", "ab", "b"];
    let entries: BTreeMap<Bytes, ()> = prefixes.map(|prefix| (prefix.into(), ())).into();
    for key in ["", "a", "a/bd", "a/bc/d", "a0", "ac", "c"] {
        let found: Vec<_> = prefixes_of(&entries, key.as_bytes()).map(|(it, ())| it).collect();
        let expected = prefixes.into_iter().rev().filter(|prefix| key.starts_with(prefix));
        assert_eq!(found, expected.collect::<Vec<_>>(), "{key}");
    }
}

#[test]
fn a_rate_allows_a_burst_then_delays_then_rejects() {
    let meter = Meter::default();
    let waits_ms = |now_ms| meter.pace(1, 10, now_ms * MS, 200 * MS).map(|ns| ns / MS);
    let burst = [(); 7].map(|()| waits_ms(1000));
    assert_eq!(burst, [Some(0), Some(0), Some(0), Some(50), Some(150), None, None]);
    assert_eq!((waits_ms(1100), waits_ms(1100), waits_ms(9000)), (Some(150), None, Some(0)));
    assert_eq!(meter.used(), 7, "rejected requests are not charged");
    assert_eq!(Meter::default().pace(1, 0, 0, u64::MAX), None, "a rate of 0 allows nothing");
}

#[test]
fn renewals_count_toward_a_rate_but_wait_only_for_each_other() {
    let meter = Meter::default();
    while meter.pace(1, 10, 1000 * MS, 1000 * MS).is_some() {}
    let backlog_ns = meter.wait_ns(1000 * MS);
    let waits_ms = [(); 6].map(|()| meter.pace_renewal(10, 1000 * MS, 200 * MS).map(|ns| ns / MS));
    assert_eq!(waits_ms, [Some(0), Some(0), Some(0), Some(50), Some(150), None]);
    assert_eq!(meter.wait_ns(1000 * MS), backlog_ns + 500 * MS);
}

#[test]
fn a_change_leaves_a_subjects_other_limits_alone() {
    let limit =
        |kind: Kind, max| Limit { kind: kind.into(), subject: "a".into(), max, ..<_>::default() };
    let mut table = Table::default();
    table.apply(&[limit(Kind::Leases, 0), limit(Kind::Requests, 5)]);
    table.apply(&[limit(Kind::Requests, -1), limit(Kind::Keys, 7)]);
    assert_eq!(table.limits(), [limit(Kind::Leases, 0), limit(Kind::Keys, 7)]);
    table.apply(&[limit(Kind::Leases, -1), limit(Kind::Keys, -1)]);
    assert_eq!(table, Table::default());
}
