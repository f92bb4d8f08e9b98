//! Backups whose checksums are valid, but whose contents were changed. Each must be rejected as
//! corrupt, or else yield a store that works.

use cored_engine::CheckpointBuild;
use cored_random::Random;
use cored_store::lease::Clock;
use cored_store::mvcc::Store;
use cored_store::mvcc::checkpoint::BlockRef;
use cored_store::redo::{self, Control};
use cored_store::tenants::Limit;
use cored_store::types::LeaseId;

use super::*;

const SEEDS: u64 = 150;

/// A cored backup, taken apart.
#[derive(Clone)]
struct Parts {
    manifest: Manifest,
    blocks: Vec<Vec<u8>>,
    segments: Vec<Vec<u8>>,
}

impl Parts {
    /// The fixture with its history, in several blocks and segments.
    fn new() -> Parts {
        let settings = ValueSettings {
            inline_bytes: 4,
            segment_bytes: 30,
            block_bytes: 150,
            ..ValueSettings::default()
        };
        let stream = cored_backup_of(&settings, |_| ());
        let manifest = Snapshot::decode(&stream).expect("valid").manifest;
        let contents = &manifest.contents;
        assert!(contents.blocks.len() > 1 && contents.segments.len() > 1);
        let copy =
            |part: std::ops::Range<u64>| stream[part.start as usize..part.end as usize].to_vec();
        Parts {
            blocks: contents.blocks.iter().map(|row| copy(row.file_range())).collect(),
            segments: contents.segments.iter().map(|row| copy(row.file_range())).collect(),
            manifest,
        }
    }

    fn log(&mut self, control: &Control) {
        let mut records = self.manifest.control.to_vec();
        redo::encode_control(&mut records, REVISION.into(), control, Release::OWN);
        self.manifest.control = records.into();
    }

    /// The file, with all checksums computed again.
    fn sealed(mut self) -> Vec<u8> {
        let contents = &mut self.manifest.contents;
        for (row, bytes) in contents.blocks.iter_mut().zip(&self.blocks) {
            row.crc = crc32c::crc32c(bytes);
            row.hash = BlockRef::hash_of(bytes);
        }
        for (row, bytes) in contents.segments.iter_mut().zip(&self.segments) {
            row.crc = crc32c::crc32c(bytes);
        }
        let mut stream = Snapshot::of(&self.manifest).head();
        for bytes in self.blocks.iter().chain(&self.segments) {
            stream.extend(bytes);
            stream.resize(stream.len().next_multiple_of(4096), 0);
        }
        with_checksum(stream)
    }

    fn mutate(&mut self, random: &mut Random) {
        let number = extreme(random);
        let block = random.index(self.blocks.len());
        let segment = random.index(self.segments.len());
        let contents = &mut self.manifest.contents;
        match random.below(20) {
            0 => self.manifest.at = Revision(number),
            1 => self.manifest.compacted = Revision(number),
            2 => contents.segments[segment].number = number as u32,
            3 => contents.blocks[block].garbage_from = Revision(number),
            4 => {
                contents.blocks.swap(0, block);
                self.blocks.swap(0, block);
            }
            5 => self.log(&Control::Grant { lease: LeaseId(extreme(random)), ttl_s: number }),
            6 => self.log(&Control::Compact(Revision(number))),
            7 => self.log(&Control::Auth(Auth { revision: number as u64, ..Auth::default() })),
            8 => {
                let limit = Limit { kind: number as i32, max: extreme(random), ..Limit::default() };
                self.log(&Control::Limits(vec![limit]));
            }
            9 => {
                let mut records = self.manifest.control.to_vec();
                overwrite(&mut records, random);
                self.manifest.control = records.into();
            }
            10 => overwrite(&mut self.segments[segment], random),
            _ => overwrite(&mut self.blocks[block], random),
        }
    }
}

fn extreme(random: &mut Random) -> i64 {
    let small = random.below(30) as i64;
    let all = [small, small, 0, -1, -2, u32::MAX.into(), 1 << 61, 1 << 62, i64::MAX, i64::MIN];
    all[random.index(all.len())]
}

