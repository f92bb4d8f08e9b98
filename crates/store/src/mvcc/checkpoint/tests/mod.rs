//! Tests the checkpoint against a model, and with every kind of corruption.

mod corruption;
mod deltas;
mod layout;
mod model;

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, LazyLock};

use cored_random::Random;

use super::{
    BlockRef, Checkpoint, CheckpointFile, CheckpointLoader, Contents, Corruption, FileId,
    ReadError, ValueSettings,
};
use crate::mvcc::build::{BulkBuild, MemorySink};
use crate::mvcc::tests::{Row, row};
use crate::mvcc::{Store, Value, VersionId, VersionRef};
use crate::redo::Change;
use crate::types::{KeyRange, LeaseId, Revision};

impl Row {
    fn view(&self) -> VersionRef<'_> {
        VersionRef {
            key: &self.key,
            value: Value::Loaded(&self.value),
            create: self.create,
            modified: self.at.0,
            sub: self.at.1,
            version: self.version,
            lease: self.lease,
        }
    }

    fn apply(&self, store: &mut Store) {
        let Row { value, create, version, lease, .. } = self.clone();
        let change = match version {
            0 => Change::Delete,
            _ => Change::Put { value: value.into(), create, version, lease },
        };
        store.apply(self.at, &self.key, change.borrowed());
    }
}

/// The model: all versions of all keys in plain lists.
#[derive(Clone, Default)]
struct Model {
    keys: BTreeMap<Vec<u8>, Vec<Row>>,
}

impl Model {
    fn latest(&self, key: &[u8]) -> Option<&Row> {
        self.keys.get(key)?.last()
    }

    /// Removes the versions that a compaction at `at` makes garbage.
    fn compact(&mut self, at: Revision) {
        for rows in self.keys.values_mut() {
            let wrote = rows.iter().any(|row| row.at.0 == at);
            let latest = rows.iter().rfind(|row| row.at.0 < at).map(|row| row.at);
            rows.retain(|row| row.at.0 >= at || Some(row.at) == latest && row.is_live() && !wrote);
        }
        self.keys.retain(|_, rows| !rows.is_empty());
    }

    fn rows(&self) -> impl Iterator<Item = &Row> {
        self.keys.values().flatten()
    }

    /// Makes random writes at one revision, and returns the new versions.
    fn write(&mut self, random: &mut Random, revision: Revision, keys: usize) -> Vec<Row> {
        let mut added = Vec::new();
        for _ in 0..1 + random.index(3) {
            let key = some_key(random, keys);
            if added.iter().any(|row: &Row| row.key == key) {
                continue;
            }
            let live = self.latest(&key).is_some_and(Row::is_live);
            let sub = added.len() as u32;
            if live && random.percent(35) {
                added.push(self.delete(&key, (revision, sub)));
                if random.percent(30) {
                    // A transaction may delete a key and put it again.
                    added.push(self.put(random, &key, (revision, sub + 1)));
                }
            } else {
                added.push(self.put(random, &key, (revision, sub)));
            }
        }
        added
    }

    fn delete(&mut self, key: &[u8], at: VersionId) -> Row {
        let (create, lease) = (Revision::ZERO, LeaseId::NONE);
        let row = Row { key: key.to_vec(), value: Vec::new(), create, at, version: 0, lease };
        self.push(row)
    }

    fn put(&mut self, random: &mut Random, key: &[u8], at: VersionId) -> Row {
        let before = self.latest(key).filter(|row| row.is_live());
        let (create, version) = before.map_or((at.0, 1), |row| (row.create, row.version + 1));
        let value = vec![b'a' + (at.0.0 % 26) as u8; random.index(60)];
        let lease = LeaseId([0, 0, 0, 5, i64::MIN][random.index(5)]);
        self.push(Row { key: key.to_vec(), value, create, at, version, lease })
    }

