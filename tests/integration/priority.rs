//! `--leader-priority` with real members. The golden trace `priority` has the long timers.

use serde_json::json;

use crate::common::cluster::Cluster;
use crate::common::http::b64;
use crate::common::wait::wait_until;

/// Waits until the response headers of member `at` name `leader`.
fn wait_for_leader(cluster: &Cluster, at: usize, leader: usize) {
    let id = cluster.id(leader).to_string();
    wait_until("the preferred member leads", || {
        let (_, response) = cluster.call(at, "/v3/kv/put", &json!({ "key": b64("a") }));
        response["header"]["leader_id"] == id
    });
}

#[test]
fn arbiters_pass_the_leadership_on_and_response_headers_name_the_leader() {
    let flags = |at: usize| vec![format!("--leader-priority={}", [0, 0, 7][at])];
    let mut cluster = Cluster::start_many(3, flags);
    wait_for_leader(&cluster, 0, 2);

    cluster.members[2].process.kill();
    let arbiter = cluster.leader(&[0, 1]);
    cluster.restart(2);
    cluster.wait_ready(2);
    wait_for_leader(&cluster, arbiter, 2);
}
