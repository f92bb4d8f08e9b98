//! On the core of lane 0: operations over all shards.
//!
//! While a range moves, some of its keys are in no shard, so these operations and range moves
//! exclude each other; see [`Coordinator`](crate::engine::coordinator::Coordinator).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;

use super::Message;
use super::queries::{LeasedSearch, ShardsQuery, ShardsReply};
use crate::engine::{Core, Effects, Origin};
use crate::keys::{CoreId, LeaseId, Revision};
use crate::mvcc::{Digest, Position};
use crate::request::{Answer, Error, Import, Reply};
use crate::txn::Refusal;

/// An operation over all shards. It may have to wait for the end of a move.
#[derive(Debug)]
pub enum ShardsOperation {
    /// End the leases that wait for their end.
    EndLeases,
    /// Write revisions of another cluster.
    Import { import: Box<Import>, origin: Origin },
    /// Return the remaining time of a lease and its keys.
    KeysOf { lease: LeaseId, granted_s: i64, ttl_s: i64, origin: Origin },
    /// Return whether leases have any of some keys.
    Search { search: Arc<LeasedSearch>, origin: Origin },
    /// Compute the digest at revision `at`. `kept_at` is the same revision, or that of the last
    /// compaction if no key has a value at `at`; see [`HashWalk::new`](crate::mvcc::HashWalk::new).
    Hash { at: Revision, kept_at: Revision, origin: Origin },
}

/// The operations that run or wait.
#[derive(Default)]
pub struct ShardsOperations {
    pub running: usize,
    /// Those that wait until a move has ended.
    pub waiting: VecDeque<ShardsOperation>,
    /// The running ones that only read.
    reads: BTreeMap<u64, ShardsRead>,
}

/// A read of all shards in progress.
struct ShardsRead {
    operation: ShardsOperation,
    /// The revision at which the answer is exact.
    at: Revision,
    missing: u16,
    keys: Vec<Bytes>,
    found: bool,
    records: Vec<(Position, Bytes)>,
    compacted: Revision,
    /// Per core the position before which its records have arrived.
    reached: Vec<Position>,
    digest: Digest,
    /// Whether any key has a value at the revision of the digest.
    live: bool,
    /// Whether a damaged block had to be read.
    corrupt: bool,
    /// Whether another core has applied a newer compaction. On a follower, it can do so before this
    /// core.
    overtaken: bool,
}

/// Whether an operation has ended. Then a range that waits for that may move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationProgress {
    /// The operation waits for a shard or for the log.
    Waits,
    Ended,
}

impl ShardsOperations {
    /// Whether a digest is being computed.
    pub fn has_digest(&self) -> bool {
        self.reads.values().any(|read| matches!(read.operation, ShardsOperation::Hash { .. }))
    }

    /// The epoch has ended: forgets the operations that wait, and the end of leases. Reads continue.
    pub fn leave(&mut self) {
        self.waiting.clear();
        self.running = self.reads.len();
    }

    /// The digest that a client wants at a revision, or at the current one for 0. `None` if the
    /// client has its answer already.
    pub fn hash(core: &mut Core, origin: Origin, revision: i64) -> Option<ShardsOperation> {
        let watermark = core.order.watermark();
        let compact_revision = core.control.compacted.0;
        let answer = match revision {
            0 => return Some(ShardsOperation::Hash { at: watermark, kept_at: watermark, origin }),
            ..0 => {
                // There are no versions at negative revisions.
                let hash = Digest::new().value();
                Ok(Reply::Hash { hash, compact_revision, hash_revision: revision })
            }
            at if at > watermark.0 => Err(Refusal::FutureRevision.into()),
            at if at < compact_revision => Err(Refusal::Compacted.into()),
            at => {
                let at = Revision(at);
                return Some(ShardsOperation::Hash { at, kept_at: at, origin });
            }
        };
        core.answer_state(origin, answer);
        None
    }

    /// Begins an operation that only reads.
    pub fn begin_read(
        &mut self,
        core: &mut Core,
        operation: ShardsOperation,
        fx: &mut Effects,
    ) -> OperationProgress {
        let watermark = core.order.watermark();
        let query = match &operation {
            ShardsOperation::KeysOf { lease, .. } => ShardsQuery::KeysOf(*lease, watermark),
            ShardsOperation::Search { search, .. } => ShardsQuery::Search(Arc::clone(search)),
            ShardsOperation::Hash { at, kept_at, origin } => {
                return self.begin_digest(core, *at, *kept_at, *origin, fx);
            }
            ShardsOperation::EndLeases | ShardsOperation::Import { .. } => {
                unreachable!("it does not only read")
            }
        };
        self.ask_all(core, operation, watermark, query, fx);
        OperationProgress::Waits
    }

    fn begin_digest(
        &mut self,
        core: &mut Core,
        at: Revision,
        kept_at: Revision,
        origin: Origin,
        fx: &mut Effects,
    ) -> OperationProgress {
        let compacted = core.control.compacted;
        if at < compacted {
            // The revision was compacted while the digest waited.
            core.answer_state(origin, Err(Error::Refused(Refusal::Compacted)));
            return OperationProgress::Ended;
        }
        let query = ShardsQuery::Records { at, kept_at, compacted };
        self.ask_all(core, ShardsOperation::Hash { at, kept_at, origin }, at, query, fx);
        OperationProgress::Waits
    }

