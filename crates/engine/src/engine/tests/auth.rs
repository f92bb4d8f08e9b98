//! Users and roles across cores. A change is acknowledged once it is in effect on all cores, and
//! requests authorized before it are rejected after it.

use cored_proto::authpb::{Permission, permission::Type};
use cored_store::auth::{Access, AuthError, Command, ForbiddenKeys, Hash, Permit, Principal, ROOT};

use super::*;

impl Node {
    fn change_users(&mut self, core: usize, by: &str, command: Command) -> Result<(), Error> {
        let user = by.into();
        let revision = self.engines[core].control().auth.revision();
        let by = Some(Principal { user, revision });
        self.call(core, Request::Auth { by, command }).map(drop)
    }

    fn call_with(&mut self, core: usize, permit: Permit, request: Request) -> Result<Reply, Error> {
        let number = self.next;
        self.next += 1;
        self.turn(core, vec![Input::Request(RequestId::new(number, permit), request)]);
        self.settle();
        self.replies.remove(&(core as u16, number)).expect("a reply")
    }
}

fn user(name: &str) -> Command {
    Command::UserAdd { name: name.into(), password: Hash::default(), options: None }
}

fn grant(user: &str, role: &str) -> Command {
    Command::UserGrantRole { user: user.into(), role: role.into() }
}

/// A node with two shards and the user `ann`, who may read and write all keys from `x` on.
/// Authentication is enabled.
fn node_with_auth() -> Node {
    let mut node = two();
    let permission =
        Permission { perm_type: Type::Readwrite as i32, key: "x".into(), range_end: "\0".into() };
    let commands = [
        user(ROOT),
        grant(ROOT, ROOT),
        user("ann"),
        Command::RoleAdd { name: "r".into() },
        Command::RoleGrantPermission { role: "r".into(), permission: Some(permission) },
        grant("ann", "r"),
        Command::Enable,
    ];
    for (core, command) in commands.into_iter().enumerate() {
        node.change_users(core % 2, ROOT, command).expect("changed");
    }
    node
}

fn put(key: &str) -> Request {
    Request::Put(pb::PutRequest { key: key.to_owned().into(), ..Default::default() })
}

#[test]
fn users_and_roles_cannot_outgrow_the_memory() {
    let mut node = node_with_auth();
    let memory = Memory { stored_bytes_max: 80_000, ..Memory::ample(u64::MAX) };
    node.turn(0, vec![Input::Memory(memory)]);
    let name = |n: usize| format!("{n:01000}");
    let add = |node: &mut Node, n| node.change_users(1, ROOT, Command::RoleAdd { name: name(n) });
    let added: Vec<_> = (0..4).map(|n| add(&mut node, n)).collect();
    assert_eq!(added, [Ok(()), Ok(()), Ok(()), Err(Error::NoSpace)]);
    node.change_users(1, ROOT, Command::RoleDelete { name: name(0) }).expect("it shrinks");
    assert_eq!(add(&mut node, 3), Ok(()));

    node.turn(0, vec![Input::Memory(Memory { stored_bytes_max: 8000, ..memory })]);
    let change =
        Command::UserChangePassword { name: "ann".into(), password: Some(Hash::default()) };
    node.change_users(1, ROOT, change).expect("it does not grow");
}

/// etcd checks permissions when a request arrives, and again when it is applied. Users may change
/// in between.
#[test]
fn a_request_authorized_before_an_auth_change_is_rejected_after_it() {
    let mut node = node_with_auth();
    let requests = || {
        let success = vec![put_op("a", 0), put_op("x", 0)];
        let across = pb::TxnRequest { success, ..Default::default() };
        let one = pb::RangeRequest { key: "x".into(), ..Default::default() };
        [put("x"), Request::Txn(across), Request::Range(everything()), Request::Range(one)]
    };
    let old = node.engines[0].control().auth.permit();
    for core in 0..2 {
        for request in requests() {
            node.call_with(core, old, request).expect("permitted");
        }
    }
    node.change_users(1, ROOT, user("bob")).expect("added");
    let before = node.all(0);
    for core in 0..2 {
        for request in requests() {
            let rejected = node.call_with(core, old, request.clone()).err();
            assert_eq!(rejected, Some(AuthError::OldRevision.into()), "{request:?}");
        }
    }
    let auth_disabled = Node::new(1, 1).engines[0].control().auth.permit();
    assert_eq!(node.call_with(0, auth_disabled, put("x")).err(), Some(AuthError::UserEmpty.into()));
    assert_eq!(node.all(0), before);
    assert_eq!(node.change_users(0, "bob", user("eve")), Err(AuthError::PermissionDenied.into()));
}

