//! Charges the entries that another member sends to this one, before Raft gets them.
//!
//! A member holds an entry until it has applied it, and reads it again after a restart. It therefore
//! takes entries only while it could still start with all that it holds. Otherwise it drops them, as
//! if the network had, and the leader sends them again. That can stop it in the middle of a large
//! revision (R12), of which it then applies nothing. The coordinator decides what to do about it.

use cored_store::redo::Reader;
use cored_store::types::{LaneId, Position};

use crate::engine::core::Core;
use crate::engine::core::unapplied::EntryCharge;
use crate::engine::peer_message::PeerMessage;
use crate::lane::Cut;
use crate::order::RejectedEntry;

/// Entries without versions are always taken up to this charge, because a new leader must commit a
/// few of them to start its epoch.
const SMALL_CHARGE_BYTES: u64 = 3 << 10;

/// The entries of one message, between the check of their size and Raft's decision about them.
pub struct Offer {
    /// The member that has sent them, and that member's term.
    sender: (u64, u64),
    lane: LaneId,
    charges: Vec<EntryCharge>,
    last: Cut,
}

impl Offer {
    /// Returns `None` unless `message` has entries that could extend this member's log.
    pub fn of(core: &Core, from: u64, message: &PeerMessage) -> Option<Offer> {
        let (lane, term) = match message {
            PeerMessage::Raft(lane, message) => (*lane, message.term),
            PeerMessage::SendEntries { lane, term, .. } => (*lane, *term),
            _ => return None,
        };
        let (first, _) = message.entries().next()?;
        let (last, _) = message.entries().next_back()?;
        let state = &core.lanes[core.lane_index(lane)];
        // Raft must see the other messages, because its response makes the leader send the right ones.
        let is_next = first.index <= state.group.last_index() + 1;
        if !is_next || last.index <= state.group.commit_index() || state.group.has(last) {
            return None;
        }
        let charges = message.entries().map(|(id, data)| EntryCharge::of(id.index, data)).collect();
        Some(Offer { sender: (from, term), lane, charges, last })
    }

    /// Returns whether the entries of `message`, which this offer describes, fit in memory. If they do
    /// not, leaves a note for the coordinator.
    pub fn admit(&self, core: &Core, message: &PeerMessage) -> bool {
        let bytes: u64 = self.charges.iter().map(|charge| charge.bytes).sum();
        if bytes <= SMALL_CHARGE_BYTES && !self.charges.iter().any(|charge| charge.has_versions) {
            return true;
        }
        let memory = &core.order.usage().memory;
        // The entries of the other lanes may all wait for a position in this one. So a lane in which
        // nothing waits may take one message, however much they hold.
        let is_empty = core.lanes[core.lane_index(self.lane)].unapplied.bytes() == 0;
        let needed_bytes = if is_empty { bytes } else { bytes + memory.unapplied_bytes() };
        if needed_bytes <= memory.headroom_bytes() {
            return true;
        }
        let with_position = |(id, data): (Cut, &[u8])| Some((id, last_position(data)?));
        if let Some((id, at)) = message.entries().rev().find_map(with_position) {
            memory.note_rejected_entry(RejectedEntry {
                sender: self.sender,
                lane: self.lane,
                index: id.index,
                end: (id.term, at),
                needed_bytes,
            });
        }
        false
    }

    /// Charges the entries if Raft has appended them.
    pub fn settle(self, core: &mut Core) {
        let index = core.lane_index(self.lane);
        let state = &mut core.lanes[index];
        if state.group.last() != self.last {
            return;
        }
        for charge in self.charges {
            state.unapplied.push(charge);
        }
        state.unapplied.release(state.cuts.current().index, &core.order.usage().memory);
    }
}

fn last_position(entry: &[u8]) -> Option<Position> {
    let mut reader = Reader::new(entry);
    let mut last = None;
    while let Ok(Some(record)) = reader.record() {
        last = record.at().or(last);
    }
    last
}
