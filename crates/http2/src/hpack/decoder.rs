//! The HPACK decoder.

use std::collections::VecDeque;
use std::rc::Rc;

use super::{DecodeError, FIELD_OVERHEAD, TABLE_BYTES_MAX, huffman, static_table};
use crate::head::{Head, HeadRole};

/// Number of recent header blocks whose decoded form is cached.
const KNOWN_MAX: usize = 4;

/// Larger blocks are not cached.
const KNOWN_BYTES_MAX: usize = 256;

/// Limit on the name bytes copied from the table per block, as a multiple of the maximum header
/// list size.
const COPIED_MAX: usize = 4;

#[derive(Debug)]
pub(crate) struct Decoder {
    /// The dynamic table, most recent entry first.
    fields: VecDeque<Field>,
    size: usize,
    size_max: usize,
    /// Blocks that do not modify the table, with their decoded form. Cleared when the table
    /// changes.
    known: Vec<(HeadRole, Box<[u8]>, Rc<Head>)>,
    /// The next slot in `known` to overwrite.
    next: usize,
}

/// The concatenated name and value, and the name's length.
#[derive(Debug)]
struct Field(Box<[u8]>, usize);

impl Default for Decoder {
    fn default() -> Self {
        let (fields, known) = (VecDeque::new(), Vec::new());
        Decoder { fields, size: 0, size_max: TABLE_BYTES_MAX, known, next: 0 }
    }
}

impl Decoder {
    /// Returns the cached, already validated header list for `block`.
    pub(crate) fn known(&self, place: HeadRole, block: &[u8]) -> Option<&Rc<Head>> {
        let same = |(own_place, own, _): &&(HeadRole, Box<[u8]>, _)| {
            **own == *block && *own_place == place
        };
        self.known.iter().find(same).map(|(_, _, head)| head)
    }

    /// Caches a header list for [`Decoder::known`]. It must just have been decoded from `block`
    /// without changing the table, and have passed validation.
    pub(crate) fn keep(&mut self, place: HeadRole, block: &[u8], head: &Rc<Head>) {
        if block.len() > KNOWN_BYTES_MAX {
            return;
        }
        let known = (place, block.into(), Rc::clone(head));
        match self.known.get_mut(self.next) {
            Some(place) => *place = known,
            None => self.known.push(known),
        }
        self.next = (self.next + 1) % KNOWN_MAX;
    }

    /// Decodes `block` into `head` and returns whether the table is unchanged. Fields beyond
    /// `size_max` bytes are dropped; the caller detects this by `head`'s size exceeding `size_max`.
    pub(crate) fn decode(
        &mut self,
        mut block: &[u8],
        head: &mut Head,
        size_max: usize,
    ) -> Result<bool, DecodeError> {
        let (mut is_stable, mut may_resize, mut copied) = (true, true, 0);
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
                let (name, value) = self.field(integer(&mut block, 7)?)?;
                if has_room {
                    head.add(name, value);
                }
                continue;
            }
            let is_indexed = first & 0x40 != 0;
            let index = integer(&mut block, if is_indexed { 6 } else { 4 })?;
            let mut text = Vec::new();
            match index {
                0 => string(&mut block, &mut text)?,
                _ => text.extend_from_slice(self.field(index)?.0),
            }
            let name_len = text.len();
            // Bound the copying: a small block can reference a long name in the table many times.
            copied += name_len;
            if copied > size_max.saturating_mul(COPIED_MAX) {
                return Err(DecodeError);
            }
            string(&mut block, &mut text)?;
            if has_room {
                head.add(&text[..name_len], &text[name_len..]);
            }
            if is_indexed {
                self.insert(Field(text.into(), name_len));
                is_stable = false;
            }
        }
        Ok(is_stable)
    }

    fn field(&self, index: usize) -> Result<(&[u8], &[u8]), DecodeError> {
        let index = index.checked_sub(1).ok_or(DecodeError)?;
        if let Some((name, value)) = static_table::FIELDS.get(index) {
            return Ok((name.as_bytes(), value.as_bytes()));
        }
        let Field(text, name_len) =
            self.fields.get(index - static_table::FIELDS.len()).ok_or(DecodeError)?;
        Ok(text.split_at(*name_len))
    }

    /// An entry larger than the table empties it (RFC 7541, 4.4).
    fn insert(&mut self, field: Field) {
        let size = field.0.len() + FIELD_OVERHEAD;
        self.evict(self.size_max.saturating_sub(size));
        if size <= self.size_max {
            self.size += size;
            self.fields.push_front(field);
        }
    }

    fn evict(&mut self, size_max: usize) {
        while self.size > size_max
            && let Some(field) = self.fields.pop_back()
        {
            self.size -= field.0.len() + FIELD_OVERHEAD;
        }
        self.known.clear();
        self.next = 0;
    }
}

/// Reads an integer with a `bits`-bit prefix. Rejects more than five continuation bytes.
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
