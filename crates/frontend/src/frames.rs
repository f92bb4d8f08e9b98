//! Presents a stream's queued messages as consecutive gRPC frames, without copying them first.

use std::collections::VecDeque;

use bytes::Buf;
use cored_api::stream::MessageRun;

/// Size of a gRPC frame header: one byte of flags and four bytes of message length.
pub(super) const FRAME_HEAD_BYTES: usize = 5;

const HEAD_BYTES_MAX: usize = FRAME_HEAD_BYTES + MessageRun::START_BYTES_MAX;

#[derive(Debug)]
pub(super) struct FramedRuns {
    /// Its first message is the current one.
    run: MessageRun,
    later: VecDeque<MessageRun>,
    /// The current frame's bytes before [`MessageRun::rest`].
    head: [u8; HEAD_BYTES_MAX],
    head_len: usize,
    frame_len: usize,
    /// How many bytes of the current frame have been consumed.
    offset: usize,
    remaining: usize,
}

/// The frame header of an uncompressed message.
pub(super) fn frame_head(len_bytes: u32) -> [u8; FRAME_HEAD_BYTES] {
    let len = len_bytes.to_be_bytes();
    [0, len[0], len[1], len[2], len[3]]
}

/// The length of the run's frames.
pub(super) fn framed_len(run: &MessageRun) -> usize {
    run.count() * FRAME_HEAD_BYTES + run.len_bytes()
}

impl FramedRuns {
    pub(super) fn new(run: MessageRun, later: VecDeque<MessageRun>) -> FramedRuns {
        let remaining = framed_len(&run) + later.iter().map(framed_len).sum::<usize>();
        let head = [0; HEAD_BYTES_MAX];
        let mut runs =
            FramedRuns { run, later, head, head_len: 0, frame_len: 0, offset: 0, remaining };
        runs.begin_frame();
        runs
    }

    fn begin_frame(&mut self) {
        let mut unused = &mut self.head[FRAME_HEAD_BYTES..];
        self.run.put_start(&mut unused);
        self.head_len = HEAD_BYTES_MAX - unused.len();
        self.frame_len = self.head_len + self.run.rest().len();
        let message_len = self.frame_len - FRAME_HEAD_BYTES;
        self.head[..FRAME_HEAD_BYTES].copy_from_slice(&frame_head(message_len as u32));
    }
}

impl Buf for FramedRuns {
    #[inline]
    fn remaining(&self) -> usize {
        self.remaining
    }

    #[inline]
    fn chunk(&self) -> &[u8] {
        match self.offset.checked_sub(self.head_len) {
            Some(offset) => &self.run.rest()[offset..],
            None => &self.head[self.offset..self.head_len],
        }
    }

    #[inline]
    fn advance(&mut self, count: usize) {
        self.remaining = self.remaining.checked_sub(count).expect("that many bytes remain");
        self.offset += count;
        while self.offset >= self.frame_len && (self.remaining > 0 || self.offset > self.frame_len)
        {
            self.offset -= self.frame_len;
            if !self.run.advance() {
                self.run = self.later.pop_front().expect("more bytes follow this frame");
            }
            self.begin_frame();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    #[test]
    fn the_frames_can_be_consumed_in_steps_of_any_size() {
        let expected = b"\0\0\0\0\x02ab\0\0\0\0\0\0\0\0\0\x03cde";
        let run = |message: &'static [u8]| MessageRun::from(Bytes::from_static(message));
        for step in 1..=expected.len() {
            let mut frames = FramedRuns::new(run(b"ab"), [run(b""), run(b"cde")].into());
            for rest in expected.chunks(step) {
                assert!(rest.starts_with(frames.chunk()) || frames.chunk().starts_with(rest));
                assert!(!frames.chunk().is_empty());
                frames.advance(rest.len());
            }
            assert_eq!((frames.remaining(), frames.chunk()), (0, &[][..]));
        }
    }
}
