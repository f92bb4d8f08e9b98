//! An in-memory block sink, for the simulation, tests and benchmarks.

use std::convert::Infallible;

use super::Sink;

/// A single in-memory file.
#[derive(Debug)]
pub struct MemorySink {
    pub file: u64,
    pub bytes: Vec<u8>,
}

impl MemorySink {
    pub fn new(file: u64) -> MemorySink {
        MemorySink { file, bytes: Vec::new() }
    }
}

impl Sink for MemorySink {
    type Error = Infallible;

    fn block(&mut self, bytes: &[u8]) -> Result<(u64, u64), Infallible> {
        let offset = self.bytes.len().next_multiple_of(4096);
        self.bytes.resize(offset, 0);
        self.bytes.extend_from_slice(bytes);
        Ok((self.file, offset as u64))
    }
}
