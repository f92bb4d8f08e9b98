//! Mutants with which a member needs more memory or disk than it promises.

use super::table::Mutant;

/// The simulation finds these when clients write as fast as they can.
pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "only values count as memory",
        rule: "load",
        file: "crates/store/src/mvcc/mod.rs",
        replace: "(VERSION_BYTES + key.len()) as u64 + ",
        with: "",
    },
    Mutant {
        name: "writes are not delayed while a checkpoint is built",
        rule: "load",
        file: "crates/engine/src/engine/checkpoint/director.rs",
        replace: "let limit = limit.filter(|_| is_building);",
        with: "let limit = limit.filter(|_| is_building && false);",
    },
];

/// The simulation finds these when three members have that load.
pub const OF_CLUSTER: &[Mutant] = &[Mutant {
    name: "a follower takes all entries while its memory is used up",
    rule: "load",
    file: "crates/engine/src/engine/requests/backpressure.rs",
    replace: "if !is_used_up ||",
    with: "if true || !is_used_up ||",
}];
