//! Operations over all shards, run by the coordinator. This file implements those that only read:
//! listing a lease's keys, and computing the digest, the hash that `HashKV` returns.
//! Each input of that hash is one encoded version.
//!
//! While a range is moving, some of its keys are in no shard, so these operations wait for the move
//! to finish. Conversely, the leader starts no move while such an operation runs. A follower cannot
//! delay a move, so it restarts its digests instead.

use std::collections::{BTreeMap, VecDeque};
use std::mem::discriminant;

use bytes::Bytes;
use cored_store::mvcc::{Digest, VersionId};
use cored_store::probe::{probe, probe_if};
use cored_store::txn::TxnError;
use cored_store::types::{CoreId, LeaseId, Revision};

use crate::engine::message::reads::{DigestBasis, Message, ShardsQuery, ShardsReply};
use crate::engine::{core::Core, message::Origin, turn::Effects};
use crate::request::{Error, HashReply, Import, Reply, ReplyBody, TimeToLiveReply};

/// How many digests run at a time. Each holds a batch of values on every core.
const DIGESTS_MAX: usize = 2;

/// An operation over all shards. It may have to wait for a move to finish.
#[derive(Debug)]
pub enum ShardsOperation {
    /// Revoke the queued leases.
    EndLeases,
    /// Import revisions from the source cluster.
    Import { import: Box<Import>, origin: Origin },
    /// Return a lease's remaining TTL and its keys.
    KeysOf { lease: LeaseId, granted_s: i64, ttl_s: i64, origin: Origin },
    /// Compute a digest.
    Hash(DigestRequest),
}

#[derive(Clone, Copy, Debug)]
pub struct DigestRequest {
    at: Revision,
    /// Selects among the versions at or below the compaction revision. Such a version is hashed
    /// only if it is its key's live version at `kept_at`. Normally `kept_at` equals `at`. If no key
    /// turns out to be live at `at`, the digest starts over with the compaction revision here; see
    /// [`HashWalk::new`](cored_store::mvcc::HashWalk::new).
    kept_at: Revision,
    /// Whether the client asked for the current revision. If `at` is compacted meanwhile, the
    /// digest then restarts at a later revision instead of failing.
    is_current: bool,
    /// The initial state of the hash, before any input is added.
    empty: Digest,
    origin: Origin,
}

/// The running and queued operations over all shards.
#[derive(Default)]
pub struct ShardsOperations {
    /// The number of running operations, including those that write.
    pub running: usize,
    /// Operations waiting for a move, or for others of their kind, to finish.
    pub waiting: VecDeque<ShardsOperation>,
    /// The running read-only operations, by operation ID.
    reads: BTreeMap<u64, ShardsRead>,
}

/// A running read-only operation, with what the cores have replied so far. Each kind of operation
/// uses only some of the fields.
struct ShardsRead {
    operation: ShardsOperation,
    /// The revision at which the keys are listed or the digest is computed.
    at: Revision,
    /// The number of queried cores that have not replied yet.
    missing: u16,
    keys: Vec<Bytes>,
    /// The inputs that are not hashed yet, because another core may still send earlier ones.
    inputs: Vec<(VersionId, Bytes)>,
    /// The [`digest_basis`] when the read started.
    began: DigestBasis,
    /// For each core, the version ID before which all its inputs have arrived.
    reached: Vec<VersionId>,
    digest: Digest,
    /// Whether any key is live at the digest's revision. The cores report this only if there was a
    /// compaction below that revision.
    live: bool,
    corrupt: bool,
    /// Whether a core has found too many keys to list.
    is_too_large: bool,
}

/// A list up to this size needs no loan, so a running deletion cannot make it fail.
const GUARANTEED_BYTES: usize = 2 << 20;

/// Whether the member has the memory to list `keys`, and then to encode and send them.
pub fn can_list<'a>(core: &Core, keys: impl Iterator<Item = &'a [u8]>) -> bool {
    // Estimate the memory of each key as its length plus the overhead of two `Bytes` handles.
    let bytes: usize = keys.map(|key| key.len() + 2 * size_of::<Bytes>()).sum();
    // The response is a second copy, and its JSON a third.
    bytes <= GUARANTEED_BYTES || 3 * bytes as u64 <= core.order.usage().memory.unused_bytes()
}

/// This core's compaction revision and range map version. A digest restarts if either changes.
pub fn digest_basis(core: &Core) -> DigestBasis {
    DigestBasis { compacted: core.control.compacted, map_version: core.control.map.version() }
}

/// Whether an operation has finished, which may unblock a range move.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OperationProgress {
    /// The operation is waiting for a shard or the log.
    Waits,
    Ended,
}

impl ShardsOperations {
    pub fn has_digest(&self) -> bool {
        self.reads.values().any(|read| matches!(read.operation, ShardsOperation::Hash(_)))
    }

