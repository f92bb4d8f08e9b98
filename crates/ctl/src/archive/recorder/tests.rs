//! What a recorder makes of its feed.

use cored_proto::mvccpb::{Event, KeyValue};
use futures_lite::future::block_on;

use super::super::changes::Kind;
use super::*;
use crate::file::BackupFile;

const SOURCE: ClusterIdentity = ClusterIdentity { cluster_id: 9, incarnation: 7 };

#[test]
fn a_poll_does_not_overwrite_the_ttl_of_a_lease_that_was_granted_again() {
    for polled_s in [0, 3] {
        let (queue, _uploads) = Queue::without_uploads();
        let mut recorder = Recorder::begin(&queue, Duration::MAX, SOURCE, Revision(1));
        let lease = |ttl_s| vec![LeaseTtl { id: LeaseId(7), ttl_s }];
        block_on(recorder.set_leases(lease(polled_s), Revision(2))).expect("it is queued");

        let kv = KeyValue {
            key: "a".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 7,
            ..KeyValue::default()
        };
        let events = vec![Event { kv: Some(kv), ..Event::default() }];
        let put = vec![Changes { revision: 2, events }];
        block_on(recorder.apply(put, lease(3600))).expect("it is recorded");

        let file = recorder.writer.complete().expect("a valid file");
        let last = file.records().filter(|record| record.kind == Kind::Lease).last();
        assert_eq!(last.expect("a lease").lease().ttl_s, 3600, "after {polled_s}");
    }
}

fn saved_snapshot(directory: &std::path::Path) -> Snapshot<SavedSnapshot> {
    let path = directory.join("snapshot");
    let fixture = include_bytes!("../../../../disk/src/backup/fixtures/etcd-3.7.snap");
    std::fs::write(&path, fixture).expect("written");
    let file = BackupFile::open(&path).expect("a backup");
    let backup = file.backup().expect("valid");
    let users = backup.control.auth.clone();
    Snapshot { revision: backup.revision, users, file: SavedSnapshot { file, backup } }
}

/// Returns a recorder whose first snapshot is stored.
fn with_snapshot(queue: &Queue, snapshot_every: Duration) -> Recorder<'_> {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let snapshot = saved_snapshot(directory.path());
    let polled = Polled { latest: snapshot.revision, began_ms: 0, caught_up_ms: None };
    let mut recorder = Recorder::begin(queue, snapshot_every, SOURCE, snapshot.revision);
    block_on(recorder.take_snapshot(snapshot, 0)).expect("it is wanted");
    for _ in 0..2 {
        recorder.after_poll(&polled).expect("it is recorded");
    }
    queue.stored.snapshot.set(recorder.base.as_ref().map(|base| base.point.name));
    assert!(recorder.restorable().is_some());
    recorder
}

#[test]
fn an_archive_is_not_current_after_a_snapshot_has_failed() {
    let (queue, _uploads) = Queue::without_uploads();
    let recorder = with_snapshot(&queue, Duration::ZERO);
    let mut recorder = recorder.disconnect().expect("it is queued").expect("it has a base");
    assert!(recorder.restorable().is_some(), "no download has failed");
    assert!(recorder.wants_snapshot(Some(true)).expect("no error"));
    assert!(recorder.restorable().is_some(), "a download may take long");
    let recorder = recorder.disconnect().expect("it is queued").expect("it has a base");
    assert_eq!(recorder.restorable(), None);
}

#[test]
fn a_restarted_archiver_is_not_current_while_a_snapshot_is_overdue() {
    let every = Duration::from_secs(100);
    for (age_s, is_current) in [(99, true), (100, false)] {
        let (queue, _uploads) = Queue::without_uploads();
        let end = with_snapshot(&queue, every).into_end().expect("it has a base");
        let resumed = Recorder::resume(&queue, every, end, Duration::from_secs(age_s));
        assert_eq!(resumed.expect("it resumes").restorable().is_some(), is_current);
    }
}

#[test]
fn an_archive_is_not_current_until_it_has_the_new_users() {
    let (queue, _uploads) = Queue::without_uploads();
    let mut recorder = with_snapshot(&queue, Duration::from_secs(100));
    assert!(recorder.wants_snapshot(Some(false)).expect("no error"));
    assert_eq!(recorder.restorable(), None);
}
