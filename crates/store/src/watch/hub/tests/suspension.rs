//! A stream that moves from one hub to another.

use super::*;

/// Suspends the stream at the harness's watermark.
fn suspend(harness: &mut Harness) -> Box<SuspendedStream> {
    harness.input(WatchInput::Suspend);
    harness.call(|hub, _, out| hub.suspend(out));
    let Some(Action::Suspended { state, .. }) = harness.actions.pop_back() else {
        panic!("expected the stream's state")
    };
    assert!(harness.actions.iter().all(|action| matches!(action, Action::Unregister { .. })));
    assert_eq!(Counts { pending: 0, ..harness.hub.counts() }, Counts::default());
    state
}

#[test]
fn a_watcher_continues_after_its_last_event_despite_a_compaction() {
    let mut old = Harness::at(5);
    let watcher = old.live(on("a"));
    old.matched(&put("a", 6, "sent"), &[watcher]);
    old.matched(&put("a", 9, "pending"), &[watcher]);
    old.now.compacted = Revision(8);
    old.advance(8);
    assert_eq!(revisions(&old.response()), [6]);
    old.request_progress();
    let state = suspend(&mut old);

    let mut new = Harness::at(20);
    new.now.compacted = Revision(15);
    new.advance(20);
    new.input(WatchInput::Resume { state, unread_bytes: 0 });
    let Action::History { watcher, from, pin, .. } = new.action() else {
        panic!("expected a read")
    };
    assert_eq!((from, pin.as_deref()), ((Revision(9), 0), Some(&Revision(8))));
    let events = vec![put("a", 9, "pending")];
    new.call(|hub, _, out| hub.history(watcher, events, (Revision(21), 0), out));
    assert_eq!(revisions(&new.response()), [9]);
    let watcher = new.expect_register();
    new.call(|hub, _, out| hub.registered(watcher, Vec::new(), out));
    new.advance(20);
    assert_eq!(new.response().watch_id, NO_WATCH_ID, "the response to the progress request");
    new.create(on("b"));
    assert_eq!(new.response().watch_id, 1);
}

#[test]
fn a_watcher_waits_for_the_responses_that_its_client_has_not_read_before() {
    let mut old = Harness::at(5);
    old.live(on("a"));
    let state = suspend(&mut old);
    let mut new = Harness::at(5);
    new.sent(0, 0);
    let unread_bytes = new.hub.config().unread_bytes;
    new.input(WatchInput::Resume { state, unread_bytes });
    new.assert_idle();
    new.sent(unread_bytes, 0);
    assert_eq!(new.expect_history().1, Revision(6));
}
