//! Tests for crash recovery of change files, lookup by time, and retention.

use std::fs::{self, File};
use std::time::{Duration, SystemTime};

use cored_client::ClusterIdentity;
use cored_client::revisions::Changes;
use cored_disk::backup::Backup;
use cored_follow::feed::Sink as _;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::redo::{Auth, Control};
use tempfile::TempDir;

use super::changes::{ChangeFile, Writer};
use super::directory::{Directory, Files};
use super::inspect::restorable;
use super::link::{Clusters, NO_HASH, Reference};
use super::recorder::{Recorder, Schedule, Storage};
use super::restore_point::RestorePoint;
use super::target::RestoreTarget;
use super::users::{Moment, Users, UsersFile};
use crate::failure::Failure;
use crate::print::{Format, Printer};

const SOURCE: ClusterIdentity = ClusterIdentity { cluster_id: 9, incarnation: 7 };
const CLUSTERS: Clusters = Clusters { source: SOURCE, first: SOURCE };

fn changes(revision: i64, key: &str) -> Changes {
    let (key, version) = (key.to_owned().into(), 1);
    let (create_revision, mod_revision) = (revision, revision);
    let kv = KeyValue { key, create_revision, mod_revision, version, ..<_>::default() };
    Changes { revision, events: vec![Event { kv: Some(kv), ..<_>::default() }] }
}

/// Builds an archive from a script. `10=2` appends revision 2 at 10 s, `50:7` records that the
/// source was at revision 7 at 50 s, and `|` starts a new file.
fn archive(revisions: &str) -> TempDir {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let files = Directory::open(directory.path()).expect("a new archive");
    File::create(files.new_snapshot()).expect("a file");
    files.name_snapshot(1).expect("a snapshot");
    let mut writer: Option<Writer> = None;
    for word in revisions.split(' ') {
        if word == "|" {
            files.end(writer.as_mut().expect("a file")).expect("written");
            writer = None;
            continue;
        }
        let (time, revision) = word.split_once(['=', ':']).expect("time and revision");
        let number = |text: &str| text.parse::<i64>().expect("a number");
        let (time_ms, revision) = (number(time) * 1000, number(revision));
        let writer =
            writer.get_or_insert_with(|| files.begin(CLUSTERS, revision, time_ms).expect("a file"));
        if word.contains('=') {
            writer.changes(&changes(revision, "a"), time_ms).expect("written");
        } else {
            writer.latest(revision, time_ms).expect("written");
        }
    }
    writer.expect("an open file").sync().expect("written");
    directory
}

#[test]
fn times_resolve_to_revisions() {
    let at = |archive: &TempDir, second: i64| match RestorePoint::find(
        archive.path(),
        RestoreTarget::Time(second * 1000 + 500),
    ) {
        Ok(moment) => moment.revision.to_string(),
        Err(failure) => failure.to_string(),
    };
    let usual = archive("10=2 12=3 | 14=4 15=5 | 20=6 30:6");
    let found = [10, 11, 12, 13, 14, 16, 20, 29].map(|second| at(&usual, second));
    assert_eq!(found, ["2", "2", "3", "3", "4", "5", "6", "6"]);
    assert!(at(&usual, 9).starts_with("the archive begins at 1970-01-01T00:00:10"));
    assert!(at(&usual, 30).starts_with("the archive ends at 1970-01-01T00:00:30.000000Z with"));

    let late = archive("10=2 20:4 20=3 20=4 21=5 22=6");
    assert!(at(&late, 15).contains("not connected"), "{}", at(&late, 15));
    assert_eq!([at(&late, 20), at(&late, 21)], ["4", "5"]);

    let jumped = archive("10=2 11=3 | 99=4 | 12=5 13=6 14=7");
    assert_eq!(at(&jumped, 10), "2");
    let text = at(&jumped, 13);
    assert!(text.contains("more than once: at revision 3 and at 6"), "{text}");

    let gap = archive("10=2 11=3 | 50=9 51=10");
    let text = at(&gap, 30);
    assert!(text.starts_with("the archive has no revision 4 to 8"), "{text}");
}

