//! Chooses the I/O backends for sockets and logs: io_uring, or epoll and threads where it is
//! unavailable.

use cored_config::Io;
use cored_net::runtime::Driver;
use cored_wal::disk::direct::IoBackend;

use super::failure::Failure;
use super::limits;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoMethods {
    Uring,
    /// epoll for sockets, and writer threads for the logs.
    Threads,
}

impl IoMethods {
    /// Chooses according to `--io`, and logs the result. Fails if `--io` requires io_uring and it
    /// is unavailable.
    pub(crate) fn choose(requested: Io) -> Result<IoMethods, Failure> {
        let (io, uring_error) = match requested {
            Io::Auto => match limits::uring() {
                Ok(()) => (IoMethods::Uring, None),
                Err(why) => (IoMethods::Threads, Some(why)),
            },
            Io::Uring => {
                limits::uring()?;
                (IoMethods::Uring, None)
            }
            Io::Threads => (IoMethods::Threads, None),
        };
        let (sockets, logs) = io.names();
        let why = uring_error.map(tracing::field::display);
        tracing::info!(sockets, logs, why, "selected the I/O methods");
        Ok(io)
    }

    pub(crate) fn sockets(self) -> Driver {
        match self {
            IoMethods::Uring => Driver::Uring,
            IoMethods::Threads => Driver::Epoll,
        }
    }

    pub(crate) fn log(self) -> IoBackend {
        match self {
            IoMethods::Uring => IoBackend::Ring,
            IoMethods::Threads => IoBackend::Threads,
        }
    }

    /// The names of the methods for sockets and for logs.
    pub(crate) fn names(self) -> (&'static str, &'static str) {
        match self {
            IoMethods::Uring => ("io_uring", "io_uring"),
            IoMethods::Threads => ("epoll", "threads"),
        }
    }
}
