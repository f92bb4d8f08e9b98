//! A standby imports the source cluster's revisions under the same numbers.

use cored_proto::authpb;
use cored_store::auth::Store;
use cored_store::redo::Chunks;
use cored_store::redo::{self, Change, Control, Write};
use cored_store::standby::StandbyChange;
use cored_store::txn::TxnError;
use pb::compare::{CompareTarget, TargetUnion};

use super::*;
use crate::request::Import;

/// An import of consecutive revisions from `first` on. Each lists its writes: `key=value` for a
/// put, `key` for a delete.
fn import(node: &Node, first: i64, revisions: &[&[&str]], is_last: bool) -> Request {
    let write = |(at, key): (i64, &&str)| {
        let (key, value) = key.split_once('=').map_or((*key, None), |(key, it)| (key, Some(it)));
        let change = value.map_or(Change::Delete, |value| Change::Put {
            value: value.to_owned().into(),
            create: Revision(at),
            version: 1,
            lease: LeaseId(if value == "leased" { 7 } else { 0 }),
        });
        Write { key: key.to_owned().into(), change }
    };
    let revisions = (first..).zip(revisions);
    let revisions = revisions
        .map(|(at, keys)| Chunks::of(keys.iter().map(|key| write((at, key))), &Limits::SMALL));
    let (first, revisions) = (Revision(first), revisions.collect());
    let epoch = node.order.epoch();
    Request::Import(Box::new(Import { epoch, first, revisions, is_last, ..Import::default() }))
}

/// Restarts `node` as a standby. The server's standby starts with this record in its checkpoint.
fn as_standby(mut node: Node) -> Node {
    node.engines[0].core.log_control(Control::Standby(StandbyChange::Start));
    node.turn(0, Vec::new());
    node.settle();
    Node::start(2, 2, node.log, None)
}

#[test]
fn a_standby_replaces_its_users_and_roles() {
    let mut node = as_standby(two());
    let mut replace = |names: [&str; 2], enabled| {
        let mut source = Store::default();
        let users = names.map(|name| {
            let name = Bytes::from(name.to_owned());
            (name.clone(), Some(authpb::User { name, ..<_>::default() }))
        });
        let roles = vec![(names[1].to_owned().into(), Some(authpb::Role::default()))];
        source.apply(&redo::Auth { enabled, revision: 9, users: users.into(), roles });
        let users = Some(Arc::new(source.clone()));
        let (epoch, first) = (node.order.epoch(), Revision(2));
        let import = Import { epoch, first, users, ..Import::default() };
        node.call(0, Request::Import(Box::new(import))).expect("imported");
        assert!(
            node.engines.iter().all(|engine| engine.control().auth.record() == source.record())
        );
    };
    replace(["root", "ann"], true);
    replace(["root", "bob"], false);
}

#[test]
fn imported_revisions_keep_their_numbers_until_the_last_one() {
    let mut node = two();
    let not_next = Some(Error::Rejected(TxnError::FutureRevision));
    assert_eq!(
        node.call(0, import(&node, 2, &[&["a=1"]], false)).err(),
        not_next,
        "it is not a standby"
    );
    let mut node = as_standby(node);
    node.call(1, Request::LeaseGrant { id: LeaseId(7), ttl_s: 10, user: None }).expect("a grant");
    let first: &[&[&str]] = &[&["a=1", "x=1"], &["a"], &["b=2", "y=leased"]];
    assert_eq!(
        node.call(1, import(&node, 2, first, false)).expect("imported").revision,
        Revision(4)
    );
    assert_eq!(node.all(0), "b=2@4 x=1@2 y=leased@4");
    assert_eq!(
        node.call(0, import(&node, 4, &[&["c=1"]], false)).err(),
        not_next,
        "4 is here already"
    );
    assert_eq!(node.put_leased(0, "c", "1", 0), Err(Error::NoLeader), "clients do not write");
    let earlier = import(&node, 5, &[&["c=1"]], true);
    let mut node = node.restart();
    assert!(node.engines.iter().all(Engine::is_standby));
    let is_late = Some(Error::NoLeader);
    assert_eq!(node.call(0, earlier).err(), is_late, "another leader may have served meanwhile");
    for _ in 0..300 {
        node.tick(100);
    }
    assert_eq!(node.all(1), "b=2@4 x=1@2 y=leased@4", "leases expire only on the source");
    let last = node.send(0, import(&node, 5, &[&["b"]], true));
    let late = node.send(0, import(&node, 6, &[], false));
    node.settle();
    node.replies.remove(&last).expect("a reply").expect("the last one");
    let late = node.replies.remove(&late).expect("a reply").err();
    assert_eq!(late, not_next, "the last one was logged, though it was not in effect");
    assert!(!node.engines.iter().any(Engine::is_standby));
    assert_eq!(node.put(1, "c", "1"), 6);
    assert_eq!(node.call(0, import(&node, 7, &[&["a=1"]], false)).err(), not_next);
    node.tick(9_000);
    assert_eq!(node.all(1), "c=1@6 x=1@2 y=leased@4", "the lease has its full TTL again");
    (0..20).for_each(|_| node.tick(100));
    assert_eq!(node.all(1), "c=1@6 x=1@2");
}

