//! Limits the number of open connections. At the limit, it evicts the longest-idle connection of
//! the address with the most connections. A client that leaks connections thus cannot lock others
//! out.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use cored_metrics::ClientLimit;
use cored_net::fair_queue::{ClientAddress, FairQueue};
use cored_net::tcp::last_data;
use parking_lot::{Condvar, Mutex};

/// Eviction starts when this many connection slots remain (or a sixteenth of the limit, if less),
/// so that new connections need not wait for a core to close old ones.
const HEADROOM_MAX: usize = 64;

/// How long a new connection waits for another to close.
const CLOSE_WAIT: Duration = Duration::from_millis(250);

/// Maximum connections examined when searching for the longest-idle one.
const SCAN_MAX: usize = 256;

/// Resolution of the kernel's last-activity timestamps.
const PRECISION: Duration = Duration::from_millis(100);

/// When the process runs out of descriptors, this many connections are closed, and the limit is
/// lowered accordingly for [`SHORTAGE_DURATION`].
const EVICTED_PER_SHORTAGE: usize = 4;

/// How long the lowered limit lasts. By then, the descriptor shortage is probably over.
const SHORTAGE_DURATION: Duration = Duration::from_secs(60);

const LOG_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct ConnectionTracker {
    connections: Mutex<Connections>,
    closed: Condvar,
}

#[derive(Debug, Default)]
struct Connections {
    max: usize,
    /// The lowered limit during a descriptor shortage, and when the shortage was last seen.
    short: Option<(usize, Instant)>,
    count: usize,
    next: u64,
    /// Connections that a core is serving. The rest are in TLS handshakes, which have their own
    /// limits.
    served: HashMap<u64, ServedConnection>,
    /// The keys of `served` by address, ordered by last known activity.
    silent: FairQueue<ClientAddress, Reverse<(Instant, u64)>, ()>,
    logged: Option<Instant>,
}

#[derive(Debug)]
struct ServedConnection {
    address: ClientAddress,
    /// The last known activity, which is part of this connection's key in `silent`.
    since: Instant,
    socket: RawFd,
}

/// Counts a connection as open until it is dropped.
#[derive(Debug)]
pub(super) struct Admission {
    all: Arc<ConnectionTracker>,
    /// The open-connection counter of this connection's core.
    core: Arc<AtomicUsize>,
    number: u64,
    address: ClientAddress,
}

impl ConnectionTracker {
    pub(super) fn new(max: usize) -> Arc<ConnectionTracker> {
        let connections = Mutex::new(Connections { max, ..Connections::default() });
        Arc::new(ConnectionTracker { connections, closed: Condvar::new() })
    }

    pub(super) fn count(&self) -> usize {
        self.connections.lock().count
    }

    /// Registers a new connection, also counting it for its `core`. At the limit, evicts another
    /// one first. Returns `None` if that fails.
    pub(super) fn admit(
        self: &Arc<ConnectionTracker>,
        address: ClientAddress,
        core: &Arc<AtomicUsize>,
    ) -> Option<Admission> {
        let mut connections = self.connections.lock();
        let max = connections.max();
        if connections.count + HEADROOM_MAX.min(max / 16) >= max {
            let _at_limit = ClientLimit::Connections.reach();
            connections.evict_idle();
            let is_full = |connections: &mut Connections| connections.count >= max;
            self.closed.wait_while_for(&mut connections, is_full, CLOSE_WAIT);
            if connections.count >= max {
                return None;
            }
        }
        connections.count += 1;
        connections.next += 1;
        let number = connections.next;
        drop(connections);
        core.fetch_add(1, Ordering::Relaxed);
        Some(Admission { all: Arc::clone(self), core: Arc::clone(core), number, address })
    }

    /// Closes idle connections because the process is out of descriptors. Temporarily lowers the
    /// limit so that new connections do not take the freed descriptors.
    pub(super) fn yield_descriptors(&self) {
        let _at_limit = ClientLimit::Connections.reach();
        let mut connections = self.connections.lock();
        let fewer =
            connections.count.saturating_sub(EVICTED_PER_SHORTAGE).max(EVICTED_PER_SHORTAGE);
        connections.short = Some((connections.max().min(fewer), Instant::now()));
        for _ in 0..EVICTED_PER_SHORTAGE {
            connections.evict_idle();
        }
    }

