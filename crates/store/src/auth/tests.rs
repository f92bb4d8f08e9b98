use cored_proto::authpb::permission::Type;
use cored_proto::authpb::{Permission, Role};
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;

use super::*;
use crate::types::KeyRange;

/// Applies a command. Returns the new auth revision, `-` for a no-op, or the error text.
fn run(store: &mut Store, command: Command) -> String {
    match store.change(&command) {
        Ok(Some(change)) => {
            store.apply(&change);
            let once = store.clone();
            store.apply(&change);
            assert_eq!(*store, once, "{command:?} applied twice");
            let mut again = Store::default();
            again.apply(&store.record());
            assert_eq!(again.record(), store.record(), "{command:?}");
            store.revision().to_string()
        }
        Ok(None) => "-".to_owned(),
        Err(rejection) => rejection.to_string(),
    }
}

fn user(name: &str) -> Command {
    let password = Hash(format!("hash of {name}").into());
    Command::UserAdd { name: name.into(), password, options: None }
}

fn role(name: &str) -> Command {
    Command::RoleAdd { name: name.into() }
}

fn grant(user: &str, role: &str) -> Command {
    Command::UserGrantRole { user: user.into(), role: role.into() }
}

fn revoke(user: &str, role: &str) -> Command {
    Command::UserRevokeRole { user: user.into(), role: role.into() }
}

fn allow(role: &str, kind: Type, key: &str, end: &str) -> Command {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    let permission = Permission { perm_type: kind as i32, key, range_end };
    Command::RoleGrantPermission { role: role.into(), permission: Some(permission) }
}

fn forbid(role: &str, key: &str, end: &str) -> Command {
    let (key, range_end) = (key.to_owned().into(), end.to_owned().into());
    Command::RoleRevokePermission { role: role.into(), key, range_end }
}

fn delete_user(name: &str) -> Command {
    Command::UserDelete { name: name.into() }
}

fn delete_role(name: &str) -> Command {
    Command::RoleDelete { name: name.into() }
}

/// A store with auth enabled and two users: `root`, and `ann`, who may read and write `a/…`.
fn store_with_auth() -> Store {
    let mut store = Store::default();
    for command in [
        user("root"),
        grant("root", "root"),
        user("ann"),
        role("a"),
        allow("a", Type::Readwrite, "a/", "a0"),
        grant("ann", "a"),
        Command::Enable,
    ] {
        let done = run(&mut store, command);
        assert!(done.parse::<u64>().is_ok(), "{done}");
    }
    store
}

fn principal(store: &Store, user: &str) -> Option<Principal> {
    Some(Principal { user: user.into(), revision: store.revision() })
}

/// The expected results are etcd 3.7.5's responses to the same requests.
#[test]
fn errors_and_revisions_match_etcd() {
    let mut store = Store::default();
    assert_eq!((store.revision(), store.is_empty()), (1, true));
    for (command, expected) in [
        (Command::Enable, "root user does not exist"),
        (Command::Disable, "-"),
        (user("root"), "2"),
        (user("root"), "user name already exists"),
        (user(""), "user name is empty"),
        (Command::Enable, "root user does not have root role"),
        (grant("root", "r"), "role name not found"),
        (grant("ann", "r"), "user name not found"),
        (grant("root", "root"), "3"),
        (grant("root", "root"), "-"),
        (revoke("root", "root"), "4"),
        (revoke("root", "root"), "role is not granted to the user"),
        (grant("root", "root"), "5"),
        (Command::Enable, "5"),
        (Command::Enable, "-"),
        (revoke("root", "root"), "invalid auth management"),
        (delete_user("root"), "invalid auth management"),
        (delete_role("root"), "invalid auth management"),
        (delete_user("ann"), "user name not found"),
        (role(""), "role name is empty"),
        (role("r"), "6"),
        (role("r"), "role name already exists"),
        (allow("r", Type::Read, "k", ""), "7"),
        (allow("r", Type::Read, "", "\0"), "invalid auth management"),
        (allow("r", Type::Read, "b", "b"), "invalid auth management"),
        (allow("s", Type::Read, "b", "a"), "invalid auth management"),
        (allow("s", Type::Read, "b", "\0"), "role name not found"),
        (
            Command::RoleGrantPermission { role: "s".into(), permission: None },
            "permission not given",
        ),
        (forbid("s", "k", ""), "role name not found"),
        (forbid("r", "k", "l"), "permission is not granted to the role"),
        (forbid("r", "k", ""), "8"),
        (user("ann"), "9"),
        (grant("ann", "r"), "10"),
        (delete_role("r"), "11"),
        (revoke("ann", "r"), "role is not granted to the user"),
        (delete_role("r"), "role name not found"),
        (Command::Disable, "12"),
        (delete_user("root"), "13"),
    ] {
        let description = format!("{command:?}");
        assert_eq!(run(&mut store, command), expected, "{description}");
    }
}

