//! The state of the cluster, and the actions that change it.

use std::array::from_fn;

use crate::raft::{Entry, Index, Lane, Log, Position, Term};
use crate::snapshot::{Entries, Frontier, Records, Snapshot, records};
use crate::{LANES, MEMBERS, Rule, Spec};

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Cluster {
    pub lanes: [Lane; LANES],
    pub members: [Member; MEMBERS],
    /// The highest frontier that was sent. It, or any lower one, may reach any member at any time.
    pub announced: Frontier,
    pub proposed: u8,
    /// For the properties: all that a response, a watch or any kind of read may have shown.
    pub seen: Records,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Member {
    /// The logs on its disk. Forgotten entries stay as placeholders: nothing reads before a cut.
    pub logs: [Log; LANES],
    /// Its checkpoint is this one, or any later state that it has had.
    pub checkpoint: Snapshot,
    pub state: Snapshot,
    pub leader: Option<Leader>,
    pub service: Service,
    /// For the properties: what it has acknowledged to each lane's current leader.
    pub acknowledged: [Index; LANES],
    /// For the properties: the highest position that it has served to any kind of read.
    pub served: Position,
}

/// A member that has won lane 0. It may have been replaced without knowing it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Leader {
    pub term: Term,
    /// The last position that it has taken. The first is that of its epoch record.
    pub counter: Option<Position>,
}

/// What a member serves. After a restart, it opens when it has reached the given frontier.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Service {
    Open,
    ClosedUntil(Frontier),
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Action {
    /// The leader logs a record at the next position, in a new entry or in the last unsent one.
    Propose { member: usize, lane: usize, is_batched: bool },
    /// A member writes the lane's next entry to its disk, over any that conflict with it.
    Store { member: usize, lane: usize },
    /// A quorum has stored the lane's entries up to `index`.
    Commit { lane: usize, index: Index },
    /// A member's W advances by one position.
    Apply { member: usize },
    /// A member wins lane 0 in a new term. The other lanes keep their leader for now.
    Elect { member: usize, log: Log },
    /// The leader of lane 0 takes over another lane, in the same term.
    TakeOver { lane: usize, log: Log },
    /// It computes P and logs the epoch record.
    LogEpoch { member: usize },
    /// A member crashes, and recovers `state` from its checkpoint and its logs.
    Restart { member: usize, state: Snapshot },
    /// A member has copied a checkpoint from another, and restarts from it.
    Install { member: usize, checkpoint: Snapshot },
}

