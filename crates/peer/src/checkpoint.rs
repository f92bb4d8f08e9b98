//! The dedicated connections over which members copy checkpoints (R16). What is sent after the
//! hellos is opaque to this module.

use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{CHECKPOINT, Greeter};
use cored_store::cluster::Members;
use cored_store::format_version::Release;

use super::connect::connect;
use super::socket::Connection;

/// A blocking connection on which a read or write fails after [`Timeouts::copy_ms`] without progress.
pub struct CheckpointStream(Connection);

impl Read for CheckpointStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for CheckpointStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl CheckpointStream {
    pub(super) fn new(mut connection: Connection) -> io::Result<CheckpointStream> {
        connection.set_io_timeout(Duration::from_millis(connection.timeouts.copy_ms))?;
        Ok(CheckpointStream(connection))
    }
}

/// Serves the checkpoint request of a member that runs the given release.
pub type CheckpointServer = Box<dyn Fn(CheckpointStream, Release) -> io::Result<()> + Send + Sync>;

/// Requests checkpoints from other members.
#[derive(Debug)]
pub struct CheckpointClient {
    /// Has the membership at startup.
    greeter: Greeter,
    tls: Arc<Tls>,
    timeouts: Timeouts,
}

impl CheckpointClient {
    pub fn new(
        members: &Members,
        lanes: u16,
        tls: Arc<Tls>,
        timeouts: Timeouts,
    ) -> CheckpointClient {
        // The session ID only detects restarts on core connections, so 0 will do here.
        CheckpointClient { greeter: Greeter::new(members, lanes, 0), tls, timeouts }
    }

    /// Connects to `member` at `urls`. Fails if it is unreachable or not a member of this cluster.
    /// Also returns its release.
    pub fn connect(&self, member: u64, urls: &[String]) -> io::Result<(CheckpointStream, Release)> {
        let own = self.greeter.hello(member, CHECKPOINT);
        let (connection, theirs) =
            connect(urls, &own, &self.tls, self.timeouts, &|_| ()).map_err(io::Error::other)?;
        theirs.verdict().map_err(io::Error::other)?;
        let release = Release::from_number(theirs.latest);
        self.greeter
            .conclude(own, theirs)
            .and_then(|greeting| greeting.checked)
            .map_err(io::Error::other)?;
        Ok((CheckpointStream::new(connection)?, release))
    }
}
