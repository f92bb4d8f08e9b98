//! Corrupts the files of a checkpoint that has several deltas. Startup, the scrub and `cored verify`
//! must each detect it.

use std::os::unix::fs::{FileExt as _, symlink};

use cored_store::mvcc::checkpoint::BlockRef;

use super::*;
use crate::verify::verify;

const KEYS: usize = 40;
const DELTAS: [&str; 3] = ["000000000002.blocks", "000000000003.blocks", "000000000004.blocks"];
const MANIFEST_4: &str = "000000000004.manifest";

/// A running member whose checkpoint has three deltas. The last one has several blocks.
struct Member {
    disk: TestDirectory,
    running: Checkpoints,
    /// Its subdirectory `member` is a link to `disk`.
    data_dir: tempfile::TempDir,
}

impl Member {
    /// The values are in segments, which keeps the deltas short.
    fn new() -> Member {
        Member::with(ValueSettings { block_bytes: 400, ..Default::default() }, 2)
    }

    /// The deltas hold the values themselves.
    fn with_inline_values(value: u8) -> Member {
        Member::with(ValueSettings { block_bytes: 2_000, ..TestDirectory::new().settings }, value)
    }

    fn with(settings: ValueSettings, value: u8) -> Member {
        let mut disk = TestDirectory { settings, ..TestDirectory::new() };
        disk.identity.logs = 0..0;
        let (disk, mut running) = disk.fill(KEYS);
        for keys in [vec![1], vec![2], (0..KEYS).step_by(3).collect()] {
            write(&mut running, keys, value).expect("a checkpoint");
        }
        let data_dir = tempfile::tempdir().expect("a temporary directory");
        symlink(disk.directory.path(), data_dir.path().join("member")).expect("a link");
        let member = Member { disk, running, data_dir };
        assert_eq!(latest(&member.running).manifest.contents.deltas.len(), DELTAS.len());
        assert!(member.blocks(2).len() > 1);
        member.assert_intact();
        member
    }

    fn blocks(&self, delta: usize) -> &[BlockRef] {
        &latest(&self.running).manifest.contents.deltas[delta].blocks
    }

    fn read(&self, name: &str) -> Vec<u8> {
        fs::read(self.disk.file(name)).expect("readable")
    }

    /// The name of the first file that the scrub finds corrupt.
    fn scrub(&self) -> Option<String> {
        match scrub(&self.running) {
            Ok(()) if self.running.is_manifest_corrupt(&latest(&self.running).manifest) => {
                Some(MANIFEST_4.to_owned())
            }
            Ok(()) => None,
            Err(ReadError::Corrupt(corruption)) => Some(corruption.file.to_string()),
            Err(error) => panic!("this error starts no repair: {error}"),
        }
    }

    fn assert_intact(&self) {
        assert_eq!(self.scrub(), None);
        verify(self.data_dir.path(), None).expect("intact");
        let opened = self.disk.open();
        for number in 0..KEYS {
            assert_eq!(value(latest(&opened), number), value(latest(&self.running), number));
        }
    }

    fn assert_corrupt(&self, name: &str, what: &str) {
        assert_eq!(self.scrub().as_deref(), Some(name), "{what}");
        for error in [self.disk.try_open().err(), verify(self.data_dir.path(), None).err()] {
            let error = error.unwrap_or_else(|| panic!("{name}: {what} is not detected"));
            assert!(error.code() == 19 && error.to_string().contains(name), "{what}: {error}");
            // Only this error makes a member of a cluster copy a peer's checkpoint.
            assert_eq!(matches!(error, Error::Index { .. }), name != MANIFEST_4, "{what}: {error}");
        }
    }

    /// Replaces the content of a file, which must be detected, and restores it.
    fn assert_rejects(&self, name: &str, content: &[u8], what: &str) {
        let whole = self.read(name);
        self.disk.change(name, |bytes| *bytes = content.to_vec());
        self.assert_corrupt(name, what);
        self.disk.change(name, |bytes| *bytes = whole);
    }
}