    pub(super) fn wait_for_close(&self, timeout: Duration) {
        self.closed.wait_for(&mut self.connections.lock(), timeout);
    }
}

impl Connections {
    fn max(&self) -> usize {
        let short = self.short.filter(|(_, noticed)| noticed.elapsed() < SHORTAGE_DURATION);
        short.map_or(self.max, |(fewer, _)| fewer)
    }

    fn unwatch(&mut self, number: u64) {
        if let Some(ServedConnection { address, since, .. }) = self.served.remove(&number) {
            self.silent.remove(&[address], Reverse((since, number)));
        }
    }

    /// Closes the longest-idle connection of the busiest address.
    fn evict_idle(&mut self) {
        for attempt in 1.. {
            let Some((Reverse((since, number)), ())) = self.silent.take_excess() else { return };
            let served = self.served.get_mut(&number).expect("it is in both maps");
            let last = last_data(served.socket).unwrap_or(since);
            if last > since + PRECISION && attempt < SCAN_MAX {
                served.since = last;
                self.silent.add(&[served.address], Reverse((last, number)), ());
                continue;
            }
            // SAFETY: the descriptor is open, because a connection's `Admission` removes it from
            // `served` before the socket is closed. The serving core will notice the shutdown.
            unsafe { libc::shutdown(served.socket, libc::SHUT_RDWR) };
            let address = served.address;
            let silent = last.elapsed();
            self.served.remove(&number);
            return self.log(address, silent);
        }
    }

    fn log(&mut self, address: ClientAddress, silent: Duration) {
        if self.logged.is_some_and(|logged| logged.elapsed() < LOG_INTERVAL) {
            return;
        }
        self.logged = Some(Instant::now());
        tracing::warn!(
            connections = self.count,
            %address,
            silent = ?silent,
            "too many connections: closing idle ones from the address with the most"
        );
    }
}

impl Admission {
    /// Makes `socket` eligible for eviction. Called by the core that serves it. The result must be
    /// dropped before the socket, or eviction could shut down a reused descriptor.
    pub(super) fn watch(self, socket: RawFd) -> Admission {
        let since = Instant::now();
        let mut connections = self.all.connections.lock();
        connections
            .served
            .insert(self.number, ServedConnection { address: self.address, since, socket });
        connections.silent.add(&[self.address], Reverse((since, self.number)), ());
        drop(connections);
        self
    }

    /// Counts the connection for another core, which must watch its socket again.
    pub(super) fn move_to(mut self, core: &Arc<AtomicUsize>) -> Admission {
        self.all.connections.lock().unwatch(self.number);
        core.fetch_add(1, Ordering::Relaxed);
        std::mem::replace(&mut self.core, Arc::clone(core)).fetch_sub(1, Ordering::Relaxed);
        self
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.core.fetch_sub(1, Ordering::Relaxed);
        let mut connections = self.all.connections.lock();
        connections.unwatch(self.number);
        connections.count -= 1;
        drop(connections);
        self.all.closed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::os::fd::AsRawFd as _;
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn idle_connections_are_evicted_to_free_descriptors() {
        let (open, core) = (ConnectionTracker::new(1000), Arc::default());
        let connect = || {
            let (client, server) = UnixStream::pair().expect("descriptors");
            let admission = open.admit(ClientAddress::from(None), &core)?;
            Some((client, admission.watch(server.as_raw_fd()), server))
        };
        let mut connections: Vec<_> = (0..40).map(|_| connect().expect("few")).collect();
        open.yield_descriptors();
        // Do what the serving core would: notice the shutdown and drop the connections.
        for (mut client, admission, server) in connections.drain(..EVICTED_PER_SHORTAGE) {
            assert_eq!(client.read(&mut [0]).expect("closed"), 0);
            drop((admission, server));
        }
        assert_eq!(open.count(), 40 - EVICTED_PER_SHORTAGE);
        // A new connection must replace another one, not take a freed descriptor.
        let reached = ClientLimit::Connections.reached_count();
        assert!(connect().is_none());
        assert!(ClientLimit::Connections.reached_count() > reached);
        drop(connections.remove(0));
        drop(connections.remove(0));
        assert!(connect().is_some());
    }
}
