//! Mutants that rely on something outdated: a late message, a lease that is ending, or a remembered
//! value.

use super::table::Mutant;

pub const SINGLE: &[Mutant] = &[
    Mutant {
        name: "a lease that is being revoked is renewed",
        rule: "R9",
        file: "crates/engine/src/engine/control/leases.rs",
        replace: "if self.ends.has_ended(lease) {",
        with: "if false {",
    },
    Mutant {
        name: "a lease is renewed after its revocation is logged",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation.rs",
        replace: "self.make_final(lease.revocation.id);",
        with: "let _ = lease;",
    },
    Mutant {
        name: "a pending revocation survives its epoch",
        rule: "R7",
        file: "crates/engine/src/engine/control/revocation.rs",
        replace: "expired: self.expired,",
        with: "expired: self.expired, ending: std::mem::take(&mut self.ending),",
    },
    Mutant {
        name: "a pending grant counts toward its user's limit in the next epoch",
        rule: "R7",
        file: "crates/engine/src/engine/control/leases.rs",
        replace: "self.uncounted.clear();",
        with: "",
    },
    Mutant {
        name: "the counts of a prefix survive a rollback",
        rule: "R7",
        file: "crates/store/src/mvcc/compact.rs",
        replace: "self.invalidate_tallies();",
        with: "",
    },
    Mutant {
        name: "remembered counts survive a range move",
        rule: "R10",
        file: "crates/store/src/mvcc/freeze.rs",
        replace: "self.counts.keep_within(&ranges);",
        with: "",
    },
    Mutant {
        name: "a remembered count is used at a later revision",
        rule: "R1",
        file: "crates/store/src/mvcc/known_counts.rs",
        replace: "self.with_end(range, at).map(|(_, known)| known)",
        with: "self.with_end(range, at.prev()).map(|(_, known)| known)",
    },
];

pub const CLUSTER: &[Mutant] = &[
    Mutant {
        name: "a deposed member keeps a lane under a later leader's membership",
        rule: "R14",
        file: "crates/engine/src/engine/dispatch/commits.rs",
        replace: "led_term != Some(state.group.term())",
        with: "false",
    },
    Mutant {
        name: "a deposed leader fetches entries of a later term",
        rule: "R5",
        file: "crates/engine/src/lane/validate.rs",
        replace: "before.term <= term",
        with: "true",
    },
    Mutant {
        name: "a late response to an earlier round confirms the current one",
        rule: "R4",
        file: "crates/engine/src/engine/confirmation.rs",
        replace: "self.number += 1;",
        with: "self.number = 1;",
    },
    Mutant {
        name: "a confirmation from an earlier epoch is kept",
        rule: "R4",
        file: "crates/engine/src/engine/message/mod.rs",
        replace: "Message::Requests(_) | Message::Operations(_) | Message::Confirmation(_) => true,",
        with: "Message::Requests(_) | Message::Operations(_) => true,
            Message::Confirmation(it) => matches!(it, confirmation::Message::Confirm { .. }),",
    },
    Mutant {
        name: "a late renewal has a revision at which its lease is gone",
        rule: "R4",
        file: "crates/engine/src/engine/forwarding/mod.rs",
        replace: "reached.revision.min(revision)",
        with: "reached.revision",
    },
];
