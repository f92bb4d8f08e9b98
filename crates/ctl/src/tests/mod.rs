//! Tests for converting, restoring and verifying backups.

mod impossible;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use cored_config::Config;
use cored_disk::checkpoints::FilePartStream;
use cored_disk::restore::RestoredIds;
use cored_engine::checkpoint_format::{Manifest, Snapshot};
use cored_engine::replay::CheckpointState;
use cored_store::format_version::Release;
use cored_store::mvcc::build::{BulkBuild, MemorySink};
use cored_store::mvcc::checkpoint::{
    Checkpoint, CheckpointFile, CheckpointLoader, Delta, FileId, ValueSettings,
};
use cored_store::redo::Auth;
use cored_store::types::{KeyRange, Revision};
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use super::backup::Backup;
use super::failure::Failure;
use super::file::{BackupFile, Kind};
use super::print::Format;
use super::restore::{Options, begin, restore as restore_with};
use super::verify::verify;
use super::{bbolt, etcd};

/// The HashKV of the member that the etcd fixture was taken from.
const HASH_KV: u32 = 1_266_446_069;
const REVISION: Revision = Revision(21);
const COMPACTED: Revision = Revision(14);

fn of_etcd() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../disk/src/backup/fixtures/etcd-3.7.snap")
}

fn restore(file: &BackupFile, config: &Config, options: &Options) -> Result<RestoredIds, Failure> {
    let stage = begin(config, options)?;
    let restored = restore_with(file, None, stage.config(), options)?;
    stage.commit()?;
    Ok(restored)
}

fn temporary() -> TempDir {
    tempfile::tempdir().expect("a temporary directory")
}

/// The etcd fixture, converted to a cored backup.
fn cored_backup() -> Vec<u8> {
    cored_backup_with(|_| ())
}

/// Like [`cored_backup`], with `change` applied to everything but the keys.
fn cored_backup_with(change: impl FnOnce(&mut Backup)) -> Vec<u8> {
    cored_backup_of(&ValueSettings::default(), change)
}

fn cored_backup_of(settings: &ValueSettings, change: impl FnOnce(&mut Backup)) -> Vec<u8> {
    let file = BackupFile::open(&of_etcd()).expect("a backup");
    let snapshot = etcd::Snapshot::open(file.bytes()).expect("valid");
    let (mut memory, mut versions) = (MemorySink::new(0), Vec::new());
    let mut builder = BulkBuild::new(&mut memory, COMPACTED, settings);
    let mut by_key = snapshot.by_key().expect("valid");
    while let Some(key) = by_key.next_into(&mut versions) {
        builder.add(key, &versions).expect("memory");
    }
    let contents = builder.finish().expect("memory");
    let mut backup = snapshot.backup.clone();
    change(&mut backup);
    let manifest = Manifest {
        number: 7,
        cluster: 8,
        member: 9,
        at: REVISION,
        others: 0,
        compacted: COMPACTED,
        cuts: Vec::new(),
        term: None,
        control: backup.records().into(),
        contents,
    };
    stream_of(&manifest, load(&manifest, |_| memory.bytes.clone()))
}

/// Loads a checkpoint, given the content of each file.
fn load(manifest: &Manifest, read: impl Fn(FileId) -> Vec<u8>) -> Checkpoint {
    let open = |file| Ok(Arc::new(read(file)) as Arc<dyn CheckpointFile>);
    let settings = ValueSettings::default();
    let loader =
        CheckpointLoader::new(manifest.at, manifest.contents.clone(), (&settings, None), &open);
    loader.and_then(CheckpointLoader::finish).expect("valid")
}

/// A checkpoint as a cored backup, without the checksum.
fn stream_of(manifest: &Manifest, checkpoint: Checkpoint) -> Vec<u8> {
    let mut parts = FilePartStream::new(Arc::new(checkpoint), |_| true);
    let chunks = std::iter::from_fn(|| parts.next_chunk().expect("valid"));
    Snapshot::of(manifest).head().into_iter().chain(chunks.flatten()).collect()
}

/// Converts a cored backup to etcd's format, as a member does with its checkpoint.
fn convert(from: &Path, to: &Path) {
    let snapshot = BackupFile::open(from).and_then(|file| file.own()).expect("a backup");
    let fill = |file: &mut bbolt::Writer<'_>| {
        let versions = snapshot.checkpoint().history(&[KeyRange::all()], Revision::ZERO, REVISION);
        let mut reader = snapshot.checkpoint().reader();
        let encoded = versions.map(|it| Ok(reader.read_with(it, etcd::EncodedVersion::new)?));
        etcd::write(file, &(&snapshot.backup).into(), encoded)
    };
    let mut bytes = Vec::new();
    bbolt::Layout::of(fill).and_then(|layout| layout.write(&mut bytes, fill)).expect("memory");
    fs::write(to, with_checksum(bytes)).expect("written");
}

