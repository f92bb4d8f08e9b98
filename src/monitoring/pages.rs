//! The pages that describe a running member.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use cored_api::request_queue::RequestQueue;
use cored_metrics::{Facts, LimitUse, Process, StorageUse};
use cored_store::tenants::{self, Kind, Limit};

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
            limits: limits(&shared, &queue),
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

/// `/metrics` needs no credentials, so it names users and prefixes only if anyone may list them.
fn limits(shared: &Shared, queue: &RequestQueue) -> Vec<LimitUse> {
    let limits = queue.tenants().report();
    let is_open = queue.auth().is_ok_and(|auth| !auth.is_enabled())
        && !shared.config.client_tls.requires_certificate();
    if !is_open {
        return by_kind(&limits);
    }
    let named = |limit: &Limit| LimitUse {
        subject: Some(limit.subject.escape_ascii().to_string()),
        ..unnamed(limit)
    };
    limits.iter().map(named).collect()
}

/// One entry for each kind, with all its rejections. Rates are summed, because their use is a counter.
/// Of any other kind, the fullest limit is shown, which is the one that an alert is about.
fn by_kind(limits: &[Limit]) -> Vec<LimitUse> {
    let fullness = |max: i64, used: i64| used as f64 / max.max(1) as f64;
    let mut kinds = BTreeMap::<Kind, LimitUse>::new();
    for limit in limits {
        let Some(all) = kinds.get_mut(&limit.kind()) else {
            kinds.insert(limit.kind(), unnamed(limit));
            continue;
        };
        all.rejected = all.rejected.saturating_add(limit.rejected);
        if matches!(limit.kind(), Kind::Requests | Kind::WriteBytes) {
            all.max = all.max.saturating_add(limit.max);
            all.used = all.used.saturating_add(limit.used);
        } else if fullness(limit.max, limit.used) > fullness(all.max, all.used) {
            all.max = limit.max;
            all.used = limit.used;
        }
    }
    kinds.into_values().collect()
}

fn unnamed(limit: &Limit) -> LimitUse {
    let Limit { max, used, rejected, .. } = *limit;
    LimitUse { name: tenants::name(limit.kind()), subject: None, max, used, rejected }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_summed_and_the_fullest_of_other_limits_is_shown() {
        let limits = [Kind::Requests, Kind::Keys].into_iter().flat_map(|kind| {
            [(100, 50), (10, 9), (1000, 0)].map(|(max, used)| Limit {
                kind: kind.into(),
                subject: "a".into(),
                max,
                used,
                rejected: 1,
            })
        });
        let shown = by_kind(&limits.collect::<Vec<_>>());
        let shown: Vec<_> =
            shown.iter().map(|it| (it.name, it.max, it.used, it.rejected)).collect();
        assert_eq!(shown, [("requests", 1110, 59, 3), ("keys", 10, 9, 3)]);
    }
}
