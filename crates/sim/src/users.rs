//! Simulated auth changes. Some runs enable authentication and change users while clients send
//! requests. Each request carries a permit, the auth revision at which it was authorized. Once a
//! change is acknowledged, requests with an earlier permit must be rejected, and a crash must not
//! undo the change.

use std::collections::{BTreeMap, BTreeSet};

use cored_engine::request::{Reply, Request};
use cored_proto::authpb::Permission;
use cored_store::auth::{Command, Hash, Permit, Principal, ROOT, Store};
use cored_store::types::Revision;

use super::Violation;
use super::checker::has_written;
use super::verdicts::needs_leader;

#[derive(Default)]
pub(super) struct Users {
    change: bool,
    /// In-flight auth changes, each with the permit that it will invalidate.
    changing: BTreeMap<u64, Permit>,
    /// Users whose creation was acknowledged.
    added: BTreeSet<String>,
    /// A permit that an acknowledged change has invalidated.
    outdated: Option<Permit>,
    /// Requests that were sent with an invalidated permit.
    must_reject: BTreeSet<u64>,
    /// The permit of each in-flight request.
    permits: BTreeMap<u64, Permit>,
    /// For each invalidated permit, the revision of the response that first said so.
    invalidated_at: BTreeMap<Permit, Revision>,
}

impl Users {
    pub(super) fn new(seed: u64) -> Users {
        Users { change: seed % 4 == 1, ..Users::default() }
    }

    /// The user of most watch streams. It has the highest possible auth revision, so that no auth
    /// change invalidates it.
    pub(super) fn root() -> Principal {
        Principal { user: ROOT.into(), revision: u64::MAX }
    }

    /// A user that no longer exists.
    pub(super) fn former() -> Principal {
        Principal { user: "former".into(), revision: 1 }
    }

    /// Returns an auth change, if request `id` should be one.
    pub(super) fn change(&mut self, id: u64, auth: &Store) -> Option<Request> {
        if !self.change || !id.is_multiple_of(8) {
            return None;
        }
        let add = |name| Command::UserAdd { name, password: Hash::default(), options: None };
        let command = match auth.user(ROOT) {
            None => add(ROOT.to_owned()),
            Some(root) if !root.has_role(ROOT) => {
                Command::UserGrantRole { user: ROOT.to_owned(), role: ROOT.to_owned() }
            }
            Some(_) if !auth.is_enabled() => Command::Enable,
            Some(_) => change_roles(id, auth).unwrap_or_else(|| add(id.to_string())),
        };
        // While authentication is disabled, everything is permitted, so no permit is invalidated.
        if auth.is_enabled() || command == Command::Enable {
            self.changing.insert(id, auth.permit());
        }
        let by = Some(Principal { user: ROOT.into(), revision: auth.revision() });
        Some(Request::Auth { by, command })
    }

    /// Whether request `id` gets an outdated permit, once there is one.
    pub(super) fn may_be_outdated(id: u64) -> bool {
        id % 8 == 1
    }

    /// The permit for a request to a core whose users are `auth`.
    pub(super) fn permit(&mut self, id: u64, request: &Request, auth: &Store) -> Permit {
        if matches!(request, Request::Import(_)) {
            return Permit::MEMBER;
        }
        match self.outdated {
            // Any other request uses its member's local state, which may not have the change yet.
            Some(permit) if needs_leader(request) && Users::may_be_outdated(id) => {
                self.must_reject.insert(id);
                permit
            }
            _ => *self.permits.entry(id).or_insert(auth.permit()),
        }
    }

    pub(super) fn on_reply(
        &mut self,
        id: u64,
        request: Option<&Request>,
        reply: Option<&Reply>,
    ) -> Result<(), Violation> {
        let before = self.changing.remove(&id);
        let permit = self.permits.remove(&id);
        let must_reject = self.must_reject.remove(&id);
        let Some(reply) = reply else { return Ok(()) };
        // A write can be concurrent with a change, but must not appear after its response (R13).
        let invalidated_at = permit.and_then(|permit| self.invalidated_at.get(&permit));
        let is_late = has_written(reply) && invalidated_at.is_some_and(|at| reply.revision > *at);
        if must_reject || is_late {
            let text = "executed, although users had changed since it was authorized";
            return Err(Violation::new(format!("{request:?} was {text}")));
        }
        if let Some(Request::Auth { command, .. }) = request {
            if let Some(before) = before {
                self.outdated = Some(before);
                self.invalidated_at.entry(before).or_insert(reply.revision);
            }
            if let Command::UserAdd { name, .. } = command {
                self.added.insert(name.clone());
            }
        }
        Ok(())
    }

    /// Checks that every serving core knows all users whose creation was acknowledged.
    pub(super) fn known<'a>(
        &self,
        mut cores: impl Iterator<Item = &'a Store>,
    ) -> Result<(), Violation> {
        let knows_all = |auth: &Store| self.added.iter().all(|name| auth.user(name).is_some());
        if cores.all(knows_all) {
            Ok(())
        } else {
            Err(Violation::new("a core does not know a user who was added"))
        }
    }
}

/// For most values of `id`, a command that adds, changes, grants or deletes a role.
fn change_roles(id: u64, auth: &Store) -> Option<Command> {
    let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
    let Some(role) = auth.roles().next().map(|role| text(&role.name)) else {
        return Some(Command::RoleAdd { name: id.to_string() });
    };
    match id / 8 % 6 {
        0 | 1 => {
            let permission = Permission { key: id.to_string().into(), ..Permission::default() };
            Some(Command::RoleGrantPermission { role, permission: Some(permission) })
        }
        2 => {
            let user = auth.users().find(|user| !user.roles.contains(&role))?;
            Some(Command::UserGrantRole { user: text(&user.name), role })
        }
        3 => Some(Command::RoleDelete { name: role }),
        _ => None,
    }
}
