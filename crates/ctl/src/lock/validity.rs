//! The times by which the work under a lock must end, unless its lease is renewed.
//!
//! ```text
//! share of the TTL   0                0.1            0.8       0.9       1
//!                    renewal is sent  next renewal   SIGTERM   SIGKILL   the lease can expire
//! ```
//!
//! Work thus outlasts an outage of 0.7 TTL. With the default of 10 s, that covers a member which systemd
//! restarts after 5 s. The last tenth allows for late timers, and for clocks that run at different rates.

use std::time::Duration;

use tokio::time::sleep;

use crate::renewal::{Renewal, now};

/// Timers do not advance while the machine is suspended, so the clock is read this often.
pub const CLOCK_INTERVAL: Duration = Duration::from_millis(250);

/// The longest time between SIGTERM and SIGKILL once the lock may have another holder.
const LOST_GRACE: Duration = Duration::from_secs(1);

/// Both are times of [`now`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub terminate_at: Duration,
    pub kill_at: Duration,
}

impl Validity {
    pub fn after(renewal: &Renewal) -> Validity {
        let tenth = renewal.ttl() / 10;
        Validity { terminate_at: renewal.sent + 8 * tenth, kill_at: renewal.sent + 9 * tenth }
    }

    /// What is left if the lock is lost now.
    pub fn lost(self) -> Validity {
        let now = now();
        Validity { terminate_at: now, kill_at: self.kill_at.min(now + LOST_GRACE) }
    }
}

pub fn next_renewal(renewal: &Renewal) -> Duration {
    renewal.sent + renewal.ttl() / 10
}

pub async fn sleep_until(time: Duration) {
    while let Some(left) = time.checked_sub(now()) {
        sleep(left.min(CLOCK_INTERVAL)).await;
    }
}

/// Runs `work` until `deadline`. It is not polled after that.
pub async fn until<T>(deadline: Duration, work: impl Future<Output = T>) -> Option<T> {
    let late = async {
        sleep_until(deadline).await;
        None
    };
    futures_lite::future::or(late, async { Some(work.await) }).await
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb::LeaseKeepAliveResponse;

    use super::*;

    #[test]
    fn the_times_count_from_the_sending_and_precede_the_expiry() {
        let response = LeaseKeepAliveResponse { ttl: 10, ..<_>::default() };
        let renewal = Renewal { response, sent: Duration::from_secs(100) };
        let Validity { terminate_at, kill_at } = Validity::after(&renewal);
        let times = [next_renewal(&renewal), terminate_at, kill_at];
        assert_eq!(times, [101, 108, 109].map(Duration::from_secs));
    }
}
