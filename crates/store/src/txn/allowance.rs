//! An *allowance* limits the size of a write's response, and how much the write may read.
//!
//! The size of a response is unknown until its request has been evaluated. Reserving memory for the
//! largest possible response would allow only a few requests in flight. So the client's member
//! reserves a likely size, and sends it along as the allowance. The shard rejects a request that
//! needs more, before it has any effect. The member then reserves more and retries:
//!
//! ```text
//! member   reserves 4 KiB    ─▶ txn, allows 4 KiB   ─▶ shard   finds a row of 50 KiB
//! member                     ◀─ response is too large
//! member   reserves 128 KiB  ─▶ txn, allows 128 KiB ─▶ shard   executes it
//! ```

use super::RESPONSE_BYTES_MAX;

/// Each retry multiplies the allowed bytes of rows by this factor, and allows at least
/// [`RETRY_BYTES_MIN`]. The third retry reaches [`RESPONSE_BYTES_MAX`], so a request is evaluated
/// at most four times.
const RETRY_FACTOR: usize = 16;
const RETRY_BYTES_MIN: usize = 128 << 10;

/// The limits of one attempt to evaluate a write. With the default, [`Allowance::NONE`], only the
/// limits that apply to all writes remain. An allowance is packed into one byte:
///
/// ```text
/// bits 0 to 4   an exponent n: the rows of the response may take 2^n bytes, and so may the values
///               that `ignore_value` keeps; n = 0 sets no limit
/// bit  5        the allowance is *small*: the request's scans may visit only a few keys
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Allowance(u8);

impl Allowance {
    pub const NONE: Allowance = Allowance(0);

    /// The least of the small allowances.
    pub const SMALLEST: Allowance = Allowance(Allowance::SMALL | 1);

    /// The bits of [`Allowance::code`] that can be set.
    pub const CODE_MASK: u8 = 0x3f;

    const SMALL: u8 = 0x20;

    /// Allows `rows_bytes` rounded up to a power of two, up to [`RESPONSE_BYTES_MAX`]. The minimum
    /// is 2, because the exponent 0 means no limit.
    pub fn of(rows_bytes: usize) -> Allowance {
        Allowance(rows_bytes.clamp(2, RESPONSE_BYTES_MAX).next_power_of_two().ilog2() as u8)
    }

    /// Like [`Allowance::of`], but also limits the keys that the request's scans may visit.
    pub fn small(rows_bytes: usize) -> Allowance {
        Allowance(Allowance::of(rows_bytes).0 | Allowance::SMALL)
    }

    /// The encoding for peer messages.
    pub fn code(self) -> u8 {
        self.0
    }

    /// Ignores the bits outside [`Allowance::CODE_MASK`].
    pub fn from_code(code: u8) -> Allowance {
        Allowance(code & Allowance::CODE_MASK)
    }

    pub fn is_small(self) -> bool {
        self.0 & Allowance::SMALL != 0
    }

    /// The most bytes of rows in the response, as [`row_bytes`](super::row_bytes) counts them.
    pub fn rows_bytes(self) -> usize {
        match self.0 & !Allowance::SMALL {
            0 => RESPONSE_BYTES_MAX,
            exponent => RESPONSE_BYTES_MAX.min(1 << exponent),
        }
    }

    /// Whether this allowance can reject a request that [`Allowance::NONE`] would not.
    pub fn is_limited(self) -> bool {
        self.is_small() || self.rows_bytes() < RESPONSE_BYTES_MAX
    }

    /// Whether a write may store `bytes` of existing values again, with `ignore_value`. Always true
    /// unless `is_limited`; `KEPT_BYTES_MAX` is checked separately.
    pub fn may_keep(self, bytes: usize) -> bool {
        !self.is_limited() || bytes <= self.rows_bytes()
    }

    /// The allowance for retrying a request that has exceeded `self`. The result is never small.
    pub fn larger(self) -> Allowance {
        Allowance::of(RETRY_BYTES_MIN.max(RETRY_FACTOR * self.rows_bytes()))
    }
}
