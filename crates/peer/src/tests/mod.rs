//! Tests of members talking over loopback sockets, including peers that violate the protocol.

mod backlog;
mod large;
mod one_way;
mod removal;
mod tls;

use std::future::poll_fn;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use cored_engine::codec;
use cored_engine::lane::{CommittedEntry, Cut};
use cored_engine::request::{Error, Reply, ReplyBody, Request, RequestId, TimeToLiveReply};
use cored_engine::{Frontier, Input, PeerMessage, RemoteOrigin};
use cored_handshake::{HELLO_BYTES, Hello, Rejection};
use cored_net::runtime::{self, Timer};
use cored_net::testing::driver;
use cored_net::testing::wait::{Deadline, wait_for, wait_until};
use cored_proto::etcdserverpb as pb;
use cored_store::redo::Configuration;
use cored_store::txn;
use cored_store::types::{CoreId, LaneId, Revision};

use super::outgoing::RESPONSE_BYTES_MAX;
use super::*;

const LANES: u16 = 4;

/// A member whose cores all run in this task, with the inputs that each core has received.
struct TestMember {
    links: Vec<Links>,
    heard: Vec<Vec<Input>>,
}

impl TestMember {
    fn start(members: &Members, cores: u16, session: u64, socket: TcpListener) -> TestMember {
        let listener = Listener { socket, tls: None };
        TestMember::start_with(members, cores, session, listener, Tls::default())
    }

    fn start_with(
        members: &Members,
        cores: u16,
        session: u64,
        listener: Listener,
        tls: Tls,
    ) -> TestMember {
        let tls = Arc::new(tls);
        let links_setups = start(
            members,
            Layout { cores, lanes: LANES },
            session,
            vec![listener],
            &tls,
            Timeouts::default(),
            Box::new(tls::serve_mebibytes),
        );
        let links_setups = links_setups.expect("threads");
        let links: Vec<_> = links_setups.into_iter().map(Links::new).collect();
        let heard = links.iter().map(|_| Vec::new()).collect();
        TestMember { links, heard }
    }

    /// Whether all its cores can send to all other members.
    fn is_connected(&self) -> bool {
        self.links.iter().flat_map(|links| &links.to).all(|to| to.data.is_connected())
    }

    fn unsent_bytes(&self) -> usize {
        let links = self.links.iter().flat_map(|links| &links.to);
        links.map(|to| to.data.unsent_bytes() + to.control.unsent_bytes()).sum()
    }

    fn messages(&self, core: usize) -> Vec<String> {
        let message = |input: &Input| match input {
            Input::Peer(from, message) => Some(format!("{from}: {message:?}")),
            _ => None,
        };
        self.heard[core].iter().filter_map(message).collect()
    }

    fn has_lost(&self, member: u64) -> bool {
        let lost = |input: &Input| matches!(input, Input::Disconnected(of) if *of == member);
        self.heard.iter().all(|heard| heard.iter().any(lost)) || self.has_seen_exit(member)
    }

    fn has_seen_exit(&self, member: u64) -> bool {
        let gone = |input: &Input| matches!(input, Input::PeerGone(of) if *of == member);
        self.heard.iter().all(|heard| heard.iter().any(gone))
    }

    fn send(&mut self, core: usize, to: u64, messages: impl IntoIterator<Item = PeerMessage>) {
        let mut messages = messages.into_iter().map(|message| (to, message)).collect();
        self.links[core].send(&mut messages);
        assert!(messages.is_empty());
    }
}

/// Polls the members until `done` returns true.
async fn until<const N: usize>(
    mut sides: [&mut TestMember; N],
    done: impl Fn(&[&mut TestMember; N]) -> bool,
) {
    let mut timer = Timer::new();
    let deadline = Deadline::start();
    poll_fn(|cx| {
        loop {
            let mut arrived = false;
            for side in &mut sides {
                for (links, heard) in side.links.iter_mut().zip(&mut side.heard) {
                    if links.poll_arrived(cx, true).is_ready() {
                        arrived = true;
                        links.take(|input| heard.push(input));
                    }
                }
            }
            if done(&sides) {
                return Poll::Ready(());
            }
            if !arrived {
                deadline.check("`done` is true");
                timer.set(Duration::from_secs(5), cx);
                return Poll::Pending;
            }
        }
    })
    .await;
}

