//! A consistency check of every page in a bbolt file, like `bbolt check`.

use super::{Database, Error, FREE_LIST, NO_FREE_LIST, PAGE_HEADER_BYTES, Page, corrupt};
use super::{Root, u16_at, u32_at, u64_at};

impl Database<'_> {
    /// Checks that all keys ascend, that no page is used twice, and that all unused pages are in
    /// the free list, if one is stored. Reads the whole file, and needs one bit of memory per page.
    pub fn check(&self) -> Result<(), Error> {
        let mut used = PageSet::new(self.pages);
        used.take(0, 1)?;
        used.take(1, 1)?;
        let mut buckets = vec![self.root()];
        while let Some(bucket) = buckets.pop() {
            // An inline page is stored inside its parent's page.
            let inline = matches!(bucket.root, Root::Inline(..));
            let mut entries = bucket.entries();
            entries.visited = (!inline).then(Vec::new);
            loop {
                let entry = entries.next().transpose()?;
                for page in entries.visited.iter_mut().flat_map(|fresh| fresh.drain(..)) {
                    self.take_page(&page, &mut used)?;
                }
                match entry {
                    Some(entry) if entry.is_bucket => buckets.push(entry.bucket(self)?),
                    Some(_) => {}
                    None => break,
                }
            }
        }
        self.check_free_list(&mut used)
    }

    fn take_page(&self, page: &Page<'_>, used: &mut PageSet) -> Result<(), Error> {
        used.take(page.at / self.page_bytes, page.bytes.len() as u64 / self.page_bytes)
            .or(corrupt(page.at, "page is referenced twice"))
    }

    fn check_free_list(&self, used: &mut PageSet) -> Result<(), Error> {
        if self.free_list == NO_FREE_LIST {
            return Ok(());
        }
        if self.free_list < 2 || self.free_list >= self.pages {
            return corrupt(0, "the free list is out of range");
        }
        let at = self.free_list * self.page_bytes;
        let header = &self.bytes[at as usize..][..PAGE_HEADER_BYTES];
        let overflow = u64::from(u32_at(header, 12).unwrap_or(0));
        if u64_at(header, 0) != Some(self.free_list) || u16_at(header, 8) != Some(FREE_LIST) {
            return corrupt(at, "invalid free list page");
        }
        if overflow >= self.pages - self.free_list {
            return corrupt(at + 12, "page extends past the end of the file");
        }
        let len = (overflow + 1) * self.page_bytes;
        let ids = &self.bytes[at as usize + PAGE_HEADER_BYTES..(at + len) as usize];
        let (count, ids) = match u16_at(header, 10) {
            Some(0xffff) => (u64_at(ids, 0).unwrap_or(0), &ids[8..]),
            count => (u64::from(count.unwrap_or(0)), ids),
        };
        if count > ids.len() as u64 / 8 {
            return corrupt(at + 10, "the free list has more pages than fit");
        }
        used.take(self.free_list, overflow + 1).or(corrupt(at, "a tree uses the free list"))?;
        for index in 0..count as usize {
            let id = u64_at(ids, index * 8).unwrap_or(0);
            used.take(id, 1).or(corrupt(at, "a page is in use and free, or free twice"))?;
        }
        match used.first_missing() {
            Some(id) => corrupt(id * self.page_bytes, "the page is neither in use nor free"),
            None => Ok(()),
        }
    }
}

/// A bitset of page IDs.
struct PageSet {
    bits: Vec<u64>,
    count: u64,
}

impl PageSet {
    /// `count` is bounded by the file size.
    fn new(count: u64) -> PageSet {
        PageSet { bits: vec![0; count.div_ceil(64) as usize], count }
    }

    fn has(&self, page: u64) -> bool {
        page < self.count && self.bits[(page / 64) as usize] & 1 << (page % 64) != 0
    }

    /// Inserts `len` pages starting at `first`. Fails if one is out of range or already present.
    fn take(&mut self, first: u64, len: u64) -> Result<(), Error> {
        for page in first..first.saturating_add(len) {
            if page >= self.count || self.has(page) {
                return corrupt(0, "a page is used twice");
            }
            self.bits[(page / 64) as usize] |= 1 << (page % 64);
        }
        Ok(())
    }

    fn first_missing(&self) -> Option<u64> {
        (0..self.count).find(|page| !self.has(*page))
    }
}
