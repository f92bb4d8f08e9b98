//! Tests of opening checkpoint directories in various states, and of the files that a build leaves
//! behind.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use cored_engine::lane::Cut;
use cored_store::format_version::{ClusterVersion, Release};
use cored_store::mvcc::Store;
use cored_store::redo::{self, Configuration, Control};
use cored_store::types::{LeaseId, Revision};

use super::names::{BLOCKS, VALUES};
use super::*;
use crate::file_system::OsFileSystem;
use crate::files::FILE_MODE;

mod backups;
mod corruption;
mod segments;
mod steps;

const LANES: u16 = 2;
/// Four keys take about a kilobyte, and a thousand fill a block.
const VALUE_BYTES: usize = 252;
/// The size of 64 values with their tags, which fill a segment.
const SEGMENT_BYTES: usize = 16 << 10;
/// The size of its file, with the ID and the padding.
pub(super) const SEGMENT_FILE_BYTES: usize = 20 << 10;
/// The number of block files above which a build merges the smallest.
const FILES_MAX: usize = 32;

/// A data directory next to the test binary, because `/tmp` may be a tmpfs.
pub(super) struct TestDirectory {
    directory: tempfile::TempDir,
    identity: Identity,
    settings: ValueSettings,
}

impl TestDirectory {
    /// An empty directory whose checkpoints keep the values in their blocks.
    pub(super) fn new() -> TestDirectory {
        let binary = std::env::current_exe().expect("the test binary");
        let beside = binary.parent().expect("it is in a directory");
        TestDirectory {
            directory: tempfile::tempdir_in(beside).expect("a temporary directory"),
            identity: Identity {
                cluster: 7,
                member: 9,
                directory_id: 1,
                lanes: LANES,
                checkpoint: false,
                logs: 0..1,
                configuration: Configuration::default(),
                name: "n".to_owned(),
            },
            settings: ValueSettings { inline_bytes: VALUE_BYTES, ..ValueSettings::default() },
        }
    }

    fn try_open(&self) -> Result<Checkpoints, Error> {
        let path = self.directory.path();
        Checkpoints::open(Arc::new(OsFileSystem), path, &self.identity, &self.settings)
    }

    /// Opens the directory without changing it.
    fn read(&self) -> Checkpoints {
        let path = self.directory.path();
        Checkpoints::read(Arc::new(OsFileSystem), path, &self.identity, &self.settings)
            .expect("a directory that can be used")
    }

    pub(super) fn open(&self) -> Checkpoints {
        self.try_open().expect("a directory that can be used")
    }

    /// A directory with one checkpoint of keys 0 to `keys`.
    pub(super) fn with(keys: usize) -> (TestDirectory, Checkpoints) {
        TestDirectory::new().fill(keys)
    }

    /// Like [`TestDirectory::with`], with the values in segments. There is no cache.
    pub(super) fn with_segments(keys: usize) -> (TestDirectory, Checkpoints) {
        let settings = ValueSettings { segment_bytes: SEGMENT_BYTES as u32, ..Default::default() };
        TestDirectory { settings, ..TestDirectory::new() }.fill(keys)
    }

    /// Like [`TestDirectory::with`], but the first block is corrupt, so it is opened for repair.
    pub(super) fn with_corrupt_block(keys: usize) -> (TestDirectory, Checkpoints) {
        let (disk, _) = TestDirectory::with(keys);
        disk.change(BLOCKS_1, |bytes| bytes[1_000] ^= 1);
        let checkpoints = disk.open_for_repair();
        (disk, checkpoints)
    }

    pub(super) fn open_for_repair(&self) -> Checkpoints {
        assert!(matches!(self.try_open(), Err(Error::Index { .. })));
        Checkpoints::open_for_repair(Arc::new(OsFileSystem), self.directory.path(), &self.identity)
            .expect("an intact manifest")
    }