fn listener() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    (listener, url)
}

/// Members 1, 2, … at `urls`, as seen by member `own_id`.
fn members(own_id: u64, urls: &[&String]) -> Members {
    let member = |(id, url): (u64, &&String)| pb::Member {
        id,
        name: format!("m{id}"),
        peer_ur_ls: vec![url.to_string()],
        ..pb::Member::default()
    };
    let members = (1..).zip(urls).map(member).collect();
    let configuration = Configuration { version: 3, members, ..Configuration::default() };
    Members { cluster_id: 77, own_id, directory_id: own_id, configuration }
}

fn run(test: impl Future<Output = ()>) {
    runtime::run(driver(), None, test).expect("an executor");
}

fn fetch_entries(term: u64) -> PeerMessage {
    let last = Cut { index: 3, term: 1 };
    PeerMessage::FetchEntries { lane: LaneId(1), term, commit: 2, last }
}

fn forward(id: u64) -> PeerMessage {
    let requester = RemoteOrigin { session: 5, core: CoreId(0), id: RequestId::of_member(id) };
    PeerMessage::Forward { requester, request: Request::ReadIndex }
}

fn formatted(from: u64, messages: impl IntoIterator<Item = PeerMessage>) -> Vec<String> {
    messages.into_iter().map(|message| format!("{from}: {message:?}")).collect()
}

/// A response with a payload of `bytes` bytes.
fn responded(id: u64, bytes: usize) -> PeerMessage {
    let PeerMessage::Forward { requester, .. } = forward(id) else { unreachable!() };
    let body = ReplyBody::TimeToLive(TimeToLiveReply {
        ttl_s: 1,
        granted_s: 1,
        keys: vec![vec![7; bytes].into()],
    });
    PeerMessage::Reply { requester, reply: Ok(Reply { revision: Revision(2), body }), others: 0 }
}

/// Waits until both members can send to each other from every core.
async fn connected(one: &mut TestMember, two: &mut TestMember) {
    let has_both = |member: &&mut TestMember| {
        let mut links = member.links.iter().flat_map(|links| &links.to);
        member.is_connected() && links.all(|to| to.control.is_connected())
    };
    until([one, two], |members| members.iter().all(has_both)).await;
}

/// Two connected members: the first with `cores` cores, the second with one.
async fn pair(cores: u16) -> (TestMember, TestMember) {
    let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
    let urls = [&url_1, &url_2];
    let mut one = TestMember::start(&members(1, &urls), cores, 11, listener_1);
    let mut two = TestMember::start(&members(2, &urls), 1, 12, listener_2);
    connected(&mut one, &mut two).await;
    (one, two)
}

/// Sends many messages one way and one back, and checks that each arrives once and in order.
async fn talk(one: &mut TestMember, two: &mut TestMember) {
    for term in 0..300 {
        one.send(0, 2, [fetch_entries(term), forward(term)]);
    }
    two.send(0, 1, [forward(9)]);
    until([&mut *one, &mut *two], |[one, two]| {
        two.messages(0).len() == 600 && one.messages(0).len() == 1
    })
    .await;
    assert_eq!(
        two.messages(0),
        formatted(1, (0..300).flat_map(|n| [fetch_entries(n), forward(n)]))
    );
    assert_eq!(one.messages(0), formatted(2, [forward(9)]));
}

#[test]
fn messages_arrive_once_whole_and_in_order() {
    run(async {
        let (mut one, mut two) = pair(2).await;
        talk(&mut one, &mut two).await;
        assert_eq!(one.messages(1), formatted(2, []), "core 0 sends to core 0");
        one.send(1, 2, [fetch_entries(1)]);
        until([&mut one, &mut two], |[_, two]| two.messages(0).len() == 601).await;
        one.links[0].tick();
        one.send(0, 2, []);
        let counts = one.links[0].counts().remove(0);
        let has_responded = || counts.round_trip.count() == 1;
        // The pong goes out with the turn's other messages.
        until([&mut one, &mut two], |[_, two]| two.unsent_bytes() > 0).await;
        two.send(0, 1, []);
        until([&mut one, &mut two], |_| has_responded()).await;
        assert!(counts.sent_bytes.get() > 600 && counts.sent_failures.get() == 0);
        assert!(!one.has_lost(2) && !two.has_lost(1));
    });
}

