//! The process as the operating system sees it: its signals, limits and mounts, and how it restarts
//! and exits.

mod exit;
pub mod limits;
pub(crate) mod mounts;
mod panic;
pub(crate) mod port;
pub(crate) mod profile;
pub(crate) mod restart;
pub(crate) mod signals;
pub(crate) mod systemd;

pub use exit::exit;
pub use panic::exit_on_panic;

/// Must be called once, before the process starts threads.
pub fn init() {
    signals::block();
    signals::ignore_hangup();
    restart::restore_process_name();
    cored_net::runtime::prepare();
}
