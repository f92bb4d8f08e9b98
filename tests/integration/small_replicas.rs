//! A member survives what a leader, a source or a client with more memory sends to it. Most tests need
//! permission to create a cgroup, which root usually has, and are skipped otherwise.

use cored_proto::etcdserverpb as pb;
use pb::request_op::Request;
use serde_json::json;

use crate::common::cgroup::Cgroup;
use crate::common::cluster::Cluster;
use crate::common::grpc::unary;
use crate::common::http::{b64, number};
use crate::common::wait::wait_until;
use crate::common::{self, Http, Server};
use crate::follow::status_at;

/// The budget for stored data is 40 MiB.
const MEMORY_BYTES: u64 = 128 << 20;

const LARGE_REQUESTS: &str = "--max-request-bytes=200000000";

fn cgroup(name: &str) -> Option<Cgroup> {
    let cgroup = Cgroup::with_memory(name, MEMORY_BYTES);
    if cgroup.is_none() {
        common::skip("permission to create a cgroup with a memory limit");
    }
    cgroup
}

/// Puts keys of 10,000 bytes until they take `mb`. Returns the last revision.
fn put_long_keys(port: u16, mb: usize) -> i64 {
    put_leased_long_keys(port, mb, 0)
}

fn put_leased_long_keys(port: u16, mb: usize, lease: i64) -> i64 {
    let mut revision = 0;
    for txn in 0..mb {
        let put = |n: usize| {
            let key = format!("{txn:03}/{n:03}{}", "-".repeat(9993)).into();
            let put = pb::PutRequest { key, lease, ..<_>::default() };
            pb::RequestOp { request: Some(Request::RequestPut(put)) }
        };
        let txn = pb::TxnRequest { success: (0..100).map(put).collect(), ..<_>::default() };
        let response = unary::<pb::TxnResponse>(port, "/etcdserverpb.KV/Txn", &txn);
        revision = response.expect("written").header.expect("a header").revision;
    }
    revision
}

/// Returns the revision.
fn delete_long_keys(port: u16) -> i64 {
    let delete = pb::DeleteRangeRequest { key: "0".into(), range_end: ":".into(), prev_kv: false };
    let response = unary::<pb::DeleteRangeResponse>(port, "/etcdserverpb.KV/DeleteRange", &delete);
    response.expect("deleted").header.expect("a header").revision
}

/// Returns the revision, or `None` if the put fails.
fn put_value(port: u16, mib: usize) -> Option<i64> {
    let put =
        pb::PutRequest { key: "a".into(), value: vec![7; mib << 20].into(), ..<_>::default() };
    Some(unary::<pb::PutResponse>(port, "/etcdserverpb.KV/Put", &put).ok()?.header?.revision)
}

fn wait_for_revision(port: u16, revision: i64, cgroup: &Cgroup) {
    let read = json!({ "key": b64("other"), "serializable": true });
    wait_until("it has caught up", || {
        assert_eq!(cgroup.oom_kills(), 0);
        let response = Http::try_connect(port).and_then(|mut it| it.call("/v3/kv/range", &read));
        response.is_ok_and(|(status, it)| {
            status == 200 && number(&it["header"]["revision"]) >= revision
        })
    });
}

/// A voter without a memory limit, and a learner in `cgroup`.
fn with_learner(cgroup: &Cgroup) -> Cluster {
    let mut cluster = Cluster::alone();
    cluster.members[0].process.kill();
    cluster.restart_with(0, |command| _ = command.arg(LARGE_REQUESTS));
    cluster.wait_ready(0);
    cluster.grow(0, true);
    cluster.members[1].process.kill();
    cluster.restart_with(1, |command| cgroup.add(command));
    cluster.wait_ready(1);
    cluster
}

#[test]
fn a_learner_copies_a_checkpoint_instead_of_a_deletion_that_does_not_fit() {
    let Some(cgroup) = cgroup("deletion") else { return };
    let cluster = with_learner(&cgroup);
    let [voter, learner] = cluster.ports()[..] else { panic!("two members") };
    wait_for_revision(learner, put_long_keys(voter, 38), &cgroup);
    wait_for_revision(learner, delete_long_keys(voter), &cgroup);
    assert!(cluster.log(1).contains("the leader's next revision does not fit"));
}

#[test]
fn a_learner_is_not_sent_a_value_that_does_not_fit() {
    let Some(cgroup) = cgroup("value") else { return };
    let cluster = with_learner(&cgroup);
    let [voter, learner] = cluster.ports()[..] else { panic!("two members") };
    wait_for_revision(learner, put_value(voter, 110).expect("written"), &cgroup);
}

