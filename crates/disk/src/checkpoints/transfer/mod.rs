//! Transfers checkpoints between members (R16). The sender streams its latest checkpoint in the
//! backup format, after building a newer one if necessary. The receiver publishes it as its own
//! latest checkpoint and loads it after a restart.
//!
//! ```text
//! receiver   Request ─▶                                           Checkpoints::receive ─▶ restarts
//! sender                Upload: waits for a build ─▶ 1, manifest, blocks, segments
//!                               or, if none is ready in time ─▶ 0
//! ```
//!
//! A checkpoint is the state at one position, and no cut falls when the position grows. The later of
//! two checkpoints therefore contains the other, and replaces it whole. The receiver keeps its
//! terms and votes, and its entries after the cuts.
//!
//! The sender omits the segments that the receiver has already: those of its own checkpoint, and
//! those that an interrupted copy has completed. So a copy resumes, and a member that has fallen
//! behind again during a long copy needs only what is new. Segments are recognized by their random
//! ID, so one without an ID is always sent. Blocks need no ID, because a copy includes all of them.
//!
//! The receiver keeps its own checkpoint until the copy is complete, because it may be part of the
//! quorum for what is in it. If the disk has no room for both, both members defragment theirs, so
//! twice the live data is enough. Only a checkpoint with a corrupt index is deleted to make room.
//!
//! A member that has lost only values asks for these, and keeps running. The response is 1, then for
//! each value its length (4, little-endian; 0 if the peer lacks it) and its bytes.
//!
//! This module knows only byte streams. The caller connects, and authenticates the peer.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::path::Path;

use cored_engine::checkpoint_format::{ALIGN_BYTES, HEAD_BYTES, Manifest, Snapshot};
use cored_engine::replay::CheckpointState;
use cored_store::mvcc::checkpoint::{Checkpoint, FileId, SegmentId};
use cored_store::probe::{probe, probe_if};
use cored_store::types::{Position, Revision};

use super::reclaim::remove_in_steps;
use super::{BuildError, Checkpoints, failed_in, file_id, list};
use crate::file_system::{Access, Advice, File};
use crate::sizing;

mod request;
#[cfg(test)]
mod tests;
mod upload;

use request::{LOST_BYTES_MAX, LOST_KEYS_BYTES_MAX, SegmentCopy};
pub use request::{Purpose, Request};
pub use upload::{BUILD_TIMEOUT_MS, CheckpointSender, Upload, UploadStep};

/// How much of a segment is received and written in one step.
const CHUNK_BYTES: usize = 1 << 20;

/// Maximum accepted manifest size. A manifest has about 100 bytes per 256 KiB block, so this covers
/// terabytes.
const MANIFEST_BYTES_MAX: usize = 1 << 30;

/// The first byte of a response.
const NO_CHECKPOINT: u8 = 0;
const CHECKPOINT_FOLLOWS: u8 = 1;

/// The complete and durable segments of interrupted copies, and their files.
#[derive(Debug, Default)]
pub(super) struct CopiedSegments {
    files: BTreeMap<SegmentCopy, FileId>,
    /// The position of the checkpoint that they were last copied for.
    target: Position,
    /// How many were ever added.
    count: usize,
    /// Whether those of an earlier process were added.
    has_searched: bool,
}

impl CopiedSegments {
    /// Gives up the segments if this member has reached their checkpoint without them.
    pub(super) fn discard_if_superseded(&mut self, own: Position) {
        if own >= self.target {
            self.discard();
        }
    }

    pub(super) fn discard(&mut self) {
        self.files.clear();
    }

    pub(super) fn has(&self, file: FileId) -> bool {
        self.files.values().any(|copied| *copied == file)
    }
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

impl Checkpoints {
    /// Returns the request to send to a peer, or `None` if this member needs no checkpoint.
    pub fn request(&mut self, purpose: Purpose) -> Option<Request> {
        self.request_within(purpose, u64::MAX)
    }

