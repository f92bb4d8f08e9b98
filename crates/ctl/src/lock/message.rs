//! What a holder and its guard tell each other. Both run the same binary, so the format has no version.

use std::time::Duration;

use super::signals::Signal;
use super::validity::Validity;

/// A tag and two values, of 8 bytes each.
pub type Frame = [u8; 24];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Message {
    /// To the guard: the lease was renewed, or the lock is lost.
    Valid(Validity),
    /// To the guard: the holder has received a signal.
    Signal(Signal),
    /// From the guard: the command has exited, but processes that it has started still run.
    Lingering,
    /// From the guard: the work has ended, and the command had this wait status.
    Exited(i32),
    /// From the guard: the command did not start, with this error number.
    NotStarted(i32),
    /// From the guard: it has terminated the work, because the lock was no longer valid.
    Expired,
}

impl Message {
    pub fn encode(self) -> Frame {
        let ms = |time: Duration| time.as_millis() as i64;
        let words: [i64; 3] = match self {
            Message::Valid(it) => [0, ms(it.terminate_at), ms(it.kill_at)],
            Message::Signal(it) => [1, it.number.into(), it.is_from_keyboard.into()],
            Message::Lingering => [2, 0, 0],
            Message::Exited(status) => [3, status.into(), 0],
            Message::NotStarted(errno) => [4, errno.into(), 0],
            Message::Expired => [5, 0, 0],
        };
        words.map(i64::to_le_bytes).as_flattened().try_into().expect("three words")
    }

    pub fn decode(frame: Frame) -> Option<Message> {
        let [tag, a, b] = [0, 1, 2].map(|index| i64::from_le_bytes(frame.as_chunks().0[index]));
        let time = |ms: i64| Duration::from_millis(ms as u64);
        Some(match tag {
            0 => Message::Valid(Validity { terminate_at: time(a), kill_at: time(b) }),
            1 => Message::Signal(Signal { number: a as i32, is_from_keyboard: b != 0 }),
            2 => Message::Lingering,
            3 => Message::Exited(a as i32),
            4 => Message::NotStarted(a as i32),
            5 => Message::Expired,
            _ => return None,
        })
    }
}