    fn fill(self, keys: usize) -> (TestDirectory, Checkpoints) {
        let mut checkpoints = self.open();
        write(&mut checkpoints, 0..keys, 1).expect("a checkpoint");
        (self, checkpoints)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(DIRECTORY).join(name)
    }

    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.directory.path().join(DIRECTORY)).expect("a directory");
        let name = |entry: io::Result<fs::DirEntry>| entry.expect("an entry").file_name();
        let mut names: Vec<_> =
            entries.map(|entry| name(entry).to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    pub(super) fn change(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut bytes = fs::read(self.file(name)).expect("readable");
        change(&mut bytes);
        fs::write(self.file(name), bytes).expect("written");
    }

    /// Changes the manifest of checkpoint 1, and writes it with a valid checksum.
    fn rewrite(&self, change: impl FnOnce(&mut Manifest)) {
        self.change(MANIFEST_1, |bytes| {
            let mut manifest = Manifest::decode(bytes).expect("a manifest");
            change(&mut manifest);
            *bytes = manifest.encode();
        });
    }

    /// Returns the exit code and message of a failing open.
    fn open_error(&self) -> (u8, String) {
        match self.try_open() {
            Err(failure) => (failure.code(), failure.to_string()),
            Ok(_) => panic!("expected the open to fail"),
        }
    }

    fn assert_open_fails(&self, code: u8, parts: &[&str]) {
        let (found, message) = self.open_error();
        assert_eq!(found, code, "{message}");
        for part in parts {
            assert!(message.contains(part), "{part:?} is not in: {message}");
        }
    }
}

const MANIFEST_1: &str = "000000000001.manifest";
const BLOCKS_1: &str = "000000000001.blocks";
pub(super) const SEGMENT_1: &str = "000000000001.1.values";

fn key(number: usize) -> String {
    format!("key-{number:08}")
}

/// All these values have the same CRC, because they end in it.
fn value_of(byte: u8) -> Vec<u8> {
    let mut value = vec![byte; VALUE_BYTES - 4];
    value.extend(crc32c::crc32c(&value).to_le_bytes());
    value
}

/// The input for a checkpoint in which these keys were written since the latest one.
fn changes(
    checkpoints: &Checkpoints,
    keys: impl IntoIterator<Item = usize>,
    value: u8,
    compact: bool,
) -> CheckpointBuild {
    let latest = checkpoints.latest();
    let mut at = latest.map_or(Revision(1), |found| found.manifest.at);
    let mut store = Store::default();
    for number in keys {
        at = at.next();
        store.put((at, 0), key(number).as_bytes(), &value_of(value), LeaseId::NONE);
    }
    store.freeze(at);
    let (mut control, version) =
        (Vec::new(), ClusterVersion { release: Release::OWN, ..Default::default() });
    redo::encode_control(&mut control, at.into(), &Control::Version(version), Release::OLDEST);
    CheckpointBuild {
        at: at.into(),
        compacted: if compact { at } else { Revision::ZERO },
        cuts: vec![Cut { index: at.0 as u64, term: 1 }; usize::from(LANES)].into(),
        term: Some(1),
        control: control.into(),
        leases: Default::default(),
        layers: store.frozen(),
        checkpoint: latest.map(|found| Arc::clone(&found.checkpoint)),
        defragments_through: None,
        threads: 1,
    }
}

/// Builds the next checkpoint as the background thread would, setting these keys to `value` with no
/// history.
pub(super) fn write(
    checkpoints: &mut Checkpoints,
    keys: impl IntoIterator<Item = usize>,
    value: u8,
) -> Result<StoredCheckpoint, BuildError> {
    let build = changes(checkpoints, keys, value, true);
    finish(checkpoints, build)
}

/// Like [`write`], but in the oldest release's format, which has no deltas.
pub(super) fn rewrite(
    checkpoints: &mut Checkpoints,
    keys: impl IntoIterator<Item = usize>,
    value: u8,
) -> Result<StoredCheckpoint, BuildError> {
    let newer = changes(checkpoints, keys, value, true);
    // Without a record of the cluster version, it is the oldest one.
    let build = CheckpointBuild { term: None, control: Default::default(), ..newer };
    finish(checkpoints, build)
}

