//! A member that restarts without its peers must expose everything it exposed before, or nothing.

use crate::common::Http;
use crate::common::cluster::Cluster;
use crate::common::http::{b64, number};
use crate::common::wait::wait_until;
use serde_json::{Value, json};

const KEYS: usize = 50;

/// Calls `path` on every member.
fn call_all(cluster: &Cluster, path: &str, body: &Value) {
    for at in 0..cluster.members.len() {
        let (status, response) = cluster.call(at, path, body);
        assert_eq!(status, 200, "{path}: {response}");
    }
}

fn call(cluster: &Cluster, path: &str, body: &Value) {
    let (status, response) = cluster.call(0, path, body);
    assert_eq!(status, 200, "{path}: {response}");
}

/// A member's response to an unauthenticated serializable read of all keys.
fn read_alone(cluster: &Cluster, at: usize) -> (u16, Value) {
    let port = cluster.members[at].place.client;
    wait_until("it listens", || Http::try_connect(port).is_ok());
    let all = json!({ "key": b64("\0"), "range_end": b64("\0"), "serializable": true });
    cluster.call(at, "/v3/kv/range", &all)
}

#[test]
fn a_member_restarted_alone_serves_everything_it_served_before() {
    let mut cluster = Cluster::start();
    let mut http = Http::connect(cluster.members[0].place.client);
    for n in 0..KEYS {
        http.put(&format!("{n}"), "x").expect("a response").expect("a put");
    }
    drop(http);
    call(&cluster, "/v3/lease/grant", &json!({ "ID": 7, "TTL": 600 }));
    call(&cluster, "/v3/kv/put", &json!({ "key": b64("0"), "lease": 7 }));
    call(&cluster, "/v3/maintenance/alarm", &json!({ "action": "ACTIVATE", "alarm": "NOSPACE" }));
    let has_alarm = |cluster: &Cluster| cluster.status(1)["errors"].to_string().contains("NOSPACE");
    wait_until("it shows the alarm", || has_alarm(&cluster));
    let revision = number(&cluster.status(1)["header"]["revision"]);
    cluster.members.iter().for_each(|member| member.process.signal(libc::SIGTERM));
    cluster.members.iter_mut().for_each(|member| assert!(member.process.end().0.success()));
    cluster.restart(1);
    let (status, response) = read_alone(&cluster, 1);
    assert_eq!((status, number(&response["count"])), (200, KEYS as i64), "{response}");
    let shown = number(&response["header"]["revision"]);
    assert!(shown >= revision, "{shown} after {revision}");
    assert_eq!(number(&cluster.status(1)["header"]["revision"]), shown);
    assert_eq!(number(&response["kvs"][0]["lease"]), 7);
    assert!(has_alarm(&cluster), "{}", cluster.status(1));
}

#[test]
fn a_member_restarted_alone_still_requires_authentication() {
    let mut cluster = Cluster::start_many(3, |_| vec!["--bcrypt-cost=4".to_owned()]);
    call(&cluster, "/v3/kv/put", &json!({ "key": b64("secret"), "value": b64("x") }));
    cluster.wait_equal();
    // The latest checkpoint contains the key but no users.
    call_all(&cluster, "/v3/maintenance/defragment", &json!({}));
    call(&cluster, "/v3/auth/user/add", &json!({ "name": "root", "password": "secret" }));
    call(&cluster, "/v3/auth/user/grant", &json!({ "user": "root", "role": "root" }));
    call(&cluster, "/v3/auth/enable", &json!({}));
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    for at in 0..2 {
        cluster.restart(at);
        let (status, response) = read_alone(&cluster, at);
        assert_ne!(status, 200, "{response}");
        cluster.members[at].process.kill();
    }
}
