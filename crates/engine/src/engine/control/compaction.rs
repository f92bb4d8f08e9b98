//! Runs compactions on the coordinator, for clients and on the automatic schedule: validates the
//! revision, logs a control record, and responds. `gc` then removes the old versions.

use cored_proto::compaction::Retention;
use cored_store::redo::Control;
use cored_store::txn::TxnError;
use cored_store::types::{CoreId, Revision};

use super::auto_compact::AutoCompact;
use super::records::{ControlRecords, OnEffect};
use crate::engine::turn::{Effects, LogEvent, Step};
use crate::engine::{core::Core, message::Origin};
use crate::request::{Error, Reply, ReplyBody, Request};

pub struct Compaction {
    /// On the leader, the latest compaction that was logged. It may not be in effect yet.
    latest: Revision,
    /// The clients that requested a `physical` compaction and are waiting for garbage collection,
    /// each with the revision of its compaction.
    physical: Vec<(Revision, Origin)>,
    /// For each core, the revision up to which it has collected the garbage. Versions that pinned
    /// reads still need may remain.
    collected: Vec<Revision>,
    /// `None` if automatic compaction is disabled.
    pub schedule: Option<AutoCompact>,
}

impl Compaction {
    pub fn new(core_count: u16, auto_compaction: Option<Retention>) -> Compaction {
        Compaction {
            latest: Revision::NEVER,
            physical: Vec::new(),
            collected: vec![Revision::ZERO; usize::from(core_count)],
            schedule: auto_compaction.map(AutoCompact::new),
        }
    }

    /// Called on becoming leader, with the revision of the last compaction.
    pub fn begin(&mut self, compacted: Revision) {
        self.latest = compacted;
    }

    /// Drops the waiting clients and the compaction in progress when the epoch ends.
    pub fn leave(&mut self) {
        self.physical.clear();
        if let Some(schedule) = &mut self.schedule {
            schedule.stop();
        }
    }

    /// Keeps the schedule up to date without compacting, on a follower or a standby.
    pub fn watch(&mut self, core: &Core) {
        if let Some(schedule) = &mut self.schedule {
            schedule.watch(core.now_ms(), core.revision());
        }
    }

    /// Handles a client's compaction. With `physical`, the reply waits for garbage collection.
    pub fn compact(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        origin: Origin,
        at: Revision,
        physical: bool,
    ) {
        let then = if physical {
            OnEffect::Collect(at, origin)
        } else {
            OnEffect::Reply(origin, Ok(ReplyBody::Done))
        };
        if let Err(error) = self.log(core, records, at, then) {
            // The rejection may be due to a compaction that is logged but not yet committed, so the
            // error waits until that compaction is in effect (R1).
            core.reply_after_writes(origin, Err(error));
        }
    }

    /// Logs a compaction at revision `at`, unless `at` is already compacted or is in the future.
    fn log(
        &mut self,
        core: &mut Core,
        records: &mut ControlRecords,
        at: Revision,
        then: OnEffect,
    ) -> Result<(), Error> {
        let current = core.revision();
        if at <= self.latest {
            return Err(TxnError::Compacted.into());
        }
        if at > current {
            return Err(TxnError::FutureRevision.into());
        }
        self.latest = at;
        records.log(core, Control::Compact(at), then);
        Ok(())
    }

    /// Starts an automatic compaction if one is due.
    pub fn tick(&mut self, core: &mut Core, records: &mut ControlRecords, fx: &mut Effects) {
        let now_ms = core.now_ms();
        let current = core.revision();
        if core.control.standby.is_active {
            return self.watch(core);
        }
        let Some(schedule) = &mut self.schedule else { return };
        let Some(at) = schedule.due(now_ms, current) else { return };
        self.report_step(at, Step::Starting, fx);
        let request = Request::Compact { revision: at.0, physical: false };
        let logged = match core.control.rejection(&request) {
            Some(error) => Err(error),
            None => self.log(core, records, at, OnEffect::AutoCompacted { at, began_ms: now_ms }),
        };
        match logged {
            Ok(()) => {}
            // A client has already compacted up to this revision or a later one.
            Err(Error::Rejected(TxnError::Compacted)) => self.auto_compacted(core, at, now_ms, fx),
            Err(error) => {
                let schedule =
                    self.schedule.as_mut().expect("the schedule started this compaction");
                schedule.ended(at, false, now_ms, current);
                let retry_ms = schedule.interval_ms();
                self.report_step(at, Step::Failed { error, retry_ms }, fx);
            }
        }
    }

    /// Called when the automatic compaction at revision `at` has taken effect.
    pub fn auto_compacted(&mut self, core: &Core, at: Revision, began_ms: u64, fx: &mut Effects) {
        let now_ms = core.now_ms();
        let current = core.revision();
        if let Some(schedule) = &mut self.schedule {
            schedule.ended(at, true, now_ms, current);
        }
        self.report_step(at, Step::Completed { took_ms: now_ms - began_ms }, fx);
    }

    fn report_step(&self, at: Revision, step: Step, fx: &mut Effects) {
        if let Some(schedule) = &self.schedule {
            fx.log_events.push(LogEvent::AutoCompaction {
                at,
                retention: schedule.retention(),
                step,
            });
        }
    }

    /// Responds to `origin` once all cores have collected garbage up to revision `at`.
    pub fn reply_when_collected(
        &mut self,
        core: &mut Core,
        at: Revision,
        origin: Origin,
        fx: &mut Effects,
    ) {
        self.physical.push((at, origin));
        self.reply_physical(core, fx);
    }

    /// Records that a core has finished its garbage collection up to revision `upto`.
    pub fn collected(&mut self, core: &mut Core, from: CoreId, upto: Revision, fx: &mut Effects) {
        let known = &mut self.collected[usize::from(from.0)];
        *known = upto.max(*known);
        self.reply_physical(core, fx);
    }

    fn reply_physical(&mut self, core: &mut Core, fx: &mut Effects) {
        let revision = core.revision();
        let everywhere = self.collected.iter().copied().min().unwrap_or(Revision::ZERO);
        for (_, origin) in self.physical.extract_if(.., |(at, _)| *at <= everywhere) {
            core.respond(origin, Ok(Reply { revision, body: ReplyBody::Done }), fx);
        }
    }
}
