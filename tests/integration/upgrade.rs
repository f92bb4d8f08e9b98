//! A rolling upgrade of three members under load to the next release, followed by a downgrade.
//!
//! The "next release" is this one built with the `next-release` feature, which changes the fields
//! of a record, a message and the checkpoint. Build it first:
//!
//! ```text
//! cargo build --workspace --features next-release --bin cored-next
//! cargo test --workspace --test integration upgrade:: -- --ignored --nocapture
//! ```

use std::path::PathBuf;

use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::workload::Workload;
use crate::common::writers::Writers;
use crate::common::{READY, TIMEOUT, binary};
use serde_json::{Value, json};

fn next_release() -> PathBuf {
    let path = binary().with_file_name("cored-next");
    assert!(path.exists(), "{} is missing; see the first lines of this test", path.display());
    path
}

/// The version of the cluster, and the oldest release that can read the member's directory.
fn versions(cluster: &Cluster, at: usize) -> [Value; 2] {
    let status = cluster.status(at);
    ["coredClusterVersion", "coredStorageVersion"].map(|name| status[name].clone())
}

/// Restarts a member with `binary`, then grants a lease: the next release changes that record.
fn replace(cluster: &mut Cluster, at: usize, binary: PathBuf) {
    cluster.members[at].process.signal(libc::SIGTERM);
    let (status, output) = cluster.members[at].process.end();
    assert!(status.success(), "{output}");
    cluster.members[at].place.binary = binary;
    cluster.restart(at);
    cluster.wait_ready(at);
    grant(cluster, at);
}

fn grant(cluster: &Cluster, at: usize) {
    let (status, response) = cluster.call(at, "/v3/lease/grant", &json!({ "TTL": "1000" }));
    assert_eq!(status, 200, "{response}");
}

fn downgrade(cluster: &Cluster, action: &str) -> (u16, Value) {
    cluster.call(0, "/v3/maintenance/downgrade", &json!({ "action": action, "version": "0.3" }))
}

#[test]
#[ignore = "it needs another build"]
fn a_cluster_is_upgraded_and_downgraded_while_clients_write() {
    let (old, next) = (binary(), next_release());
    let mut cluster = Cluster::start();
    (0..3).for_each(|at| grant(&cluster, at));
    // The `Workload` clients verify what they read and must see no errors. The `Writers` measure
    // the longest gap between writes.
    let work = Workload::start(cluster.ports(), TIMEOUT);
    let writers = Writers::start(cluster.ports());
    writers.wait_for(200);
    writers.measure();
    for at in 0..3 {
        assert_eq!(versions(&cluster, at), ["0.3", "0.3"]);
        replace(&mut cluster, at, next.clone());
        writers.wait_for(100);
    }
    let all_have = |cluster: &Cluster, wanted: [&str; 2]| {
        wait_until("all members have the version", || {
            (0..3).all(|at| versions(cluster, at) == wanted)
        });
    };
    all_have(&cluster, ["0.4", "0.4"]);
    (0..3).for_each(|at| grant(&cluster, at));
    writers.wait_for(200);

    // The older release rejects the directory without modifying it.
    cluster.members[2].process.signal(libc::SIGTERM);
    assert!(cluster.members[2].process.end().0.success());
    cluster.members[2].place.binary = old.clone();
    cluster.restart(2);
    let (status, output) = cluster.members[2].process.end();
    assert_eq!(status.code(), Some(16), "{output}");
    assert!(!output.contains(READY) && output.contains("etcdctl downgrade enable"), "{output}");
    cluster.members[2].place.binary = next;
    cluster.restart(2);
    cluster.wait_ready(2);

    let (status, response) = downgrade(&cluster, "ENABLE");
    assert_eq!((status, &response["version"]), (200, &json!("0.3")), "{response}");
    let (_, response) = downgrade(&cluster, "VALIDATE");
    assert_eq!(response["message"], "etcdserver: cluster has a downgrade job in progress");
    all_have(&cluster, ["0.3", "0.3"]);
    for at in 0..3 {
        replace(&mut cluster, at, old.clone());
        writers.wait_for(100);
    }
    wait_until("the downgrade has finished", || {
        (0..3).all(|at| cluster.status(at)["downgradeInfo"]["enabled"] != true)
    });
    let (longest, _) = writers.measured();
    println!("{longest:?} without a put");
    assert_eq!(cluster.election_timeouts(), 0, "a stopping leader transfers leadership");
    assert_eq!(work.failures(), []);
    writers.end(&cluster, &[0, 1, 2]);
    work.end(&cluster);
}