#[test]
fn regranting_a_permission_replaces_it() {
    let mut store = store_with_auth();
    run(&mut store, allow("a", Type::Write, "a/", ""));
    run(&mut store, allow("a", Type::Read, "a/", "a0"));
    let permissions = &store.role("a").expect("a role").key_permission;
    let kinds: Vec<_> = permissions.iter().map(|it| (it.perm_type, &it.range_end[..])).collect();
    assert_eq!(kinds, [(Type::Read as i32, &b"a0"[..]), (Type::Write as i32, b"")]);
    let ann = principal(&store, "ann");
    let check = |access, key: &[u8]| store.check(ann.as_ref(), access, key, b"");
    assert_eq!(check(Access::Write, b"a/x"), Err(AuthError::PermissionDenied));
    assert_eq!(check(Access::Read, b"a/x"), Ok(()));
    assert_eq!(check(Access::Write, b"a/"), Ok(()));
}

#[test]
fn changing_the_password_of_a_no_password_user_has_no_effect() {
    let mut store = store_with_auth();
    let options = Some(authpb::UserAddOptions { no_password: true });
    let certified = Command::UserAdd { name: "cn".into(), password: Hash::default(), options };
    run(&mut store, certified);
    let change = |name: &str, password: Option<&str>| {
        let password = password.map(|hash| Hash(hash.to_owned().into()));
        Command::UserChangePassword { name: name.into(), password }
    };
    assert_eq!(run(&mut store, change("bob", None)), "user name not found");
    let rejected = run(&mut store, change("ann", None));
    assert_eq!(rejected, "authentication failed, password was given for no password user");
    run(&mut store, change("ann", Some("new")));
    run(&mut store, change("cn", Some("new")));
    run(&mut store, change("cn", None));
    let password = |name| &store.user(name).expect("a user").record().password[..];
    assert_eq!((password("ann"), password("cn")), (&b"new"[..], &b""[..]));
    assert!(store.user("cn").expect("a user").has_no_password());
}

#[test]
fn password_change_user_deletion_and_disabling_auth_invalidate_tokens() {
    let mut store = store_with_auth();
    let at = store.revision();
    assert!(store.is_token_valid("ann", at) && !store.is_token_valid("bob", at));
    run(&mut store, user("bob"));
    run(&mut store, revoke("ann", "a"));
    assert!(store.is_token_valid("ann", at), "unrelated changes keep the token valid");
    let password = Some(Hash("new".into()));
    run(&mut store, Command::UserChangePassword { name: "ann".into(), password });
    assert!(!store.is_token_valid("ann", at) && store.is_token_valid("ann", store.revision()));
    let at = store.revision();
    run(&mut store, Command::Disable);
    run(&mut store, Command::Enable);
    assert!(!store.is_token_valid("ann", at) && store.is_token_valid("ann", store.revision()));
    let at = store.revision();
    run(&mut store, delete_user("ann"));
    assert!(!store.is_token_valid("ann", at));
    run(&mut store, user("ann"));
    assert!(!store.is_token_valid("ann", at), "a recreated user is a different user");
}

#[test]
fn checks_run_in_the_same_order_as_in_etcd() {
    let mut store = store_with_auth();
    let ann = principal(&store, "ann");
    let check = |store: &Store, who: &Option<Principal>| {
        store.check(who.as_ref(), Access::Read, b"a/1", b"")
    };
    assert_eq!(check(&store, &ann), Ok(()));
    assert_eq!(check(&store, &None), Err(AuthError::UserEmpty));
    assert_eq!(check(&store, &principal(&store, "bob")), Err(AuthError::PermissionDenied));
    let admin = |store: &Store, who: &Option<Principal>| store.check_admin(who.as_ref());
    assert_eq!(admin(&store, &ann), Err(AuthError::PermissionDenied));
    assert_eq!(admin(&store, &principal(&store, "bob")), Err(AuthError::UserNotFound));
    assert_eq!(admin(&store, &principal(&store, "")), Err(AuthError::UserEmpty));
    assert_eq!(admin(&store, &None), Err(AuthError::UserEmpty));
    assert_eq!(admin(&store, &principal(&store, "root")), Ok(()));
    assert_eq!(store.check_authenticated(None), Err(AuthError::UserEmpty));
    assert_eq!(store.check_authenticated(ann.as_ref()), Ok(()));

    // After any auth change, an earlier principal is stale for key checks, but not admin checks.
    let root = principal(&store, "root");
    run(&mut store, role("new"));
    assert_eq!(check(&store, &ann), Err(AuthError::OldRevision));
    assert_eq!(check(&store, &root), Err(AuthError::OldRevision));
    assert_eq!(admin(&store, &root), Ok(()));

    run(&mut store, Command::Disable);
    assert_eq!((check(&store, &None), admin(&store, &None)), (Ok(()), Ok(())));
    assert_eq!(store.check_authenticated(None), Ok(()));
}

