//! A simulated member's checkpoints. The seed decides when a checkpoint completes, and whether it
//! fails. A published checkpoint survives any crash.

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_engine::CheckpointBuild;
use cored_engine::NeedsCheckpoint;
use cored_engine::checkpoint_format::{Manifest, Needs};
use cored_engine::replay::CheckpointState;
use cored_store::format_version::Release;
use cored_store::mvcc::base::{Base, Image, MappedBlocks};
use cored_store::mvcc::build::MemorySink;
use cored_store::types::Revision;

use super::Random;

#[derive(Default, Clone)]
pub(super) struct Checkpoints {
    building: Option<Box<CheckpointBuild>>,
    manifest: Option<Vec<u8>>,
    files: BTreeMap<u64, Arc<Vec<u8>>>,
    next: u64,
    is_corrupt: bool,
}

impl Checkpoints {
    pub(super) fn begin(&mut self, build: Box<CheckpointBuild>) {
        assert!(self.building.is_none(), "one image is built at a time");
        self.building = Some(build);
    }

    pub(super) fn is_building(&self) -> bool {
        self.building.is_some()
    }

    pub(super) fn building_at(&self) -> Option<Revision> {
        self.building.as_ref().map(|build| build.at.revision)
    }

    /// Aborts the build.
    pub(super) fn fail(&mut self) {
        self.building = None;
    }

    /// Flips a bit in a block of the latest checkpoint. Returns false if there is no block.
    pub(super) fn corrupt(&mut self, random: &mut Random) -> bool {
        let blocks = self.manifest().map_or(Vec::new(), |manifest| manifest.blocks);
        if blocks.is_empty() {
            return false;
        }
        let block = &blocks[random.index(blocks.len())];
        let file = self.files.get_mut(&block.file).expect("all files are there");
        Arc::make_mut(file)[block.offset as usize + random.index(block.len as usize)] ^= 1;
        self.is_corrupt = true;
        true
    }

    /// Completes and publishes the checkpoint being built. Returns `None` if that fails because the
    /// previous checkpoint has a corrupt block.
    pub(super) fn finish(&mut self) -> Option<Arc<Base>> {
        let build = self.building.take().expect("something is being built");
        self.next += 1;
        let mut file = MemorySink::new(self.next);
        let rows = match build.image(&mut file) {
            Ok(rows) => rows,
            Err(_) if self.is_corrupt => return None,
            Err(error) => panic!("no errors in memory: {error:?}"),
        };
        self.files.insert(file.file, Arc::new(file.bytes));
        let manifest = build.manifest(self.next, 1, 1, rows);
        self.files.retain(|number, _| manifest.blocks.iter().any(|row| row.file == *number));
        self.manifest = Some(manifest.encode());
        self.load().1
    }

    fn manifest(&self) -> Option<Manifest> {
        let bytes = self.manifest.as_ref()?;
        Some(Manifest::decode(bytes).expect("as it was written"))
    }

    /// The state to recover from, or `None` if this release cannot read the checkpoint.
    pub(super) fn known(&self) -> Option<CheckpointState> {
        let Some(bytes) = &self.manifest else { return Some(CheckpointState::default()) };
        let manifest = Manifest::decode(bytes).ok()?;
        CheckpointState::of(&manifest).ok()
    }

    pub(super) fn is_readable_by(&self, release: Release) -> bool {
        self.manifest().is_none_or(|manifest| manifest.release() <= release)
    }

    pub(super) fn at(&self) -> Revision {
        self.manifest().map_or(Revision::FIRST, |manifest| manifest.at)
    }

    /// The latest checkpoint's cut index for each lane.
    pub(super) fn cuts(&self) -> Option<Vec<u64>> {
        self.manifest().map(|manifest| manifest.cuts.iter().map(|cut| cut.index).collect())
    }

    /// Merges another member's latest checkpoint into ours, given that member's `watermark`.
    /// Returns whether its keys were adopted, or `None` if it lacks what this member needs.
    pub(super) fn take(
        &mut self,
        theirs: &Checkpoints,
        NeedsCheckpoint { lane, kept, .. }: NeedsCheckpoint,
        watermark: Revision,
    ) -> Option<bool> {
        let own = self.manifest();
        let needs = own.as_ref().map_or_else(Needs::default, Manifest::needs).with(lane, kept);
        let manifest = theirs.manifest().filter(|manifest| manifest.has(&needs, watermark))?;
        let (joined, is_theirs) = Manifest::join(own.as_ref(), manifest);
        if is_theirs {
            *self = theirs.clone();
        }
        self.fail();
        self.manifest = Some(joined.encode());
        Some(is_theirs)
    }

    /// Loads the state to recover from.
    pub(super) fn load(&self) -> (CheckpointState, Option<Arc<Base>>) {
        let Some(manifest) = self.manifest() else { return (CheckpointState::default(), None) };
        let checkpoint = CheckpointState::of(&manifest).expect("records of this release");
        let mapped = |(number, bytes): (&u64, &Arc<Vec<u8>>)| {
            let mapped: MappedBlocks = Arc::new(File(Arc::clone(bytes)));
            (*number, mapped)
        };
        let files = self.files.iter().map(mapped).collect();
        let base = Base::open(manifest.at, manifest.blocks, files).expect("all files are there");
        (checkpoint, Some(Arc::new(base)))
    }
}

struct File(Arc<Vec<u8>>);

impl Image for File {
    fn bytes(&self) -> &[u8] {
        &self.0
    }
}