    /// Whether `operation` must wait for others of its kind, which hold memory while they run.
    pub fn is_at_capacity(&self, operation: &ShardsOperation) -> bool {
        let running_max = match operation {
            ShardsOperation::Hash(_) => DIGESTS_MAX,
            ShardsOperation::KeysOf { .. } => 1,
            _ => return false,
        };
        let is_alike =
            |read: &&ShardsRead| discriminant(&read.operation) == discriminant(operation);
        self.reads.values().filter(is_alike).count() >= running_max
    }

    /// Called when this member steps down. Drops the queued operations, and stops counting the
    /// running ones that write. The running reads continue.
    pub fn leave(&mut self) {
        self.waiting.clear();
        self.running = self.reads.len();
    }

    /// Returns the operation that computes the digest at `revision` (0 means current). If the
    /// revision is negative, compacted or in the future, replies to the client instead and returns
    /// `None`.
    pub fn hash(
        core: &mut Core,
        origin: Origin,
        revision: i64,
        empty: Digest,
    ) -> Option<ShardsOperation> {
        let watermark = core.revision();
        let compact_revision = core.control.compacted.0;
        let reply = match revision {
            ..0 => {
                // There are no versions at negative revisions.
                let hash = empty.value();
                Ok(ReplyBody::Hash(HashReply { hash, compact_revision, hash_revision: revision }))
            }
            at if at > watermark.0 => Err(TxnError::FutureRevision.into()),
            at if at != 0 && at < compact_revision => Err(TxnError::Compacted.into()),
            at => {
                let is_current = at == 0;
                let at = if is_current { watermark } else { Revision(at) };
                let request = DigestRequest { at, kept_at: at, is_current, empty, origin };
                return Some(ShardsOperation::Hash(request));
            }
        };
        core.reply_state(origin, reply);
        None
    }

    /// Starts a read-only operation.
    pub fn begin_read(
        &mut self,
        core: &mut Core,
        operation: ShardsOperation,
        fx: &mut Effects,
    ) -> OperationProgress {
        let watermark = core.revision();
        let query = match &operation {
            ShardsOperation::KeysOf { lease, .. } => ShardsQuery::KeysOf(*lease, watermark),
            ShardsOperation::Hash(request) => return self.begin_digest(core, *request, fx),
            ShardsOperation::EndLeases | ShardsOperation::Import { .. } => {
                unreachable!("not a read-only operation")
            }
        };
        self.query_all(core, operation, watermark, query, fx);
        OperationProgress::Waits
    }

    fn begin_digest(
        &mut self,
        core: &mut Core,
        mut request: DigestRequest,
        fx: &mut Effects,
    ) -> OperationProgress {
        // The revision may have been compacted while the digest was queued or running.
        if request.at < core.control.compacted {
            if !request.is_current {
                core.reply_state(request.origin, Err(Error::Rejected(TxnError::Compacted)));
                return OperationProgress::Ended;
            }
            probe("a compaction overtakes the current revision of a digest");
            request.at = core.revision();
            request.kept_at = core.revision();
        }
        let DigestRequest { at, kept_at, .. } = request;
        let query = ShardsQuery::DigestInputs { at, kept_at, began: digest_basis(core) };
        self.query_all(core, ShardsOperation::Hash(request), at, query, fx);
        OperationProgress::Waits
    }

