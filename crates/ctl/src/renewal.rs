//! Renews a lease, and knows how long it then lasts at least.
//!
//! The server restarts the TTL when a renewal arrives, which is after it was sent. The response can take
//! any time, so the TTL counts from the sending here.

use std::time::Duration;

use cored_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use rustix::time::{ClockId, clock_gettime};
use tokio::time::timeout;

use crate::client::{Client, Error};
use crate::reconnect::Reconnect;

/// A renewal that is pending for this fraction (1/n) of the TTL is also sent to the next endpoint.
const HEDGE_DIVISOR: u32 = 5;

/// The time since boot. Unlike `Instant`, it advances while the machine is suspended, as a lease's TTL
/// does. It is also the same in all processes.
pub fn now() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().expect("the time since boot is not negative")
}

/// A renewal to which the server has responded.
#[derive(Clone)]
pub struct Renewal {
    pub response: LeaseKeepAliveResponse,
    /// A time of [`now`] before the request was sent.
    pub sent: Duration,
}

impl Renewal {
    /// Each renewal is a call of its own, because proxies close idle streams.
    pub async fn once(client: &Client, id: i64) -> Result<Renewal, Error> {
        let sent = now();
        Ok(Renewal { response: client.call(&LeaseKeepAliveRequest { id }).await?, sent })
    }

    /// Renews the lease again, and retries until the caller drops the future.
    ///
    /// A paused member keeps its connection open, and `--command-timeout` can exceed the TTL. A slow
    /// member may still respond in time, though. So further attempts run beside the first.
    pub async fn next(&self, reconnect: &Reconnect) -> Result<Renewal, Error> {
        let client = &reconnect.client;
        let id = self.response.id;
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.push(reconnect.retry(async || Renewal::once(client, id).await));
            if let Ok(Some(renewed)) = timeout(self.ttl() / HEDGE_DIVISOR, attempts.next()).await {
                return renewed;
            }
            client.move_on();
        }
    }

    /// Zero if the lease has expired or was revoked.
    pub fn ttl(&self) -> Duration {
        Duration::from_secs(self.response.ttl.try_into().unwrap_or_default())
    }

    pub fn age(&self) -> Duration {
        now() - self.sent
    }
}
