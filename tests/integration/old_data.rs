//! The current build must open the data directories and restore the backups of the releases since 0.7,
//! and reject older formats with advice. `tests/releases/make.sh` generates the fixtures in
//! `tests/releases`: a backup, and the data directory of a killed member.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};

use serde_json::{Value, json};

use crate::common;
use crate::common::http::{b64, number, text};
use crate::common::{Process, Server, ServerSetup};

/// The releases whose data directories are rejected, and the reason that the error must give.
const REJECTED: [(&str, &str); 4] = [
    ("0.2.0", "the layout of cored 0.1 and 0.2"),
    ("0.4.0", "the format 3"),
    ("0.5.0", "the cluster version 0.5"),
    ("0.6.0", "the cluster version 0.6"),
];

/// The last release whose backups have an older format.
const OLDER_BACKUP: &str = "0.4.0";

/// All keys at the latest revision, as `key=value create mod version lease`. Large values are shown
/// as their length.
const NOW: &[&str] = &[
    "a=three 2 11 3 0",
    "big=70000 7 7 1 0",
    "d=two 5 16 2 0",
    "e=one 6 6 1 0",
    "f=one 16 16 1 0",
    "leased=two 8 13 2 72",
];

/// All keys at revision 10, the last compaction, in the format of `NOW`.
const BEFORE: &[&str] = &[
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

/// The files in `tests/releases` whose names end with `suffix`, each with its release.
fn releases(suffix: &str) -> Vec<(String, PathBuf)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/releases");
    let paths =
        fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path());
    let release = |path: PathBuf| {
        let release = path.file_name()?.to_str()?.strip_suffix(suffix)?.to_owned();
        Some((release, path))
    };
    let found: Vec<_> = paths.filter_map(release).collect();
    assert!(found.iter().any(|(release, _)| release == "0.7.0"), "a release is missing: {found:?}");
    found
}

fn unpack(archive: &Path) -> ServerSetup {
    let place = ServerSetup::new();
    let mut tar = Command::new("tar");
    let unpacked = tar.arg("-xzf").arg(archive).arg("-C").arg(place.directory.path()).status();
    assert!(unpacked.expect("there is tar").success());
    fs::rename(place.directory.path().join("old.etcd"), place.data()).expect("unpacked");
    place
}

fn check(place: ServerSetup) {
    let mut verify = Command::new(common::binary());
    let (status, output) = Process::spawn(verify.arg("verify").arg(place.data())).end();
    assert!(status.success(), "{output}");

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
fn a_data_directory_opens_intact_or_is_rejected_untouched() {
    if common::skips_other_server() {
        return;
    }
    for (release, archive) in releases(".tar.gz") {
        println!("{release}");
        match REJECTED.iter().find(|(name, _)| *name == release) {
            Some((_, reason)) => check_rejected(&archive, reason),
            None => check(unpack(&archive)),
        }
    }
}

#[test]
fn the_data_directory_of_the_first_release_with_deltas_has_one() {
    let found = releases(".tar.gz").into_iter().find(|(name, _)| name == "0.8.0");
    assert_eq!(unpack(&found.expect("a fixture").1).deltas(), Some(1));
}

fn check_rejected(archive: &Path, reason: &str) {
    let (place, untouched) = (unpack(archive), unpack(archive));
    for flags in [&[][..], &["--follow=http://127.0.0.1:1"]] {
        let (status, output) = Process::spawn(place.command().args(flags)).end();
        assert_eq!(status.code(), Some(16), "{output}");
        assert!(output.contains(reason) && output.contains("run cored 0.7"), "{output}");
    }
    let diff = Command::new("diff").arg("-r").arg(place.data()).arg(untouched.data()).status();
    assert!(diff.expect("there is diff").success());
}

/// Unpacks the backup of `release` next to the data directory of `place`.
fn unpack_backup(release: &str, place: &ServerSetup) -> PathBuf {
    let found = releases(".snap.gz").into_iter().find(|(name, _)| name == release);
    let packed = fs::File::open(found.expect("it has a backup").1).expect("a file");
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
fn a_backup_is_restored_or_rejected_with_advice() {
    if common::skips_other_server() {
        return;
    }
    for (release, _) in releases(".snap.gz") {
        println!("{release}");
        let place = ServerSetup::new();
        let backup = unpack_backup(&release, &place);
        if release == OLDER_BACKUP {
            let (status, output) = restore(&backup, &place);
            assert_eq!(status.code(), Some(16), "{output}");
            assert!(output.contains("Restore it with coredctl 0.6"), "{output}");
            assert!(!place.data().exists());
        } else {
            check_restored(&backup, place);
        }
    }
}
