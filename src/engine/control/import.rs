//! On the coordinator: writes the revisions of the cluster that this one follows.
//!
//! Each keeps its number. No other request takes a revision meanwhile, because [`Alarms::refuse`] refuses them, so no
//! keys need latches. Lane 0 logs all of them. The last import ends the state in which this cluster follows.
//!
//! [`Alarms::refuse`]: crate::control::Alarms::refuse

use crate::engine::coordinator::Coordinator;
use crate::engine::operations::claims::Claims;
use crate::engine::reads::all_shards::OperationProgress;
use crate::engine::{Core, Effects, Engine, Origin};
use crate::keys::LaneId;
use crate::request::{Answer, Error, Import, Reply};
use crate::route::ClaimId;
use crate::txn::Refusal;

/// The revisions that are being installed. There is one import at a time.
#[derive(Default)]
pub struct Imports(Option<Claims>);

impl Imports {
    pub fn is_operation(&self, op: ClaimId) -> bool {
        self.0.as_ref().is_some_and(|claims| claims.op == op)
    }

    /// Continues to apply a large revision.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) -> OperationProgress {
        let applied = self.0.take_if(|claims| claims.proceed(core, fx));
        if applied.is_some() { OperationProgress::Ended } else { OperationProgress::Waits }
    }

    /// A shard has installed its part.
    pub fn installed(&mut self, core: &mut Core) -> OperationProgress {
        if !self.0.as_mut().is_some_and(|claims| claims.installed(core)) {
            return OperationProgress::Waits;
        }
        self.0 = None;
        OperationProgress::Ended
    }
}

impl Coordinator {
    /// Begins an import, or refuses it.
    pub fn import(
        &mut self,
        core: &mut Core,
        import: Import,
        origin: Origin,
        fx: &mut Effects,
    ) -> OperationProgress {
        let Import { epoch, first, revisions, users, is_last } = import;
        // Not `core.control`: the last import may be logged already, and not be in effect.
        let follows = self.leading.proposed.follows();
        let is_next = follows && first == core.order.counter().next();
        let refused = if epoch != core.epoch() {
            Some(Error::NoLeader)
        } else if !is_next {
            Some(Refusal::FutureRevision.into())
        } else if self.imports.0.is_some()
            // An import could attach keys to this lease.
            || self.leases.ends.is_any_ending()
            || !core.lane(LaneId(0)).proposals.accept_writes()
        {
            Some(Error::TooManyRequests)
        } else {
            None
        };
        if let Some(error) = refused {
            core.answer_state(origin, Err(error));
            return OperationProgress::Ended;
        }
        let take = |writes| (core.order.take(LaneId(0)), writes);
        let revisions: Vec<_> = revisions.into_iter().map(take).collect();
        let last = revisions.last().map(|(revision, _)| *revision);
        if last.is_some() {
            self.imports.0.insert(Claims::new(core, Vec::new())).log(
                core,
                LaneId(0),
                revisions,
                fx,
            );
        }
        if let Some(users) = users {
            self.leading.proposed.replace_users(core, &mut self.leading.records, origin, &users);
        } else if is_last {
            // From now on leases end here. Each one has its whole time to live, as after a change of the leader.
            self.leases.begin(core);
            self.leading.proposed.end_following(core, &mut self.leading.records, origin);
        } else if let Some(revision) = last {
            core.respond_at(revision, origin, Ok(Answer { revision, reply: Reply::Done }));
        } else {
            core.answer_state(origin, Ok(Reply::Done));
        }
        if last.is_some() { OperationProgress::Waits } else { OperationProgress::Ended }
    }
}

impl Engine {
    /// Whether this cluster follows another one, as this core knows it.
    #[must_use]
    pub fn follows(&self) -> bool {
        self.core.control.alarms.follows()
    }
}
