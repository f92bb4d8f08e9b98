//! Reads and writes bbolt files, etcd's database format. Input is untrusted and validated as it is
//! read.
//!
//! This module handles pages, trees and buckets; [`super::etcd`] interprets their contents.
//! Updates, transactions and page reuse are not supported: a backup is read or written
//! sequentially, in key order.
//!
//! All integers are little-endian. A file is an array of pages whose size is a power of two; etcd
//! uses the OS page size. Content that does not fit in one page continues in the `overflow` pages
//! that follow.
//!
//! ```text
//! page      offset  size  field
//!                0     8  id         offset in the file divided by the page size; 0 in an inline page
//!                8     2  kind       1 branch · 2 leaf · 4 meta · 16 free list
//!               10     2  count      of elements; 0xffff in a free list: its first element is the count
//!               12     4  overflow   number of following pages that belong to this one
//!               16     …  elements, then the keys and values that they point to
//!
//! meta           0     4  magic      0xED0CDAED                     in pages 0 and 1, after the page header;
//!                4     4  version    2                              the one with a valid checksum and the
//!                8     4  page_bytes                                higher transaction is used
//!               12     4  flags      0
//!               16     8  root       page of the tree of buckets
//!               24     8  sequence   0
//!               32     8  freelist   its page; all bits set if it is not stored (as by etcd)
//!               40     8  pages      number of pages in the file
//!               48     8  transaction
//!               56     8  checksum   64-bit FNV-1a over the 56 bytes above
//!
//! branch         0     4  pos        offset of the key, from the start of this element
//! element        4     4  key_bytes
//!                8     8  child      the page with the keys from this one up to the next element's
//!
//! leaf           0     4  flags      1: the value is a bucket
//! element        4     4  pos        offset of the key, from the start of this element; the value follows it
//!                8     4  key_bytes
//!               12     4  value_bytes
//!
//! bucket         0     8  root       its root page; 0 if the whole bucket is one inline leaf page
//!                8     8  sequence
//!               16     …  the inline page
//! ```

mod check;
#[cfg(test)]
pub(super) mod tests;
mod write;

pub use write::{Layout, Tree, Writer};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;
const BRANCH: u16 = 1;
const LEAF: u16 = 2;
const META: u16 = 4;
const FREE_LIST: u16 = 16;
/// Leaf element flag: the value is a bucket.
const IS_BUCKET: u32 = 1;
/// The meta page's `freelist` value when no free list is stored.
const NO_FREE_LIST: u64 = u64::MAX;
const PAGE_HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
const BUCKET_HEADER_BYTES: usize = 16;
const META_BYTES: usize = 64;
/// The range of page sizes that bbolt tries when it searches for the second meta page.
const PAGE_BYTES_MIN: u64 = 1 << 10;
const PAGE_BYTES_MAX: u64 = 1 << 24;
/// Maximum tree depth. A branch page has at least two children, so even a 2^64-byte file stays
/// below it.
const DEPTH_MAX: usize = 64;

/// An error reading a bbolt file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("not a bbolt file: no valid meta page")]
    NoMetaPage,
    #[error("corrupt at byte {offset}: {why}")]
    Corrupt { offset: u64, why: &'static str },
}

fn corrupt<T>(offset: u64, why: &'static str) -> Result<T, Error> {
    Err(Error::Corrupt { offset, why })
}

/// A bbolt file in memory, mapped or read.
#[derive(Clone, Copy, Debug)]
pub struct Database<'a> {
    bytes: &'a [u8],
    page_bytes: u64,
    root: u64,
    free_list: u64,
    pages: u64,
    transaction: u64,
}

impl<'a> Database<'a> {
    /// Returns whether `bytes` looks like a bbolt file. It may still be corrupt.
    pub fn has_magic(bytes: &[u8]) -> bool {
        let magic = |at: u64| {
            let at = usize::try_from(at).ok()? + PAGE_HEADER_BYTES;
            Some(u32_at(bytes, at)? == MAGIC)
        };
        magic(0) == Some(true) || second_meta_offsets().any(|at| magic(at) == Some(true))
    }