fn finish(
    checkpoints: &mut Checkpoints,
    build: CheckpointBuild,
) -> Result<StoredCheckpoint, BuildError> {
    let found = checkpoints.build(&build);
    drop(build);
    checkpoints.tidy_up();
    found
}

pub(super) fn value(found: &StoredCheckpoint, number: usize) -> Option<u8> {
    let latest = found.checkpoint.latest(key(number).as_bytes());
    let first = found.checkpoint.reader().read_with(latest?, |version| version.value.bytes()[0]);
    Some(first.expect("an intact value"))
}

/// Verifies all blocks and segments of the latest checkpoint.
pub(super) fn scrub(checkpoints: &Checkpoints) -> Result<(), ReadError> {
    let checkpoint = &latest(checkpoints).checkpoint;
    FilePart::all(checkpoint.contents()).try_for_each(|part| part.check(checkpoint, &mut || ()))
}

pub(super) fn latest(checkpoints: &Checkpoints) -> &StoredCheckpoint {
    checkpoints.latest().expect("a checkpoint")
}

#[test]
fn a_built_checkpoint_can_be_reopened() {
    let disk = TestDirectory::new();
    let mut checkpoints = disk.open();
    assert!(checkpoints.latest().is_none());
    assert_eq!(checkpoints.state().expect("nothing"), CheckpointState::default());
    let built = write(&mut checkpoints, 0..5_000, 1).expect("a checkpoint");
    assert_eq!(disk.names(), [BLOCKS_1, MANIFEST_1]);
    for name in disk.names() {
        let mode = fs::metadata(disk.file(&name)).expect("a file").permissions().mode();
        assert_eq!(mode & 0o777, FILE_MODE, "{name}");
    }
    drop(checkpoints);

    let again = disk.open();
    assert_eq!(latest(&again).manifest, built.manifest);
    let checkpoint = again.state().expect("valid");
    assert_eq!(
        (checkpoint.at.revision, checkpoint.lanes),
        (Revision(5_001), built.manifest.cuts.clone())
    );
    assert_eq!((value(latest(&again), 0), value(latest(&again), 4_999)), (Some(1), Some(1)));
    assert_eq!(value(latest(&again), 5_000), None);
}

#[test]
fn an_empty_store_can_be_checkpointed() {
    let (disk, checkpoints) = TestDirectory::with(0);
    assert_eq!(latest(&checkpoints).checkpoint.keys(), 0);
    assert_eq!(disk.names(), [MANIFEST_1], "an empty block file is removed");
    assert_eq!(latest(&disk.open()).manifest, latest(&checkpoints).manifest);
}

#[test]
fn a_corrupt_manifest_is_never_skipped() {
    let (disk, _) = TestDirectory::with(2_000);
    let whole = fs::read(disk.file(MANIFEST_1)).expect("readable");
    for len in (0..whole.len()).step_by(7) {
        disk.change(MANIFEST_1, |bytes| bytes.truncate(len));
        disk.assert_open_fails(19, &[MANIFEST_1, "its data cannot be recovered from the WAL"]);
        fs::write(disk.file(MANIFEST_1), &whole).expect("written");
    }
    for bit in 0..whole.len() * 8 {
        disk.change(MANIFEST_1, |bytes| bytes[bit / 8] ^= 1 << (bit % 8));
        disk.assert_open_fails(19, &[MANIFEST_1]);
        fs::write(disk.file(MANIFEST_1), &whole).expect("written");
    }
    // An older checkpoint cannot be used instead: the logs only reach back to the latest one.
    fs::write(disk.file("000000000002.manifest"), &whole[..100]).expect("written");
    disk.assert_open_fails(19, &["000000000002.manifest"]);
    assert_eq!(disk.names(), [BLOCKS_1, MANIFEST_1, "000000000002.manifest"], "nothing is removed");
}

