//! The definition of a mutant, and the mutants that a single member exposes.

pub struct Mutant {
    /// The bug, as a unique sentence without commas: `CORED_MUTANTS` is split on them.
    pub name: &'static str,
    /// The rule that it violates.
    pub rule: &'static str,
    pub file: &'static str,
    /// Must occur exactly once in `file`.
    pub replace: &'static str,
    pub with: &'static str,
}

pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "a write is acknowledged before its gate",
        rule: "R1",
        file: "crates/engine/src/engine/core/mod.rs",
        replace: "self.waiting.push(gate.into(), ",
        with: "self.waiting.push(Position::default(), ",
    },
    Mutant {
        name: "the response to a failed compare is not gated",
        rule: "R1",
        file: "crates/engine/src/engine/requests/writes.rs",
        replace: "(current, Ok(Reply { revision: current, body }))",
        with: "(Default::default(), Ok(Reply { revision: current, body }))",
    },
    Mutant {
        name: "the response to a failed cross-shard compare is not gated",
        rule: "R1",
        file: "crates/engine/src/engine/operations/transactions.rs",
        replace: "return core.respond_at(seen, origin, Ok(Reply { revision: seen, body }));",
        with: "return core.respond(origin, Ok(Reply { revision: seen, body }), fx);",
    },
    Mutant {
        name: "the header revision is the watermark at the time of the response",
        rule: "R1",
        file: "crates/engine/src/engine/dispatch/commits.rs",
        replace: "WaitAction::Reply(origin, reply) => self.core.respond(origin, reply, fx),",
        with: "WaitAction::Reply(origin, reply) => {
                    let revision = self.core.revision();
                    let reply = reply.map(|a| crate::request::Reply { revision, ..a });
                    self.core.respond(origin, reply, fx);
                }",
    },
    Mutant {
        name: "a read sees uncommitted writes",
        rule: "R1",
        file: "crates/engine/src/engine/requests/shard.rs",
        replace: "let watermark = core.revision();
    let revision = read_revision(request, watermark, core.control.compacted)?;",
        with: "let watermark = core.order.counter().revision;
    let revision = read_revision(request, watermark, core.control.compacted)?;",
    },
    Mutant {
        name: "the second batch of a core overwrites its bound",
        rule: "R2",
        file: "crates/engine/src/order/watermark.rs",
        replace: "if bound.load(Relaxed) == NONE {",
        with: "if true {",
    },
    Mutant {
        name: "the watermark ignores a core",
        rule: "R2",
        file: "crates/engine/src/order/watermark.rs",
        replace: "self.bounds.iter().map(",
        with: "self.bounds.iter().skip(1).map(",
    },
    Mutant {
        name: "a revision is finished before every shard has applied it",
        rule: "R2",
        file: "crates/engine/src/engine/core/proposals.rs",
        replace: "            && flight.is_applied
        {",
        with: "        {",
    },
    Mutant {
        name: "a revision is finished before its record is committed",
        rule: "R2",
        file: "crates/engine/src/engine/core/proposals.rs",
        replace: "&& flight.index <= self.committed",
        with: "&& flight.index < u64::MAX",
    },
    Mutant {
        name: "a member campaigns before its entries are durable",
        rule: "R5",
        file: "crates/engine/src/lane/mod.rs",
        replace: "log.persisted == log.last_index()",
        with: "log.persisted <= log.last_index()",
    },
    Mutant {
        name: "a member campaigns in a lane before the fetched entries are durable",
        rule: "R5",
        file: "crates/engine/src/lane/mod.rs",
        replace: "|| !raft.promotable() || !self.is_durable()",
        with: "|| !raft.promotable()",
    },
    Mutant {
        name: "the leader serves before the last barrier is committed",
        rule: "R6",
        file: "crates/engine/src/engine/epoch/change.rs",
        replace: "self.opened.iter().copied().collect::<Option<Vec<u64>>>()",
        with: "self.opened[0].map(|_| Vec::from_iter(self.opened.iter().map(|at| at.unwrap_or(0))))",
    },
    Mutant {
        name: "the epoch record ignores a lane",
        rule: "R6",
        file: "crates/engine/src/engine/epoch/change.rs",
        replace: "let epoch = Control::Epoch(",
        with: "let barriers = [&barriers[..barriers.len() - 1], &[0]].concat();
        let epoch = Control::Epoch(",
    },
    Mutant {
        name: "a checkpoint omits its epoch",
        rule: "R6",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "redo::encode_control(&mut control, at, &record, release);",
        with: "if !matches!(record, redo::Control::Epoch(_)) {
                redo::encode_control(&mut control, at, &record, release);
            }",
    },
    Mutant {
        name: "events that are in flight at the barrier escape the rollback",
        rule: "R7",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "watches::Message::Events(_)",
        with: "watches::Message::Unregister { .. }",
    },
    Mutant {
        name: "lanes are replayed in lane order instead of position order",
        rule: "R8",
        file: "crates/engine/src/replay/merge.rs",
        replace: ".find(|head| head.follows(self.at))",
        with: ".find(|head| head.record.is_some())",
    },
    Mutant {
        name: "latches are released before the writes are applied",
        rule: "R9",
        file: "crates/engine/src/engine/operations/claims.rs",
        replace: "for (lane, records) in per_lane {",
        with: "for &lane in &self.lanes {
            core.send(core.core_of(lane), Message::Release { op: self.op, lane }, fx);
        }
        for (lane, records) in per_lane {",
    },
    Mutant {
        name: "a cross-shard operation takes no latches",
        rule: "R9",
        file: "crates/engine/src/engine/operations/latches.rs",
        replace: "match self.lanes[index].latches.claim(op, claim.clone(), kind, waiter) {",
        with: "let _ = (kind, waiter);
        match Grant::Now {",
    },
    Mutant {
        name: "a later claim of an operation waits behind other waiting claims",
        rule: "R9",
        file: "crates/engine/src/route/latch.rs",
        replace: "ClaimKind::Later | ClaimKind::Try => None,",
        with: "ClaimKind::Later => self.waiting.range(..number).next_back(), ClaimKind::Try => None,",
    },
    Mutant {
        name: "a key is attached to a lease that is being revoked",
        rule: "R9",
        file: "crates/engine/src/engine/requests/shard.rs",
        replace: "binds: request.attached_leases(), ..",
        with: "binds: Vec::new(), ..",
    },
    Mutant {
        name: "a half-revoked lease keeps its TTL",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation_batch.rs",
        replace: "core.log_control(Control::Grant { lease: id, ttl_s: 0 });",
        with: "",
    },
    Mutant {
        name: "a revocation does not latch the keys of its lease",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation.rs",
        replace: "self.finish_listing(core, &mut batch);
                    batch.start_latching_keys(core);",
        with: "batch.round = Round::Keys;",
    },
    Mutant {
        name: "a shard serves keys that are still being moved to it",
        rule: "R10",
        file: "crates/engine/src/engine/core/lane.rs",
        replace: "ranges.into_iter().any(|range| range.overlaps(arriving))",
        with: "ranges.into_iter().any(|range| range.overlaps(arriving) && false)",
    },
    Mutant {
        name: "a shard does not check that it owns the keys",
        rule: "R10",
        file: "crates/engine/src/engine/requests/shard.rs",
        replace: "let here = core.keep_if_here(index, origin, request, &ranges, fx);",
        with: "let here = Some(request);",
    },
    Mutant {
        name: "key ownership is not rechecked after waiting for a latch",
        rule: "R10",
        file: "crates/engine/src/engine/operations/latches.rs",
        replace: "let here = self.keep_if_here(index, origin, request, &ranges, fx);",
        with: "let (here, _) = (Some(request), &ranges);",
    },
    Mutant {
        name: "watchers do not move with their keys",
        rule: "R10",
        file: "crates/engine/src/shard/mod.rs",
        replace: "self.registry.import(moved.watchers);",
        with: "",
    },
    Mutant {
        name: "lease bindings do not move with their keys",
        rule: "R10",
        file: "crates/engine/src/shard/mod.rs",
        replace: "self.attached.import(moved.leases);",
        with: "",
    },
    Mutant {
        name: "newly releasable events wait for an unrelated turn",
        rule: "R11",
        file: "crates/engine/src/engine/mod.rs",
        replace: "self.update_awaited() && self.work.is_empty()",
        with: "self.work.is_empty()",
    },
    Mutant {
        name: "a watcher receives duplicates of events it read from the history",
        rule: "R11",
        file: "crates/store/src/watch/hub/release.rs",
        replace: "} else if event.revision >= watcher.next",
        with: "} else if event.revision > Revision::ZERO",
    },
    Mutant {
        name: "a new watcher misses the events before its registration",
        rule: "R11",
        file: "crates/engine/src/engine/requests/shard.rs",
        replace: "core.turn.meter.spend(history.events.len(), 0);",
        with: "let mut history = history;
                history.events.clear();",
    },
    Mutant {
        name: "a large revision finishes in the turn that applies its last part",
        rule: "R11",
        file: "crates/engine/src/engine/operations/claims.rs",
        replace: "if logged.unapplied.is_some() {",
        with: "if logged.unapplied.as_ref().is_some_and(|rest| !rest.is_empty()) {",
    },
    Mutant {
        name: "a large revision is valid without its last part",
        rule: "R12",
        file: "crates/engine/src/replay/merge.rs",
        replace: "if !writes.is_last_part() => {",
        with: "if !writes.is_last_part() && self.complete.contains(&(term, at.revision)) => {",
    },
    Mutant {
        name: "acknowledgements are sent before events",
        rule: "R11",
        file: "crates/engine/src/engine/mod.rs",
        replace: "self.continue_incremental_work(fx);",
        with: "self.core.events_sent(fx);
        self.continue_incremental_work(fx);",
    },
    Mutant {
        name: "the watermark is loaded after the inbox is drained",
        rule: "R11",
        file: "crates/engine/src/engine/core/mod.rs",
        replace: "        self.turn.watermark()\n",
        with: "        self.order.watermark()\n",
    },
    Mutant {
        name: "sub-revision order is lost across shards",
        rule: "R11",
        file: "crates/engine/src/engine/operations/claims.rs",
        replace: "by_lane.entry(lane).or_default().push((sub, write));",
        with: "let own = by_lane.entry(lane).or_default();
                let _ = sub;
                own.push((own.len() as u32, write));",
    },
    Mutant {
        name: "a write is acknowledged before it is durable",
        rule: "R15",
        file: "crates/engine/src/engine/log_writer.rs",
        replace: "let is_durable = out.stored.is_empty() && self.unpersisted.is_empty();",
        with: "let is_durable = true;",
    },
    Mutant {
        name: "a Raft ready without records acknowledges earlier ones that are not durable",
        rule: "R15",
        file: "crates/engine/src/engine/log_writer.rs",
        replace: "let is_durable = out.stored.is_empty() && self.unpersisted.is_empty();",
        with: "let is_durable = out.stored.is_empty();",
    },
    Mutant {
        name: "a control record takes effect before the watermark reaches it",
        rule: "R13",
        file: "crates/engine/src/engine/core/cursor.rs",
        replace: "feed.next(self.position)",
        with: "feed.next(cored_store::types::Position::MAX)",
    },
    Mutant {
        name: "a renewal is acknowledged before it is logged",
        rule: "R13",
        file: "crates/engine/src/engine/control/leases.rs",
        replace: "if renewed.must_log {",
        with: "if renewed.must_log && false {",
    },
    Mutant {
        name: "a shard serves reads at compacted revisions",
        rule: "R13",
        file: "crates/engine/src/engine/requests/shard.rs",
        replace: "ShardRead::Range { at, .. } if at < compacted => ShardReadReply::Compacted(compacted),",
        with: "",
    },
    Mutant {
        name: "a lease keeps keys that are now attached to another lease",
        rule: "R13",
        file: "crates/store/src/lease/index.rs",
        replace: "            self.keys.remove(&(before, key));",
        with: "            drop(key);",
    },
    Mutant {
        name: "a key stays attached to its lease after its own transaction has deleted it",
        rule: "R13",
        file: "crates/engine/src/shard/apply.rs",
        replace: "        self.attached.bind(key, lease);\n        if",
        with: "        if lease.is_some() {\n            self.attached.bind(key, lease);\n        }\n        if",
    },
    Mutant {
        name: "a checkpoint is taken at a position above the watermark",
        rule: "R13",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "let at = core.position();",
        with: "let at = core.position().max(core.order.counter());",
    },
    Mutant {
        name: "a checkpoint's cuts are those of the next revision",
        rule: "R13",
        file: "crates/engine/src/engine/checkpoint/steps.rs",
        replace: "state.group.lane(), epoch, at)",
        with: "state.group.lane(), epoch, at.next_write())",
    },
    Mutant {
        name: "a checkpoint omits the writes of its own revision",
        rule: "R13",
        file: "crates/store/src/mvcc/sealed.rs",
        replace: "while let Some(popped) = self.active.pop_above(at) {",
        with: "while let Some(popped) = self.active.pop_above(Revision(at.0 - 1)) {",
    },
    Mutant {
        name: "a checkpoint contains a version above its revision",
        rule: "R13",
        file: "crates/store/src/mvcc/sealed.rs",
        replace: "while let Some(popped) = self.active.pop_above(at) {",
        with: "while let Some(popped) = self.active.pop_above(at.next()) {",
    },
    Mutant {
        name: "the log recycles a segment that the checkpoint does not cover",
        rule: "R13",
        file: "crates/disk/src/logs/retention.rs",
        replace: "first.or(self.segments.last_key_value()).map(|(&segment, _)| segment)",
        with: "first.or(self.segments.last_key_value()).map(|(&segment, _)| segment + 1)",
    },
    Mutant {
        name: "records that the checkpoint contains are not skipped",
        rule: "R13",
        file: "crates/engine/src/replay/merge.rs",
        replace: "if record.at() > Some(taken) {",
        with: "if record.at().is_some() {",
    },
    Mutant {
        name: "a tombstone that shadows a checkpointed key is collected",
        rule: "R13",
        file: "crates/store/src/mvcc/compact.rs",
        replace: " || self.active.is_below(entry.key())",
        with: "",
    },
    Mutant {
        name: "shards do not learn their new ranges after a move",
        rule: "R10",
        file: "crates/engine/src/shard/mod.rs",
        replace: "self.store.own(owned);\n        self.attached.import",
        with: "self.attached.import",
    },
    Mutant {
        name: "a lease's keys are listed before it is latched in all shards",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation_batch.rs",
        replace: "self.round = Round::Leases;
        self.steps = ClaimStep::for_all(core, &claim, &Want::Latches);",
        with: "self.round = Round::Query;
        self.listed = self.leases.len();
        self.steps = ClaimStep::for_all(core, &claim, &Want::KeysOf(self.ids(), self.limit));",
    },
    Mutant {
        name: "a lease is revoked before every shard has reported its keys",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation_batch.rs",
        replace: "self.listed = self.listed.min(keys.len());",
        with: "self.listed = self.listed.max(keys.len());",
    },
    Mutant {
        name: "only the first lease of a revocation batch is latched",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation_batch.rs",
        replace: "revokes: self.ids(),",
        with: "revokes: self.ids::<Vec<_>>().into_iter().take(1).collect(),",
    },
    Mutant {
        name: "a revoked lease keeps its deadline",
        rule: "R13",
        file: "crates/engine/src/engine/control/revocation.rs",
        replace: "        self.clock.revoke(lease);",
        with: "",
    },
    Mutant {
        name: "a write is permitted although auth has changed since it was authorized",
        rule: "R13",
        file: "crates/engine/src/engine/requests/writes.rs",
        replace: "            auth.admit(origin.id.permit)?;",
        with: "",
    },
    Mutant {
        name: "a core authorizes callers while it replays its log",
        rule: "R13",
        file: "crates/engine/src/engine/mod.rs",
        replace: "core.is_open() || has_earlier_users()",
        with: "core.is_open() || has_earlier_users() || true",
    },
    Mutant {
        name: "the coordinator executes a command with an outdated permit",
        rule: "R13",
        file: "crates/engine/src/engine/coordinator/mod.rs",
        replace: "core.control.auth.admit(origin.id.permit)",
        with: "core.control.auth.admit(core.control.auth.permit())",
    },
    Mutant {
        name: "hashing continues after its revision is compacted",
        rule: "R13",
        file: "crates/engine/src/engine/reads/all_shards.rs",
        replace: "read.began != digest_basis(core)",
        with: "read.began.map_version != digest_basis(core).map_version",
    },
    Mutant {
        name: "a shard adopts a leased key that has since lost its lease",
        rule: "R10",
        file: "crates/store/src/lease/index.rs",
        replace: "if has_lease(store, key, lease) {",
        with: "if true {",
    },
    Mutant {
        name: "an epoch resumes before the logs are replayed",
        rule: "R6",
        file: "crates/engine/src/engine/epoch/change.rs",
        replace: "merge.drained().at()",
        with: "merge.at()",
    },
    Mutant {
        name: "a rewrite removes the old logs before the switch",
        rule: "R15",
        file: "crates/disk/src/logs/startup.rs",
        replace: "drop(lanes);",
        with: "self.directory.retain(next.clone())?;",
    },
    Mutant {
        name: "a checkpoint is published before its blocks are durable",
        rule: "R15",
        file: "crates/disk/src/checkpoints/writer.rs",
        replace: "open.file.sync().map_err(failed_in(&open.path))",
        with: "Ok(drop(open))",
    },
    Mutant {
        name: "the renaming of a manifest is not made durable",
        rule: "R15",
        file: "crates/disk/src/file_system.rs",
        replace: "self.sync_directory(path.parent().unwrap_or(path))",
        with: "Ok(())",
    },
];
