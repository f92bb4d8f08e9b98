//! Checks that no member goes back in time, over all of its starts. A client remembers the newest revision that each member
//! has shown, and whether it had to log in there. Users and compactions need no revision, so they are compared, too.

use std::collections::{BTreeMap, BTreeSet};

use super::Violation;
use crate::auth::Store;
use crate::engine::Engine;
use crate::keys::Revision;
use crate::request::{Answer, Error, Request};

/// See the module's documentation. Members are named by their indexes.
#[derive(Default)]
pub(super) struct Restarts {
    /// The newest revision that each member has shown.
    shown: BTreeMap<usize, Revision>,
    /// Members that wanted a login since their last start, and before it.
    guarded: BTreeSet<usize>,
    guarded_before: BTreeSet<usize>,
    /// The newest control state with which each member has served clients since its last start, and before it.
    control: BTreeMap<usize, Control>,
    control_before: BTreeMap<usize, Control>,
    asked: BTreeMap<u64, Asked>,
}

/// The parts of the control state that only grow.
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

struct Asked {
    member: usize,
    /// What the member had shown when it was asked.
    floor: Revision,
    /// Reads keys without a login, although the member wanted one before its last start.
    is_forbidden: bool,
}

impl Restarts {
    /// A client sends a request to a core of `member` that knows these users.
    pub(super) fn asked(&mut self, id: u64, member: usize, request: &Request, auth: &Store) {
        if auth.is_enabled() {
            self.guarded.insert(member);
        }
        let reads = matches!(request, Request::Range(_));
        let is_forbidden = reads && !auth.is_enabled() && self.guarded_before.contains(&member);
        let floor = self.shown.get(&member).copied().unwrap_or_default();
        self.asked.insert(id, Asked { member, floor, is_forbidden });
    }

    pub(super) fn told(
        &mut self,
        id: u64,
        answer: &Result<Answer, Error>,
    ) -> Result<(), Violation> {
        let Some(Asked { member, floor, is_forbidden }) = self.asked.remove(&id) else {
            return Ok(());
        };
        let Ok(Answer { revision, .. }) = answer else { return Ok(()) };
        if is_forbidden {
            let text = "was read without a login, which was necessary before the last start";
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        if *revision < floor {
            let text = format!("shows revision {revision}, and has shown {floor} before");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        self.saw(member, *revision);
        Ok(())
    }

    /// A client has seen this revision at `member`.
    pub(super) fn saw(&mut self, member: usize, revision: Revision) {
        let shown = self.shown.entry(member).or_default();
        *shown = revision.max(*shown);
    }

    /// A core of `member` that serves clients has ended a turn.
    pub(super) fn served(&mut self, member: usize, engine: &Engine) -> Result<(), Violation> {
        let now =
            Control { auth_revision: engine.auth().revision(), compacted: engine.compacted() };
        if let Some(before) = self.control_before.get(&member).filter(|it| it.max(now) != now) {
            let text = format!("serves with {now:?}, and with {before:?} before its last start");
            return Err(Violation::new(format!("member {} {text}", member + 1)));
        }
        let newest = self.control.entry(member).or_insert(now);
        *newest = newest.max(now);
        Ok(())
    }

    /// The member begins again without data.
    pub(super) fn lost_disk(&mut self, member: usize) {
        self.shown.remove(&member);
        self.guarded_before.remove(&member);
        self.control_before.remove(&member);
    }

    pub(super) fn ended(&mut self, member: usize) {
        if self.guarded.remove(&member) {
            self.guarded_before.insert(member);
        }
        self.control_before.extend(self.control.remove_entry(&member));
    }
}
