//! HPACK header compression (RFC 7541). Both ends of a connection maintain the same dynamic table.
//! Any header block can change it, so none may be skipped.

mod cache;
mod decoder;
mod encoder;
mod huffman;
mod tables;

pub(crate) use cache::HeadCache;
pub(crate) use decoder::Decoder;
pub(crate) use encoder::{EncodedHeads, Encoder};

#[cfg(test)]
mod tests;
