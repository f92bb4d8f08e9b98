//! Fetches a cluster's membership from one of its members. A joining process does this before it
//! has a member ID. The member responds with its hello, followed by:
//!
//! ```text
//! offset  size  field, little-endian
//!      0     4  len       number of bytes after the checksum
//!      4     4  crc32c    over these bytes
//!      8     8  cluster   cluster ID
//!     16     2  lanes     number of lanes
//!     18     .  the member's latest membership, encoded as in its log
//! ```

use std::io::{self, Read as _, Write as _};

use cored_config::tls::Tls;
use cored_store::format_version::Release;
use cored_store::redo::{self, Configuration, Reader, Record, RecordRef};

use super::connect::connect;
use super::hello::{Error, Hello};
use super::socket::Connection;

/// The hello's `core` value that identifies a join connection.
pub(super) const JOIN: u16 = u16::MAX - 1;

/// Number of bytes between the checksum and the configuration.
const HEAD_BYTES: usize = 10;

/// Maximum response size. Real memberships are much smaller.
pub(super) const RESPONSE_BYTES_MAX: u32 = 1 << 20;

/// A cluster, as described by one of its members.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterInfo {
    pub cluster_id: u64,
    pub lanes: u16,
    pub configuration: Configuration,
}

/// Queries the member at `urls`. Fails if it is unreachable or not part of a cluster.
pub fn fetch_cluster_info(urls: &[String], tls: &Tls) -> io::Result<ClusterInfo> {
    let own = Hello::without_id(JOIN);
    let (mut connection, _) = connect(urls, &own, tls, &|_| ()).map_err(io::Error::other)?;
    decode(&read_framed(&mut connection)?)
}

/// Reads a payload that is prefixed with its length and checksum.
pub(super) fn read_framed(connection: &mut Connection) -> io::Result<Vec<u8>> {
    let mut head = [0; 8];
    connection.read_exact(&mut head)?;
    let (len, crc) = head.split_at(4);
    let number = |bytes: &[u8]| u32::from_le_bytes(bytes.try_into().expect("four bytes"));
    if number(len) > RESPONSE_BYTES_MAX {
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
    own: &Hello,
    theirs: &Hello,
    configuration: &Configuration,
) -> Result<(), Error> {
    let checked = own.check_version(theirs);
    let verdict = checked.err().map_or(0, |rejection| rejection as u8);
    connection.send_hello(&Hello { verdict, ..*own })?;
    checked?;
    Ok(write_framed(&mut connection, &encode(own, configuration))?)
}

pub(super) fn encode(own: &Hello, configuration: &Configuration) -> Vec<u8> {
    let mut out = own.cluster.to_le_bytes().to_vec();
    out.extend_from_slice(&own.lanes.to_le_bytes());
    let release = Release::from_number(own.oldest);
    redo::encode(&mut out, &Record::Members(configuration.clone()), release);
    out
}

pub(super) fn decode(response: &[u8]) -> io::Result<ClusterInfo> {
    let invalid = io::ErrorKind::InvalidData;
    let (head, configuration) = response.split_first_chunk::<HEAD_BYTES>().ok_or(invalid)?;
    let [cluster @ .., low, high] = *head;
    let configuration = bytes::Bytes::copy_from_slice(configuration);
    match Reader::new(&configuration).record() {
        Ok(Some(RecordRef::Other(Record::Members(configuration)))) => Ok(ClusterInfo {
            cluster_id: u64::from_le_bytes(cluster),
            lanes: u16::from_le_bytes([low, high]),
            configuration,
        }),
        _ => Err(invalid.into()),
    }
}