    /// Like [`Checkpoints::request`]. The lost values that it asks for stay in memory until a
    /// checkpoint has stored them. Together with the earlier ones, they exceed `memory_bytes` by less
    /// than one value.
    pub fn request_within(&mut self, purpose: Purpose, memory_bytes: u64) -> Option<Request> {
        if matches!(purpose, Purpose::Join { .. })
            && !std::mem::replace(&mut self.copied.has_searched, true)
        {
            self.find_copied_segments();
        }
        let own = self.manifest();
        let mut request = Request::new(purpose, own.map(Manifest::position).unwrap_or_default());
        // A late message can report entries as missing that the member's own checkpoint contains.
        let is_late = matches!(purpose, Purpose::CatchUp { .. })
            && own.is_some_and(|own| request.is_met_by(own));
        probe_if("an offer of a checkpoint is outdated", is_late);
        if self.is_replaced || is_late {
            return None;
        }
        request.space_bytes = self.space_bytes().unwrap_or(u64::MAX);
        request.segments = self.reusable_segments().into_keys().collect();
        if let Some(checkpoint) = self.checkpoint()
            && purpose == Purpose::Repair
        {
            request.segments.clear();
            let bytes_max = memory_bytes.clamp(1, LOST_BYTES_MAX as u64) as usize;
            let lost =
                checkpoint.lost_values(bytes_max.saturating_sub(checkpoint.supplied_bytes()));
            let mut keys_bytes = 0;
            for (key, value) in lost {
                if keys_bytes >= LOST_KEYS_BYTES_MAX {
                    break;
                }
                keys_bytes += size_of_val(&value.version) + size_of_val(&key) + key.len();
                request.values.push((value.version, key));
            }
            if request.values.is_empty() {
                // The peers have supplied everything or all that fits, or the error was transient.
                checkpoint.fault().inspect(|_| checkpoint.request_repair());
                return None;
            }
        }
        Some(request)
    }

    /// The number of segments that copies have completed. While it grows, a retry makes progress.
    pub fn copied_segments(&self) -> usize {
        self.copied.count
    }

    /// The segments that a copied checkpoint can share.
    fn reusable_segments(&self) -> BTreeMap<SegmentCopy, FileId> {
        let mut files = self.copied.files.clone();
        if let Some(checkpoint) = self.checkpoint() {
            let faulty = checkpoint.faulty_files();
            let segments = &checkpoint.contents().segments;
            let intact =
                segments.iter().filter(|descriptor| !faulty.contains(&descriptor.file_id()));
            files.extend(
                intact.map(|descriptor| (SegmentCopy::of(descriptor), descriptor.file_id())),
            );
        }
        files.retain(|segment, _| segment.id.is_some());
        files
    }

    /// Adds the segments that an earlier process has copied. An incomplete one matches none of a
    /// peer's, and one that cannot be read is copied again.
    fn find_copied_segments(&mut self) {
        let names = list(&*self.fs, &self.path).unwrap_or_default();
        for file in names.iter().filter_map(|(number, kind)| file_id(*number, kind)) {
            let content = |number| -> io::Result<SegmentCopy> {
                let path = self.file(file);
                self.fs.open(&path, Access::Update)?.sync()?;
                let bytes = self.fs.read(&path)?;
                let id =
                    bytes.first_chunk().and_then(|id| SegmentId::decode(u64::from_le_bytes(*id)));
                Ok(SegmentCopy { number, id, len: bytes.len() as u32, crc: crc32c::crc32c(&bytes) })
            };
            if self.latest.is_none()
                && let Some(Ok(content)) = file.segment.map(content)
            {
                self.copied.files.insert(content, file);
            }
        }
    }

    /// Reads a peer's response to `request`, and publishes its checkpoint. Returns the revision, or
    /// `None` if the peer had none to send, or has sent values. There must have been no build since the request.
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
        if let Some(found) = self.latest()
            && !request.values.is_empty()
        {
            return receive_values(&found.checkpoint, request, from)
                .map(|()| None)
                .map_err(failed_in(&self.path));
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
        let manifest =
            self.receive_as(number, request, from).inspect_err(|_| self.discard_or_warn(number))?;
        self.is_replaced = true;
        if let Err(error) = self.record_in_identity() {
            // The checkpoint is published, so the member must restart. Its next build retries this.
            tracing::warn!(%error, "cannot record in the identity file that a checkpoint exists");
        }
        Ok(Some(manifest.at))
    }

