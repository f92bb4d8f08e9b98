//! One change of one key. It is encoded once, and the bytes are copied into the response of each watcher.

use bytes::{BufMut, Bytes, BytesMut};
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::keys::Revision;
use crate::mvcc::{Position, VersionRef};

/// `WatchResponse.events`: field 11, length-delimited.
const EVENTS_TAG: u8 = 11 << 3 | 2;
/// `Event.type`: field 1, varint; followed by the type's number.
const TYPE_DELETE: [u8; 2] = [1 << 3, 1];
/// `Event.kv` and `Event.prev_kv`: fields 2 and 3, length-delimited.
const KV_TAG: u8 = 2 << 3 | 2;
const PREV_KV_TAG: u8 = 3 << 3 | 2;

/// One change. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// The revision of the change.
    pub revision: Revision,
    /// Its sub-revision.
    pub sub: u32,
    /// Whether the key was deleted.
    pub delete: bool,
    /// Whether the `prev_kv` that a watcher asks for may be missing, because a block of the checkpoint is damaged.
    pub lacks_previous: bool,
    /// An encoded `mvccpb.Event`: type and `kv` in the first `plain_bytes`, then `prev_kv` if there is
    /// one. So the event without `prev_kv` is a prefix of these bytes.
    body: Bytes,
    plain_bytes: u32,
}

impl Event {
    /// A put; `before` is the live version that it replaced, if a watcher asks for it.
    #[must_use]
    pub fn put(version: &VersionRef<'_>, before: Option<&VersionRef<'_>>) -> Event {
        // If a transaction deletes a key and writes it again, the event has no `prev_kv`, as in etcd.
        let before = before.filter(|_| version.create < version.modified);
        Event::new(version, false, before)
    }

    /// A deletion; `before` is the last live version of the key, if a watcher asks for it.
    #[must_use]
    pub fn delete(
        key: &[u8],
        revision: Revision,
        sub: u32,
        before: Option<&VersionRef<'_>>,
    ) -> Event {
        // In etcd's event of a deletion, `kv` has only the key and the modified revision.
        let gone = VersionRef {
            key,
            value: b"",
            create: Revision::ZERO,
            modified: revision,
            sub,
            version: 0,
            lease: crate::keys::LeaseId::NONE,
        };
        Event::new(&gone, true, before)
    }

    /// Stands for the events of a large revision, which watchers read from the history (R16). Its position is after all
    /// of them. Never sent to a client.
    #[must_use]
    pub fn placeholder(revision: Revision) -> Event {
        let (sub, body) = (u32::MAX, Bytes::new());
        Event { revision, sub, delete: false, lacks_previous: false, body, plain_bytes: 0 }
    }

    /// Whether this is an [`Event::placeholder`].
    #[must_use]
    pub fn is_placeholder(&self) -> bool {
        self.sub == u32::MAX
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
        Event {
            revision: version.modified,
            sub: version.sub,
            delete,
            lacks_previous: false,
            body: body.freeze(),
            plain_bytes: u32::try_from(plain_bytes).expect("keys and values are bounded"),
        }
    }

    /// The position of the change in the order of all changes.
    #[must_use]
    pub fn position(&self) -> Position {
        (self.revision, self.sub)
    }

    /// About how much memory the event takes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.body.len() + size_of::<Event>()
    }

    /// Whether the event has a `prev_kv`.
    #[must_use]
    pub fn has_previous(&self) -> bool {
        self.body.len() > self.plain_bytes as usize
    }

    /// The length of the event as a field of a `WatchResponse`.
    #[must_use]
    pub fn field_len(&self, previous: bool) -> usize {
        field_len(self.part(previous).len())
    }

    /// Writes the event as a field of a `WatchResponse`, with `prev_kv` if `previous` is set and it has one.
    /// `out` must have room for [`Event::field_len`].
    #[inline]
    pub fn put_field(&self, out: &mut BytesMut, previous: bool) {
        let part = self.part(previous);
        out.put_u8(EVENTS_TAG);
        encode_varint(part.len() as u64, out);
        out.put_slice(part);
    }

    fn part(&self, previous: bool) -> &[u8] {
        if previous { &self.body } else { &self.body[..self.plain_bytes as usize] }
    }
}

/// The length of a field with `bytes` bytes: a tag of one byte, their length, the bytes.
fn field_len(bytes: usize) -> usize {
    1 + encoded_len_varint(bytes as u64) + bytes
}

#[cfg(test)]
mod tests {
    use cored_proto::{etcdserverpb as pb, mvccpb};
    use prost::Message as _;

    use super::*;
    use crate::keys::LeaseId;

    fn version<'a>(value: &'a [u8], modified: i64, count: i64, lease: i64) -> VersionRef<'a> {
        VersionRef {
            key: b"key",
            value,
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
    fn a_put_is_what_prost_makes_of_it() {
        let long = vec![7; 300];
        let (now, before) = (version(&long, 1 << 40, 2, -1), version(b"", 9, 1, 0));
        let event = Event::put(&now, Some(&before));
        assert_eq!(event.position(), (Revision(1 << 40), 3));

        let seen = decoded(&event, true);
        let kv = seen.kv.expect("always there");
        assert_eq!((kv.key.as_ref(), kv.value.len(), kv.lease), (&b"key"[..], 300, -1));
        assert_eq!((kv.create_revision, kv.mod_revision), ((1 << 40) - 1, 1 << 40));
        assert_eq!(kv.version, 2);
        let prev = seen.prev_kv.expect("asked for");
        assert_eq!((prev.mod_revision, prev.version, prev.value.len()), (9, 1, 0));
        assert_eq!(decoded(&event, false).prev_kv, None, "not asked for");
        assert!(!Event::put(&now, None).has_previous());
        assert!(!Event::put(&version(b"new", 10, 1, 0), Some(&before)).has_previous());
    }

    #[test]
    fn a_deletion_shows_key_and_modified_revision_alone() {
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
