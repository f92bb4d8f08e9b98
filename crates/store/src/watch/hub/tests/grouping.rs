//! Which revisions share a response.

use super::*;

/// Takes the responses at the front of the actions. Returns each one's header revision and the
/// revisions of its events.
fn responses(harness: &mut Harness) -> Vec<(i64, Vec<i64>)> {
    let mut found = Vec::new();
    while let Some(Action::Send { .. }) = harness.actions.front() {
        let response = harness.response();
        let revision = response.header.expect("a header").revision;
        assert_eq!(response.header, header(revision));
        found.push((revision, revisions(&response)));
    }
    found
}

/// Completes a read from revision 6, which finds events at 6 and 7 and none up to 9.
fn read_history(harness: &mut Harness) -> Vec<(i64, Vec<i64>)> {
    harness.actions.retain(|action| matches!(action, Action::History { .. }));
    let (read, from) = harness.expect_history();
    assert_eq!(from, Revision(6));
    let events = vec![put("a", 6, ""), put("a", 7, "")];
    harness.call(|hub, _, out| hub.history(read, events, (Revision(10), 0), out));
    responses(harness)
}

#[test]
fn a_live_watcher_gets_each_revision_in_its_own_response() {
    // The varint of the revision grows at 128.
    let mut harness = Harness::at(125);
    let watcher = harness.live(on("a"));
    for (revision, sub) in [(126, 0), (127, 0), (127, 1), (128, 0), (130, 0)] {
        let version = VersionRef { sub, ..version("a", revision, "") };
        harness.matched(&Event::put(&version, None), &[watcher]);
    }
    harness.advance(140);
    let expected = [(126, vec![126]), (127, vec![127, 127]), (128, vec![128]), (130, vec![130])];
    assert_eq!(responses(&mut harness), expected);
}

#[test]
fn so_does_a_watcher_that_the_server_sends_to_the_history() {
    for marker in [Event::overflow(Revision(6)), Event::placeholder(Revision(6))] {
        let mut harness = Harness::at(5);
        let watcher = harness.live(on("a"));
        harness.matched(&marker, &[watcher]);
        harness.advance(9);
        assert_eq!(read_history(&mut harness), [(6, vec![6]), (7, vec![7])]);
    }
}

#[test]
fn revisions_share_a_response_for_a_watcher_that_starts_in_the_past() {
    let mut harness = Harness::at(9);
    harness.create(pb::WatchCreateRequest { start_revision: 6, ..on("a") });
    assert_eq!(read_history(&mut harness), [(9, vec![6, 7])]);
}

#[test]
fn revisions_share_a_response_once_the_client_has_been_slow_for_seconds() {
    for (seconds, expected) in [(2, vec![(6, vec![6]), (7, vec![7])]), (10, vec![(9, vec![6, 7])])]
    {
        let mut harness = Harness::at(4);
        let watcher = harness.live(on("a"));
        let large = "v".repeat(2 * HubConfig::UNREAD_BYTES);
        harness.matched(&put("a", 5, &large), &[watcher]);
        harness.advance(5);
        harness.sent(0, 0);
        harness.matched(&put("a", 6, ""), &[watcher]);
        for _ in 0..seconds {
            harness.now.now_ms += 1000;
            harness.advance(9);
        }
        harness.sent(usize::MAX, 1 << 20);
        assert_eq!(read_history(&mut harness), expected, "after {seconds} s");
    }
}
