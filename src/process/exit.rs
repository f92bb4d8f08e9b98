//! How a server ends its process.

use crate::logging;

/// Flushes the log, and ends the process without running the exit handlers of C libraries.
///
/// A server does not wait for threads that may be blocked on the network, and those handlers free
/// state that such a thread can still use. AWS-LC's handler frees its source of random numbers, and
/// a thread that then begins its first TLS handshake aborts the process.
pub fn exit(code: u8) -> ! {
    logging::finish();
    signal_hook::low_level::exit(code.into())
}
