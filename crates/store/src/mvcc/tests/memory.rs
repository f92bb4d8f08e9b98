//! Builds checkpoint images in memory for tests.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::mvcc::base::{Base, MappedBlocks};
use crate::mvcc::build::{BlockSizes, Builder, MemorySink, SortedVersions, feed};
use crate::types::Revision;

/// The latest image, and the files of all images so far.
#[derive(Default)]
pub(in crate::mvcc) struct Images {
    files: BTreeMap<u64, MappedBlocks>,
    base: Option<Arc<Base>>,
    sizes: Option<BlockSizes>,
}

impl Images {
    /// Images with smaller blocks than in production.
    pub(in crate::mvcc) fn of(sizes: BlockSizes) -> Images {
        Images { sizes: Some(sizes), ..Images::default() }
    }

    pub(in crate::mvcc) fn base(&self) -> Option<&Arc<Base>> {
        self.base.as_ref()
    }

    /// Builds the image at revision `at` from `layers` and the previous image.
    pub(in crate::mvcc) fn build<L: SortedVersions + ?Sized>(
        &mut self,
        at: Revision,
        layers: &[&L],
        compacted: Revision,
    ) -> Arc<Base> {
        let mut memory = MemorySink::new(self.files.len() as u64 + 1);
        let builder = match self.sizes {
            None => Builder::new(&mut memory, compacted),
            Some(sizes) => Builder::with_sizes(&mut memory, compacted, sizes),
        };
        let rows = feed(builder, self.base.as_deref(), layers, compacted);
        let rows = rows.expect("the in-memory sink cannot fail");
        self.files.insert(memory.file, Arc::new(memory.bytes));
        let base =
            Base::open(at, rows, self.files.clone()).expect("the builder's rows are in order");
        self.base = Some(Arc::new(base));
        self.base.clone().expect("just set")
    }
}
