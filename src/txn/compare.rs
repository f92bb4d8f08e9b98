//! Evaluates compares. Their rows can come from one shard, from several shards in turn, or in slices.

use std::cmp::Ordering;
use std::collections::HashMap;

use cored_proto::etcdserverpb as pb;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};

use super::Plan;
use crate::mvcc::VersionRef;

/// What the rows that were seen so far say about one compare.
#[derive(Clone, Copy, Default, Debug)]
pub enum Verdict {
    /// No row was seen.
    #[default]
    NoRows,
    /// All rows satisfy the compare.
    Holds,
    /// At least one row does not.
    Fails,
}

impl Verdict {
    /// Adds a row of the compared range. Returns whether more rows can change the result.
    pub fn add(&mut self, compare: &pb::Compare, row: &VersionRef<'_>) -> bool {
        let holds = !matches!(self, Verdict::Fails) && row_holds(compare, Some(row));
        *self = if holds { Verdict::Holds } else { Verdict::Fails };
        holds
    }

    /// The result after all rows. A range without keys is compared like one missing key: its numbers are 0, and
    /// every comparison of its value is false.
    #[must_use]
    pub fn holds(self, compare: &pb::Compare) -> bool {
        match self {
            Verdict::NoRows => row_holds(compare, None),
            Verdict::Holds => true,
            Verdict::Fails => false,
        }
    }
}

/// The verdicts for the compares of a transaction whose rows are not all in one place.
#[derive(Clone, Default, Debug)]
pub struct Verdicts(HashMap<pb::Compare, Verdict>);

impl Verdicts {
    /// The verdict for a compare, to add rows to it.
    pub fn of(&mut self, compare: &pb::Compare) -> &mut Verdict {
        self.0.entry(compare.clone()).or_default()
    }

    /// Chooses the branches. The compares of a transaction after the first one that fails need no verdict.
    #[must_use]
    pub fn choose(&self, txn: &pb::TxnRequest) -> Plan {
        let verdict = |compare: &pb::Compare| self.0.get(compare).copied().unwrap_or_default();
        super::choose(txn, &|compare| verdict(compare).holds(compare))
    }
}

/// Whether a key, or a missing key (`None`), satisfies a comparison. As in etcd, an unknown target is equal to
/// every value, and an unknown result is always satisfied.
fn row_holds(compare: &pb::Compare, row: Option<&VersionRef<'_>>) -> bool {
    let union = compare.target_union.as_ref();
    let number = |mine: fn(&VersionRef<'_>) -> i64, theirs: Option<i64>| {
        row.map_or(0, mine).cmp(&theirs.unwrap_or(0))
    };
    let ordering = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Value) => match (row, union) {
            (None, _) => return false,
            (Some(row), Some(TargetUnion::Value(value))) => row.value.cmp(value.as_ref()),
            // If the request has no value, it is empty, as a missing number is 0.
            (Some(row), _) => row.value.cmp(&[]),
        },
        Ok(CompareTarget::Version) => number(
            |row| row.version,
            match union {
                Some(TargetUnion::Version(version)) => Some(*version),
                _ => None,
            },
        ),
        Ok(CompareTarget::Create) => number(
            |row| row.create.0,
            match union {
                Some(TargetUnion::CreateRevision(revision)) => Some(*revision),
                _ => None,
            },
        ),
        Ok(CompareTarget::Mod) => number(
            |row| row.modified.0,
            match union {
                Some(TargetUnion::ModRevision(revision)) => Some(*revision),
                _ => None,
            },
        ),
        Ok(CompareTarget::Lease) => number(
            |row| row.lease.0,
            match union {
                Some(TargetUnion::Lease(lease)) => Some(*lease),
                _ => None,
            },
        ),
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
