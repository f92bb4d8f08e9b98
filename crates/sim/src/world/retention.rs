//! Checks that automatic compaction keeps the history that its setting promises, and discards the
//! rest.

use std::collections::BTreeMap;

use cored_proto::compaction::Retention;
use cored_store::types::Revision;

use super::World;
use super::finish::EarlyStop;

pub(super) struct RetentionChecker {
    retention: Option<Retention>,
    /// When a member's watermark was first at each revision.
    reached_ms: BTreeMap<Revision, u64>,
}

impl RetentionChecker {
    pub(super) fn new(retention: Option<Retention>) -> RetentionChecker {
        RetentionChecker { retention, reached_ms: BTreeMap::new() }
    }

    pub(super) fn record(&mut self, watermark: Revision, now_ms: u64) {
        if self.retention.is_some() {
            self.reached_ms.entry(watermark).or_insert(now_ms);
        }
    }

    /// Called when a member starts an automatic compaction at `at`.
    pub(super) fn check(&self, at: Revision, now_ms: u64) {
        let is_due = match self.retention.expect("only then does a member compact by itself") {
            Retention::Revisions(kept) => {
                self.reached_ms.range(Revision(at.0 + kept)..).next().is_some()
            }
            Retention::Period { ms } => {
                self.reached_ms.range(at..).any(|(_, reached_ms)| reached_ms + ms <= now_ms)
            }
        };
        assert!(is_due, "an automatic compaction at {at} discards history that is to be retained");
    }
}

impl World {
    /// With a retention period, the history of an idle cluster must be compacted at its revision.
    pub(super) fn check_history_is_compacted(&mut self) -> Result<(), EarlyStop> {
        if !matches!(self.retention.retention, Some(Retention::Period { .. })) {
            return Ok(());
        }
        let revision = self.invariants.history.latest().at.revision;
        self.work_until("the history is not compacted automatically", |world| {
            world.invariants.history.latest().control.compacted >= revision
        })?;
        self.run_until_idle()
    }
}
