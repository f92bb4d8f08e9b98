//! A watch event. It is encoded once, and the bytes are copied into each distinct response.

use std::ops::Range;

use bytes::{Buf as _, BufMut, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::mvcc::{Store, Value, VersionId, VersionRef};
use crate::types::Revision;

/// `WatchResponse.events`: field 11, length-delimited.
const EVENTS_TAG: u8 = 11 << 3 | 2;
/// `Event.type` (field 1, varint) with the value `DELETE`.
const TYPE_DELETE: [u8; 2] = [1 << 3, 1];
/// `Event.kv` and `Event.prev_kv`: fields 2 and 3, length-delimited.
const KV_TAG: u8 = 2 << 3 | 2;
const PREV_KV_TAG: u8 = 3 << 3 | 2;

/// The sub-revisions that mark an [`Event::placeholder`] and an [`Event::overflow`].
const PLACEHOLDER_SUB: u32 = u32::MAX;
const OVERFLOW_SUB: u32 = u32::MAX - 1;

/// How much of its events a history read encodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Encode {
    /// The events of up to this many bytes. A larger one is an empty [excerpt](Event::excerpt).
    UpTo(usize),
    /// These bytes of the event at which the read starts, and no other event.
    Excerpt(Range<usize>),
}

/// A change to one key. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    pub revision: Revision,
    /// The sub-revision, which orders the changes within `revision`.
    pub sub: u32,
    pub delete: bool,
    /// Whether watchers want a `prev_kv` that this event lacks, for example because the value is on
    /// the disk. They must then read the event from the history.
    pub lacks_previous: bool,
    /// An encoded `mvccpb.Event`. The first `plain_bytes` hold the type and `kv`, and the rest
    /// holds `prev_kv`, if any. The event without `prev_kv` is therefore a prefix.
    body: Bytes,
    plain_bytes: u32,
    /// Whether this is an [excerpt](Event::excerpt). Then `body` has its bytes, and `plain_bytes` is
    /// the length of the whole `mvccpb.Event`.
    is_excerpt: bool,
}

impl Event {
    /// A put. `before` is the live version that it replaced, if any watcher needs it.
    pub fn put(version: &VersionRef<'_>, before: Option<&VersionRef<'_>>) -> Event {
        let before = if has_previous(version) { before } else { None };
        Event::new(version, false, before)
    }

    /// Only the bytes `wanted` of what [`Event::put_field`] would write for a put or a tombstone, and
    /// the length of all of it. Reads only those parts of the values, which need not be loaded.
    pub fn excerpt(
        store: &Store,
        version: VersionRef<'_>,
        before: Option<VersionRef<'_>>,
        wanted: Range<usize>,
    ) -> Event {
        let delete = version.is_tombstone();
        let version = if delete { tombstone(version.key, version.id()) } else { version };
        let before = if has_previous(&version) { before } else { None };
        let type_field: &[u8] = if delete { &TYPE_DELETE } else { &[] };
        let before_bytes = before.map_or(0, |before| field_len(before.kv_len()));
        let len_bytes = type_field.len() + field_len(version.kv_len()) + before_bytes;
        let mut body = BytesMut::with_capacity(wanted.len().min(field_len(len_bytes)));
        let mut excerpt = store.excerpt(wanted, &mut body);
        excerpt.put_length(EVENTS_TAG, len_bytes);
        excerpt.put_slice(type_field);
        excerpt.put_field(KV_TAG, version);
        if let Some(before) = before {
            excerpt.put_field(PREV_KV_TAG, before);
        }
        Event { is_excerpt: true, ..Event::with_body(&version, delete, body, len_bytes) }
    }

    pub fn is_excerpt(&self) -> bool {
        self.is_excerpt
    }

    /// A deletion. `before` is the key's last live version, if any watcher needs it.
    pub fn delete(
        key: &[u8],
        revision: Revision,
        sub: u32,
        before: Option<&VersionRef<'_>>,
    ) -> Event {
        Event::new(&tombstone(key, (revision, sub)), true, before)
    }

