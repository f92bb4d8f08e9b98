//! Tests for the format of change files, lookup by time, the users of a point, and retention.

use std::time::{Duration, SystemTime};

use cored_client::ClusterIdentity;
use cored_client::revisions::Changes;
use cored_disk::backup::Backup;
use cored_proto::mvccpb::{Event, KeyValue};
use cored_store::redo::{Auth, Control};

use super::chain::Chain;
use super::changes::{ChangeFile, Moment, Reference, SnapshotName, Writer};
use super::target::{RestoreTarget, revision_at};
use super::users::{TakeUsers, Users};
use crate::bucket::BucketFlags;
use crate::failure::Failure;

const SOURCE: ClusterIdentity = ClusterIdentity { cluster_id: 9, incarnation: 7 };
const SNAPSHOT: SnapshotName = SnapshotName { number: 1, revision: 1 };

fn changes(revision: i64, key: &str) -> Changes {
    let (key, version) = (key.to_owned().into(), 1);
    let (create_revision, mod_revision) = (revision, revision);
    let kv = KeyValue { key, create_revision, mod_revision, version, ..<_>::default() };
    Changes { revision, events: vec![Event { kv: Some(kv), ..<_>::default() }] }
}

fn users(revision: u64) -> Users {
    let mut backup = Backup::default();
    backup.control.change(&Control::Auth(Auth { revision, ..Auth::default() }));
    Users::of(&backup)
}

/// Builds a run from a script. It begins with [`SNAPSHOT`] at 5 s.
///
/// | word | record |
/// |---|---|
/// | `10=2` | revision 2 at 10 s |
/// | `50:7` | the source was at revision 7 at 50 s |
/// | `50>7` | likewise, while the archiver was reading |
/// | `50~7` | likewise, after it has been stalled for 5 s |
/// | `20?3` | the users have changed after 20 s, during revision 3 or later |
/// | `20+3` | they had not changed by 20 s and revision 3 |
/// | `25!4` | users from a snapshot at revision 4 and 25 s, whose auth revision is 25 |
/// | `25&4` | likewise, but they equal those of [`SNAPSHOT`] |
/// | `/` | the next file begins |
fn run(script: &str) -> Vec<ChangeFile> {
    let taken = Moment { revision: 1, time_ms: 5000 };
    let mut writer = Writer::begin_run(SOURCE, 1, taken);
    writer.reference(&Reference { name: SNAPSHOT, taken, checksum: [1; 32] });
    let mut files = Vec::new();
    for word in script.split(' ').chain(["/"]) {
        let Some((second, revision)) = word.split_once(['=', ':', '>', '~', '?', '+', '!', '&'])
        else {
            files.push(writer.complete().expect("a valid file"));
            continue;
        };
        let number = |text: &str| text.parse::<i64>().expect("a number");
        let at = Moment { revision: number(revision), time_ms: number(second) * 1000 };
        match &word[second.len()..=second.len()] {
            "=" => writer.changes(&changes(at.revision, "a"), at.time_ms),
            ":" => writer.latest(at),
            ">" => writer.behind(at, None),
            "~" => writer.behind(at, Some(at.time_ms - 5000)),
            "?" => writer.users_changed(at, at.time_ms + 1000),
            "+" => writer.users_confirmed(at),
            "&" => writer.users(&users(1).encode(), at),
            _ => writer.users(&users(number(second).cast_unsigned()).encode(), at),
        }
    }
    files
}

