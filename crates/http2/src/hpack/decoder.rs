//! The HPACK decoder.

use std::collections::VecDeque;

use super::{DecodeError, FIELD_OVERHEAD, TABLE_BYTES_MAX, huffman, static_table};
use crate::head::Head;

/// Limit on the name bytes copied from the table per block, as a multiple of the maximum header
/// list size.
const COPIED_MAX: usize = 4;

#[derive(Debug)]
pub(crate) struct Decoder {
    /// The dynamic table, most recent entry first.
    fields: VecDeque<Field>,
    size: usize,
    size_max: usize,
}

/// The concatenated name and value, and the name's length.
#[derive(Debug)]
struct Field(Vec<u8>, usize);

impl Default for Decoder {
    fn default() -> Self {
        Decoder { fields: VecDeque::new(), size: 0, size_max: TABLE_BYTES_MAX }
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
                let index = integer(&mut block, 7)?;
                match self.fields.get(index.wrapping_sub(1 + static_table::FIELDS.len())) {
                    Some(Field(text, name_len)) if has_room => head.add_joined(text, *name_len),
                    _ => {
                        let (name, value) = self.field(index)?;
                        if has_room {
                            head.add(name, value);
                        }
                    }
                }
                continue;
            }
            let is_indexed = first & 0x40 != 0;
            let index = integer(&mut block, if is_indexed { 6 } else { 4 })?;
            // Most fields fit. A larger one is shrunk if it stays in the table.
            let mut text = Vec::with_capacity(FIELD_OVERHEAD);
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
                head.add_joined(&text, name_len);
            }
            if is_indexed {
                text.shrink_to(FIELD_OVERHEAD);
                self.insert(Field(text, name_len));
                is_stable = false;
            }
        }
        Ok(is_stable)
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        // An entry's size includes its spare capacity.
        self.fields.capacity() * size_of::<Field>() + self.size
    }

    #[inline]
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