#[test]
fn cached_permissions_track_role_changes() {
    let mut store = store_with_auth();
    let may = |store: &Store, key: &[u8], end: &[u8]| {
        store.check(principal(store, "ann").as_ref(), Access::Read, key, end).is_ok()
    };
    assert!(may(&store, b"a/", b"a0") && !may(&store, b"b", b""));
    run(&mut store, allow("a", Type::Read, "a0", "c"));
    assert!(may(&store, b"a/1", b"c") && may(&store, b"b", b""), "adjacent ranges are merged");
    run(&mut store, forbid("a", "a/", "a0"));
    assert!(!may(&store, b"a/1", b"") && may(&store, b"b", b""));
    run(&mut store, revoke("ann", "a"));
    assert!(!may(&store, b"b", b""));
    run(&mut store, grant("ann", "a"));
    assert!(may(&store, b"b", b""));
    run(&mut store, delete_role("a"));
    assert!(!may(&store, b"b", b""));
    run(&mut store, role("a"));
    assert!(!may(&store, b"b", b""), "a recreated role is a different role");
}

#[test]
fn a_range_may_span_the_permissions_of_many_roles() {
    let mut store = store_with_auth();
    for n in 10..30 {
        let name = n.to_string();
        run(&mut store, role(&name));
        run(&mut store, allow(&name, Type::Read, &name, &(n + 1).to_string()));
        run(&mut store, grant("ann", &name));
    }
    let may = |store: &Store, key: &[u8], end: &[u8]| {
        store.check(principal(store, "ann").as_ref(), Access::Read, key, end).is_ok()
    };
    assert!(may(&store, b"10", b"30") && !may(&store, b"10", b"31"));
    for name in ["12", "28"] {
        let mut store = store.clone();
        run(&mut store, revoke("ann", name));
        assert!(!may(&store, b"10", b"30") && may(&store, b"13", b"28"), "{name}");
    }
}

#[test]
fn the_bound_on_memory_counts_copied_roles_and_large_records() {
    let mut store = store_with_auth();
    for name in ["x", "y"] {
        run(&mut store, role(name));
        run(&mut store, allow(name, Type::Read, &name.repeat(10_000), ""));
    }
    let exceeds = |store: &Store, command, bytes_max| {
        store.would_exceed(&store.change(&command).expect("valid").expect("a change"), bytes_max)
    };
    assert!(exceeds(&store, grant("ann", "x"), 30_000), "her own range may copy its key");
    run(&mut store, revoke("ann", "a"));
    assert!(!exceeds(&store, grant("ann", "x"), 30_000), "it is shared");
    run(&mut store, grant("ann", "x"));
    assert!(exceeds(&store, grant("ann", "y"), 30_000));
    assert!(exceeds(&store, allow("x", Type::Read, "z", ""), 70_000));
    assert!(!exceeds(&store, allow("x", Type::Read, "z", ""), 90_000));
}

#[test]
fn a_permission_does_not_keep_the_buffer_of_its_request() {
    let mut store = store_with_auth();
    let request = Bytes::from(vec![b'k'; 1000]);
    let permission = Some(Permission { key: request.slice(..1), ..Default::default() });
    run(&mut store, Command::RoleGrantPermission { role: "a".into(), permission });
    assert!(request.is_unique());
}

