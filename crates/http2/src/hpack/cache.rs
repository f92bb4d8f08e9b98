//! A connection's recently received header lists. Most requests repeat one of them, so they need no
//! validation, and the application can reuse what it has parsed from it.

use std::rc::Rc;

use crate::head::{Head, HeadRole};

const ENTRIES_MAX: usize = 4;

/// An entry's memory without its fields. Most of it is for the block.
const ENTRY_BYTES: usize = 384;

#[derive(Debug, Default)]
pub(crate) struct HeadCache {
    entries: Vec<Entry>,
    /// The next entry to replace.
    next: usize,
    /// An upper bound on the memory of the entries.
    memory_bytes: usize,
}

#[derive(Debug)]
struct Entry {
    role: HeadRole,
    /// Has passed validation for `role`.
    head: Rc<Head>,
    /// A block that decodes to `head` with the current HPACK table, and does not change that.
    block: Option<Box<[u8]>>,
}

impl HeadCache {
    /// Finds a header list without decoding its block.
    pub(crate) fn by_block(&self, role: HeadRole, block: &[u8]) -> Option<&Rc<Head>> {
        let is_same = |entry: &&Entry| entry.role == role && entry.block.as_deref() == Some(block);
        self.entries.iter().find(is_same).map(|entry| &entry.head)
    }

    /// Call this when the HPACK table has changed, because blocks then have another meaning.
    pub(crate) fn forget_blocks(&mut self) {
        for entry in &mut self.entries {
            entry.block = None;
        }
    }

    /// Returns the shared copy of a header list, if there is one.
    pub(crate) fn by_fields(&self, role: HeadRole, head: &Head) -> Option<Rc<Head>> {
        let is_same = |entry: &&Entry| entry.role == role && entry.head.has_same_fields(head);
        self.entries.iter().find(is_same).map(|entry| Rc::clone(&entry.head))
    }

    /// Keeps a valid header list. `block` is its encoding, if that can stand for it.
    pub(crate) fn keep(&mut self, role: HeadRole, head: &Rc<Head>, block: Option<&[u8]>) {
        let block = block.map(Box::from);
        if let Some(entry) = self.entries.iter_mut().find(|entry| Rc::ptr_eq(&entry.head, head)) {
            entry.block = block;
            return;
        }
        let entry = Entry { role, head: Rc::clone(head), block };
        match self.entries.get_mut(self.next) {
            Some(replaced) => *replaced = entry,
            None => self.entries.push(entry),
        }
        self.next = (self.next + 1) % ENTRIES_MAX;
        let entry_bytes = |entry: &Entry| ENTRY_BYTES + entry.head.len_bytes();
        self.memory_bytes = self.entries.iter().map(entry_bytes).sum();
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }
}
