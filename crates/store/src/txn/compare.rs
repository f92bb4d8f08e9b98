//! Evaluates a transaction's compares row by row, so that the rows need not be available together.
//! They can come from several shards in sequence, or from a scan that takes several turns. A
//! compare's result so far is its *verdict*.

use std::cell::LazyCell;
use std::cmp::Ordering;
use std::collections::HashMap;

use cored_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::{Plan, State};
use crate::mvcc::VersionRef;
use crate::types::KeyRange;
use crate::work::Meter;

/// A compare's result over the rows seen so far.
#[derive(Clone, Copy, Default, Debug)]
pub enum Verdict {
    #[default]
    NoRows,
    Holds,
    Fails,
}

impl Verdict {
    /// Adds a row from the compared range. Returns whether further rows can change the result.
    pub fn add(&mut self, compare: &pb::Compare, row: &VersionRef<'_>) -> bool {
        let holds = !matches!(self, Verdict::Fails) && row_holds(compare, Some(row));
        *self = if holds { Verdict::Holds } else { Verdict::Fails };
        holds
    }

    /// Like [`Verdict::add`]. If the compare reads the row's value, this also charges `meter` for
    /// it.
    pub fn add_metered(
        &mut self,
        compare: &pb::Compare,
        row: &VersionRef<'_>,
        meter: &Meter,
    ) -> bool {
        if reads_value(compare) {
            meter.bytes(row.value.len());
        }
        self.add(compare, row)
    }

    /// The final result. A range without rows is treated as one missing key, whose integer fields
    /// are 0 and whose value fails every comparison.
    pub fn holds(self, compare: &pb::Compare) -> bool {
        match self {
            Verdict::NoRows => row_holds(compare, None),
            Verdict::Holds => true,
            Verdict::Fails => false,
        }
    }
}

/// The verdicts of a transaction whose rows are spread over several shards or turns.
#[derive(Clone, Default, Debug)]
pub struct Verdicts(HashMap<pb::Compare, Verdict>);

impl Verdicts {
    /// Returns a compare's verdict, creating it if needed.
    pub fn of(&mut self, compare: &pb::Compare) -> &mut Verdict {
        self.0.entry(compare.clone()).or_default()
    }

    /// Chooses the branches. A transaction's compares after the first failing one are ignored.
    pub fn choose(&self, txn: &pb::TxnRequest) -> Plan {
        let verdict = |compare: &pb::Compare| self.0.get(compare).copied().unwrap_or_default();
        super::choose(txn, &|compare| verdict(compare).holds(compare))
    }
}

/// Evaluates a compare in one call. `state` must have all keys in the compared range.
pub(super) fn holds(state: &impl State, compare: &pb::Compare, meter: &Meter) -> bool {
    let mut verdict = Verdict::default();
    let range = LazyCell::new(|| KeyRange::from_request(&compare.key, &compare.range_end));
    let mut has_missed = false;
    let mut add = |row| {
        let with_value = if reads_value(compare) { state.read_value(row) } else { Some(row) };
        let Some(with_value) = with_value else {
            // The value is on the disk. Continue, so that this attempt also requests the values of
            // the next rows.
            has_missed = true;
            return meter.bytes(row.value.len());
        };
        verdict.add_metered(compare, &with_value, meter)
    };
    if !compare.range_end.is_empty() {
        state.scan(&range, None, meter, &mut add);
    } else if let Some(row) = state.get(&compare.key)
        && !meter.is_exhausted()
    {
        add(row);
    }
    // If a value was not in memory, this result is discarded and the transaction is retried (R17).
    // Report the compare as satisfied, so that the later compares run too and request their values
    // in the same attempt.
    has_missed || verdict.holds(compare)
}

/// Whether a compare needs the values of its rows, and not only their metadata.
pub(super) fn reads_value(compare: &pb::Compare) -> bool {
    compare.target == CompareTarget::Value as i32
}

/// Whether a key (`None` if missing) satisfies a compare. As in etcd, an unknown target compares
/// equal to everything, and an unknown operator is always satisfied.
fn row_holds(compare: &pb::Compare, row: Option<&VersionRef<'_>>) -> bool {
    let union = compare.target_union.as_ref();
    // If the operand's type does not match the target, such as a lease ID for a comparison of
    // versions, the operand counts as 0.
    let operand = match (CompareTarget::try_from(compare.target), union) {
        (Ok(CompareTarget::Version), Some(TargetUnion::Version(operand)))
        | (Ok(CompareTarget::Create), Some(TargetUnion::CreateRevision(operand)))
        | (Ok(CompareTarget::Mod), Some(TargetUnion::ModRevision(operand)))
        | (Ok(CompareTarget::Lease), Some(TargetUnion::Lease(operand))) => *operand,
        _ => 0,
    };
    let number = |field: fn(&VersionRef<'_>) -> i64| row.map_or(0, field).cmp(&operand);
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => match (row, union) {
            (None, _) => return false,
            (Some(row), Some(TargetUnion::Value(value))) => row.value.bytes().cmp(value.as_ref()),
            // A missing operand is the empty value, just as a missing integer is 0.
            (Some(row), _) => row.value.bytes().cmp(&[]),
        },
        Ok(CompareTarget::Version) => number(|row| row.version),
        Ok(CompareTarget::Create) => number(|row| row.create.0),
        Ok(CompareTarget::Mod) => number(|row| row.modified.0),
        Ok(CompareTarget::Lease) => number(|row| row.lease.0),
        Err(_) => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