#[test]
fn a_revision_needs_a_snapshot_and_all_changes_since() {
    let archive = archive("10=2 11=3 | 12=4 13=5 | 50=9 51=10");
    let find = |when| RestorePoint::find(archive.path(), when);
    let moment = find(RestoreTarget::Revision(4)).expect("no gap");
    assert_eq!(moment.change_files(), 2);
    for (revision, missing) in [(0, "begins with revision 1"), (6, "6 to 6"), (10, "6 to 10")] {
        let failure = find(RestoreTarget::Revision(revision)).expect_err("rejected").to_string();
        assert!(failure.contains(missing), "{failure}");
    }
    File::create(Files::list(archive.path()).expect("a list").snapshot(9)).expect("a file");
    assert_eq!(find(RestoreTarget::End).expect("a later snapshot").revision, 10);
    let spans = restorable(&Files::list(archive.path()).expect("a list")).expect("valid files");
    assert_eq!(Vec::from_iter(spans.iter().map(|it| (it.first, it.last))), [(1, 5), (9, 10)]);
}

#[test]
fn a_torn_record_is_truncated_and_a_corrupt_one_is_detected() {
    let archive = archive("10=2 11=3 | 12=4 13=5");
    let files = Files::list(archive.path()).expect("a list");
    let found: Vec<_> = files.changes_from(0).collect::<Result<_, _>>().expect("files");
    let [complete, open] = &found[..] else { panic!("{files:?}") };
    assert_eq!(open.extent.last, 5);
    File::options()
        .write(true)
        .open(&open.path)
        .and_then(|file| file.set_len(open.valid_bytes - 1))
        .expect("a shorter file");
    let torn = ChangeFile::open(&open.path, false).expect("a header");
    assert_eq!(torn.extent.last, 4);
    torn.check_tail().expect("a crash leaves this");
    let mut writer = Writer::resume(&torn).expect("an open file");
    writer.changes(&changes(5, "b"), 14_000).expect("written");
    writer.sync().expect("written");
    assert_eq!(RestorePoint::find(archive.path(), RestoreTarget::End).expect("no gap").revision, 5);

    let mut bytes = fs::read(&complete.path).expect("a file");
    bytes[190] ^= 1;
    fs::write(&complete.path, bytes).expect("a file");
    let corrupt = ChangeFile::open(&complete.path, true).expect("the end record is intact");
    assert!(matches!(corrupt.check(), Err(Failure::Corrupt { .. })));

    let mut bytes = fs::read(&open.path).expect("a file");
    bytes[170] ^= 1;
    fs::write(&open.path, bytes).expect("a file");
    let end = RestorePoint::find(archive.path(), RestoreTarget::End).expect("an earlier end");
    assert!(matches!(end.check_end(), Err(Failure::Corrupt { .. })));
}

#[test]
fn old_files_are_removed_with_their_snapshots() {
    let archive = archive("10=2 11=3 | 12=4 13=5 | 14=6 15=7 | 16=8");
    let directory = |_| Directory::open(archive.path());
    let files = || Files::list(archive.path()).expect("a list");
    // The clock jumps ahead by a year before the last one.
    for (revision, time_s) in [(1, 100), (3, 200), (5, 250), (7, 31_000_000)] {
        let file = File::create(files().snapshot(revision)).expect("a file");
        file.set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(time_s)).expect("a time");
    }
    let archiver = directory(()).expect("not locked");
    for number in [1, 3, 5, 7] {
        let at = Moment { revision: number, time_ms: 0 };
        let snapshots = vec![Reference { number, hash: NO_HASH }];
        let file = UsersFile { after: at, before: at, users: None, snapshots };
        archiver.add_users(&file, CLUSTERS).expect("written");
    }
    assert!(matches!(directory(()), Err(Failure::Occupied(_))), "a second archiver");
    let kept = |keep_s| {
        let interval = Duration::from_secs(100);
        let expired = files().expired(Duration::from_secs(keep_s), interval).expect("valid files");
        super::directory::remove_all(&expired).expect("removed");
        files().snapshots
    };
    assert_eq!(kept(151), [1, 3, 5, 7], "1 is needed for the time before 3");
    assert_eq!(kept(150), [3, 5, 7]);
    assert_eq!(kept(1), [5, 7]);
    assert_eq!((files().changes, files().open), (vec![6], Some(8)));
    assert_eq!(files().users, [3, 4]);
}

