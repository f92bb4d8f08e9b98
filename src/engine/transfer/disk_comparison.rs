//! While this member leads: finds out whether its disk hangs, or is much slower than those of the other voters.
//!
//! A follower acknowledges an entry when the entry is durable there. So the leader compares the time that its own log
//! needs with the time until a quorum of the *other* voters has acknowledged the same entry. That quorum could commit
//! writes without this member, but this member cannot: it answers a write only when it has the record itself.
//!
//! ```text
//! entry  logged     a quorum of the others   durable here
//!    70    0 ms                       2 ms         330 ms   slow: another member should lead
//!    71  400 ms                     740 ms         735 ms   all disks are slow: nobody is better
//!    72  800 ms                     802 ms              -   after an election timeout: the disk hangs
//! ```

use super::Message;
use crate::engine::{Core, Effects, LaneState};
use crate::keys::CoreId;
use crate::lane::Group;

/// The disk of this member is slow for an entry if it needs so many times as long as the others, and so much longer.
const SLOWER_TIMES: u64 = 4;
const SLOWER_MS: u64 = 50;

/// The time between two comparisons. With fewer writes there are fewer comparisons.
const COMPARE_MS: u64 = 100;

/// The disk of this member is slow if so many more entries were slow than not, of the last ones. A few slow writes
/// mean nothing.
const SLOW_ENTRIES: u32 = 10;

/// See the module's documentation.
#[derive(Default)]
pub struct DiskComparison {
    compared: Option<ComparedEntry>,
    next_ms: u64,
    /// Slow entries minus the others, between 0 and [`SLOW_ENTRIES`].
    slow_entries: u32,
    /// The other voters that had the last slow entry early.
    faster: Vec<u64>,
}

/// An entry that was logged and is not durable here yet.
struct ComparedEntry {
    /// The place of its lane in [`Core::lanes`].
    lane_index: usize,
    index: u64,
    /// The turn in which it was logged.
    turn: u64,
    logged_ms: u64,
    /// How long a quorum of the other voters has needed.
    others_ms: Option<u64>,
}

impl DiskComparison {
    /// An entry of a lane that this member leads is logged in this turn.
    pub fn logged(&mut self, lane_index: usize, index: u64, turn: u64, now_ms: u64) {
        if self.compared.is_none() && now_ms >= self.next_ms {
            let (logged_ms, others_ms) = (now_ms, None);
            self.compared = Some(ComparedEntry { lane_index, index, turn, logged_ms, others_ms });
        }
    }

    /// Called in each turn, when the acknowledgements of other members have been processed.
    pub fn observe(&mut self, core: &Core) {
        if let Some(entry) = &mut self.compared
            && entry.others_ms.is_none()
            && let Some(others) =
                quorum_with(core, &core.lanes[entry.lane_index].group, entry.index)
        {
            entry.others_ms = Some(core.now_ms() - entry.logged_ms);
            self.faster = others;
        }
    }

    /// The records of `turn` and of all turns before it are durable here.
    pub fn persisted(&mut self, turn: u64, now_ms: u64) {
        let Some(entry) = self.compared.take_if(|entry| entry.turn <= turn) else { return };
        self.next_ms = now_ms + COMPARE_MS;
        let own_ms = now_ms - entry.logged_ms;
        let is_slow = entry.others_ms.is_some_and(|others_ms| {
            own_ms >= SLOWER_TIMES * others_ms && own_ms >= others_ms + SLOWER_MS
        });
        self.slow_entries = match is_slow {
            true => (self.slow_entries + 1).min(SLOW_ENTRIES),
            false => self.slow_entries.saturating_sub(1),
        };
    }

    /// Called at each tick of the Raft clock: tells the coordinator if another member should lead. `hangs` is whether a
    /// write has not ended within an election timeout.
    pub fn tick(&self, core: &mut Core, hangs: bool, fx: &mut Effects) {
        let leading = |state: &&LaneState| state.group.is_leader();
        let mut lanes = core.lanes.iter().filter(leading);
        let found = if hangs {
            lanes.find_map(|LaneState { group, .. }| {
                let faster = quorum_with(core, group, group.durable_index() + 1)?;
                Some(Message::DiskBehind { term: group.term(), hangs: true, faster })
            })
        } else if self.slow_entries == SLOW_ENTRIES {
            let term = lanes.next().map(|state| state.group.term());
            let faster = self.faster.clone();
            term.map(|term| Message::DiskBehind { term, hangs: false, faster })
        } else {
            None
        };
        if let Some(message) = found {
            core.send(CoreId(0), message, fx);
        }
    }

    /// The epoch has ended.
    pub fn leave(&mut self) {
        *self = DiskComparison::default();
    }
}

/// The other voters that have the entry at `index`, if they are a quorum without this member.
fn quorum_with(core: &Core, group: &Group, index: u64) -> Option<Vec<u64>> {
    let has_it =
        |(member, matched): &(u64, u64)| *matched >= index && core.members.is_voter(*member);
    let others = || group.followers().filter(has_it);
    // Most calls end here, without an allocation.
    (others().count() >= core.members.quorum())
        .then(|| others().map(|(member, _)| member).collect())
}
