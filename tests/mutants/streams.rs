//! Mutants that leave a request on a watch stream without its response, or lose a stream's state.

use super::table::Mutant;

const SUSPENSION: &str = "crates/store/src/watch/hub/suspension.rs";

pub const MUTANTS: &[Mutant] = &[
    Mutant {
        name: "a moved watch stream forgets a progress request",
        rule: "R11",
        file: SUSPENSION,
        replace: "if state.has_progress_request {",
        with: "if false {",
    },
    Mutant {
        name: "a moved watch stream assigns its watch IDs again",
        rule: "R11",
        file: SUSPENSION,
        replace: "stream.next_id = state.next_id;",
        with: "",
    },
    Mutant {
        name: "a moved watcher no longer counts toward its user's limit",
        rule: "R11",
        file: SUSPENSION,
        replace: "slot: watcher.slot.take(),",
        with: "slot: None,",
    },
    Mutant {
        name: "a moved watcher forgets that a compaction has canceled it",
        rule: "R11",
        file: SUSPENSION,
        replace: "is_canceled: matches!(watcher.phase, Phase::Canceled),",
        with: "is_canceled: false,",
    },
    Mutant {
        name: "a watch request overtakes deferred ones",
        rule: "R11",
        file: "crates/store/src/watch/hub/mod.rs",
        replace: "(stream.is_in_revision() || !stream.deferred.is_empty())",
        with: "stream.is_in_revision()",
    },
    Mutant {
        name: "a response to a watch request interrupts the parts of a revision",
        rule: "R11",
        file: "crates/store/src/watch/hub/mod.rs",
        replace: "(stream.is_in_revision() || !stream.deferred.is_empty())",
        with: "!stream.deferred.is_empty()",
    },
    Mutant {
        name: "a compaction cancels a watcher that the server has sent back to the history",
        rule: "R11",
        file: "crates/store/src/watch/hub/pin.rs",
        replace: "needed = needed.min(self.watchers.get(index).next.prev());",
        with: "let _ = index;",
    },
    Mutant {
        name: "a watcher that has had an event gets no more progress notifications",
        rule: "R11",
        file: "crates/store/src/watch/hub/release.rs",
        replace: "watcher.quiet = true;",
        with: "",
    },
];
