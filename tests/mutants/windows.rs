//! Mutants that need a narrow window. They were written without knowledge of the simulation.

use super::table::Mutant;

/// Run with a single member.
pub const SINGLE: &[Mutant] = &[
    Mutant {
        name: "a cached count is reused after its range has moved",
        rule: "R10",
        file: "crates/engine/src/engine/reads/counts.rs",
        replace: "known.map_version == Some(map_version)",
        with: "known.map_version.is_some_and(|it| it <= map_version)",
    },
    Mutant {
        name: "a count of an old revision is cached under the current range map",
        rule: "R10",
        file: "crates/engine/src/engine/reads/ranges.rs",
        replace: "is_current.then_some(read.map_version)",
        with: "is_current.then_some(read.map_version).or(Some(read.map_version))",
    },
    Mutant {
        name: "a current read fails when a compaction overtakes it",
        rule: "R4",
        file: "crates/engine/src/engine/reads/ranges.rs",
        replace: "if read.request.revision <= 0 =>",
        with: "if read.request.revision < 0 =>",
    },
    Mutant {
        name: "a watcher is created although auth has changed since it was authorized",
        rule: "R13",
        file: "crates/store/src/watch/hub/mod.rs",
        replace: "else if !auth.may_watch(stream.principal.as_ref(), &range)",
        with: "else if auth.is_enabled() && stream.principal.is_none()",
    },
    Mutant {
        name: "events that become due while a watcher registers are dropped",
        rule: "R11",
        file: "crates/store/src/watch/hub/catch_up.rs",
        replace: "held.into_iter().chain(events)",
        with: "held.into_iter().take(0).chain(events)",
    },
    Mutant {
        name: "a registration omits the writes that are applied above the watermark",
        rule: "R11",
        file: "crates/engine/src/engine/requests/shard.rs",
        replace: "let through = shard.highest();",
        with: "let through = shard.highest().min(core.order.watermark());",
    },
    Mutant {
        name: "a watcher that overflows resumes after the new watermark",
        rule: "R11",
        file: "crates/store/src/watch/hub/release.rs",
        replace: "self.restart_overflowed(sent_through, out);",
        with: "self.restart_overflowed(sent_through.max(now.watermark), out);",
    },
    Mutant {
        name: "a progress request gets a response while a watcher catches up",
        rule: "R11",
        file: "crates/store/src/watch/hub/release.rs",
        replace: "synced_at.is_some_and(|at| at <= self.watermark)",
        with: "synced_at.is_none_or(|at| at <= self.watermark)",
    },
    Mutant {
        name: "a watcher that is adopted after a move loses its previous values",
        rule: "R10",
        file: "crates/store/src/watch/registry.rs",
        replace: "self.add(watcher, range, *prev_kv)",
        with: "self.add(watcher, range, *prev_kv && false)",
    },
    Mutant {
        name: "a watcher of a shard's last changed key misses a large revision",
        rule: "R12",
        file: "crates/engine/src/shard/apply.rs",
        replace: "KeyRange { start, ..KeyRange::single(&highest) }",
        with: "KeyRange { start, end: Some(highest) }",
    },
    Mutant {
        name: "a renewal ignores a remaining TTL that is still being logged",
        rule: "R13",
        file: "crates/store/src/lease/clock/mod.rs",
        replace: "lease.logging_s.map_or(lease.logged_s, |s| s.min(lease.logged_s))",
        with: "lease.logged_s",
    },
    Mutant {
        name: "an auth request that changes nothing responds from uncommitted changes",
        rule: "R1",
        file: "crates/engine/src/engine/control/proposed_state.rs",
        replace: "control == Control::NoOp && records.is_empty()",
        with: "control == Control::NoOp",
    },
    Mutant {
        name: "a checkpoint drops history that a pinned read still needs",
        rule: "R16",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "let compacted = pins.limit_collection(core.control.compacted);",
        with: "let compacted = core.control.compacted;",
    },
    Mutant {
        name: "a checkpoint request joins a checkpoint that is already frozen",
        rule: "R16",
        file: "crates/engine/src/engine/checkpoint/director/triggers.rs",
        replace: "self.waiting_for_next.push(origin);",
        with: "self.waiting.push(origin);",
    },
    Mutant {
        name: "startup trusts an identity file that is not durable yet",
        rule: "R15",
        file: "crates/disk/src/logs/startup.rs",
        replace: "let synced = self.fs.sync_directory(self.path);",
        with: "let synced: std::io::Result<()> = Ok(());",
    },
];