    fn query_all(
        &mut self,
        core: &mut Core,
        operation: ShardsOperation,
        at: Revision,
        query: ShardsQuery,
        fx: &mut Effects,
    ) {
        let op = core.new_operation();
        let digest = match &operation {
            ShardsOperation::Hash(request) => request.empty,
            _ => Digest::hash_kv(),
        };
        let read = ShardsRead {
            operation,
            at,
            missing: core.core_count,
            keys: Vec::new(),
            inputs: Vec::new(),
            began: digest_basis(core),
            reached: vec![(Revision::ZERO, 0); usize::from(core.core_count)],
            digest,
            live: false,
            corrupt: false,
            is_too_large: false,
        };
        self.reads.insert(op, read);
        core.send_to_all(|| Message::QueryAll { op, query: query.clone() }, fx);
    }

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
            ShardsReply::TooManyKeys => read.is_too_large = true,
            ShardsReply::DigestInputs { mut inputs, next, live } => {
                read.inputs.append(&mut inputs);
                read.live |= live;
                read.reached[usize::from(from.0)] = next;
            }
            ShardsReply::Corrupt => read.corrupt = true,
            // The sender has applied a compaction or a move. This core has applied it too by now,
            // so `continue_digest` notices the change and restarts the digest.
            ShardsReply::Overtaken => {}
            ShardsReply::Found(_) => unreachable!("`LeaseSearches` handles them"),
            ShardsReply::Stats(_) | ShardsReply::Tails(_) => {
                unreachable!("`StatusRequests` handles them")
            }
        }
        if read.missing > 0 {
            return OperationProgress::Waits;
        }
        match read.operation {
            ShardsOperation::Hash(request) => self.continue_digest(core, op, request, fx),
            _ => self.end_read(core, op, fx),
        }
    }

    /// Called once all queried cores have replied. Hashes their inputs, and then requests more or
    /// responds to the client. After a compaction or a move, queues the digest to start over
    /// instead, and returns `Ended` for this attempt.
    fn continue_digest(
        &mut self,
        core: &mut Core,
        op: u64,
        request: DigestRequest,
        fx: &mut Effects,
    ) -> OperationProgress {
        let DigestRequest { at, kept_at, origin, .. } = request;
        let read = self.reads.get_mut(&op).expect("a read in progress");
        debug_assert_eq!(read.missing, 0, "a queried core has not replied");
        if read.corrupt || read.began != digest_basis(core) {
            probe_if("a digest restarts", !read.corrupt);
            let corrupt = read.corrupt;
            self.reads.remove(&op);
            core.send_to_all(|| Message::QueryAll { op, query: ShardsQuery::Forget }, fx);
            if corrupt {
                core.respond(origin, Err(Error::Corrupt), fx);
            } else {
                let restarted = DigestRequest { kept_at: at, ..request };
                self.waiting.push_back(ShardsOperation::Hash(restarted));
            }
            return OperationProgress::Ended;
        }
        // Inputs must be hashed in the order of their version IDs. All inputs before `next` have
        // arrived, so hash only those.
        let next = read.reached.iter().copied().min().expect("there is a core");
        read.inputs.sort_unstable_by_key(|(position, _)| *position);
        let complete = read.inputs.partition_point(|(position, _)| *position < next);
        for (_, bytes) in read.inputs.drain(..complete) {
            read.digest.add(&bytes);
        }
        let compacted = read.began.compacted;
        if next.0 <= at {
            // More inputs may follow, because `next` has not passed revision `at`. Query only the
            // cores that are furthest behind, so that the others' inputs do not pile up here.
            for (to, reached) in core.all_cores().zip(&read.reached) {
                if *reached == next {
                    read.missing += 1;
                    let query =
                        ShardsQuery::DigestInputs { at, kept_at, began: digest_basis(core) };
                    core.send(to, Message::QueryAll { op, query }, fx);
                }
            }
            return OperationProgress::Waits;
        }
        // If no key is live at `at`, etcd selects the versions to hash by the compaction revision
        // instead, so start over with that as `kept_at`.
        if !read.live && kept_at == at && (Revision::FIRST..at).contains(&compacted) {
            self.reads.remove(&op);
            return self.begin_digest(core, DigestRequest { kept_at: compacted, ..request }, fx);
        }
        let hash = read.digest.value();
        let compact_revision = compacted.0;
        self.reads.remove(&op);
        let body = ReplyBody::Hash(HashReply { hash, compact_revision, hash_revision: at.0 });
        // As in etcd, the header carries the current revision and the body the digest's.
        let revision = core.revision();
        core.respond(origin, Ok(Reply { revision, body }), fx);
        OperationProgress::Ended
    }

    /// Responds to the client, once all cores have replied. A listing of a lease's keys starts over
    /// instead if its revision has been compacted meanwhile.
    fn end_read(&mut self, core: &mut Core, op: u64, fx: &mut Effects) -> OperationProgress {
        let mut read = self.reads.remove(&op).expect("a read in progress");
        match read.operation {
            ShardsOperation::KeysOf { .. } if core.control.compacted > read.at => {
                // The keys at that revision may be incomplete, so reread them at a newer one.
                probe("a compaction overtakes the listing of a lease's keys");
                return self.begin_read(core, read.operation, fx);
            }
            ShardsOperation::KeysOf { origin, .. }
                if read.is_too_large || !can_list(core, read.keys.iter().map(|key| &key[..])) =>
            {
                core.respond(origin, Err(TxnError::ResponseTooLarge.into()), fx);
            }
            ShardsOperation::KeysOf { granted_s, ttl_s, origin, .. } => {
                read.keys.sort_unstable();
                let body =
                    ReplyBody::TimeToLive(TimeToLiveReply { ttl_s, granted_s, keys: read.keys });
                core.respond(origin, Ok(Reply { revision: read.at, body }), fx);
            }
            ShardsOperation::Hash(_)
            | ShardsOperation::EndLeases
            | ShardsOperation::Import { .. } => {
                unreachable!("these finish elsewhere")
            }
        }
        OperationProgress::Ended
    }
}
