//! Calls that wait for the engine without a task of their own still end when their client says so.
//! A stalled disk keeps them waiting.

use cored_proto::etcdserverpb as pb;
use futures_lite::future::{or, zip};
use prost::Message as _;

use crate::common::failing_disk::{Disk, Health};
use crate::common::grpc::{self, Request};
use crate::common::wait::Deadline;
use crate::common::{Server, ServerSetup};

/// The sum of the samples whose line has all of `parts`.
fn metric(server: &Server, parts: &[&str]) -> u64 {
    let page = server.http().request("GET", "/metrics", b"").expect("a page").text();
    let lines = page.lines().filter(|line| parts.iter().all(|part| line.contains(part)));
    lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum()
}

#[test]
fn a_parked_call_ends_at_its_deadline_and_when_it_is_cancelled() {
    let (place, mut disk) = (ServerSetup::new(), None);
    let data = place.data();
    let server = Server::start_in(place, |command| disk = Some(Disk::of(command, &data)));
    let disk = disk.expect("the server has started");
    server.put("key", "value");
    let puts = async |label: &str, count| {
        let deadline = Deadline::start();
        while metric(&server, &[label, "grpc_method=\"Put\""]) < count {
            deadline.check(label);
            tokio::task::yield_now().await;
        }
    };
    let message = pb::PutRequest { key: "key".into(), ..Default::default() }.encode_to_vec();
    grpc::runtime().block_on(async {
        let connection = grpc::connect(server.port()).await.expect("a connection");
        let put = async |timeout| {
            let mut request = Request::new("/etcdserverpb.KV/Put", &message);
            request.headers.push(("grpc-timeout", timeout));
            let reply = grpc::exchange_on(connection.clone(), server.port(), &request).await;
            reply.expect("a response").code
        };
        disk.set(Health::Stalled);
        let others = async {
            // The earlier deadline counts, although the connection already waits for a later one.
            assert_eq!(put("50m").await, 4);
            // Dropping a call resets its stream.
            let unfinished = async { panic!("the put has ended with {}", put("1H").await) };
            or(unfinished, puts("grpc_server_msg_received_total", 4)).await;
            puts("grpc_code=\"Canceled\"", 1).await;
            disk.set(Health::Healthy);
        };
        assert_eq!(zip(put("1H"), others).await.0, 0, "the others' ends do not affect it");
    });
}
