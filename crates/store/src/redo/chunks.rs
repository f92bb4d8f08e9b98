//! Encoded writes, split into bounded *chunks*. A revision with several chunks is a
//! *large revision*: each chunk is logged as a separate record, a *part*, and applied in a separate
//! turn (R12).

use super::fields::{Field, number};
use super::{PART, Part, Write, Writes, begin, begin_write};
use crate::limits::Limits;
use crate::types::Position;

/// A chunk is full once it has this many bytes, or [`Limits::chunk_writes`] writes. A write is
/// never split, so the last one can make the chunk larger than this.
pub const CHUNK_BYTES: usize = 1 << 20;

/// Consecutive writes of one revision, encoded as in a record.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Chunk {
    count: usize,
    bytes: Vec<u8>,
}

impl Chunk {
    pub fn count(&self) -> usize {
        self.count
    }

    /// The encoded writes. A record consists of the header from [`Chunk::begin_record`] and these
    /// bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub fn writes(&self) -> Writes<'_> {
        Writes::encoded(self.count, &self.bytes)
    }

    /// Appends a write that deletes `key`.
    pub fn delete(&mut self, key: &[u8]) {
        super::delete(&mut self.bytes, key);
        self.count += 1;
    }

    /// Appends this chunk's record header. `part` is `None` if the chunk is the whole revision.
    pub fn begin_record(&self, out: &mut Vec<u8>, at: Position, part: Option<Part>) {
        let Some(Part { first_sub, is_last }) = part else {
            return begin_write(out, at, self.count);
        };
        begin(out, PART, at);
        number(out, first_sub.into());
        is_last.put(out);
        number(out, self.count as u64);
    }
}

/// All writes of one revision, in sub-revision order.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Chunks {
    chunks: Vec<Chunk>,
}

impl Chunks {
    pub fn of(writes: impl IntoIterator<Item = Write>, limits: &Limits) -> Chunks {
        let mut chunks = Chunks::default();
        for write in writes {
            chunks.push(&write, limits);
        }
        chunks
    }

    pub fn push(&mut self, write: &Write, limits: &Limits) {
        let is_full =
            |last: &Chunk| last.count >= limits.chunk_writes || last.bytes.len() >= CHUNK_BYTES;
        if self.chunks.last().is_none_or(is_full) {
            self.chunks.push(Chunk::default());
        }
        let last = self.chunks.last_mut().expect("just added");
        super::write(&mut last.bytes, write);
        last.count += 1;
    }

    /// Appends a chunk, merging it into the last one if it fits.
    pub fn append(&mut self, chunk: Chunk, limits: &Limits) {
        match self.chunks.last_mut() {
            Some(last)
                if last.count + chunk.count <= limits.chunk_writes
                    && last.bytes.len() + chunk.bytes.len() <= CHUNK_BYTES =>
            {
                last.bytes.extend_from_slice(&chunk.bytes);
                last.count += chunk.count;
            }
            _ => self.chunks.push(chunk),
        }
    }

    pub fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    pub fn writes(&self) -> impl Iterator<Item = super::WriteRef<'_>> {
        self.chunks.iter().flat_map(Chunk::writes)
    }

    pub fn to_vec(&self) -> Vec<Write> {
        self.chunks.iter().flat_map(|chunk| chunk.writes().to_vec()).collect()
    }

    pub fn len_bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.bytes.len()).sum()
    }

    /// The chunks, each with its [`Part`] if there is more than one.
    pub fn into_parts(self) -> impl Iterator<Item = (Option<Part>, Chunk)> {
        let count = self.chunks.len();
        let mut next_sub = 0;
        (1..).zip(self.chunks).map(move |(number, chunk)| {
            let part = Part { first_sub: next_sub, is_last: number == count };
            next_sub += chunk.count as u32;
            if count > 1 { (Some(part), chunk) } else { (None, chunk) }
        })
    }
}
