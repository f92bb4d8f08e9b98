//! Framing: a frame holds messages that a core sends to a peer in one turn, with a checksum.
//!
//! ```text
//! offset  size  field, little-endian
//!      0     4  len        payload bytes, up to 2^30
//!      4     4  crc32c     over the payload
//!      8     4  head       crc32c over bytes 0..8, to detect a corrupt length immediately
//!     12   len  messages, concatenated
//! ```

use std::ops::Range;

pub(super) const HEAD_BYTES: usize = 12;

/// The largest possible message is a log entry, and no entry exceeds this.
pub(super) const PAYLOAD_BYTES_MAX: usize = 1 << 30;

/// Size of the receive buffer, unless a frame needs more.
const BUFFER_BYTES: usize = 64 << 10;

/// The buffer grows by at most this much at a time.
const GROWTH_BYTES_MAX: usize = 1 << 20;

/// The bytes were corrupted in transit, or the sender uses a different format.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("a frame is corrupt")]
pub struct CorruptFrame;

/// Starts a frame at the end of `out`, and returns its offset.
pub(super) fn begin(out: &mut Vec<u8>) -> usize {
    let at = out.len();
    out.extend_from_slice(&[0; HEAD_BYTES]);
    at
}

/// Finishes the frame that spans from `at` to the end of `out`, or removes it if it is empty.
pub(super) fn end(out: &mut Vec<u8>, at: usize) {
    let payload = &out[at + HEAD_BYTES..];
    if payload.is_empty() {
        return out.truncate(at);
    }
    let head = head_of(payload);
    out[at..at + HEAD_BYTES].copy_from_slice(&head);
}

/// A frame without messages.
pub(super) fn empty() -> [u8; HEAD_BYTES] {
    head_of(&[])
}

fn head_of(payload: &[u8]) -> [u8; HEAD_BYTES] {
    let len = u32::try_from(payload.len()).expect("payloads are at most 1 GiB long");
    let crc = crc32c::crc32c(payload);
    let mut head = [0; HEAD_BYTES];
    head[0..4].copy_from_slice(&len.to_le_bytes());
    head[4..8].copy_from_slice(&crc.to_le_bytes());
    let crc = crc32c::crc32c(&head[0..8]);
    head[8..12].copy_from_slice(&crc.to_le_bytes());
    head
}

/// Assembles frames from received bytes.
#[derive(Debug)]
pub(super) struct FrameBuffer {
    buffer: Vec<u8>,
    /// The received bytes not yet consumed.
    filled: Range<usize>,
}

impl FrameBuffer {
    pub(super) fn new() -> FrameBuffer {
        FrameBuffer { buffer: vec![0; BUFFER_BYTES], filled: 0..0 }
    }

    /// Returns the non-empty space to receive into. The buffer grows with the bytes actually
    /// received, never with the length a frame claims.
    pub(super) fn space(&mut self) -> &mut [u8] {
        if self.filled.is_empty() {
            self.filled = 0..0;
            if self.buffer.len() > BUFFER_BYTES {
                self.buffer = vec![0; BUFFER_BYTES];
            }
        } else if self.filled.end == self.buffer.len() {
            if self.filled.start > self.buffer.len() / 2 {
                self.buffer.copy_within(self.filled.clone(), 0);
                self.filled = 0..self.filled.len();
            } else {
                // The capacity doubles, but zeroing all of it would stall the core for a large
                // frame.
                self.buffer.resize(self.buffer.len() + self.buffer.len().min(GROWTH_BYTES_MAX), 0);
            }
        }
        &mut self.buffer[self.filled.end..]
    }

    /// Records that `count` bytes were written to [`FrameBuffer::space`].
    pub(super) fn arrived(&mut self, count: usize) {
        self.filled.end += count;
    }

    /// Whether a complete or corrupt frame is buffered.
    pub(super) fn has_next(&self) -> bool {
        match self.head() {
            Ok(Some((len, _))) => self.filled.len() >= HEAD_BYTES + len,
            Ok(None) => false,
            Err(CorruptFrame) => true,
        }
    }