#[test]
fn a_watch_continues_until_its_permission_is_revoked() {
    let mut store = store_with_auth();
    let ann = principal(&store, "ann");
    let may_watch = |store: &Store, who: &Option<Principal>, key: &str, end: &str| {
        store.may_watch(who.as_ref(), &KeyRange::from_request(key.as_bytes(), end.as_bytes()))
    };
    let mut step = |command: Command, loses: bool, is_allowed: bool| {
        let change = store.change(&command).expect("accepted").expect("a change");
        assert_eq!(store.is_access_revoked_by(&change), loses, "{command:?}");
        store.apply(&change);
        assert_eq!(may_watch(&store, &ann, "a/", "a0"), is_allowed, "{command:?}");
        assert!(!may_watch(&store, &None, "a/1", "") && !may_watch(&store, &ann, "a/1", "\0"));
    };
    step(user("bob"), false, true);
    step(role("b"), false, true);
    step(grant("ann", "b"), false, true);
    step(allow("b", Type::Write, "b", ""), false, true);
    step(delete_role("b"), true, true);
    step(allow("a", Type::Write, "a/", "a0"), true, false);
    step(allow("a", Type::Read, "a/", "a0"), true, true);
    step(revoke("ann", "a"), true, false);
    step(grant("ann", "a"), false, true);
    let password = Some(Hash("new".into()));
    step(Command::UserChangePassword { name: "ann".into(), password }, true, false);
    let root = principal(&store, "root");
    assert!(may_watch(&store, &root, "\0", "\0"));
    let disable = store.change(&Command::Disable).expect("accepted").expect("a change");
    store.apply(&disable);
    assert!(may_watch(&store, &None, "\0", "\0"));
    let enable = store.change(&Command::Enable).expect("accepted").expect("a change");
    assert!(!store.is_access_revoked_by(&disable) && store.is_access_revoked_by(&enable));
    store.apply(&enable);
    assert!(may_watch(&store, &root, "\0", "\0"), "its password is the same");
}

fn op(request: Request) -> Vec<pb::RequestOp> {
    vec![pb::RequestOp { request: Some(request) }]
}

/// CVE-2026-33343, CVE-2026-44283: every operation is authorized, even in the branch not taken.
#[test]
fn a_transaction_needs_permission_for_every_operation() {
    let mut store = store_with_auth();
    run(&mut store, role("w"));
    run(&mut store, allow("w", Type::Write, "w", ""));
    run(&mut store, grant("ann", "w"));
    let ann = principal(&store, "ann");
    let allowed = |txn: &pb::TxnRequest| store.check_txn(ann.as_ref(), txn).is_ok();
    let put = |key: &str, prev_kv| {
        Request::RequestPut(pb::PutRequest {
            key: key.to_owned().into(),
            prev_kv,
            ..Default::default()
        })
    };
    let range = |key: &str| {
        Request::RequestRange(pb::RangeRequest { key: key.to_owned().into(), ..Default::default() })
    };
    let delete = |key: &str, prev_kv| {
        let key = key.to_owned().into();
        Request::RequestDeleteRange(pb::DeleteRangeRequest { key, prev_kv, ..Default::default() })
    };
    for (request, expected) in [
        (put("a/1", true), true),
        (put("b", false), false),
        (put("w", false), true),
        (put("w", true), false),
        (range("a/1"), true),
        (range("w"), false),
        (delete("w", false), true),
        (delete("w", true), false),
        (delete("b", false), false),
    ] {
        let then = pb::TxnRequest { success: op(request.clone()), ..Default::default() };
        let otherwise = pb::TxnRequest { failure: op(request.clone()), ..Default::default() };
        let nested = |txn: &pb::TxnRequest| pb::TxnRequest {
            success: op(Request::RequestTxn(txn.clone())),
            ..Default::default()
        };
        let all = [&then, &otherwise, &nested(&then), &nested(&nested(&otherwise))].map(allowed);
        assert_eq!(all, [expected; 4], "{request:?}");
    }
    let compares = |key: &str| pb::TxnRequest {
        compare: vec![pb::Compare { key: key.to_owned().into(), ..Default::default() }],
        ..Default::default()
    };
    assert!(allowed(&compares("a/1")) && !allowed(&compares("w")));
    assert_eq!(store.check_txn(None, &compares("a/1")), Err(AuthError::UserEmpty));
    assert_eq!(store.check_txn(None, &pb::TxnRequest::default()), Ok(()), "as in etcd");
}

#[test]
fn a_hash_is_never_printed() {
    assert!(!format!("{:?}", user("ann")).contains("hash of"));
}

/// Very old stores may contain permissions that can no longer be granted.
#[test]
fn a_permission_without_a_key_allows_nothing() {
    let mut store = store_with_auth();
    let permission = Permission { perm_type: 2, key: "".into(), range_end: "\0".into() };
    let role = Role { name: "a".into(), key_permission: vec![permission] };
    let (enabled, revision) = (true, store.revision());
    store.apply(&Auth { enabled, revision, roles: vec![("a".into(), Some(role))], users: vec![] });
    let ann = principal(&store, "ann");
    let denied = Err(AuthError::PermissionDenied);
    assert_eq!(store.check(ann.as_ref(), Access::Read, b"a/1", b""), denied);
    assert_eq!(store.check(ann.as_ref(), Access::Read, b"\0", b"\0"), denied);
}