#[test]
fn every_idle_connection_carries_bytes_but_no_message() {
    run(async {
        let (mut one, mut two) = pair(2).await;
        let received = two.links[0].counts().remove(0);
        let deadline = Deadline::start();
        while received.received_bytes.get() < 2 * frame::HEAD_BYTES as u64 {
            deadline.next_poll("both connections of core 1 are kept alive").await;
            one.links[1].tick();
            one.send(1, 2, []);
            until([&mut one, &mut two], |_| true).await;
        }
        let link = &one.links[1].to[0];
        assert!(link.data.end_offset() > 0 && link.control.end_offset() > 0);
        assert!(two.messages(0).is_empty() && !two.has_lost(1));
    });
}

#[test]
fn a_large_batch_of_entries_is_sent_in_consecutive_parts() {
    run(async {
        let (mut one, mut two) = pair(1).await;
        let entry = |index| CommittedEntry { index, term: 4, data: Bytes::from(vec![7; 700_000]) };
        let last = Cut { index: 20, term: 4 };
        let has = |entries| PeerMessage::SendEntries {
            lane: LaneId(2),
            term: 5,
            previous: Cut { index: 0, term: 0 },
            entries,
            last,
        };
        one.send(0, 2, [has((1..=20).map(entry).collect())]);
        let is_end = |input: &Input| match input {
            Input::Peer(1, PeerMessage::SendEntries { entries, .. }) => {
                entries.last().is_some_and(|entry| entry.index == last.index)
            }
            _ => false,
        };
        until([&mut one, &mut two], |[_, two]| two.heard[0].iter().any(is_end)).await;
        let (mut end, mut parts) = (Cut::default(), 0);
        for input in &two.heard[0] {
            if let Input::Peer(_, PeerMessage::SendEntries { previous, entries, last: of, .. }) =
                input
                && let Some(latest) = entries.last()
            {
                assert_eq!((*previous, *of), (end, last));
                assert!(entries.iter().map(|entry| entry.index).eq(end.index + 1..=latest.index));
                end = Cut { index: latest.index, term: latest.term };
                parts += 1;
            }
        }
        assert_eq!((end, parts), (last, 10));
    });
}

#[test]
fn a_peer_exit_is_detected_immediately_and_a_restart_reconnects() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let address = listener_2.local_addr().expect("bound");
        let mut one = TestMember::start(&members(1, &urls), 2, 11, listener_1);
        let mut two = TestMember::start(&members(2, &urls), 2, 12, listener_2);
        connected(&mut one, &mut two).await;
        drop(two);
        let is_closed = |links: &Links| !links.to[0].data.is_connected();
        until([&mut one], |[one]| one.has_seen_exit(2) && one.links.iter().all(is_closed)).await;
        // Without a connection, the request fails and the other message is dropped.
        one.send(0, 2, [fetch_entries(1), forward(1)]);
        until([&mut one], |[one]| !one.messages(0).is_empty()).await;
        let PeerMessage::Forward { requester, .. } = forward(1) else { unreachable!() };
        let reply = Err(Error::NoLeader);
        assert_eq!(
            one.messages(0),
            formatted(2, [PeerMessage::Reply { requester, reply, others: 0 }])
        );
        let listener_2 = TcpListener::bind(address).expect("the port is free again");
        let mut two = TestMember::start(&members(2, &urls), 1, 13, listener_2);
        connected(&mut one, &mut two).await;
        one.send(0, 2, [forward(2)]);
        until([&mut one, &mut two], |[_, two]| !two.messages(0).is_empty()).await;
        assert_eq!(two.messages(0), formatted(1, [forward(2)]));
    });
}

