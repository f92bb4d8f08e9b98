//! Reads over several shards, at one revision.
//!
//! ```text
//! client's core    Read ─▶ the shards that own keys of the range      ranges, histories, new watchers
//! client's core    merges the parts. Asks again for keys that have moved meanwhile
//!
//! core 0           AskAll ─▶ all cores                                digests, keys of leases
//! each core        All ─▶ core 0                                      for a digest: the next records, again and again
//! ```
//!
//! ```text
//! sharded      ranges, histories, and the status       merging   merges their parts
//! all_shards   on core 0: questions to all shards      queries   on every core: answers them
//! ```

pub mod all_shards;
pub mod merging;
pub mod queries;
pub mod sharded;

use std::sync::Arc;

use cored_proto::etcdserverpb as pb;

use crate::engine::{Effects, Engine};
use crate::keys::{CoreId, KeyRange, LaneId, Revision};
use crate::mvcc::Position;
use crate::order::Pin;
use crate::request::ReadLimits;
use crate::shard::{HistoryReply, Rows, TooLong};
use crate::watch::WatcherId;
use queries::{ShardsQuery, ShardsReply};

/// Reads between cores. They are valid in every epoch.
#[derive(Debug)]
pub enum Message {
    /// Reads from one shard, as a part of an operation.
    Read(PartRead),
    /// The answer to [`Message::Read`].
    ReadReply {
        /// Operation on the receiving core.
        op: u64,
        /// Part of that operation.
        part: usize,
        found: ShardReadReply,
    },
    /// A query to all shards of the receiving core.
    AskAll {
        /// Operation on the sending core.
        op: u64,
        query: ShardsQuery,
    },
    /// The answer to [`Message::AskAll`].
    All {
        /// Operation on the receiving core.
        op: u64,
        found: ShardsReply,
    },
}

/// A part of an operation: reads keys of one shard.
#[derive(Debug)]
pub struct PartRead {
    /// Operation on the sending core.
    pub op: u64,
    /// Part of that operation.
    pub part: usize,
    pub lane: LaneId,
    pub range: KeyRange,
    pub read: ShardRead,
}

/// What to read from one shard.
#[derive(Clone, Debug)]
pub enum ShardRead {
    /// Rows of a range at a revision.
    Range {
        /// The client's request, shared by all parts.
        request: Arc<pb::RangeRequest>,
        /// The revision to read at.
        at: Revision,
        /// Limits for this part of the answer.
        limits: ReadLimits,
    },
    /// The events of a range.
    History {
        /// First position.
        from: Position,
        /// Last revision.
        through: Revision,
        /// Whether events contain the previous version of their key.
        previous: bool,
        /// About how many bytes to return.
        max_bytes: usize,
        /// The history from this revision on is kept, even if it is compacted.
        pin: Option<Pin>,
    },
    /// Registers a watcher: from now on the shard sends it all events. The answer has the existing
    /// events from revision `from` on.
    Register {
        /// The watcher.
        watcher: WatcherId,
        /// First revision.
        from: Revision,
        /// Whether events contain the previous version of their key.
        previous: bool,
        /// As for [`ShardRead::History`].
        pin: Option<Pin>,
    },
}

/// The answer to a [`ShardRead`].
#[derive(Debug)]
pub enum ShardReadReply {
    /// To [`ShardRead::Range`].
    Rows(Result<Rows, TooLong>),
    /// To [`ShardRead::History`] and [`ShardRead::Register`].
    History(HistoryReply),
    /// To [`ShardRead::Register`]: there are too many existing events for one answer. The watcher is
    /// not registered.
    TooFar,
    /// The requested revision is compacted. This is the revision of the last compaction.
    Compacted(Revision),
    /// A damaged block of the checkpoint had to be read.
    Corrupt,
    /// Another shard owns the keys, by the range map of this version.
    WrongOwner(u64),
}

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    let core = &mut engine.core;
    match message {
        // The shards still have revisions above W, which will be removed (R6). The read waits for that.
        Message::Read(part) if core.leaves() => engine.follower.read_later(from, part),
        Message::Read(part) => engine.requests.receive_read(core, from, part, fx),
        Message::ReadReply { op, part, found } => {
            let result = engine.reads.receive(core, op, part, found, fx);
            engine.watches.read_done(core, &mut engine.reads, result, fx);
        }
        Message::AskAll { op, query: ShardsQuery::Stats } => {
            let found = ShardsReply::Stats(engine.stats());
            engine.core.send(from, Message::All { op, found }, fx);
        }
        Message::AskAll { op, query } => engine.queries.receive(core, from, op, query, fx),
        Message::All { op, found: ShardsReply::Stats(stats) } => {
            engine.reads.receive_stats(core, op, stats, fx);
        }
        Message::All { op, found } => {
            engine.coordinate(|it, core| it.query_answered(core, from, op, found, fx));
        }
    }
}
