//! Verifies that a copy has the same history as its source, up to the copy's revision.
//!
//! A source that was rolled back, or an etcd that was restored, has its old identity, and can reach the same revision with
//! the same last change. Only a checksum of everything tells, and `HashKV` is one that both sides
//! maintain. Where the two hashes cannot be compared, all keys are.

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_proto::history::ALL;
use cored_proto::mvccpb::KeyValue;
use cored_store::types::Revision;

use super::feed::Session;
use super::{Error, Remote};

/// The copy, which does not change during a verification.
#[expect(async_fn_in_trait, reason = "everything runs in one task")]
pub trait Replica {
    /// Compacts at `revision`, unless it cannot, or already has at that or a later one.
    async fn compact(&mut self, revision: i64) -> Result<(), Error>;

    /// `HashKV` at the latest revision, and the compaction revision.
    async fn hash(&mut self) -> Result<(u32, i64), Error>;

    async fn is_etcd(&mut self) -> Result<bool, Error>;

    /// The keys from `first` up to the returned key, which is `None` at the end.
    async fn page(&mut self, first: Bytes) -> Result<(Vec<KeyValue>, Option<Bytes>), Error>;
}

/// Compares both at `at`, the copy's latest revision. Fails with [`Error::Diverged`] if they differ.
pub async fn verify(
    source: &impl Session,
    copy: &mut impl Replica,
    at: Revision,
) -> Result<(), Error> {
    // There is no reliable hash at a compaction's own revision.
    let theirs = match source.hash(at).await {
        Err(Error::Source(error)) if error.is_compacted() => None,
        Err(error) => return Err(error),
        Ok(theirs) if theirs.compact_revision < at.0 => Some(theirs),
        Ok(_) => None,
    };
    if let Some(pb::HashKvResponse { hash, compact_revision, .. }) = theirs {
        if compact_revision > 0 {
            copy.compact(compact_revision).await?;
        }
        let (own, compacted) = copy.hash().await?;
        if compacted.max(0) == compact_revision.max(0) {
            if own == hash {
                return Ok(());
            }
            // A bump of the revision compacts, and leaves an entry without a key in etcd's format,
            // which etcd hashes forever.
            let status = source.call(&pb::StatusRequest {}).await?;
            let has_etcd = status.cored_version.is_empty() || copy.is_etcd().await?;
            if compacted <= 0 || !has_etcd {
                return Err(differs(at));
            }
        }
    }
    let mut first = Some(Bytes::from_static(ALL));
    while let Some(key) = first {
        let (own, next) = copy.page(key.clone()).await?;
        compare_page(source, key, next.clone(), &own, at).await?;
        first = next;
    }
    Ok(())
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
