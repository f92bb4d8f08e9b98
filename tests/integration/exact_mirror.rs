//! `coredctl make-mirror --exact` maintains a copy with identical revisions, and the copy can take
//! over. With `--ignored`, the copy is an etcd (`CORED_TEST_ETCD=/path/to/etcd`, or the one built
//! by `tests/clients/run`), with `etcdutl` in the same directory.

use std::path::Path;
use std::process::Command;

use crate::common;
use crate::common::ctl::without_timeouts as coredctl;
use crate::common::wait::wait_until;
use crate::common::{Process, Server, ServerSetup, grpc};
use cored_proto::etcdserverpb as pb;
use pb::request_op::Request as Op;
use prost::Message;

pub fn run(command: &mut Command) -> String {
    let output = command.output().expect("it runs");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

fn call<A: Message + Default>(server: &Server, path: &str, request: &impl Message) -> A {
    let path = format!("/etcdserverpb.{path}");
    grpc::unary(server.place.client, &path, request).expect("a response")
}

fn hash(server: &Server) -> (i64, u32) {
    let response: pb::HashKvResponse =
        call(server, "Maintenance/HashKV", &pb::HashKvRequest::default());
    (response.header.expect("a header").revision, response.hash)
}

fn grant(server: &Server, id: i64, ttl: i64) {
    let granted: pb::LeaseGrantResponse =
        call(server, "Lease/LeaseGrant", &pb::LeaseGrantRequest { id, ttl });
    assert_eq!(granted.id, id);
}

fn put(server: &Server, key: &str, lease: i64) {
    let key = key.to_owned().into();
    let request = pb::PutRequest { key, value: "value".into(), lease, ..<_>::default() };
    let _: pb::PutResponse = call(server, "KV/Put", &request);
}

fn leases(server: &Server) -> Vec<i64> {
    let response: pb::LeaseLeasesResponse =
        call(server, "Lease/LeaseLeases", &pb::LeaseLeasesRequest {});
    let mut leases: Vec<i64> = response.leases.iter().map(|lease| lease.id).collect();
    leases.sort_unstable();
    leases
}

/// `restore` creates the copy's data directory from a backup.
fn a_copy_takes_over(copy: ServerSetup, restore: impl Fn(&Path, &ServerSetup)) {
    let source = Server::start();
    let endpoint = format!("--endpoints=127.0.0.1:{}", source.place.client);
    grant(&source, 1, 10);
    grant(&source, 2, 1000);
    put(&source, "short", 1);
    put(&source, "long", 2);
    let directory = common::directory();
    let backup = directory.path().join("backup");
    run(coredctl().args(["snapshot", "save", &endpoint]).arg(&backup));
    restore(&backup, &copy);

    // Start the mirror first, because leases begin to expire on the copy as soon as it starts.
    let to = format!("127.0.0.1:{}", copy.client);
    let mirror = ["make-mirror", "--exact", &endpoint, &to];
    let mut mirroring = Process::spawn(coredctl().args(mirror));
    let copy = Server::start_in(copy, |_| ());
    assert!(mirroring.output.wait_for("the same at revision", 0), "{}", mirroring.output.text());

    // Delete more keys in one revision than a transaction may have operations: first by revoking a
    // lease, then with a range deletion.
    grant(&source, 3, 1000);
    for number in 0..300 {
        put(&source, &format!("range/{number:03}"), 0);
        put(&source, &format!("range/{number:03}/leased"), 3);
    }
    let revoke = pb::LeaseRevokeRequest { id: 3 };
    let _: pb::LeaseRevokeResponse = call(&source, "Lease/LeaseRevoke", &revoke);
    let delete =
        pb::DeleteRangeRequest { key: "r".into(), range_end: "s".into(), ..<_>::default() };
    let deleted: pb::DeleteRangeResponse = call(&source, "KV/DeleteRange", &delete);
    assert_eq!(deleted.deleted, 300);
    // Likewise with two ranges in one transaction, with a surviving key between them.
    (0..300).for_each(|number| put(&source, &format!("txn/{number:03}"), 0));
    let delete = |key: &'static str, end: &'static str| {
        let (key, range_end) = (key.into(), end.into());
        Op::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
    };
    let done = Op::RequestPut(pb::PutRequest { key: "txn/done".into(), ..<_>::default() });
    let operations = [delete("txn/", "txn/150"), delete("txn/151", "txn/3"), done];
    let success = operations.map(|op| pb::RequestOp { request: Some(op) }).into();
    let _: pb::TxnResponse = call(&source, "KV/Txn", &pb::TxnRequest { success, ..<_>::default() });
    compact(&source, 200);
    grant(&source, 4, 1000);
    put(&source, "last", 2);
    wait_until("the short lease has expired", || copy.get("short").is_none());
    mirroring.signal(libc::SIGTERM);
    let (status, log) = mirroring.end();
    assert!(status.success(), "{log}");

    let text = run(coredctl().args(mirror).arg("--take-over"));
    assert!(text.contains("The other cluster has everything"), "{text}");
    assert_eq!(hash(&copy), hash(&source));
    assert_eq!(leases(&copy), leases(&source));
    let rejected = source.http().put("a", "1").expect("a response").expect_err("rejected");
    assert!(rejected["message"].to_string().contains("is fenced"), "{rejected}");
    let (revision, _) = hash(&copy);
    assert_eq!(copy.put("a", "1"), revision + 1);

    // The copy now has a write that the source lacks, so mirroring must fail.
    let output = coredctl().args(mirror).output().expect("it runs");
    let error = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(error.contains("it is not a copy"), "{error}");
    the_source_takes_over_again(&source, &copy);
}

fn take_over(from: &Server, to: &Server, flags: &[&str]) -> Result<String, String> {
    let [from, to] = [from, to].map(|server| format!("127.0.0.1:{}", server.port()));
    let mirror = ["make-mirror", "--exact", "--take-over", "--endpoints", &from, &to];
    common::ctl::output(coredctl().args(mirror).args(flags))
}

fn compact(server: &Server, revision: i64) {
    let request = pb::CompactionRequest { revision, physical: true };
    let _: pb::CompactionResponse = call(server, "KV/Compact", &request);
}

fn the_source_takes_over_again(source: &Server, copy: &Server) {
    compact(copy, 300);
    let put =
        |key: &'static str| Op::RequestPut(pb::PutRequest { key: key.into(), ..<_>::default() });
    let success = ["b", "c"].map(|key| pb::RequestOp { request: Some(put(key)) }).into();
    let _: pb::TxnResponse = call(copy, "KV/Txn", &pb::TxnRequest { success, ..<_>::default() });
    for (from, why) in
        [(&Server::start(), "not a copy"), (source, "same fence"), (copy, "has 2 changes")]
    {
        let text = take_over(from, source, &["--max-txn-ops=1"]).expect_err(why);
        assert!(text.contains(why), "{text}");
        source.http().put("a", "2").expect("a response").expect_err("it is still fenced");
    }
    take_over(copy, source, &[]).expect("it takes over again");
    assert_eq!(source.put("a", "2"), hash(copy).0 + 1);
}

#[test]
fn a_cluster_that_is_not_a_copy_is_not_compacted() {
    let (source, other) = (Server::start(), Server::start());
    for key in ["a", "b", "c"] {
        source.put(key, "1");
        other.put(key, "2");
    }
    compact(&source, 3);
    let text = take_over(&source, &other, &[]).expect_err("it differs");
    assert!(text.contains("other data"), "{text}");
    let old = pb::RangeRequest { key: "a".into(), revision: 2, ..<_>::default() };
    assert_eq!(call::<pb::RangeResponse>(&other, "KV/Range", &old).count, 1);
}

pub fn flags(command: &mut Command, backup: &Path, place: &ServerSetup) {
    let peer = format!("http://127.0.0.1:{}", place.peer);
    command
        .args(["snapshot", "restore"])
        .arg(backup)
        .args(["--name=under-test", &format!("--initial-advertise-peer-urls={peer}")])
        .arg(format!("--initial-cluster=under-test={peer}"))
        .arg("--data-dir")
        .arg(place.data());
}

#[test]
fn a_value_above_the_default_limit_of_the_client_is_mirrored() {
    let start = || Server::start_with(|command| _ = command.arg("--max-request-bytes=33554432"));
    let (source, copy) = (start(), start());
    let value = vec![7; 20 << 20].into();
    let request = pb::PutRequest { key: "large".into(), value, ..<_>::default() };
    let _: pb::PutResponse = call(&source, "KV/Put", &request);
    take_over(&source, &copy, &[]).expect("it takes over");
    assert_eq!(hash(&copy), hash(&source));
}

#[test]
fn a_cored_takes_over() {
    a_copy_takes_over(ServerSetup::new(), |backup, place| {
        let mut restore = coredctl();
        flags(&mut restore, backup, place);
        run(&mut restore);
    });
}

#[test]
#[ignore = "needs an etcd"]
fn an_etcd_takes_over() {
    let binary = common::etcd();
    let etcdutl = binary.with_file_name("etcdutl");
    a_copy_takes_over(ServerSetup { binary, ..ServerSetup::new() }, |backup, place| {
        let mut restore = Command::new(&etcdutl);
        flags(&mut restore, backup, place);
        run(&mut restore);
    });
}