fn with_checksum(mut stream: Vec<u8>) -> Vec<u8> {
    let sum = Sha256::digest(&stream);
    stream.extend_from_slice(&sum);
    stream
}

fn flags(data_dir: &Path) -> Config {
    let flags = ["--name=m1".to_owned(), format!("--data-dir={}", data_dir.display())];
    cored_config::read(flags, [], 2).expect("flags").0
}

fn without_auth() -> Options {
    Options { without_auth: true, ..Options::default() }
}

/// Reads the checkpoint in a data directory.
fn found(data_dir: &Path) -> (Manifest, Checkpoint) {
    let directory = data_dir.join("member/checkpoint");
    let manifest = fs::read(directory.join("000000000001.manifest")).expect("a manifest");
    let manifest = Manifest::decode(&manifest).expect("valid");
    let checkpoint =
        load(&manifest, |file| fs::read(directory.join(file.to_string())).expect("a file"));
    (manifest, checkpoint)
}

#[test]
fn a_cored_backup_is_summarized_converted_and_restored() {
    let directory = temporary();
    let path = directory.path().join("own.snap");
    fs::write(&path, with_checksum(cored_backup())).expect("written");
    assert_eq!(BackupFile::open(&path).expect("a backup").kind, Kind::Own);
    let summary = status(&path).expect("valid");
    assert_eq!((summary.hash, summary.revision, summary.keys), (HASH_KV, REVISION, 13));
    assert!(summary.show(Format::Simple).is_some_and(|text| text.ends_with(", cored-1\n")));

    // Converting to etcd's format loses nothing.
    let converted = directory.path().join("etcd.snap");
    convert(&path, &converted);
    assert_eq!(status(&converted).expect("valid").keys, 13);
    let (file, original) = (BackupFile::open(&converted), BackupFile::open(&of_etcd()));
    let (file, original) = (file.expect("a backup"), original.expect("a backup"));
    let back = etcd::Snapshot::open(file.bytes()).expect("valid");
    let original = etcd::Snapshot::open(original.bytes()).expect("valid");
    let auth = &original.backup.control.auth;
    assert!(auth.users().count() > 0 && auth.roles().count() > 0);
    assert_eq!(back.backup, original.backup);
    let above = |snapshot: &etcd::Snapshot<'_>| -> Vec<String> {
        let versions = snapshot.versions().map(|version| version.expect("valid"));
        versions.filter(|v| v.modified > COMPACTED).map(|v| format!("{v:?}")).collect()
    };
    assert_eq!(above(&back), above(&original));

    // All three files can be restored.
    let mut members = Vec::new();
    for (number, path) in [path, converted, of_etcd()].iter().enumerate() {
        let data_dir = directory.path().join(number.to_string());
        let file = BackupFile::open(path).expect("a backup");
        let restored = restore(&file, &flags(&data_dir), &Options::default()).expect("restored");
        let (manifest, checkpoint) = found(&data_dir);
        assert_eq!((manifest.at, manifest.compacted), (REVISION, COMPACTED));
        assert_eq!((manifest.cluster, manifest.member), (restored.cluster, restored.member));
        assert_eq!((checkpoint.live(), manifest.cuts.len()), (13, 32));
        assert!(!manifest.contents.segments.is_empty(), "large values are in segments");
        let backup = Backup::of_control(&manifest.control, REVISION, COMPACTED).expect("valid");
        assert_eq!(backup, original.backup);
        members.push(restored);
    }
    assert!(members[0] != members[1] && members[1] != members[2]);
}

