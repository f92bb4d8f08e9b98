//! The process as the operating system sees it: its signals, limits and mounts, and how it restarts
//! and exits.

pub mod limits;
pub(crate) mod mounts;
mod panic;
pub(crate) mod port;
pub(crate) mod profile;
pub(crate) mod restart;
pub(crate) mod signals;
pub(crate) mod systemd;

pub use panic::exit_on_panic;

/// Must be called once, before the process starts threads.
pub fn init() {
    signals::block();
    signals::ignore_hangup();
    restart::restore_process_name();
    cored_net::runtime::prepare();
}

/// Flushes the log, and ends the process without running the exit handlers of C libraries.
///
/// A server does not wait for threads that may be blocked on the network, and those handlers free
/// state that such a thread can still use. AWS-LC's handler frees its source of random numbers, and
/// a thread that then begins its first TLS handshake aborts the process.
pub fn exit(code: u8) -> ! {
    crate::logging::finish();
    signal_hook::low_level::exit(code.into())
}
