//! HPACK header compression (RFC 7541). Both ends of a connection maintain the same dynamic table.
//! Any header block can change it, so none may be skipped.

mod cache;
mod decoder;
mod encoder;
mod huffman;
mod static_table;

pub(crate) use cache::HeadCache;
pub(crate) use decoder::Decoder;
pub(crate) use encoder::{EncodedHeads, Encoder};

/// Size of the dynamic table. This is the protocol default; we never advertise another.
const TABLE_BYTES_MAX: usize = 4096;

/// Per-entry overhead that the RFC adds to the table size.
const FIELD_OVERHEAD: usize = 32;

/// A header block could not be decoded, so the two tables may have diverged.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DecodeError;

#[cfg(test)]
mod tests;
