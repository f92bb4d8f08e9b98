//! Checks that a restarted member never serves an older state than before (R15). This module tracks
//! the highest revision each member has exposed, and whether it required authentication. Auth
//! changes and compactions take no revision, so they are compared separately.

use std::collections::{BTreeMap, BTreeSet};

use cored_engine::Engine;
use cored_engine::request::{Error, Reply, ReplyBody, Request};
use cored_store::auth::{Permit, Store};
use cored_store::types::{Position, Revision};

use super::Violation;

/// What each member, by index, has exposed to clients.
#[derive(Default)]
pub(super) struct Restarts {
    /// The highest revision each member has exposed.
    shown: BTreeMap<usize, Revision>,
    /// Members that have required authentication since their last restart. `guarded_before` holds
    /// those that did before it.
    guarded: BTreeSet<usize>,
    guarded_before: BTreeSet<usize>,
    /// The latest control state each member has served with since its last restart.
    /// `control_before` holds the one from before it.
    control: BTreeMap<usize, Control>,
    control_before: BTreeMap<usize, Control>,
    /// The same for the position of cores that have heard from a leader.
    position: BTreeMap<usize, Position>,
    position_before: BTreeMap<usize, Position>,
    /// The same for the users and roles by which a core would authorize callers.
    permit: BTreeMap<usize, Permit>,
    permit_before: BTreeMap<usize, Permit>,
    pending: BTreeMap<u64, PendingRequest>,
}

/// The monotonic parts of the control state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Control {
    auth_revision: u64,
    compacted: Revision,
}

impl Control {
    fn max(self, other: Control) -> Control {
        let auth_revision = self.auth_revision.max(other.auth_revision);
        Control { auth_revision, compacted: self.compacted.max(other.compacted) }
    }
}

struct PendingRequest {
    member: usize,
    /// The highest revision the member had exposed when the request was sent.
    floor: Revision,
    /// The request reads keys unauthenticated, although the member required authentication before
    /// its last restart.
    is_forbidden: bool,
}

impl Restarts {
    /// Records a request to a core of `member` whose users are `auth`.
    pub(super) fn pending(&mut self, id: u64, member: usize, request: &Request, auth: &Store) {
        if auth.is_enabled() {
            self.guarded.insert(member);
        }
        // An operator can ask for the status of a member that does not serve yet. It shows how far
        // the member has caught up, and exposes no data. A slice's reply names the requested revision.
        // Nobody reads the revision of a confirmation.
        if matches!(request, Request::Status | Request::Slice(_) | Request::ConfirmPermit) {
            return;
        }
        let reads = matches!(request, Request::Range(_));
        let is_forbidden = reads && !auth.is_enabled() && self.guarded_before.contains(&member);
        let floor = self.shown.get(&member).copied().unwrap_or_default();
        self.pending.insert(id, PendingRequest { member, floor, is_forbidden });
    }

    pub(super) fn on_reply(
        &mut self,
        id: u64,
        reply: &Result<Reply, Error>,
    ) -> Result<(), Violation> {
        let Some(PendingRequest { member, floor, is_forbidden }) = self.pending.remove(&id) else {
            return Ok(());
        };
        let Ok(Reply { revision, body }) = reply else { return Ok(()) };
        if let ReplyBody::Members(_) = body {
            // As in etcd, the client gets this response without a revision.
            return Ok(());
        }
        if is_forbidden {
            let text = "allowed an unauthenticated read, unlike before its restart";
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        if *revision < floor {
            let text = format!("went back to revision {revision} from {floor}");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        self.saw(member, *revision);
        Ok(())
    }

    /// Records that a client saw `revision` at `member`.
    pub(super) fn saw(&mut self, member: usize, revision: Revision) {
        let shown = self.shown.entry(member).or_default();
        *shown = revision.max(*shown);
    }

    /// Checks a serving core of `member` after a turn.
    pub(super) fn served(&mut self, member: usize, engine: &Engine) -> Result<(), Violation> {
        let now = Control {
            auth_revision: engine.control().auth.revision(),
            compacted: engine.control().compacted,
        };
        if let Some(before) = self.control_before.get(&member).filter(|it| it.max(now) != now) {
            let text = format!("serves with {now:?}, but had {before:?} before its restart");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        let latest = self.control.entry(member).or_insert(now);
        *latest = latest.max(now);
        Ok(())
    }

    /// Checks the position of a core of `member` that serves all kinds of requests. Unlike one that
    /// serves without a leader, it must also have its leases and range moves again.
    pub(super) fn opened_at(&mut self, member: usize, at: Position) -> Result<(), Violation> {
        if let Some(before) = self.position_before.get(&member).filter(|before| **before > at) {
            let text = format!("serves at {at}, but had reached {before} before its restart");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        let latest = self.position.entry(member).or_insert(at);
        *latest = at.max(*latest);
        Ok(())
    }

    /// Checks that a core of `member`, in whatever state, offers admission no older users and roles
    /// than the member did before its restart (R13).
    pub(super) fn authorizes(&mut self, member: usize, engine: &Engine) -> Result<(), Violation> {
        let Some(auth) = engine.auth() else { return Ok(()) };
        let permit = auth.permit();
        if let Some(before) = self.permit_before.get(&member).filter(|before| **before > permit) {
            let text = format!("authorizes with {permit:?}, but had {before:?} before its restart");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        let latest = self.permit.entry(member).or_insert(permit);
        *latest = permit.max(*latest);
        Ok(())
    }

    /// Resets a member that restarts without data.
    pub(super) fn lost_disk(&mut self, member: usize) {
        self.shown.remove(&member);
        self.guarded_before.remove(&member);
        self.control_before.remove(&member);
        self.position_before.remove(&member);
        self.permit_before.remove(&member);
    }

    pub(super) fn ended(&mut self, member: usize) {
        if self.guarded.remove(&member) {
            self.guarded_before.insert(member);
        }
        self.control_before.extend(self.control.remove_entry(&member));
        self.position_before.extend(self.position.remove_entry(&member));
        self.permit_before.extend(self.permit.remove_entry(&member));
    }
}
