//! Mutants that make a member exceed its memory or disk limits.

use super::table::Mutant;

/// Detected when clients write at full speed.
pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "memory accounting ignores keys and per-version overhead",
        rule: "load",
        file: "crates/store/src/mvcc/mod.rs",
        replace: "VERSION_BYTES + key.len() + ",
        with: "",
    },
    Mutant {
        name: "writes are not throttled while a checkpoint is built",
        rule: "load",
        file: "crates/engine/src/engine/checkpoint/controller.rs",
        replace: "if stage.is_building() && used_percent",
        with: "if false && stage.is_building() && used_percent",
    },
    Mutant {
        name: "the logs that startup has found count toward a checkpoint during the replay",
        rule: "load",
        file: "crates/engine/src/engine/checkpoint/growth.rs",
        replace: "if core.is_restored() {",
        with: "if true || core.is_restored() {",
    },
];

/// Detected under the same load with three members.
pub const OF_CLUSTER: &[Mutant] = &[Mutant {
    name: "a follower accepts all entries while it is out of memory",
    rule: "load",
    file: "crates/engine/src/engine/requests/backpressure.rs",
    replace: "if core.is_leading() || entry_bytes",
    with: "if true || core.is_leading() || entry_bytes",
}];