#[test]
fn times_resolve_to_revisions() {
    let at = |files: &[ChangeFile], second: i64| match revision_at(files, second * 1000 + 500) {
        Ok(Some(revision)) => revision.to_string(),
        Ok(None) => "later".to_owned(),
        Err(failure) => failure.to_string(),
    };
    let usual = run("10=2 12=3 / 14=4 15=5 / 20=6 30:6");
    let found = [9, 10, 11, 12, 13, 14, 16, 20, 29, 30].map(|second| at(&usual, second));
    assert_eq!(found, ["1", "2", "2", "3", "3", "4", "5", "6", "6", "later"]);

    let late = run("10=2 / 20:4 20=3 20=4 21=5 22=6");
    assert!(at(&late, 15).contains("not connected"), "{}", at(&late, 15));
    assert_eq!([at(&late, 20), at(&late, 21)], ["4", "5"]);

    // What a poll has found counts, unless it takes long to arrive.
    let behind = run("10=2 11>3 12=3 13>6 14=4 / 15=5 16>7 17=6 17=7 20>9 22=8 25>9");
    assert_eq!([10, 11, 12, 16, 17].map(|second| at(&behind, second)), ["2", "3", "3", "7", "7"]);
    let text = at(&behind, 14);
    assert!(text.contains("catching up") && text.contains("after is --revision 6"), "{text}");
    assert!(text.contains("before is --revision 4, which discards"), "{text}");
    assert!(at(&behind, 21).contains("The last point is --revision 8"), "{}", at(&behind, 21));
    let stalled = run("10=2 20=3 20~4 20=4 21>6 21=5 21=6 30=7");
    assert_eq!([at(&stalled, 14), at(&stalled, 22)], ["2", "6"]);
    assert!(at(&stalled, 16).contains("after is --revision 6"), "{}", at(&stalled, 16));
    let restarted = run("10=2 / 20:5 22=3 22=4 23=5 30:5");
    assert!(at(&restarted, 20).contains("catching up"), "{}", at(&restarted, 20));

    let jumped = run("10=2 11=3 / 99=4 / 12=5 13=6 14=7");
    assert_eq!(at(&jumped, 10), "2");
    let text = at(&jumped, 13);
    assert!(text.contains("more than once: at revision 3 and at 6"), "{text}");
}

#[test]
fn a_file_is_valid_only_as_a_whole_and_after_its_own_predecessor() {
    let files = run("10=2 / 11=3");
    let decode = |bytes: Vec<u8>| ChangeFile::decode("it".into(), bytes.into());
    let bytes = &files[0].bytes;
    for at in 0..bytes.len() {
        let mut flipped = bytes.to_vec();
        flipped[at] ^= 1;
        for bytes in [flipped, bytes[..at].to_vec(), [&bytes[..], &bytes[at..]].concat()] {
            assert!(matches!(decode(bytes), Err(Failure::Corrupt { .. })), "at {at}");
        }
    }
    assert!(files[1].follows(&files[0]).expect("it is linked"));
    assert!(!files[0].follows(&files[1]).expect("it begins a run"));
    let fork = run("9=2");
    assert!(matches!(files[1].follows(&fork[0]), Err(Failure::Corrupt { .. })));
}

/// The auth revisions of a point's users: without a choice, with the earlier ones, and with the later
/// ones. 0 means that the restore fails.
fn users_at(files: &[ChangeFile], target: RestoreTarget) -> [u64; 3] {
    let revision = match target {
        RestoreTarget::Revision(revision) => revision,
        RestoreTarget::Time(ms) => revision_at(files, ms).expect("known").expect("reached"),
        RestoreTarget::End => files.last().expect("a file").last,
    };
    let found = users(1).at(target, revision, SNAPSHOT, files).expect("valid files");
    [None, Some(TakeUsers::Earlier), Some(TakeUsers::Later)]
        .map(|choice| found.clone().choose(revision, choice).map_or(0, |it| it.auth().revision()))
}

#[test]
fn users_that_may_have_changed_by_a_point_need_a_choice() {
    // One change around revision 3, one during revision 5, and one that was not copied.
    let files = run("10=2 19?2 20=3 22!3 / 30=4 40=5 44?5 46!5 / 50=6 60=7 64?7");
    let at = |target| users_at(&files, target);
    let found = [1, 2, 3, 4, 5, 6].map(|revision| at(RestoreTarget::Revision(revision)));
    assert_eq!(found, [[1; 3], [1; 3], [0, 1, 22], [22; 3], [22; 3], [46; 3]]);
    let found = [18, 21, 23, 45, 47].map(|second| at(RestoreTarget::Time(second * 1000)));
    assert_eq!(found, [[1; 3], [0, 1, 22], [22; 3], [0, 22, 46], [46; 3]]);
    assert_eq!(at(RestoreTarget::End), [0, 46, 0]);
}