    fn push(&mut self, row: Row) -> Row {
        self.keys.entry(row.key.clone()).or_default().push(row.clone());
        row
    }
}

fn some_key(random: &mut Random, keys: usize) -> Vec<u8> {
    let n = random.index(keys);
    match n % 5 {
        0 => format!("/registry/some/long/prefix/that/all/share/{n:05}").into_bytes(),
        1 => [&[b'k'; 2][..], &(n as u32).to_le_bytes()].concat(),
        2 => vec![b'a'; 1 + n % 50],
        3 => [&b"/registry/some/long/prefix"[..], &vec![0; n % 7]].concat(),
        _ => format!("{n:x}").into_bytes(),
    }
}

fn some_range(random: &mut Random, keys: usize) -> KeyRange {
    match random.index(5) {
        0 => KeyRange::all(),
        1 => KeyRange { start: some_key(random, keys), end: None },
        2 => KeyRange::single(&some_key(random, keys)),
        _ => KeyRange { start: some_key(random, keys), end: Some(some_key(random, keys)) },
    }
}

/// Builds the blocks of a model as file 1, with all values in them.
fn blocks(model: &Model, block_bytes: usize) -> (Vec<BlockRef>, Vec<u8>) {
    let mut memory = MemorySink::new(1);
    let settings = ValueSettings { block_bytes, inline_bytes: usize::MAX, ..Default::default() };
    let mut build = BulkBuild::new(&mut memory, Revision::NEVER, &settings);
    for (key, rows) in &model.keys {
        build.add_each(key, rows.iter().map(Row::view)).expect("in memory");
    }
    (build.finish().expect("in memory").blocks, memory.bytes)
}

/// Starts to load the result of [`blocks`].
fn loader(
    at: Revision,
    blocks: Vec<BlockRef>,
    bytes: Vec<u8>,
) -> Result<CheckpointLoader<'static>, ReadError> {
    static SETTINGS: LazyLock<ValueSettings> = LazyLock::new(ValueSettings::default);
    let file: Arc<dyn CheckpointFile> = Arc::new(bytes);
    let open = |id: FileId| match id.checkpoint {
        1 => Ok(Arc::clone(&file)),
        _ => Err(io::ErrorKind::NotFound.into()),
    };
    CheckpointLoader::new(at, Contents { blocks, ..Contents::default() }, (&SETTINGS, None), &open)
}

fn open(at: Revision, rows: Vec<BlockRef>, bytes: Vec<u8>) -> Result<Checkpoint, Corruption> {
    loader(at, rows, bytes).and_then(CheckpointLoader::finish).map_err(corruption)
}

fn corruption(error: ReadError) -> Corruption {
    let ReadError::Corrupt(corruption) = error else { panic!("{error}") };
    corruption
}

#[test]
fn long_first_keys_stay_in_their_blocks() {
    let (mut model, mut random) = (Model::default(), Random::new(1));
    let keys: Vec<_> = (0..20).map(|last| [vec![b'k'; 5000], vec![last]].concat()).collect();
    for (revision, key) in (2..).zip(&keys) {
        model.put(&mut random, key, (Revision(revision), 0));
    }
    let (rows, mut bytes) = blocks(&model, 4096);
    assert!(rows.len() > 5 && rows.iter().all(|row| row.first_key.is_empty()));
    let checkpoint = open(Revision(30), rows.clone(), bytes.clone()).expect("intact");
    assert!(keys.iter().all(|key| checkpoint.latest(key).is_some()));
    let block = checkpoint.loaded[3].bytes();
    assert!(block.as_ptr_range().contains(&checkpoint.blocks()[3].first_key.as_ptr()));

    bytes[rows[3].offset as usize + 100] ^= 1;
    let corrupt = open(Revision(30), rows.clone(), bytes).expect_err("a search would go astray");
    assert_eq!(corrupt, rows[3].corruption(super::CorruptionKind::Checksum));
}
