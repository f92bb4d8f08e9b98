//! Tests that a checkpoint's deltas and segments reach its backup, and the member that is restored
//! from it.

use super::*;
use crate::backup::native::Snapshot;
use crate::data_dir::DataDirectory;
use crate::restore::{Blocks, InitialState, restore};

const KEYS: usize = 3_000;

/// Some keys, each with the byte of its value in [`backup_with_deltas`].
const EXPECTED: [(usize, u8); 4] = [(0, 2), (1, 1), (KEYS / 2, 3), (KEYS, 3)];

fn backup_file(found: &StoredCheckpoint) -> bytes::Bytes {
    let mut file = cored_engine::checkpoint_format::Snapshot::of(&found.manifest).head();
    let mut parts = FilePartStream::new(Arc::clone(&found.checkpoint), |_| true);
    while let Some(chunk) = parts.next_chunk().expect("intact") {
        file.extend(chunk);
    }
    file.into()
}

fn backup_with_deltas(mut checkpoints: Checkpoints) -> Snapshot {
    write(&mut checkpoints, [0, KEYS / 2], 2).expect("a checkpoint");
    let found = write(&mut checkpoints, [KEYS / 2, KEYS], 3).expect("a checkpoint");
    assert_eq!(found.manifest.contents.deltas.len(), 2);
    Snapshot::open(backup_file(&found)).expect("a valid backup")
}

#[test]
fn a_block_without_old_versions_is_used_where_it_was_read() {
    let (_disk, checkpoints) = TestDirectory::with(KEYS);
    let file = backup_file(latest(&checkpoints));
    let backup = Snapshot::open(file.clone()).expect("a valid backup");
    let version = backup.checkpoint().latest(key(0).as_bytes()).expect("it exists");
    assert!(file.as_ptr_range().contains(&version.value.bytes().as_ptr()), "the block is copied");
}

#[test]
fn a_backup_has_the_deltas_of_its_checkpoint() {
    let (_disk, checkpoints) = TestDirectory::with(KEYS);
    let backup = backup_with_deltas(checkpoints);
    backup.check().expect("intact");
    for (number, byte) in EXPECTED {
        let version = backup.checkpoint().latest(key(number).as_bytes()).expect("it exists");
        assert_eq!(version.value.bytes(), value_of(byte));
    }
}

#[test]
fn a_restored_member_has_the_blocks_deltas_and_segments_of_its_backup() {
    for (disk, checkpoints) in [TestDirectory::with(KEYS), TestDirectory::with_segments(KEYS)] {
        let backup = backup_with_deltas(checkpoints);
        let flag = format!("--data-dir={}", disk.directory.path().join("restored").display());
        let (config, _) = cored_config::read([flag], [], 1).expect("valid flags");
        let initial = InitialState::of(&backup.backup, Some(1));
        let fill = |blocks: &mut Blocks| Ok::<_, Error>(backup.copy_to(blocks).expect("intact"));
        restore(&config, initial, fill).expect("it is restored");

        let restored = DataDirectory::existing(&config.data_dir).expect("a member");
        let checkpoints = restored.read_checkpoints().expect("its checkpoint loads");
        scrub(&checkpoints).expect("intact");
        for (number, byte) in EXPECTED {
            assert_eq!(value(latest(&checkpoints), number), Some(byte));
        }
    }
}