#[test]
fn a_backup_with_segments_is_restored_with_the_same_hash() {
    let directory = temporary();
    let (path, data_dir) = (directory.path().join("b"), directory.path().join("d"));
    let stream = cored_backup();
    let manifest = Snapshot::decode(&stream).expect("valid").manifest;
    let hash_of = |manifest: &Manifest, checkpoint| {
        assert!(!manifest.contents.segments.is_empty());
        fs::write(&path, with_checksum(stream_of(manifest, checkpoint))).expect("written");
        status(&path).expect("valid").hash
    };
    assert_eq!(hash_of(&manifest, load(&manifest, |_| stream.clone())), HASH_KV);

    let file = BackupFile::open(&path).expect("a backup");
    restore(&file, &flags(&data_dir), &Options::default()).expect("restored");
    drop(file);
    verify(&data_dir, None).expect("valid");
    let (manifest, checkpoint) = found(&data_dir);
    let version = CheckpointState::of(&manifest).expect("valid").control.version;
    assert_eq!(version.release, Release::OWN);
    assert_eq!(hash_of(&manifest, checkpoint), HASH_KV);

    let segment = data_dir.join("member/checkpoint/000000000001.1.values");
    fs::write(&segment, vec![0; fs::read(&segment).expect("a segment").len()]).expect("written");
    assert_eq!(verify(&data_dir, None).expect_err("corrupt").code(), 19);
}

#[test]
fn a_backup_with_deltas_is_restored_unless_they_are_impossible() {
    let directory = temporary();
    let path = directory.path().join("b");
    let data_dir = directory.path().join("d");
    let stream = cored_backup();
    let write = |compacted| {
        let mut manifest = Snapshot::decode(&stream).expect("valid").manifest;
        let blocks = std::mem::take(&mut manifest.contents.blocks);
        manifest.contents.deltas.push(Delta { blocks, compacted, index_bytes: u64::MAX });
        manifest.term = Some(3);
        let backup = stream_of(&manifest, load(&manifest, |_| stream.clone()));
        fs::write(&path, with_checksum(backup)).expect("written");
    };
    write(COMPACTED.next());
    assert!(status(&path).is_err());

    write(COMPACTED);
    let file = BackupFile::open(&path).expect("a backup");
    restore(&file, &flags(&data_dir), &Options::default()).expect("restored");
    drop(file);
    verify(&data_dir, None).expect("valid");
    let (manifest, checkpoint) = found(&data_dir);
    assert_eq!(manifest.contents.deltas[0].index_bytes, checkpoint.index_bytes());
    fs::write(&path, with_checksum(stream_of(&manifest, checkpoint))).expect("written");
    assert_eq!(status(&path).expect("valid").hash, HASH_KV);
}

#[test]
fn leases_keep_their_granted_and_remaining_ttl() {
    let directory = temporary();
    let path = directory.path().join("b.snap");
    let mut expected = Vec::new();
    let stream = cored_backup_with(|backup| {
        let leases = &mut backup.control.leases;
        let all: Vec<_> = leases.iter().collect();
        assert!(all.len() > 1 && all[1].1.ttl_s > 5);
        leases.set_left(all[0].0, 0);
        leases.set_left(all[1].0, 5);
        expected = leases.iter().collect();
    });
    fs::write(&path, with_checksum(stream)).expect("written");
    let converted = directory.path().join("etcd.snap");
    convert(&path, &converted);
    for path in [path, converted] {
        let data_dir = path.with_extension("d");
        let file = BackupFile::open(&path).expect("a backup");
        restore(&file, &flags(&data_dir), &Options::default()).expect("restored");
        let state = CheckpointState::of(&found(&data_dir).0).expect("valid");
        let leases: Vec<_> = state.control.leases.iter().collect();
        assert_eq!(leases, expected, "{path:?}");
    }
}

#[test]
fn authentication_is_restored_or_omitted() {
    let directory = temporary();
    let path = directory.path().join("own.snap");
    let enabled = Auth { enabled: true, revision: 9, ..Auth::default() };
    fs::write(
        &path,
        with_checksum(cored_backup_with(|backup| {
            Arc::make_mut(&mut backup.control.auth).apply(&enabled);
        })),
    )
    .expect("written");
    let file = BackupFile::open(&path).expect("a backup");
    let data_dir = directory.path().join("d");
    restore(&file, &flags(&data_dir), &Options::default()).expect("restored");
    let control = found(&data_dir).0.control;
    let backup = Backup::of_control(&control, REVISION, COMPACTED).expect("valid");
    assert!(backup.control.auth.is_enabled() && backup.control.auth.users().count() == 2);
    let data_dir = directory.path().join("e");
    restore(&file, &flags(&data_dir), &without_auth()).expect("restored");
    let control = found(&data_dir).0.control;
    let backup = Backup::of_control(&control, REVISION, COMPACTED).expect("valid");
    assert!(backup.control.auth.is_empty() && !backup.control.leases.is_empty(), "{backup:?}");
    let converted = directory.path().join("etcd.snap");
    convert(&path, &converted);
    let converted = BackupFile::open(&converted).expect("a backup");
    let auth = etcd::Snapshot::open(converted.bytes()).expect("valid").backup.control.auth;
    assert!(auth.is_enabled() && auth.users().count() == 2, "{auth:?}");
}