    /// Stands in for a large revision's events, which watchers read from the history (R12). It
    /// sorts after all events of that revision, and is never sent to a client.
    pub fn placeholder(revision: Revision) -> Event {
        Event {
            revision,
            sub: PLACEHOLDER_SUB,
            delete: false,
            lacks_previous: false,
            body: Bytes::new(),
            plain_bytes: 0,
            is_excerpt: false,
        }
    }

    /// Tells watchers that they get no events from `revision` on, because there are too many to
    /// queue. They must catch up from the history and register again.
    pub fn overflow(revision: Revision) -> Event {
        Event { sub: OVERFLOW_SUB, ..Event::placeholder(revision) }
    }

    pub(super) fn is_overflow(&self) -> bool {
        self.sub == OVERFLOW_SUB
    }

    pub fn is_placeholder(&self) -> bool {
        self.sub == PLACEHOLDER_SUB
    }

    fn new(version: &VersionRef<'_>, delete: bool, before: Option<&VersionRef<'_>>) -> Event {
        let type_bytes = if delete { TYPE_DELETE.len() } else { 0 };
        let kv_bytes = version.kv_len();
        let plain_bytes = type_bytes + field_len(kv_bytes);
        let before_bytes = before.map(VersionRef::kv_len);
        let mut body = BytesMut::with_capacity(plain_bytes + before_bytes.map_or(0, field_len));
        if delete {
            body.put_slice(&TYPE_DELETE);
        }
        version.put_field(KV_TAG, kv_bytes, &mut body);
        if let (Some(before), Some(bytes)) = (before, before_bytes) {
            before.put_field(PREV_KV_TAG, bytes, &mut body);
        }
        Event::with_body(version, delete, body, plain_bytes)
    }

    #[inline]
    fn with_body(
        version: &VersionRef<'_>,
        delete: bool,
        body: BytesMut,
        plain_bytes: usize,
    ) -> Event {
        Event {
            revision: version.modified,
            sub: version.sub,
            delete,
            lacks_previous: false,
            body: body.freeze(),
            plain_bytes: u32::try_from(plain_bytes).expect("keys and values are bounded"),
            is_excerpt: false,
        }
    }

    pub fn id(&self) -> VersionId {
        (self.revision, self.sub)
    }

    /// Approximate memory usage.
    pub fn bytes(&self) -> usize {
        self.body.len() + size_of::<Event>()
    }

    pub fn has_previous(&self) -> bool {
        self.body.len() > self.plain_bytes as usize
    }

    /// The event's encoded length as a `WatchResponse` field.
    pub fn field_len(&self, previous: bool) -> usize {
        let plain_bytes = self.plain_bytes as usize;
        field_len(if previous && !self.is_excerpt { self.body.len() } else { plain_bytes })
    }

    /// Writes the event as a `WatchResponse` field, including any `prev_kv` if `previous` is set.
    /// `out` must have room for [`Event::field_len`] bytes.
    #[inline]
    pub fn put_field(&self, out: &mut BytesMut, previous: bool) {
        let encoded = self.encoded(previous);
        out.put_u8(EVENTS_TAG);
        encode_varint(encoded.len() as u64, out);
        out.put_slice(encoded);
    }

    /// Writes only these bytes of what [`Event::put_field`] writes. An excerpt must start where `part`
    /// does, and writes no more than it has.
    pub(super) fn put_field_part(&self, out: &mut BytesMut, previous: bool, part: Range<usize>) {
        if self.is_excerpt {
            return out.put_slice(&self.body[..part.len().min(self.body.len())]);
        }
        let encoded = self.encoded(previous);
        let mut start = [EVENTS_TAG; 11];
        encode_varint(encoded.len() as u64, &mut &mut start[1..]);
        let mut field = start[..field_len(encoded.len()) - encoded.len()].chain(encoded);
        field.advance(part.start);
        out.put(field.take(part.len()));
    }

    fn encoded(&self, previous: bool) -> &[u8] {
        debug_assert!(!self.is_excerpt, "an excerpt is sent as a whole event");
        if previous { &self.body } else { &self.body[..self.plain_bytes as usize] }
    }
}

/// A put that creates its key (`create == modified`) has no `prev_kv`. As in etcd, that includes a key
/// that one transaction deletes and puts again.
#[inline]
fn has_previous(version: &VersionRef<'_>) -> bool {
    version.create < version.modified
}