#[test]
fn a_foreign_or_newer_manifest_is_rejected() {
    let (disk, _) = TestDirectory::with(100);
    let whole = fs::read(disk.file(MANIFEST_1)).expect("readable");
    let back = || fs::write(disk.file(MANIFEST_1), &whole).expect("written");

    disk.change(MANIFEST_1, |bytes| {
        bytes[12] = 9;
        let crc = crc32c::crc32c(&bytes[12..]);
        bytes[8..12].copy_from_slice(&crc.to_le_bytes());
    });
    disk.assert_open_fails(16, &[MANIFEST_1, "has format 9", "reads up to 5"]);
    back();
    disk.rewrite(|manifest| manifest.cluster = 0xabc);
    disk.assert_open_fails(15, &["member 0000000000000009 of cluster 0000000000000abc"]);
    back();
    disk.rewrite(|manifest| manifest.member = 0xdef);
    disk.assert_open_fails(15, &["member 0000000000000def"]);
    back();
    disk.rewrite(|manifest| manifest.cuts.truncate(1));
    disk.assert_open_fails(19, &[MANIFEST_1, "it has 1 lanes"]);
    back();
    for (tag, code) in [(0xff, 16), (0, 19)] {
        disk.rewrite(|manifest| manifest.control = vec![tag; 9].into());
        let checkpoint = disk.open().state().expect_err("control records of no known kind");
        assert_eq!(checkpoint.code(), code, "{checkpoint}");
        back();
    }
    disk.open();
}

#[test]
fn a_corrupt_truncated_or_missing_block_file_fails_on_open() {
    let (disk, _) = TestDirectory::with(5_000);
    let whole = fs::read(disk.file(BLOCKS_1)).expect("readable");
    disk.change(BLOCKS_1, |bytes| bytes[1_000] ^= 1);
    disk.assert_open_fails(19, &[MANIFEST_1, BLOCKS_1, "wrong checksum"]);
    disk.change(BLOCKS_1, |bytes| bytes.truncate(bytes.len() / 2));
    disk.assert_open_fails(19, &[MANIFEST_1, BLOCKS_1, "extends past the end of the file"]);
    fs::write(disk.file(BLOCKS_1), []).expect("written");
    disk.assert_open_fails(19, &[MANIFEST_1]);
    fs::remove_file(disk.file(BLOCKS_1)).expect("removed");
    disk.assert_open_fails(19, &[MANIFEST_1, "the file is missing"]);
    fs::write(disk.file(BLOCKS_1), whole).expect("written");
    disk.open();
}

#[test]
fn leftovers_of_an_interrupted_build_are_removed_at_startup() {
    let (disk, checkpoints) = TestDirectory::with(100);
    let before = latest(&checkpoints).manifest.clone();
    drop(checkpoints);
    let whole = fs::read(disk.file(MANIFEST_1)).expect("readable");
    fs::write(disk.file("000000000002.blocks"), vec![7; 10_000]).expect("written");
    fs::write(disk.file("000000000002.manifest.new"), &whole[..50]).expect("written");
    fs::write(disk.file("000000000000.manifest"), "older, and not read").expect("written");
    fs::write(disk.file("notes.txt"), "somebody's").expect("written");
    let reading = disk.read();
    assert_eq!((latest(&reading).manifest.clone(), disk.names().len()), (before.clone(), 6));

    let mut again = disk.open();
    assert_eq!(latest(&again).manifest, before);
    again.tidy_up();
    assert_eq!(disk.names(), [BLOCKS_1, MANIFEST_1, "notes.txt"]);
    // The incomplete checkpoint's number is not reused.
    write(&mut again, [5], 2).expect("a checkpoint");
    assert_eq!(latest(&disk.open()).manifest.number, 3);
}

