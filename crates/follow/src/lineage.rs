//! Whether a source that has compacted past a standby is only further ahead, or has another history.
//!
//! Their common revision is gone, so no hash can tell. But losing writes usually leaves a trace:
//!
//! ```text
//! a restored cored       has another cluster ID
//! a restored etcd        has fewer Raft entries than revisions, because its log starts over
//! a forced cluster       has only one of its members left
//! a recovered cored      has skipped more revisions than any outage has writes
//! an older directory     has used the standby's last revisions for other writes, as its keys show
//! an empty directory     lacks most of the standby's keys
//! ```

use std::sync::Arc;

use bytes::Bytes;
use cored_engine::request::{Reply, Request, Slice, SliceOutput, SliceReply};
use cored_proto::etcdserverpb as pb;
use cored_proto::history::ALL;
use cored_proto::mvccpb::KeyValue;
use cored_store::standby::SourceRecord;
use cored_store::types::{KeyRange, Revision};
use prost::Message as _;

use super::{Error, Remote};

/// A source that is further ahead than this has had its revision raised. `coredctl recover` raises it
/// by ten times as much, and a million writes a second would take a day.
const WRITES_MAX: i64 = 100_000_000_000;

/// Fails with [`Error::Diverged`] unless `source` continues the history of a standby.
///
/// `record` is the standby's, `at` its latest revision, and `engine` serves a request on it.
pub async fn check(
    source: &impl Remote,
    record: &SourceRecord,
    at: Revision,
    engine: impl AsyncFnMut(Request) -> Result<Reply, Error>,
) -> Result<(), Error> {
    check_identity(source, record, at).await?;
    check_keys(source, at, engine).await
}

/// Fails with [`Error::Diverged`] unless `source` is the cluster in `record`, and was neither restored
/// nor forced since revision `at`.
pub(super) async fn check_identity(
    source: &impl Remote,
    record: &SourceRecord,
    at: Revision,
) -> Result<(), Error> {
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
    let status = source.call(&pb::StatusRequest {}).await?;
    if is_restored_etcd(&status) {
        return diverged("it was restored at some time");
    }
    if status.header.unwrap_or_default().revision - at.0 > WRITES_MAX {
        return diverged("its revision was raised by a recovery");
    }
    Ok(())
}

pub(super) fn is_restored_etcd(status: &pb::StatusResponse) -> bool {
    let writes = status.header.unwrap_or_default().revision - Revision::FIRST.0;
    status.cored_version.is_empty() && status.raft_index.cast_signed() < writes
}

/// Fails with [`Error::Diverged`] unless each key that the source had by `at`, and still has, is one
/// of the copy's or a later version of it. At least half of the copy's keys must be left. A few
/// prove nothing, because an application writes the same first keys into any empty store.
async fn check_keys(
    source: &impl Remote,
    at: Revision,
    mut engine: impl AsyncFnMut(Request) -> Result<Reply, Error>,
) -> Result<(), Error> {
    let mut first = Some(Bytes::from_static(ALL));
    let mut own_keys = 0;
    let mut common_keys = 0;
    while let Some(key) = first {
        let (own, next) = rows(engine(page_request(key.clone(), at)).await?);
        own_keys += own.len();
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
            common_keys += theirs.len();
            if !theirs.iter().all(|theirs| continues(theirs, &own, at)) {
                return Err(Error::Diverged(format!("it had other data at revision {at}")));
            }
        }
        first = next;
    }
    if 2 * common_keys < own_keys {
        let why = format!("it has only {common_keys} of this standby's {own_keys} keys");
        return Err(Error::Diverged(why));
    }
    Ok(())
}

/// Reads a page of this member's keys at revision `at`, from `first` on.
pub(super) fn page_request(first: Bytes, at: Revision) -> Request {
    Request::Slice(Box::new(Slice {
        request: Arc::default(),
        at,
        keys: KeyRange { start: first.into(), end: None },
        rows_max: usize::MAX,
        output: SliceOutput::Encoded,
        allows_large_rows: true,
    }))
}

/// The keys in the reply to a [`page_request`], and the first key of the next page.
pub(super) fn rows(reply: Reply) -> (Vec<KeyValue>, Option<Bytes>) {
    let slice: SliceReply = reply.typed().body;
    let rows = pb::RangeResponse::decode(slice.kvs).expect("the engine has encoded them");
    (rows.kvs, slice.next.map(Bytes::from))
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