/// Overwrites a number of any width and byte order, near a byte that is not padding.
fn overwrite(bytes: &mut [u8], random: &mut Random) {
    let used: Vec<usize> = (0..bytes.len()).filter(|at| ![0, b'x'].contains(&bytes[*at])).collect();
    let Some(at) = used.get(random.index(used.len().max(1))) else { return };
    let mut number = extreme(random).to_le_bytes()[..1 << random.below(4)].to_vec();
    let mut start = *at;
    if random.coin() {
        number.reverse();
        start = start.saturating_sub(number.len() - 1);
    }
    for (byte, new) in bytes[start..].iter_mut().zip(number) {
        *byte = new;
    }
}

/// Returns whether the file is valid. Whatever `status` accepts must be restored, and whatever is
/// restored must work.
fn is_accepted(bytes: &[u8]) -> bool {
    let directory = temporary();
    let path = directory.path().join("backup");
    let data_dir = directory.path().join("data");
    fs::write(&path, bytes).expect("written");
    let verified = status(&path);
    // A bucket with a mutated name is valid, but needs this flag.
    let options = Options { drop_unsupported_data: true, ..Options::default() };
    let restored =
        BackupFile::open(&path).and_then(|file| restore(&file, &flags(&data_dir), &options));
    match restored {
        Ok(_) => use_store(&data_dir),
        Err(error) => {
            assert!(
                matches!(error, Failure::Corrupt { .. } | Failure::NotABackup { .. }),
                "{error}"
            );
            assert!(verified.is_err() && !data_dir.exists(), "{error}");
        }
    }
    verified.is_ok()
}

/// Does what a member would: starts the leases, reads everything, writes every key, and compacts.
fn use_store(data_dir: &Path) {
    verify(data_dir, None).expect("intact");
    let (manifest, checkpoint) = found(data_dir);
    let control = CheckpointState::of(&manifest).expect("valid").control;
    Clock::of(&control.leases, 1000);
    control.auth.admit(control.auth.permit()).expect("current");
    checkpoint.check_index().expect("possible");
    checkpoint.check_values().expect("readable");
    let checkpoint = Arc::new(checkpoint);
    let mut store = Store::default();
    store.set_checkpoint(Arc::clone(&checkpoint));
    let mut at = manifest.at;
    for version in checkpoint.history(&[KeyRange::all()], Revision::ZERO, manifest.at) {
        at = at.next();
        store.put((at, 0), version.key, b"new", LeaseId::NONE);
    }
    store.freeze(at);
    let build = CheckpointBuild {
        at: at.into(),
        compacted: at,
        cuts: manifest.cuts.into(),
        term: None,
        control: manifest.control,
        leases: Default::default(),
        layers: store.frozen(),
        checkpoint: Some(checkpoint),
        defragments_through: Some(1),
        threads: 1,
    };
    build.contents(&mut MemorySink::new(2), &ValueSettings::default(), u64::MAX).expect("memory");
}

#[test]
fn a_cored_backup_with_impossible_contents_is_corrupt() {
    let parts = Parts::new();
    assert!(is_accepted(&parts.clone().sealed()));
    let changes: [fn(&mut Parts); 8] = [
        |parts| parts.manifest.compacted = REVISION.next(),
        |parts| parts.manifest.at = Revision::MAX,
        |parts| parts.log(&Control::Compact(REVISION.next())),
        |parts| parts.log(&Control::Grant { lease: LeaseId::NONE, ttl_s: 5 }),
        |parts| parts.log(&Control::Grant { lease: LeaseId(1), ttl_s: i64::MIN }),
        |parts| parts.log(&Control::Auth(Auth { revision: u64::MAX, ..Auth::default() })),
        |parts| parts.manifest.contents.segments.reverse(),
        |parts| parts.segments[0][8] ^= 1,
    ];
    for (number, change) in changes.into_iter().enumerate() {
        let mut changed = parts.clone();
        change(&mut changed);
        assert!(!is_accepted(&changed.sealed()), "change {number}");
    }
}

#[test]
fn a_mutated_cored_backup_is_rejected_or_works() {
    let parts = Parts::new();
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut changed = parts.clone();
        changed.mutate(&mut Random::new(seed));
        is_accepted(&changed.sealed());
    }
}

#[test]
fn a_mutated_etcd_backup_is_rejected_or_works() {
    let file = BackupFile::open(&of_etcd()).expect("a backup");
    for seed in 0..SEEDS {
        println!("seed {seed}");
        let mut bytes = file.bytes().to_vec();
        overwrite(&mut bytes, &mut Random::new(seed));
        is_accepted(&with_checksum(bytes));
    }
}