#[test]
fn unchanged_blocks_are_referenced_instead_of_copied() {
    let (disk, mut checkpoints) = TestDirectory::with(10_000);
    let first = latest(&checkpoints).manifest.clone();
    let found = rewrite(&mut checkpoints, [5_000], 2).expect("a checkpoint");
    let reused = found
        .manifest
        .contents
        .blocks
        .iter()
        .filter(|row| first.contents.blocks.contains(row))
        .count();
    let new = found.manifest.contents.blocks.iter().filter(|row| row.file == 2).count();
    assert!(
        reused >= first.contents.blocks.len() - 2 && (1..=2).contains(&new),
        "{reused} and {new}"
    );
    let written = fs::metadata(disk.file("000000000002.blocks")).expect("a file").len();
    assert!(written <= 2 << 20, "{written} bytes for one key");
    assert_eq!(
        disk.names(),
        [BLOCKS_1, "000000000002.blocks", "000000000002.manifest"],
        "the older manifest is gone"
    );
    drop(checkpoints);
    let again = disk.open();
    assert_eq!((value(latest(&again), 5_000), value(latest(&again), 5_001)), (Some(2), Some(1)));
    // All keys have changed, so no block of the first file is needed any more.
    let mut checkpoints = again;
    let reader = Arc::clone(&latest(&checkpoints).checkpoint);
    rewrite(&mut checkpoints, 0..10_000, 3).expect("a checkpoint");
    FilePart::block(&first.contents.blocks[5])
        .check(&reader, &mut || ())
        .expect("it is not truncated");
    drop(reader);
    checkpoints.tidy_up();
    assert_eq!(disk.names(), ["000000000003.blocks", "000000000003.manifest"]);
}

#[test]
fn a_verified_block_stays_verified_in_the_next_checkpoint() {
    let (disk, mut checkpoints) = TestDirectory::with(3_000);
    let before = latest(&checkpoints).clone();
    // Corrupt a byte of a value in a verified block. It is noticed only if the block is verified
    // again.
    let last = before.manifest.contents.blocks.last().expect("some").offset as usize;
    disk.change(BLOCKS_1, |bytes| bytes[last + 100] ^= 1);
    let found = write(&mut checkpoints, [0], 2).expect("the last block is reused");
    drop((before, found, checkpoints));
    disk.assert_open_fails(19, &["wrong checksum"]);
}

/// Makes two builds fail by placing a directory where the file of this `kind` belongs. Startup must
/// still find the old checkpoint, and the next build must succeed.
fn assert_survives(kind: &str) {
    let (disk, mut checkpoints) = TestDirectory::with(3_000);
    let before = latest(&checkpoints).manifest.clone();
    let build = changes(&checkpoints, [0, 2_999, 3_000], 2, true);
    for number in 2..4 {
        let name = format!("{number:012}.{kind}");
        fs::create_dir(disk.file(&name)).expect("a directory where a file should be");
        let error = checkpoints.build(&build).expect_err("it cannot be built");
        let message = error.to_string();
        assert!(message.contains(&format!("{number:012}.")), "the file is not in: {message}");
        assert_eq!(latest(&checkpoints).manifest, before);
        let found = disk.read();
        assert_eq!(latest(&found).manifest, before);
        fs::remove_dir(disk.file(&name)).expect("empty");
    }
    let found = checkpoints.build(&build).expect("nothing is in the way now");
    assert_eq!((found.manifest.number, value(&found, 3_000)), (4, Some(2)));
    let again = disk.open();
    assert_eq!(latest(&again).manifest, found.manifest);
}

#[test]
fn a_failed_build_keeps_the_old_checkpoint() {
    assert_survives("blocks");
    assert_survives("manifest.new");
}

#[test]
fn builds_succeed_even_if_leftovers_cannot_be_removed() {
    let (disk, mut checkpoints) = TestDirectory::with(3_000);
    let stays = disk.file("000000000000.manifest.new");
    fs::create_dir(&stays).expect("a directory where a file should be");
    rewrite(&mut checkpoints, 0..3_000, 2).expect("it is durable");
    rewrite(&mut checkpoints, [1], 3).expect("and built upon");
    fs::remove_dir(&stays).expect("empty");
    let found = rewrite(&mut checkpoints, 0..3_000, 4).expect("a checkpoint");
    assert_eq!(disk.names(), ["000000000004.blocks", "000000000004.manifest"]);
    assert_eq!(latest(&disk.open()).manifest, found.manifest);
}

