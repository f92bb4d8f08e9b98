use cored_disk::backup::etcd::Snapshot as EtcdSnapshot;
use cored_net::testing::wait::wait_until;
use cored_store::mvcc::build::{BulkBuild, MemorySink};
use cored_store::mvcc::checkpoint::{self, CheckpointLoader, ValueSettings};
use cored_store::mvcc::{Value, VersionRef};
use cored_store::types::{KeyRange, LeaseId, Revision};
use futures_lite::future::{block_on, poll_once};

use super::*;

const KEYS: i64 = 2_000;

/// A checkpoint with two versions per key, 4 MB in total. Revision order differs from key order.
fn checkpoint(change: impl FnOnce(&mut Vec<u8>)) -> LatestCheckpoint {
    let mut memory = MemorySink::new(0);
    let mut builder = BulkBuild::new(&mut memory, Revision::ZERO, &ValueSettings::default());
    for n in 0..KEYS {
        let (key, value) = (n.to_be_bytes(), vec![n as u8; n as usize]);
        let create = Revision(2 + n * 7919 % KEYS);
        let (key, value, lease) = (&key[..], Value::Loaded(&value), LeaseId::NONE);
        let first = VersionRef { key, value, create, modified: create, sub: 0, version: 1, lease };
        let second = VersionRef { modified: Revision(create.0 + KEYS), version: 2, ..first };
        builder.add(key, &[first, second]).expect("memory");
    }
    let contents = builder.finish().expect("memory");
    change(&mut memory.bytes);
    let file: Arc<dyn checkpoint::CheckpointFile> = Arc::new(memory.bytes);
    let (at, settings) = (Revision(1 + 2 * KEYS), ValueSettings::default());
    let loader =
        CheckpointLoader::new(at, contents.clone(), (&settings, None), &|_| Ok(file.clone()));
    let checkpoint = Arc::new(loader.and_then(CheckpointLoader::finish).expect("valid rows"));
    let latest = LatestCheckpoint::default();
    let manifest = Arc::new(Manifest { at, contents, ..Manifest::default() });
    latest.set(Some(StoredCheckpoint { manifest, checkpoint }), false);
    latest
}

fn backups(latest: &LatestCheckpoint) -> Backups {
    Backups::new(latest.clone(), u64::MAX)
}

#[test]
fn etcd_format_has_all_versions_in_revision_order() {
    let latest = checkpoint(|_| ());
    let backups = backups(&latest);
    let mut backup = block_on(backups.open(Format::Etcd)).expect("a backup");
    let chunks = std::iter::repeat_with(|| block_on(backup.read()).expect("a chunk"));
    let file: Vec<u8> = chunks.take_while(|chunk| !chunk.is_empty()).flatten().collect();
    assert_eq!(file.len() as u64, backup.len_bytes());
    let snapshot = EtcdSnapshot::open(&file).expect("etcd's format");
    snapshot.check().expect("valid");
    let found: Vec<_> = snapshot.versions().map(|version| version.expect("valid")).collect();
    assert!(found.iter().map(|version| version.modified.0).eq(2..2 + 2 * KEYS));
    let checkpoint = latest.get().expect("a checkpoint").checkpoint;
    let (mut reader, versions) = (
        checkpoint.reader(),
        checkpoint.history(&[KeyRange::all()], Revision::ZERO, checkpoint.at()),
    );
    for (version, found) in versions.zip(found) {
        reader.read_with(version, |it| assert_eq!(it, found)).expect("intact");
    }
}

#[test]
fn a_corrupt_checkpoint_is_not_converted() {
    let latest = checkpoint(|bytes| bytes[3_000_000] ^= 1);
    let backups = backups(&latest);
    let mut backup = block_on(backups.open(Format::Etcd)).expect("the index is intact");
    let mut chunks = std::iter::repeat_with(|| block_on(backup.read()));
    let end = chunks.find(|chunk| !chunk.as_ref().is_ok_and(|it| !it.is_empty()));
    let error = end.expect("it ends").expect_err("a corrupt value");
    assert!(error.to_string().ends_with("wrong checksum"), "{error}");
}

#[test]
fn a_cancelled_conversion_releases_its_slot() {
    let backups = backups(&checkpoint(|_| ()));
    drop(block_on(poll_once(backups.open(Format::Etcd))));
    let mut started = block_on(backups.open(Format::Etcd)).expect("a backup");
    block_on(started.read()).expect("a chunk");
    drop(started);
    wait_until("the threads exit", || backups.threads.load(SeqCst) == 0);
}

fn read_all(mut backup: Box<dyn Backup>) -> io::Result<Vec<u8>> {
    let mut file = Vec::new();
    while (file.len() as u64) < backup.len_bytes() {
        file.extend(block_on(backup.read())?);
    }
    Ok(file)
}

#[test]
fn a_stalled_backup_frees_an_outdated_index_and_completes() {
    for format in [Format::Etcd, Format::Native] {
        let latest = checkpoint(|_| ());
        let open = || block_on(backups(&latest).open(format)).expect("a backup");
        let expected = read_all(open()).expect("complete");
        let outdated = Arc::downgrade(&latest.get().expect("a checkpoint").checkpoint);
        let stalled = open();
        latest.set(checkpoint(|_| ()).get(), false);
        wait_until("the checkpoint is freed", || outdated.strong_count() == 0);
        assert!(read_all(stalled).expect("complete") == expected);
    }
}

#[test]
fn a_backup_fails_if_a_later_checkpoint_lacks_its_history() {
    let latest = checkpoint(|_| ());
    let stalled = block_on(backups(&latest).open(Format::Etcd)).expect("a backup");
    let mut later = latest.get().expect("a checkpoint");
    Arc::make_mut(&mut later.manifest).compacted = Revision(2 * KEYS);
    latest.set(Some(later), false);
    assert_eq!(read_all(stalled).expect_err("canceled").to_string(), versions::COMPACTED);
}

#[test]
fn compacted_versions_that_a_checkpoint_keeps_for_other_readers_are_omitted() {
    let latest = checkpoint(|_| ());
    let versions =
        Versions::new(&latest, Revision(1 + KEYS + 10), Revision(1 + 2 * KEYS), Pass::Write);
    assert_eq!(versions.count() as i64, 2 * KEYS - 10);
}

#[test]
fn concurrent_backups_are_limited() {
    let latest = checkpoint(|_| ());
    let backups = backups(&latest);
    let cores = [backups.clone(), backups];
    let formats = [Format::Etcd, Format::Native];
    let mut open: Vec<_> = (0..BACKUPS_MAX)
        .map(|number| block_on(cores[number % 2].open(formats[number % 2])).expect("not too many"))
        .collect();
    for (core, format) in cores.iter().zip(formats) {
        let rejection = block_on(core.open(format)).err().expect("too many");
        assert_eq!(rejection.to_string(), "etcdserver: too many requests");
    }
    drop(open.pop());
    wait_until("its thread exits", || block_on(cores[0].open(Format::Etcd)).is_ok());
}

#[test]
fn the_budget_limits_the_backups_but_one_always_starts() {
    for (budget_bytes, expected) in [(0, 1), (3 * BACKUP_BYTES, 3)] {
        let backups = Backups::new(checkpoint(|_| ()), budget_bytes);
        let open: Vec<_> =
            std::iter::from_fn(|| block_on(backups.open(Format::Etcd)).ok()).collect();
        assert_eq!(open.len(), expected);
    }
}