#[test]
fn an_added_member_is_accepted_and_a_removed_one_leaves_nothing() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let mut one = TestMember::start(&members(1, &[&url_1]), 2, 11, listener_1);
        assert!(one.links[0].is_alone());
        let both = [&url_1, &url_2];
        let mut two = TestMember::start(&members(2, &both), 1, 12, listener_2);
        until([&mut one, &mut two], |[_, two]| two.has_lost(1)).await;
        let mut all = members(1, &both).configuration;
        one.links[0].configure(&all);
        until([&mut one, &mut two], |[one, two]| {
            let alone = one.links.iter().any(Links::is_alone);
            !alone && one.is_connected() && two.is_connected()
        })
        .await;
        let shared = Arc::downgrade(&one.links[0].to[0].addresses);
        all.members.truncate(1);
        one.links[0].configure(&all);
        assert!(one.links.iter().all(|links| links.counts().is_empty()));
        drop(two);
        until([&mut one], |[one]| one.links.iter().all(|links| links.to.is_empty())).await;
        assert!(one.has_lost(2));
        assert!(one.links.iter().all(|links| !links.is_alone()));
        wait_until("nothing refers to the removed member", || shared.strong_count() == 0);
    });
}

#[test]
fn a_removed_member_that_hangs_leaves_nothing() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start(&members(1, &urls), 2, 11, listener_1);
        let mut two = TestMember::start(&members(2, &urls), 2, 12, listener_2);
        connected(&mut one, &mut two).await;
        let shared = Arc::downgrade(&one.links[0].to[0].addresses);
        one.links[0].configure(&members(1, &[&url_1]).configuration);
        wait_until("nothing refers to the removed member", || {
            for links in &mut one.links {
                links.tick();
                links.take(drop);
            }
            shared.strong_count() == 0
        });
    });
}

#[test]
fn a_removed_member_that_cannot_be_dialed_learns_of_its_removal() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let unreachable = "http://127.0.0.1:1".to_owned();
        let mut known = members(1, &[&url_1, &unreachable]);
        let mut one = TestMember::start(&known, 1, 11, listener_1);
        let mut two = TestMember::start(&members(2, &[&url_1, &url_2]), 1, 12, listener_2);
        until([&mut one, &mut two], |[_, two]| two.is_connected()).await;
        known.configuration.members.truncate(1);
        known.configuration.version += 1;
        one.links[0].configure(&known.configuration);
        one.links[0].note_durable(known.configuration.version);
        let list = formatted(1, [PeerMessage::Members(Arc::new(known.configuration))]);
        let deadline = Deadline::start();
        while two.messages(0).first() != list.first() {
            deadline.next_poll("the membership arrives").await;
            two.links[0].tick();
            until([&mut one, &mut two], |_| true).await;
        }
    });
}

/// The thread of a handshake can be descheduled between its verdict and the hand-over to the core.
#[test]
fn a_connection_accepted_just_before_a_removal_is_closed_too() {
    run(async {
        let ((listener_1, url_1), (other, _)) = (listener(), listener());
        let known = members(1, &[&url_1, &"http://127.0.0.1:1".to_owned()]);
        let listeners = vec![Listener { socket: listener_1, tls: None }];
        let (tls, timeouts, serve) = (Arc::default(), Timeouts::default(), Box::new(|_, _| Ok(())));
        let setups =
            start(&known, Layout { cores: 1, lanes: LANES }, 11, listeners, &tls, timeouts, serve);
        let setup = setups.expect("threads").remove(0);
        let events = Arc::clone(&setup.events);
        let mut links = Links::new(setup);
        events.push(0, events::Event::Removed(2));
        links.take(drop);

        let mut dialed = TcpStream::connect(other.local_addr().expect("bound")).expect("listening");
        let accepted = other.accept().expect("connected").0;
        events.accepted(2, 0, socket::Connection::new(accepted, None, timeouts).expect("a socket"));
        links.take(drop);
        dialed.set_nonblocking(true).expect("a socket");
        let deadline = Deadline::start();
        while dialed.read(&mut [0]).ok() != Some(0) {
            deadline.next_poll("the connection is closed").await;
        }
    });
}

