//! Removes the keys and leases of an invocation. It never compacts, because a compaction would also
//! discard the history of the cluster's other clients.

use std::time::{Duration, Instant};

use bytes::Bytes;
use cored_client::{Call, Client, Error};
use cored_proto::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, RangeRequest};

/// Limit on the keys that one request deletes. A deletion blocks all other writes while it runs:
/// 200,000 keys take etcd more than a second (`perf/reports/pauses.md`).
const BATCH_KEYS: i64 = 5000;
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The gRPC status code for a lease that has expired.
const NOT_FOUND: u32 = 5;

/// Fails if the user may not list the keys under `prefix`, and therefore could not remove them.
/// `prefix` ends with `/`.
pub async fn check_access(client: &Client, prefix: &str) -> Result<(), Error> {
    call(client, &first_batch(prefix)).await.map(drop)
}

/// Deletes all keys under `prefix`, which ends with `/`. Returns their number.
pub async fn delete_keys(client: &Client, prefix: &str) -> Result<i64, Error> {
    let list = first_batch(prefix);
    let mut deleted = 0;
    // Each batch is listed from the start of the prefix. That also finds a write that had timed
    // out, and was applied after an earlier batch.
    while let Some(last) = call(client, &list).await?.kvs.pop() {
        let range_end = [&last.key[..], b"\0"].concat().into();
        let delete = DeleteRangeRequest { key: list.key.clone(), range_end, prev_kv: false };
        deleted += call(client, &delete).await?.deleted;
    }
    Ok(deleted)
}

/// Revokes those of the leases that have not expired.
pub async fn revoke_leases(client: &Client, ids: &[i64]) -> Result<(), Error> {
    for &id in ids {
        match call(client, &LeaseRevokeRequest { id }).await {
            Ok(_) | Err(Error::Status { code: NOT_FOUND, .. }) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn first_batch(prefix: &str) -> RangeRequest {
    let directory = prefix.strip_suffix('/').expect("an invocation's prefix ends with a slash");
    RangeRequest {
        key: Bytes::copy_from_slice(prefix.as_bytes()),
        // `0` is the character after `/`.
        range_end: format!("{directory}0").into(),
        limit: BATCH_KEYS,
        keys_only: true,
        ..RangeRequest::default()
    }
}

/// Makes an idempotent call. Retries it for the client's timeout, because the load may have left
/// the cluster overloaded or without a leader.
async fn call<C: Call>(client: &Client, request: &C) -> Result<C::Response, Error> {
    let deadline = Instant::now() + client.settings().command_timeout;
    loop {
        match client.call(request).await {
            Err(error) if !error.is_rejection() && Instant::now() < deadline => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}
