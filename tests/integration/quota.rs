//! The quota of a cluster whose members have different ones, and what counts toward it.
//! `maintenance.rs` tests the alarm of a single member.

use serde_json::json;

use crate::common::cluster::Cluster;
use crate::common::http::number;
use crate::common::wait::wait_until;
use crate::common::{self, Http};

const SMALL: i64 = 100_000;
const MEDIUM: i64 = 1_000_000;

fn wait_for_quota(cluster: &Cluster, at: usize, bytes: i64) {
    let what = format!("member {at} has a quota of {bytes}");
    wait_until(&what, || number(&cluster.status(at)["dbSizeQuota"]) == bytes);
    let metrics = Http::connect(cluster.ports()[at]).request("GET", "/metrics", b"");
    let metrics = metrics.expect("a response").text();
    let gauge = metrics.lines().find_map(|it| it.strip_prefix("etcd_server_quota_backend_bytes "));
    assert_eq!(gauge.and_then(|it| it.parse().ok()), Some(bytes as f64), "{what}");
}

fn accepts(cluster: &Cluster, at: usize, value_bytes: i64) -> bool {
    let value = "v".repeat(value_bytes as usize);
    match Http::connect(cluster.ports()[at]).put("key", &value).expect("a response") {
        Ok(_) => true,
        Err(rejection) => {
            assert_eq!(rejection["message"], "etcdserver: mvcc: database space exceeded");
            false
        }
    }
}

#[test]
fn no_learner_minority_or_leader_lowers_the_quota() {
    if common::skips_other_server() {
        return;
    }
    let flags = |at: usize| vec![format!("--quota-backend-bytes={}", [SMALL, MEDIUM, -1][at])];
    let mut cluster = Cluster::start_with("http", flags);
    wait_for_quota(&cluster, 2, MEDIUM);
    // The learner has no flag.
    cluster.grow(1, true);
    wait_for_quota(&cluster, 3, MEDIUM);
    wait_for_quota(&cluster, 0, SMALL);

    let to_smallest = json!({ "targetID": cluster.id(0).to_string() });
    wait_until("the smallest member leads", || {
        let leader = cluster.leader(&[0, 1, 2]);
        if leader != 0 {
            cluster.call(leader, "/v3/maintenance/transfer-leadership", &to_smallest);
        }
        leader == 0
    });
    assert!(accepts(&cluster, 1, 2 * SMALL));
    assert!(!accepts(&cluster, 0, 1), "its own clients are limited");
    assert!(accepts(&cluster, 2, 1) && accepts(&cluster, 3, 1), "it has raised no alarm");

    // The member from which the quota comes is down, and another one has forgotten all reports.
    cluster.members[1].process.kill();
    cluster.members[2].process.kill();
    cluster.restart(2);
    cluster.wait_ready(2);
    cluster.leader(&[0, 2]);
    wait_for_quota(&cluster, 2, MEDIUM);
    assert!(!accepts(&cluster, 2, MEDIUM));
    assert!(!accepts(&cluster, 2, 1), "the alarm is raised");
}

#[test]
fn a_compaction_frees_a_large_value_that_was_rewritten_among_small_ones() {
    if common::skips_other_server() {
        return;
    }
    let cluster = Cluster::start_many(1, |_| vec![format!("--quota-backend-bytes={MEDIUM}")]);
    let call = |path, body| assert_eq!(cluster.call(0, path, &body).0, 200, "{path}");
    let mut http = Http::connect(cluster.ports()[0]);
    for number in 0..200 {
        http.put(&format!("k{number}"), "v").expect("a response").expect("written");
    }
    while accepts(&cluster, 0, SMALL) {}
    // Its checkpoint takes the history.
    call("/v3/maintenance/defragment", json!({}));
    let revision = cluster.status(0)["header"]["revision"].clone();
    call("/v3/kv/compaction", json!({ "revision": revision, "physical": true }));
    let in_use_bytes = number(&cluster.status(0)["dbSizeInUse"]);
    assert!((SMALL..SMALL + 10_000).contains(&in_use_bytes), "{in_use_bytes}");
    let member = cluster.id(0).to_string();
    call(
        "/v3/maintenance/alarm",
        json!({ "action": "DEACTIVATE", "memberID": member, "alarm": "NOSPACE" }),
    );
    assert!((0..7).all(|_| accepts(&cluster, 0, SMALL)));
}