/// Member 1 was offline and cannot reach member 2, which was added or changed its address in the
/// meantime.
#[test]
fn a_returning_member_gets_the_membership_from_a_connecting_peer() {
    run(async {
        for has_moved in [false, true] {
            let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
            let (_silent, old_url) = listener();
            let old = members(1, &[&url_1, &old_url][..=usize::from(has_moved)]);
            let mut new = members(2, &[&url_1, &url_2]);
            new.configuration.version += 1;
            let mut one = TestMember::start(&old, 1, 11, listener_1);
            let mut two = TestMember::start(&new, 1, 12, listener_2);
            let list = formatted(2, [PeerMessage::Members(Arc::new(new.configuration.clone()))]);
            // The membership is redelivered, because a member that thinks it leads ignores it.
            for _ in 0..2 {
                one.heard[0].clear();
                let deadline = Deadline::start();
                while one.messages(0).is_empty() {
                    deadline.next_poll("the membership arrives").await;
                    one.links[0].tick();
                    until([&mut one], |_| true).await;
                }
                assert_eq!(one.messages(0), list);
            }
            one.links[0].configure(&new.configuration);
            connected(&mut one, &mut two).await;
        }
    });
}

/// Sends a hello to a member, and returns the connection and the verdict.
fn greet(url: &str, hello: &Hello) -> (TcpStream, u8) {
    let mut socket = TcpStream::connect(&url["http://".len()..]).expect("it listens");
    socket.write_all(&hello.encode()).expect("sent");
    let mut bytes = [0; HELLO_BYTES];
    socket.read_exact(&mut bytes).expect("a hello");
    (socket, Hello::decode(&bytes).expect("valid").verdict)
}

#[test]
fn a_mismatched_connection_is_rejected_with_a_reason() {
    run(async {
        let ((listener_1, url_1), (_two, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let _one = TestMember::start(&members(1, &urls), 1, 11, listener_1);
        let two = Hello { to: 1, ..Hello::of(&members(2, &urls), LANES, 12) };
        for (hello, verdict) in [
            (two, 0),
            (Hello { cluster: 78, ..two }, Rejection::Cluster as u8),
            (Hello { to: 2, ..two }, Rejection::WrongMember as u8),
            (Hello { from: 3, ..two }, Rejection::UnknownMember as u8),
            (Hello { lanes: 5, ..two }, Rejection::Lanes as u8),
            (Hello { latest: 900, oldest: 900, ..two }, Rejection::Version as u8),
        ] {
            assert_eq!(greet(&url_1, &hello).1, verdict);
        }
        let mut other = TcpStream::connect(&url_1["http://".len()..]).expect("it listens");
        other.write_all(&[b'x'; HELLO_BYTES]).expect("sent");
        assert_eq!(other.read(&mut [0; 9]).ok(), Some(0), "the member closes it");
    });
}

#[test]
fn members_of_different_clusters_do_not_connect() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start(&members(1, &urls), 1, 11, listener_1);
        let other = Members { cluster_id: 78, ..members(2, &urls) };
        let mut two = TestMember::start(&other, 1, 12, listener_2);
        one.send(0, 2, [forward(1)]);
        until([&mut one, &mut two], |[one, two]| {
            one.has_lost(2) && two.has_lost(1) && !one.messages(0).is_empty()
        })
        .await;
        assert!(two.messages(0).is_empty());
    });
}

/// A frame with one message, as member 2 would send it.
fn framed() -> Vec<u8> {
    let mut out = Vec::new();
    let at = frame::begin(&mut out);
    codec::encode(&mut out, &fetch_entries(1), Release::OWN);
    frame::end(&mut out, at);
    out
}

