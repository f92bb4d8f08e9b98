//! The memory of large revisions and large events.

use super::*;

#[test]
fn a_stream_fails_if_a_revision_does_not_fit_in_memory() {
    let value = "v".repeat(1 << 20);
    // The number of events that are read until the stream fails, or 20.
    let read_events = |fragment, unused_mib: u64| {
        let config = HubConfig { responses_bytes_max: 1 << 20, ..HubConfig::default() };
        let mut harness = Harness::with(5, config);
        harness.hub.set_unused_memory_bytes(unused_mib << 20);
        harness.create(pb::WatchCreateRequest { start_revision: 5, fragment, ..on("a") });
        harness.response();
        for sub in 0..20 {
            let Some(&Action::History { watcher, .. }) = harness.actions.front() else {
                let error = StreamError::NoMemory;
                assert_eq!(harness.action(), Action::Failed { stream: S, error });
                return sub;
            };
            harness.action();
            let event = Event::put(&VersionRef { sub, ..version("a", 5, &value) }, None);
            harness
                .call(|hub, _, out| hub.history(watcher, vec![event], (Revision(5), sub + 1), out));
        }
        20
    };
    assert_eq!([0, 18, 50].map(|unused_mib| read_events(false, unused_mib)), [2, 9, 20]);
    assert_eq!([0, 22].map(|unused_mib| read_events(true, unused_mib)), [2, 20]);
}

#[test]
fn a_turn_reads_few_large_events() {
    let value = "v".repeat(1 << 20);
    let mut harness = Harness::at(1000);
    harness.create(pb::WatchCreateRequest { start_revision: 5, ..on("a") });
    harness.response();
    let mut reads = 0;
    while !harness.actions.is_empty() {
        let (watcher, from) = harness.expect_history();
        let events = vec![put("a", from.0, &value)];
        harness.call(|hub, _, out| hub.history(watcher, events, (from.next(), 0), out));
        harness.response();
        reads += 1;
    }
    assert_eq!(reads, 2);
    assert!(harness.hub.is_out_of_budget());
    harness.advance(1000);
    harness.expect_history();
}

#[test]
fn reads_in_flight_count_against_the_memory_for_responses() {
    let config = HubConfig { responses_bytes_max: 2 << 20, ..HubConfig::default() };
    let mut harness = Harness::with(1000, config);
    for _ in 0..10 {
        harness.create(pb::WatchCreateRequest { start_revision: 5, ..on("a") });
    }
    let reads = harness.actions.iter().filter(|action| matches!(action, Action::History { .. }));
    assert_eq!(reads.count(), config.responses_bytes_max / config.history_bytes);
}
