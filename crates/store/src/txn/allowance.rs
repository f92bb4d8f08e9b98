//! What a write may produce and read. The size of a response is unknown until its request has been
//! evaluated, and reserving the largest possible one would leave few requests in flight. So the
//! client's member reserves what is likely, and the shard rejects a request that needs more, before
//! it has any effect. The member then reserves more and retries:
//!
//! ```text
//! member   reserves 4 KiB    ─▶ txn, small, 4 KiB ─▶ shard   finds a row of 50 KiB
//! member                     ◀─ response is too large
//! member   reserves 128 KiB  ─▶ txn, 128 KiB      ─▶ shard   executes it
//! ```

use cored_proto::etcdserverpb as pb;

use super::{RESPONSE_BYTES_MAX, cost};
use crate::limits::Limits;

/// The keys that a small transaction may visit for each unit of its [work](cost::txn_work). A scan
/// in any other transaction may visit as many per unit in one turn.
const KEYS_PER_WORK: usize = 512;

/// A retry allows this many times the rows, and at least [`RETRY_BYTES_MIN`]. A request is thus
/// evaluated at most four times.
const RETRY_FACTOR: usize = 16;
const RETRY_BYTES_MIN: usize = 128 << 10;

/// A cross-shard transaction gathers more rows than it returns, up to this factor.
const GATHERED_FACTOR: usize = 4;

/// The limits of one attempt to evaluate a write. The default sets none beyond those of all writes.
///
/// ```text
/// bits 0 to 4   the rows of the response have at most 2^n bytes, and so do the values that
///               `ignore_value` keeps; 0 sets no limit
/// bit  5        the request is *small*: its scans visit few keys
/// ```
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Allowance(u8);

impl Allowance {
    pub const NONE: Allowance = Allowance(0);

    /// The bits of [`Allowance::code`] that can be set.
    pub const CODE_MASK: u8 = 0x3f;

    const SMALL: u8 = 0x20;

    /// Allows at least `rows_bytes`, up to [`RESPONSE_BYTES_MAX`].
    pub fn of(rows_bytes: usize) -> Allowance {
        Allowance(rows_bytes.clamp(2, RESPONSE_BYTES_MAX).next_power_of_two().ilog2() as u8)
    }

    pub fn small(rows_bytes: usize) -> Allowance {
        Allowance(Allowance::of(rows_bytes).0 | Allowance::SMALL)
    }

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

    /// Whether it can reject a request that [`Allowance::NONE`] would not.
    pub fn is_limited(self) -> bool {
        self.is_small() || self.rows_bytes() < RESPONSE_BYTES_MAX
    }

    /// Whether a write may store `bytes` of existing values again, with `ignore_value`.
    pub fn may_keep(self, bytes: usize) -> bool {
        !self.is_limited() || bytes <= self.rows_bytes()
    }

    /// The allowance for the retry of a request that has exceeded this one.
    pub fn larger(self) -> Allowance {
        Allowance::of(RETRY_BYTES_MIN.max(RETRY_FACTOR * self.rows_bytes()))
    }

    /// The most keys that `txn` may visit.
    pub(super) fn work_keys(self, txn: &pb::TxnRequest) -> usize {
        if self.is_small() { KEYS_PER_WORK * cost::txn_work(txn, self) } else { usize::MAX }
    }

    /// The limits within which `txn` gathers rows from several shards.
    pub fn restrict(self, txn: &pb::TxnRequest, mut limits: Limits) -> Limits {
        if self.is_limited() {
            limits.txn_work_keys = limits.txn_work_keys.min(self.work_keys(txn));
            limits.txn_read_bytes = limits.txn_read_bytes.min(GATHERED_FACTOR * self.rows_bytes());
        }
        limits
    }
}
