//! A client whose watchers have used up its share of the memory.

use cored_proto::etcdserverpb as pb;
use pb::watch_request::RequestUnion;
use prost::Message as _;

use crate::common::grpc::{self, Stream};
use crate::common::{self, Server, ServerSetup};

/// Sends requests for `count` watchers together. Returns how many were rejected.
async fn create(stream: &mut Stream, key: &str, count: usize) -> usize {
    let create = pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let frames = grpc::frame(0, &request.encode_to_vec()).repeat(count);
    stream.requests.send_data(frames.into(), false).expect("the stream is open");
    let mut rejected = 0;
    for _ in 0..count {
        let response: pb::WatchResponse = stream.next().await;
        if response.canceled {
            assert_eq!(response.cancel_reason, "etcdserver: too many requests");
            rejected += 1;
        }
    }
    rejected
}

#[test]
fn a_burst_of_requests_at_the_limit_ends_no_other_watcher() {
    if common::skips_other_server() {
        return;
    }
    let place = ServerSetup::in_directory(common::directory());
    let server = Server::start_in(place, |command| {
        command.args(["--cores=1", "--memory-limit=268435456"]);
    });
    grpc::runtime().block_on(async {
        // The second client takes most of what the first has left, which shrinks the first's share.
        let mut streams = Vec::new();
        for client in 1..=2 {
            let from = [127, 0, 0, client].into();
            let connection =
                grpc::connect_from(from, server.port(), 1 << 20).await.expect("connected");
            let mut stream = Stream::open(&connection, "Watch/Watch").await;
            assert_eq!(create(&mut stream, "first", 1).await, 0);
            while create(&mut stream, &"k".repeat(6000), 20).await == 0 {}
            streams.push(stream);
        }
        for stream in &mut streams {
            assert!(create(stream, &"k".repeat(100), 3000).await > 0);
            assert_eq!(create(stream, &"k".repeat(500_000), 2).await, 2);
        }
        server.put("first", "v");
        for stream in &mut streams {
            assert_eq!(stream.next::<pb::WatchResponse>().await.events.len(), 1);
        }
    });
}
