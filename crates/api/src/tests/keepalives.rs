//! The keepalives of different streams share requests to the engine.

use std::sync::Arc;

use cored_engine::request::{Error, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::auth::Store;
use cored_store::redo::Auth;

use super::double::{Stream, World};
use super::grant;
use crate::Caller;
use crate::status::Status;

/// Pauses the engine, and opens a stream that renews each lease.
fn renew_in_one_turn(world: &mut World, leases: impl Iterator<Item = i64>) -> Vec<Stream> {
    world.model.is_paused = true;
    world.model.requests.clear();
    let renew = |id| {
        let stream = world.open("etcdserverpb.Lease/LeaseKeepAlive", Caller::default());
        world.send(&stream, &pb::LeaseKeepAliveRequest { id });
        stream
    };
    leases.map(renew).collect()
}

fn resume(world: &mut World) {
    world.model.is_paused = false;
    world.run();
}

#[test]
fn streams_share_bounded_requests_and_get_their_own_responses() {
    let mut world = World::new();
    for id in 1..=600 {
        grant(&mut world, id, 10 + id).expect("grants");
    }
    let mut streams = renew_in_one_turn(&mut world, 1..=600);
    assert_eq!(world.queue.in_flight(), 600);
    // The stream that started the first batch disconnects.
    streams.remove(0);
    resume(&mut world);
    let size = |request: &Request| match request {
        Request::LeaseKeepAlive { ids } => ids.len(),
        other => panic!("{other:?}"),
    };
    assert_eq!(world.model.requests.iter().map(size).collect::<Vec<_>>(), [500, 100]);
    for (stream, id) in streams.iter_mut().zip(2..) {
        let kept: pb::LeaseKeepAliveResponse = world.receive(stream).expect("a response");
        assert_eq!((kept.id, kept.ttl), (id, 10 + id));
    }
    assert_eq!(world.queue.in_flight(), 0);
}

#[test]
fn an_error_closes_every_stream_of_the_batch() {
    let mut world = World::new();
    let streams = renew_in_one_turn(&mut world, 1..=3);
    world.model.rejects = Some(Error::NoLeader);
    resume(&mut world);
    for mut stream in streams {
        assert_eq!(world.receive_or_end::<pb::LeaseKeepAliveResponse>(&mut stream), None);
        assert_eq!(stream.end, Some(Status::NO_LEADER));
    }
}

#[test]
fn a_batch_is_abandoned_with_its_last_stream() {
    let mut world = World::new();
    let mut streams = renew_in_one_turn(&mut world, 1..=2);
    let [(id, _)] = world.queue.take(true).requests[..] else { panic!("one request") };
    for abandoned in [vec![], vec![id]] {
        streams.pop();
        world.run();
        assert_eq!(world.queue.take(true).abandoned, abandoned);
    }
    world.queue.deliver(id, Err(Error::NoLeader));
    assert_eq!(world.queue.in_flight(), 0);
}

#[test]
fn a_stream_without_credentials_stays_open_until_its_first_request() {
    let mut world = World::new();
    let mut auth = Store::default();
    auth.apply(&Auth { enabled: true, revision: 2, users: Vec::new(), roles: Vec::new() });
    world.model.auth = Arc::new(auth);
    world.queue.publish(|view| view.auth = Some(world.model.auth.clone()));
    let mut stream = world.open("etcdserverpb.Lease/LeaseKeepAlive", Caller::default());
    assert!(world.serves(&stream));
    world.send(&stream, &pb::LeaseKeepAliveRequest { id: 1 });
    assert_eq!(world.receive_or_end::<pb::LeaseKeepAliveResponse>(&mut stream), None);
    assert_eq!(stream.end.expect("a status").message, "etcdserver: user name is empty");
}
