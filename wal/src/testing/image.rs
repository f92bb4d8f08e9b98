//! One file of the simulated disk, tracking both what a reader sees and what survives a power loss.

use std::collections::BTreeMap;
use std::sync::Arc;

use cored_random::Random;

/// The unit that a disk writes completely or not at all.
pub(super) const SECTOR_BYTES: usize = 512;

/// A file's contents. Clones are copy-on-write.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    durable: Arc<Vec<u8>>,
    /// Sectors that are readable but not yet durable, by sector number.
    dirty_sectors: BTreeMap<usize, Vec<u8>>,
}

impl Image {
    pub(super) fn new(bytes: Vec<u8>) -> Image {
        Image { durable: Arc::new(bytes), dirty_sectors: BTreeMap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.durable.len()
    }

    /// Copies the beginning of the file into `to`, including sectors that are not durable yet.
    /// Returns the number of bytes copied.
    pub(super) fn read(&self, to: &mut [u8]) -> usize {
        let bytes = to.len().min(self.len());
        to[..bytes].copy_from_slice(&self.durable[..bytes]);
        for (&sector, content) in &self.dirty_sectors {
            let at = sector * SECTOR_BYTES;
            if at < bytes {
                let end = bytes.min(at + content.len());
                to[at..end].copy_from_slice(&content[..end - at]);
            }
        }
        bytes
    }

    /// Writes durably. Bytes beyond the end of the file are dropped.
    pub(super) fn write(&mut self, at: usize, bytes: &[u8]) {
        for (sector, content) in sectors(at, bytes) {
            self.write_sector(sector, content, true);
        }
    }

    /// Simulates a torn write: nothing, everything, a prefix or a random subset of the sectors is
    /// written. Unless `durable` is set, a power loss may still undo it.
    pub(super) fn tear(&mut self, at: usize, bytes: &[u8], durable: bool, random: &mut Random) {
        let shape = random.below(4);
        let whole_until = random.below(1 + (bytes.len() / SECTOR_BYTES) as u64) as usize;
        for (index, (sector, content)) in sectors(at, bytes).enumerate() {
            let written = match shape {
                0 => false,
                1 => true,
                2 => index < whole_until,
                _ => random.coin(),
            };
            if written {
                self.write_sector(sector, content, durable);
            }
        }
    }

    /// Simulates a power loss: each sector that is not durable is either written or lost.
    pub(super) fn cut_power(&mut self, random: &mut Random) {
        for (sector, content) in std::mem::take(&mut self.dirty_sectors) {
            if random.coin() {
                self.write_sector(sector, &content, true);
            }
        }
    }

    pub(super) fn sync(&mut self) {
        for (sector, content) in std::mem::take(&mut self.dirty_sectors) {
            self.write_sector(sector, &content, true);
        }
    }

    pub(super) fn edit(&mut self, change: impl FnOnce(&mut Vec<u8>)) {
        self.sync();
        change(Arc::make_mut(&mut self.durable));
    }

    fn write_sector(&mut self, sector: usize, content: &[u8], durable: bool) {
        let at = sector * SECTOR_BYTES;
        if at >= self.len() {
            return;
        }
        let end = self.len().min(at + content.len());
        if durable {
            self.dirty_sectors.remove(&sector);
            Arc::make_mut(&mut self.durable)[at..end].copy_from_slice(&content[..end - at]);
        } else {
            self.dirty_sectors.insert(sector, content[..end - at].to_vec());
        }
    }
}

/// The sectors of a write, with their numbers. A write consists of whole blocks.
fn sectors(at: usize, bytes: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    assert!(at.is_multiple_of(SECTOR_BYTES), "writes begin at a sector");
    bytes
        .chunks(SECTOR_BYTES)
        .enumerate()
        .map(move |(index, content)| (at / SECTOR_BYTES + index, content))
}
