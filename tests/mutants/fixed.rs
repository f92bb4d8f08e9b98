//! The fixed bugs of `docs/proof.md`, as mutants. Unlike the other mutants, these are not chosen
//! because the simulation finds them, so they also show what it misses.

use super::table::Mutant;

/// For each bug that the simulation can run, words that identify its row and the name of its
/// mutant. The last column of any other row says why it has none.
pub const BUGS: &[(&str, &str)] = &[
    ("slow transaction held back a range move", "a renewal waits for a move"),
    ("deposed leader fetched entries", "a deposed leader fetches entries of a later term"),
    ("had lost lane 0 adopted", "a deposed member keeps a lane under a later leader's membership"),
    ("restart with a large WAL", "an epoch resumes before the logs are replayed"),
    ("paused while members were removed", "a leader adopts the membership of a peer"),
    ("After a crash during a write", "the logged commit index covers entries that are"),
    ("lost its disk voted", "a member that has lost its disk votes"),
    ("older copy of its data directory", "a member does not notice that it has lost"),
    ("restarted without its peers", "a leaderless member serves its checkpoint"),
    ("no longer attached", "a key stays attached to its lease after"),
    ("leader with a stalled disk", "a leader with a stalled disk keeps"),
    ("mistook an old membership", "a new member is removed by a membership"),
    ("recycled old entries", "overwritten entries are recycled before"),
    ("while the leader's disk was slow", "a restarted member serves without the latest"),
    ("ahead of the leader", "a restarted member applies committed entries"),
    ("a later linearizable read missed", "a restarted member applies committed entries"),
    ("accepted a deposed leader", "a member ignores the term of a copied checkpoint"),
    ("missed a membership change", "a newer membership is not sent"),
    ("An invalid message", "peer messages are not validated"),
    ("Each crash during a checkpoint", "the write controller ignores the versions"),
    ("manifest without its blocks", "a manifest is published before the name of its"),
    ("learned of its removal in a handshake", "the handshake reports a removal"),
    ("followed a restored source", "a standby takes an equal HashKV for the same history"),
    ("another segment with the same CRC", "a copy reuses a segment by its number alone"),
];

/// Run with a single member.
pub const SINGLE: &[Mutant] = &[
    Mutant {
        name: "a manifest is published before the name of its block file is durable",
        rule: "R15",
        file: "crates/disk/src/checkpoints/mod.rs",
        replace: "self.fs.sync_directory(&self.path).map_err(failed_in(&self.path))?;",
        with: "",
    },
    Mutant {
        name: "a revocation is denied because of an uncommitted key",
        rule: "R1",
        file: "crates/engine/src/engine/control/revocation.rs",
        replace: "core.reply_after_writes(origin, Err(error));",
        with: "core.reply_state(origin, Err(error));",
    },
    Mutant {
        name: "a renewal is denied because of an uncommitted key",
        rule: "R1",
        file: "crates/engine/src/engine/coordinator/mod.rs",
        replace: "core.reply_after_writes(origin, Err(request.search",
        with: "core.reply_state(origin, Err(request.search",
    },
    Mutant {
        name: "a write is admitted by an incomplete count of its prefix",
        rule: "limits",
        file: "crates/store/src/txn/growth.rs",
        replace: "&& !tenant.meters[kind].is_known() {",
        with: "&& false {",
    },
];