    fn receive_as(
        &mut self,
        number: u64,
        request: &Request,
        from: &mut impl Read,
    ) -> Result<Manifest, BuildError> {
        let path = self.file(FileId { checkpoint: number, segment: None });
        let corrupt =
            |what: String| failed_in(&path)(io::Error::new(io::ErrorKind::InvalidData, what));
        let mut head = vec![0; HEAD_BYTES];
        from.read_exact(&mut head).map_err(failed_in(&path))?;
        let len = Snapshot::manifest_bytes(&head).map_err(|e| corrupt(e.to_string()))?;
        if len > MANIFEST_BYTES_MAX {
            return Err(corrupt(format!("its manifest has {len} bytes")));
        }
        head.resize((HEAD_BYTES + len).next_multiple_of(ALIGN_BYTES as usize), 0);
        from.read_exact(&mut head[HEAD_BYTES..]).map_err(failed_in(&path))?;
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
        // It would also fail if the index does not fit in memory.
        let index_bytes = sizing::index_bytes(&manifest.contents);
        let fits = match request.purpose {
            Purpose::CatchUp { .. } => sizing::require_to_run(index_bytes),
            Purpose::Join { .. } | Purpose::Repair => sizing::require_to_start(index_bytes),
        };
        fits.map_err(|error| failed_in(&path)(io::Error::new(io::ErrorKind::OutOfMemory, error)))?;
        let mut manifest = Manifest { number, member: self.identity.member, ..manifest };
        self.make_room(&manifest, request)?;
        let mut file = Download::create(self, &path)?;
        for descriptor in manifest.contents.all_blocks_mut() {
            descriptor.offset = file.receive(from, descriptor.len, descriptor.crc)?;
            descriptor.file = number;
        }
        // Skip the read-back: it would double the transfer time, and corrupt data can be repaired
        // from a peer.
        file.sync()?;
        self.receive_segments(&mut manifest, request, from)?;
        self.publish(&manifest)?;
        Ok(manifest)
    }

    /// Removes the files that are of no use once the copy of `manifest` begins. Fails if the disk has
    /// no room for it, and then has this member defragment its own checkpoint.
    fn make_room(&mut self, manifest: &Manifest, request: &Request) -> Result<(), BuildError> {
        self.copied.target = manifest.position();
        let wanted: BTreeSet<_> = manifest.contents.segments.iter().map(SegmentCopy::of).collect();
        let outdated = self.copied.files.extract_if(.., |segment, _| !wanted.contains(segment));
        let outdated: Vec<_> = outdated.map(|(_, file)| file).collect();
        self.remove_files(outdated)?;
        let needed_bytes = request.response_bytes(&manifest.contents);
        if needed_bytes > self.space_bytes()? && self.corrupt.is_some() {
            let names = list(&*self.fs, &self.path).map_err(failed_in(&self.path))?;
            let files = names.iter().filter_map(|(number, kind)| file_id(*number, kind));
            self.remove_files(files.filter(|file| !self.copied.has(*file)).collect())?;
        }
        let space_bytes = self.space_bytes()?;
        if needed_bytes <= space_bytes {
            return Ok(());
        }
        if let Some(own) = self.checkpoint() {
            own.request_defragmentation();
        }
        let what = format!(
            "the copy needs {} MiB, and {} MiB are free",
            needed_bytes.div_ceil(1 << 20),
            space_bytes >> 20
        );
        Err(failed_in(&self.path)(io::Error::new(io::ErrorKind::StorageFull, what)))
    }

    fn remove_files(&self, files: Vec<FileId>) -> Result<(), BuildError> {
        for file in files {
            let path = self.file(file);
            remove_in_steps(&*self.fs, &path, &mut self.pace()).map_err(failed_in(&path))?;
        }
        Ok(())
    }

