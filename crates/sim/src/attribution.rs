//! Checks that a request writes at most once, and never after it was rejected.
//!
//! An acknowledged write names its revision. Every other revision must delete keys of a lease that
//! is ending, or be exactly what some request with an unknown outcome would write there. No request
//! can account for two revisions, and a rejected one accounts for none.

use std::collections::{BTreeMap, BTreeSet};

use cored_proto::etcdserverpb as pb;
use cored_store::redo::{Change, Write};
use cored_store::types::{LeaseId, Revision};

use crate::history::History;
use crate::states::{Rows, States, all_leases};
use crate::violation::Violation;

/// A request whose client never learned whether it was executed.
pub(super) struct UnknownOutcome {
    pub(super) txn: pb::TxnRequest,
    /// The highest revision any client had seen when the request was sent.
    pub(super) floor: Revision,
}

/// Finds a separate request in `unknown` for each of `revisions`.
pub(super) fn attribute(
    revisions: impl Iterator<Item = Revision>,
    unknown: &[UnknownOutcome],
    history: &History,
) -> Result<(), Violation> {
    let states = history.states();
    let mut matching = Matching { unknown, states, revisions: BTreeMap::new() };
    for at in revisions {
        let writes = &states.writes[&at];
        let lease = lease_of_deleted_keys(writes, states.at(at.prev())?);
        if lease.is_some_and(|lease| history.is_ending(lease, at))
            || matching.assign(at, &mut BTreeSet::new())
        {
            continue;
        }
        let text = match lease {
            Some(_) => "belongs to no request, and deletes keys of a lease that can be renewed",
            None => "belongs to no request, to a rejected one, or to one that wrote twice",
        };
        return Err(Violation::new(format!("revision {at} {text}: {writes:?}")));
    }
    Ok(())
}

/// The lease, if `writes` only deletes keys of one.
fn lease_of_deleted_keys(writes: &[Write], before: &Rows) -> Option<LeaseId> {
    let lease_of = |write: &Write| match write.change {
        Change::Delete => before.get(&write.key).map_or(LeaseId::NONE, |row| row.lease),
        Change::Put { .. } => LeaseId::NONE,
    };
    let lease = writes.first().map_or(LeaseId::NONE, lease_of);
    let is_shared = lease != LeaseId::NONE && writes.iter().all(|write| lease_of(write) == lease);
    is_shared.then_some(lease)
}

/// A bipartite matching, because different requests can have the same effect.
struct Matching<'a> {
    unknown: &'a [UnknownOutcome],
    states: &'a States,
    /// The revision that each request accounts for, by index in `unknown`.
    revisions: BTreeMap<usize, Revision>,
}

impl Matching<'_> {
    /// Finds a request for revision `at`, reassigning others if necessary.
    fn assign(&mut self, at: Revision, tried: &mut BTreeSet<usize>) -> bool {
        // Recent requests are the likely ones.
        for (index, request) in self.unknown.iter().enumerate().rev() {
            if request.floor >= at || tried.contains(&index) || !self.would_write(request, at) {
                continue;
            }
            tried.insert(index);
            if self.revisions.get(&index).copied().is_none_or(|other| self.assign(other, tried)) {
                self.revisions.insert(index, at);
                return true;
            }
        }
        false
    }

    fn would_write(&self, request: &UnknownOutcome, at: Revision) -> bool {
        let executed = self.states.execute(&request.txn, at.prev(), all_leases());
        executed.is_ok_and(|(_, writes)| writes == self.states.writes[&at])
    }
}