#[test]
fn corrupt_and_truncated_frames_close_the_connection_without_a_message() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start(&members(1, &urls), 1, 11, listener_1);
        let mut two = TestMember::start(&members(2, &urls), 1, 12, listener_2);
        connected(&mut one, &mut two).await;
        // A connection from another core of member 2.
        let hello =
            Hello { to: 1, kind: Kind::Core(7), ..Hello::of(&members(2, &urls), LANES, 12) };
        let (mut whole, _) = greet(&url_1, &hello);
        whole.write_all(&framed()).expect("sent");
        until([&mut one], |[one]| one.messages(0).len() == 1).await;
        for corruption in 0..3 {
            let mut bytes = framed();
            match corruption {
                0 => *bytes.last_mut().expect("not empty") ^= 1,
                1 => bytes[1] ^= 1,
                _ => bytes.truncate(frame::HEAD_BYTES + 2),
            }
            let (mut socket, _) =
                greet(&url_1, &Hello { kind: Kind::Core(8 + corruption), ..hello });
            one.heard[0].clear();
            socket.write_all(&bytes).expect("sent");
            socket.shutdown(std::net::Shutdown::Write).expect("connected");
            until([&mut one], |[one]| one.has_lost(2)).await;
            assert!(one.messages(0).is_empty(), "corruption {corruption}");
        }
    });
}

#[test]
fn an_invalid_message_closes_only_the_connection() {
    run(async {
        let (mut one, mut two) = pair(1).await;
        let short = Frontier {
            epoch: 1,
            at: Revision(2).into(),
            commits: Arc::new([1; LANES as usize]),
            replicated: Arc::new([1]),
        };
        let put = Request::Put(pb::PutRequest::default());
        let PeerMessage::Forward { requester, .. } = forward(1) else { unreachable!() };
        for wrong in
            [PeerMessage::Frontier(short), PeerMessage::Forward { requester, request: put }]
        {
            connected(&mut one, &mut two).await;
            one.send(0, 2, [fetch_entries(1), wrong, fetch_entries(2)]);
            until([&mut one, &mut two], |[_, two]| two.has_lost(1)).await;
            assert_eq!(two.messages(0), formatted(1, [fetch_entries(1)]));
            two.heard[0].clear();
            // The sender notices the close too, and reconnects.
            until([&mut one, &mut two], |[one, _]| one.has_lost(2)).await;
            connected(&mut one, &mut two).await;
            assert!(!one.has_seen_exit(2) && !two.has_seen_exit(1));
            one.heard[0].clear();
        }
        connected(&mut one, &mut two).await;
        one.send(0, 2, [fetch_entries(3)]);
        until([&mut one, &mut two], |[_, two]| two.messages(0).len() == 1).await;
    });
}

