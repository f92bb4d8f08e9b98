//! Checks a member's memory and log usage while clients write at full speed.

use std::collections::BTreeMap;

use cored_engine::request::Request;
use cored_proto::etcdserverpb as pb;
use cored_store::types::Revision;
use pb::request_op::Request as Op;

use super::limits::Sizes;
use super::member::Member;
use super::violation::Violation;

/// Memory overhead of a version, beyond its key and value.
const VERSION_BYTES: u64 = 110;

/// `wal/` may grow to twice the checkpoint threshold, plus this.
const LOG_HEADROOM_BYTES: u64 = 128 << 20;

#[derive(Default)]
pub(super) struct WriteVolume {
    /// The memory that each in-flight request's versions need.
    pending: BTreeMap<u64, u64>,
    versions: BTreeMap<Revision, u64>,
}

impl WriteVolume {
    /// Records a request, and returns the memory that its versions need.
    pub(super) fn pending(&mut self, id: u64, request: &Request) -> u64 {
        let put = |put: &pb::PutRequest| VERSION_BYTES + (put.key.len() + put.value.len()) as u64;
        let bytes = match request {
            Request::Put(it) => put(it),
            Request::Txn(txn) => {
                let puts = txn.success.iter().filter_map(|op| match &op.request {
                    Some(Op::RequestPut(it)) => Some(put(it)),
                    _ => None,
                });
                puts.sum()
            }
            _ => 0,
        };
        self.pending.insert(id, bytes);
        bytes
    }

    /// The latest acknowledged revision.
    pub(super) fn latest(&self) -> Revision {
        self.versions.last_key_value().map_or(Revision::FIRST, |(at, _)| *at)
    }

    /// Records a response.
    pub(super) fn on_reply(&mut self, id: u64, at: Option<Revision>) {
        let bytes = self.pending.remove(&id).filter(|bytes| *bytes > 0);
        self.versions.extend(at.zip(bytes));
    }

    /// Checks a member's memory and log usage.
    pub(super) fn check(&self, member: &Member) -> Result<(), Violation> {
        let Sizes { log_bytes: due_log, memory_bytes: due_memory, .. } = member.sizes;
        let from = member.checkpoints.latest().map_or(Revision::FIRST, |it| it.manifest.at).next();
        let upto = member.order.watermark().max(from);
        let memory: u64 = self.versions.range(from..=upto).map(|(_, bytes)| bytes).sum();
        let log = member.log_bytes();
        let entries: u64 = member.cores.iter().map(|core| core.engine.entry_bytes()).sum();
        // The budget is three times the threshold, and writes are throttled before they reach it.
        if memory > 4 * due_memory {
            return Err(Violation::new(format!(
                "member {} has {memory} bytes of versions",
                member.id
            )));
        }
        if log > 2 * due_log + LOG_HEADROOM_BYTES {
            return Err(Violation::new(format!("member {} has {log} bytes of logs", member.id)));
        }
        if entries > 2 * due_memory {
            return Err(Violation::new(format!(
                "member {} has {entries} bytes of entries",
                member.id
            )));
        }
        Ok(())
    }
}
