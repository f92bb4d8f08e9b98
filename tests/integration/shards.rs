//! `--min-shards` with real members. The balancer's own tests cover how it follows the load.

use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::{self, Http, Server};

fn wait_for_shards(port: u16, count: usize) {
    wait_for_metric(port, &format!("cored_shards {count}"));
}

fn wait_for_metric(port: u16, line: &str) {
    wait_until(line, || {
        let metrics = Http::connect(port).request("GET", "/metrics", b"").expect("a response");
        metrics.text().contains(&format!("\n{line}\n"))
    });
}

#[test]
fn stored_keys_are_divided_without_any_load_and_up_to_the_cores() {
    if common::skips_other_server() {
        return;
    }
    let mut server = Server::start_with(|command| _ = command.arg("--cores=3"));
    let keys = Vec::from_iter((0..20).map(|number| format!("k{number:02}")));
    keys.iter().for_each(|key| _ = server.put(key, key));
    wait_for_shards(server.port(), 1);
    server.process.kill();
    server.restart_with(|command| _ = command.args(["--cores=3", "--min-shards=4"]));
    assert!(server.process.output.wait_for("--min-shards exceeds the cores or the lanes", 0));
    wait_for_shards(server.port(), 3);
    wait_for_metric(server.port(), "cored_range_moves_total 2");
    for key in &keys {
        assert_eq!(server.get(key).as_ref(), Some(key));
    }
}

#[test]
fn all_members_of_a_new_cluster_divide_the_keys_as_they_arrive() {
    if common::skips_other_server() {
        return;
    }
    let flags = ["--cores=2", "--min-shards=2"].map(str::to_owned);
    let cluster = Cluster::start_with("http", |_| flags.to_vec());
    let mut http = Http::connect(cluster.ports()[0]);
    for key in ["a", "b"] {
        http.put(key, "1").expect("a response").expect("written");
    }
    cluster.ports().into_iter().for_each(|port| wait_for_shards(port, 2));
}