/// Flips every `step`th bit of the manifest, and of the blocks of the deltas.
fn flip_bits(step: usize) {
    let member = Member::new();
    let mut parts = vec![(MANIFEST_4, 0..member.read(MANIFEST_4).len() as u64)];
    for (delta, name) in DELTAS.into_iter().enumerate() {
        parts.extend(member.blocks(delta).iter().map(|block| (name, block.file_range())));
    }
    for (name, range) in parts {
        let whole = member.read(name);
        let file = fs::File::options().write(true).open(member.disk.file(name)).expect("a file");
        for bit in (range.start * 8..range.end * 8).step_by(step) {
            let byte = whole[bit as usize / 8];
            file.write_all_at(&[byte ^ (1 << (bit % 8))], bit / 8).expect("written");
            member.assert_corrupt(name, &format!("bit {bit}"));
            file.write_all_at(&[byte], bit / 8).expect("written");
        }
    }
    member.assert_intact();
}

#[test]
fn sampled_bit_flips_in_deltas_and_their_manifest_are_detected() {
    flip_bits(101);
}

#[test]
#[ignore = "opens the directory twice for each of about 20,000 bits"]
fn every_bit_flip_in_deltas_and_their_manifest_is_detected() {
    flip_bits(1);
}

#[test]
fn the_padding_of_a_delta_has_no_meaning() {
    let member = Member::new();
    for (delta, name) in DELTAS.into_iter().enumerate() {
        member.disk.change(name, |bytes| {
            for (offset, byte) in (0..).zip(bytes) {
                if !member.blocks(delta).iter().any(|it| it.file_range().contains(&offset)) {
                    *byte = !*byte;
                }
            }
        });
    }
    member.assert_intact();
}

#[test]
fn a_truncated_delta_or_manifest_is_detected() {
    let member = Member::new();
    for name in DELTAS.into_iter().chain([MANIFEST_4]) {
        let whole = member.read(name);
        let at_blocks = (0..whole.len()).step_by(4096);
        for len in at_blocks.chain((100..whole.len()).step_by(509)).chain([whole.len() - 1]) {
            member.assert_rejects(name, &whole[..len], &format!("a length of {len}"));
        }
    }
    member.assert_intact();
}

#[test]
fn a_valid_delta_in_the_place_of_another_is_detected() {
    let member = Member::with_inline_values(2);
    assert_eq!(member.blocks(0)[0].len, member.blocks(1)[0].len);
    for name in DELTAS {
        for other in DELTAS.into_iter().chain([BLOCKS_1]).filter(|other| *other != name) {
            member.assert_rejects(name, &member.read(other), other);
        }
    }
    member.assert_intact();
}

#[test]
fn a_delta_of_another_history_is_detected_although_it_has_the_same_crc() {
    let [member, other] = [2, 3].map(Member::with_inline_values);
    for (delta, name) in DELTAS.into_iter().enumerate() {
        for (ours, theirs) in member.blocks(delta).iter().zip(other.blocks(delta)) {
            assert_eq!(*ours, BlockRef { hash: ours.hash, ..theirs.clone() });
        }
        member.assert_rejects(name, &other.read(name), "another history");
    }
    member.assert_intact();
}

#[test]
fn a_running_member_replaces_a_corrupt_or_missing_delta_or_manifest() {
    for name in [DELTAS[1], MANIFEST_4] {
        for is_removed in [false, true] {
            let mut member = Member::new();
            let needs_repair = |running: &Checkpoints| {
                let _ = scrub(running);
                running.report_missing_files();
                running.scrub_manifest();
                latest(running).checkpoint.needs_repair()
            };
            assert!(!needs_repair(&member.running));
            if is_removed {
                fs::remove_file(member.disk.file(name)).expect("removed");
            } else {
                member.disk.change(name, |bytes| bytes[20] ^= 1);
            }
            assert!(needs_repair(&member.running), "{name}");
            write(&mut member.running, [], 0).expect("a checkpoint");
            assert!(!needs_repair(&member.running) && !member.disk.file(name).exists(), "{name}");
            member.assert_intact();
        }
    }
}
