//! What the examples share.
//!
//! **Invariant.** [`keep_alive`] fails before a renewed lease can expire, unless it is paused.
//! **It must not know** whether its server is cored or etcd.

use std::time::Duration;

use etcd_client::Client;
use tokio::time::{sleep, timeout};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

pub const TTL_S: i64 = 10;

/// Renews a lease. Fails as soon as it might expire.
pub async fn keep_alive(mut client: Client, lease: i64) -> Result<()> {
    let limit = Duration::from_secs(3);
    let (mut requests, mut responses) = timeout(limit, client.lease_keep_alive(lease)).await??;
    loop {
        requests.keep_alive().await?;
        match timeout(limit, responses.message()).await?? {
            Some(response) if response.ttl() > 0 => sleep(Duration::from_secs(2)).await,
            _ => return Err("the lease is lost".into()),
        }
    }
}
