//! `--force-new-cluster` makes no second cluster, on however many members it is set.

use std::net::TcpListener;

use crate::common::cluster::Cluster;
use crate::common::{READY, ctl};

fn force(cluster: &mut Cluster, at: usize) {
    cluster.restart_with(at, |command| _ = command.arg("--force-new-cluster"));
}

fn stopped_pair() -> Cluster {
    let mut cluster = Cluster::start_many(2, |_| vec!["--cores=1".into()]);
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    cluster
}

#[track_caller]
fn assert_rejected(cluster: &mut Cluster, at: usize) {
    force(cluster, at);
    assert!(!cluster.members[at].process.output.wait_for(READY, 0), "it was forced");
    let (status, log) = cluster.members[at].process.end();
    assert!(status.code() == Some(1) && log.contains("of the same cluster is running"), "{log}");
}

#[test]
fn a_member_is_not_forced_beside_one_that_was() {
    let mut cluster = stopped_pair();
    force(&mut cluster, 0);
    cluster.wait_ready(0);
    assert_rejected(&mut cluster, 1);
}

#[test]
fn a_member_is_not_forced_beside_one_that_is_starting() {
    let mut cluster = stopped_pair();
    let _starting = TcpListener::bind(("127.0.0.1", cluster.members[0].place.peer)).expect("free");
    assert_rejected(&mut cluster, 1);
}

#[test]
fn a_leftover_flag_does_not_split_a_restored_cluster() {
    let mut cluster = Cluster::start_many(2, |_| vec!["--cores=1".into()]);
    let backup = cluster.members[0].place.directory.path().join("backup");
    let mut save = ctl::without_timeouts();
    save.arg(format!("--endpoints=127.0.0.1:{}", cluster.ports()[0]));
    ctl::output(save.args(["snapshot", "save"]).arg(&backup)).expect("a backup");
    for (at, member) in cluster.members.iter_mut().enumerate() {
        member.process.kill();
        std::fs::remove_dir_all(member.place.data()).expect("removed");
        let mut restore = ctl::without_timeouts();
        restore.args(["snapshot", "restore", "--keep-revision"]).arg(&backup);
        restore.arg("--data-dir").arg(member.place.data());
        restore.args([format!("--name=m{at}"), format!("--initial-cluster={}", cluster.list)]);
        let peer = member.place.peer;
        restore.arg(format!("--initial-advertise-peer-urls=http://127.0.0.1:{peer}"));
        ctl::output(&mut restore).expect("restored");
    }
    force(&mut cluster, 0);
    assert!(cluster.members[0].process.output.wait_for("read the logs", 0));
    cluster.restart(1);
    cluster.wait_ready(0);
    assert_eq!(cluster.member_ids(0).len(), 2);
}