    /// Reads only the meta pages. O(1).
    ///
    /// # Errors
    /// [`Error::NoMetaPage`] if there is no valid meta page, [`Error::Corrupt`] if the file is
    /// truncated.
    pub fn open(bytes: &'a [u8]) -> Result<Database<'a>, Error> {
        let first = Database::from_meta(bytes, 0);
        // The second meta page is at offset `page_bytes`, which is read from the first. If the
        // first is invalid, try every page size.
        let second = match &first {
            Some(first) => Database::from_meta(bytes, first.page_bytes),
            None => second_meta_offsets()
                .find_map(|at| Database::from_meta(bytes, at).filter(|meta| meta.page_bytes == at)),
        };
        let latest = first.into_iter().chain(second).max_by_key(|meta| meta.transaction);
        let database = latest.ok_or(Error::NoMetaPage)?;
        let size = database.pages.checked_mul(database.page_bytes);
        if size.is_none_or(|size| size > bytes.len() as u64) {
            return corrupt(bytes.len() as u64, "the file is truncated");
        }
        Ok(database)
    }

    fn from_meta(bytes: &'a [u8], at: u64) -> Option<Database<'a>> {
        let at = usize::try_from(at).ok()?;
        let page = bytes.get(at..)?.get(..PAGE_HEADER_BYTES + META_BYTES)?;
        let meta = &page[PAGE_HEADER_BYTES..];
        let magic = u32_at(meta, 0)?;
        let version = u32_at(meta, 4)?;
        if magic != MAGIC || version != VERSION || u64_at(meta, 56)? != checksum(&meta[..56]) {
            return None;
        }
        let page_bytes = u64::from(u32_at(meta, 8)?);
        if !page_bytes.is_power_of_two() || !(PAGE_BYTES_MIN..=PAGE_BYTES_MAX).contains(&page_bytes)
        {
            return None;
        }
        Some(Database {
            bytes,
            page_bytes,
            root: u64_at(meta, 16)?,
            free_list: u64_at(meta, 32)?,
            pages: u64_at(meta, 40)?,
            transaction: u64_at(meta, 48)?,
        })
    }

    pub fn bytes(&self) -> &'a [u8] {
        self.bytes
    }

    /// The total size of all pages. The file may be larger.
    pub fn size_bytes(&self) -> u64 {
        self.pages * self.page_bytes
    }

    pub fn root(&self) -> Bucket<'a> {
        Bucket { database: *self, root: Root::Page(self.root) }
    }

    /// Looks up a top-level bucket by name. O(buckets).
    pub(crate) fn bucket(&self, name: &[u8]) -> Result<Option<Bucket<'a>>, Error> {
        for entry in self.root().entries() {
            let entry = entry?;
            if entry.key == name {
                return entry.bucket(self).map(Some);
            }
        }
        Ok(None)
    }

    fn page(&self, id: u64) -> Result<Page<'a>, Error> {
        if id < 2 || id >= self.pages {
            return corrupt(0, "page ID out of range");
        }
        let at = id * self.page_bytes;
        let header = &self.bytes[at as usize..][..PAGE_HEADER_BYTES];
        let overflow = u64::from(u32_at(header, 12).unwrap_or(0));
        if u64_at(header, 0) != Some(id) {
            return corrupt(at, "page ID does not match its offset");
        }
        if overflow >= self.pages - id {
            return corrupt(at + 12, "page extends past the end of the file");
        }
        let len = (overflow + 1) * self.page_bytes;
        Page::new(at, &self.bytes[at as usize..(at + len) as usize])
    }
}

/// A sorted map inside the file.
#[derive(Clone, Copy, Debug)]
pub struct Bucket<'a> {
    database: Database<'a>,
    root: Root<'a>,
}

#[derive(Clone, Copy, Debug)]
enum Root<'a> {
    Page(u64),
    /// Offset and bytes of an inline page.
    Inline(u64, &'a [u8]),
}

