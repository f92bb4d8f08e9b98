//! The leader's view of which members lag too far behind to take over quickly.

use std::collections::{BTreeMap, BTreeSet};

use cored_store::types::CoreId;

/// For each core, the members that lag far behind in its lanes. The coordinator tracks all cores.
/// Any other core keeps only its own set, to detect when the set changes and must be reported to
/// the coordinator.
#[derive(Default)]
pub struct LaggingMembers {
    by_core: BTreeMap<CoreId, BTreeSet<u64>>,
}

impl LaggingMembers {
    /// Replaces the set of `core`. Returns true if the set has changed, or is that core's first.
    pub fn update(&mut self, core: CoreId, members: &BTreeSet<u64>) -> bool {
        let previous = self.by_core.insert(core, members.clone());
        previous.as_ref() != Some(members)
    }

    /// Whether `member` lags on any core.
    pub fn contains(&self, member: u64) -> bool {
        self.by_core.values().any(|members| members.contains(&member))
    }
}
