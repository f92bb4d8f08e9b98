//! Encoding and decoding of peer messages, independent of framing and sockets.
//!
//! See [`fields`](cored_store::redo::fields) for how integers, strings and structs are encoded. To
//! keep releases compatible, tags are never reused and a variant's fields never change.
//!
//! ```text
//! item        layout
//! message     tag (1 byte), then the fields of that variant
//! Raft        tag, lane, kind (1 byte), mask, the integers that the mask selects, context, entries
//! Members     tag, the membership as a redo record
//! Reply       tag, requester, outcome, the number of control records that the sender has applied
//! outcome     on success: 0, revision, body. On failure: the error, whose tag is never 0
//! ```
//!
//! A Raft message's kind is its message type, and its mask says which fields are present. It
//! omits sender and recipient, which the connection implies. Passwords are only ever sent as
//! hashes.

mod raft;

use cored_store::auth::Permit;
use cored_store::format_version::{ERRORS, MESSAGES, REPLIES, REQUESTS, Release};
use cored_store::redo::fields::{Field, Tagged};
use cored_store::redo::{DecodeError, Reader};
use cored_store::txn::Allowance;
use cored_store::{fields, variants};

use crate::engine::{Frontier, PeerMessage, RemoteOrigin};
use crate::lane::{CommittedEntry, Cut, RaftMessage};
use crate::request::{
    Error, HashReply, HistoryEnd, MemberError, RangeReply, Reply, ReplyBody, Request, RequestId,
    StatusReply, TimeToLiveReply,
};
use crate::route::load::Load;

variants! { PeerMessage {
    1 Raft(lane, message as raft),
    2 FetchEntries { lane, term, commit, last },
    3 SendEntries { lane, term, previous, entries, last },
    4 Frontier(frontier),
    5 Forward { requester, request },
    6 Reply { requester, reply as outcome, others },
    7 NeedsCheckpoint { lane, kept },
    8 Members(members),
    9 Token(credentials),
    10 Ping(number),
    11 Pong(number),
    14 Space { is_disk_full, is_memory_full, index_bytes_max },
    15 Load { load, busy_us },
    16 Priority { priority, chosen_ms },
    17 Quota(bytes),
} }

// The tags of requests are in `request::table`.
variants! { ReplyBody {
    1 Range(range),
    2 Put(put),
    3 DeleteRange(delete),
    4 Txn(txn),
    5 Done,
    6 Ttl(ttl_s),
    7 Ttls(ttls),
    8 TimeToLive(lease),
    9 Leases(leases),
    10 Hash(hash),
    11 Alarms(alarms),
    12 Status(status),
    13 Members(members),
    never LargeRange Slice Defragmented CheckpointFailed Roster,
} }

// Tag 0 is reserved for successful responses. The errors after `flat` have no tag of their own:
// each is encoded as the enum that it wraps, so the tags of those enums must differ from these.
variants! { Error {
    5 LeaseExists,
    6 NoSpace,
    7 Corrupt,
    8 TooManyRequests,
    9 NoLeader,
    10 LeaderChanged,
    11 Stopped,
    12 Timeout,
    flat Rejected Member Auth,
    never Invalid,
} }

variants! { MemberError {
    13 Exists,
    14 UrlExists,
    15 NotFound,
    16 NotLearner,
    17 LearnerNotReady,
    18 TooManyLearners,
    19 NotEnoughStarted,
} }

fields! {
    Cut { index, term }
    CommittedEntry { index, term, data }
    Frontier { epoch, at, commits, replicated }
    Load { operations, keys }
    RemoteOrigin { session, core, id }
    Reply { revision, body }
    RangeReply { kvs, more, count }
    TimeToLiveReply { ttl_s, granted_s, keys }
    HashReply { hash, compact_revision, hash_revision }
    StatusReply {
        db_bytes, db_in_use_bytes, raft_term, history_end, raft_applied_index, leader, is_disk_full, has_newer_formats,
        alarms, members,
    }
}

/// A member reports the end of its history only to its own clients. In a peer message, this takes
/// the place of a number that release 0.8 expects.
impl Field for HistoryEnd {
    fn put(&self, out: &mut Vec<u8>) {
        0_u64.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<HistoryEnd, DecodeError> {
        u64::get(from).map(|_| HistoryEnd::Unknown)
    }
}

/// A request's `Allowance`, which limits its response size and its scans, is encoded in six bits of
/// its request number, from this bit up. Request numbers never grow large enough to use those bits.
const ALLOWANCE_SHIFT: u32 = 55;

impl Field for RequestId {
    fn put(&self, out: &mut Vec<u8>) {
        (self.number | u64::from(self.allowance.code()) << ALLOWANCE_SHIFT).put(out);
        self.permit.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<RequestId, DecodeError> {
        let bits = u64::get(from)?;
        let number = bits & !(u64::from(Allowance::CODE_MASK) << ALLOWANCE_SHIFT);
        let allowance = Allowance::from_code((bits >> ALLOWANCE_SHIFT) as u8);
        Ok(RequestId { number, permit: Permit::get(from)?, allowance })
    }
}

/// Encodes a request's result: 0 followed by the reply, or else the error, whose tag is never 0.
mod outcome {
    use super::{DecodeError, Error, Field, Reader, Reply, Tagged};

    pub fn put(outcome: &Result<Reply, Error>, out: &mut Vec<u8>) {
        match outcome {
            Ok(reply) => {
                out.push(0);
                reply.put(out);
            }
            Err(error) => error.put(out),
        }
    }

    pub fn get(from: &mut Reader<'_>) -> Result<Result<Reply, Error>, DecodeError> {
        match from.byte()? {
            0 => Reply::get(from).map(Ok),
            tag => Error::get_fields(tag, from).map(Err),
        }
    }
}

/// Appends a message in a format that `release` can read. Appends nothing for a Raft message of a
/// type that is never sent between members, or for a report of a quota or an archiver that `release`
/// does not know.
pub fn encode(out: &mut Vec<u8>, message: &PeerMessage, release: Release) {
    if let PeerMessage::Raft(_, message) = message
        && !raft::is_sent(message)
    {
        return;
    }
    // A downgrade can begin in the turn that has produced this report.
    if matches!(message, PeerMessage::Quota(_)) && !release.has_cluster_quota() {
        return;
    }
    if matches!(message, PeerMessage::Forward { request: Request::Archiver(_), .. })
        && !release.has_archiver_record()
    {
        return;
    }
    let tag_at = out.len();
    message.put(out);
    release.check(MESSAGES, out[tag_at]);
    match message {
        PeerMessage::Forward { request, .. } => release.check(REQUESTS, request.tag()),
        PeerMessage::Reply { reply: Ok(reply), .. } => {
            release.check(REPLIES, reply.body.tag());
        }
        PeerMessage::Reply { reply: Err(error), .. } => release.check(ERRORS, error.tag()),
        _ => {}
    }
}

/// Decodes a frame sent by member `from` to member `to`, and calls `visit` for each message. Stops
/// at the first message that is malformed or that `visit` rejects.
pub fn decode<E: From<DecodeError>>(
    frame: &[u8],
    from: u64,
    to: u64,
    mut visit: impl FnMut(PeerMessage) -> Result<(), E>,
) -> Result<(), E> {
    let mut reader = Reader::new(frame);
    while !reader.is_at_end() {
        let message = match PeerMessage::get(&mut reader)? {
            PeerMessage::Raft(lane, message) => {
                PeerMessage::Raft(lane, RaftMessage { from, to, ..message })
            }
            message => message,
        };
        visit(message)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
