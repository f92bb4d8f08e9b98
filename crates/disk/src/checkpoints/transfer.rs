//! Transfers checkpoints between members (R16). The sender streams its latest checkpoint in the
//! backup format, after building a newer one if necessary. The receiver publishes it as its own
//! latest checkpoint and loads it after a restart.
//!
//! ```text
//! receiver   Request ─▶                                           Checkpoints::receive ─▶ restarts
//! sender                Upload: waits for a build ─▶ 1, manifest, blocks ─┘
//!                               or, if none is ready in time ─▶ 0
//! ```
//!
//! A checkpoint is the state at one position, and no cut falls when the position grows. The later of
//! two checkpoints therefore contains the other, and replaces it whole. The receiver keeps its
//! terms and votes, and its entries after the cuts.
//!
//! This module knows only byte streams. The caller connects, and authenticates the peer.

use std::collections::BTreeSet;
use std::io::{self, Read};

use cored_engine::checkpoint_format::{ALIGN_BYTES, HEAD, Manifest, Snapshot};
use cored_engine::replay::CheckpointState;
use cored_store::probe::probe_if;
use cored_store::types::{LaneId, Position, Revision};

use super::{BLOCKS, BuildError, Checkpoints, failed_in};
use crate::file_system::{Access, Advice};

#[cfg(test)]
mod tests;
mod upload;

pub use upload::{BUILD_TIMEOUT_MS, Source, Upload, UploadStep};

/// Maximum accepted manifest size. A manifest has about 100 bytes per 256 KiB block, so this covers
/// terabytes.
const MANIFEST_BYTES_MAX: usize = 1 << 30;

/// The first byte of a response.
const NO_CHECKPOINT: u8 = 0;
const CHECKPOINT_FOLLOWS: u8 = 1;

/// Why a member needs a peer's checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It is new. With `must_lead`, only the leader may send.
    Join { must_lead: bool },
    /// It is missing entries of `lane`, which the peer has evicted up to `index`.
    CatchUp { lane: LaneId, index: u64 },
    /// Its own checkpoint is corrupt.
    Repair,
}

/// Chooses the peer to copy from. The peers that offer a checkpoint take turns, because the one
/// that offers it first may be unable to send it, for example if its disk has stalled.
#[derive(Debug, Default)]
pub struct Senders {
    /// The peers that have offered a checkpoint since the last attempt began.
    offers: BTreeSet<u64>,
    last: u64,
}

impl Senders {
    /// Records an offer from the member with the ID `peer`. Returns the member to copy from now,
    /// unless a copy is in progress.
    pub fn offer(&mut self, peer: u64, is_copying: bool) -> Option<u64> {
        self.offers.insert(peer);
        if is_copying {
            return None;
        }
        let offers = std::mem::take(&mut self.offers);
        self.last = *offers.iter().find(|it| **it > self.last).or(offers.first())?;
        Some(self.last)
    }
}

/// A request for a checkpoint.
///
/// ```text
/// offset  size  field, little-endian
///      0     1  purpose  0: join; 1: join, only from the leader; 2: catch up; 3: repair
///      1     2  lane     to catch up, else 0
///      3     8  index    likewise
///     11    16  own      position of the requester's checkpoint: revision, other records
///     27     4  crc32c   over all preceding bytes
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    purpose: Purpose,
    own: Position,
}

impl Request {
    pub fn encode(&self) -> Vec<u8> {
        let (purpose, lane, index) = match self.purpose {
            Purpose::Join { must_lead } => (must_lead.into(), 0, 0),
            Purpose::CatchUp { lane, index } => (2, lane.0, index),
            Purpose::Repair => (3, 0, 0),
        };
        let mut out = vec![purpose];
        out.extend(lane.to_le_bytes());
        let numbers = [index, self.own.revision.0 as u64, self.own.others];
        out.extend(numbers.map(u64::to_le_bytes).as_flattened());
        out.extend(crc32c::crc32c(&out).to_le_bytes());
        out
    }

    pub fn read(from: &mut impl Read) -> io::Result<Request> {
        let mut bytes = [0; 31];
        from.read_exact(&mut bytes)?;
        let number = |at: usize| u64::from_le_bytes(*bytes[at..].first_chunk().expect("in range"));
        let lane = LaneId(u16::from_le_bytes([bytes[1], bytes[2]]));
        let purpose = match bytes[0] {
            0 | 1 => Purpose::Join { must_lead: bytes[0] == 1 },
            2 => Purpose::CatchUp { lane, index: number(3) },
            _ => Purpose::Repair,
        };
        let own = Position { revision: Revision(number(11) as i64), others: number(19) };
        let request = Request { purpose, own };
        // This also verifies the checksum.
        if request.encode() == bytes { Ok(request) } else { Err(io::ErrorKind::InvalidData.into()) }
    }

    /// Whether the requester can use this checkpoint. It must not be older than its own, because its
    /// logs may hold nothing before that.
    fn is_met_by(&self, manifest: &Manifest) -> bool {
        let has_entries = match self.purpose {
            Purpose::CatchUp { lane, index } => {
                manifest.cuts.get(usize::from(lane.0)).is_some_and(|cut| cut.index >= index)
            }
            Purpose::Join { .. } | Purpose::Repair => true,
        };
        probe_if(
            "a peer has only an older checkpoint",
            has_entries && manifest.position() < self.own,
        );
        has_entries && manifest.position() >= self.own
    }
}