    /// The length of the next payload, once its head has arrived and is intact.
    pub(super) fn next_len(&self) -> Option<usize> {
        let (len, _) = self.head().ok()??;
        Some(len)
    }

    /// Returns the next frame's payload if it is complete. After an error, the rest of the stream
    /// is unusable.
    pub(super) fn next(&mut self) -> Result<Option<&[u8]>, CorruptFrame> {
        let Some((len, crc)) = self.head()? else { return Ok(None) };
        if self.filled.len() < HEAD_BYTES + len {
            return Ok(None);
        }
        let from = self.filled.start + HEAD_BYTES;
        let payload = &self.buffer[from..from + len];
        if crc32c::crc32c(payload) != crc {
            return Err(CorruptFrame);
        }
        self.filled.start = from + len;
        Ok(Some(payload))
    }

    /// Length and checksum of the next payload, if they have arrived.
    fn head(&self) -> Result<Option<(usize, u32)>, CorruptFrame> {
        let arrived = &self.buffer[self.filled.clone()];
        let Some(head) = arrived.first_chunk::<HEAD_BYTES>() else { return Ok(None) };
        let number =
            |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().expect("four bytes"));
        let len = number(0) as usize;
        if crc32c::crc32c(&head[0..8]) != number(8) || len > PAYLOAD_BYTES_MAX {
            return Err(CorruptFrame);
        }
        Ok(Some((len, number(4))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(payload: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        let at = begin(&mut out);
        out.extend_from_slice(payload);
        end(&mut out, at);
        out
    }

    /// Feeds `bytes` in chunks of at most `chunk_bytes` bytes, and collects each frame as soon as
    /// it is complete.
    fn received(mut bytes: &[u8], chunk_bytes: usize) -> Result<Vec<Vec<u8>>, CorruptFrame> {
        let (mut frames, mut payloads) = (FrameBuffer::new(), Vec::new());
        while !bytes.is_empty() {
            let space = frames.space();
            let count = chunk_bytes.min(space.len()).min(bytes.len());
            space[..count].copy_from_slice(&bytes[..count]);
            frames.arrived(count);
            bytes = &bytes[count..];
            while frames.has_next() {
                payloads.push(frames.next()?.expect("`has_next` is true").to_vec());
            }
        }
        Ok(payloads)
    }

    #[test]
    fn frames_are_reassembled_from_any_chunking() {
        let payloads = [&b"a"[..], &[7; 300], &[8; 200_000], b"b", &[9; 70_000]];
        let bytes: Vec<u8> = payloads.iter().flat_map(|payload| framed(payload)).collect();
        for chunk_bytes in [1, 11, 12, 13, 4096, 65_536, usize::MAX] {
            assert_eq!(received(&bytes, chunk_bytes).expect("valid"), payloads, "{chunk_bytes}");
        }
    }

    #[test]
    fn a_claimed_length_allocates_nothing() {
        let mut head = [0; HEAD_BYTES];
        head[..4].copy_from_slice(&(PAYLOAD_BYTES_MAX as u32).to_le_bytes());
        let crc = crc32c::crc32c(&head[..8]);
        head[8..].copy_from_slice(&crc.to_le_bytes());
        let mut frames = FrameBuffer::new();
        frames.space()[..HEAD_BYTES].copy_from_slice(&head);
        frames.arrived(HEAD_BYTES);
        assert!(!frames.has_next() && frames.space().len() < BUFFER_BYTES);
        head[..4].copy_from_slice(&(PAYLOAD_BYTES_MAX as u32 + 1).to_le_bytes());
        let crc = crc32c::crc32c(&head[..8]);
        head[8..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(received(&head, HEAD_BYTES), Err(CorruptFrame), "too long");
    }

    #[test]
    fn a_turn_without_messages_sends_nothing() {
        assert!(framed(b"").is_empty());
    }

    #[test]
    fn every_bit_flip_is_detected() {
        let bytes = framed(b"some messages");
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(received(&flipped, 5), Err(CorruptFrame), "bit {bit}");
        }
    }
}
