//! The coordinator's side of starting an epoch. The parent module lists the steps and defines P, W
//! and barriers.

use cored_store::probe::probe;
use cored_store::redo::{self, Control, Epoch};
use cored_store::types::LaneId;

use crate::engine::members::MemberChanges;
use crate::engine::message::epoch::Message;
use crate::engine::transfer::tie_breaker;
use crate::engine::{core::Core, turn::Effects};
use crate::replay::Merge;

/// The progress of this member's attempt to start an epoch. A new term resets it.
#[derive(Default)]
pub struct EpochStart {
    /// The term in which this member leads lane 0.
    term: u64,
    /// When this attempt began, or last timed out. It times out if the epoch record is not logged
    /// within `Timeouts::epoch_start_ms` of this time.
    since_ms: u64,
    stage: Stage,
    /// For each lane, the index of the term's first entry (the barrier), once committed.
    opened: Vec<Option<u64>>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Stage {
    /// Waiting for lane 0's barrier to commit.
    #[default]
    Elected,
    /// All cores have been told to campaign for their lanes.
    TakingLanes,
    /// The epoch record is logged.
    Logged,
}

impl EpochStart {
    /// Runs the next step toward a new epoch, if this member leads lane 0. A single member elects
    /// itself first. `merge` holds the committed entries that this core has received from all
    /// lanes.
    pub fn proceed(
        &mut self,
        core: &mut Core,
        merge: &Merge,
        members: &MemberChanges,
        fx: &mut Effects,
    ) {
        let is_stopping = core.is_stopping();
        let group = &mut core.lanes[0].group;
        if core.members.is_alone && !group.is_leader() && !is_stopping {
            group.campaign();
        }
        if !group.is_leader() {
            return;
        }
        if is_stopping && !core.members.is_alone {
            probe("a stopping member wins lane 0");
            // A member that is shutting down must not start an epoch. It can still win lane 0, for
            // example when another stopping member transfers leadership to it.
            return core.step_down_as_leader(None, "it is stopping", fx);
        }
        let term = group.term();
        if self.term != term {
            let opened = vec![None; usize::from(core.lane_count)];
            *self = EpochStart { term, since_ms: core.now_ms(), opened, stage: Stage::Elected };
            core.lanes[0].election.won = Some(term);
        }
        let is_late = core.now_ms() >= self.since_ms + core.timeouts.epoch_start_ms;
        if is_late && self.stage != Stage::Logged {
            // Taking the lanes has timed out. Another voter may have entries that this member
            // cannot fetch, so transfer lane 0 to the voter that has the most entries of lane 0.
            self.since_ms = core.now_ms();
            let group = &core.lanes[0].group;
            let others = group.followers().filter(|(member, _)| core.members.is_voter(*member));
            let next =
                others.max_by_key(|(member, matched)| (*matched, tie_breaker(*member, term)));
            if let Some((member, _)) = next {
                probe("a new leader cannot take all lanes");
                let reason = "it could not take over all logs in time";
                return core.step_down_as_leader(Some(member), reason, fx);
            }
        }
        // Wait for lane 0's barrier to commit. Until then, this member may not know the latest
        // membership, which the other lanes' elections need (R5).
        if self.opened[0].is_some() && self.stage == Stage::Elected {
            self.stage = Stage::TakingLanes;
            core.send_to_all(|| Message::Take { term }, fx);
        }
        self.log_record(core, merge, members);
    }

    /// Records that `lane` has committed its barrier of `term` at `index`.
    pub fn opened(&mut self, lane: LaneId, term: u64, index: u64) {
        if self.term == term {
            self.opened[usize::from(lane.0)] = Some(index);
        }
    }

    /// Computes P and logs the epoch record, once all lanes have committed their barriers and this
    /// core has received all entries up to them.
    fn log_record(&mut self, core: &mut Core, merge: &Merge, members: &MemberChanges) {
        let Some(barriers) = self.opened.iter().copied().collect::<Option<Vec<u64>>>() else {
            return;
        };
        if self.stage == Stage::Logged || !merge.has_received(&barriers) {
            return;
        }
        self.stage = Stage::Logged;
        // Log the known directory IDs ahead of the epoch record, so that the membership has them
        // before the first client is served (R14).
        let mut configuration = (*core.members.configuration).clone();
        if members.add_directory_ids(core, &mut configuration) {
            configuration.version += 1;
            core.log_members(configuration);
        }
        // `resume` is P, the end of the gap-free history (R6).
        let resume = merge.drained().at();
        let release = core.release();
        let epoch = Control::Epoch(Epoch { number: self.term, resume, barriers });
        redo::encode_control(
            core.lanes[0].proposals.batch(),
            resume.next_control(),
            &epoch,
            release,
        );
    }

    /// Requests the leader's role, once all cores have applied the epoch record.
    pub fn release(&self, core: &mut Core, fx: &mut Effects) {
        if self.stage == Stage::Logged && core.control.epoch.number == self.term {
            core.order.roles().request_lead(self.term);
            core.check_role(fx);
        }
    }
}
