//! The pages that describe a running member.

use std::rc::Rc;
use std::sync::Arc;

use cored_api::request_queue::RequestQueue;
use cored_metrics::{Facts, LimitUse, Process, StorageUse};
use cored_store::tenants::{self, Limit};

use super::conditions;
use crate::memory::allocator;
use crate::memory::governor::Sample;
use crate::shared::Shared;

/// Returns a closure that renders `/metrics` for all cores.
pub(crate) fn metrics(shared: &Arc<Shared>, queue: &Rc<RequestQueue>) -> Box<dyn Fn() -> String> {
    let shared = Arc::clone(shared);
    let queue = Rc::clone(queue);
    Box::new(move || {
        let leader = shared.order.leader();
        let facts = Facts {
            member_id: shared.identity.member,
            leader: leader.id(),
            leader_changes: leader.changes(),
            revision: shared.order.watermark().0,
            auth_revision: queue.auth().map_or(0, |auth| auth.revision()),
            features: shared.config.features.clone(),
            quota_bytes: shared.order.usage().quota_bytes(),
            limits: queue.tenants().report().iter().map(limit_use).collect(),
            extensive: shared.config.metrics_extensive,
            io: shared.io.names(),
            standby: match &shared.source {
                Some(source) if queue.view().follows => Some(source.contact()),
                _ => None,
            },
            standby_state: if shared.source.is_some() {
                let record = queue.view().source_record.clone();
                Some((record.state(queue.view().follows, cored_os::unix_ms()), record.caught_up_ms))
            } else {
                None
            },
            certificates: conditions::certificates::expiries(),
            conditions: conditions::states(),
            storage: storage_use(&shared),
            memory_budgets: shared.memory.get().plan.lines().into(),
            process: Process::read(),
        };
        cored_metrics::page(&shared.metrics, &facts)
    })
}

fn storage_use(shared: &Shared) -> StorageUse {
    let checkpoint = shared.latest.in_memory();
    let segment_bytes = checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.segment_bytes());
    let live_bytes = checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.live_segment_bytes());
    let Sample { memory: used, plan, .. } = shared.memory.get();
    StorageUse {
        index_bytes: checkpoint.as_ref().map_or(0, |checkpoint| checkpoint.index_bytes()),
        index_bytes_max: plan.stored,
        stored_bytes: shared.order.usage().memory.stored_bytes(),
        memory_limit_bytes: used.limit_bytes,
        memory_used_bytes: used.used_bytes,
        heap_live_bytes: allocator::live_bytes(),
        is_memory_full: shared.order.usage().memory.is_full(),
        segment_bytes,
        garbage_bytes: segment_bytes.saturating_sub(live_bytes),
        cache_bytes: shared.memory.cache_occupied_bytes(),
    }
}

fn limit_use(limit: &Limit) -> LimitUse {
    LimitUse {
        name: tenants::name(limit.kind()),
        subject: limit.subject.escape_ascii().to_string(),
        max: limit.max,
        used: limit.used,
        rejected: limit.rejected,
    }
}

/// Returns a closure that renders `/debug/vars` in Go's expvar format.
pub(crate) fn vars(shared: &Arc<Shared>) -> Box<dyn Fn() -> String> {
    let shared = Arc::clone(shared);
    Box::new(move || {
        let arguments = std::env::args_os().map(|arg| arg.to_string_lossy().into_owned());
        let turns: u64 = shared.metrics.iter().map(|core| core.turns.get()).sum();
        let (sockets, logs) = shared.io.names();
        let id = shared.identity.member;
        let leader = shared.order.leader().id();
        let vars = serde_json::json!({
            "cmdline": cored_config::without_secrets(arguments),
            "cored": { "turns": turns, "io": { "sockets": sockets, "logs": logs } },
            "file_descriptor_limit": Process::read().max_fds,
            "raft.status": {
                "id": format!("{id:x}"),
                "lead": format!("{:x}", leader.unwrap_or(0)),
                "raftState": if leader == Some(id) { "StateLeader" } else { "StateFollower" },
            },
        });
        format!("{vars}\n")
    })
}
