//! A zero-copy decoder for `mvccpb.KeyValue`.

use cored_store::mvcc::{Value, VersionRef};
use cored_store::types::{LeaseId, Revision};
use prost::encoding::{DecodeContext, WireType, skip_field};

/// Tag of the key, which is the first field.
const KEY: u64 = 0x0a;

/// The key of a valid message.
pub fn key(mut message: &[u8]) -> &[u8] {
    let tag = take_varint(&mut message);
    tag.filter(|tag| *tag == KEY).and_then(|_| take_bytes(&mut message)).unwrap_or_default()
}

/// Decodes a message, or returns `None` if it is malformed. `sub` is not encoded and is left at 0.
pub fn decode(mut message: &[u8]) -> Option<VersionRef<'_>> {
    let mut found = VersionRef {
        key: &[],
        value: Value::EMPTY,
        create: Revision::ZERO,
        modified: Revision::ZERO,
        sub: 0,
        version: 0,
        lease: LeaseId::NONE,
    };
    while !message.is_empty() {
        match take_varint(&mut message)? {
            KEY => found.key = take_bytes(&mut message)?,
            0x10 => found.create = Revision(take_varint(&mut message)? as i64),
            0x18 => found.modified = Revision(take_varint(&mut message)? as i64),
            0x20 => found.version = take_varint(&mut message)? as i64,
            0x2a => found.value = Value::Loaded(take_bytes(&mut message)?),
            0x30 => found.lease = LeaseId(take_varint(&mut message)? as i64),
            // Unknown fields from a later release.
            tag if tag >> 3 > 6 => {
                let kind = WireType::try_from(tag & 7).ok()?;
                skip_field(kind, (tag >> 3) as u32, &mut message, DecodeContext::default()).ok()?;
            }
            _ => return None,
        }
    }
    Some(found)
}

fn take_varint(message: &mut &[u8]) -> Option<u64> {
    prost::encoding::decode_varint(message).ok()
}

/// Splits a length-prefixed field off the front of `message`.
pub fn take_bytes<'a>(message: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(take_varint(message)?).ok()?;
    message.split_off(..len)
}
