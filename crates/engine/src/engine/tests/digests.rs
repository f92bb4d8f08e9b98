//! Requests for the digest of another member's store. This member is a follower.

use super::follower::{LEADER, following};
use super::*;
use crate::request::HashReply;

#[test]
fn a_follower_returns_its_digest_when_it_has_everything_up_to_the_revision() {
    let mut node = following(None);
    let id = RequestId::of_member(7);
    let requester = RemoteOrigin { session: 9, core: CoreId(0), id };
    node.hear(3, PeerMessage::Forward { requester, request: Request::HashKv { revision: 0 } });
    // It first asks the leader for a confirmed revision.
    let (to, question, request) = node.forwarded();
    assert_eq!((to, request), (LEADER, Request::ReadIndex));
    let reply = Ok(Reply { revision: node.order.watermark(), body: ReplyBody::Done });
    node.hear(LEADER, PeerMessage::Reply { requester: question, reply, others: 0 });
    let Some((3, PeerMessage::Reply { requester: replied, reply, .. })) = node.sent.pop() else {
        panic!("no response")
    };
    assert_eq!(replied, requester);
    assert!(matches!(reply.expect("a digest").body, ReplyBody::Hash(_)));

    let put = pb::PutRequest { key: "a".into(), ..Default::default() };
    node.hear(3, PeerMessage::Forward { requester, request: Request::Put(put) });
    let rejected = node.sent.pop();
    let rejected = rejected.is_some_and(|(_, message)| {
        matches!(message, PeerMessage::Reply { reply: Err(Error::NoLeader), .. })
    });
    assert!(rejected, "only the leader accepts anything else");
}

#[test]
fn client_requests_do_not_postpone_the_timeout_of_a_peers_request() {
    let mut node = following(None);
    let requester = RemoteOrigin { session: 9, core: CoreId(0), id: RequestId::of_member(7) };
    node.hear(3, PeerMessage::Forward { requester, request: Request::HashKv { revision: 0 } });
    node.now_ms += 600_000;
    node.send(0, Request::Range(everything()));
    node.tick(1);
    let is_timeout = |(to, message): &(u64, PeerMessage)| {
        *to == 3 && matches!(message, PeerMessage::Reply { reply: Err(Error::Timeout), .. })
    };
    assert!(node.sent.iter().any(is_timeout));
}

#[test]
fn a_peer_digest_request_completes_or_times_out() {
    let mut node = following(None);
    let want = Request::PeerHash { member: 3, revision: 4, within_ms: 1000 };
    let id = node.send(0, want.clone());
    let (to, requester, request) = node.forwarded();
    assert_eq!((to, request), (3, Request::HashContent { revision: 4 }));
    let body = ReplyBody::Hash(HashReply { hash: 8, compact_revision: -1, hash_revision: 4 });
    let reply = Ok(Reply { revision: Revision(5), body });
    node.hear(3, PeerMessage::Reply { requester, reply, others: 0 });
    let reply = node.replies.remove(&id).expect("a reply").expect("a digest");
    assert_eq!(reply.revision, Revision(5));

    let lost = node.send(0, want.clone());
    node.turn(0, vec![Input::PeerGone(3)]);
    assert_eq!(node.replies.remove(&lost).expect("a reply").err(), Some(Error::Timeout));
    let late = node.send(0, want);
    node.tick(999);
    assert!(!node.replies.contains_key(&late));
    node.tick(1);
    assert_eq!(node.replies.remove(&late).expect("a reply").err(), Some(Error::Timeout));
}
