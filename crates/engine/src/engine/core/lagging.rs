//! The leader's view of which members lag too far behind to take over quickly.

use std::collections::{BTreeMap, BTreeSet};

use cored_store::types::CoreId;

/// For each core, the members that lag far behind in its lanes. The coordinator tracks all cores.
/// Any other core tracks only itself, so that it reports only changes.
#[derive(Default)]
pub struct LaggingMembers {
    by_core: BTreeMap<CoreId, BTreeSet<u64>>,
}

impl LaggingMembers {
    /// Replaces the report of `core`. Returns whether it is the first, or differs from the last.
    pub fn update(&mut self, core: CoreId, members: &BTreeSet<u64>) -> bool {
        let previous = self.by_core.insert(core, members.clone());
        previous.as_ref() != Some(members)
    }

    /// Whether `member` lags on any core.
    pub fn contains(&self, member: u64) -> bool {
        self.by_core.values().any(|members| members.contains(&member))
    }
}
