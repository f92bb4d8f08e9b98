//! Within one cluster ID, the term in the headers never falls, however the cluster starts over.
//! Clients such as Patroni ignore a cluster whose term has fallen.

use std::fs;

use serde_json::{Value, json};

use crate::common::cluster::Cluster;
use crate::common::http::{b64, number};
use crate::common::{Server, ctl};

/// Remembers what Patroni does.
#[derive(Default)]
struct Client {
    cluster_id: Value,
    term: i64,
}

impl Client {
    /// Reads from a member, and checks that the cluster ID is the same and the term higher.
    fn sees_later_term(&mut self, cluster: &Cluster, at: usize) {
        let (status, response) = cluster.call(at, "/v3/kv/range", &json!({ "key": b64("k") }));
        assert_eq!(status, 200, "{response}");
        let header = &response["header"];
        assert!(self.cluster_id.is_null() || self.cluster_id == header["cluster_id"], "{header}");
        assert!(number(&header["raft_term"]) > self.term, "{header} after {}", self.term);
        self.cluster_id = header["cluster_id"].clone();
        self.term = number(&header["raft_term"]);
    }
}

fn kill_all(cluster: &mut Cluster) {
    cluster.members.iter_mut().for_each(|member| member.process.kill());
}

fn start_all(cluster: &mut Cluster) {
    (0..cluster.members.len()).for_each(|at| cluster.restart(at));
    (0..cluster.members.len()).for_each(|at| cluster.wait_ready(at));
}

fn wipe_all(cluster: &mut Cluster) {
    kill_all(cluster);
    for member in &cluster.members {
        fs::remove_dir_all(member.place.data()).expect("removed");
    }
}

#[test]
fn the_term_rises_when_a_cluster_is_created_again_with_the_same_flags() {
    for mut cluster in [Cluster::alone(), Cluster::start()] {
        let mut client = Client::default();
        client.sees_later_term(&cluster, 0);
        wipe_all(&mut cluster);
        start_all(&mut cluster);
        client.sees_later_term(&cluster, 0);
    }
}

#[test]
fn a_restart_of_a_single_member_adds_one_to_the_term() {
    let mut cluster = Cluster::alone();
    let before = number(&cluster.status(0)["raftTerm"]);
    // Afterwards, a checkpoint has all entries.
    assert_eq!(cluster.call(0, "/v3/maintenance/defragment", &json!({})).0, 200);
    kill_all(&mut cluster);
    start_all(&mut cluster);
    assert_eq!(number(&cluster.status(0)["raftTerm"]), before + 1);
}

#[test]
fn the_term_rises_when_a_backup_is_restored_again_with_the_same_flags() {
    let mut cluster = Cluster::start();
    let backup = cluster.members[0].place.data().with_extension("backup");
    let backup = backup.to_str().expect("UTF-8");
    ctl::run(&cluster.ports()[..1], &["snapshot", "save", backup]).expect("saved");
    let urls: Vec<_> =
        cluster.members.iter().map(|it| format!("http://127.0.0.1:{}", it.place.peer)).collect();
    let list: Vec<_> = urls.iter().enumerate().map(|(at, url)| format!("m{at}={url}")).collect();
    let mut client = Client::default();
    for _ in 0..2 {
        wipe_all(&mut cluster);
        for (at, member) in cluster.members.iter().enumerate() {
            let mut restore = ctl::command(&cluster.ports(), &["snapshot", "restore", backup]);
            restore.arg("--data-dir").arg(member.place.data()).arg(format!("--name=m{at}"));
            restore.args(["--keep-revision", "--initial-cluster", &list.join(",")]);
            restore.args(["--initial-advertise-peer-urls", &urls[at]]);
            ctl::output(&mut restore).expect("restored");
        }
        start_all(&mut cluster);
        client.sees_later_term(&cluster, 0);
    }
}

#[test]
fn the_term_rises_when_one_survivor_after_another_is_recovered() {
    let mut cluster = Cluster::start();
    let mut client = Client::default();
    client.sees_later_term(&cluster, 0);
    kill_all(&mut cluster);
    for at in 0..3 {
        if at == 1 {
            let data = cluster.members[at].place.data().display().to_string();
            ctl::run(&cluster.ports(), &["recover", &data, "--yes"]).expect("recovered");
            cluster.restart(at);
        } else {
            cluster.restart_with(at, |command| _ = command.arg("--force-new-cluster"));
        }
        cluster.wait_ready(at);
        client.sees_later_term(&cluster, at);
        cluster.members[at].process.kill();
    }
}

/// Two machines with the default peer URL have the same cluster ID.
#[test]
fn a_standby_never_has_the_id_of_its_source() {
    let source = Server::start();
    let peer = format!("http://127.0.0.1:{}", source.place.peer);
    let standby = Server::start_with(|command| {
        command.arg(format!("--follow=http://127.0.0.1:{}", source.port()));
        command.arg(format!("--initial-advertise-peer-urls={peer}"));
        command.arg(format!("--initial-cluster=under-test={peer}"));
    });
    let [theirs, own] = [&source, &standby].map(|it| it.call("/v3/maintenance/status", &json!({})));
    assert_eq!(own.0, 200, "{own:?}");
    assert_ne!(own.1["header"]["cluster_id"], theirs.1["header"]["cluster_id"]);
}