#[test]
fn a_transaction_from_before_the_last_import_does_not_use_stale_reads() {
    let mut node = as_standby(two());
    let absent = pb::Compare {
        key: "a".into(),
        target: CompareTarget::Create.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..<_>::default()
    };
    let success = vec![put_op("a", 0), put_op("x", 0)];
    let txn = pb::TxnRequest { compare: vec![absent], success, ..<_>::default() };
    let id = node.send(0, Request::Txn(txn));
    node.send(0, import(&node, 2, &[&["a=1"]], true));
    // The other core, which owns the second key, is delayed.
    (0..20).for_each(|_| node.persist_and_turn(0));
    node.settle();
    assert_eq!(node.replies.remove(&id).expect("a reply").err(), Some(Error::NoLeader));
    assert_eq!(node.all(0), "a=1@2");
}

/// An import of one revision, which puts `count` values of `bytes`.
fn import_of_puts(node: &Node, count: usize, bytes: usize) -> Request {
    let puts: Vec<String> = (0..count).map(|n| format!("{n}={}", "v".repeat(bytes))).collect();
    let puts: Vec<&str> = puts.iter().map(String::as_str).collect();
    import(node, node.order.watermark().0 + 1, &[&puts], false)
}

fn standby_with(memory: Memory) -> Node {
    let mut node = as_standby(two());
    node.turn(0, vec![Input::Memory(memory)]);
    node.settle();
    node
}

#[test]
fn an_import_that_could_never_fit_is_rejected() {
    let too_large = Some(TxnError::RecordTooLarge.into());
    let mut node = standby_with(Memory { stored_bytes_max: 100_000, ..Memory::ample(u64::MAX) });
    assert_eq!(node.call(0, import_of_puts(&node, 40, 1000)).err(), too_large);
    assert!(node.call(0, import_of_puts(&node, 30, 1000)).is_ok());
    let mut node = standby_with(Memory { stored_bytes_max: 16 << 20, ..Memory::ample(u64::MAX) });
    assert_eq!(node.call(0, import_of_puts(&node, 1, 4 << 20)).err(), too_large, "one value");
}

#[test]
fn a_full_standby_imports_only_deletions() {
    let memory = Memory { stored_bytes_max: 10_000, ..Memory::ample(u64::MAX) };
    let mut node = standby_with(Memory::ample(u64::MAX));
    node.call(0, import_of_puts(&node, 100, 100)).expect("imported");
    node.send(0, Request::Checkpoint);
    node.settle();
    node.finish_build();
    node.turn(0, vec![Input::Memory(memory)]);
    node.settle();
    assert_eq!(node.call(0, import(&node, 3, &[&["0", "a=1"]], false)).err(), Some(Error::NoSpace));
    assert!(node.call(0, import(&node, 3, &[&["0"]], false)).is_ok());
}

#[test]
fn imports_wait_for_the_checkpoint_that_frees_memory() {
    // The first import leaves no room for any versions, or only none for a large revision.
    for (first_count, count, bytes) in [(100, 1, 1), (10, 3, 1 << 20)] {
        let mut node = standby_with(Memory { stored_bytes_max: 16 << 20, ..Memory::ample(10_000) });
        node.call(0, import_of_puts(&node, first_count, 50_000)).expect("imported");
        node.tick(1000);
        let waits = node.send(0, import_of_puts(&node, count, bytes));
        (0..10).for_each(|_| node.tick(100));
        assert!(!node.replies.contains_key(&waits), "{first_count}");
        node.finish_build();
        (0..10).for_each(|_| node.tick(100));
        assert!(node.replies.remove(&waits).expect("a reply").is_ok());
    }
}

#[test]
fn a_standby_imports_no_more_leases_than_it_can_start_with() {
    let usable_bytes = crate::memory::memory_to_start(10_000, 0);
    let mut node = standby_with(Memory { usable_bytes, ..Memory::ample(u64::MAX) });
    let mut grant = |count| {
        let leases = (1..=count).map(|id| (LeaseId(id), 60)).collect();
        let epoch = node.order.epoch();
        let import = Import { epoch, first: Revision(2), leases, ..Import::default() };
        node.call(0, Request::Import(Box::new(import))).err()
    };
    assert_eq!([grant(100), grant(10)], [Some(Error::NoSpace), None]);
}
