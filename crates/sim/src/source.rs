//! The source cluster of a simulated standby, and the replicator that runs on each standby member
//! to import the source's revisions. To take over, a replicator *fences* the source: it raises an
//! alarm there that blocks writes.
//!
//! The source is only a model: it executes each request immediately and loses nothing.
//! [`Replicator`] mirrors the steps and engine requests of `src/follow`, which cannot run here
//! because it needs sockets and clocks.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;
use cored_engine::order::Order;
use cored_engine::request::{Error, Import, Reply, ReplyBody, Request};
use cored_store::limits::Limits;
use cored_store::redo::Chunks;
use cored_store::redo::{Change, Write};
use cored_store::txn::TxnError;
use cored_store::types::{LeaseId, Revision};

use super::checker::{States, Violation, as_txn, keys_of_lease};

const IMPORT_REVISIONS: usize = 5;

/// The cluster that the standby replicates from.
#[derive(Default)]
pub(super) struct Source {
    states: States,
    leases: BTreeMap<LeaseId, i64>,
    compacted: Revision,
    /// The IDs of the alarms that replicators have raised to block writes.
    fences: BTreeSet<u64>,
    attempts: u64,
    pub(super) is_takeover_requested: bool,
    /// The standby's leases at takeover, once a replicator knows that it succeeded.
    taken_over: Option<BTreeSet<LeaseId>>,
}

impl Source {
    /// Executes a client request, unless it is rejected. Never compacts above `imported`, since the
    /// standby would then have to copy the source again.
    pub(super) fn serve(&mut self, request: &Request, imported: Revision) {
        if !self.is_serving() {
            return;
        }
        let latest = self.states.latest();
        let writes = match request {
            Request::LeaseGrant { id, ttl_s, .. } => {
                self.leases.entry(*id).or_insert(*ttl_s);
                return;
            }
            Request::LeaseRevoke { id, .. } => {
                self.leases.remove(id);
                let rows = self.states.at(latest).expect("the latest revision");
                let delete = |key: &Bytes| Write { key: key.clone(), change: Change::Delete };
                keys_of_lease(rows, *id).map(delete).collect()
            }
            Request::Compact { revision, .. } => {
                self.compacted = self.compacted.max(imported.min(Revision(*revision)));
                return;
            }
            request => {
                let Some(txn) = as_txn(request) else { return };
                let leases = self.leases.keys().copied().collect();
                // A rejected transaction changes nothing.
                self.states.execute(&txn, latest, leases).map_or(Vec::new(), |(_, writes)| writes)
            }
        };
        if !writes.is_empty() {
            self.states.push(writes);
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        self.fences.is_empty()
    }

    pub(super) fn set_fence(&mut self, id: u64, on: bool) {
        if on {
            self.fences.insert(id);
        } else {
            self.fences.remove(&id);
        }
    }

    /// Checks that a promoted standby has all the source's leases and revisions. It may have an
    /// extra lease, granted late after an abandoned attempt, which has no keys and will expire.
    pub(super) fn check(&self, here: &States) -> Result<(), Violation> {
        let leases: BTreeSet<LeaseId> = self.leases.keys().copied().collect();
        if let Some(taken) = self.taken_over.as_ref().filter(|taken| !leases.is_subset(taken)) {
            let text = format!("the source has the leases {leases:?}, not {taken:?}");
            return Err(Violation::new(text));
        }
        for (at, writes) in &self.states.writes {
            if here.writes.get(at) != Some(writes) {
                let here = here.writes.get(at);
                let text = format!("the source has written {writes:?} at {at}, and not {here:?}");
                return Err(Violation::new(text));
            }
        }
        Ok(())
    }
}

/// A call that the replicator is waiting on.
pub(super) enum Call {
    Own(Request),
    /// Raise or clear an alarm at the source.
    Fence {
        id: u64,
        on: bool,
    },
}

#[derive(Default)]
enum Slot {
    #[default]
    Empty,
    Call(Call),
    Reply(Result<Reply, Error>),
}

/// One member's replicator, which runs until the first error.
pub(super) struct Replicator {
    run: Pin<Box<dyn Future<Output = Result<(), Error>>>>,
    slot: Rc<RefCell<Slot>>,
}

impl Replicator {
    pub(super) fn new(source: &Rc<RefCell<Source>>, order: &Arc<Order>) -> Replicator {
        let (slot, source) = (Rc::default(), Rc::clone(source));
        let steps = Steps {
            order: Arc::clone(order),
            epoch: 0,
            slot: Rc::clone(&slot),
            source,
            revision: Revision::ZERO,
            leases: BTreeSet::new(),
        };
        Replicator { run: Box::pin(steps.follow()), slot }
    }

    /// Resumes with the response to the last call. Returns the next call, or `None` after an error.
    pub(super) fn resume(&mut self, reply: Option<Result<Reply, Error>>) -> Option<Call> {
        if let Some(reply) = reply {
            self.slot.replace(Slot::Reply(reply));
        }
        match self.run.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(_) => None,
            Poll::Pending => match self.slot.take() {
                Slot::Call(call) => Some(call),
                _ => unreachable!("it is waiting for a response"),
            },
        }
    }
}

