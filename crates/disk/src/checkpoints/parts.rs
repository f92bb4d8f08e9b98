//! Reads a checkpoint's blocks and segments from the disk as they are, and verifies their checksums.
//! Backups, transfers, the scrub and the read-back after a build all use this.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use cored_engine::checkpoint_format::ALIGN_BYTES;
use cored_store::mvcc::checkpoint::{
    BlockRef, Checkpoint, CheckpointFile, Contents, Corruption, CorruptionKind, FileId, ReadError,
    SegmentRef, read_file,
};

use crate::file_system::{Access, Advice, File, FileSystem};

/// Size of one read of a segment. A WAL write may have to wait behind it.
const CHUNK_BYTES: u64 = 512 << 10;

/// A block or a segment, and how much of it has been read.
#[derive(Clone, Debug)]
pub struct FilePart {
    file: FileId,
    bytes: Range<u64>,
    expected_crc: u32,
    /// Only a block has one.
    expected_hash: Option<u64>,
    read_bytes: u64,
    crc: u32,
}

impl FilePart {
    fn new(file: FileId, bytes: Range<u64>, expected_crc: u32) -> FilePart {
        FilePart { file, bytes, expected_crc, expected_hash: None, read_bytes: 0, crc: 0 }
    }

    pub fn block(descriptor: &BlockRef) -> FilePart {
        FilePart {
            expected_hash: Some(descriptor.hash),
            ..FilePart::new(descriptor.file_id(), descriptor.file_range(), descriptor.crc)
        }
    }

    pub fn segment(descriptor: &SegmentRef) -> FilePart {
        FilePart::new(descriptor.file_id(), descriptor.file_range(), descriptor.crc)
    }

    /// Verifies all blocks and segments.
    pub(crate) fn check_all(checkpoint: &Checkpoint) -> Result<(), ReadError> {
        FilePart::all(checkpoint.contents()).try_for_each(|part| part.check(checkpoint, &mut || ()))
    }

    /// The blocks and then the segments, as in a backup.
    pub fn all(contents: &Contents) -> impl DoubleEndedIterator<Item = FilePart> {
        contents
            .all_blocks()
            .map(FilePart::block)
            .chain(contents.segments.iter().map(FilePart::segment))
    }

    pub fn file(&self) -> FileId {
        self.file
    }

    pub fn len_bytes(&self) -> u64 {
        self.bytes.end - self.bytes.start
    }

    /// Reads the next chunk, or returns `None` at the end. A block is a single chunk. Only the last
    /// chunk can fail the checksum. A corrupt file is reported to `checkpoint`.
    pub fn next(&mut self, checkpoint: &Checkpoint) -> Result<Option<Bytes>, ReadError> {
        let chunk = self.read(&*checkpoint.files()[&self.file]);
        if let Err(ReadError::Corrupt(_)) = chunk {
            checkpoint.report_faulty(self.file);
        }
        chunk
    }

    fn read(&mut self, handle: &dyn CheckpointFile) -> Result<Option<Bytes>, ReadError> {
        let start = self.bytes.start + self.read_bytes;
        let end = match self.file.segment {
            Some(_) => self.bytes.end.min(start + CHUNK_BYTES),
            None => self.bytes.end,
        };
        if start == end {
            return Ok(None);
        }
        let chunk = read_file(handle, self.file, start..end)?;
        self.read_bytes = end - self.bytes.start;
        self.crc = crc32c::crc32c_append(self.crc, &chunk);
        let has_hash = self.expected_hash.is_none_or(|it| it == BlockRef::hash_of(&chunk));
        let is_last = end >= self.bytes.end;
        if is_last && !(self.crc == self.expected_crc && has_hash) {
            let why = CorruptionKind::Checksum;
            return Err(Corruption { file: self.file, offset: self.bytes.start, why }.into());
        }
        Ok(Some(chunk))
    }

    /// Reads and verifies the rest, and calls `pause` after each chunk.
    pub fn check(
        mut self,
        checkpoint: &Checkpoint,
        pause: &mut dyn FnMut(),
    ) -> Result<(), ReadError> {
        while self.next(checkpoint)?.is_some() {
            pause();
        }
        Ok(())
    }

    /// Like [`FilePart::check`], for a caller that holds only the part's file. It reports nothing.
    pub fn check_in(
        mut self,
        file: &dyn CheckpointFile,
        pause: &mut dyn FnMut(),
    ) -> Result<(), ReadError> {
        while self.read(file)?.is_some() {
            pause();
        }
        Ok(())
    }
}