    /// Receives the segments of `manifest` that the request has not offered, and points all to their
    /// local files.
    fn receive_segments(
        &mut self,
        manifest: &mut Manifest,
        request: &Request,
        from: &mut impl Read,
    ) -> Result<(), BuildError> {
        let number = manifest.number;
        let mut reusable = self.reusable_segments();
        reusable.retain(|content, _| request.segments.contains(content));
        for descriptor in &mut manifest.contents.segments {
            let content = SegmentCopy::of(descriptor);
            descriptor.file = number;
            descriptor.offset = 0;
            if request.omits(descriptor) {
                probe("a copy reuses a segment");
                let gone =
                    || failed_in(&self.path)(io::Error::other("an offered segment is corrupt"));
                descriptor.file = reusable.get(&content).ok_or_else(gone)?.checkpoint;
                continue;
            }
            let path = self.file(descriptor.file_id());
            let mut file = Download::create(self, &path)?;
            file.receive(from, descriptor.len, descriptor.crc)?;
            file.sync()?;
            if descriptor.id.is_some() {
                self.copied.files.insert(content, descriptor.file_id());
                self.copied.count += 1;
            }
        }
        Ok(())
    }
}

/// Supplies `checkpoint` with the values that a peer sends for `request`.
fn receive_values(
    checkpoint: &Checkpoint,
    request: &Request,
    from: &mut impl Read,
) -> io::Result<()> {
    let mut supplied = 0;
    for (id, key) in &request.values {
        let mut len = [0; 4];
        from.read_exact(&mut len)?;
        let len = u32::from_le_bytes(len);
        let value = checkpoint.version_at(key, *id).and_then(|version| version.stored());
        // The index has the length, so no other value can be the lost one.
        let Some(value) = value.filter(|value| value.place.len == len) else {
            io::copy(&mut from.take(len.into()), &mut io::sink())?;
            continue;
        };
        let mut bytes = vec![0; len as usize];
        from.read_exact(&mut bytes)?;
        supplied += usize::from(checkpoint.supply(key.clone(), &value, bytes.into()));
    }
    probe_if("a peer supplies a lost value", supplied > 0);
    tracing::info!(lost = request.values.len(), supplied, "fetched values from another member");
    // What the peer has compacted, the next checkpoint drops too.
    checkpoint.request_repair();
    Ok(())
}

/// A file that is being received.
struct Download<'a> {
    path: &'a Path,
    file: Box<dyn File>,
    len_bytes: u64,
    chunk: Vec<u8>,
}

impl<'a> Download<'a> {
    fn create(checkpoints: &Checkpoints, path: &'a Path) -> Result<Download<'a>, BuildError> {
        let file = checkpoints.fs.open(path, Access::Create).map_err(failed_in(path))?;
        Ok(Download { path, file, len_bytes: 0, chunk: Vec::new() })
    }

    /// Appends a block or a segment with its padding, and returns its offset.
    fn receive(
        &mut self,
        from: &mut impl Read,
        len: u32,
        expected_crc: u32,
    ) -> Result<u64, BuildError> {
        let start = self.len_bytes;
        let mut left = len as usize;
        let mut crc = 0;
        while left > 0 {
            let own = left.min(CHUNK_BYTES);
            let offset = self.len_bytes;
            self.chunk.resize(own.next_multiple_of(ALIGN_BYTES as usize), 0);
            from.read_exact(&mut self.chunk).map_err(failed_in(self.path))?;
            crc = crc32c::crc32c_append(crc, &self.chunk[..own]);
            self.file.write_at(&self.chunk, offset).map_err(failed_in(self.path))?;
            self.len_bytes = offset + self.chunk.len() as u64;
            left -= own;
        }
        let what = || {
            io::Error::new(io::ErrorKind::InvalidData, format!("the data at {start} is corrupt"))
        };
        if crc == expected_crc { Ok(start) } else { Err(failed_in(self.path)(what())) }
    }

    fn sync(self) -> Result<(), BuildError> {
        self.file.sync().map_err(failed_in(self.path))?;
        // The member reads the file without the page cache.
        self.file.advise(Advice::ReadFromDisk);
        Ok(())
    }
}
