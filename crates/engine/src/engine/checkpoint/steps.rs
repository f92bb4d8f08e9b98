//! What each core does for a checkpoint (see the parent module), and the eviction of Raft entries.
//!
//! An evicted entry is no longer in memory, so a member that lacks it must copy a checkpoint.

use std::sync::Arc;

use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::probe::{probe, probe_if};
use cored_store::redo::Epoch;
use cored_store::types::{CoreId, LaneId, Position};

use super::retention::EntryRetention;
use crate::engine::core::Core;
use crate::engine::message::checkpoint::Message;
use crate::engine::peer_message::{NeedsCheckpoint, PeerMessage};
use crate::engine::turn::{Effect, Effects};
use crate::lane::Cut;

/// Freezes all shards of this core at position `at`, which is in `epoch`. Sends the frozen layers,
/// the lanes' cuts and their highest term to the coordinator.
///
/// A lane learns of a commit only in the term of a leader that has the entry. The cuts were
/// therefore committed in that highest term, or earlier.
pub fn freeze(core: &mut Core, at: Position, epoch: &Epoch, fx: &mut Effects) {
    let mut layers = Vec::new();
    let mut cuts = Vec::new();
    probe_if("a core is past the position that it freezes", core.position() > at);
    for state in &mut core.lanes {
        state.shard.freeze(at.revision);
        layers.extend(state.shard.store().frozen());
        cuts.push((state.lane(), state.cuts.advance(state.group.lane(), epoch, at)));
    }
    core.publish_sealed_layers();
    let term = core.lanes.iter().map(|state| state.group.term()).max().unwrap_or(0);
    core.send(CoreId(0), Message::Frozen { layers, cuts, term }, fx);
}

/// Switches this core's shards to the new checkpoint, and recycles the core's log up to `cuts`. If the
/// checkpoint is partial, only the shards switch: it is not durable, so the log is still needed.
pub fn swap(
    core: &mut Core,
    from: CoreId,
    checkpoint: &Arc<Checkpoint>,
    cuts: Arc<[Cut]>,
    retention: &EntryRetention,
    fx: &mut Effects,
) {
    let mut dropped = Vec::new();
    for state in &mut core.lanes {
        dropped.push(state.shard.swap(Arc::clone(checkpoint)));
    }
    if checkpoint.is_partial() {
        return core.send(from, Message::Swapped { dropped }, fx);
    }
    core.publish_sealed_layers();
    for state in &mut core.lanes {
        state.older_checkpoint_index = state.checkpoint_index;
        state.checkpoint_index = cuts[usize::from(state.lane().0)].index;
    }
    retention.enforce(core);
    fx.rare.push(Effect::Recycle(cuts));
    core.send(from, Message::Swapped { dropped }, fx);
}

/// Evicts Raft entries from memory once they are no longer worth keeping.
///
/// An entry is evicted only if it is at or below its lane's cut, so that this member can always
/// offer a checkpoint that contains the entry (R16). In a cluster, one of these must also hold:
/// - All members have the entry. Unresponsive members do not count if the entries in memory are
///   too large.
/// - A checkpoint contained the entry when the entries in memory exceeded their [`EntryRetention`].
/// - The entry precedes a downgrade.
pub fn evict_entries(core: &mut Core) {
    let at = core.position();
    let is_held = core.order.checkpoints().holds_cuts();
    for state in core.lanes.active_mut() {
        // While a checkpoint is being frozen, the cuts are held so that they do not pass its
        // position.
        if !is_held {
            state.cuts.advance(state.group.lane(), &core.control.epoch, at);
        }
        let mut upto = state.cuts.current().index;
        state.unapplied.release(upto, &core.order.usage().memory);
        if !core.members.is_alone {
            let unneeded = state.replicated_index.max(state.released_index);
            // A downgraded peer cannot read entries in the newer formats, so evict those entries
            // even if the peer lacks them. The peer then copies a checkpoint instead.
            upto = upto.min(unneeded.max(state.newer_formats_index));
        }
        state.group.evict(upto);
        core.order.lanes().set_evicted(state.lane(), state.group.evicted_index());
    }
}

/// Handles `PeerMessage::NeedsCheckpoint`: `member` keeps only the lane's entries after index
/// `kept`, and believes that this member still needs earlier ones.
pub fn on_truncation(core: &mut Core, member: u64, lane: LaneId, kept: u64, fx: &mut Effects) {
    let group = &core.lane(lane).group;
    if group.commit_index() < kept {
        let behind = NeedsCheckpoint { member, lane, kept };
        core.send(CoreId(0), Message::NeedsCheckpoint(behind), fx);
    } else if let Some(message) = group.acknowledgement() {
        // This member has already copied a checkpoint with these entries; tell the leader.
        probe("a member already has the entries of an offered checkpoint");
        fx.peers.push((message.to, PeerMessage::Raft(lane, message)));
    }
}
