//! Watchers that get the same events share one encoded response.

use super::*;

/// Sends one event of `value_bytes` to a watcher for each ID, and returns the stream's runs.
fn runs(ids: impl Iterator<Item = i64>, value_bytes: usize) -> Vec<MessageRun> {
    let mut harness = Harness::at(5);
    let live = |watch_id| harness.live(pb::WatchCreateRequest { watch_id, ..on("a") });
    let watchers: Vec<_> = ids.map(live).collect();
    harness.matched(&put("a", 6, &"v".repeat(value_bytes)), &watchers);
    harness.advance(6);
    let run = |action| match action {
        Action::Send { responses, .. } => responses,
        other => panic!("not a response: {other:?}"),
    };
    harness.actions.drain(..).map(run).collect()
}

#[test]
fn a_run_has_the_standard_encoding_for_each_watch_id() {
    let ids = [1, 0, 300, -7, i64::MAX];
    let [run] = &runs(ids.into_iter(), 10)[..] else { panic!("one run") };
    let messages: Vec<Bytes> = run.clone().into_messages().collect();
    assert_eq!(run.len_bytes(), messages.iter().map(Bytes::len).sum::<usize>());
    assert_eq!(messages.len(), ids.len());
    for (message, id) in messages.into_iter().zip(ids) {
        let response = pb::WatchResponse::decode(message.clone()).expect("well-formed");
        assert_eq!((response.watch_id, response.events.len()), (id, 1));
        assert_eq!(response.encode_to_vec(), message);
    }
}

#[test]
fn the_responses_of_a_run_take_the_memory_of_one() {
    let [run] = &runs(1..=700, 100 << 10)[..] else { panic!("one run") };
    assert_eq!(run.count(), 700);
    assert!(run.memory_bytes() < 110 << 10);
}