#[test]
fn memory_is_bounded_for_a_peer_that_does_not_read() {
    run(async {
        let ((listener_1, url_1), (listener_2, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let mut one = TestMember::start(&members(1, &urls), 1, 11, listener_1);
        let mut dialed = listener_2.incoming().flatten().map(|mut socket| {
            let mut bytes = [0; HELLO_BYTES];
            socket.read_exact(&mut bytes).expect("a hello");
            (socket, Hello::decode(&bytes).expect("valid"))
        });
        let (mut socket, theirs) =
            dialed.find(|(_, it)| it.kind == Kind::Core(0)).expect("the data connection");
        assert_eq!((theirs.from, theirs.to, theirs.session), (1, 2, 11));
        socket.write_all(&Hello::of(&members(2, &urls), LANES, 12).encode()).expect("sent");
        until([&mut one], |[one]| one.is_connected()).await;
        let entries = || vec![CommittedEntry { index: 1, term: 1, data: vec![0; 100_000].into() }];
        let has = || PeerMessage::SendEntries {
            lane: LaneId(0),
            term: 1,
            previous: Cut::default(),
            entries: entries(),
            last: Cut::default(),
        };
        for _ in 0..1000 {
            one.send(0, 2, [has()]);
        }
        assert!(one.unsent_bytes() < 9 << 20);
        one.send(0, 2, [forward(1)]);
        until([&mut one], |[one]| !one.messages(0).is_empty()).await;
        let PeerMessage::Forward { requester, .. } = forward(1) else { unreachable!() };
        let reply = Err(Error::TooManyRequests);
        assert_eq!(
            one.messages(0),
            formatted(2, [PeerMessage::Reply { requester, reply, others: 0 }])
        );
        // The peer resumes reading.
        let mut reader = socket.try_clone().expect("a descriptor");
        let reading = std::thread::spawn(move || reader.read_exact(&mut vec![0; 8 << 20]));
        until([&mut one], |[one]| one.unsent_bytes() < 1 << 20).await;
        reading.join().expect("no panic").expect("it has read");
        // A slow peer still gets responses, but its connection is closed if it reads none.
        for id in 0..10 {
            one.send(0, 2, [responded(id, RESPONSE_BYTES_MAX - 100)]);
            assert!(one.unsent_bytes() <= 4 * RESPONSE_BYTES_MAX);
        }
        assert!(!one.is_connected() && one.unsent_bytes() == 0);
        drop(socket);
    });
}

#[test]
fn memory_is_bounded_for_an_unreachable_peer() {
    run(async {
        let ((listener_1, url_1), (_silent, url_2)) = (listener(), listener());
        let mut one = TestMember::start(&members(1, &[&url_1, &url_2]), 1, 11, listener_1);
        let large = |id| {
            let PeerMessage::Forward { requester, .. } = forward(id) else { unreachable!() };
            let put = pb::PutRequest { value: vec![7; 1 << 20].into(), ..Default::default() };
            PeerMessage::Forward { requester, request: Request::Put(put) }
        };
        one.send(0, 2, (0..20).map(large).chain([responded(1, 10), fetch_entries(1)]));
        let rejected = |one: &TestMember, error| {
            let text = format!("reply: Err({error:?})");
            one.messages(0).iter().filter(|message| message.contains(&text)).count()
        };
        // Excess requests fail immediately, and queued ones when the connection attempt fails.
        until([&mut one], |[one]| one.messages(0).len() == 20).await;
        assert_eq!(rejected(&one, Error::TooManyRequests), 12);
        assert_eq!(rejected(&one, Error::NoLeader), 8);
    });
}

#[test]
fn an_oversized_response_becomes_an_error_that_rejects_no_applied_write() {
    run(async {
        let (mut one, mut two) = pair(1).await;
        let PeerMessage::Reply { requester, .. } = responded(1, 0) else { unreachable!() };
        let reply = |reply| PeerMessage::Reply { requester, reply, others: 0 };
        let mut put = pb::PutResponse::default();
        put.prev_kv.get_or_insert_default().value = vec![7; RESPONSE_BYTES_MAX].into();
        let put = reply(Ok(Reply { revision: Revision(2), body: ReplyBody::Put(put) }));
        one.send(0, 2, [responded(1, RESPONSE_BYTES_MAX), put, fetch_entries(1)]);
        until([&mut one, &mut two], |[_, two]| two.messages(0).len() == 3).await;
        let too_large = reply(Err(txn::TxnError::ResponseTooLarge.into()));
        let expected = [too_large, reply(Err(Error::Timeout)), fetch_entries(1)];
        assert_eq!(two.messages(0), formatted(1, expected));
    });
}

#[test]
fn idle_connections_do_not_lock_out_a_member() {
    run(async {
        let ((listener_1, url_1), (_two, url_2)) = (listener(), listener());
        let urls = [&url_1, &url_2];
        let _one = TestMember::start(&members(1, &urls), 1, 11, listener_1);
        let address = &url_1["http://".len()..];
        let two = Hello { to: 1, ..Hello::of(&members(2, &urls), LANES, 12) };
        let is_open = |mut socket: &TcpStream| {
            socket.set_nonblocking(true).expect("a socket");
            socket.read(&mut [0]).is_err_and(|it| it.kind() == std::io::ErrorKind::WouldBlock)
        };
        // A listener that waits for the idle connections to time out has only the last few open.
        wait_until("a member is greeted before the idle connections time out", || {
            let connect = |_| TcpStream::connect(address).expect("it listens");
            let silent: Vec<_> = (0..200).map(connect).collect();
            assert_eq!(greet(&url_1, &two).1, 0);
            silent.iter().filter(|socket| is_open(socket)).count() > 32
        });
    });
}
