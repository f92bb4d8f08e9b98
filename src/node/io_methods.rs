//! Chooses the I/O backends for sockets and logs: io_uring, or epoll and threads where it is
//! unavailable.

use cored_config::Io;
use cored_net::runtime::Driver;
use cored_wal::disk::direct::IoBackend;

use super::failure::Failure;
use super::limits;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IoMethods {
    pub sockets: Driver,
    pub log: IoBackend,
}

const URING: IoMethods = IoMethods { sockets: Driver::Uring, log: IoBackend::Ring };
const THREADS: IoMethods = IoMethods { sockets: Driver::Epoll, log: IoBackend::Threads };
const MIXED: IoMethods = IoMethods { sockets: Driver::Epoll, log: IoBackend::Ring };

impl IoMethods {
    /// Chooses according to `--io`, and logs the result. Fails if `--io` requires io_uring and it
    /// is unavailable.
    pub(crate) fn choose(requested: Io) -> Result<IoMethods, Failure> {
        let (io, uring_error) = match requested {
            Io::Auto => limits::uring().map_or_else(|why| (THREADS, Some(why)), |()| (URING, None)),
            Io::Uring => limits::uring().map(|()| (URING, None))?,
            Io::Threads => (THREADS, None),
            Io::Mixed => limits::uring().map(|()| (MIXED, None))?,
        };
        let (sockets, logs) = io.names();
        let why = uring_error.map(tracing::field::display);
        tracing::info!(sockets, logs, why, "selected the I/O methods");
        Ok(io)
    }

    pub(crate) fn names(self) -> (&'static str, &'static str) {
        let sockets = match self.sockets {
            Driver::Uring => "io_uring",
            Driver::Epoll => "epoll",
        };
        let logs = match self.log {
            IoBackend::Ring => "io_uring",
            IoBackend::Threads => "threads",
        };
        (sockets, logs)
    }
}
