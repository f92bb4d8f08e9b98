//! Fetches a cluster's membership from one of its members. A joining process does this before it
//! has a member ID. The member responds with its hello, followed by:
//!
//! ```text
//! offset  size  field, little-endian
//!      0     4  len       number of bytes after the checksum
//!      4     4  crc32c    over these bytes
//!      8     .  a `ClusterInfo`
//! ```

use std::io;

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{ClusterInfo, Greeter, Hello, Kind, PeerState};

use super::dial::connect;
use super::error::Error;
use super::socket::Connection;

/// Queries the member at `urls`. Fails if it is unreachable or not part of a cluster.
pub fn fetch_cluster_info(
    urls: &[String],
    tls: &Tls,
    timeouts: Timeouts,
) -> io::Result<ClusterInfo> {
    let own = hello();
    let (mut connection, theirs) =
        connect(urls, &own, tls, timeouts, &|_| ()).map_err(io::Error::other)?;
    theirs.verdict().map_err(io::Error::other)?;
    ClusterInfo::decode(&connection.read_framed()?)
}

/// Asks the process at `urls` whether it is a member, or could become one of a new cluster.
pub fn fetch_peer_state(urls: &[String], tls: &Tls, timeouts: Timeouts) -> PeerState {
    let ask = || -> Result<PeerState, Error> {
        let own = hello();
        let (mut connection, theirs) = connect(urls, &own, tls, timeouts, &|_| ())?;
        if theirs.verdict().is_err() {
            return Ok(PeerState::of(&theirs, None));
        }
        Ok(PeerState::of(&theirs, Some(ClusterInfo::decode(&connection.read_framed()?)?)))
    };
    ask().unwrap_or_else(|error| {
        let state = if error.is_rejection() { "cannot be asked" } else { "does not respond" };
        PeerState::Unknown(format!("{state} ({error})"))
    })
}

/// Whether [`fetch_cluster_info`] has failed because the process at the URLs is etcd.
pub fn has_met_etcd(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|it| it.downcast_ref()), Some(Error::Etcd))
}

/// Whether [`fetch_cluster_info`] has failed because nothing responded in time.
pub fn has_timed_out(error: &io::Error) -> bool {
    match error.get_ref().and_then(|it| it.downcast_ref()) {
        Some(Error::Silent) => true,
        Some(Error::Io(error)) => error.kind() == io::ErrorKind::TimedOut,
        _ => false,
    }
}

/// The hello that asks for the membership. An HTTP server, such as etcd, would wait for the end of its
/// first line. So the session, which this kind does not use, consists of line ends, and such a server
/// responds immediately.
fn hello() -> Hello {
    Hello { session: u64::from_le_bytes(*b"\r\n\r\n\r\n\r\n"), ..Hello::without_id(Kind::Join) }
}

/// Serves a join request from the process whose hello is `theirs`.
pub(super) fn respond(
    mut connection: Connection,
    greeter: &Greeter,
    theirs: &Hello,
) -> Result<(), Error> {
    let own = greeter.reply_to_join(theirs);
    connection.send_hello(&own)?;
    own.verdict()?;
    Ok(connection.write_framed(&greeter.cluster_info())?)
}
