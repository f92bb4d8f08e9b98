//! The current build must open the data directories, and restore the backups, of all releases.
//! `tests/releases/make.sh` generates the fixtures in `tests/releases`: a backup, and the data directory
//! of a killed member.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use serde_json::{Value, json};

use crate::common;
use crate::common::http::{b64, number, text};
use crate::common::{Process, Server, ServerSetup};

/// The minor version of the latest release that has fixtures.
pub const LATEST: u8 = 8;

/// All keys at the latest revision, as `key=value create mod version lease`. Large values are shown
/// as their length.
pub const NOW: &[&str] = &[
    "a=three 2 11 3 0",
    "big=70000 7 7 1 0",
    "d=two 5 16 2 0",
    "e=one 6 6 1 0",
    "f=one 16 16 1 0",
    "leased=two 8 13 2 72",
];

/// All keys at revision 10, the last compaction, in the format of `NOW`.
pub const BEFORE: &[&str] = &[
    "a=two 2 9 2 0",
    "big=70000 7 7 1 0",
    "c=one 4 4 1 0",
    "d=one 5 5 1 0",
    "e=one 6 6 1 0",
    "leased=one 8 8 1 71",
];

fn keys(server: &Server, revision: i64) -> Vec<String> {
    let all = json!({"key": b64("\0"), "range_end": b64("\0"), "revision": revision.to_string()});
    let (status, response) = server.call("/v3/kv/range", &all);
    assert_eq!(status, 200, "{response}");
    let described = |kv: &Value| {
        let value = text(&kv["value"]);
        let value = if value.len() > 100 { value.len().to_string() } else { value };
        let numbers = ["create_revision", "mod_revision", "version", "lease"];
        let numbers = numbers.map(|name| kv.get(name).map_or(0, number).to_string());
        format!("{}={value} {}", text(&kv["key"]), numbers.join(" "))
    };
    response["kvs"].as_array().expect("keys").iter().map(described).collect()
}

fn leased_keys(server: &Server, lease: i64) -> Vec<String> {
    let request = json!({"ID": lease.to_string(), "keys": true});
    let (status, response) = server.call("/v3/lease/timetolive", &request);
    assert_eq!(status, 200, "{response}");
    // The TTL was a million seconds when the fixture was created. It does not decrease while no
    // member runs.
    assert!((900_000..=1_000_000).contains(&number(&response["TTL"])), "{response}");
    response["keys"].as_array().into_iter().flatten().map(text).collect()
}

/// The file of release 0.`minor` with this suffix.
pub fn fixture(minor: u8, suffix: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/releases/0.{minor}.0.{suffix}"))
}

pub fn extract(archive: &Path, directory: &Path) {
    let status = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(directory).status();
    assert!(status.expect("there is tar").success());
}

fn unpack(minor: u8) -> ServerSetup {
    let place = ServerSetup::new();
    extract(&fixture(minor, "tar.gz"), place.directory.path());
    fs::rename(place.directory.path().join("old.etcd"), place.data()).expect("unpacked");
    place
}

/// Runs `cored verify` or `cored dump`.
fn inspect(command: &str, place: &ServerSetup) -> (ExitStatus, String) {
    Process::spawn(Command::new(common::binary()).arg(command).arg(place.data())).end()
}

fn check(place: ServerSetup) {
    let mut server = Server::start_in(place, |_| ());
    for restart in [false, true] {
        if restart {
            server.crash();
        }
        assert_eq!(keys(&server, 0), NOW);
        assert_eq!(keys(&server, 10), BEFORE);
        assert_eq!(leased_keys(&server, 71), [""; 0]);
        assert_eq!(leased_keys(&server, 72), ["leased"]);
        let (_, leases) = server.call("/v3/lease/leases", &json!({}));
        assert_eq!(leases["leases"], json!([{"ID": "71"}, {"ID": "72"}]));
        // etcd returns these numbers for the same history.
        let (_, digest) = server.call("/v3/maintenance/hashkv", &json!({}));
        let digest = ["hash", "compact_revision", "hash_revision"].map(|name| digest[name].clone());
        assert_eq!(digest, [json!(4_196_348_311_u32), json!("10"), json!("16")]);
        let (_, alarms) = server.call("/v3/maintenance/alarm", &json!({}));
        assert_eq!(alarms["alarms"][0]["alarm"], "NOSPACE");
    }
    let end = json!({"action": "DEACTIVATE", "alarm": "NOSPACE"});
    assert_eq!(server.call("/v3/maintenance/alarm", &end).0, 200);
    assert_eq!(server.put("new", "1"), 17);
}

#[test]
fn the_data_directory_of_every_release_opens() {
    if common::skips_other_server() {
        return;
    }
    assert!(!fixture(LATEST + 1, "tar.gz").exists(), "raise LATEST");
    for minor in 1..=LATEST {
        println!("0.{minor}");
        check(unpack(minor));
    }
}

