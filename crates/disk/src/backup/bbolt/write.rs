//! A streaming bbolt writer that never seeks. Each bucket's entries are written in key order, and
//! each branch page as soon as it is full.
//!
//! The meta pages at the start of the file hold its size and root page, which depend on all
//! entries. The caller therefore supplies the entries twice: [`Layout::of`] measures them and
//! [`Layout::write`] writes them. Each pass keeps only one node per tree level and the bucket names
//! in memory.

use std::io::{self, Write};

use super::{
    BRANCH, BUCKET_HEADER_BYTES, ELEMENT_BYTES, FREE_LIST, IS_BUCKET, LEAF, MAGIC, META,
    META_BYTES, PAGE_HEADER_BYTES, VERSION, checksum,
};

/// The page size of written files. Readers accept any size; etcd uses this one on most machines.
const PAGE_BYTES: usize = 4096;
/// The page ID of the free list, which is always empty.
const FREE_LIST_AT: u64 = 2;

/// Minimum number of children of a branch page. bbolt panics when it rebalances an only child.
const CHILDREN_MIN: usize = 2;

/// The root page and page count, as recorded in the meta pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Computes the layout of a file containing the buckets that `fill` adds.
    pub fn of(fill: impl FnOnce(&mut Writer<'_>) -> io::Result<()>) -> io::Result<Layout> {
        Writer::run(None, fill)
    }

    /// The size of the file, a multiple of 4096.
    pub fn len_bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file to `out` and flushes it. `fill` must add the same entries as it did for
    /// [`Layout::of`]; a different layout fails with [`io::ErrorKind::InvalidData`].
    pub fn write(
        self,
        out: &mut dyn Write,
        fill: impl FnOnce(&mut Writer<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        for id in 0..2 {
            out.write_all(&meta(id, self.root, self.pages))?;
        }
        let mut free_list = [0; PAGE_BYTES];
        put_header(&mut free_list, FREE_LIST_AT, FREE_LIST, 0, 0);
        out.write_all(&free_list)?;
        if Writer::run(Some(&mut *out), fill)? != self {
            let why = "the entries have changed since they were measured";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        out.flush()
    }
}

/// Adds buckets to a file.
pub struct Writer<'o> {
    /// `None` during the measuring pass.
    out: Option<&'o mut dyn Write>,
    next: u64,
    buckets: Vec<(Vec<u8>, u64)>,
}

impl<'o> Writer<'o> {
    /// Starts the bucket `name`. Buckets may be written in any order, each once.
    pub(crate) fn bucket(&mut self, name: &str) -> Tree<'_, 'o> {
        Tree { name: name.as_bytes().to_vec(), levels: Levels::default(), writer: self }
    }

    fn run(
        out: Option<&'o mut dyn Write>,
        fill: impl FnOnce(&mut Writer<'_>) -> io::Result<()>,
    ) -> io::Result<Layout> {
        let mut writer = Writer { out, next: FREE_LIST_AT + 1, buckets: Vec::new() };
        fill(&mut writer)?;
        writer.finish()
    }

    /// Writes the tree of buckets.
    fn finish(mut self) -> io::Result<Layout> {
        self.buckets.sort();
        let mut levels = Levels::default();
        for (name, root) in std::mem::take(&mut self.buckets) {
            let mut header = [0; BUCKET_HEADER_BYTES];
            header[..8].copy_from_slice(&root.to_le_bytes());
            levels.put(IS_BUCKET, &name, &header, &mut self)?;
        }
        let root = levels.finish(&mut self)?;
        Ok(Layout { root, pages: self.next })
    }

    /// Writes a node as a page with its overflow pages. Returns the page ID.
    fn page(&mut self, kind: u16, node: &Node) -> io::Result<u64> {
        let id = self.next;
        let pages = node.page_bytes().div_ceil(PAGE_BYTES);
        self.next += pages as u64;
        let Some(out) = &mut self.out else { return Ok(id) };
        let mut page = vec![0; pages * PAGE_BYTES];
        put_header(&mut page, id, kind, node.elements.len() as u16, pages as u32 - 1);
        let mut at = PAGE_HEADER_BYTES;
        let mut content_at = PAGE_HEADER_BYTES + node.elements.len() * ELEMENT_BYTES;
        for element in &node.elements {
            let pos = (content_at - at) as u32;
            let slot = &mut page[at..at + ELEMENT_BYTES];
            if kind == LEAF {
                slot[..4].copy_from_slice(&element.flags.to_le_bytes());
                slot[4..8].copy_from_slice(&pos.to_le_bytes());
                slot[8..12].copy_from_slice(&element.key_bytes.to_le_bytes());
                slot[12..].copy_from_slice(&element.value_bytes.to_le_bytes());
            } else {
                slot[..4].copy_from_slice(&pos.to_le_bytes());
                slot[4..8].copy_from_slice(&element.key_bytes.to_le_bytes());
                slot[8..].copy_from_slice(&element.child.to_le_bytes());
            }
            at += ELEMENT_BYTES;
            content_at += element.key_bytes as usize + element.value_bytes as usize;
        }
        page[at..at + node.content.len()].copy_from_slice(&node.content);
        out.write_all(&page)?;
        Ok(id)
    }
}

/// A bucket that is being written.
pub struct Tree<'w, 'o> {
    name: Vec<u8>,
    levels: Levels,
    writer: &'w mut Writer<'o>,
}

impl Tree<'_, '_> {
    /// Appends an entry. Fails with [`io::ErrorKind::InvalidInput`] if the key is empty or not
    /// greater than the previous one.
    pub fn put(&mut self, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.levels.put(0, key, value, self.writer)
    }

    /// Returns whether this is the measuring pass, in which only the length of a value matters.
    pub(crate) fn is_measured(&self) -> bool {
        self.writer.out.is_none()
    }

    pub fn finish(self) -> io::Result<()> {
        let root = self.levels.finish(self.writer)?;
        self.writer.buckets.push((self.name, root));
        Ok(())
    }
}

/// The pages that are being filled: a leaf, and one branch page for each level above it.
#[derive(Debug, Default)]
struct Levels {
    leaf: Node,
    branches: Vec<Node>,
    previous: Vec<u8>,
}

impl Levels {
    fn put(
        &mut self,
        flags: u32,
        key: &[u8],
        value: &[u8],
        writer: &mut Writer<'_>,
    ) -> io::Result<()> {
        if key <= self.previous.as_slice() {
            let why = "bucket keys must be in ascending order";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
        }
        self.previous.clear();
        self.previous.extend_from_slice(key);
        if !self.leaf.has_room(key.len() + value.len()) {
            let (first, id) = self.leaf.flush(LEAF, writer)?;
            self.add_child(0, &first, id, writer)?;
        }
        self.leaf.push(flags, 0, key, value)
    }

    fn add_child(
        &mut self,
        level: usize,
        first: &[u8],
        child: u64,
        writer: &mut Writer<'_>,
    ) -> io::Result<()> {
        if level == self.branches.len() {
            self.branches.push(Node::default());
        }
        let branch = &mut self.branches[level];
        if branch.elements.len() > CHILDREN_MIN && !branch.has_room(first.len()) {
            // Carry the last child over to the next branch page, which then has two children even
            // if the one being added is the last.
            let (moved_key, moved) = branch.pop_child();
            let (key, id) = branch.flush(BRANCH, writer)?;
            branch.push(0, moved, &moved_key, &[])?;
            self.add_child(level + 1, &key, id, writer)?;
        }
        self.branches[level].push(0, child, first, &[])
    }

    /// Writes the pages that are being filled. Returns the root page.
    fn finish(mut self, writer: &mut Writer<'_>) -> io::Result<u64> {
        let (mut first, mut root) = self.leaf.flush(LEAF, writer)?;
        let mut level = 0;
        while level < self.branches.len() {
            self.add_child(level, &first, root, writer)?;
            (first, root) = self.branches[level].flush(BRANCH, writer)?;
            level += 1;
        }
        Ok(root)
    }
}

/// A page before it is written: its elements, and their keys and values in one buffer.
#[derive(Debug, Default)]
struct Node {
    elements: Vec<Element>,
    content: Vec<u8>,
}

#[derive(Debug)]
struct Element {
    flags: u32,
    key_bytes: u32,
    value_bytes: u32,
    child: u64,
}

impl Node {
    fn page_bytes(&self) -> usize {
        PAGE_HEADER_BYTES + self.elements.len() * ELEMENT_BYTES + self.content.len()
    }

    /// Returns whether to add another entry to this node: either it fits in the node's last page,
    /// or more than an eighth of the node would otherwise be wasted. Without the second rule, 2 KiB
    /// values would double the file size, which counts toward etcd's quota.
    fn has_room(&self, bytes: usize) -> bool {
        let used_bytes = self.page_bytes();
        let free_bytes = used_bytes.next_multiple_of(PAGE_BYTES) - used_bytes;
        ELEMENT_BYTES + bytes <= free_bytes || free_bytes > used_bytes / 8
    }

    /// Removes the last element of a branch. Returns its key and its page.
    fn pop_child(&mut self) -> (Vec<u8>, u64) {
        let last = self.elements.pop().expect("a full branch has children");
        (self.content.split_off(self.content.len() - last.key_bytes as usize), last.child)
    }

    fn push(&mut self, flags: u32, child: u64, key: &[u8], value: &[u8]) -> io::Result<()> {
        let len = |bytes: &[u8]| {
            // Offsets within a page are 32 bits, so lengths must stay well below that.
            let len = u32::try_from(bytes.len()).ok().filter(|len| *len < 1 << 30);
            len.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidInput, "entry exceeds 1 GiB"))
        };
        let key_bytes = len(key)?;
        let value_bytes = len(value)?;
        self.elements.push(Element { flags, key_bytes, value_bytes, child });
        self.content.extend_from_slice(key);
        self.content.extend_from_slice(value);
        Ok(())
    }

    /// Writes the page and empties the node. Returns the page's first key and its ID.
    fn flush(&mut self, kind: u16, writer: &mut Writer<'_>) -> io::Result<(Vec<u8>, u64)> {
        let id = writer.page(kind, self)?;
        let first = self.elements.first().map_or(0, |element| element.key_bytes as usize);
        let first = self.content[..first].to_vec();
        self.elements.clear();
        self.content.clear();
        Ok((first, id))
    }
}

