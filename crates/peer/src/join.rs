//! Fetches a cluster's membership from one of its members. A joining process does this before it
//! has a member ID. The member responds with its hello, followed by:
//!
//! ```text
//! offset  size  field, little-endian
//!      0     4  len       number of bytes after the checksum
//!      4     4  crc32c    over these bytes
//!      8     .  a `ClusterInfo`
//! ```

use std::io::{self, Read as _, Write as _};

use cored_config::tls::Tls;
use cored_engine::timeouts::Timeouts;
use cored_handshake::{CLUSTER_INFO_BYTES_MAX, ClusterInfo, Greeter, Hello, JOIN};

use super::connect::connect;
use super::error::Error;
use super::socket::Connection;

/// Queries the member at `urls`. Fails if it is unreachable or not part of a cluster.
pub fn fetch_cluster_info(
    urls: &[String],
    tls: &Tls,
    timeouts: Timeouts,
) -> io::Result<ClusterInfo> {
    let own = Hello::without_id(JOIN);
    let (mut connection, theirs) =
        connect(urls, &own, tls, timeouts, &|_| ()).map_err(io::Error::other)?;
    theirs.verdict().map_err(io::Error::other)?;
    ClusterInfo::decode(&read_framed(&mut connection)?)
}

/// Reads a payload that is prefixed with its length and checksum.
pub(super) fn read_framed(connection: &mut Connection) -> io::Result<Vec<u8>> {
    let mut head = [0; 8];
    connection.read_exact(&mut head)?;
    let (len, crc) = head.split_at(4);
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().expect("four bytes"));
    if number(len) as usize > CLUSTER_INFO_BYTES_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut response = vec![0; number(len) as usize];
    connection.read_exact(&mut response)?;
    let is_intact = crc32c::crc32c(&response) == number(crc);
    if is_intact { Ok(response) } else { Err(io::ErrorKind::InvalidData.into()) }
}

pub(super) fn write_framed(connection: &mut Connection, bytes: &[u8]) -> io::Result<()> {
    let (len, crc) = (bytes.len() as u32, crc32c::crc32c(bytes));
    connection.write_all(&[&len.to_le_bytes(), &crc.to_le_bytes(), bytes].concat())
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
    Ok(write_framed(&mut connection, &greeter.cluster_info())?)
}
