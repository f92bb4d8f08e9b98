//! Mutants that violate a rule that applies only to multi-member clusters.

use super::table::Mutant;

/// Detected in clusters that start with three members.
pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "a lane is won twice in the same term",
        rule: "R5",
        file: "crates/engine/src/engine/core/lane_election.rs",
        replace: "let was_won = group.last().term == take.term;",
        with: "if group.is_leader() && group.term() == take.term {
            return false;
        }
        let was_won = false;",
    },
    Mutant {
        name: "logs are compared by index before term",
        rule: "R5",
        file: "crates/engine/src/lane/log.rs",
        replace: "(self.term, self.index) > (other.term, other.index)",
        with: "(self.index, self.term) > (other.index, other.term)",
    },
    Mutant {
        name: "a member campaigns in a lane before the fetched entries are durable",
        rule: "R5",
        file: "crates/engine/src/lane/mod.rs",
        replace: "|| !raft.promotable() || !self.is_durable()",
        with: "|| !raft.promotable()",
    },
    Mutant {
        name: "lanes are taken before the latest membership is known",
        rule: "R5",
        file: "crates/engine/src/engine/epoch/change.rs",
        replace: "if self.opened[0].is_some() && !self.takes {",
        with: "if !self.takes {",
    },
    Mutant {
        name: "a member that cannot take all lanes keeps lane 0",
        rule: "R5",
        file: "crates/engine/src/engine/epoch/change.rs",
        replace: "if core.now_ms() >= self.since_ms + EPOCH_START_TIMEOUT_MS &&",
        with: "if core.now_ms() >= self.since_ms.max(u64::MAX - EPOCH_START_TIMEOUT_MS) + EPOCH_START_TIMEOUT_MS &&",
    },
    Mutant {
        name: "members with a leader reject votes in the other lanes",
        rule: "R5",
        file: "crates/engine/src/lane/mod.rs",
        replace: "raft.campaign(CAMPAIGN_TRANSFER);",
        with: "raft.campaign(b\"CampaignElection\");",
    },
    Mutant {
        name: "an entry from an earlier term is used as the barrier",
        rule: "R6",
        file: "crates/engine/src/engine/epoch/follower.rs",
        replace: "entries.iter().find(|entry| entry.term == term)",
        with: "entries.iter().find(|entry| entry.term <= term)",
    },
    Mutant {
        name: "only the latest of the pending epochs is kept",
        rule: "R6",
        file: "crates/engine/src/replay/merge.rs",
        replace: "self.epochs.push_back(epoch);",
        with: "self.epochs.truncate(1);
        self.epochs.push_back(epoch);",
    },
    Mutant {
        name: "the resume position skips a gap",
        rule: "R6",
        file: "crates/engine/src/replay/merge.rs",
        replace: "heads.iter_mut().find(|head| head.follows(self.at))",
        with: "heads
            .iter_mut()
            .filter(|head| head.follows(self.at) || head.record.is_some() && upto == Position::MAX)
            .min_by_key(|head| head.record.as_ref().map(|(record, _)| record.at()))",
    },
    Mutant {
        name: "void records are not skipped",
        rule: "R6",
        file: "crates/engine/src/replay/merge.rs",
        replace: "while entry.term == term",
        with: "while entry.term <= term",
    },
    Mutant {
        name: "messages between cores outlive the role that sent them",
        rule: "R7",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "!(is_new && message.is_epoch_scoped())",
        with: "true",
    },
    Mutant {
        name: "events that are in flight at the barrier escape the rollback",
        rule: "R7",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "watches::Message::Events(_)",
        with: "watches::Message::Unregister { .. }",
    },
    Mutant {
        name: "shards keep versions above the watermark when an epoch ends",
        rule: "R7",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "state.shard.drop_above(at);",
        with: "",
    },
    Mutant {
        name: "watchers keep events above the watermark when an epoch ends",
        rule: "R7",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "self.watches.drop_above(at);",
        with: "",
    },
    Mutant {
        name: "a request that wrote nothing skips leadership confirmation",
        rule: "R4",
        file: "crates/engine/src/engine/core/pending.rs",
        replace: "if wrote || arrived <= self.confirmed {",
        with: "if wrote || arrived > 0 {",
    },
    Mutant {
        name: "a lease renewal skips leadership confirmation",
        rule: "R4",
        file: "crates/engine/src/engine/core/pending.rs",
        replace: "ReplyBody::Put(_) | ReplyBody::Ttl(_), ..",
        with: "ReplyBody::Put(_) | ReplyBody::Ttl(_) | ReplyBody::Ttls(_), ..",
    },
    Mutant {
        name: "a request joins a confirmation round that has already started",
        rule: "R4",
        file: "crates/engine/src/engine/confirmation.rs",
        replace: "self.waiting.push((from, upto));",
        with: "let round = if self.running.is_empty() { &mut self.waiting } else { &mut self.running };
        round.push((from, upto));",
    },
    Mutant {
        name: "a follower serves a linearizable read without a read index",
        rule: "R4",
        file: "crates/engine/src/request/mod.rs",
        replace: "Request::Range(_) | Request::ReadIndex => Responder::ThisConfirmed,",
        with: "Request::Range(_) | Request::ReadIndex => Responder::This,",
    },
    Mutant {
        name: "a follower reads before it has reached the confirmed position",
        rule: "R4",
        file: "crates/engine/src/engine/forwarding/mod.rs",
        replace: "position(&reply), WaitAction::Read(read)",
        with: "core.position(), WaitAction::Read(read)",
    },
    Mutant {
        name: "a follower applies records while earlier ones are missing",
        rule: "R8",
        file: "crates/engine/src/replay/merge.rs",
        replace: "heads.iter_mut().find(|head| head.follows(self.at))",
        with: "heads
            .iter_mut()
            .filter(|head| head.follows(self.at) || head.record.is_some() && upto < Position::MAX)
            .min_by_key(|head| head.record.as_ref().map(|(record, _)| record.at()))",
    },
    Mutant {
        name: "the frontier includes uncommitted revisions",
        rule: "R8",
        file: "crates/engine/src/engine/epoch/frontier.rs",
        replace: "let at = core.order.position();",
        with: "let at = core.order.counter();",
    },
    Mutant {
        name: "the frontier omits the last committed entry",
        rule: "R8",
        file: "crates/engine/src/engine/epoch/frontier.rs",
        replace: "let (commits, replicated) = core.order.commits();",
        with: "let (commits, replicated) = core.order.commits();
        let commits = commits.iter().map(|index| index.saturating_sub(1)).collect();",
    },
    Mutant {
        name: "the new leader's commit index commits entries from an earlier term",
        rule: "R8",
        file: "crates/engine/src/lane/mod.rs",
        replace: "raft.state == StateRole::Follower && raft.term == term && last.term == term",
        with: "raft.state == StateRole::Follower && raft.term == term",
    },
    Mutant {
        name: "a follower publishes a revision before its events are queued",
        rule: "R11",
        file: "crates/engine/src/engine/epoch/follower.rs",
        replace: "core.order.apply(core.id, self.applied)",
        with: "core.order.apply(core.id, self.merge.at())",
    },
    Mutant {
        name: "the early parts of an incomplete large revision are applied",
        rule: "R12",
        file: "crates/engine/src/replay/merge.rs",
        replace: "if !self.complete.contains(&(term, at.revision)) {",
        with: "if false {",
    },
    Mutant {
        name: "responses to peers are sent before the records are durable",
        rule: "R15",
        file: "crates/engine/src/engine/log_writer.rs",
        replace: "latest.messages.extend(messages);",
        with: "fx.peers.extend(messages);",
    },
    Mutant {
        name: "the commit of a membership change is not logged",
        rule: "R15",
        file: "crates/engine/src/engine/dispatch/commits.rs",
        replace: "self.log.log_members(&mut self.core, configuration.version, fx);",
        with: "",
    },
    Mutant {
        name: "recovery ignores the membership in the checkpoint",
        rule: "R15",
        file: "crates/engine/src/replay/recovery.rs",
        replace: "(checkpoint.members.clone(), Vec::new())",
        with: "(None::<Configuration>, Vec::new())",
    },
    Mutant {
        name: "a leaderless member serves its checkpoint without its logs",
        rule: "R15",
        file: "crates/engine/src/replay/recovery.rs",
        replace: "CommittedState { proven, exposed:",
        with: "CommittedState { proven: at, exposed:",
    },
    Mutant {
        name: "a leaderless member serves older data than it may have exposed before",
        rule: "R15",
        file: "crates/engine/src/replay/recovery.rs",
        replace: "is_all_proven &= !is_visible(&record);",
        with: "",
    },
    Mutant {
        name: "an idle member does not log its commit indexes",
        rule: "R15",
        file: "crates/engine/src/engine/mod.rs",
        replace: "        self.log.tick(core, fx);\n",
        with: "",
    },
    Mutant {
        name: "a member does not log its commit indexes at shutdown",
        rule: "R15",
        file: "crates/engine/src/engine/log_writer.rs",
        replace: "            if !core.members.is_alone {\n",
        with: "            if false {\n",
    },
    Mutant {
        name: "a restarted member opens at any frontier",
        rule: "R8",
        file: "crates/engine/src/engine/epoch/follower.rs",
        replace: "(frontier.epoch, frontier.at) >= self.recovered.exposed",
        with: "true",
    },
    Mutant {
        name: "a restarted member serves without the latest control records",
        rule: "R8",
        file: "crates/engine/src/engine/epoch/follower.rs",
        replace: "(frontier.epoch, frontier.at) >= self.recovered.exposed",
        with: "(frontier.epoch, frontier.at.revision)
            >= (self.recovered.exposed.0, self.recovered.exposed.1.revision)",
    },
    Mutant {
        name: "a new leader gives leases less than their logged TTL",
        rule: "R13",
        file: "crates/engine/src/engine/control/leases.rs",
        replace: "self.ends.clock.grant(lease, ttl_s, left_s, core.now_ms());",
        with: "self.ends.clock.grant(lease, ttl_s.min(1), left_s, core.now_ms());",
    },
    Mutant {
        name: "a copied checkpoint is published before its blocks are durable",
        rule: "R16",
        file: "crates/disk/src/checkpoints/transfer.rs",
        replace: "file.sync().map_err(failed_in(&path))?;",
        with: "",
    },
    Mutant {
        name: "a log that conflicts with a copied checkpoint is kept",
        rule: "R16",
        file: "crates/engine/src/lane/log.rs",
        replace: "is_some_and(|last| last != self.cut)",
        with: "is_some_and(|last| last.index != self.cut.index)",
    },
    Mutant {
        name: "the next membership change does not wait for all lanes",
        rule: "R14",
        file: "crates/engine/src/engine/members.rs",
        replace: "if *lanes > 0 {",
        with: "if *lanes == u16::MAX {",
    },
    Mutant {
        name: "a joining member never becomes a voter",
        rule: "R14",
        file: "crates/engine/src/engine/members.rs",
        replace: "if core.lanes.iter().all(|state| state.group.has_caught_up(member)) {",
        with: "if core.lanes.is_empty() {",
    },
    Mutant {
        name: "a member does not replace its corrupt checkpoint",
        rule: "R16",
        file: "crates/engine/src/engine/coordinator/corruption.rs",
        replace: "        self.corruption.request_repair(core, fx);",
        with: "        let _ = CorruptionHandler::request_repair;",
    },
    Mutant {
        name: "two membership changes run concurrently",
        rule: "R14",
        file: "crates/engine/src/engine/members.rs",
        replace: "while self.running.is_none()",
        with: "while true",
    },
    Mutant {
        name: "only one lane per core switches to the new membership",
        rule: "R14",
        file: "crates/engine/src/engine/dispatch/commits.rs",
        replace: "core.lanes.iter_mut().for_each(|state| state.group.configure(voters));",
        with: "core.lanes.iter_mut().take(1).for_each(|state| state.group.configure(voters));",
    },
    Mutant {
        name: "a leader removes itself",
        rule: "R14",
        file: "crates/engine/src/engine/members.rs",
        replace: "if !changed.members.iter().any(|member| member.id == core.members.id) {",
        with: "if changed.members.is_empty() {",
    },
    Mutant {
        name: "a leader with a slow disk keeps leadership",
        rule: "disk",
        file: "crates/engine/src/engine/transfer/disk_comparison.rs",
        replace: "self.slow_entries == SLOW_ENTRIES",
        with: "self.slow_entries > SLOW_ENTRIES",
    },
    Mutant {
        name: "a leader transfers leadership to a member whose disk is nearly as slow",
        rule: "disk",
        file: "crates/engine/src/engine/transfer/disk_comparison.rs",
        replace: "own_ms >= SLOWER_TIMES * others_ms &&",
        with: "",
    },
    Mutant {
        name: "a single full disk causes writes to be rejected",
        rule: "disk",
        file: "crates/engine/src/engine/coordinator/full_disks.rs",
        replace: "let quorum = core.members.quorum();",
        with: "let quorum = spaces.len();",
    },
    Mutant {
        name: "writes are rejected until all disks have space",
        rule: "disk",
        file: "crates/engine/src/engine/coordinator/full_disks.rs",
        replace: "if free >= quorum {",
        with: "if free == spaces.len() {",
    },
    Mutant {
        name: "writes are accepted while no quorum has space",
        rule: "disk",
        file: "crates/engine/src/engine/coordinator/full_disks.rs",
        replace: "if free >= quorum {",
        with: "if free + 1 >= quorum {",
    },
    Mutant {
        name: "unresponsive voters count as having space",
        rule: "disk",
        file: "crates/engine/src/engine/coordinator/full_disks.rs",
        replace: "Some((_, at_ms)) if now_ms >= at_ms + SILENT_MS => Space::Silent,",
        with: "Some((_, at_ms)) if now_ms < *at_ms => Space::Silent,",
    },
    Mutant {
        name: "a leader with a full disk keeps leadership",
        rule: "disk",
        file: "crates/engine/src/engine/coordinator/full_disks.rs",
        replace: "core.order.leader().hand_to(None);",
        with: "",
    },
    Mutant {
        name: "a leader with a stalled disk keeps leadership",
        rule: "R7",
        file: "crates/engine/src/engine/transfer/disk_comparison.rs",
        replace: "let found = if is_stalled {",
        with: "let found = if is_stalled && core.now_ms() == 0 {",
    },
    Mutant {
        name: "a member that has lost its disk votes under its old ID",
        rule: "R14",
        file: "crates/store/src/cluster/mod.rs",
        replace: "Some(directory_id) if *directory_id != theirs.own => Err(IdentityError::Replaced),",
        with: "Some(directory_id) if *directory_id != theirs.own && member == 0 => Err(IdentityError::Replaced),",
    },
    Mutant {
        name: "a newer format is written before all members support it",
        rule: "version",
        file: "crates/engine/src/engine/control/cluster_version.rs",
        replace: "(*releases.iter().min()?, ",
        with: "(*releases.iter().max()?, ",
    },
    Mutant {
        name: "entries in the newer format are resent after a downgrade",
        rule: "version",
        file: "crates/engine/src/engine/checkpoint/steps.rs",
        replace: "kept_for_others.max(state.newer_formats_index)",
        with: "kept_for_others",
    },
    Mutant {
        name: "a checkpoint keeps the newer format during a downgrade",
        rule: "version",
        file: "crates/engine/src/checkpoint_format/manifest.rs",
        replace: "let format = self.release().latest(MANIFESTS);",
        with: "let format = Release::own().latest(MANIFESTS);",
    },
];

/// Detected sooner in clusters that start with two members, where every vote is needed.
pub const TWO_MEMBERS: &[Mutant] = &[Mutant {
    name: "a removed member exits before its removal is durable on the others",
    rule: "R14",
    file: "crates/engine/src/engine/log_writer.rs",
    replace: "self.send_when_durable(member, message, fx);",
    with: "fx.peers.push((member, message));",
}];

/// Detected in three-member clusters that start as a standby.
pub const FOLLOWING: &[Mutant] = &[
    Mutant {
        name: "an import is accepted at any revision",
        rule: "follow",
        file: "crates/engine/src/engine/coordinator/import.rs",
        replace: "first == core.order.counter().revision.next()",
        with: "first.0 > 0",
    },
    Mutant {
        name: "a standby accepts client writes before the takeover",
        rule: "follow",
        file: "crates/engine/src/control_state/alarms.rs",
        replace: "if self.is_standby()
            && matches!",
        with: "if self.0.is_empty()\n            && matches!",
    },
];
