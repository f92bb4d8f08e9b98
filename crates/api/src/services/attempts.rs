//! Decides what a write reserves. Most transactions return far less than they could, so a write
//! starts with a modest [`Allowance`], and is retried with a larger one if the engine rejects it.

use cored_engine::request::Request;
use cored_store::txn::{Allowance, cost};

use crate::status::Status;
use crate::{Api, Caller};

/// A small write may return this much more than its own size. An update that loses a race returns
/// a value like the one that it would have written.
const SMALL_ROWS_BYTES: usize = 2 << 10;

impl Api {
    /// The allowance for the first attempt of a write, whose encoding has `len_bytes`. It is generous
    /// while little is in flight, so that a retry costs a round trip only when others would wait.
    #[inline]
    pub(crate) fn first_allowance(
        &self,
        caller: &Caller,
        write: &Request,
        len_bytes: usize,
    ) -> Allowance {
        let rows_bytes = write.rows_bytes();
        let small = Allowance::small(SMALL_ROWS_BYTES + len_bytes);
        let may_scan =
            || matches!(write, Request::Txn(_)) && write.work(small) < write.work(Allowance::NONE);
        if rows_bytes == 0 && !may_scan() || !self.queue.view().version.release.has_allowances() {
            return Allowance::NONE;
        }
        if let Some(share) = caller.memory.share()
            && !share.has_slack(rows_bytes, || write.work(Allowance::NONE))
        {
            return small;
        }
        if rows_bytes == 0 { Allowance::NONE } else { self.capped_allowance(rows_bytes) }
    }

    /// Allows `rows_bytes`, or as much as this member has memory for.
    pub(crate) fn capped_allowance(&self, rows_bytes: usize) -> Allowance {
        Allowance::of(rows_bytes.min(self.settings.write_rows_bytes_max))
    }
}

/// The memory to reserve for a write's response, and for the copies that it makes on its way to the
/// log. The reservation for the copies is twice their size, so the response can use it too.
#[inline]
pub(crate) fn reservation_bytes(write: &Request, len_bytes: usize, allowance: Allowance) -> usize {
    let rows_bytes =
        if allowance == Allowance::NONE { write.rows_bytes() } else { allowance.rows_bytes() };
    let kept_values = match write {
        Request::Txn(txn) => cost::kept_puts(txn).len(),
        Request::Put(put) => put.ignore_value.into(),
        _ => 0,
    };
    rows_bytes.max(cost::write_reservation(len_bytes)) + cost::kept_reservation(kept_values)
}

/// Whether an attempt that has failed with `status` may succeed with a larger allowance.
pub(crate) fn has_exceeded(allowance: Allowance, status: &Status) -> bool {
    *status == Status::RESPONSE_TOO_LARGE && allowance.is_limited()
        || *status == Status::TOO_MANY_OPS && allowance.is_small()
}

#[cfg(test)]
mod tests;
