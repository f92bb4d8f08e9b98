//! A cluster's description, which a member sends to a joining process or to a peer with an older
//! membership.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  cluster   cluster ID
//!      8     2  lanes     number of lanes
//!     10     .  the member's latest membership, encoded as in its log
//! ```

use std::io;

use cored_store::format_version::Release;
use cored_store::redo::{self, Configuration, Reader, Record, RecordRef};

/// Maximum encoded size. Real memberships are much smaller.
pub const CLUSTER_INFO_BYTES_MAX: usize = 1 << 20;

const HEAD_BYTES: usize = 10;

/// A cluster, as described by one of its members.
#[derive(Clone, Debug, PartialEq)]
pub struct ClusterInfo {
    pub cluster_id: u64,
    pub lanes: u16,
    pub configuration: Configuration,
}

impl ClusterInfo {
    pub(super) fn encode(self, version: Release) -> Vec<u8> {
        let mut out = self.cluster_id.to_le_bytes().to_vec();
        out.extend_from_slice(&self.lanes.to_le_bytes());
        redo::encode(&mut out, &Record::Members(self.configuration), version);
        out
    }

    pub fn decode(bytes: &[u8]) -> io::Result<ClusterInfo> {
        let invalid = io::ErrorKind::InvalidData;
        let (head, configuration) = bytes.split_first_chunk::<HEAD_BYTES>().ok_or(invalid)?;
        let [cluster @ .., low, high] = *head;
        match Reader::new(configuration).record() {
            Ok(Some(RecordRef::Other(Record::Members(configuration)))) => Ok(ClusterInfo {
                cluster_id: u64::from_le_bytes(cluster),
                lanes: u16::from_le_bytes([low, high]),
                configuration,
            }),
            _ => Err(invalid.into()),
        }
    }
}