impl Cluster {
    pub fn committed(&self) -> Entries<'_> {
        self.lanes.each_ref().map(Lane::committed)
    }

    /// The states of a member that has all committed entries, at positions 0, 1, 2 and so on.
    pub fn history(&self, spec: &Spec) -> impl Iterator<Item = Snapshot> {
        Snapshot::INITIAL.replay(spec, self.committed())
    }

    pub fn electable(&self, lane: usize) -> impl Iterator<Item = Log> {
        self.lanes[lane].electable(self.members.iter().map(|it| it.logs[lane])).into_iter()
    }

    pub fn leader_actions(
        &self,
        spec: &Spec,
        member: usize,
        leader: Leader,
        out: &mut Vec<Action>,
    ) {
        let leads = |lane: &usize| self.lanes[*lane].term == leader.term;
        let has_barrier = |lane: usize| {
            self.applicable(spec, member)[lane].len() >= self.lanes[lane].barrier().into()
        };
        if self.members[member].is_serving_leader(spec) && self.proposed < spec.bounds.records {
            for lane in (0..LANES).filter(leads) {
                out.push(Action::Propose { member, lane, is_batched: false });
                let log = &self.lanes[lane].log;
                let is_unsent = self.members.iter().all(|it| it.logs[lane] != *log);
                let is_batch = |last: &Entry| last.positions != 0 && last.barriers.is_none();
                if is_unsent && log.last().is_some_and(is_batch) {
                    out.push(Action::Propose { member, lane, is_batched: true });
                }
            }
        }
        let has_lane_0 = leads(&0) && self.lanes[0].commit >= self.lanes[0].barrier();
        if leader.counter.is_some() || !has_lane_0 {
            return;
        }
        if let Some(lane) = (1..LANES).find(|lane| !leads(lane)) {
            out.extend(self.electable(lane).map(|log| Action::TakeOver { lane, log }));
        } else if (0..LANES).all(has_barrier) || !spec.has(Rule::ResumeAfterBarriers) {
            out.push(Action::LogEpoch { member });
        }
    }

    pub fn restart_actions(&self, spec: &Spec, member: usize, out: &mut Vec<Action>) {
        let Member { state: own, checkpoint: oldest, .. } = self.members[member];
        let highest = self.members.iter().map(|it| it.served.max(it.state.position)).max();
        for state in self.history(spec).filter(|state| Some(state.position) <= highest) {
            let is_older = state.position < oldest.position;
            // Another member may have made a checkpoint of any state that it has had.
            if !is_older || !spec.has(Rule::InstallNotOlder) {
                out.push(Action::Install { member, checkpoint: state });
            }
            // The logs can prove less than the member has applied.
            if !is_older && state.position < own.position {
                out.push(Action::Restart { member, state });
            }
        }
        out.push(Action::Restart { member, state: own });
        if !spec.has(Rule::RecoverUpToWatermark) {
            let more = own.replay(spec, self.applicable(spec, member));
            out.extend(more.map(|state| Action::Restart { member, state }));
        }
    }

    /// Returns `None` if the action is not possible.
    pub fn perform(&mut self, spec: &Spec, action: Action) -> Option<()> {
        match action {
            Action::Propose { member, lane, is_batched } => {
                let Leader { term, counter } = self.members[member].leader.as_mut()?;
                let position = (*counter)? + 1;
                // Without the rule, a control record (lane 0) shares the next write's position.
                if lane > 0 || spec.has(Rule::ControlTakesPosition) {
                    *counter = Some(position);
                }
                let log = &mut self.lanes[lane].log;
                let earlier = if is_batched { log.last()?.positions } else { 0 };
                let positions = (1 << position) | earlier;
                let entry = Entry { term: *term, positions, barriers: None };
                *log = log.prefix(log.last_index() - Index::from(is_batched)).with(entry);
                self.proposed += 1;
            }
            Action::Store { member, lane } => self.store(spec, member, lane)?,
            Action::Commit { lane, index } => self.lanes[lane].commit = index,
            Action::Apply { member } => self.apply(spec, member)?,
            Action::Elect { member, log } => {
                let term = self.lanes[0].term + 1;
                self.members[member].leader = Some(Leader { term, counter: None });
                self.elect(0, term, log);
            }
            Action::TakeOver { lane, log } => self.elect(lane, self.lanes[0].term, log),
            Action::LogEpoch { member } => {
                let state = self.members[member].state;
                let entries = self.applicable(spec, member);
                let mut resume = state.replay(spec, entries).last()?.position;
                if !spec.has(Rule::ResumeAtGap) {
                    let all = state.rest(entries).filter_map(|(_, entry)| entry.last_position());
                    resume = all.fold(resume, Position::max);
                }
                let Leader { term, counter } = self.members[member].leader.as_mut()?;
                *counter = Some(resume + 1);
                let barriers = Some(self.lanes.each_ref().map(Lane::barrier));
                let record = Entry { term: *term, positions: 1 << (resume + 1), barriers };
                self.lanes[0].log = self.lanes[0].log.with(record);
            }
            Action::Restart { member, state } => self.members[member].restart(spec, state),
            Action::Install { member, checkpoint } => self.install(spec, member, checkpoint),
        }
        Some(())
    }

    fn elect(&mut self, lane: usize, term: Term, log: Log) {
        self.lanes[lane].elect(term, log);
        for member in &mut self.members {
            member.acknowledged[lane] = member.logs[lane].matched(&log);
        }
    }

    fn store(&mut self, spec: &Spec, member: usize, lane: usize) -> Option<()> {
        let member = &mut self.members[member];
        let Lane { term, log, .. } = &self.lanes[lane];
        let index = member.logs[lane].matched(log) + 1;
        member.logs[lane] = (index <= log.last_index()).then(|| log.prefix(index))?;
        member.acknowledged[lane] = index;
        member.leader.take_if(|leader| leader.term < *term && spec.has(Rule::StepDown));
        Some(())
    }

    /// The entries that `member` may apply.
    fn applicable(&self, spec: &Spec, member: usize) -> Entries<'_> {
        from_fn(|lane| {
            let Lane { log, commit, .. } = &self.lanes[lane];
            let durable = self.members[member].logs[lane].matched(log);
            log.up_to(match spec.without {
                Some(Rule::ApplyCommitted) => durable,
                Some(Rule::ApplyDurable) => *commit,
                _ => durable.min(*commit),
            })
        })
    }

    fn apply(&mut self, spec: &Spec, member: usize) -> Option<()> {
        let Member { state, leader, .. } = self.members[member];
        let is_limited = leader.is_none() && spec.has(Rule::ApplyAnnounced);
        if is_limited && state.position >= self.announced.position {
            return None;
        }
        self.members[member].state = state.next(spec, self.applicable(spec, member))?;
        Some(())
    }

    /// Replaces the member's state as a whole.
    fn install(&mut self, spec: &Spec, member: usize, checkpoint: Snapshot) {
        let member = &mut self.members[member];
        let forgotten = member.checkpoint.cuts;
        for (lane, log) in member.logs.iter_mut().enumerate() {
            let cut = checkpoint.cuts[lane];
            let leaders = &self.lanes[lane].log;
            let has_cut = (forgotten[lane]..=log.matched(leaders)).contains(&cut);
            if !has_cut || !spec.has(Rule::InstallKeepsEntries) {
                *log = leaders.prefix(cut);
            }
            member.acknowledged[lane] = member.acknowledged[lane].max(cut);
        }
        if checkpoint.position > member.state.position {
            member.checkpoint = checkpoint;
        }
        member.restart(spec, checkpoint);
    }

    /// Does all that a member that is not slow does without an action of its own.
    pub fn keep_up(&mut self, spec: &Spec, member: usize) {
        for lane in 0..LANES {
            while self.members[member].acknowledged[lane] < self.lanes[lane].commit {
                self.store(spec, member, lane).expect("the leader has the committed entries");
            }
        }
        while self.members[member].leader.is_none() && self.apply(spec, member).is_some() {}
    }

    /// Every member shows clients all that it may, as early as it may.
    pub fn serve(&mut self, spec: &Spec) {
        for member in &mut self.members {
            if let Service::ClosedUntil(it) = member.service
                && it <= self.announced.min(member.state.frontier())
            {
                member.service = Service::Open;
            }
            if member.is_readable() {
                member.served = member.served.max(member.state.position);
                self.seen |= member.state.records;
            }
        }
        if !spec.has(Rule::Gate) {
            let committed = Snapshot::INITIAL.rest(self.committed());
            self.seen = committed.fold(self.seen, |all, (lane, it)| all | records(lane, it, !0));
        }
    }
}

impl Member {
    pub fn is_serving_leader(&self, spec: &Spec) -> bool {
        self.leader.is_some_and(|Leader { term, counter }| {
            self.state.epoch == term || counter.is_some() && !spec.has(Rule::ServeAfterEpochRecord)
        })
    }

    pub fn is_readable(&self) -> bool {
        self.service == Service::Open
    }

    /// It does not know what it served before, only that all of it is in `state` or in its logs.
    fn restart(&mut self, spec: &Spec, state: Snapshot) {
        let logs = self.logs.each_ref().map(|log| &log[..]);
        let end = state.replay(spec, logs).last().expect("at least `state`");
        let awaited = if spec.has(Rule::OpenAfterLog) { end.frontier() } else { state.frontier() };
        let service = if end != state && spec.has(Rule::AloneIfComplete) {
            Service::ClosedUntil(awaited)
        } else {
            Service::Open
        };
        *self = Member { state, leader: None, service, ..*self };
    }
}