fn put_header(page: &mut [u8], id: u64, kind: u16, count: u16, overflow: u32) {
    page[..8].copy_from_slice(&id.to_le_bytes());
    page[8..10].copy_from_slice(&kind.to_le_bytes());
    page[10..12].copy_from_slice(&count.to_le_bytes());
    page[12..16].copy_from_slice(&overflow.to_le_bytes());
}

/// Encodes a meta page. As in bbolt, the page ID doubles as the transaction ID; otherwise both meta
/// pages are identical.
fn meta(id: u64, root: u64, pages: u64) -> [u8; PAGE_BYTES] {
    let mut page = [0; PAGE_BYTES];
    put_header(&mut page, id, META, 0, 0);
    let meta = &mut page[PAGE_HEADER_BYTES..][..META_BYTES];
    meta[..4].copy_from_slice(&MAGIC.to_le_bytes());
    meta[4..8].copy_from_slice(&VERSION.to_le_bytes());
    meta[8..12].copy_from_slice(&(PAGE_BYTES as u32).to_le_bytes());
    for (at, number) in [(16, root), (32, FREE_LIST_AT), (40, pages), (48, id)] {
        meta[at..at + 8].copy_from_slice(&number.to_le_bytes());
    }
    let sum = checksum(&meta[..56]);
    meta[56..].copy_from_slice(&sum.to_le_bytes());
    page
}