#[test]
fn every_kind_of_request_is_rejected_with_an_outdated_permit() {
    let mut node = node_with_auth();
    let old = node.engines[0].control().auth.permit();
    node.change_users(1, ROOT, user("bob")).expect("added");
    let (id, forbidden) = (LeaseId(7), Arc::<ForbiddenKeys>::default());
    let requests = [
        Request::Status,
        Request::ReadIndex,
        Request::Watermark,
        Request::ConfirmPermit,
        Request::Compact { revision: 1, physical: false },
        Request::LeaseGrant { id, ttl_s: 600, user: None },
        Request::LeaseRevoke { id, forbidden: Arc::clone(&forbidden) },
        Request::LeaseKeepAlive { ids: vec![id] },
        Request::LeaseTimeToLive { id, keys: false },
        Request::LeaseLeases,
        Request::CheckLeaseKeys { leases: None, forbidden },
        Request::HashKv { revision: 0 },
        Request::Hash,
        Request::Alarm(pb::AlarmRequest::default()),
        Request::Auth { by: None, command: Command::Disable },
        Request::Limits(Vec::new()),
        Request::Checkpoint,
        Request::Downgrade { to: None },
        Request::Members(crate::request::MemberChange::Remove(9)),
    ];
    for (at, request) in requests.into_iter().enumerate() {
        let rejected = node.call_with(at % 2, old, request.clone()).err();
        assert_eq!(rejected, Some(AuthError::OldRevision.into()), "{request:?}");
    }
}

#[test]
fn no_unauthorized_write_appears_after_the_response_to_a_repeated_change() {
    let mut node = Node::new(1, 1);
    for command in [user(ROOT), grant(ROOT, ROOT)] {
        node.change_users(0, ROOT, command).expect("changed");
    }
    let by =
        Some(Principal { user: ROOT.into(), revision: node.engines[0].control().auth.revision() });
    let enable = || Request::Auth { by: by.clone(), command: Command::Enable };
    node.send(0, enable());
    let only_the_change = node.written[0].drain(..).map(Input::Persisted).collect();
    let write = node.send(0, put("x"));
    node.turn(0, only_the_change);
    node.turn(0, Vec::new());
    assert!(node.engines[0].control().auth.is_enabled() && !node.replies.contains_key(&write));

    let repeated = node.call(0, enable()).expect("enabled");
    let written = node.replies.remove(&write).expect("a reply").expect("written");
    assert_eq!(repeated.revision, written.revision);
}

#[test]
fn auth_changes_are_evaluated_in_order_and_survive_a_restart() {
    let mut node = node_with_auth();
    let revision = node.engines[0].control().auth.revision();
    let by = Some(Principal { user: ROOT.into(), revision });
    let commands = [user("bob"), user("bob"), grant("bob", "r"), grant("bob", "r")];
    let ids = commands.map(|command| {
        let by = by.clone();
        node.send(1, Request::Auth { by, command })
    });
    node.settle();
    let replies = ids.map(|id| node.replies.remove(&id).expect("a reply").map(drop));
    assert_eq!(replies, [Ok(()), Err(AuthError::UserAlreadyExist.into()), Ok(()), Ok(())]);
    for _ in 0..2 {
        for engine in &node.engines {
            assert!(engine.control().auth.is_enabled());
            assert!(engine.control().auth.user("bob").is_some_and(|bob| bob.has_role("r")));
            assert_eq!(engine.control().auth.revision(), node.engines[0].control().auth.revision());
        }
        node = node.restart();
    }
}