#[test]
fn verify_and_dump_leave_an_old_data_directory_as_it_is() {
    if common::skips_other_server() {
        return;
    }
    for minor in 1..=LATEST {
        let place = unpack(minor);
        let (status, output) = inspect("verify", &place);
        assert!(status.success() && output.contains("at revision 10: "), "0.{minor}: {output}");
        let (status, output) = inspect("dump", &place);
        if minor <= 2 {
            assert!(status.code() == Some(16) && output.contains("Start cored on"), "{output}");
        } else {
            assert!(status.success() && output.contains("revision 10, "), "0.{minor}: {output}");
        }
        let untouched = unpack(minor);
        let mut diff = Command::new("diff");
        diff.args(["-r", "--exclude=lock"]).arg(place.data()).arg(untouched.data());
        assert!(diff.status().expect("there is diff").success());
    }
}

#[test]
fn an_old_data_directory_is_recovered() {
    if common::skips_other_server() {
        return;
    }
    for minor in 2..=5 {
        let place = unpack(minor);
        let mut recover = Command::new(common::ctl::binary());
        common::ctl::output(recover.args(["recover", "--yes"]).arg(place.data()))
            .expect("recovered");
        assert_eq!(keys(&Server::start_in(place, |_| ()), 0), NOW, "0.{minor}");
    }
}

#[test]
fn a_member_of_a_cluster_of_0_2_continues_only_if_it_is_forced() {
    if common::skips_other_server() {
        return;
    }
    // The fixture is a single member, so its identity gets a peer.
    let place = unpack(2);
    let member =
        |id, port| json!({"id": id, "name": id, "peer_urls": [format!("http://127.0.0.1:{port}")]});
    let members = json!([member("1", common::free_port()), member("8e9e05c52164694d", place.peer)]);
    let path = place.data().join("identity");
    let text = fs::read_to_string(&path).expect("readable");
    let text = format!("{}members: {members}\n", text.split_once("check: ").expect("a checksum").0);
    let check_line = format!("check: {:08x}\n", crc32c::crc32c(text.as_bytes()));
    fs::write(&path, text + &check_line).expect("written");

    let (status, output) = Process::spawn(&mut place.command()).end();
    assert!(status.code() == Some(16) && output.contains("and revision 16."), "{output}");
    assert!(path.exists());
    let mut server = Server::start_in(place, |command| _ = command.arg("--force-new-cluster"));
    server.crash();
    assert_eq!(keys(&server, 0), NOW);
}

#[test]
fn the_data_directory_of_the_first_release_with_deltas_has_one() {
    assert_eq!(unpack(8).deltas(), Some(1));
}

/// Unpacks the backup of a release next to the data directory of `place`.
fn unpack_backup(minor: u8, place: &ServerSetup) -> PathBuf {
    let packed = fs::File::open(fixture(minor, "snap.gz")).expect("a file");
    let backup = place.directory.path().join("backup");
    let mut unpacked = fs::File::create(&backup).expect("created");
    std::io::copy(&mut flate2::read::GzDecoder::new(packed), &mut unpacked).expect("unpacked");
    backup
}

fn restore(backup: &Path, place: &ServerSetup) -> (ExitStatus, String) {
    let mut restore = Command::new(common::ctl::binary());
    restore
        .args(["snapshot", "restore", "--keep-revision"])
        .arg(backup)
        .arg("--data-dir")
        .arg(place.data());
    Process::spawn(&mut restore).end()
}

fn check_restored(backup: &Path, place: ServerSetup) {
    let (status, output) = restore(backup, &place);
    assert!(status.success(), "{output}");
    let server = Server::start_in(place, |_| ());
    assert_eq!(keys(&server, 0), BEFORE);
    assert_eq!(leased_keys(&server, 71), ["leased"]);
    assert_eq!(server.put("new", "1"), 11);
}

#[test]
fn the_backup_of_every_release_is_restored() {
    if common::skips_other_server() {
        return;
    }
    let mut statuses = Vec::new();
    for minor in 1..=LATEST {
        println!("0.{minor}");
        let place = ServerSetup::new();
        let backup = unpack_backup(minor, &place);
        let mut status = Command::new(common::ctl::binary());
        let status = common::ctl::output(status.args(["snapshot", "status"]).arg(&backup));
        // The hash, the revision and the number of keys.
        statuses
            .push(Vec::from_iter(status.expect("valid").split(", ").take(3).map(str::to_owned)));
        check_restored(&backup, place);
    }
    assert!(statuses.iter().all(|it| *it == statuses[0] && it[1..] == ["10", "6"]), "{statuses:?}");
}