impl Checkpoints {
    /// Returns the request to send to a peer, or `None` if this member needs no checkpoint.
    pub fn request(&self, purpose: Purpose) -> Option<Request> {
        let own = self.latest().map(|found| &*found.manifest);
        let request = Request { purpose, own: own.map(Manifest::position).unwrap_or_default() };
        // A late message can report entries as missing that the member's own checkpoint contains.
        let is_late = matches!(purpose, Purpose::CatchUp { .. })
            && own.is_some_and(|own| request.is_met_by(own));
        probe_if("an offer of a checkpoint is outdated", is_late);
        (!self.is_replaced && !is_late).then_some(request)
    }

    /// Reads a peer's response to `request`, and publishes its checkpoint. Returns the revision, or
    /// `None` if the peer had none to send. There must have been no build since the request.
    ///
    /// The new checkpoint is loaded when the directory is next opened. Until then, builds fail.
    pub fn receive(
        &mut self,
        request: &Request,
        from: &mut impl Read,
    ) -> Result<Option<Revision>, BuildError> {
        let mut status = [NO_CHECKPOINT];
        from.read_exact(&mut status).map_err(failed_in(&self.path))?;
        if status != [CHECKPOINT_FOLLOWS] {
            return Ok(None);
        }
        let why = match request.purpose {
            Purpose::Join { .. } => "this member is new",
            Purpose::CatchUp { .. } => "this member is missing old entries",
            Purpose::Repair => "the checkpoint is corrupt",
        };
        tracing::info!("{why}; copying a checkpoint from another member");
        self.check_in_place().map_err(failed_in(&self.data_dir))?;
        // Do not throttle: the longer the transfer takes, the further behind this member falls.
        self.hurry.until(100);
        let number = self.next;
        self.next += 1;
        let manifest = self.receive_as(number, request, from).inspect_err(|_| {
            if let Err(error) = self.discard(number) {
                tracing::warn!(%error, number, "cannot remove an incomplete checkpoint");
            }
        })?;
        self.is_replaced = true;
        if let Err(error) = self.record_in_identity() {
            // The checkpoint is published, so the member must restart. Its next build retries this.
            tracing::warn!(%error, "cannot record in the identity file that a checkpoint exists");
        }
        if request.purpose == Purpose::Repair {
            self.note_repair();
        }
        Ok(Some(manifest.at))
    }

    fn receive_as(
        &self,
        number: u64,
        request: &Request,
        from: &mut impl Read,
    ) -> Result<Manifest, BuildError> {
        let path = self.name(number, BLOCKS);
        let corrupt =
            |what: String| failed_in(&path)(io::Error::new(io::ErrorKind::InvalidData, what));
        let mut head = vec![0; HEAD];
        from.read_exact(&mut head).map_err(failed_in(&path))?;
        let (begin, len) = Snapshot::manifest_bytes(&head).map_err(|e| corrupt(e.to_string()))?;
        if len > MANIFEST_BYTES_MAX {
            return Err(corrupt(format!("its manifest has {len} bytes")));
        }
        head.resize((begin + len).next_multiple_of(ALIGN_BYTES as usize), 0);
        from.read_exact(&mut head[HEAD..]).map_err(failed_in(&path))?;
        let Snapshot { manifest, .. } =
            Snapshot::decode(&head).map_err(|error| corrupt(error.to_string()))?;
        if manifest.cluster != self.identity.cluster
            || manifest.cuts.len() != usize::from(self.identity.lanes)
        {
            return Err(corrupt("it belongs to another cluster".to_owned()));
        }
        if !request.is_met_by(&manifest) {
            return Err(corrupt("it is older than requested".to_owned()));
        }
        // The next startup would fail on a control state that does not decode.
        CheckpointState::of(&manifest).map_err(|error| corrupt(error.to_string()))?;
        let mut manifest = Manifest { number, member: self.identity.member, ..manifest };
        // Store the whole stream as the block file, because the manifest's offsets refer to the
        // stream.
        let file = self.fs.open(&path, Access::Create).map_err(failed_in(&path))?;
        file.write_at(&head, 0).map_err(failed_in(&path))?;
        let (mut block, mut written) = (Vec::new(), head.len() as u64);
        for row in &mut manifest.blocks {
            row.file = number;
            block.resize((row.len as usize).next_multiple_of(ALIGN_BYTES as usize), 0);
            from.read_exact(&mut block).map_err(failed_in(&path))?;
            if crc32c::crc32c(&block[..row.len as usize]) != row.crc {
                return Err(corrupt(format!("the block at {} is corrupt", row.offset)));
            }
            file.write_at(&block, written).map_err(failed_in(&path))?;
            file.advise(Advice::WriteBack { offset: written, len_bytes: block.len() });
            written += block.len() as u64;
        }
        // Skip the read-back: it would double the transfer time, and a corrupt block can be
        // repaired from a peer.
        file.sync().map_err(failed_in(&path))?;
        self.publish(&manifest)?;
        Ok(manifest)
    }
}
