//! A watcher that keeps up gets each revision in a response of its own, with that revision in the header.
//! Some programs read only the first event of a response.

use std::sync::Barrier;
use std::thread;

use cored_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use serde_json::{Value, json};

use crate::common::cluster::Cluster;
use crate::common::http::{b64, number};
use crate::common::{Http, Server, grpc};
use crate::differences::WebSocket;
use crate::standby_faults::standby;

const WRITERS: usize = 16;
const BURSTS: usize = 5;

/// Each write is a transaction with two puts.
const EVENTS: usize = 2 * WRITERS * BURSTS;

#[derive(Clone, Copy, Debug)]
pub enum Route {
    Grpc,
    Json,
    WebSocket,
}

/// The revision of a response's header, and those of its events.
#[derive(Debug, PartialEq)]
pub struct Revisions {
    header: i64,
    events: Vec<i64>,
}

impl Revisions {
    fn of_json(line: &Value) -> Revisions {
        let events = line["result"]["events"].as_array().into_iter().flatten();
        Revisions {
            header: number(&line["result"]["header"]["revision"]),
            events: events.map(|event| number(&event["kv"]["mod_revision"])).collect(),
        }
    }
}

/// Creates a watcher of the prefix `s/`. Returns a function that reads its next response.
fn watch(route: Route, port: u16) -> Box<dyn FnMut() -> Revisions> {
    let create = json!({"create_request": {"key": b64("s/"), "range_end": b64("s0")}});
    match route {
        Route::Grpc => watch_grpc(port),
        Route::Json => {
            let mut lines = Http::connect(port).stream("/v3/watch", &create).expect("a stream");
            Box::new(move || Revisions::of_json(&lines.next_large()))
        }
        Route::WebSocket => {
            let mut socket = WebSocket::open(port, "/v3/watch", &create);
            Box::new(move || Revisions::of_json(&socket.receive()))
        }
    }
}

fn watch_grpc(port: u16) -> Box<dyn FnMut() -> Revisions> {
    let runtime = grpc::runtime();
    let connection = runtime.block_on(grpc::connect(port)).expect("a connection");
    let mut stream = runtime.block_on(grpc::Stream::open(&connection, "Watch/Watch"));
    // An ID other than 0 must be inserted into each response.
    let create = pb::WatchCreateRequest {
        key: "s/".into(),
        range_end: "s0".into(),
        watch_id: 300,
        ..Default::default()
    };
    stream.send(&pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    Box::new(move || {
        let response: pb::WatchResponse = runtime.block_on(stream.next());
        assert_eq!(response.watch_id, 300);
        let kvs = response.events.into_iter().map(|event| event.kv.expect("a key"));
        Revisions {
            header: response.header.expect("a header").revision,
            events: kvs.map(|kv| kv.mod_revision).collect(),
        }
    })
}

/// Writes in concurrent bursts to the port `target`, while a watcher reads on each route and port.
/// Returns each watcher's responses.
pub fn watch_bursts(
    routes: &[(Route, u16)],
    target: u16,
    value_bytes: usize,
) -> Vec<Vec<Revisions>> {
    let put = |key: String| json!({"request_put": {"key": b64(key), "value": b64("v".repeat(value_bytes))}});
    let burst = Barrier::new(WRITERS);
    let (created, watchers_created) = std::sync::mpsc::channel();
    thread::scope(|scope| {
        let mut watchers = Vec::new();
        for &(route, port) in routes {
            let created = created.clone();
            watchers.push(scope.spawn(move || {
                let mut next = watch(route, port);
                assert!(next().events.is_empty(), "the first response is `created`");
                drop(created);
                let mut responses: Vec<Revisions> = Vec::new();
                while responses.iter().map(|it| it.events.len()).sum::<usize>() < EVENTS {
                    responses.push(next());
                }
                responses
            }));
        }
        drop(created);
        // This returns once all senders are dropped, also by a thread that panics.
        let _: Result<(), _> = watchers_created.recv();
        for writer in 0..WRITERS {
            let txn =
                json!({"success": [put(format!("s/{writer}/a")), put(format!("s/{writer}/b"))]});
            let mut http = Http::connect(target);
            let burst = &burst;
            scope.spawn(move || {
                let results = [(); BURSTS].map(|()| {
                    burst.wait();
                    http.request("POST", "/v3/kv/txn", txn.to_string().as_bytes())
                });
                for result in results {
                    assert_eq!(result.expect("a response").status, 200);
                }
            });
        }
        watchers.into_iter().map(|watcher| watcher.join().expect("all events arrive")).collect()
    })
}

/// Watches each of `ports` on every route, in a new store.
fn assert_one_revision_per_response(ports: &[u16], target: u16, value_bytes: usize) {
    let mut routes = Vec::new();
    for &port in ports {
        routes.extend([Route::Grpc, Route::Json, Route::WebSocket].map(|route| (route, port)));
    }
    let revisions = (2..).take(WRITERS * BURSTS);
    let expected: Vec<_> =
        revisions.map(|at| Revisions { header: at, events: vec![at; 2] }).collect();
    for (route, found) in routes.iter().zip(watch_bursts(&routes, target, value_bytes)) {
        assert_eq!(found, expected, "{route:?}");
    }
}

#[test]
fn each_revision_has_its_own_response_on_every_route_and_member() {
    let cluster = Cluster::start();
    let leader = cluster.leader(&[0, 1, 2]);
    assert_one_revision_per_response(&cluster.ports(), cluster.ports()[leader], 10);
}

#[test]
fn each_revision_has_its_own_response_through_a_standby() {
    let source = Server::start();
    let standby = standby(&[source.port()], &[]);
    assert_one_revision_per_response(&[standby.port()], source.port(), 10);
}

#[test]
fn each_revision_has_its_own_response_in_a_burst_that_exceeds_the_send_window() {
    let server = Server::start();
    assert_one_revision_per_response(&[server.port()], server.port(), 8 << 10);
}
