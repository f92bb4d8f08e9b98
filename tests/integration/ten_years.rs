//! A cluster whose counters are as large as ten years at a million writes per second would leave
//! them. Each is just below a power of two or of ten, which it passes during the test.
//!
//! The data directories are restored, and then renumbered with the encoders of their formats.

use std::fs;
use std::path::Path;
use std::process::Command;

use cored_disk::checkpoints::DIRECTORY;
use cored_disk::data_dir::{self, Identity};
use cored_disk::file_system::OsFileSystem;
use cored_disk::restore::{self, Blocks, InitialState};
use cored_engine::checkpoint_format::Manifest;
use cored_engine::lane::{Cut, LogRecordKind};
use cored_proto::etcdserverpb as pb;
use cored_store::format_version::Release;
use cored_store::mvcc::build::BulkBuild;
use cored_store::mvcc::checkpoint::{Contents, FileId, SegmentRef, ValueSettings};
use cored_store::mvcc::{Value, VersionRef};
use cored_store::redo::{self, Auth, Configuration, Control, Epoch, Record};
use cored_store::types::{LeaseId, Revision};
use cored_wal::record::{FIRST, HEADER_BYTES, LAST};
use cored_wal::segment::{FIRST_FRAME, SegmentHeader, file_name};
use serde_json::json;

use crate::common::cluster::Cluster;
use crate::common::http::{b64, number};
use crate::common::wait::wait_until;
use crate::common::{Http, ServerSetup, auth, binary, ctl};

const REVISION: i64 = (1 << 48) - 20;
const KEY_VERSION: i64 = (1 << 47) - 20;
const CONTROL_RECORDS: u64 = (1 << 46) - 5;
const AUTH_REVISION: u64 = (1 << 42) - 2;
/// An election, and a membership change, every 75 ms.
const CUT: Cut = Cut { index: (1 << 45) - 20, term: (1 << 32) - 2 };
const MEMBERSHIP_VERSION: u64 = (1 << 32) - 3;
const WAL_SEQUENCE: u64 = (1 << 45) - 20;
/// The names of WAL segments and of checkpoints are padded to 12 digits.
const FILE_NUMBER: u64 = 999_999_999_999;
/// Clients may choose both.
const LEASE_AND_WATCH_ID: i64 = i64::MAX;

