//! Detects clients (IP addresses, see `ClientAddress`) that connect unusually often.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::ClientAddress;

/// A client that connects more than [`USUAL_MAX`] times in one period counts as too frequent for
/// the rest of that period.
const PERIOD: Duration = Duration::from_secs(10);
const USUAL_MAX: u32 = 300;

/// Maximum number of clients tracked. Beyond that, all counts are reset.
const CLIENTS_MAX: usize = 100_000;

/// How often each client has connected in the current period.
#[derive(Debug, Default)]
pub struct ConnectionRate {
    counts: HashMap<ClientAddress, u32>,
    ends: Option<Instant>,
}

impl ConnectionRate {
    /// Counts a connection, and returns whether its client connects too often.
    pub fn is_too_frequent(&mut self, client: ClientAddress, now: Instant) -> bool {
        if self.ends.is_none_or(|ends| ends <= now) || self.counts.len() >= CLIENTS_MAX {
            self.counts.clear();
            self.ends = Some(now + PERIOD);
        }
        let count = self.counts.entry(client).or_default();
        *count = count.saturating_add(1);
        *count > USUAL_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    #[test]
    fn a_client_is_frequent_for_a_limited_time() {
        let (mut visits, now) = (ConnectionRate::default(), Instant::now());
        let [busy, other] = [1, 2].map(|last| ClientAddress::from(IpAddr::from([10, 0, 0, last])));
        let usual = (0..500).filter(|_| !visits.is_too_frequent(busy, now)).count();
        assert_eq!(usual, USUAL_MAX as usize);
        assert!(!visits.is_too_frequent(other, now));
        assert!(!visits.is_too_frequent(busy, now + PERIOD));
    }
}
