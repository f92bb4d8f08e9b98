//! Verifies that a copy has the same history as its source, up to the copy's revision.
//!
//! A source that was rolled back, or an etcd that was restored, has its old identity, and can reach the
//! same revision with the same last change. So each new feed makes two comparisons:
//!
//! 1. **The values that the last 16 revisions have written**, byte by byte, except for revisions that
//!    either side has compacted.
//! 2. **`HashKV`**, which covers all versions, and which both sides maintain. Where the two hashes
//!    cannot be compared, all keys are, byte by byte. The copy is not compacted to make the hashes
//!    comparable, because an impostor could then erase its history.
//!
//! The hash alone is not enough, because it is a CRC-32C. Suppose that an application ends each value in
//! its own CRC-32C. After a restore, it writes the same keys in the same order, with other values of the
//! same lengths, and the hash is the same as before. But a rollback replaces every revision after some
//! point, so the first comparison sees the new values. To pass both, the source must also have repeated
//! each of the compared revisions exactly. Reading all keys each time would take too long for a large
//! source, and a compaction could overtake it.
//!
//! A takeover repeats only the second comparison, before its fence, because its feed has had one connection since the
//! first.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use cored_engine::request::{
    self, HashReply, RangeResult, Request, SLICE_BYTES, Slice, SliceOutput, SliceReply,
};
use cored_proto::etcdserverpb as pb;
use cored_proto::history::{ALL, Changes};
use cored_proto::mvccpb::KeyValue;
use cored_proto::mvccpb::event::EventType;
use cored_store::txn::TxnError;
use cored_store::types::{KeyRange, Revision};
use prost::Message as _;

use super::feed::Session;
use super::replicator::Replicator;
use super::{ClusterIdentity, Environment, Error, Remote};

impl<E: Environment> Replicator<'_, E> {
    /// Compares both clusters at this one's latest revision, and changes neither. Fails with
    /// [`Error::Diverged`] if they differ.
    pub(super) async fn compare(&mut self, source: &impl Session) -> Result<(), Error> {
        let at = self.revision;
        // There is no reliable hash at a compaction's own revision.
        let theirs = match source.hash(at).await {
            Err(Error::Source(error)) if error.is_compacted() => None,
            Err(error) => return Err(error),
            Ok(theirs) if theirs.compact_revision < at.0 => Some(theirs),
            Ok(_) => None,
        };
        if let Some(theirs) = theirs {
            let own: HashReply =
                self.request_engine(Request::HashKv { revision: 0 }).await?.typed().body;
            // Another leader may have imported more in the meantime.
            if own.hash_revision != at.0 {
                return Err(request::Error::NoLeader.into());
            }
            if own.compact_revision.max(0) == theirs.compact_revision.max(0) {
                if own.hash == theirs.hash {
                    return Ok(());
                }
                // A bump of the revision compacts, and leaves an entry without a key in etcd's format,
                // which etcd hashes forever.
                let is_etcd = source.identity().incarnation == ClusterIdentity::ETCD;
                if own.compact_revision <= 0 || !is_etcd {
                    return Err(differs(at));
                }
            }
        }
        let mut first = Some(Bytes::from_static(ALL));
        while let Some(key) = first {
            let (own, next) = self.page(key.clone()).await?;
            compare_page(source, key, next.clone(), &own, at).await?;
            first = next;
        }
        Ok(())
    }

    /// Checks that this cluster has the rows that one revision of the source has written. Deletions
    /// have no value, so they are left to [`Replicator::compare`].
    pub(super) async fn compare_revision(&mut self, changes: Changes) -> Result<(), Error> {
        let at = Revision(changes.revision);
        // A read shows only a revision's last change of each key.
        let mut written = BTreeMap::new();
        for event in changes.events {
            let Some(row) = event.kv else { continue };
            if event.r#type == EventType::Delete as i32 {
                written.remove(&row.key);
            } else {
                written.insert(row.key.clone(), row);
            }
        }
        for (key, theirs) in written {
            match self.row(key, at).await {
                Ok(Some(own)) if own == theirs => {}
                Ok(_) => return Err(differs(at)),
                Err(Error::Own(request::Error::Rejected(TxnError::Compacted))) => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// This cluster's row of `key` at the revision `at`, which it has imported.
    async fn row(&mut self, key: Bytes, at: Revision) -> Result<Option<KeyValue>, Error> {
        let keys = KeyRange::single(&key);
        let range = pb::RangeRequest { key, revision: at.0, serializable: true, ..<_>::default() };
        let kvs = match self.request_engine(Request::Range(range)).await?.typed().body {
            RangeResult::Whole(reply) => reply.kvs,
            RangeResult::Large(large) => {
                let request = Request::Slice(Box::new(large.slice(keys)));
                let slice: SliceReply = self.request_engine(request).await?.typed().body;
                slice.kvs
            }
        };
        Ok(pb::RangeResponse::decode(kvs).expect("the engine has encoded it").kvs.pop())
    }

    /// This cluster's keys from `first` up to the returned key, which is `None` at the end.
    async fn page(&mut self, first: Bytes) -> Result<(Vec<KeyValue>, Option<Bytes>), Error> {
        let request = Request::Slice(Box::new(Slice {
            request: Arc::default(),
            at: self.revision,
            keys: KeyRange { start: first.into(), end: None },
            rows_max: usize::MAX,
            output: SliceOutput::Encoded,
            bytes_max: SLICE_BYTES,
            allows_large_rows: true,
        }));
        let slice: SliceReply = self.request_engine(request).await?.typed().body;
        let rows = pb::RangeResponse::decode(slice.kvs).expect("the engine has encoded them");
        Ok((rows.kvs, slice.next.map(Bytes::from)))
    }
}

/// Checks that `own` is what the source has at `at`, from `key` up to `end` or else to the last key.
/// Fails with [`Error::Diverged`] if not, and with [`Error::Overtaken`] if `at` is compacted.
pub async fn compare_page(
    source: &impl Remote,
    key: Bytes,
    end: Option<Bytes>,
    own: &[KeyValue],
    at: Revision,
) -> Result<(), Error> {
    // With an end, etcd does not count all remaining keys for each page.
    let range = pb::RangeRequest {
        key,
        range_end: end.unwrap_or(ALL.into()),
        limit: own.len() as i64 + 1,
        revision: at.0,
        ..<_>::default()
    };
    match source.call(&range).await {
        Err(Error::Source(error)) if error.is_compacted() => Err(Error::Overtaken(at)),
        Err(error) => Err(error),
        Ok(theirs) if theirs.kvs == own => Ok(()),
        Ok(_) => Err(differs(at)),
    }
}

fn differs(at: Revision) -> Error {
    Error::Diverged(format!("the source has other data at revision {at}; was it restored?"))
}