/// Parts one after the other, each padded as in a backup. It keeps the checkpoint's files on the
/// disk, but not its index in memory, so a slow receiver costs no memory.
pub struct FilePartStream {
    files: BTreeMap<FileId, Arc<dyn CheckpointFile>>,
    /// Learns of corrupt files, for as long as the member uses it.
    checkpoint: Weak<Checkpoint>,
    /// In reverse order.
    left: Vec<FilePart>,
}

impl FilePartStream {
    /// The blocks of `checkpoint`, and its segments for which `is_wanted` is true.
    pub fn new(
        checkpoint: Arc<Checkpoint>,
        is_wanted: impl Fn(&SegmentRef) -> bool,
    ) -> FilePartStream {
        let segments =
            checkpoint.contents().segments.iter().filter(|descriptor| is_wanted(descriptor));
        let parts = checkpoint
            .contents()
            .all_blocks()
            .map(FilePart::block)
            .chain(segments.map(FilePart::segment));
        FilePartStream {
            files: checkpoint.files().clone(),
            checkpoint: Arc::downgrade(&checkpoint),
            left: parts.rev().collect(),
        }
    }

    pub fn next_chunk(&mut self) -> Result<Option<Bytes>, ReadError> {
        while let Some(part) = self.left.last_mut() {
            let chunk = part.read(&*self.files[&part.file]);
            if let Err(ReadError::Corrupt(_)) = chunk
                && let Some(checkpoint) = self.checkpoint.upgrade()
            {
                checkpoint.report_faulty(part.file);
            }
            let Some(chunk) = chunk? else {
                self.left.pop();
                continue;
            };
            // Only a part's last chunk can be unaligned.
            let padding = chunk.len().next_multiple_of(ALIGN_BYTES as usize) - chunk.len();
            let padded = || [&chunk, &[0; ALIGN_BYTES as usize][..padding]].concat().into();
            return Ok(Some(if padding == 0 { chunk } else { padded() }));
        }
        Ok(None)
    }
}

/// An open checkpoint file that is read without the page cache.
pub(super) struct DirectFile {
    file: Box<dyn File>,
    len_bytes: u64,
}

impl DirectFile {
    pub(super) fn open(fs: &dyn FileSystem, path: &Path) -> io::Result<Arc<dyn CheckpointFile>> {
        let file = fs.open(path, Access::Read)?;
        // In case the file system ignores `O_DIRECT`.
        file.advise(Advice::ReadFromDisk);
        file.advise(Advice::Direct);
        Ok(Arc::new(DirectFile { len_bytes: file.len_bytes()?, file }))
    }
}

impl CheckpointFile for DirectFile {
    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn read(&self, part: Range<u64>) -> io::Result<Bytes> {
        // Every file is padded to the alignment.
        let start = part.start / ALIGN_BYTES * ALIGN_BYTES;
        let len = (part.end.next_multiple_of(ALIGN_BYTES) - start) as usize;
        // Not a `Buffer`: a large one is a mapping, and unmapping interrupts all cores.
        let mut buffer = vec![0; len + ALIGN_BYTES as usize];
        let aligned = buffer.as_ptr().align_offset(ALIGN_BYTES as usize);
        match self.file.read_at(&mut buffer[aligned..aligned + len], start) {
            Err(error) if is_corruption(&error) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, error))
            }
            read => read,
        }?;
        let first = aligned + (part.start - start) as usize;
        Ok(Bytes::from(buffer).slice(first..first + (part.end - part.start) as usize))
    }
}

/// Returns whether a read error indicates corruption. Other errors, such as a lack of memory, say
/// nothing about the data.
pub(super) fn is_corruption(error: &io::Error) -> bool {
    // With direct I/O a bad sector yields `ENODATA`. File systems use various codes for checksum
    // mismatches.
    let of_disk =
        [libc::EIO, libc::ENODATA, libc::EREMOTEIO, libc::EILSEQ, libc::EBADMSG, libc::EUCLEAN];
    error.kind() == io::ErrorKind::UnexpectedEof
        || error.raw_os_error().is_some_and(|code| of_disk.contains(&code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_errors_of_the_disk_count_as_corruption() {
        for (code, expected) in [(libc::EIO, true), (libc::ENODATA, true), (libc::EMFILE, false)] {
            assert_eq!(is_corruption(&io::Error::from_raw_os_error(code)), expected, "{code}");
        }
    }
}