#[test]
fn a_cluster_with_the_counters_of_ten_years_works() {
    let places = [(); 3].map(|()| ServerSetup::new());
    let peers = places.iter().enumerate();
    let peers: Vec<_> =
        peers.map(|(at, it)| format!("m{at}=http://127.0.0.1:{}", it.peer)).collect();
    for (at, place) in places.iter().enumerate() {
        create_old_member(place, &format!("m{at}"), &peers.join(","));
    }
    let mut cluster = Cluster::start_all_in(places.into());
    let call = |cluster: &Cluster, at, path: &str, body| {
        let (status, response) = cluster.call(at, &format!("/v3/{path}"), &body);
        assert_eq!(status, 200, "{path}: {response}");
        response
    };

    let id = LEASE_AND_WATCH_ID.to_string();
    let create = json!({ "create_request": { "key": b64("key"), "watch_id": id } });
    let events = Http::connect(cluster.ports()[1]).stream("/v3/watch", &create);
    let mut events = events.expect("a stream");
    events.next().expect("the watcher is created");
    call(&cluster, 0, "lease/grant", json!({ "ID": id, "TTL": 3600 }));
    for count in 1..=40 {
        let put = json!({ "key": b64("key"), "value": b64(large_value(count)), "lease": id });
        call(&cluster, count as usize % 3, "kv/put", put);
        let message = events.next().expect("a message").expect("the stream is open");
        assert_eq!(message["result"]["watch_id"], id);
        let kv = &message["result"]["events"][0]["kv"];
        assert_eq!(number(&kv["mod_revision"]), REVISION + count);
        assert_eq!(number(&kv["version"]), KEY_VERSION + count);
        if count % 10 == 0 {
            (0..3).for_each(|at| drop(call(&cluster, at, "maintenance/defragment", json!({}))));
        }
    }
    drop(events);
    call(&cluster, 0, "kv/compaction", json!({ "revision": (REVISION + 30).to_string() }));
    // Enough for further WAL segments.
    for _ in 0..12 {
        call(&cluster, 0, "kv/put", json!({ "key": b64("bulk"), "value": b64(vec![7; 1 << 20]) }));
    }

    // The new member copies a checkpoint, and leads when the one that has missed it returns.
    let leader = cluster.leader(&[0, 1, 2]);
    let away = (leader + 1) % 3;
    cluster.members[away].process.kill();
    let new = cluster.grow(leader, true);
    let promote = json!({ "ID": new });
    wait_until("the learner is promoted", || {
        cluster.call(leader, "/v3/cluster/member/promote", &promote).0 == 200
    });
    wait_until("the new member leads", || {
        cluster.call(leader, "/v3/maintenance/transfer-leadership", &json!({ "targetID": new }));
        cluster.status(3)["leader"] == new
    });
    cluster.restart(away);
    cluster.wait_ready(away);
    cluster.wait_equal();

    for member in &mut cluster.members {
        member.process.kill();
        ctl::output(Command::new(binary()).arg("verify").arg(member.place.data())).expect("intact");
    }
    (0..4).for_each(|at| cluster.restart(at));
    (0..4).for_each(|at| cluster.wait_ready(at));
    cluster.wait_equal();
    let status = cluster.status(cluster.leader(&[0, 1, 2, 3]));
    assert!(number(&status["raftTerm"]) > 1 << 32 && number(&status["raftIndex"]) > 1 << 45);
    for at in 0..4 {
        let mut http = Http::connect(cluster.ports()[at]);
        assert_eq!(http.get("key").expect("a response"), Some(large_value(40)));
        assert_eq!(http.get("old").expect("a response"), Some(large_value(0)));
    }
    let revoked = call(&cluster, 2, "lease/revoke", json!({ "ID": id }));
    assert_eq!(number(&revoked["header"]["revision"]), REVISION + 53);

    let backup = cluster.members[0].place.data().with_extension("backup");
    let backup = backup.to_str().expect("UTF-8");
    ctl::run(&cluster.ports()[..1], &["snapshot", "save", backup]).expect("saved");
    let restored = format!("--data-dir={backup}.restored");
    ctl::run(&cluster.ports()[..1], &["snapshot", "restore", backup, &restored]).expect("restored");

    let port = cluster.ports()[0];
    auth::enable_for_tenants(port);
    let token = auth::token_of(port, "root");
    let request = pb::AuthStatusRequest {};
    let status: pb::AuthStatusResponse =
        auth::call_with_token(port, &token, "Auth/AuthStatus", &request).expect("a status");
    assert!(status.auth_revision > 1 << 42);
}

/// Large enough to be stored in a segment.
fn large_value(count: i64) -> String {
    format!("{count:4096}")
}

fn create_old_member(place: &ServerSetup, name: &str, peers: &str) {
    let flags = [
        format!("--name={name}"),
        format!("--data-dir={}", place.data().display()),
        format!("--initial-cluster={peers}"),
        format!("--initial-advertise-peer-urls=http://127.0.0.1:{}", place.peer),
    ];
    let (config, _) = cored_config::read(flags, [], 1).expect("valid flags");
    let initial = InitialState {
        at: Revision(REVISION),
        compacted: Revision(REVISION),
        control: Vec::new(),
        is_auth_enabled: false,
        fingerprint: None,
    };
    restore::restore(&config, initial, write_keys).expect("restored");
    let identity = data_dir::read_identity(&OsFileSystem, &place.member()).expect("readable");
    let identity = Identity { logs: 0..1, ..identity.expect("it exists") };
    data_dir::write(&OsFileSystem, &place.member(), &identity).expect("written");
    renumber_checkpoint(&place.member().join(DIRECTORY), &identity);
    write_log(&place.member().join("wal"), &identity);
}

