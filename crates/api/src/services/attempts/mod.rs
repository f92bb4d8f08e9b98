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
        let mut rows_bytes = write.rows_bytes();
        if write.kept_values() > 0 {
            rows_bytes = rows_bytes.max(cost::KEPT_VALUE_BYTES);
        }
        let small = Allowance::small(SMALL_ROWS_BYTES + len_bytes);
        let may_scan =
            || matches!(write, Request::Txn(_)) && write.work(small) < write.work(Allowance::NONE);
        if rows_bytes == 0 && !may_scan() {
            return Allowance::NONE;
        }
        if let Some(share) = caller.memory.share()
            && !share.has_slack(rows_bytes, || write.work(Allowance::NONE))
        {
            return small;
        }
        if rows_bytes == 0 {
            return Allowance::NONE;
        }
        Allowance::of(rows_bytes.min(self.settings.write_rows_bytes_max))
    }

    /// The allowance for another attempt of `write`, which has failed with `status`, if a larger one
    /// can help.
    pub(crate) fn next_allowance(
        &self,
        write: &Request,
        allowance: Allowance,
        status: &Status,
    ) -> Option<Allowance> {
        let mut bytes_max = self.settings.write_rows_bytes_max;
        if *status == Status::REQUEST_TOO_LARGE {
            if write.kept_values() == 0 {
                return None;
            }
            // Any single value that a client could write must fit.
            bytes_max = bytes_max.max(self.settings.max_request_bytes);
        }
        // A put has only one row, which cannot be deferred.
        if matches!(write, Request::Put(_)) {
            bytes_max = usize::MAX;
        }
        let larger = Allowance::of(allowance.larger().rows_bytes().min(bytes_max));
        if allowance.is_small() || larger.rows_bytes() > allowance.rows_bytes() {
            return Some(larger);
        }
        None
    }
}

/// The memory to reserve for a write's response, and for the copies that it makes on its way to the
/// log. The reservation for the copies is twice their size, so the response can use it too.
#[inline]
pub(crate) fn reservation_bytes(write: &Request, len_bytes: usize, allowance: Allowance) -> usize {
    let rows_bytes =
        if allowance == Allowance::NONE { write.rows_bytes() } else { allowance.rows_bytes() };
    let kept_bytes = cost::kept_bytes(write.kept_values(), allowance);
    rows_bytes.max(cost::write_reservation(len_bytes + kept_bytes))
}

/// Whether an attempt that has failed with `status` may succeed with a larger allowance.
pub(crate) fn has_exceeded(allowance: Allowance, status: &Status) -> bool {
    let is_too_large = [Status::RESPONSE_TOO_LARGE, Status::REQUEST_TOO_LARGE].contains(status);
    is_too_large && allowance.is_limited()
        || *status == Status::TOO_MANY_OPS && allowance.is_small()
}

#[cfg(test)]
mod tests;
