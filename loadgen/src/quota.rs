//! Stops a load before it fills the cluster's quota. A full quota raises the `NOSPACE` alarm, which
//! rejects everybody's writes until an operator disarms it.
//!
//! The rule is that a load may use half of the space that was free at its start. The other half is
//! for the cluster's own clients, and for the writes that arrive between two polls of the size.

use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use cored_client::Client;
use cored_proto::etcdserverpb::{StatusRequest, StatusResponse};

use crate::invocation::{Invocation, StopReason};

/// The next poll is due when a load of this speed could have reached the limit. Polls are therefore
/// rare while the limit is far away, and do not disturb the measurement.
const GROWTH_BYTES_PER_MS: i64 = 1 << 20;
const POLL_INTERVAL_MIN_MS: i64 = 10;
const POLL_INTERVAL_MAX_MS: i64 = 1000;

/// The size in bytes at which a load must stop. `None` if the server does not tell its status to
/// this user, and `i64::MAX` if the status has no quota, as before etcd 3.6.
pub async fn limit_bytes(client: &Client) -> Option<i64> {
    let status = first_member(client).call(&StatusRequest {}).await.ok()?;
    if status.db_size_quota <= 0 {
        return Some(i64::MAX);
    }
    Some(used_bytes(&status).midpoint(status.db_size_quota))
}

/// Starts a thread that polls the size until the process exits, and stops the load at `limit_bytes`.
pub fn watch(client: &Client, limit_bytes: i64, invocation: Arc<Invocation>) -> io::Result<()> {
    let settings = client.settings().clone();
    let run = move || {
        let runtime = cored_client::runtime().expect("the main thread has started one too");
        runtime.block_on(poll(&first_member(&Client::new(settings)), limit_bytes, &invocation));
    };
    thread::Builder::new().name("quota".to_owned()).spawn(run).map(drop)
}

async fn poll(member: &Client, limit_bytes: i64, invocation: &Invocation) {
    loop {
        let mut interval_ms = POLL_INTERVAL_MAX_MS;
        // The load itself reports a member that does not respond.
        if let Ok(status) = member.call(&StatusRequest {}).await {
            // `--cheap` decodes no errors, so it learns of the alarm only here.
            if status.errors.iter().any(|error| error.contains("NOSPACE")) {
                invocation.note_no_space();
                invocation.stop_for(StopReason::NoSpace);
            }
            let left_bytes = limit_bytes.saturating_sub(used_bytes(&status));
            if left_bytes <= 0 {
                invocation.stop_for(StopReason::QuotaNear);
            }
            interval_ms = left_bytes / GROWTH_BYTES_PER_MS;
        }
        let interval_ms = interval_ms.clamp(POLL_INTERVAL_MIN_MS, POLL_INTERVAL_MAX_MS);
        tokio::time::sleep(Duration::from_millis(interval_ms.cast_unsigned())).await;
    }
}

/// Members differ in size, so all polls go to the same one.
fn first_member(client: &Client) -> Client {
    client.only(&client.settings().endpoints[0])
}

/// What counts against the quota: the file's size in etcd, and the bytes in use in cored.
fn used_bytes(status: &StatusResponse) -> i64 {
    if status.cored_version.is_empty() { status.db_size } else { status.db_size_in_use }
}
