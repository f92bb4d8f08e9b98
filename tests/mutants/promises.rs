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
        name: "a standby keeps a limit that its source has removed",
        rule: "follow",
        file: "crates/store/src/tenants/mod.rs",
        replace: "changes.push(Limit { max: -1, ..limit });",
        with: "",
    },
];
