//! Transfers the leadership to another member, because an operator wants it, this member is about to
//! stop, or its disk is slow. No request fails, unless its answer takes too long. The messages between
//! the cores:
//!
//! ```text
//! message        sender     when
//! HoldRequests   core 0     the transfer begins: all cores hold new requests back
//! Drained        each core  it has answered all earlier requests
//! ```
//!
//! When all cores have done so, or after a second, core 0 tells another voter to stand for election
//! at once, and steps down. The epoch ends like any other (R6). Each core sends the requests that
//! it has held back to the new leader.
//!
//! A transfer is never cancelled: requests that other members have forwarded meanwhile were
//! refused, and these members send them again only in a new epoch.
//!
//! If a write to the disk of this member hangs, or one of its [cores stands still](silent_cores), requests get no answer.
//! So core 0 waits for none, and steps down at once.

pub mod director;
pub mod disk_comparison;
pub mod silent_cores;

use std::collections::BTreeSet;

use crate::engine::coordinator::Leadership;
use crate::engine::{Core, Effects, Engine};
use crate::keys::CoreId;

#[derive(Debug)]
pub enum Message {
    /// This member will transfer its leadership. The receiving core holds new requests back, and
    /// reports when all others are answered (R6).
    HoldRequests,
    /// The sending core has answered all requests that it does not hold back.
    Drained,
    /// To the core of lane 0, which leads in this term: the disk of this member is much slower than those of a quorum
    /// of the other voters.
    DiskBehind {
        term: u64,
        /// Whether a write has not ended within an election timeout.
        hangs: bool,
        /// These voters.
        faster: Vec<u64>,
    },
    /// To the core of lane 0: these members lack much in the lanes of `core`, so they could not lead soon.
    Behind { core: CoreId, members: BTreeSet<u64> },
}

impl Message {
    pub fn is_of_epoch(&self) -> bool {
        matches!(self, Message::HoldRequests | Message::Drained | Message::Behind { .. })
    }
}

pub fn receive(engine: &mut Engine, message: Message, fx: &mut Effects) {
    match message {
        Message::HoldRequests => {
            engine.core.answers.hold_requests();
            engine.core.want_turn();
        }
        Message::Drained => engine.coordinate(|it, core| it.leading.transfer.core_drained(core)),
        Message::DiskBehind { term, hangs, faster } => engine.coordinate(|it, core| {
            it.leading.transfer.disk_behind(core, term, hangs, &faster, fx);
        }),
        Message::Behind { core, members } => _ = engine.core.note_behind(core, &members),
    }
}

/// Chooses among members that could lead equally well: another one in each term, because something that only shows when it
/// leads may keep one of them from serving.
pub fn tie_breaker(member: u64, term: u64) -> u64 {
    (member ^ term).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

/// Called at each tick of the Raft clock while this member leads.
pub fn tell_behind(core: &mut Core, fx: &mut Effects) {
    let lacks_much = |member: &u64| !core.lanes.iter().all(|it| it.group.has_caught_up(*member));
    let members: BTreeSet<u64> = core.members.others().filter(lacks_much).collect();
    if core.note_behind(core.id, &members) {
        core.send(CoreId(0), Message::Behind { core: core.id, members }, fx);
    }
}

impl Engine {
    /// Continues a transfer of the leadership, for which all cores must first answer their requests.
    pub(in crate::engine) fn continue_transfer(&mut self, fx: &mut Effects) {
        if self.core.answers.finish_draining() {
            self.core.send(CoreId(0), Message::Drained, fx);
            self.run_local(fx);
        }
        if let Some(coordinator) = &mut self.coordinator {
            let Leadership { transfer, disks, .. } = &mut coordinator.leading;
            if transfer.proceed(&mut self.core, disks, fx) {
                self.run_local(fx);
            }
        }
    }
}
