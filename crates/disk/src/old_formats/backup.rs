//! The native backups of 0.1 to 0.4. They have today's header, and then an old manifest.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, Write as _};
use std::path::Path;

use bytes::Bytes;
use cored_engine::checkpoint_format::{self, HEAD_BYTES, Manifest, ManifestError};
use cored_store::format_version::Release;
use cored_store::mvcc::build::{FileOffset, Sink};
use cored_store::redo::{self, Control, DecodeError};
use memmap2::Mmap;

use super::blocks::{BlockSource, VisitError};
use super::manifest::OldManifest;
use super::records::{self, OldRecord};
use crate::backup::native::{Error, Snapshot};
use crate::{files, logs};

/// A current manifest, and the bytes in which it places its blocks and segments.
#[derive(Clone, Debug)]
pub struct ConvertedBackup {
    manifest: Manifest,
    file: Bytes,
}

impl ConvertedBackup {
    /// Converts `file`, a native backup without its SHA-256. Returns `None` if it has a current format.
    ///
    /// One of 0.3 or earlier is copied to unnamed files in `scratch`. Only those cause [`Error::Io`].
    pub fn of(file: &Bytes, scratch: &Path) -> Result<Option<ConvertedBackup>, Error> {
        let manifest_bytes = checkpoint_format::Snapshot::manifest_bytes(file)?;
        let bytes = file[HEAD_BYTES..].get(..manifest_bytes);
        let bytes = bytes.ok_or(ManifestError::Corrupt("it is truncated"))?;
        let Some(old) = OldManifest::decode(bytes)? else { return Ok(None) };
        let found = file.len() as u64;
        let expected = checkpoint_format::Snapshot::stream_bytes(file)?;
        if found != expected {
            return Err(Error::Length { found, expected });
        }
        let has_segments = old.has_segments();
        let OldManifest { version, mut manifest } = old;
        let source = BlockSource::Backup(file);
        if has_segments {
            source.add_hashes(&mut manifest)?;
            return Ok(Some(ConvertedBackup { manifest, file: file.clone() }));
        }
        if version == 1 {
            manifest.control = current_records(&manifest)?.into();
        }
        let mut sink = ScratchFiles::new(scratch)?;
        manifest.contents = match source.rebuild(&manifest, &[], manifest.compacted, &mut sink) {
            Ok(contents) => contents,
            Err(VisitError::Read(error)) => return Err(error.into()),
            Err(VisitError::Write(error)) => return Err(error.into()),
        };
        for block in &mut manifest.contents.blocks {
            block.offset += sink.segments_bytes;
        }
        Ok(Some(ConvertedBackup { manifest, file: sink.join()? }))
    }

    /// Reads the keys and the control state.
    pub fn open(&self) -> Result<Snapshot, Error> {
        Snapshot::of(self.manifest.clone(), self.file.clone())
    }
}

/// The control state of a manifest of 0.1 or 0.2, without the epochs and the membership.
fn current_records(manifest: &Manifest) -> Result<Vec<u8>, DecodeError> {
    let mut out = Vec::new();
    for record in records::decode(&manifest.control)? {
        let OldRecord::Control { mut control, .. } = record else { continue };
        // The control state could be ahead of the keys.
        if let Control::Compact(at) = &mut control {
            *at = manifest.at.min(*at);
        }
        redo::encode_control(&mut out, manifest.at.into(), &control, Release::OWN);
    }
    Ok(out)
}

/// Segments and blocks are written in turns, but each must be contiguous.
struct ScratchFiles {
    segments: BufWriter<File>,
    segments_bytes: u64,
    /// The offset of the segment that is being written.
    segment_at: u64,
    blocks: File,
    blocks_bytes: u64,
}

impl ScratchFiles {
    fn new(directory: &Path) -> io::Result<ScratchFiles> {
        Ok(ScratchFiles {
            segments: BufWriter::new(files::unnamed(directory)?),
            segments_bytes: 0,
            segment_at: 0,
            blocks: files::unnamed(directory)?,
            blocks_bytes: 0,
        })
    }

    /// The segments, followed by the blocks.
    fn join(mut self) -> io::Result<Bytes> {
        let mut file = self.segments.into_inner()?;
        self.blocks.rewind()?;
        io::copy(&mut self.blocks, &mut file)?;
        // SAFETY: the file has no name, and its only descriptor is closed here.
        unsafe { Mmap::map(&file) }.map(Bytes::from_owner)
    }
}

impl Sink for ScratchFiles {
    type Error = io::Error;

    fn block(&mut self, bytes: &[u8]) -> io::Result<FileOffset> {
        let offset = self.blocks_bytes;
        self.blocks.write_all(bytes)?;
        self.blocks_bytes += bytes.len() as u64;
        Ok(FileOffset { file: 0, offset })
    }

    fn random(&mut self) -> u64 {
        logs::salt()
    }

    fn append(&mut self, _: u32, bytes: &[u8]) -> io::Result<()> {
        self.segments_bytes += bytes.len() as u64;
        self.segments.write_all(bytes)
    }

    fn end_segment(&mut self) -> io::Result<FileOffset> {
        let offset = std::mem::replace(&mut self.segment_at, self.segments_bytes);
        Ok(FileOffset { file: 0, offset })
    }
}
