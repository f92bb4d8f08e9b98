//! Finds out which limit makes a cluster reject writes with `database space exceeded`. etcd has
//! only its quota. cored gives the same error if its memory or its disk is full, and each of these
//! has another remedy.

use std::time::{Duration, Instant};

use cored_client::Client;
use serde_json::Value;

use crate::server::Server;

const CONDITIONS_PATH: &str = "/health/conditions";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A limit that a cluster has reached. Its text tells the user how to recover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Limit {
    #[error(
        "the cluster has reached its quota. Its NOSPACE alarm stays raised, and rejects \
         everybody's writes. To clear it, delete any kept keys, and run `coredctl compaction \
         REVISION`, which discards the history of all keys, then `coredctl defrag --cluster` if \
         the server is etcd, and `coredctl alarm disarm`"
    )]
    Quota,
    #[error(
        "the cluster's memory is full, so it rejects everybody's writes. Raise the memory limit \
         of its members, or delete any kept keys and run `coredctl compaction REVISION`, which \
         discards the history of all keys. The NOSPACE alarm then clears by itself"
    )]
    Memory,
    #[error(
        "the cluster's disks are full, so it rejects everybody's writes. Grow the file systems, \
         or delete any kept keys and run `coredctl compaction REVISION`, which discards the \
         history of all keys. The NOSPACE alarm then clears by itself"
    )]
    Disk,
    #[error(
        "the disk or the memory of members other than these endpoints is full, so the cluster \
         rejects everybody's writes. `coredctl endpoint status --cluster` shows which"
    )]
    OtherMembers,
    #[error(
        "writes were rejected with `database space exceeded`, but no endpoint reports which \
         limit was reached. `coredctl alarm list` shows whether the cluster still rejects them"
    )]
    Unknown,
}

/// Returns at least one limit. A member reports an alarm slightly after it has rejected the first
/// write, so this waits for up to the client's timeout.
pub async fn limits(client: &Client, server: &Server) -> Vec<Limit> {
    if server.is("etcd") {
        return vec![Limit::Quota];
    }
    let deadline = Instant::now() + client.settings().command_timeout;
    loop {
        let mut conditions = Vec::new();
        for endpoint in &client.settings().endpoints {
            if let Ok(page) = client.only(endpoint).json(CONDITIONS_PATH).await {
                conditions.extend(page["conditions"].as_array().into_iter().flatten().cloned());
            }
        }
        let limits = classify(&conditions);
        if !limits.is_empty() {
            return limits;
        }
        if Instant::now() >= deadline {
            return vec![Limit::Unknown];
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Only an alarm rejects writes. A full member without one is a minority, and is not the cause.
fn classify(conditions: &[Value]) -> Vec<Limit> {
    let named = |name: &'static str| conditions.iter().filter(move |it| it["name"] == name);
    let is_of_quota =
        |alarm: &Value| alarm["cause"].as_str().is_some_and(|cause| cause.contains("its quota"));
    let mut limits = Vec::new();
    if named("no_space").any(|alarm| !is_of_quota(alarm)) {
        for (name, limit) in [("memory_full", Limit::Memory), ("disk_full", Limit::Disk)] {
            if named(name).next().is_some() {
                limits.push(limit);
            }
        }
        if limits.is_empty() {
            limits.push(Limit::OtherMembers);
        }
    }
    if named("no_space").any(is_of_quota) {
        limits.push(Limit::Quota);
    }
    limits
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_causes_of_an_alarm_are_named() {
        let quota = || json!({"name": "no_space", "cause": "a has reached its quota, so …"});
        let full = || json!({"name": "no_space", "cause": "a's disk or memory is full, so …"});
        let memory = || json!({"name": "memory_full"});
        let disk = || json!({"name": "disk_full"});
        assert_eq!(classify(&[full(), memory()]), [Limit::Memory]);
        assert_eq!(classify(&[full(), disk()]), [Limit::Disk]);
        assert_eq!(classify(&[full()]), [Limit::OtherMembers]);
        assert_eq!(classify(&[quota(), memory()]), [Limit::Quota]);
        assert_eq!(classify(&[quota(), full(), disk()]), [Limit::Disk, Limit::Quota]);
        assert_eq!(classify(&[memory()]), []);
    }
}
