//! Networking that the server and the tools share: executors, TLS, DNS, and fair queuing.
//!
//! **Invariants.** Only [`runtime`] uses glommio directly, so all other code runs unchanged on
//! io_uring and on epoll. The server's TLS handshakes run on their own threads, never on a core.
//!
//! **It must not know** about the engine or the data directory.

pub mod dns;
pub mod fair_queue;
pub mod runtime;
pub mod tcp;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tls;