fn write_keys(blocks: &mut Blocks<'_>) -> Result<Contents, cored_disk::Error> {
    let mut build = BulkBuild::new(blocks, Revision(REVISION), &ValueSettings::new(0));
    let value = large_value(0);
    for (key, modified, version) in [(b"key", REVISION, KEY_VERSION), (b"old", 3, 2)] {
        let version = VersionRef {
            key,
            value: Value::Loaded(value.as_bytes()),
            create: Revision(2),
            modified: Revision(modified),
            sub: 0,
            version,
            lease: LeaseId::NONE,
        };
        build.add(key, &[version]).expect("written");
    }
    Ok(build.finish().expect("written"))
}

fn renumber_checkpoint(directory: &Path, identity: &Identity) {
    let path = |number: u64| directory.join(format!("{number:012}.manifest"));
    let mut manifest = Manifest::decode(&fs::read(path(1)).expect("a file")).expect("a manifest");
    fs::remove_file(path(1)).expect("removed");
    manifest.number = FILE_NUMBER - 1;
    manifest.others = CONTROL_RECORDS;
    manifest.cuts.fill(CUT);

    let at = manifest.position();
    let barriers = vec![CUT.index; manifest.cuts.len()];
    let epoch = Epoch { number: CUT.term, resume: at.before_control(), barriers };
    let auth = Auth { revision: AUTH_REVISION, ..Auth::default() };
    let members = Configuration { version: MEMBERSHIP_VERSION, ..identity.configuration.clone() };
    let mut control = manifest.control.to_vec();
    redo::encode(&mut control, &Record::Members(members), Release::OWN);
    for record in [Control::Epoch(epoch), Control::Auth(auth), Control::Compact(manifest.at)] {
        redo::encode_control(&mut control, at, &record, Release::OWN);
    }
    manifest.control = control.into();

    // A segment of garbage, after which the next ones are numbered.
    let first = manifest.contents.segments[0];
    let last = SegmentRef { number: SegmentRef::NUMBER_MAX - 1, ..first };
    let file = |id: FileId| directory.join(id.to_string());
    fs::copy(file(first.file_id()), file(last.file_id())).expect("copied");
    manifest.contents.segments.push(last);
    fs::write(path(manifest.number), manifest.encode()).expect("written");
}

/// Writes what remains of a log when its older segments are recycled: one with a hard state.
fn write_log(directory: &Path, identity: &Identity) {
    let header = SegmentHeader {
        log: 0,
        segment: FILE_NUMBER,
        epoch: 1 << 32,
        salt: 1,
        owner: cored_wal::Owner { cluster: identity.cluster, member: identity.member },
        segment_bytes: 8 << 20,
    };
    let hard_state = [CUT.term, 0, CUT.index].map(u64::to_le_bytes).concat();
    let mut frame = header.key().tag.to_le_bytes().to_vec();
    frame.extend([WAL_SEQUENCE, WAL_SEQUENCE - 1].map(u64::to_le_bytes).concat());
    frame.extend([0, hard_state.len() as u32].map(u32::to_le_bytes).concat());
    frame.extend([0, 0, LogRecordKind::HardState as u8, FIRST | LAST]);
    frame.extend((FIRST_FRAME as u32 / 8).to_le_bytes());
    assert_eq!(4 + frame.len(), HEADER_BYTES);
    frame.extend(hard_state);
    let crc = crc32c::crc32c_append(header.key().seed, &frame);
    let mut segment = [&header.encode()[..], &crc.to_le_bytes(), &frame].concat();
    segment.resize(header.segment_bytes as usize, 0);
    fs::create_dir_all(directory).expect("created");
    fs::write(directory.join(file_name(0, FILE_NUMBER)), segment).expect("written");
}
