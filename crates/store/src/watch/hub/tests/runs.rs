//! Watchers that get the same events share their encoded responses.

use super::*;

/// Sends this many revisions with an event of `value_bytes` to a watcher for each ID, and returns the
/// stream's runs.
fn runs(ids: impl Iterator<Item = i64>, count: i64, value_bytes: usize) -> Vec<MessageRun> {
    let mut harness = Harness::at(5);
    let live = |watch_id| harness.live(pb::WatchCreateRequest { watch_id, ..on("a") });
    let watchers: Vec<_> = ids.map(live).collect();
    for revision in 6..6 + count {
        harness.matched(&put("a", revision, &"v".repeat(value_bytes)), &watchers);
    }
    harness.advance(5 + count);
    let run = |action| match action {
        Action::Send { responses, .. } => responses,
        other => panic!("not a response: {other:?}"),
    };
    harness.actions.drain(..).map(run).collect()
}

#[test]
fn a_run_has_the_standard_encoding_for_each_watch_id() {
    for ids in [&[1, 0, 300, -7, i64::MAX][..], &[1, 0], &[0]] {
        let [run] = &runs(ids.iter().copied(), 3, 10)[..] else { panic!("one run") };
        let messages: Vec<Bytes> = run.clone().into_messages().collect();
        assert_eq!(run.len_bytes(), messages.iter().map(Bytes::len).sum::<usize>());
        assert_eq!(messages.len(), 3 * ids.len());
        let expected = ids.iter().flat_map(|id| [6, 7, 8].map(|revision| (*id, vec![revision])));
        for (message, expected) in messages.into_iter().zip(expected) {
            let response = pb::WatchResponse::decode(message.clone()).expect("well-formed");
            assert_eq!((response.watch_id, revisions(&response)), expected);
            assert_eq!(response.encode_to_vec(), message);
        }
    }
}

#[test]
fn the_watchers_of_a_run_take_the_memory_of_one() {
    let [run] = &runs(1..=700, 100, 1000)[..] else { panic!("one run") };
    assert_eq!(run.count(), 70_000);
    assert!(run.memory_bytes() < 110 << 10);
}