/// The `kv` of a deletion. In etcd, it has only the key and the mod revision.
fn tombstone(key: &[u8], (modified, sub): VersionId) -> VersionRef<'_> {
    VersionRef {
        key,
        value: Value::EMPTY,
        create: Revision::ZERO,
        modified,
        sub,
        version: 0,
        lease: crate::types::LeaseId::NONE,
    }
}

/// The encoded length of a length-delimited field with a one-byte tag.
fn field_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

#[cfg(test)]
mod tests {
    use cored_proto::{etcdserverpb as pb, mvccpb};
    use prost::Message as _;

    use super::*;
    use crate::types::LeaseId;

    fn version<'a>(value: &'a [u8], modified: i64, count: i64, lease: i64) -> VersionRef<'a> {
        VersionRef {
            key: b"key",
            value: Value::Loaded(value),
            create: Revision(modified - count + 1),
            modified: Revision(modified),
            sub: 3,
            version: count,
            lease: LeaseId(lease),
        }
    }

    fn decoded(event: &Event, previous: bool) -> mvccpb::Event {
        let mut bytes = BytesMut::new();
        event.put_field(&mut bytes, previous);
        assert_eq!(bytes.len(), event.field_len(previous));
        pb::WatchResponse::decode(bytes.freeze()).expect("well-formed").events.remove(0)
    }

    #[test]
    fn a_put_decodes_with_prost() {
        let long = vec![7; 300];
        let (now, before) = (version(&long, 1 << 40, 2, -1), version(b"", 9, 1, 0));
        let event = Event::put(&now, Some(&before));
        assert_eq!(event.id(), (Revision(1 << 40), 3));

        let seen = decoded(&event, true);
        let kv = seen.kv.expect("kv is set");
        assert_eq!((kv.key.as_ref(), kv.value.len(), kv.lease), (&b"key"[..], 300, -1));
        assert_eq!((kv.create_revision, kv.mod_revision), ((1 << 40) - 1, 1 << 40));
        assert_eq!(kv.version, 2);
        let prev = seen.prev_kv.expect("requested");
        assert_eq!((prev.mod_revision, prev.version, prev.value.len()), (9, 1, 0));
        assert_eq!(decoded(&event, false).prev_kv, None, "not requested");
        assert!(!Event::put(&now, None).has_previous());
        assert!(!Event::put(&version(b"new", 10, 1, 0), Some(&before)).has_previous());
    }

    #[test]
    fn an_excerpt_has_the_bytes_and_the_length_of_its_event() {
        let store = Store::default();
        let before = version(b"old", 6, 1, 5);
        let deleted = VersionRef { version: 0, ..version(b"", 7, 0, 0) };
        for now in [version(&[7; 130], 7, 2, -1), version(b"", 7, 1, 0), deleted] {
            let event = match now.version {
                0 => Event::delete(now.key, now.modified, now.sub, Some(&before)),
                _ => Event::put(&now, Some(&before)),
            };
            let mut whole = BytesMut::new();
            event.put_field(&mut whole, true);
            for start in 0..whole.len() {
                for len in [0, 1, 7, 1000] {
                    let excerpt = Event::excerpt(&store, now, Some(before), start..start + len);
                    assert_eq!(excerpt.body, whole[start..whole.len().min(start + len)]);
                    assert_eq!((excerpt.id(), excerpt.delete), (event.id(), event.delete));
                    assert_eq!(excerpt.field_len(true), whole.len());
                }
            }
        }
    }

    #[test]
    fn a_delete_has_only_the_key_and_mod_revision() {
        let event = Event::delete(b"key", Revision(7), 1, Some(&version(b"old", 6, 1, 0)));
        let expected = mvccpb::KeyValue {
            key: b"key".to_vec().into(),
            mod_revision: 7,
            ..mvccpb::KeyValue::default()
        };
        let seen = decoded(&event, true);
        assert_eq!(seen.r#type, 1);
        assert_eq!(seen.kv, Some(expected));
        assert_eq!(seen.prev_kv.map(|kv| kv.mod_revision), Some(6));
    }
}
