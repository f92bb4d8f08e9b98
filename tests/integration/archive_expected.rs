//! A cluster expects its archiver until an operator gives it up.

use crate::archive::archive;
use crate::common::cluster::Cluster;
use crate::common::wait::wait_until;
use crate::common::{self, Http, Server, ServerSetup, ctl};
use crate::staging;

fn page(port: u16, path: &str) -> String {
    Http::connect(port).request("GET", path, b"").expect("a response").text()
}

fn is_reported(port: u16) -> bool {
    page(port, "/health/conditions").contains("backup_old")
}

fn dump(place: &ServerSetup) -> String {
    let mut dump = std::process::Command::new(common::binary());
    ctl::output(dump.arg("dump").arg(place.data())).expect("a dump")
}

#[test]
fn every_member_reports_a_dead_archiver_until_it_is_given_up() {
    let mut cluster = Cluster::start();
    let ports = cluster.ports();
    let directory = common::directory();
    // Only the first member hears from the archiver.
    let mut archiver = archive(&directory.path().join("archive"), ports[0], "Snapshot saved");
    let never = "cored_backup_last_timestamp_seconds 0\n";
    wait_until("the archiver reports", || !page(ports[0], "/metrics").contains(never));
    archiver.kill();
    wait_until("all notice its silence", || ports.iter().all(|port| is_reported(*port)));

    // The first member gets the report from its checkpoint, and the others from their logs.
    let backup = directory.path().join("backup");
    ctl::output(ctl::command(&ports[..1], &["snapshot", "save", "--native"]).arg(&backup))
        .expect("saved");
    cluster.members.iter_mut().for_each(|member| member.process.kill());
    (0..3).for_each(|at| cluster.restart(at));
    (0..3).for_each(|at| cluster.wait_ready(at));
    let place = ServerSetup::new();
    ctl::output(&mut staging::restore(&backup, &place)).expect("restored");
    let restored = Server::start_in(place, |_| ());
    wait_until("all report it again", || ports.iter().all(|port| is_reported(*port)));

    wait_until("it is given up", || ctl::run(&ports[1..2], &["archive", "give-up"]).is_ok());
    wait_until("none reports it", || !ports.iter().any(|port| is_reported(*port)));
    assert!(!is_reported(restored.port()), "a restored cluster has had no archiver");
    cluster.members[2].process.kill();
    assert!(dump(&cluster.members[2].place).contains("given up"));
}
