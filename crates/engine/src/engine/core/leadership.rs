//! What a core knows only while its member leads. A role change replaces it as a whole.

use std::collections::{BTreeMap, BTreeSet};

use cored_store::types::{CoreId, Position};

#[derive(Default)]
pub struct Leadership {
    /// The position counter after this core logged the no-ops that follow a membership change. A
    /// member that reaches this position knows the new membership. The reply to a `ReadIndex`
    /// request therefore waits for this position (R14).
    pub configured_at: Position,
    /// For each core, the members that lag too far behind in its lanes to take over quickly. The
    /// coordinator tracks all cores. Any other core keeps only its own set, to detect when the set
    /// changes and must be reported to the coordinator.
    behind: BTreeMap<CoreId, BTreeSet<u64>>,
}

impl Leadership {
    /// Records the members that lag far behind in the lanes of `core`. Returns true if the set has
    /// changed, or is that core's first.
    pub fn note_behind(&mut self, core: CoreId, members: &BTreeSet<u64>) -> bool {
        let previous = self.behind.insert(core, members.clone());
        previous.as_ref() != Some(members)
    }

    /// Whether `member` lags far behind on any core.
    pub fn is_behind(&self, member: u64) -> bool {
        self.behind.values().any(|members| members.contains(&member))
    }
}