#[test]
fn a_bumped_revision_is_marked_compacted() {
    let directory = temporary();
    let file = BackupFile::open(&of_etcd()).expect("a backup");
    let options = Options { bump_revision: 1000, mark_compacted: true, ..without_auth() };
    let data_dir = directory.path().join("d");
    restore(&file, &flags(&data_dir), &options).expect("restored");
    let (manifest, checkpoint) = found(&data_dir);
    assert_eq!((manifest.at, manifest.compacted), (Revision(1021), Revision(1021)));
    assert_eq!((checkpoint.keys(), checkpoint.versions(), checkpoint.live()), (13, 13, 13));
    let backup = Backup::of_control(&manifest.control, manifest.at, Revision::ZERO);
    assert_eq!(backup.expect("valid").control.compacted, Revision(1021));

    for bump_revision in [1 << 62, u64::MAX] {
        let options = Options { bump_revision, ..options.clone() };
        let error = restore(&file, &flags(&directory.path().join("e")), &options);
        assert!(matches!(error, Err(Failure::Rejected(_))), "{error:?}");
    }
}

#[test]
fn cluster_id_depends_on_the_restored_state() {
    let file = BackupFile::open(&of_etcd()).expect("a backup");
    let cluster = |options: Options| {
        let directory = temporary();
        let mut config = flags(directory.path());
        let mut urls = config.advertise_peer_urls.clone();
        urls[0].port += 1;
        config.initial_cluster.push(("other".to_owned(), urls));
        restore(&file, &config, &options).expect("restored").cluster
    };
    let bump = |bump_revision| Options { bump_revision, mark_compacted: true, ..<_>::default() };
    let all = || [Options::default(), without_auth(), bump(1), bump(2)].map(cluster);
    assert_eq!(all(), all());
    assert_eq!(std::collections::BTreeSet::from(all()).len(), 4);
}

#[test]
fn each_restore_of_a_single_member_is_another_cluster() {
    let file = BackupFile::open(&of_etcd()).expect("a backup");
    let cluster = || {
        let directory = temporary();
        restore(&file, &flags(directory.path()), &Options::default()).expect("restored").cluster
    };
    assert_ne!(cluster(), cluster());
}

#[test]
fn restore_never_overwrites_existing_files() {
    let directory = temporary();
    let file = BackupFile::open(&of_etcd()).expect("a backup");
    let empty = directory.path().join("empty");
    fs::create_dir(&empty).expect("made");
    let full = directory.path().join("full");
    fs::create_dir(&full).expect("made");
    fs::write(full.join("x"), "x").expect("written");

    let data_dir = directory.path().join("d");
    let rejected = |data_dir: &Path, options: &Options| {
        let error = restore(&file, &flags(data_dir), options).expect_err("rejected");
        (error.code(), error.to_string())
    };
    let (code, text) = rejected(&full, &without_auth());
    assert!(code == 15 && text.ends_with("not empty or could not be read"), "{text}");
    let (code, text) = rejected(&full.join("x"), &without_auth());
    assert!(code == 15 && text.ends_with("not empty or could not be read"), "{text}");
    let wal_dir = Options { wal_dir: Some(full.display().to_string()), ..without_auth() };
    let (code, text) = rejected(&data_dir, &wal_dir);
    assert!(code == 15 && text.starts_with("wal-dir") && text.ends_with("exists"), "{text}");
    let (code, text) = rejected(&data_dir, &Options { bump_revision: 1, ..without_auth() });
    assert_eq!((code, text.as_str()), (128, "--mark-compacted required if --revision-bump > 0"));
    let (code, text) = rejected(&data_dir, &Options { mark_compacted: true, ..without_auth() });
    assert_eq!((code, text.as_str()), (128, "--mark-compacted required if --revision-bump > 0"));
    restore(&file, &flags(&empty), &without_auth()).expect("an empty directory is allowed");
}

