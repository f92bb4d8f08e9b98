//! Mutants of the values in segments: how cores get them (R17), and how checkpoints keep them.

use super::Mutant;

pub const SINGLE: &[Mutant] = &[
    Mutant {
        name: "a core reads a missing value itself",
        rule: "R17",
        file: "crates/store/src/mvcc/value_reads.rs",
        replace: "let found = checkpoint.cache().get(value.id());",
        with: "let found = checkpoint.reader().read(&value).ok().map(|it| Arc::from(&it[..]));",
    },
    Mutant {
        name: "a transaction is decided without its missing values",
        rule: "R17",
        file: "crates/engine/src/shard/evaluate.rs",
        replace: "if self.store.has_missed() {",
        with: "if false {",
    },
    Mutant {
        name: "a read responds without its missing values",
        rule: "R17",
        file: "crates/engine/src/engine/core/value_reads.rs",
        replace: "Some(missing) => Attempt::Missing(found, missing),",
        with: "Some(_) => Attempt::Done(found),",
    },
    Mutant {
        name: "an operation whose read has failed gets no response",
        rule: "R17",
        file: "crates/engine/src/engine/core/value_reads.rs",
        replace: "parked.in_flight == 0 && parked.unsent.is_empty()",
        with: "parked.in_flight == 0 && parked.unsent.is_empty() && parked.held.is_some()",
    },
    Mutant {
        name: "an event silently lacks a previous value that is on the disk",
        rule: "R17",
        file: "crates/engine/src/shard/apply.rs",
        replace: "event.lacks_previous = wants_previous;",
        with: "event.lacks_previous = false;",
    },
    Mutant {
        name: "a digest skips the values that are on the disk",
        rule: "R17",
        file: "crates/store/src/mvcc/hash.rs",
        replace: "None => walk.unread.push((version.id(), version.key.to_vec())),",
        with: "None => {}",
    },
    Mutant {
        name: "a checkpoint drops a segment that one value needs",
        rule: "R16",
        file: "crates/store/src/mvcc/checkpoint/open.rs",
        replace: "segment.live_values > 0",
        with: "segment.live_values > 1",
    },
    Mutant {
        name: "a delta omits a compacted tombstone",
        rule: "R16",
        file: "crates/store/src/mvcc/build/changes.rs",
        replace: "version.modified < compacted && next.is_some_and(|next| next <= compacted)",
        with: "is_garbage(version, next, compacted)",
    },
];

pub const CLUSTER: &[Mutant] = &[
    Mutant {
        name: "a leader whose reads stall keeps leading",
        rule: "R17",
        file: "crates/engine/src/engine/reports.rs",
        replace: "if core.value_reads.take_progress() {",
        with: "if true {",
    },
    Mutant {
        name: "a write that waits for a value outlives its epoch",
        rule: "R17",
        file: "crates/engine/src/engine/dispatch/role_change.rs",
        replace: "self.core.value_reads.leave();",
        with: "",
    },
    Mutant {
        name: "a corrupt value is served",
        rule: "R17",
        file: "crates/store/src/mvcc/checkpoint/values.rs",
        replace: "(has_tag && value.place.matches(bytes)).then_some(bytes)",
        with: "Some(bytes)",
    },
    Mutant {
        name: "a copy reuses a segment by its number alone",
        rule: "R16",
        file: "crates/disk/src/checkpoints/transfer/request.rs",
        replace: "SegmentCopy { number: descriptor.number, id: descriptor.id, len, crc }",
        with: "SegmentCopy { number: descriptor.number, id: SegmentId::decode(1), len: 0, crc: crc & 0 }",
    },
];
