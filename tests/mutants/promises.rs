//! Mutants that corrupt no data, but break a promise about quorums, elections, limits or retention.

use super::table::Mutant;

pub const SINGLE: &[Mutant] = &[
    Mutant {
        name: "a new user does not inherit the default limits",
        rule: "R13",
        file: "crates/engine/src/engine/dispatch/control_records.rs",
        replace: "if core.control.limits.has_defaults() =>",
        with: "if false =>",
    },
    Mutant {
        name: "a renewal waits for a move that waits for a latch",
        rule: "R13",
        file: "crates/engine/src/engine/coordinator/mod.rs",
        replace: "if self.moves.awaits_keys() {",
        with: "if self.moves.has_move() {",
    },
    Mutant {
        name: "a move waits for its latch indefinitely",
        rule: "R10",
        file: "crates/engine/src/engine/moves/director.rs",
        replace: "planned.gives_up_ms = Some(core.now_ms() + LATCH_WAIT_MS);",
        with: "let _ = LATCH_WAIT_MS;",
    },
    Mutant {
        name: "a blocked revocation delays the others",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation.rs",
        replace: "if self.has_shared_batch() || self.has_oldest() {",
        with: "if self.has_oldest() || self.has_shared_batch() && self.parked.is_none() {",
    },
    Mutant {
        name: "a search of leases ignores a move",
        rule: "R10",
        file: "crates/engine/src/engine/reads/searches.rs",
        replace: "ended.map_version == core.control.map.version()",
        with: "ended.map_version <= core.control.map.version()",
    },
    Mutant {
        name: "concurrent grants exceed a user's limit on leases",
        rule: "R13",
        file: "crates/engine/src/engine/control/leases.rs",
        replace: "owned_by(&user) + uncounted >= max",
        with: "owned_by(&user) >= max",
    },
    Mutant {
        name: "an automatic compaction discards history too early",
        rule: "R13",
        file: "crates/engine/src/engine/control/auto_compact.rs",
        replace: "*self.samples.front()?",
        with: "*self.samples.back()?",
    },
    Mutant {
        name: "automatic compaction runs only once",
        rule: "R13",
        file: "crates/engine/src/engine/control/auto_compact.rs",
        replace: "self.running = false;\n        if done {",
        with: "if done {",
    },
];

pub const CLUSTER: &[Mutant] = &[
    Mutant {
        name: "followers wait for the timeout after their leader has exited",
        rule: "R5",
        file: "crates/engine/src/engine/epoch/replacement.rs",
        replace: "} else if core.now_ms() >= exited.since_ms + delay_ms {",
        with: "} else if delay_ms == u64::MAX {",
    },
    Mutant {
        name: "an election starts a timeout late",
        rule: "R5",
        file: "crates/engine/src/lane/election/mod.rs",
        replace: "_ => CAMPAIGN_TICKS,",
        with: "_ => CAMPAIGN_TICKS + ELECTION_TICKS,",
    },
    Mutant {
        name: "a leader chooses a silent successor",
        rule: "R7",
        file: "crates/engine/src/engine/transfer/director.rs",
        replace: "(is_good(*member), priority(*member), *matched)",
        with: "(!is_good(*member), priority(*member), *matched)",
    },
];

pub const TWO_MEMBERS: &[Mutant] = &[Mutant {
    name: "a joining member gets its vote without a round",
    rule: "R14",
    file: "crates/engine/src/engine/members/mod.rs",
    replace: "|voter| round.has_responded(core, voter)",
    with: "|_| true",
}];

pub const FOLLOWING: &[Mutant] = &[
    Mutant {
        name: "a standby lifts the fence of another",
        rule: "follow",
        file: "crates/follow/src/takeover.rs",
        replace: "self.record.fences.contains(id)",
        with: "*id != 0",
    },
    Mutant {
        name: "a standby takes over beside the fence of another",
        rule: "follow",
        file: "crates/follow/src/takeover.rs",
        replace: "fence::list(feed.source()).await? != [fence]",
        with: "false",
    },
    Mutant {
        name: "a takeover omits the latest changes to the users",
        rule: "follow",
        file: "crates/follow/src/takeover.rs",
        replace: "has_users(feed.source(), &self.users).await? == Some(false)",
        with: "false",
    },
    Mutant {
        name: "a standby takes an equal HashKV for the same history",
        rule: "follow",
        file: "crates/follow/src/feed/mod.rs",
        replace: "last.0 - K::RECENT_REVISIONS",
        with: "last.0",
    },
    Mutant {
        name: "a standby keeps a limit that its source has removed",
        rule: "follow",
        file: "crates/store/src/tenants/mod.rs",
        replace: "changes.push(Limit { max: -1, ..limit });",
        with: "",
    },
];
