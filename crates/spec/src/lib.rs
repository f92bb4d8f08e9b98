//! An executable specification of the protocol in `docs/design.md`, for three members and two
//! lanes. The `stateright` model checker visits every state that is reachable within [`Bounds`].
//!
//! ```text
//! raft         what the protocol assumes of Raft
//! snapshot     how a member applies its lanes: positions, the watermark W, voiding and cuts
//! cluster      the actions: proposals, epoch changes, restarts, installing a checkpoint
//! properties   what must hold in every state, and which states must be reachable
//! model        the initial states and the enabled actions, for the model checker
//! roster       a separate model: bootstrapping, wiped disks and changes of the roster
//! ```
//!
//! Where the implementation has a choice or a delay, the specification allows every outcome instead
//! of storing it. Any commit index and any frontier that was ever sent may arrive at any time, any
//! state that a member had may be its checkpoint, and clients read from all members all the time.
//!
//! Not specified: Raft itself, the lanes during a membership change, keys, latches, range moves, large revisions,
//! the cores of a member (they change their role together), and time. Only safety is checked.
//! Writes and control records differ only in their content, so both are just records.
//!
//! **Invariant.** With all rules, every property holds. Without any one [`Rule`], one fails.
//! **It must not know** any other crate of cored: it is a second, independent statement of the
//! design. The simulation checks the implementation.
#![forbid(unsafe_code)]

mod cluster;
mod model;
mod properties;
mod raft;
pub mod roster;
mod snapshot;
#[cfg(test)]
mod tests;

const MEMBERS: usize = 3;
const LANES: usize = 2;

/// The model: the protocol, optionally without one of its rules.
#[derive(Clone, Copy, Debug)]
pub struct Spec {
    pub bounds: Bounds,
    pub without: Option<Rule>,
}

impl Spec {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

/// The limits that make the model finite. It starts in epoch 1 at position 0, with empty logs.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// How many writes and control records are proposed.
    pub records: u8,
    /// How many further terms begin. Each can fail at any step.
    pub elections: u8,
    /// How many members are *slow*: they receive and apply each entry in a step of its own. The
    /// others store entries when they are committed, and as followers apply them as early as they
    /// may. Members affect each other only through the lanes and the leader, so one slow member
    /// reaches long histories cheaply, and three cover all interleavings of short ones.
    pub slow: usize,
    /// Whether slow members restart and install checkpoints, any number of times.
    pub restarts: bool,
}

/// The rules of the protocol.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// A response waits until W reaches its position, and not only for the commit in its lane.
    Gate,
    /// A control record takes a position of its own, so it leaves a gap when it is missing.
    ControlTakesPosition,
    /// A member applies only committed entries.
    ApplyCommitted,
    /// A member applies only entries on its own disk, even if it leads.
    ApplyDurable,
    /// W never passes a missing position.
    ApplyWithoutGaps,
    /// A follower applies only up to the W that a leader has announced in a frontier.
    ApplyAnnounced,
    /// A member applies an epoch record only when it has that epoch's barrier in every lane.
    ApplyAfterBarriers,
    /// A new leader computes P only when its barriers are committed in all lanes.
    ResumeAfterBarriers,
    /// P is the position before the first gap. The epoch record takes P + 1.
    ResumeAtGap,
    /// An epoch record moves all cuts to its barriers, which voids the rest of earlier epochs.
    Void,
    /// A new leader serves only when its W has reached its epoch record.
    ServeAfterEpochRecord,
    /// A leader becomes a follower before it takes entries of a later term in any lane.
    StepDown,
    /// A linearizable read needs a leader that a quorum of lane 0 confirms after the read arrived.
    ReadConfirmed,
    /// The read waits until the member's own W reaches that leader's W.
    ReadAtLeadersPosition,
    /// A cut is before every entry that has a position above W.
    CutBeforeUnapplied,
    /// A cut moves only to entries that have a position, and not to a later term's barrier.
    CutAtPosition,
    /// A member forgets entries only up to the cuts of its own W.
    ForgetUpToCuts,
    /// A member installs no checkpoint that is older than its own when the copy is complete.
    InstallNotOlder,
    /// Installing a checkpoint keeps a lane's entries after the cut if its log contains the cut.
    InstallKeepsEntries,
    /// A restarted member recovers only up to a W that it has had. Its log may show that later
    /// entries are committed, but the leader may not have applied them.
    RecoverUpToWatermark,
    /// It then waits for a frontier that covers the gap-free prefix of its whole log, committed or
    /// not.
    OpenAfterLog,
    /// Without that frontier, it serves reads only if it has recovered all of that prefix.
    AloneIfComplete,
}