#[test]
fn a_mostly_dead_block_file_is_replaced() {
    let (disk, mut checkpoints) = TestDirectory::with(5_000);
    rewrite(&mut checkpoints, 0..3_500, 2).expect("a checkpoint");
    assert!(disk.file(BLOCKS_1).exists());
    rewrite(&mut checkpoints, [1], 3).expect("a checkpoint");
    assert!(!disk.file(BLOCKS_1).exists());
    let again = disk.open();
    assert_eq!([1, 2, 4_999].map(|number| value(latest(&again), number)), [3, 2, 1].map(Some));
}

#[test]
fn the_number_of_block_files_is_bounded() {
    let (disk, mut checkpoints) = TestDirectory::with(60_000);
    // Each checkpoint writes one or two blocks that no later one changes.
    for round in 0..FILES_MAX + 8 {
        rewrite(&mut checkpoints, [round * 1_400], 2).expect("a checkpoint");
        let files = disk.names().iter().filter(|name| name.ends_with(BLOCKS)).count();
        assert!(files <= FILES_MAX + 1, "{files} files after {round} changes");
    }
    let files = disk.names().len() - 1;
    assert!(files > FILES_MAX / 2, "{files} files: the test never approached the limit");
    drop(checkpoints);
    let again = disk.open();
    for round in 0..FILES_MAX + 8 {
        assert_eq!(value(latest(&again), round * 1_400), Some(2));
        assert_eq!(value(latest(&again), round * 1_400 + 1), Some(1));
    }
}

#[test]
fn scrubbing_detects_bit_rot() {
    let (disk, mut checkpoints) = TestDirectory::with(3_000);
    scrub(&checkpoints).expect("intact");
    assert!(!latest(&checkpoints).checkpoint.needs_repair());

    let offset = latest(&checkpoints).checkpoint.blocks()[1].offset;
    disk.change(BLOCKS_1, |bytes| bytes[offset as usize + 100] ^= 4);
    let error = scrub(&checkpoints).expect_err("a bit has flipped").to_string();
    assert!(error.contains(BLOCKS_1) && error.contains(&offset.to_string()), "{error}");
    let checkpoint = &latest(&checkpoints).checkpoint;
    assert!(
        checkpoint.needs_repair() && checkpoint.fault().is_none(),
        "the block is intact in memory"
    );

    let found = write(&mut checkpoints, [], 0).expect("a checkpoint");
    assert!(!found.checkpoint.needs_repair() && !disk.file(BLOCKS_1).exists());
    scrub(&disk.open()).expect("the file was replaced");
}

#[test]
fn a_file_that_was_removed_while_open_is_replaced() {
    for name in [BLOCKS_1, SEGMENT_1] {
        let (disk, mut checkpoints) = TestDirectory::with_segments(100);
        checkpoints.report_missing_files();
        assert!(!latest(&checkpoints).checkpoint.needs_repair());
        fs::remove_file(disk.file(name)).expect("it was there");
        checkpoints.report_missing_files();
        assert!(latest(&checkpoints).checkpoint.needs_repair());
        write(&mut checkpoints, [], 0).expect("a checkpoint");
        assert_eq!(value(latest(&disk.open()), 0), Some(1));
    }
}

#[test]
fn a_read_back_mismatch_is_an_error() {
    for name in [BLOCKS_1, SEGMENT_1] {
        let (disk, checkpoints) = TestDirectory::with_segments(100);
        let manifest = &latest(&checkpoints).manifest;
        checkpoints.read_back(manifest, None).expect("as it was written");
        disk.change(name, |bytes| bytes[0] ^= 1);
        let error = checkpoints.read_back(manifest, None).expect_err("a bit has flipped");
        assert!(matches!(error, ReadError::Corrupt(it) if it.file.to_string() == name), "{error}");
    }
}