/// Run with three members.
pub const CLUSTER: &[Mutant] = &[
    Mutant {
        name: "a checkpoint records the membership from before its cuts",
        rule: "R14",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "for record in core.control.controls_except_leases() {",
        with: "let members = Record::Members((*core.members.configuration).clone());
        redo::encode(&mut control, &members, release);
        for record in core.control.controls_except_leases() {",
    },
    Mutant {
        name: "a voter without a leader never tells its peers of a new address",
        rule: "R14",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "group.misses_leader() ||",
        with: "!core.members.has_vote() && group.misses_leader() ||",
    },
    Mutant {
        name: "a new address is acknowledged before a quorum has logged its commit",
        rule: "R14",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "while self.pending_lanes == 0
",
        with: "if self.pending_lanes == 0 {
            core.leadership.configured_at = Default::default();
        } else if core.leadership.configured_at > core.position() {
            let configuration = Arc::clone(&core.members.configuration);
            for Requester { origin, .. } in self.requesters.extract_if(.., |it| it.promoted.is_none()) {
                let members = core.control.known_members(&configuration).members;
                let (revision, body) = (core.revision(), ReplyBody::Members(members));
                core.respond(origin, Ok(Reply { revision, body }), fx);
            }
        }
        while self.pending_lanes == 0
",
    },
    Mutant {
        name: "a rollback does not attach a key to its earlier lease again",
        rule: "R7",
        file: "crates/engine/src/shard/apply.rs",
        replace: "self.attached.bind(&key, lease);",
        with: "if lease == LeaseId::NONE {
                self.attached.bind(&key, lease);
            }",
    },
    Mutant {
        name: "a registration in progress keeps events above the watermark when an epoch ends",
        rule: "R7",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "self.reads.drop_above(at);",
        with: "",
    },
    Mutant {
        name: "a leader that is elected again remembers its void compaction",
        rule: "R7",
        file: "crates/engine/src/engine/control/compaction.rs",
        replace: "self.latest = compacted;",
        with: "self.latest = self.latest.max(compacted);",
    },
    Mutant {
        name: "a late response to an earlier read index confirms later reads",
        rule: "R4",
        file: "crates/engine/src/engine/forwarding/mod.rs",
        replace: "self.read_indexes.drain(..=index)",
        with: "self.read_indexes.drain(..)",
    },
    Mutant {
        name: "a response from before a restart is used for a new request",
        rule: "R4",
        file: "crates/engine/src/engine/forwarding/mod.rs",
        replace: "if requester.session != self.session {",
        with: "if requester.session != self.session && false {",
    },
    Mutant {
        name: "a new leader executes a request that it had already forwarded",
        rule: "R7",
        file: "crates/engine/src/engine/forwarding/mod.rs",
        replace: "!matches!(waiting.stage, RequestStage::Sent(_))",
        with: "!matches!(waiting.stage, RequestStage::Sent(_)) || true",
    },
    Mutant {
        name: "a vote in a term that is already logged is not logged",
        rule: "R5",
        file: "crates/engine/src/lane/log.rs",
        replace: "(state.term, state.vote) != (self.state.term, self.state.vote)",
        with: "state.term != self.state.term",
    },
    Mutant {
        name: "new segments repeat the term and vote from startup",
        rule: "R15",
        file: "crates/disk/src/logs/core_log.rs",
        replace: "None => self.carry(lane, record),",
        with: "None => {}",
    },
    Mutant {
        name: "a leaderless member serves without a compaction that it may have exposed",
        rule: "R15",
        file: "crates/engine/src/replay/recovery.rs",
        replace: "Control::Auth(_) | Control::Compact(_) | Control::Alarm { .. }",
        with: "Control::Auth(_) | Control::Alarm { .. }",
    },
    Mutant {
        name: "recovery adopts a membership that is not committed",
        rule: "R14",
        file: "crates/engine/src/replay/recovery.rs",
        replace: "if index <= recovered.committed()",
        with: "if index <= recovered.last_index()",
    },
    Mutant {
        name: "a member that declines a checkpoint acknowledges entries that may conflict",
        rule: "R16",
        file: "crates/engine/src/lane/mod.rs",
        replace: "self.commit_index().min(self.node.raft.raft_log.persisted)",
        with: "self.node.raft.raft_log.persisted",
    },
    Mutant {
        name: "the handshake does not tell a removed member that has logged its own removal",
        rule: "R14",
        file: "crates/handshake/src/lib.rs",
        replace: "from.has_newer_list(to) || from.list == to.list && from.is_unknown_member()",
        with: "from.has_newer_list(to)",
    },
];
