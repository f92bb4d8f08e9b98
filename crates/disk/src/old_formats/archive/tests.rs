//! The cases that the archives in `tests/releases` lack. `describe` shows the converted files.

use bytes::Buf as _;
use cored_store::redo::{Auth, Control};
use cored_store::types::Revision;

use super::file::{self, CHANGES, END, HEADER_BYTES, LATEST, Moment, USERS};
use super::*;
use crate::backup::Backup;

/// The time of a revision is ten times its number.
fn at(revision: i64) -> Moment {
    Moment { revision, time_ms: 10 * revision }
}

fn encode(start: Moment, records: &[(u32, Moment, &[u8])]) -> Vec<u8> {
    let mut bytes = file::header(1, 7, start.revision + 1, [start.time_ms, 0]);
    for (kind, at, content) in records {
        file::put_record(&mut bytes, *kind, *at, content);
    }
    bytes
}

fn changes(first: i64, last: i64) -> OldFile {
    let mut records: Vec<_> = (first..=last).map(|it| (CHANGES, at(it), &[][..])).collect();
    records.push((END, at(last), &[]));
    OldFile::decode(OldName::Changes(first), encode(at(first - 1), &records).into()).expect("valid")
}

fn backup(revision: i64, auth_revision: u64) -> Backup {
    let mut backup = Backup { revision: Revision(revision), ..Backup::default() };
    backup.control.change(&Control::Auth(Auth { revision: auth_revision, ..Auth::default() }));
    backup
}

fn add_snapshot(timeline: &mut Timeline, revision: i64, auth_revision: u64) {
    let snapshot = SavedSnapshot { checksum: [1; 32], backup: backup(revision, auth_revision) };
    timeline.add_snapshot(revision, 0, Some(snapshot));
}

/// The users were confirmed at the revision `after`, and were others at `before`.
fn users(number: i64, after: i64, before: i64, auth_revision: u64) -> (OldName, OldFile) {
    let records = backup(1, auth_revision).records();
    let bytes = encode(at(after), &[(USERS, at(before), &records), (END, at(before), &[])]);
    let name = OldName::Users(number);
    (name, OldFile::decode(name, bytes.into()).expect("valid"))
}

/// `[` begins a run. A number is a revision, `S` a snapshot, `U` a copy of the users, `?` the revision
/// after which they are unknown, and `!` a corrupt file.
fn describe(timeline: Timeline, files: &[Option<OldFile>]) -> String {
    let mut converter = Converter::new(7, timeline);
    for file in files {
        match file {
            Some(file) => converter.add(file).expect("it names no users"),
            None => converter.add_corrupt(String::new()),
        }
    }
    converter.finish();
    let mut words = Vec::new();
    for object in converter.take_objects() {
        let bytes = match object {
            Object::Changes { bytes, .. } => bytes,
            Object::Snapshot { .. } => continue,
            Object::Corrupt { .. } => {
                words.push("!".to_owned());
                continue;
            }
        };
        let mut rest = &bytes[HEADER_BYTES..];
        while !rest.is_empty() {
            let [lengths, kind, _, revision] = [(); 4].map(|()| rest.get_u64_le());
            let content = rest.split_off(..(lengths >> 32) as usize).expect("complete");
            words.extend(match kind {
                1 => Some(revision.to_string()),
                5 => Some("U".to_owned()),
                6 if content == [0; 32] => Some("[".to_owned()),
                7 => Some(format!("?{revision}")),
                8 => Some("S".to_owned()),
                _ => None,
            });
        }
    }
    words.join(" ")
}

#[test]
fn without_copies_the_users_are_known_only_between_snapshots_that_agree() {
    let mut timeline = Timeline::default();
    for (revision, auth_revision) in [(1, 5), (3, 5), (5, 6)] {
        add_snapshot(&mut timeline, revision, auth_revision);
    }
    assert_eq!(describe(timeline, &[Some(changes(2, 6))]), "[ U S 2 3 U S ?3 4 5 U S ?5 6");

    let mut timeline = Timeline::default();
    add_snapshot(&mut timeline, 2, 5);
    assert_eq!(describe(timeline, &[Some(changes(2, 2))]), "[ 2 U S");
}

#[test]
fn a_snapshot_does_not_hide_a_change_of_the_users_that_may_precede_it() {
    let mut timeline = Timeline::default();
    for (name, file) in [users(1, 1, 1, 5), users(2, 2, 5, 6)] {
        timeline.add_users(name, Some(&file)).expect("in order");
    }
    add_snapshot(&mut timeline, 1, 5);
    add_snapshot(&mut timeline, 3, 5);
    assert_eq!(describe(timeline, &[Some(changes(2, 6))]), "[ U S 2 ?2 3 S ?2 4 5 U 6");
}

#[test]
fn the_users_are_unknown_where_a_copy_is_corrupt_or_missing() {
    for is_missing in [false, true] {
        let mut timeline = Timeline::default();
        let (name, file) = users(1, 1, 1, 5);
        timeline.add_users(name, Some(&file)).expect("the first");
        if !is_missing {
            timeline.add_users(OldName::Users(2), None).expect("in order");
        }
        let (name, file) = users(3, 3, 4, 7);
        assert_eq!(timeline.add_users(name, Some(&file)).is_err(), is_missing);
        add_snapshot(&mut timeline, 1, 5);
        assert_eq!(describe(timeline, &[Some(changes(2, 4))]), "[ U ?1 S ?1 2 3 ?3 4 U");
    }
}

#[test]
fn no_run_crosses_a_gap_or_a_corrupt_file() {
    let mut timeline = Timeline::default();
    for revision in [1, 9] {
        add_snapshot(&mut timeline, revision, 5);
    }
    let files = [changes(2, 2), changes(3, 3), changes(5, 5)].map(Some);
    let files: Vec<_> = files.into_iter().chain([None, Some(changes(6, 6))]).collect();
    assert_eq!(describe(timeline, &files), "[ U S 2 3 [ 5 ! [ 6 [ S");
}

#[test]
fn only_an_open_file_may_be_incomplete() {
    let records = [(CHANGES, at(2), &[][..]), (LATEST, at(2), &[]), (CHANGES, at(3), &[])];
    let mut bytes = encode(at(1), &records);
    let decode = |name, bytes: &[u8]| OldFile::decode(name, bytes.to_vec().into());
    assert!(decode(OldName::Changes(2), &bytes).is_err());
    assert!(decode(OldName::OpenChanges(3), &bytes).is_err());
    let torn = decode(OldName::OpenChanges(2), &bytes[..bytes.len() - 1]).expect("valid so far");
    assert!(torn.records().count() == 2 && !torn.has_corrupt_middle);
    bytes[HEADER_BYTES + 50] ^= 1;
    assert!(decode(OldName::OpenChanges(2), &bytes).expect("valid so far").has_corrupt_middle);
}
