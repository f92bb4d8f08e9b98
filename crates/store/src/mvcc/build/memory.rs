//! An in-memory sink, for tests and benchmarks.

use super::super::checkpoint::ReadError;
use super::{FileOffset, Sink};

/// A single in-memory file with the blocks and segments of one checkpoint.
#[derive(Debug)]
pub struct MemorySink {
    pub file: u64,
    pub bytes: Vec<u8>,
    /// The segment that is being written.
    segment: Vec<u8>,
}

impl MemorySink {
    pub fn new(file: u64) -> MemorySink {
        MemorySink { file, bytes: Vec::new(), segment: Vec::new() }
    }
}

impl Sink for MemorySink {
    type Error = ReadError;

    fn block(&mut self, bytes: &[u8]) -> Result<FileOffset, ReadError> {
        let offset = self.bytes.len().next_multiple_of(4096);
        self.bytes.resize(offset, 0);
        self.bytes.extend_from_slice(bytes);
        Ok(FileOffset { file: self.file, offset: offset as u64 })
    }

    /// Not random, but unique among the sinks with different `file` numbers.
    fn random(&mut self) -> u64 {
        self.file << 40 | self.bytes.len() as u64
    }

    fn append(&mut self, _: u32, bytes: &[u8]) -> Result<(), ReadError> {
        self.segment.extend_from_slice(bytes);
        Ok(())
    }

    fn end_segment(&mut self) -> Result<FileOffset, ReadError> {
        let offset = self.bytes.len() as u64;
        self.bytes.append(&mut self.segment);
        Ok(FileOffset { file: self.file, offset })
    }
}
