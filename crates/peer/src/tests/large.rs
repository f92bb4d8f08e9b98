//! Messages that are too large for their receiver.

use super::*;
use crate::incoming::OTHER_BYTES_MAX;

const ENTRY_BYTES_MAX: usize = 4 << 20;

fn fetched(bytes: usize) -> PeerMessage {
    let entries = vec![CommittedEntry { index: 1, term: 1, data: vec![7; bytes].into() }];
    let last = Cut { index: 1, term: 1 };
    PeerMessage::SendEntries { lane: LaneId(1), term: 2, previous: Cut::default(), entries, last }
}

fn count(member: &TestMember) -> usize {
    let is_fetched =
        |input: &&Input| matches!(input, Input::Peer(_, PeerMessage::SendEntries { .. }));
    member.heard[0].iter().filter(is_fetched).count()
}

#[test]
fn an_entry_that_can_never_fit_closes_the_connection_instead_of_being_read() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start(&members(1, &urls), 1, 11, listener_1);
        let mut two = TestMember::start(&members(2, &urls), 1, 12, listener_2);
        two.links[0].setup.as_mut().expect("it has peers").limit_received(|| ENTRY_BYTES_MAX);
        connected(&mut one, &mut two).await;
        one.send(0, 2, [fetched(ENTRY_BYTES_MAX)]);
        until([&mut one, &mut two], |[_, two]| count(two) == 1).await;

        one.heard[0].clear();
        two.heard[0].clear();
        let received = Arc::clone(&two.links[0].to[0].counts);
        let before = received.received_bytes.get();
        one.send(0, 2, [fetched(ENTRY_BYTES_MAX + OTHER_BYTES_MAX)]);
        until([&mut one, &mut two], |[one, two]| one.has_lost(2) || count(two) == 1).await;
        assert!(count(&two) == 0 && two.has_lost(1));
        assert!(received.received_bytes.get() - before < 1 << 20);

        connected(&mut one, &mut two).await;
        one.send(0, 2, [fetched(0)]);
        until([&mut one, &mut two], |[_, two]| count(two) == 1).await;
    });
}