#[test]
fn a_copy_of_the_same_users_needs_no_choice_unless_their_auth_revision_has_moved() {
    let targets = [RestoreTarget::Revision(3), RestoreTarget::Time(21_000)];
    for target in targets {
        assert_eq!(users_at(&run("10=2 19?2 20=3 22&3 30=4 31+4"), target), [1; 3], "{target:?}");
        assert_eq!(users_at(&run("10=2 19?2 20=3 22!3 30=4"), target), [0, 1, 22], "{target:?}");
    }
    // They change while that copy is downloaded.
    let files = run("10=2 19?2 20=3 22&3 20?3 25!3 30=4");
    assert_eq!(targets.map(|target| users_at(&files, target)), [[1; 3], [0, 1, 25]]);
}

#[test]
fn the_choices_differ_even_within_one_revision() {
    let files = run("10=2 19?2 22!2 30=3");
    let found = users(1).at(RestoreTarget::Time(20_000), 2, SNAPSHOT, &files).expect("valid files");
    let text = found.explain(2).expect("they are unknown");
    for part in ["T00:00:19", "T00:00:22", "auth revision 1,", "auth revision 22,"] {
        assert!(text.contains(part), "{part}: {text}");
    }
}

#[test]
fn users_are_known_only_up_to_their_last_check() {
    let files = run("10=2 11+2 / 20=3 30=4 31:4 31+2");
    assert_eq!(users_at(&files, RestoreTarget::Revision(2)), [1; 3]);
    for target in [RestoreTarget::Revision(3), RestoreTarget::Time(25_000), RestoreTarget::End] {
        assert_eq!(users_at(&files, target), [0, 1, 0], "{target:?}");
    }
}

#[test]
fn a_poll_of_release_0_7_or_0_8_counts_as_a_check_of_the_users() {
    for (script, last_known) in [
        ("10=2", 1),
        ("10=2 11=3", 1),
        ("10=2 11:2", 2),
        ("10=2 11>9 11=3", 2),
        ("10=2 / 13=3", 2),
        ("10=2 / 20:9", 1),
        ("10=2 11~3", 1),
        ("10=2 13=3 9?1", 1),
    ] {
        let mut files = run(script);
        files.iter_mut().for_each(|file| file.confirms_users = false);
        for revision in 1..=files.last().expect("a file").last {
            let [found, ..] = users_at(&files, RestoreTarget::Revision(revision));
            assert_eq!(found == 1, revision <= last_known, "revision {revision} of {script}");
        }
    }
}

#[test]
fn old_files_expire() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let bucket = BucketFlags::default().archive(directory.path()).expect("a directory");
    let mut chain = Chain::new(&bucket, SOURCE);
    // The clock jumps ahead by a year before 7. Someone else has put 9 there.
    for (number, time_s) in [(1, 100), (3, 200), (5, 250), (7, 31_000_000), (9, 0)] {
        let saved = SystemTime::UNIX_EPOCH + Duration::from_secs(time_s);
        chain.snapshots.insert(SnapshotName { number, revision: 1 }, saved);
        chain.changes.extend([number, number + 1]);
    }
    let expired = |keep_s| {
        let latest = SnapshotName { number: 7, revision: 1 };
        let found = chain.expired(latest, Duration::from_secs(keep_s), Duration::from_secs(100));
        [found.snapshots, found.changes].map(|names| names.join(" ").replace('0', ""))
    };
    assert_eq!(expired(251), ["", ""]);
    assert_eq!(expired(151), ["", ""], "1 is needed for the time before 3");
    assert_eq!(expired(150), ["9-7/1-1.snapshot", "9-7/1.changes 9-7/2.changes"]);
    assert!(expired(1)[1].ends_with("9-7/4.changes"), "{:?}", expired(1));
    assert!(expired(0)[1].ends_with("9-7/6.changes"), "{:?}", expired(0));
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
        let mut writer = Writer::after(&run("10=2")[0]);
        writer.changes(&second, 11_000);
        assert!(matches!(writer.complete(), Err(Failure::Corrupt { .. })), "{what}");
    }
}