#[test]
fn users_are_those_of_the_restore_point_and_in_doubt_protect_the_data() {
    let archive = archive("10=2 20=3 30=4 40=5 50=6 60:6");
    let directory = Directory::open(archive.path()).expect("not locked");
    let users = |enabled| {
        let mut backup = Backup::default();
        backup.control.change(&Control::Auth(Auth { enabled, revision: 3, ..Auth::default() }));
        Users::of(&backup)
    };
    let moment = |second: i64| Moment { revision: 1 + second / 10, time_ms: second * 1000 };
    let add = |after, before, users| {
        let file = UsersFile { after, before, users, snapshots: Vec::new() };
        directory.add_users(&file, CLUSTERS).expect("written");
    };
    for (after, before, enabled) in [(1, 2, false), (19, 22, true), (39, 42, false)] {
        let (after, before) = (moment(after), moment(before));
        add(after, before, Some(users(enabled)));
    }
    let at = |target| {
        let point = RestorePoint::find(archive.path(), target).expect("it is archived");
        let restored = point.users(&Backup::default()).expect("valid files");
        (restored.users.is_enabled(), restored.warning.is_some())
    };
    let found = [18, 21, 23, 41, 43].map(|second| at(RestoreTarget::Time(second * 1000)));
    assert_eq!(found, [(false, false), (true, true), (true, false), (true, true), (false, false)]);
    assert_eq!(at(RestoreTarget::Revision(3)), (true, false));
    assert_eq!(at(RestoreTarget::End), (false, false));

    add(moment(55), moment(56), None);
    assert_eq!(at(RestoreTarget::Time(54_000)), (false, false));
    assert_eq!(at(RestoreTarget::End), (false, true));
    add(moment(55), moment(57), Some(users(true)));
    assert_eq!(at(RestoreTarget::End), (true, false));
}

fn resume(directory: Directory) -> Recorder {
    let schedule = Schedule { keep: None, snapshot_every: Duration::from_secs(60) };
    let out = Printer::new(Format::Simple, false);
    Recorder::resume(directory, Storage::Archive, schedule, out).expect("valid files")
}

#[test]
fn an_archiver_resumes_only_the_users_of_its_current_source() {
    let archive = archive("10=2");
    let directory = || Directory::open(archive.path()).expect("not locked");
    let auth_revision = |recorder: &Recorder| recorder.users().expect("it keeps users").revision();
    let mut backup = Backup::default();
    backup.control.change(&Control::Auth(Auth { revision: 7, ..Auth::default() }));
    let at = Moment { revision: 2, time_ms: 10_000 };
    let users = Some(Users::of(&backup));
    let file = UsersFile { after: at, before: at, users, snapshots: Vec::new() };
    directory().add_users(&file, CLUSTERS).expect("written");
    fs::remove_file(directory().files().expect("a list").snapshot(1)).expect("removed");

    let mut recorder = resume(directory());
    assert_eq!(auth_revision(&recorder), 7);
    // It stops before the first snapshot of a cluster that was restored from an earlier point.
    recorder.skip_to(ClusterIdentity { incarnation: 8, ..SOURCE }, 100).expect("written");
    recorder.persist().expect("written");
    drop(recorder);
    assert!(auth_revision(&resume(directory())) < 7);
}

#[test]
fn an_archiver_resumes_with_an_incarnation_that_only_its_users_have() {
    let path = tempfile::tempdir().expect("a temporary directory");
    let directory = Directory::open(path.path()).expect("a new archive");
    let first = ClusterIdentity { incarnation: 0, ..SOURCE };
    let mut writer = directory.begin(Clusters { source: first, first }, 2, 0).expect("a file");
    writer.changes(&changes(2, "a"), 0).expect("written");
    directory.end(&mut writer).expect("written");
    let at = Moment { revision: 2, time_ms: 0 };
    let file = UsersFile { after: at, before: at, users: None, snapshots: Vec::new() };
    directory.add_users(&file, Clusters { source: SOURCE, first }).expect("written");
    assert_eq!(resume(directory).clusters().source, SOURCE);
}

#[test]
fn changes_that_no_cluster_could_have_had_are_corrupt_despite_their_checksums() {
    let with = |change: fn(&mut KeyValue)| {
        let mut changes = changes(3, "a");
        change(changes.events[0].kv.as_mut().expect("a key"));
        changes
    };
    for (what, second) in [
        ("a repeated revision", changes(2, "a")),
        ("a skipped revision", changes(4, "a")),
        ("no change", Changes { revision: 3, events: Vec::new() }),
        ("no key", changes(3, "")),
        ("another revision", with(|kv| kv.mod_revision = 2)),
        ("a later creation", with(|kv| kv.create_revision = 4)),
        ("a negative version", with(|kv| kv.version = -1)),
    ] {
        let archive = archive("10=2");
        let open = || Files::list(archive.path())?.last_changes().map(|it| it.expect("a file"));
        let mut writer = Writer::resume(&open().expect("a file")).expect("an open file");
        writer.changes(&second, 11_000).expect("written");
        writer.sync().expect("written");
        let checked = open().and_then(|file| file.check());
        assert!(matches!(checked, Err(Failure::Corrupt { .. })), "{what}");
    }
}