/// Run with three members.
pub const CLUSTER: &[Mutant] = &[
    Mutant {
        name: "the handshake reports a removal that is not durable",
        rule: "R14",
        file: "crates/handshake/src/lib.rs",
        replace: "self.durable_version >= self.list.version",
        with: "true",
    },
    Mutant {
        name: "a leader adopts the membership of a peer",
        rule: "R14",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "if !core.is_leading() && !core.lanes.first().is_some_and(",
        with: "if true || !core.lanes.first().is_some_and(",
    },
    Mutant {
        name: "the logged commit index covers entries that are being overwritten",
        rule: "R15",
        file: "crates/engine/src/lane/mod.rs",
        replace: "hard_state(&state, commit.min(before))",
        with: "hard_state(&state, commit)",
    },
    Mutant {
        name: "a member does not notice that it has lost acknowledged entries",
        rule: "R15",
        file: "crates/engine/src/lane/validate.rs",
        replace: "if is_here && message.commit <= last {",
        with: "if true {",
    },
    Mutant {
        name: "a new member is removed by a membership from before it was added",
        rule: "R14",
        file: "crates/engine/src/engine/members/mod.rs",
        replace: "theirs.version >= own.version && !own.replaces(theirs)",
        with: "!own.replaces(theirs)",
    },
    Mutant {
        name: "overwritten entries are recycled before their replacements are durable",
        rule: "R15",
        file: "crates/disk/src/logs/retention.rs",
        replace: "self.overwritten.map_or(first, |overwrite| overwrite.segment.min(first))",
        with: "first",
    },
    Mutant {
        name: "a restarted member applies committed entries that the leader has not applied",
        rule: "R15",
        file: "crates/engine/src/replay/recovery.rs",
        replace: "watermarks.fold(epoch_start, Position::max)",
        with: "watermarks.fold(epoch_start, Position::max).max(Position::MAX)",
    },
    Mutant {
        name: "a member ignores the term of a copied checkpoint",
        rule: "R16",
        file: "crates/engine/src/replay/recovery.rs",
        replace: "recovered.adopt_term(checkpoint.term);",
        with: "",
    },
    Mutant {
        name: "a newer membership is not sent on a new connection",
        rule: "R14",
        file: "crates/store/src/cluster/mod.rs",
        replace: "(list.incarnation != 0 || theirs.incarnation == 0)",
        with: "false",
    },
    Mutant {
        name: "a removed member exits at the first notice",
        rule: "R14",
        file: "crates/engine/src/engine/members/removal.rs",
        replace: "has_successor || 2 *",
        with: "true || 2 *",
    },
    Mutant {
        name: "the term of a checkpoint is not logged",
        rule: "R16",
        file: "crates/engine/src/lane/log.rs",
        replace: "self.has_unlogged_term |= term > self.term();",
        with: "",
    },
    Mutant {
        name: "a member exits before its last rejections have arrived",
        rule: "promise",
        file: "crates/engine/src/engine/forwarding/stop_notices.rs",
        replace: "if notice.is_repeated {",
        with: "if true {",
    },
    Mutant {
        name: "the entries for a new member are retained only from the next tick",
        rule: "R16",
        file: "crates/engine/src/engine/core/lane.rs",
        replace: "self.replicated_index = self.group.last_index();",
        with: "self.replicated_index = u64::MAX;",
    },
    Mutant {
        name: "throttled writes stay queued during a leadership transfer",
        rule: "promise",
        file: "crates/engine/src/engine/requests/backpressure.rs",
        replace: "core.is_stopping() || core.replies.intake != Intake::Open;",
        with: "core.is_stopping();",
    },
];

/// Run with a member that sends malformed messages.
pub const MALFORMED: &[Mutant] = &[Mutant {
    name: "peer messages are not validated",
    rule: "peer",
    file: "crates/engine/src/engine/peer_message/validate.rs",
    replace: "if let PeerMessage::Raft(lane, _)",
    with: "if lanes > 0 {
            return Ok(());
        }
        if let PeerMessage::Raft(lane, _)",
}];

/// Run with clients that write at full speed.
pub const LOAD: &[Mutant] = &[Mutant {
    name: "the write controller ignores the versions that a checkpoint has frozen",
    rule: "load",
    file: "crates/engine/src/engine/checkpoint/controller.rs",
    replace: "let frozen = policy.frozen();",
    with: "let frozen = Growth::default();",
}];

/// Run with three members under that load.
pub const LOAD_OF_CLUSTER: &[Mutant] = &[Mutant {
    name: "a follower accepts large entries while it replays its logs",
    rule: "load",
    file: "crates/engine/src/engine/requests/backpressure.rs",
    replace: "if !core.is_restored() {",
    with: "if false {",
}];
