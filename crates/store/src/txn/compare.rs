//! Evaluates a transaction's compares row by row, so that the rows need not be available together.
//! They can come from several shards in sequence, or from a scan that takes several turns. A
//! compare's result so far is its *verdict*. A transaction's *branch condition* is that all of its
//! own compares hold.

use std::cell::LazyCell;
use std::cmp::Ordering;
use std::collections::HashMap;

use cored_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::request_op::Request;

use super::{Plan, State};
use crate::mvcc::VersionRef;
use crate::types::KeyRange;
use crate::work::Meter;

/// A compare's result over the rows seen so far.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Verdict {
    #[default]
    NoRows,
    Holds,
    Fails,
}

impl Verdict {
    /// Adds a row from the compared range. Returns whether further rows can change the result.
    pub fn add(&mut self, compare: &pb::Compare, row: &VersionRef<'_>) -> bool {
        let holds = *self != Verdict::Fails && row_holds(compare, Some(row));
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

/// The compares of a transaction and of all nested ones, while the shards evaluate them in ascending
/// key order. It knows which of them can still affect the chosen branches:
///
/// ```text
/// if a, b            a has failed in this shard or an earlier one
/// then  if c …       b and c need no rows
/// else  if d …       d does
/// ```
#[derive(Clone, Default, Debug)]
pub(super) struct Compares {
    /// A transaction's own compares precede those of its nested transactions.
    entries: Vec<Entry>,
    conditions: Vec<Condition>,
    pub(super) verdicts: Verdicts,
}

#[derive(Clone, Debug)]
struct Entry {
    compare: pb::Compare,
    /// An index into [`Compares::conditions`].
    condition: usize,
    /// Whether it is known to hold for all of its keys.
    has_held: bool,
}

#[derive(Clone, Debug)]
struct Condition {
    /// `None` for the outermost transaction.
    parent: Option<Branch>,
    /// How many of its compares are not yet known to hold.
    open: usize,
    has_failed: bool,
}

/// The branch that runs if the result of a condition is `is_success`.
#[derive(Clone, Copy, Debug)]
struct Branch {
    condition: usize,
    is_success: bool,
}

impl Condition {
    fn result(&self) -> Option<bool> {
        if self.has_failed {
            Some(false)
        } else if self.open == 0 {
            Some(true)
        } else {
            None
        }
    }
}

impl Compares {
    pub(super) fn of(txn: &pb::TxnRequest) -> Compares {
        let mut compares = Compares::default();
        compares.add(txn, None);
        compares
    }

    fn add(&mut self, txn: &pb::TxnRequest, parent: Option<Branch>) {
        let condition = self.conditions.len();
        self.conditions.push(Condition { parent, open: txn.compare.len(), has_failed: false });
        for compare in &txn.compare {
            self.entries.push(Entry { compare: compare.clone(), condition, has_held: false });
        }
        for is_success in [true, false] {
            for op in super::branch(txn, is_success) {
                if let Some(Request::RequestTxn(nested)) = &op.request {
                    self.add(nested, Some(Branch { condition, is_success }));
                }
            }
        }
    }

    pub(super) fn count(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn get(&mut self, index: usize) -> (&pb::Compare, &mut Verdict) {
        let compare = &self.entries[index].compare;
        (compare, self.verdicts.of(compare))
    }

    /// Whether further rows of the compare at `index` can affect which branches run.
    pub(super) fn is_needed(&self, index: usize) -> bool {
        let entry = &self.entries[index];
        let mut condition = &self.conditions[entry.condition];
        if entry.has_held || condition.has_failed {
            return false;
        }
        while let Some(branch) = condition.parent {
            condition = &self.conditions[branch.condition];
            if condition.result() == Some(!branch.is_success) {
                return false;
            }
        }
        true
    }

    /// Called once a shard has evaluated the compare at `index`. The keys below `visited_end` have
    /// been visited, or all keys if it is `None`.
    pub(super) fn settle(&mut self, index: usize, visited_end: Option<&[u8]>) {
        let Entry { compare, condition, has_held } = &mut self.entries[index];
        debug_assert!(!*has_held, "a compare is evaluated after its result is known");
        let keys = KeyRange::from_request(&compare.key, &compare.range_end);
        let is_complete = match (keys.end.as_deref(), visited_end) {
            (_, None) => true,
            (None, Some(_)) => false,
            (Some(end), Some(visited_end)) => end <= visited_end || keys.is_empty(),
        };
        let verdict = *self.verdicts.of(compare);
        if !is_complete && verdict != Verdict::Fails {
            return;
        }
        let condition = &mut self.conditions[*condition];
        if verdict.holds(compare) {
            *has_held = true;
            condition.open -= 1;
        } else {
            condition.has_failed = true;
        }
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
    // Unless another row has failed, report the compare as satisfied, so that the later compares run
    // too and request their values in the same attempt.
    if has_missed { verdict != Verdict::Fails } else { verdict.holds(compare) }
}

/// Whether a compare needs the values of its rows, and not only their metadata.
pub fn reads_value(compare: &pb::Compare) -> bool {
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
