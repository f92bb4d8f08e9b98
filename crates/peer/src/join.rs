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
    let own = Hello::without_id(Kind::Join);
    let (mut connection, theirs) =
        connect(urls, &own, tls, timeouts, &|_| ()).map_err(io::Error::other)?;
    theirs.verdict().map_err(io::Error::other)?;
    ClusterInfo::decode(&connection.read_framed()?)
}

/// Asks the process at `urls` whether it is a member, or could become one of a new cluster.
pub fn fetch_peer_state(urls: &[String], tls: &Tls, timeouts: Timeouts) -> PeerState {
    let ask = || -> Result<PeerState, Error> {
        let own = Hello::without_id(Kind::Join);
        let (mut connection, theirs) = connect(urls, &own, tls, timeouts, &|_| ())?;
        if theirs.verdict().is_err() {
            return Ok(PeerState::of(&theirs, None));
        }
        Ok(PeerState::of(&theirs, Some(ClusterInfo::decode(&connection.read_framed()?)?)))
    };
    ask().unwrap_or_else(|error| PeerState::Unknown(format!("does not respond ({error})")))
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
