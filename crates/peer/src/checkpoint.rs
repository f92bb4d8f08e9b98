//! Checkpoint transfer between members (R16). The requester opens a dedicated connection and states
//! what it needs. The other member takes a new checkpoint if necessary, and sends it in the backup
//! format.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     8  at       revision of the requester's checkpoint
//!      8     2  lanes    n, the number of lanes
//!     10     1  why      1: new member (only the leader may send); 2: missing entries; else 0
//!     11   8×n  cuts     per lane, the index of an entry that the checkpoint must contain
//!      .     4  crc32c   over all preceding bytes
//! ```
//!
//! The response starts with one byte: 1 if the checkpoint follows, 0 if none was ready within a few
//! seconds or the member is not the leader.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use cored_config::tls::Tls;
use cored_engine::checkpoint_format::Needs;
use cored_store::cluster::Members;
use cored_store::format_version::Release;
use cored_store::redo::Configuration;
use cored_store::types::Revision;

use super::connect::connect;
use super::hello::Hello;
use super::socket::Connection;

/// The hello's `core` value that identifies a checkpoint connection.
pub(super) const CHECKPOINT: u16 = u16::MAX;

const IO_TIMEOUT: Duration = Duration::from_secs(20);

/// Serves this member's latest checkpoint.
pub trait CheckpointSource: Debug + Send + Sync {
    /// Writes the byte 1 to `to`, then a checkpoint that satisfies `needs` and is readable by
    /// `release`, and returns true. Waits a few seconds if there is no such checkpoint yet.
    ///
    /// Writes nothing and returns false on timeout, or if `must_lead` is set and this member is not
    /// the leader.
    fn send(
        &self,
        needs: &Needs,
        release: Release,
        must_lead: bool,
        to: &mut dyn Write,
    ) -> io::Result<bool>;
}

/// A member that never has a checkpoint.
impl CheckpointSource for () {
    fn send(&self, _: &Needs, _: Release, _: bool, _: &mut dyn Write) -> io::Result<bool> {
        Ok(false)
    }
}

/// Requests checkpoints from other members.
#[derive(Debug)]
pub struct CheckpointClient {
    own: Hello,
    /// The membership at startup.
    list: Configuration,
    tls: Arc<Tls>,
}

impl CheckpointClient {
    pub fn new(members: &Members, lanes: u16, tls: Arc<Tls>) -> CheckpointClient {
        // The session ID only detects restarts on core connections, so 0 will do here.
        let own = Hello { core: CHECKPOINT, ..Hello::of(members, lanes, 0) };
        CheckpointClient { own, list: members.configuration.clone(), tls }
    }

    /// Requests the latest checkpoint of `member` at `urls`, and returns a reader for it. Returns
    /// `None` if no checkpoint satisfies `needs` yet, or if `must_lead` is set and `member` is not
    /// the leader. Fails if it is unreachable or not a member of this cluster.
    pub fn request(
        &self,
        member: u64,
        urls: &[String],
        needs: &Needs,
        must_lead: bool,
    ) -> io::Result<Option<impl Read + use<>>> {
        let own = Hello { to: member, ..self.own };
        let (mut connection, theirs) =
            connect(urls, &own, &self.tls, &|_| ()).map_err(io::Error::other)?;
        theirs.verdict().map_err(io::Error::other)?;
        theirs.check_data_identity(&self.list).map_err(io::Error::other)?;
        connection.set_io_timeout(IO_TIMEOUT)?;
        // A member without a checkpoint lists only some lanes, but the other side expects all.
        let mut needs = needs.clone();
        needs.cuts.resize(usize::from(own.lanes), 0);
        connection.write_all(&encode(&needs, must_lead))?;
        let mut response = [0];
        connection.read_exact(&mut response)?;
        Ok((response == [1]).then_some(connection))
    }
}

/// Serves a checkpoint request from the member whose hello is `theirs`.
pub(super) fn respond(
    mut connection: Connection,
    theirs: &Hello,
    source: &dyn CheckpointSource,
) -> io::Result<()> {
    connection.set_io_timeout(IO_TIMEOUT)?;
    let mut bytes = vec![0; 15 + 8 * usize::from(theirs.lanes)];
    connection.read_exact(&mut bytes)?;
    let (needs, must_lead) =
        decode(&bytes).ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
    if !source.send(&needs, Release::from_number(theirs.latest), must_lead, &mut connection)? {
        connection.write_all(&[0])?;
    }
    Ok(())
}

fn encode(needs: &Needs, must_lead: bool) -> Vec<u8> {
    let mut out = needs.at.0.to_le_bytes().to_vec();
    out.extend_from_slice(&(needs.cuts.len() as u16).to_le_bytes());
    out.push(if needs.lacks_entries { 2 } else { must_lead.into() });
    needs.cuts.iter().for_each(|index| out.extend_from_slice(&index.to_le_bytes()));
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    out
}

fn decode(bytes: &[u8]) -> Option<(Needs, bool)> {
    let (payload, crc) = bytes.split_last_chunk::<4>()?;
    let (at, after_revision) = payload.split_first_chunk::<8>()?;
    let (lanes, flag_and_cuts) = after_revision.split_first_chunk::<2>()?;
    let (why, cuts) = flag_and_cuts.split_first()?;
    let (cuts, rest) = cuts.as_chunks::<8>();
    let is_valid = crc32c::crc32c(payload) == u32::from_le_bytes(*crc)
        && rest.is_empty()
        && cuts.len() == usize::from(u16::from_le_bytes(*lanes));
    is_valid.then(|| {
        let cuts = cuts.iter().map(|index| u64::from_le_bytes(*index)).collect();
        (Needs { at: Revision(i64::from_le_bytes(*at)), cuts, lacks_entries: *why == 2 }, *why == 1)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_round_trips_and_corruption_is_detected() {
        let needs = Needs { at: Revision(7), cuts: vec![3, u64::MAX, 0], lacks_entries: false };
        let lacking = needs.clone().with(cored_store::types::LaneId(0), 4);
        for needs in [needs.clone(), lacking] {
            assert_eq!(decode(&encode(&needs, false)), Some((needs, false)));
        }
        let bytes = encode(&needs, true);
        assert_eq!(decode(&bytes), Some((needs, true)));
        for at in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 4;
            assert_eq!(decode(&corrupt), None, "byte {at}");
            assert_eq!(decode(&bytes[..at]), None, "{at} bytes");
        }
    }
}
