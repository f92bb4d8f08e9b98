//! A compaction cancels only the watchers whose client has fallen behind.

use super::*;

impl Harness {
    fn pinned(&self) -> Option<i64> {
        self.hub.history.pin.as_ref().map(|pin| pin.0)
    }

    fn compact(&mut self, revision: i64) {
        self.now.compacted = Revision(revision);
        self.advance(revision);
    }

    fn pass_seconds(&mut self, seconds: usize) {
        for _ in 0..seconds {
            self.now.now_ms += 1000;
            self.advance(self.now.watermark.0);
        }
    }
}

#[test]
fn the_pin_follows_the_compactions_while_there_are_streams() {
    let mut harness = Harness::at(5);
    harness.live(on("a"));
    harness.compact(9);
    assert_eq!(harness.pinned(), Some(9));
    harness.input(WatchInput::Close);
    harness.advance(9);
    assert_eq!(harness.pinned(), None);
}

#[test]
fn a_watcher_that_the_server_sends_back_keeps_its_history_however_long_it_waits() {
    for marker in [Event::overflow, Event::placeholder] {
        let mut harness = Harness::at(5);
        let watcher = harness.live(on("a"));
        harness.matched(&marker(Revision(6)), &[watcher]);
        harness.compact(9);
        assert_eq!(harness.action(), Action::Unregister { watcher });
        let (read, from) = harness.expect_history();
        harness.pass_seconds(100);
        assert_eq!((from, harness.pinned()), (Revision(6), Some(5)));
        harness
            .call(|hub, _, out| hub.history(read, vec![put("a", 6, "")], (Revision(10), 0), out));
        assert_eq!(revisions(&harness.response()), [6]);
        let watcher = harness.expect_register();
        harness.call(|hub, _, out| hub.registered(watcher, Vec::new(), out));
        harness.advance(9);
        assert_eq!(harness.pinned(), Some(9));
    }
}

#[test]
fn a_watcher_whose_client_does_not_read_keeps_its_history_only_for_a_while() {
    let mut harness = Harness::at(5);
    let watcher = harness.live(on("a"));
    harness.sent(0, 0);
    for revision in [6, 7] {
        harness.matched(&put("a", revision, &"v".repeat(6000)), &[watcher]);
        harness.advance(revision);
    }
    harness.compact(9);
    harness.pass_seconds(4);
    assert_eq!(harness.pinned(), Some(6));
    harness.pass_seconds(3);
    assert_eq!(harness.pinned(), Some(9));
    harness.actions.clear();
    harness.sent(usize::MAX, 0);
    assert_eq!(harness.response().compact_revision, 9);
}
