//! Reads that span several shards at one revision.
//!
//! ```text
//! client's core    Read ─▶ the shards that own keys of the range      ranges, histories, new watchers
//! client's core    merges the parts. Retries for keys that have moved meanwhile
//!
//! core 0           QueryAll ─▶ all cores                              digests, keys of leases
//! each core        All ─▶ core 0                                      for a digest: the next records, repeatedly
//! ```
//!
//! ```text
//! sharded      ranges, histories, and the status       merging   merges their parts
//! all_shards   on core 0: queries to all shards        queries   on every core: serves them
//! ```

pub mod all_shards;
pub mod merging;
pub mod queries;
pub mod sharded;

use std::sync::Arc;

use cored_proto::etcdserverpb as pb;
use cored_store::mvcc::Position;
use cored_store::types::{CoreId, KeyRange, LaneId, Revision};
use cored_store::watch::WatcherId;

use crate::engine::{Effects, Engine};
use crate::order::Pin;
use crate::request::ReadLimits;
use crate::shard::{HistoryReply, RangeTooLarge, Rows};
use queries::{ShardsQuery, ShardsReply};

/// Read messages between cores. Valid in every epoch.
#[derive(Debug)]
pub enum Message {
    Read(PartRead),
    ReadReply {
        /// The operation's ID on the receiver.
        op: u64,
        part: usize,
        found: ShardReadReply,
    },
    /// A query to all of the receiver's shards.
    QueryAll {
        /// The operation's ID on the sender.
        op: u64,
        query: ShardsQuery,
    },
    All {
        /// The operation's ID on the receiver.
        op: u64,
        found: ShardsReply,
    },
}

/// One shard's part of a read operation.
#[derive(Debug)]
pub struct PartRead {
    /// The operation's ID on the sender.
    pub op: u64,
    pub part: usize,
    pub lane: LaneId,
    pub range: KeyRange,
    pub read: ShardRead,
}

/// What to read from one shard.
#[derive(Clone, Debug)]
pub enum ShardRead {
    Range {
        /// The client's request, shared by all parts.
        request: Arc<pb::RangeRequest>,
        at: Revision,
        /// Limits for this part of the response.
        limits: ReadLimits,
    },
    History {
        from: Position,
        /// The last revision, inclusive.
        through: Revision,
        previous: bool,
        /// Soft limit on the size of the reply.
        max_bytes: usize,
        /// Keeps the history from this revision on, even if it is compacted.
        pin: Option<Pin>,
    },
    /// Registers a watcher, so that the shard sends it all future events. The reply contains the
    /// existing events from revision `from` on.
    Register {
        watcher: WatcherId,
        from: Revision,
        previous: bool,
        /// As for [`ShardRead::History`].
        pin: Option<Pin>,
    },
}

/// The reply to a [`ShardRead`].
#[derive(Debug)]
pub enum ShardReadReply {
    Rows(Result<Rows, RangeTooLarge>),
    /// For [`ShardRead::History`] and [`ShardRead::Register`].
    History(HistoryReply),
    /// For [`ShardRead::Register`]: the existing events do not fit in one reply, so the watcher was
    /// not registered.
    TooFar,
    /// The requested revision is compacted. Contains the compaction revision.
    Compacted(Revision),
    Corrupt,
    /// Another shard owns the keys as of this range map version.
    WrongOwner(u64),
}

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    let core = &mut engine.core;
    match message {
        // The shards still hold revisions above W. Defer the read until they are removed (R7).
        Message::Read(part) if core.is_leaving() => engine.follower.read_later(from, part),
        Message::Read(part) => engine.requests.receive_read(core, from, part, fx),
        Message::ReadReply { op, part, found } => {
            let result = engine.reads.receive(core, op, part, found, fx);
            engine.watches.read_done(core, &mut engine.reads, result, fx);
        }
        Message::QueryAll { op, query: ShardsQuery::Stats } => {
            let found = ShardsReply::Stats(engine.stats());
            engine.core.send(from, Message::All { op, found }, fx);
        }
        Message::QueryAll { op, query } => engine.queries.receive(core, from, op, query, fx),
        Message::All { op, found: ShardsReply::Stats(stats) } => {
            engine.reads.receive_stats(core, op, stats, fx);
        }
        Message::All { op, found } => {
            engine.coordinate(|it, core| it.on_query_reply(core, from, op, found, fx));
        }
    }
}
