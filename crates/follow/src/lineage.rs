//! Whether a source that has compacted past a standby is only further ahead, or has another history.
//!
//! Their common revision is gone, so no hash can tell. But every way to lose writes leaves a trace:
//!
//! ```text
//! a restored cored       has another cluster ID
//! a restored etcd        has fewer Raft entries than revisions, because its log starts over
//! a forced cluster       has only one of its members left
//! an older directory     has used the standby's last revisions for other writes, as its keys show
//! ```

use bytes::Bytes;
use cored_proto::etcdserverpb as pb;
use cored_proto::history::ALL;
use cored_proto::mvccpb::KeyValue;
use cored_store::standby::SourceRecord;
use cored_store::types::Revision;

use super::verify::Replica;
use super::{Error, Remote};

/// Fails with [`Error::Diverged`] unless `source` is the cluster in `record`, and was neither restored
/// nor forced since.
pub async fn check_identity(source: &impl Remote, record: &SourceRecord) -> Result<(), Error> {
    let diverged = |why: &str| Err(Error::Diverged(why.to_owned()));
    let listed = source.call(&pb::MemberListRequest { linearizable: true }).await?;
    if record.members.is_empty() || record.members.iter().any(|member| member.id == 0) {
        return diverged("its members were not recorded");
    }
    if listed.header.unwrap_or_default().cluster_id != record.cluster_id {
        return diverged("it is another cluster");
    }
    let is_left = |old: &&pb::Member| listed.members.iter().any(|new| new.id == old.id);
    if record.members.iter().filter(is_left).count() < record.members.len().min(2) {
        return diverged("it has lost its members");
    }
    if is_restored_etcd(&source.call(&pb::StatusRequest {}).await?) {
        return diverged("it was restored at some time");
    }
    Ok(())
}

pub(super) fn is_restored_etcd(status: &pb::StatusResponse) -> bool {
    let writes = status.header.unwrap_or_default().revision - Revision::FIRST.0;
    status.cored_version.is_empty() && status.raft_index.cast_signed() < writes
}

/// Fails with [`Error::Diverged`] unless each key that the source had by `at`, and still has, is one
/// of the copy's or a later version of it. There must be such a key, unless the copy has none. `at`
/// is the copy's latest revision.
pub(super) async fn check_keys(
    source: &impl Remote,
    copy: &mut impl Replica,
    at: Revision,
) -> Result<(), Error> {
    let mut first = Some(Bytes::from_static(ALL));
    let mut has_own_keys = false;
    let mut has_common_keys = false;
    while let Some(key) = first {
        let (own, next) = copy.page(key.clone()).await?;
        has_own_keys |= !own.is_empty();
        let old = pb::RangeRequest {
            key,
            range_end: next.clone().unwrap_or(ALL.into()),
            limit: own.len() as i64 + 1,
            max_create_revision: at.0,
            ..<_>::default()
        };
        // Later values can have any size, and prove nothing.
        let changed =
            pb::RangeRequest { min_mod_revision: at.0 + 1, keys_only: true, ..old.clone() };
        let unchanged = pb::RangeRequest { max_mod_revision: at.0, ..old };
        for range in [unchanged, changed] {
            let theirs = source.call(&range).await?.kvs;
            has_common_keys |= !theirs.is_empty();
            if !theirs.iter().all(|theirs| continues(theirs, &own, at)) {
                return Err(Error::Diverged(format!("it had other data at revision {at}")));
            }
        }
        first = next;
    }
    if has_own_keys && !has_common_keys {
        return Err(Error::Diverged("it has none of this standby's keys".to_owned()));
    }
    Ok(())
}

fn continues(theirs: &KeyValue, own: &[KeyValue], at: Revision) -> bool {
    let Ok(found) = own.binary_search_by(|kv| kv.key.cmp(&theirs.key)) else { return false };
    let own = &own[found];
    if theirs.mod_revision <= at.0 {
        return theirs == own;
    }
    // Each later version has taken a later revision.
    let possible = 1..=theirs.mod_revision - at.0;
    theirs.create_revision == own.create_revision
        && possible.contains(&(theirs.version - own.version))
}