#[test]
fn revoking_a_lease_requires_write_permission_for_all_its_keys() {
    let mut node = node_with_auth();
    node.call(0, Request::LeaseGrant { id: LeaseId(7), ttl_s: 600, user: None }).expect("a grant");
    node.put_leased(0, "x", "1", 7).expect("attached");
    let ann = Principal { user: "ann".into(), revision: node.engines[0].control().auth.revision() };
    let forbidden = node.engines[0].control().auth.forbidden(Some(&ann), Access::Write);
    let forbidden = Arc::new(forbidden);
    let check_keys = |forbidden: &Arc<ForbiddenKeys>| {
        let forbidden = Arc::clone(forbidden);
        Request::CheckLeaseKeys { leases: Some(vec![LeaseId(7)]), forbidden }
    };
    let revoke = |forbidden: &Arc<ForbiddenKeys>| {
        let forbidden = Arc::clone(forbidden);
        Request::LeaseRevoke { id: LeaseId(7), forbidden }
    };
    let denied = Some(AuthError::PermissionDenied.into());
    node.call(1, check_keys(&forbidden)).expect("only x");
    node.put_leased(0, "a", "1", 7).expect("attached");
    assert_eq!(node.call(1, check_keys(&forbidden)).err(), denied);
    // The second revocation queues behind the first, and succeeds once that is rejected.
    let ids = [node.send(0, revoke(&forbidden)), node.send(1, revoke(&Arc::default()))];
    node.settle();
    let [first, second] = ids.map(|id| node.replies.remove(&id).expect("a reply").err());
    assert_eq!((first, second), (denied, None));
    assert_eq!(node.all(1), "");
    assert_eq!(node.call(1, check_keys(&forbidden)).err(), None);
}

#[test]
fn a_watcher_is_canceled_before_an_event_that_its_user_may_no_longer_read() {
    let mut node = node_with_auth();
    let revision = node.engines[1].control().auth.revision();
    let watch = |key: &str| {
        let create = pb::WatchCreateRequest { key: key.to_owned().into(), ..Default::default() };
        let union = pb::watch_request::RequestUnion::CreateRequest(create);
        WatchInput::Request(pb::WatchRequest { request_union: Some(union) })
    };
    let (ann, root) = (StreamId(1), StreamId(2));
    for (stream, name) in [(ann, "ann"), (root, ROOT)] {
        let principal = Principal { user: name.into(), revision };
        let inputs = [
            WatchInput::Open(Connection::new(1, 1, None)),
            WatchInput::Identified(principal),
            watch("x"),
        ];
        node.turn(1, inputs.map(|input| Input::Watch(stream, input)).into());
    }
    node.settle();
    // Adding a user does not affect others' permissions.
    node.change_users(0, ROOT, user("bob")).expect("added");
    assert!(node.watch.iter().all(|(_, response)| response.created && !response.canceled));
    node.watch.clear();
    let revoked = Command::UserRevokeRole { user: "ann".into(), role: "r".into() };
    node.change_users(0, ROOT, revoked).expect("revoked");
    node.settle();
    assert_eq!(node.watch, [], "the role may be granted again");
    node.put(0, "x", "1");
    node.settle();
    let received = node.watch.iter().map(|(stream, it)| (*stream, it.canceled, it.events.len()));
    assert_eq!(received.collect::<Vec<_>>(), [(ann, true, 0), (root, false, 1)]);
    // These watchers were authorized before the change but arrive after it, whatever their token says.
    for revision in [revision, node.engines[1].control().auth.revision()] {
        node.watch.clear();
        let identified = WatchInput::Identified(Principal { user: "ann".into(), revision });
        node.turn(1, [identified, watch("x")].map(|input| Input::Watch(ann, input)).into());
        node.settle();
        assert!(matches!(&node.watch[..], [(_, it)] if it.created && it.canceled));
    }
    assert_eq!(node.failed_streams, []);
    let unknown = WatchInput::Identified(Principal { user: "eve".into(), revision });
    node.turn(1, [unknown, watch("x")].map(|input| Input::Watch(ann, input)).into());
    assert_eq!(node.failed_streams, [(ann, StreamError::AccessChanged)]);
}

#[test]
fn an_auth_change_is_acknowledged_only_after_every_core_has_had_a_turn() {
    let mut node = node_with_auth();
    let (permit, revision) =
        (node.engines[0].control().auth.permit(), node.engines[0].control().auth.revision());
    let by = Some(Principal { user: ROOT.into(), revision });
    let change = node.send(0, Request::Auth { by, command: user("bob") });
    (0..10).for_each(|_| node.persist_and_turn(0));
    assert_ne!(node.engines[0].control().auth.permit(), permit);
    assert!(!node.replies.contains_key(&change), "core 1 may be about to log a write");
    // Core 1 applies the change before it evaluates anything else.
    assert_eq!(node.engines[1].control().auth.permit(), permit);
    assert_eq!(node.call_with(1, permit, put("x")).err(), Some(AuthError::OldRevision.into()));
    assert!(node.replies.remove(&change).is_some_and(|reply| reply.is_ok()));
}
