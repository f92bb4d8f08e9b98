//! Chooses the I/O backends for sockets and logs: io_uring if all the rings that the member will ever
//! use can be created, and otherwise epoll and threads.

use cored_config::Io;
use cored_net::runtime::Driver;
use cored_os::Resource;
use cored_wal::disk::direct::{IoBackend, Rings};

use crate::cores::threads::CoreThread;
use crate::failure::{Failure, system};
use crate::shared::IoMethods;

/// The chosen methods, and everything that they need from the kernel.
pub(crate) struct IoSetup {
    pub methods: IoMethods,
    pub logs: IoBackend,
    pub cores: Vec<CoreThread>,
}

impl IoSetup {
    /// Chooses according to `--io`, and logs the result. Fails if `--io` requires io_uring and it
    /// is unavailable.
    pub(super) fn choose(requested: Io, cores: u16) -> Result<IoSetup, Failure> {
        // If a buffer that glommio registers is part of a huge page, all of that is locked.
        let huge_pages = cored_os::allow_huge_pages(false);
        let (io, uring_error) = match requested {
            Io::Auto => match IoSetup::uring(cores) {
                Ok(io) => (io, None),
                Err(why) => (IoSetup::threads(cores)?, Some(why)),
            },
            Io::Uring => (IoSetup::uring(cores)?, None),
            Io::Threads => (IoSetup::threads(cores)?, None),
        };
        cored_os::allow_huge_pages(huge_pages);
        let (sockets, logs) = io.methods.names();
        let why = uring_error.map(tracing::field::display);
        tracing::info!(sockets, logs, why, "selected the I/O methods");
        Ok(io)
    }

    fn uring(cores: u16) -> Result<IoSetup, Failure> {
        let memlock_bytes = cored_os::raise(Resource::Memlock);
        let failed = |source| Failure::Uring { source, memlock_bytes };
        // The logs' rings come first, because glommio's buffers take whatever locked memory is left.
        let logs = IoBackend::Rings(Rings::new(cores).map_err(failed)?);
        let cores = CoreThread::spawn_all(Driver::Uring, cores).map_err(failed)?;
        Ok(IoSetup { methods: IoMethods::Uring, logs, cores })
    }

    fn threads(cores: u16) -> Result<IoSetup, Failure> {
        let cores =
            CoreThread::spawn_all(Driver::Epoll, cores).map_err(system("start the cores"))?;
        Ok(IoSetup { methods: IoMethods::Threads, logs: IoBackend::Threads, cores })
    }
}