    fn ask_all(
        &mut self,
        core: &mut Core,
        operation: ShardsOperation,
        at: Revision,
        query: ShardsQuery,
        fx: &mut Effects,
    ) {
        let op = core.new_operation();
        let read = ShardsRead {
            operation,
            at,
            missing: core.core_count,
            keys: Vec::new(),
            found: false,
            records: Vec::new(),
            compacted: core.control.compacted,
            reached: vec![(Revision::ZERO, 0); usize::from(core.core_count)],
            digest: Digest::new(),
            live: false,
            corrupt: false,
            overtaken: false,
        };
        self.reads.insert(op, read);
        core.send_to_all(|| Message::AskAll { op, query: query.clone() }, fx);
    }

    /// Processes the answer of one core.
    pub fn receive(
        &mut self,
        core: &mut Core,
        from: CoreId,
        op: u64,
        found: ShardsReply,
        fx: &mut Effects,
    ) -> OperationProgress {
        let read = self.reads.get_mut(&op).expect("a read in progress");
        read.missing -= 1;
        match found {
            ShardsReply::Keys(mut keys) => read.keys.append(&mut keys),
            ShardsReply::Found(found) => read.found |= found,
            ShardsReply::Records { mut records, next, live } => {
                read.records.append(&mut records);
                read.live |= live;
                read.reached[usize::from(from.0)] = next;
            }
            ShardsReply::Corrupt => read.corrupt = true,
            ShardsReply::Compacted => read.overtaken = true,
            ShardsReply::Stats(_) => unreachable!("`ShardedReads` takes them"),
        }
        if read.missing > 0 {
            return OperationProgress::Waits;
        }
        match read.operation {
            ShardsOperation::Hash { at, kept_at, origin } => {
                self.continue_digest(core, op, at, kept_at, origin, fx)
            }
            _ => self.end_read(core, op, fx),
        }
    }

    /// All cores have answered: continues the digest, or answers the client.
    fn continue_digest(
        &mut self,
        core: &mut Core,
        op: u64,
        at: Revision,
        kept_at: Revision,
        origin: Origin,
        fx: &mut Effects,
    ) -> OperationProgress {
        let read = self.reads.get_mut(&op).expect("a read in progress");
        // A core that knows of a compaction may remove versions that the digest needs.
        let overtaken = read.overtaken || core.control.compacted > read.compacted;
        if read.corrupt || overtaken {
            let corrupt = read.corrupt;
            self.reads.remove(&op);
            core.send_to_all(|| Message::AskAll { op, query: ShardsQuery::Forget }, fx);
            if !corrupt {
                return self.begin_digest(core, at, at, origin, fx);
            }
            core.respond(origin, Err(Error::Corrupt), fx);
            return OperationProgress::Ended;
        }
        let next = read.reached.iter().copied().min().expect("there is a core");
        read.records.sort_unstable_by_key(|(position, _)| *position);
        let complete = read.records.partition_point(|(position, _)| *position < next);
        for (_, bytes) in read.records.drain(..complete) {
            read.digest.add(&bytes);
        }
        let compacted = read.compacted;
        if next.0 <= at {
            // Ask only the cores that are furthest behind, so that the records of the others do not
            // accumulate here.
            let behind = (0..).map(CoreId).zip(&read.reached).filter(|(_, it)| **it == next);
            let behind: Vec<CoreId> = behind.map(|(core, _)| core).collect();
            read.missing = behind.len() as u16;
            for to in behind {
                let query = ShardsQuery::Records { at, kept_at, compacted };
                core.send(to, Message::AskAll { op, query }, fx);
            }
            return OperationProgress::Waits;
        }
        if !read.live && kept_at == at && (Revision::FIRST..at).contains(&compacted) {
            self.reads.remove(&op);
            return self.begin_digest(core, at, compacted, origin, fx);
        }
        let (hash, compact_revision) = (read.digest.value(), compacted.0);
        self.reads.remove(&op);
        let reply = Reply::Hash { hash, compact_revision, hash_revision: at.0 };
        // As in etcd, the header has the current revision. The revision of the digest is in the
        // reply.
        let revision = core.order.watermark();
        core.respond(origin, Ok(Answer { revision, reply }), fx);
        OperationProgress::Ended
    }

    /// All cores have answered: answers the client.
    fn end_read(&mut self, core: &mut Core, op: u64, fx: &mut Effects) -> OperationProgress {
        let mut read = self.reads.remove(&op).expect("a read in progress");
        match read.operation {
            ShardsOperation::KeysOf { .. } if core.control.compacted > read.at => {
                // The keys at that revision may be incomplete, so they are read at a newer one.
                return self.begin_read(core, read.operation, fx);
            }
            ShardsOperation::KeysOf { granted_s, ttl_s, origin, .. } => {
                read.keys.sort_unstable();
                let reply = Reply::TimeToLive { ttl_s, granted_s, keys: read.keys };
                core.respond(origin, Ok(Answer { revision: read.at, reply }), fx);
            }
            ShardsOperation::Search { search, origin } => {
                let refusal = search.forbidden.why;
                let answer = if read.found { Err(refusal.into()) } else { Ok(Reply::Done) };
                core.answer_state(origin, answer);
            }
            ShardsOperation::Hash { .. }
            | ShardsOperation::EndLeases
            | ShardsOperation::Import { .. } => {
                unreachable!("they end elsewhere")
            }
        }
        OperationProgress::Ended
    }
}
