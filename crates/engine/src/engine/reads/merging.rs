//! Merges the shards' partial results of a read: rows for a range, events for a watcher.

use bytes::{Buf, BytesMut};
use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::VersionId;
use cored_store::txn;
use cored_store::types::Revision;
use cored_store::watch::Event;
use prost::Message as _;

use crate::engine::message::reads::ShardReadReply;
use crate::request::RangeReply;
use crate::shard::{HistoryReply, Rows, encode_kvs};

/// The merged result of a watcher's read.
pub enum WatcherRead {
    /// The next events of the history, and the version ID at which to continue. No event before
    /// that ID is missing. Shards that have read further also contribute events at or after it.
    History(Vec<Event>, VersionId),
    /// The watcher is now registered with all shards in its range. Contains the events that
    /// preceded the registration.
    Registered(Vec<Event>),
    /// The watcher was not registered, because the existing events do not fit in one reply, or have
    /// values that must be read from the disk.
    TooFar,
    /// The watcher's next revision is compacted. Contains the compaction revision.
    Compacted(Revision),
    /// The history that the watcher needs has a corrupt value.
    Corrupt,
}

/// Merges the shards' histories. Each shard may have stopped at a different version ID, so the
/// result is complete only before the lowest of those IDs.
pub fn merge_history(replies: impl Iterator<Item = ShardReadReply>) -> WatcherRead {
    let mut events = Vec::new();
    let mut next = (Revision::MAX, 0);
    let mut too_far = false;
    for reply in replies {
        match reply {
            ShardReadReply::History(HistoryReply { events: mut more, next: until }) => {
                events.append(&mut more);
                next = next.min(until);
            }
            ShardReadReply::TooFar => too_far = true,
            ShardReadReply::Compacted(at) => return WatcherRead::Compacted(at),
            ShardReadReply::Corrupt => return WatcherRead::Corrupt,
            ShardReadReply::Rows(..) | ShardReadReply::WrongOwner => {
                unreachable!("not a history reply")
            }
        }
    }
    if too_far {
        return WatcherRead::TooFar;
    }
    events.sort_by_key(|event: &Event| (event.revision, event.sub));
    WatcherRead::History(events, next)
}

/// Joins the shards' rows, which must be in key order, into one reply with the request's sort order
/// and limit. `count` is the number of keys in the whole range.
pub fn merge_rows(request: &pb::RangeRequest, mut shards: Vec<Rows>, count: i64) -> RangeReply {
    if request.count_only {
        return RangeReply { count, ..RangeReply::default() };
    }
    if txn::is_sorted_or_filtered(request) {
        let mut response = pb::RangeResponse::default();
        for rows in shards {
            // Encoded `kvs` fields are a valid `RangeResponse` without other fields.
            response.merge(rows.kvs.freeze()).expect("encoded by a shard of this member");
        }
        txn::sort_and_limit(request, &mut response);
        let mut kvs = BytesMut::new();
        encode_kvs(&response.kvs, &mut kvs);
        return RangeReply { kvs, more: response.more, count };
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let mut reply = RangeReply { count, ..RangeReply::default() };
    let mut left = if limit == 0 { usize::MAX } else { limit };
    for rows in &mut shards {
        if rows.rows > left {
            let bytes = first_fields_len(&rows.kvs, left);
            rows.kvs.truncate(bytes);
            rows.rows = left;
        }
        left -= rows.rows;
        if reply.kvs.is_empty() {
            reply.kvs = std::mem::take(&mut rows.kvs);
        } else {
            reply.kvs.extend_from_slice(&rows.kvs);
        }
    }
    reply.more = limit > 0 && count > limit as i64;
    reply
}

/// The length in bytes of the first `count` length-delimited fields.
fn first_fields_len(fields: &[u8], count: usize) -> usize {
    let mut rest = fields;
    for _ in 0..count {
        rest.advance(1); // The field's tag.
        let len = prost::decode_length_delimiter(&mut rest).expect("encoded by a shard");
        rest.advance(len);
    }
    fields.len() - rest.len()
}
