//! Counts how often clients reach a limit at which they get no error.
//!
//! A gRPC client that is told its limit of streams queues further calls itself. The member never
//! sees those calls, so no request is slow or rejected here, while the application waits. What the
//! member does see is that the connection is at its limit, and so it counts that.
//!
//! The counts belong to the process. Nothing touches them while clients stay below the limits.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientLimit {
    /// A connection has as many open streams as it may.
    Streams,
    /// A call waits for its share of the memory for requests or responses.
    Memory,
    /// A new connection waits for an idle one to be closed.
    Connections,
    /// A call waits for the rate limit of its user.
    Rate,
}

/// By limit, how often a client has reached it, and how often one has left it again.
static REACHED: [AtomicU64; ClientLimit::ALL.len()] = [const { AtomicU64::new(0) }; _];
static LEFT: [AtomicU64; ClientLimit::ALL.len()] = [const { AtomicU64::new(0) }; _];

/// Counts a client as being at a limit, until it is dropped.
#[derive(Debug)]
pub struct AtLimit(ClientLimit);

impl ClientLimit {
    pub const ALL: [ClientLimit; 4] =
        [ClientLimit::Streams, ClientLimit::Memory, ClientLimit::Connections, ClientLimit::Rate];

    /// The metric's label, and the condition's subject.
    pub fn name(self) -> &'static str {
        match self {
            ClientLimit::Streams => "streams",
            ClientLimit::Memory => "memory",
            ClientLimit::Connections => "connections",
            ClientLimit::Rate => "rate",
        }
    }

    pub fn reach(self) -> AtLimit {
        REACHED[self as usize].fetch_add(1, Relaxed);
        AtLimit(self)
    }

    pub fn reached_count(self) -> u64 {
        REACHED[self as usize].load(Relaxed)
    }

    /// If [`ClientLimit::reached_count`] exceeds an earlier value of this, a client has been at the
    /// limit in between. It may have reached the limit long before, and stayed there.
    pub fn left_count(self) -> u64 {
        LEFT[self as usize].load(Relaxed)
    }
}

impl Drop for AtLimit {
    fn drop(&mut self) {
        LEFT[self.0 as usize].fetch_add(1, Relaxed);
    }
}