#[test]
fn a_request_that_does_not_fit_is_rejected_whatever_the_flag_allows() {
    let Some(cgroup) = cgroup("request") else { return };
    let server = Server::start_with(|command| cgroup.add(command.arg(LARGE_REQUESTS)));
    assert_eq!(put_value(server.port(), 50), None);
    assert_eq!(cgroup.oom_kills(), 0);
    assert!(put_value(server.port(), 4).is_some());
    assert!(server.process.output.text().contains("lowered --max-request-bytes"));
}

fn start_standby(source: &Server, cgroup: &Cgroup) -> Cluster {
    let follow = format!("--follow=http://127.0.0.1:{}", source.port());
    let flags = |_| vec![follow.clone(), "--cores=2".to_owned()];
    Cluster::start_many_with(1, flags, |command| cgroup.add(command))
}

/// Checks that `standby` stalls for `reason`, also after a restart, until it gets more memory.
fn assert_stalls(mut standby: Cluster, cgroup: &Cgroup, reason: &str, last: i64) {
    let port = standby.ports()[0];
    let wait_for_stall = || {
        wait_until("it says why it has stalled", || {
            assert_eq!(cgroup.oom_kills(), 0);
            if Http::try_connect(port).is_err() {
                return false;
            }
            let report = status_at(port).filter(|it| it.leads);
            report.and_then(|it| it.reason).is_some_and(|it| it.contains(reason))
        });
    };
    wait_for_stall();
    standby.members[0].process.kill();
    standby.restart_with(0, |command| cgroup.add(command));
    wait_for_stall();
    cgroup.set_memory(8 * MEMORY_BYTES);
    wait_until("it continues", || {
        status_at(port).is_some_and(|it| it.revision == last && it.reason.is_none())
    });
    assert_eq!(cgroup.oom_kills(), 0);
}

#[test]
fn a_standby_stalls_at_a_deletion_that_does_not_fit() {
    let Some(cgroup) = cgroup("standby-deletion") else { return };
    let source = Server::start();
    let standby = start_standby(&source, &cgroup);
    let filled = put_long_keys(source.port(), 32);
    let port = standby.ports()[0];
    wait_until("it has caught up", || status_at(port).is_some_and(|it| it.revision == filled));
    let last = delete_long_keys(source.port());
    assert_stalls(standby, &cgroup, "does not fit in memory", last);
}

#[test]
fn a_standby_stalls_once_it_is_full() {
    let Some(cgroup) = cgroup("standby-full") else { return };
    let source = Server::start();
    let standby = start_standby(&source, &cgroup);
    let last = put_long_keys(source.port(), 120);
    assert_stalls(standby, &cgroup, "its memory or its disk is full", last);
}

#[test]
fn a_standby_names_its_memory_if_the_keys_of_a_revoked_lease_do_not_fit() {
    let source = Server::start();
    let standby = crate::standby_faults::standby(&[source.port()], &["--memory-limit=134217728"]);
    let lease = json!({ "ID": 7, "TTL": 1000 });
    assert_eq!(source.call("/v3/lease/grant", &lease).0, 200);
    let filled = put_leased_long_keys(source.port(), 24, 7);
    let port = standby.port();
    wait_until("it has caught up", || status_at(port).is_some_and(|it| it.revision == filled));
    assert_eq!(source.call("/v3/lease/revoke", &json!({ "ID": 7 })).0, 200);
    // The reason must outlast the first attempt, which does not look at the lease.
    let attempts = || standby.process.output.text().matches("following the source").count();
    let before = attempts();
    wait_until("it has retried", || {
        let log = standby.process.output.text();
        assert!(!log.contains("response is too large"), "{log}");
        attempts() > before
    });
    wait_until("it says why it has stalled", || {
        status_at(port).and_then(|it| it.reason).is_some_and(|it| it.contains("fit in memory"))
    });
}

#[test]
fn a_member_whose_keys_exceed_the_stated_limit_names_the_flag() {
    let mut server = Server::start();
    put_long_keys(server.port(), 64);
    server.process.kill();
    let mut command = server.place.command();
    let (status, text) = common::Process::spawn(command.arg("--memory-limit=67108864")).end();
    assert_eq!(status.code(), Some(11), "{text}");
    assert!(text.contains("with --memory-limit") && !text.contains("MemoryMax"), "{text}");
}