#[test]
fn restore_rejects_a_missing_or_wrong_checksum() {
    let directory = temporary();
    let data_dir = directory.path().join("d");
    let path = directory.path().join("b.snap");
    let whole = fs::read(of_etcd()).expect("read");
    for (kind, intact) in [("etcd", whole[..whole.len() - 32].to_vec()), ("cored", cored_backup())]
    {
        fs::write(&path, &intact).expect("written");
        let file = BackupFile::open(&path).expect("a backup");
        let error = restore(&file, &flags(&data_dir), &without_auth()).expect_err("rejected");
        let text = error.to_string();
        assert_eq!(text, "snapshot missing hash but --skip-hash-check=false", "{kind}");
        status(&path).expect("status needs no checksum");

        let mut wrong = with_checksum(intact.clone());
        *wrong.last_mut().expect("a byte") ^= 1;
        fs::write(&path, &wrong).expect("written");
        let file = BackupFile::open(&path).expect("a backup");
        let error = restore(&file, &flags(&data_dir), &without_auth()).expect_err("rejected");
        assert_eq!(error.code(), 19, "{kind}: {error}");
        assert!(error.to_string().contains("expected sha256"), "{kind}: {error}");
        assert!(!data_dir.exists());
        let skip = Options { skip_hash_check: true, ..without_auth() };
        restore(&file, &flags(&data_dir), &skip).expect("nothing else is wrong");
        fs::remove_dir_all(&data_dir).expect("removed");
    }
}

/// Even without the file checksum, the per-section checksums detect all corruption outside the zero
/// padding.
#[test]
fn corruption_in_a_cored_backup_is_detected() {
    let directory = temporary();
    let (path, data_dir) = (directory.path().join("b"), directory.path().join("d"));
    let intact = cored_backup();
    let zeros = |at: usize| {
        let rest = &intact[at..];
        rest[..rest.len().min(8)].iter().all(|byte| *byte == 0)
    };
    let mut accepted = 0;
    for at in (0..intact.len()).step_by(37) {
        let mut corrupt = intact.clone();
        corrupt[at] ^= 1 << (at % 8);
        fs::write(&path, &corrupt).expect("written");
        let Ok(file) = BackupFile::open(&path) else { continue };
        match file.own().map(|snapshot| snapshot.check()) {
            Ok(Ok(())) => {
                assert!(zeros(at.saturating_sub(4)), "byte {at}");
                accepted += 1;
            }
            _ => {
                let skip = Options { skip_hash_check: true, ..without_auth() };
                let error = restore(&file, &flags(&data_dir), &skip).expect_err("corrupt");
                assert!([16, 19].contains(&error.code()), "byte {at}: {error}");
                assert!(!data_dir.exists(), "byte {at}");
            }
        }
    }
    assert!(accepted < intact.len() / 37 / 2, "{accepted}");
    for len in [8, 100, 4096, 5000, intact.len() - 4096, intact.len() - 1] {
        fs::write(&path, &intact[..len]).expect("written");
        let file = BackupFile::open(&path).expect("the magic bytes are intact");
        let error = file.own().expect_err("truncated");
        assert_eq!(error.code(), 19, "{len}: {error}");
    }
}

#[test]
fn backups_and_data_directories_are_verified() {
    let directory = temporary();
    let data_dir = directory.path().join("d");
    let file = BackupFile::open(&of_etcd()).expect("a backup");
    restore(&file, &flags(&data_dir), &without_auth()).expect("restored");
    let summary = verify(&data_dir, None).expect("valid");
    assert!(
        summary.contains("checkpoint at revision 21: 13 keys in 1 blocks, intact\n"),
        "{summary}"
    );
    assert!(verify(&of_etcd(), None).expect("valid").ends_with("its checksum is valid\n"));

    for (name, step, code) in [
        ("checkpoint/000000000001.blocks", 97, 19),
        ("checkpoint/000000000001.manifest", 7, 19),
        ("identity", 5, 15),
    ] {
        let path = data_dir.join("member").join(name);
        let intact = fs::read(&path).expect("read");
        // The zero padding after the last block is not checked.
        let end = intact.len() - intact.iter().rev().take_while(|byte| **byte == 0).count();
        for at in (0..end).step_by(step) {
            let mut corrupt = intact.clone();
            corrupt[at] ^= 1 << (at % 8);
            fs::write(&path, &corrupt).expect("written");
            let error = verify(&data_dir, None).expect_err("corrupt");
            // A corrupt version field can look like a newer release's.
            assert!(error.code() == code || error.code() == 16, "{name} {at}: {error}");
        }
        fs::remove_file(&path).expect("removed");
        verify(&data_dir, None).expect_err("missing");
        fs::write(&path, &intact).expect("written");
    }
    verify(&data_dir, None).expect("as before");
    assert_eq!(verify(directory.path(), None).expect_err("not a data directory").code(), 15);
    assert_eq!(verify(&directory.path().join("none"), None).expect_err("nothing").code(), 14);
}

fn status(path: &Path) -> Result<crate::status::Status, Failure> {
    crate::status::status(&BackupFile::open(path)?)
}