impl<'a> Bucket<'a> {
    /// Iterates over all entries in key order.
    pub(crate) fn entries(&self) -> Entries<'a> {
        Entries {
            database: self.database,
            begin: Some(self.root),
            path: Vec::new(),
            previous: None,
            pages: 0,
            visited: None,
        }
    }

    /// Returns the last entry. O(depth).
    pub fn last(&self) -> Result<Option<Entry<'a>>, Error> {
        let mut page = self.root.page(&self.database)?;
        for _ in 0..DEPTH_MAX {
            let Some(last) = page.count.checked_sub(1) else { return Ok(None) };
            match page.kind {
                Kind::Leaf => return page.leaf(last).map(Some),
                Kind::Branch => page = self.database.page(page.branch(last)?.1)?,
            }
        }
        corrupt(page.at, "the tree is too deep")
    }
}

impl<'a> Root<'a> {
    fn page(self, database: &Database<'a>) -> Result<Page<'a>, Error> {
        match self {
            Root::Page(id) => database.page(id),
            Root::Inline(at, bytes) => match Page::new(at, bytes)? {
                page if page.kind == Kind::Leaf => Ok(page),
                page => corrupt(page.at, "inline page is not a leaf"),
            },
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub struct Entry<'a> {
    /// Never empty.
    pub key: &'a [u8],
    /// The value, or the encoded bucket if `is_bucket`.
    pub value: &'a [u8],
    pub is_bucket: bool,
    /// File offset of the key. The value follows it.
    pub at: u64,
}

impl<'a> Entry<'a> {
    pub(crate) fn bucket(&self, database: &Database<'a>) -> Result<Bucket<'a>, Error> {
        let at = self.at + self.key.len() as u64;
        let root = match u64_at(self.value, 0) {
            _ if !self.is_bucket => return corrupt(at, "expected a bucket, found a value"),
            Some(0) if self.value.len() >= BUCKET_HEADER_BYTES => {
                let inline = &self.value[BUCKET_HEADER_BYTES..];
                Root::Inline(at + BUCKET_HEADER_BYTES as u64, inline)
            }
            Some(root) if self.value.len() >= BUCKET_HEADER_BYTES => Root::Page(root),
            _ => return corrupt(at, "a bucket is shorter than its header"),
        };
        Ok(Bucket { database: *database, root })
    }
}

/// An iterator over a bucket. Checks that keys ascend and lie within their branch's range. Stops
/// after the first error.
#[derive(Debug)]
pub struct Entries<'a> {
    database: Database<'a>,
    begin: Option<Root<'a>>,
    /// The pages from the root to the current leaf, each with the index of its next element.
    path: Vec<(Page<'a>, u16)>,
    previous: Option<&'a [u8]>,
    /// Number of visited pages. If it exceeds the pages of the file, the pages form a cycle.
    pages: u64,
    /// Pages visited since the list was last drained. Only used by [`Database::check`].
    visited: Option<Vec<Page<'a>>>,
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<Entry<'a>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        let next = self.advance().transpose()?;
        if next.is_err() {
            self.path.clear();
        }
        Some(next)
    }
}

impl<'a> Entries<'a> {
    fn advance(&mut self) -> Result<Option<Entry<'a>>, Error> {
        if let Some(root) = self.begin.take() {
            let page = root.page(&self.database)?;
            self.descend(page)?;
        }
        while let Some((page, next)) = self.path.last_mut() {
            let page = *page;
            let index = *next;
            if index >= page.count {
                self.path.pop();
                continue;
            }
            *next += 1;
            match page.kind {
                Kind::Leaf => {
                    let entry = page.leaf(index)?;
                    self.check_order(entry.key, entry.at)?;
                    self.previous = Some(entry.key);
                    return Ok(Some(entry));
                }
                Kind::Branch => {
                    let (key, child) = page.branch(index)?;
                    self.check_order(key, page.at)?;
                    let child = self.database.page(child)?;
                    if child.first_key()?.is_some_and(|first| first < key) {
                        return corrupt(child.at, "page's first key is below its branch key");
                    }
                    self.descend(child)?;
                }
            }
        }
        Ok(None)
    }

    fn descend(&mut self, page: Page<'a>) -> Result<(), Error> {
        self.pages += 1;
        if self.pages > self.database.pages || self.path.len() >= DEPTH_MAX {
            return corrupt(page.at, "the pages form a cycle");
        }
        if let Some(visited) = &mut self.visited {
            visited.push(page);
        }
        self.path.push((page, 0));
        Ok(())
    }

    fn check_order(&self, key: &[u8], at: u64) -> Result<(), Error> {
        if self.previous.is_some_and(|previous| previous >= key) {
            return corrupt(at, "keys are out of order");
        }
        Ok(())
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Kind {
    Branch,
    Leaf,
}

/// A branch or leaf page, including its overflow pages.
#[derive(Clone, Copy, Debug)]
struct Page<'a> {
    at: u64,
    bytes: &'a [u8],
    kind: Kind,
    count: u16,
}

impl<'a> Page<'a> {
    fn new(at: u64, bytes: &'a [u8]) -> Result<Page<'a>, Error> {
        let (Some(kind), Some(count)) = (u16_at(bytes, 8), u16_at(bytes, 10)) else {
            return corrupt(at, "a page is shorter than its header");
        };
        let kind = match kind {
            BRANCH => Kind::Branch,
            LEAF => Kind::Leaf,
            _ => return corrupt(at + 8, "the page is neither branch nor leaf"),
        };
        if bytes.len() < PAGE_HEADER_BYTES + usize::from(count) * ELEMENT_BYTES {
            return corrupt(at + 10, "the page has more elements than fit");
        }
        if kind == Kind::Branch && count == 0 {
            return corrupt(at + 10, "branch page has no children");
        }
        Ok(Page { at, bytes, kind, count })
    }

    fn branch(&self, index: u16) -> Result<(&'a [u8], u64), Error> {
        let at = PAGE_HEADER_BYTES + usize::from(index) * ELEMENT_BYTES;
        let element = &self.bytes[at..at + ELEMENT_BYTES];
        let number = |at| u32_at(element, at).unwrap_or(0);
        let (key, _) = self.pair(at, number(0), number(4), 0)?;
        Ok((key, u64_at(element, 8).unwrap_or(0)))
    }

    fn leaf(&self, index: u16) -> Result<Entry<'a>, Error> {
        let at = PAGE_HEADER_BYTES + usize::from(index) * ELEMENT_BYTES;
        let element = &self.bytes[at..at + ELEMENT_BYTES];
        let number = |at| u32_at(element, at).unwrap_or(0);
        let (key, value) = self.pair(at, number(4), number(8), number(12))?;
        let is_bucket = number(0) & IS_BUCKET != 0;
        let place = self.at + at as u64 + u64::from(number(4));
        Ok(Entry { key, value, is_bucket, at: place })
    }

    fn first_key(&self) -> Result<Option<&'a [u8]>, Error> {
        match self.kind {
            Kind::Leaf if self.count == 0 => Ok(None),
            Kind::Leaf => Ok(Some(self.leaf(0)?.key)),
            Kind::Branch => Ok(Some(self.branch(0)?.0)),
        }
    }

    /// Key and value of the element at `at`.
    fn pair(
        &self,
        at: usize,
        pos: u32,
        key: u32,
        value: u32,
    ) -> Result<(&'a [u8], &'a [u8]), Error> {
        let elements = PAGE_HEADER_BYTES + usize::from(self.count) * ELEMENT_BYTES;
        let begin = at + pos as usize;
        let middle = begin + key as usize;
        let end = middle + value as usize;
        if key == 0 || begin < elements || end > self.bytes.len() {
            return corrupt(self.at + at as u64, "a key or value lies outside of its page");
        }
        Ok((&self.bytes[begin..middle], &self.bytes[middle..end]))
    }
}

fn second_meta_offsets() -> impl Iterator<Item = u64> {
    (0..15).map(|step| PAGE_BYTES_MIN << step)
}

/// FNV-1a.
fn checksum(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_le_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_le_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    Some(u64::from_le_bytes(bytes.get(at..at + 8)?.try_into().ok()?))
}