struct Steps {
    order: Arc<Order>,
    epoch: u64,
    slot: Rc<RefCell<Slot>>,
    source: Rc<RefCell<Source>>,
    /// The latest imported revision.
    revision: Revision,
    leases: BTreeSet<LeaseId>,
}

impl Steps {
    async fn follow(mut self) -> Result<(), Error> {
        self.revision = self.request(Request::ReadIndex).await?.revision;
        // Stop if another epoch starts, since its leader may unblock writes at the source.
        self.epoch = self.order.epoch();
        self.import(0, false).await?;
        let ReplyBody::Leases(leases) = self.request(Request::LeaseLeases).await?.body else {
            unreachable!("a list of leases")
        };
        self.leases = leases.into_iter().collect();
        loop {
            self.unfence().await?;
            self.sync_control_state().await?;
            self.import(IMPORT_REVISIONS, false).await?;
            if std::mem::take(&mut self.source.borrow_mut().is_takeover_requested) {
                return self.take_over().await;
            }
        }
    }

    async fn take_over(&mut self) -> Result<(), Error> {
        let id = self.source.borrow().attempts;
        // Use a new alarm ID for each attempt. Otherwise a delayed request to clear an earlier
        // alarm could clear this one.
        self.source.borrow_mut().attempts += 1;
        self.call(Call::Fence { id, on: true }).await?;
        while self.revision < self.source.borrow().states.latest() {
            self.import(IMPORT_REVISIONS, false).await?;
        }
        self.sync_control_state().await?;
        let ReplyBody::Leases(leases) = self.request(Request::LeaseLeases).await?.body else {
            unreachable!("a list of leases")
        };
        self.import(0, true).await?;
        self.source.borrow_mut().taken_over = Some(leases.into_iter().collect());
        Ok(())
    }

    async fn call(&self, call: Call) -> Result<Reply, Error> {
        self.slot.replace(Slot::Call(call));
        let reply = |_: &mut Context<'_>| match self.slot.take() {
            Slot::Reply(reply) => Poll::Ready(reply),
            other => {
                self.slot.replace(other);
                Poll::Pending
            }
        };
        poll_fn(reply).await
    }

    async fn request(&self, request: Request) -> Result<Reply, Error> {
        self.call(Call::Own(request)).await
    }

    /// Imports up to `max` further revisions. With `is_last`, the standby then takes over.
    async fn import(&mut self, max: usize, is_last: bool) -> Result<(), Error> {
        let first = self.revision.next();
        let revisions: Vec<Vec<Write>> = self
            .source
            .borrow()
            .states
            .writes
            .range(first..)
            .take(max)
            .map(|it| it.1.clone())
            .collect();
        for write in revisions.iter().flatten() {
            if let Change::Put { lease, .. } = write.change
                && lease != LeaseId::NONE
                && !self.leases.contains(&lease)
            {
                self.grant(lease).await?;
            }
        }
        let last = Revision(self.revision.0 + revisions.len() as i64);
        let revisions =
            revisions.into_iter().map(|writes| Chunks::of(writes, &Limits::SMALL)).collect();
        let import = Import { epoch: self.epoch, first, revisions, users: None, is_last };
        self.request(Request::Import(Box::new(import))).await?;
        self.revision = last;
        Ok(())
    }

    /// Mirrors the source's lease grants, revocations and compactions.
    async fn sync_control_state(&mut self) -> Result<(), Error> {
        let there: BTreeSet<LeaseId> = self.source.borrow().leases.keys().copied().collect();
        for lease in there.difference(&self.leases).copied().collect::<Vec<_>>() {
            self.grant(lease).await?;
        }
        for id in self.leases.difference(&there).copied().collect::<Vec<_>>() {
            let found = self.request(Request::LeaseTimeToLive { id, keys: true }).await?.body;
            if matches!(&found, ReplyBody::TimeToLive { keys, .. } if keys.is_empty()) {
                self.request(Request::LeaseRevoke { id, forbidden: Default::default() }).await?;
                self.leases.remove(&id);
            }
        }
        let Revision(revision) = self.source.borrow().compacted;
        if revision > 0 {
            match self.request(Request::Compact { revision, physical: false }).await {
                Ok(_) | Err(Error::Rejected(TxnError::Compacted)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    async fn grant(&mut self, id: LeaseId) -> Result<(), Error> {
        let ttl_s = self.source.borrow().leases.get(&id).copied();
        if let Some(ttl_s) = ttl_s {
            self.request(Request::LeaseGrant { id, ttl_s, user: None }).await?;
            self.leases.insert(id);
        }
        Ok(())
    }

    /// Clears the alarms that earlier attempts left at the source.
    async fn unfence(&mut self) -> Result<(), Error> {
        let fences = self.source.borrow().fences.clone();
        if !fences.is_empty() {
            // An empty import fails if another member now leads, whose alarms these may be.
            self.import(0, false).await?;
        }
        for id in fences {
            self.call(Call::Fence { id, on: false }).await?;
        }
        Ok(())
    }
}
