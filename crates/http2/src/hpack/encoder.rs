//! The HPACK encoder. It adds only `Head::repeated` header lists to the dynamic table and never
//! evicts, so such a list encodes to a few bytes once it has been sent.

use std::collections::VecDeque;
use std::rc::Rc;

use super::tables::{FIELD_OVERHEAD, STATIC_FIELDS, TABLE_BYTES_MAX};
use crate::head::Head;

/// Number of header lists whose encoding is cached.
const KNOWN_MAX: usize = 4;

/// Name and value.
type Field = (Box<[u8]>, Box<[u8]>);

#[derive(Debug)]
pub(crate) struct Encoder {
    /// The dynamic table, oldest entry first.
    fields: Vec<Field>,
    size: usize,
    size_max: usize,
    /// The next block must empty the peer's table and announce the new `size_max`.
    needs_size_update: bool,
}

/// Fully indexed header lists, with their encoding for one encoder's current table.
#[derive(Debug, Default)]
pub(crate) struct EncodedHeads(VecDeque<(Rc<Head>, Box<[u8]>)>);

impl Default for Encoder {
    fn default() -> Self {
        Encoder { fields: Vec::new(), size: 0, size_max: TABLE_BYTES_MAX, needs_size_update: false }
    }
}

impl Encoder {
    /// Applies the peer's table size limit.
    pub(crate) fn set_size_max(&mut self, size_max: usize) {
        if size_max < self.size_max {
            self.size_max = size_max;
            self.size = 0;
            self.needs_size_update = true;
            self.fields.clear();
        }
    }

    pub(crate) fn encode(&mut self, head: &Rc<Head>, known: &mut EncodedHeads, out: &mut Vec<u8>) {
        let EncodedHeads(known) = known;
        if std::mem::take(&mut self.needs_size_update) {
            known.clear();
            out.push(0x20);
            integer(out, 0x20, 5, self.size_max);
        }
        if let Some((_, block)) = known.iter().find(|(own, _)| Rc::ptr_eq(own, head)) {
            return out.extend_from_slice(block);
        }
        let start = out.len();
        let table_len = self.fields.len();
        let mut is_stable = head.is_repeated;
        for (name, value) in head.iter() {
            is_stable &= self.field(name, value, head.is_repeated, out);
        }
        if self.fields.len() != table_len {
            // Inserting shifts every dynamic index.
            known.clear();
        }
        if is_stable {
            known.truncate(KNOWN_MAX - 1);
            known.push_front((Rc::clone(head), out[start..].into()));
        }
    }

    /// Appends a field. Returns whether it was already indexed.
    fn field(&mut self, name: &[u8], value: &[u8], may_index: bool, out: &mut Vec<u8>) -> bool {
        let statics =
            || STATIC_FIELDS.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes()));
        if let Some(at) = statics().position(|own| own == (name, value)) {
            integer(out, 0x80, 7, at + 1);
            return true;
        }
        let same = |(own_name, own): &Field| **own_name == *name && **own == *value;
        if let Some(at) = self.fields.iter().position(same) {
            integer(out, 0x80, 7, STATIC_FIELDS.len() + self.fields.len() - at);
            return true;
        }
        let size = name.len() + value.len() + FIELD_OVERHEAD;
        let is_indexed = may_index && self.size + size <= self.size_max;
        let name_index = statics().position(|(own, _)| own == name).map_or(0, |at| at + 1);
        let (kind, bits) = if is_indexed { (0x40, 6) } else { (0, 4) };
        integer(out, kind, bits, name_index);
        if name_index == 0 {
            string(out, name);
        }
        string(out, value);
        if is_indexed {
            self.size += size;
            self.fields.push((name.into(), value.into()));
        }
        false
    }
}

fn integer(out: &mut Vec<u8>, kind: u8, bits: u32, value: usize) {
    let prefix_max = (1 << bits) - 1;
    if value < prefix_max {
        return out.push(kind | value as u8);
    }
    out.push(kind | prefix_max as u8);
    let mut rest = value - prefix_max;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

fn string(out: &mut Vec<u8>, text: &[u8]) {
    integer(out, 0, 7, text.len());
    out.extend_from_slice(text);
}
