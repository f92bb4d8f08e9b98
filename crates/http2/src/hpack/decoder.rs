//! The HPACK decoder.

use std::collections::VecDeque;
use std::ops::Range;

use super::huffman::{self, DecodeError};
use super::tables::{FIELD_OVERHEAD, STATIC_FIELDS, TABLE_BYTES_MAX};
use crate::head::Head;

/// Limit on the name bytes copied from the table per block, as a multiple of the maximum header
/// list size.
const COPIED_MAX: usize = 4;

/// Between two blocks, the table's text takes at most this much memory.
const TEXT_BYTES_MAX: usize = 2 * TABLE_BYTES_MAX;

#[derive(Debug)]
pub(crate) struct Decoder {
    /// The dynamic table, most recent entry first.
    fields: VecDeque<Field>,
    /// The names and values of `fields`, oldest first, after those of some evicted ones. Go's client
    /// adds a field with each request, so a field has no allocation of its own.
    text: Vec<u8>,
    size: usize,
    size_max: usize,
}

/// Where a name is in [`Decoder::text`]. Its value follows.
#[derive(Clone, Copy, Debug)]
struct Field {
    start: u32,
    name_len: u32,
    len: u32,
}

impl Field {
    fn range(self) -> Range<usize> {
        self.start as usize..(self.start + self.len) as usize
    }

    fn name(self) -> Range<usize> {
        self.start as usize..(self.start + self.name_len) as usize
    }

    fn size(self) -> usize {
        self.len as usize + FIELD_OVERHEAD
    }
}

/// An entry of one of the two tables.
enum Entry {
    Static { name: &'static str, value: &'static str },
    Dynamic(Field),
}

impl Default for Decoder {
    fn default() -> Self {
        Decoder { fields: VecDeque::new(), text: Vec::new(), size: 0, size_max: TABLE_BYTES_MAX }
    }
}

impl Decoder {
    /// Decodes `block` into `head` and returns whether the table is unchanged. Fields beyond
    /// `size_max` bytes are dropped; the caller detects this by `head`'s size exceeding `size_max`.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        head: &mut Head,
        size_max: usize,
    ) -> Result<bool, DecodeError> {
        let mut is_stable = true;
        let mut may_resize = true;
        let mut copied = 0;
        while let Some(&first) = block.first() {
            if first & 0xe0 == 0x20 {
                let size_max = integer(&mut block, 5)?;
                if !may_resize || size_max > TABLE_BYTES_MAX {
                    return Err(DecodeError);
                }
                self.size_max = size_max;
                self.evict(size_max);
                is_stable = false;
                continue;
            }
            may_resize = false;
            let has_room = head.size() <= size_max;
            if first & 0x80 != 0 {
                match self.entry(integer(&mut block, 7)?)? {
                    _ if !has_room => {}
                    Entry::Static { name, value } => head.add(name.as_bytes(), value.as_bytes()),
                    Entry::Dynamic(field) => self.copy_to(head, field),
                }
                continue;
            }
            let is_indexed = first & 0x40 != 0;
            let index = integer(&mut block, if is_indexed { 6 } else { 4 })?;
            let field = self.literal(index, &mut block)?;
            // Bound the copying: a small block can reference a long name in the table many times.
            copied += field.name().len();
            if copied > size_max.saturating_mul(COPIED_MAX) {
                return Err(DecodeError);
            }
            if has_room {
                self.copy_to(head, field);
            }
            if is_indexed {
                self.insert(field);
                is_stable = false;
            } else {
                self.text.truncate(field.range().start);
            }
        }
        self.text.shrink_to(TEXT_BYTES_MAX);
        Ok(is_stable)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.fields.capacity() * size_of::<Field>() + self.text.capacity()
    }

    #[inline]
    fn entry(&self, index: usize) -> Result<Entry, DecodeError> {
        let index = index.checked_sub(1).ok_or(DecodeError)?;
        if let Some((name, value)) = STATIC_FIELDS.get(index) {
            return Ok(Entry::Static { name, value });
        }
        let field = self.fields.get(index - STATIC_FIELDS.len()).ok_or(DecodeError)?;
        Ok(Entry::Dynamic(*field))
    }

    #[inline]
    fn copy_to(&self, head: &mut Head, field: Field) {
        head.add_joined(&self.text[field.range()], field.name_len as usize);
    }

    /// Reads a field, and appends it to `text`. It has the name of entry `index`, unless that is 0.
    fn literal(&mut self, index: usize, block: &mut &[u8]) -> Result<Field, DecodeError> {
        let start = self.text.len();
        if index == 0 {
            string(block, &mut self.text)?;
        } else {
            match self.entry(index)? {
                Entry::Static { name, .. } => self.text.extend_from_slice(name.as_bytes()),
                Entry::Dynamic(field) => self.text.extend_from_within(field.name()),
            }
        }
        let name_len = (self.text.len() - start) as u32;
        string(block, &mut self.text)?;
        Ok(Field { start: start as u32, name_len, len: (self.text.len() - start) as u32 })
    }

    /// An entry larger than the table empties it (RFC 7541, 4.4).
    fn insert(&mut self, field: Field) {
        self.size += field.size();
        self.fields.push_front(field);
        self.evict(self.size_max);
    }

    fn evict(&mut self, size_max: usize) {
        while self.size > size_max
            && let Some(field) = self.fields.pop_back()
        {
            self.size -= field.size();
        }
        // Moving the text only when half of it is evicted costs a constant amount per byte.
        let evicted = self.fields.back().map_or(self.text.len(), |oldest| oldest.range().start);
        if evicted > self.text.len() / 2 {
            self.text.drain(..evicted);
            for field in &mut self.fields {
                field.start -= evicted as u32;
            }
        }
    }
}

/// Reads an integer with a `bits`-bit prefix. Rejects more than five continuation bytes.
#[inline]
fn integer(block: &mut &[u8], bits: u32) -> Result<usize, DecodeError> {
    let (&first, mut rest) = block.split_first().ok_or(DecodeError)?;
    let prefix_max = (1 << bits) - 1;
    let mut value = usize::from(first) & prefix_max;
    if value == prefix_max {
        for shift in [0, 7, 14, 21, 28] {
            let (&byte, after) = rest.split_first().ok_or(DecodeError)?;
            rest = after;
            value += usize::from(byte & 0x7f) << shift;
            if byte & 0x80 == 0 {
                break;
            }
            if shift == 28 {
                return Err(DecodeError);
            }
        }
    }
    *block = rest;
    Ok(value)
}

fn string(block: &mut &[u8], out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let is_huffman = block.first().ok_or(DecodeError)? & 0x80 != 0;
    let len = integer(block, 7)?;
    let (text, rest) = block.split_at_checked(len).ok_or(DecodeError)?;
    *block = rest;
    if is_huffman {
        return huffman::decode(text, out);
    }
    out.extend_from_slice(text);
    Ok(())
}
