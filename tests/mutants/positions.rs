//! Mutants of the rules that make a member's state a function of one position.

use super::table::Mutant;

/// Run with a single member.
pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "a control record takes no bound",
        rule: "R2",
        file: "crates/engine/src/order/watermark.rs",
        replace: "self.take(core, packed::CONTROL)",
        with: "self.unpack(self.counter.fetch_add(packed::CONTROL, SeqCst))",
    },
    Mutant {
        name: "a core does not catch up before an input",
        rule: "R13",
        file: "crates/engine/src/engine/mod.rs",
        replace: "self.catch_up(fx);
        let Engine {",
        with: "let Engine {",
    },
    Mutant {
        name: "a restricting record is acknowledged without all cores",
        rule: "R13",
        file: "crates/engine/src/engine/control/records.rs",
        replace: "core.send_to_all(|| Message::Report { at }, fx);",
        with: "core.all_cores().for_each(|_| core.send(core.id, Message::Report { at }, fx));",
    },
    Mutant {
        name: "a restricting record is acknowledged before the writes that missed it",
        rule: "R13",
        file: "crates/engine/src/engine/coordinator/mod.rs",
        replace: "core.reply_after_writes(origin, body)",
        with: "core.reply_at(at, origin, body)",
    },
    Mutant {
        name: "a lease is unlatched before the watermark passes its revocation",
        rule: "R9",
        file: "crates/engine/src/engine/control/revocation.rs",
        replace: "self.waiting.extend(batch.log(core, fx));
                    core.notify_coordinator_at(core.order.counter(),",
        with: "let revision = core.order.counter().revision;
                    self.waiting.extend(batch.log(core, fx));
                    let is_keyless = core.order.counter().revision == revision;
                    let at = if is_keyless { core.position() } else { core.order.counter() };
                    core.notify_coordinator_at(at,",
    },
    Mutant {
        name: "cuts are not held for a checkpoint",
        rule: "R16",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "core.order.checkpoints().hold_cuts(true);",
        with: "",
    },
    Mutant {
        name: "an entry without a position is a cut",
        rule: "R16",
        file: "crates/engine/src/lane/cuts.rs",
        replace: "known.or_else(decode)",
        with: "Some(decode().unwrap_or_default())",
    },
    Mutant {
        name: "an entry of an earlier epoch is a cut",
        rule: "R16",
        file: "crates/engine/src/lane/cuts.rs",
        replace: "if cut.term == term {",
        with: "if true {",
    },
    Mutant {
        name: "a range is handed over while the shards freeze",
        rule: "R10",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "Stage::Freezing { .. } | Stage::Swapping { .. }",
        with: "Stage::Swapping { .. }",
    },
    Mutant {
        name: "a range is handed over while the shards swap",
        rule: "R10",
        file: "crates/engine/src/engine/checkpoint/director/mod.rs",
        replace: "Stage::Freezing { .. } | Stage::Swapping { .. }",
        with: "Stage::Freezing { .. }",
    },
    Mutant {
        name: "the shards freeze or swap during a hand-over",
        rule: "R10",
        file: "crates/engine/src/engine/coordinator/mod.rs",
        replace: "if self.moves.is_handing_over() {",
        with: "if false {",
    },
    Mutant {
        name: "a generation of logs is current before it is written",
        rule: "R15",
        file: "crates/disk/src/logs/startup.rs",
        replace: "for log in next.clone() {",
        with: "self.switch(Identity { logs: next.clone(), ..self.identity.clone() })?;
        for log in next.clone() {",
    },
];

/// Run with three members.
pub const OF_CLUSTER: &[Mutant] = &[
    Mutant {
        name: "control records above the watermark survive a rollback",
        rule: "R7",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "core.cursor.skip_unapplied();",
        with: "",
    },
    Mutant {
        name: "an epoch record is applied without its barriers",
        rule: "R16",
        file: "crates/engine/src/replay/merge.rs",
        replace: " || !has_barriers || !self.has_received(&epoch.barriers)",
        with: "",
    },
    Mutant {
        name: "a follower applies records beyond the frontier",
        rule: "R4",
        file: "crates/engine/src/engine/epoch/follower.rs",
        replace: "merge.step(self.upto, ",
        with: "merge.step(Position::MAX, ",
    },
    Mutant {
        name: "a follower applies records past a move with the old range map",
        rule: "R10",
        file: "crates/engine/src/engine/epoch/follower.rs",
        replace: "core.position() < *moved || ",
        with: "",
    },
    Mutant {
        name: "a follower applies records before the moved keys arrive",
        rule: "R10",
        file: "crates/engine/src/engine/epoch/follower.rs",
        replace: " || has_move",
        with: "",
    },
    Mutant {
        name: "a forwarded reply does not wait for control records",
        rule: "R4",
        file: "crates/engine/src/engine/forwarding/mod.rs",
        replace: "if position(&reply) > reached",
        with: "if reply.revision > reached.revision",
    },
    Mutant {
        name: "a read index does not cover control records",
        rule: "R4",
        file: "crates/engine/src/engine/forwarding/mod.rs",
        replace: "confirmed, WaitAction::Read(read)",
        with: "confirmed.revision.into(), WaitAction::Read(read)",
    },
];
