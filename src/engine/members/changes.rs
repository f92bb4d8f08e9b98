//! On the core of lane 0: checks and logs changes of the members, one at a time. Also tells the drive loop, the operators
//! and removed members about them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use cored_proto::etcdserverpb as pb;

use super::Message;
use crate::cluster::Named;
use crate::engine::lanes::proposals::TrackedRecord;
use crate::engine::{Core, Effects, ListChange, Note, Origin, PeerMessage};
use crate::keys::{CoreId, LaneId};
use crate::lane::{Committed, Voters};
use crate::redo::{Configuration, Reader, Record, Seen};
use crate::request::{Answer, Error, MemberChange, MemberError, Reply};

/// The default of etcd's `--max-learners`.
const LEARNERS_MAX: usize = 1;

/// On the coordinator: changes of the members.
#[derive(Default)]
pub struct MemberChanges {
    running: Option<MemberChangeProgress>,
    waiting: VecDeque<(Origin, MemberChange)>,
    /// Clients that get their answers as soon as their changes are in effect. Each with the member
    /// that it promotes, if any.
    askers: Vec<(Origin, Option<u64>)>,
    /// Joining members, each with a core: the member has nearly all entries of that core's lanes.
    caught_up: BTreeSet<(u64, CoreId)>,
}

/// The change in progress.
struct MemberChangeProgress {
    /// The client that waits until the configuration is committed, with the member that it
    /// promotes, if any.
    asker: Option<(Origin, Option<u64>)>,
    /// How many lanes have not committed an entry under the new configuration yet.
    lanes: u16,
}

impl MemberChanges {
    /// Begins a change of the members, or lets it wait until the change in progress is finished.
    pub fn change(
        &mut self,
        core: &mut Core,
        origin: Origin,
        change: MemberChange,
        fx: &mut Effects,
    ) {
        self.waiting.push_back((origin, change));
        self.proceed(core, fx);
    }

    /// Begins the next change that waits, unless one is in progress. Called in each turn.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        while self.running.is_none()
            && let Some((origin, change)) = self.waiting.pop_front()
        {
            let lane = &core.lanes[0];
            let is_new = |member| core.members.voters.is_without(member);
            let may_answer = |member| !is_new(member) && !lane.is_silent(member);
            match changed(core, &change) {
                Ok(changed) if are_started(core, &changed, |member| lane.has_answered(member)) => {
                    self.begin(core, origin, &change, changed, fx);
                }
                // A new leader needs only a quorum to serve. The answers of the others may still come.
                Ok(changed) if are_started(core, &changed, may_answer) => {
                    return self.waiting.push_front((origin, change));
                }
                refused => {
                    let error = refused.err().unwrap_or(MemberError::NotEnoughStarted);
                    core.respond(origin, Err(Error::Member(error)), fx);
                }
            }
        }
    }

    fn begin(
        &mut self,
        core: &mut Core,
        origin: Origin,
        change: &MemberChange,
        changed: Configuration,
        fx: &mut Effects,
    ) {
        if !changed.members.iter().any(|member| member.id == core.members.id) {
            // A leader does not remove itself: it transfers its leadership, and the next leader
            // makes the change. If another member has forwarded the request, that member sends it
            // to the next leader.
            core.order.leader().hand_to(None);
            core.want_turn();
            return core.respond(origin, Err(Error::NoLeader), fx);
        }
        let promoted = match change {
            MemberChange::Promote(id) => Some(*id),
            _ => None,
        };
        self.log(core, changed, Some((origin, promoted)));
    }

    fn log(
        &mut self,
        core: &mut Core,
        mut configuration: Configuration,
        asker: Option<(Origin, Option<u64>)>,
    ) {
        add_marks(core, &mut configuration);
        configuration.version += 1;
        self.running = Some(MemberChangeProgress { asker, lanes: core.lane_count });
        // The configuration must be the first record of its entry. If this member has just lost the
        // lane, it cannot propose, and the epoch ends in this turn.
        if core.lanes[0].group.is_leader() {
            core.lanes[0].propose();
        }
        core.log(LaneId(0), TrackedRecord::Members, &Record::Members(configuration));
    }

    /// On a leader: logs the marks that the list of members does not have yet, unless the members are changing.
    pub fn log_marks(&mut self, core: &mut Core) {
        let mut configuration = (*core.members.configuration).clone();
        if core.leads() && self.running.is_none() && add_marks(core, &mut configuration) {
            self.log(core, configuration, None);
        }
    }

    /// A joining member has nearly all entries of the lanes of core `from`. Gives the member its
    /// vote when that is so on all cores.
    pub fn caught_up(&mut self, core: &mut Core, from: CoreId, member: u64) {
        self.caught_up.insert((member, from));
        let cores = self.caught_up.iter().filter(|(of, _)| *of == member).count();
        if self.running.is_some() || cores < usize::from(core.core_count) {
            return;
        }
        self.caught_up.clear();
        let mut changed = (*core.members.configuration).clone();
        add_marks(core, &mut changed);
        // If the list lacked its mark, the others could refuse it after a restart, although they need its vote (R15). Its
        // cores report again.
        let is_listed = changed.birth == 0 || changed.marks.contains_key(&member);
        if let Some(at) = changed.joining.iter().position(|joining| *joining == member)
            && is_listed
        {
            changed.joining.remove(at);
            self.log(core, changed, None);
        }
    }

    /// Answers the client whose configuration is committed now. The answer to a promotion waits
    /// until the member can vote.
    pub fn answer(&mut self, core: &mut Core, fx: &mut Effects) {
        self.askers.extend(self.running.as_mut().and_then(|running| running.asker.take()));
        let configuration = Arc::clone(&core.members.configuration);
        let done = |asker: &mut (Origin, Option<u64>)| {
            asker.1.is_none_or(|promoted| !configuration.joining.contains(&promoted))
        };
        for (origin, _) in self.askers.extract_if(.., done) {
            let members = core.control.known_members(&configuration).members;
            let (revision, reply) = (core.order.watermark(), Reply::Members(members));
            core.respond(origin, Ok(Answer { revision, reply }), fx);
        }
    }

    /// One more lane has committed an entry under the newest configuration. After the last one, the
    /// next change begins.
    pub fn lane_configured(&mut self, core: &mut Core, fx: &mut Effects) {
        let Some(MemberChangeProgress { lanes, .. }) = &mut self.running else { return };
        *lanes -= 1;
        if *lanes > 0 {
            return;
        }
        self.running = None;
        self.proceed(core, fx);
    }
}

/// Adds the marks that this member knows and the list does not have. Returns whether there are any. A mark in the list
/// never changes. A member without others needs none.
pub fn add_marks(core: &Core, list: &mut Configuration) -> bool {
    let Some(own) = core.marks.get(&core.members.id).filter(|_| list.members.len() > 1) else {
        return false;
    };
    if list.birth == 0 {
        list.birth = *own;
    }
    let before = list.marks.len();
    for member in &list.members {
        if let Some(mark) = core.marks.get(&member.id) {
            list.marks.entry(member.id).or_insert(*mark);
        }
    }
    list.marks.len() > before
}

/// The configuration after a change. Its version is still the old one.
fn changed(core: &Core, change: &MemberChange) -> Result<Configuration, MemberError> {
    let configuration = (*core.members.configuration).clone();
    let Configuration { version, mut members, mut joining, mut marks, birth } = configuration;
    let find = |id: u64| members.iter().position(|member| member.id == id);
    let has_url = |url: &String| members.iter().any(|member| member.peer_ur_ls.contains(url));
    match change {
        MemberChange::Add(member) => {
            if find(member.id).is_some() {
                return Err(MemberError::Exists);
            }
            if member.peer_ur_ls.iter().any(has_url) {
                return Err(MemberError::UrlExists);
            }
            let learners = members.iter().filter(|member| member.is_learner).count();
            if member.is_learner && learners >= LEARNERS_MAX {
                return Err(MemberError::TooManyLearners);
            }
            joining.extend((!member.is_learner).then_some(member.id));
            members.push(member.clone());
            members.sort_by_key(|member| member.id);
        }
        MemberChange::Remove(id) => {
            members.remove(find(*id).ok_or(MemberError::NotFound)?);
            joining.retain(|member| member != id);
            marks.remove(id);
        }
        MemberChange::Promote(id) => {
            let at = find(*id).ok_or(MemberError::NotFound)?;
            if !members[at].is_learner {
                return Err(MemberError::NotLearner);
            }
            if !core.has_caught_up(*id) {
                return Err(MemberError::LearnerNotReady);
            }
            members[at].is_learner = false;
            joining.push(*id);
        }
        MemberChange::Update(pb::Member { id, peer_ur_ls: peer_urls, .. }) => {
            let at = find(*id).ok_or(MemberError::NotFound)?;
            let is_new = |url: &&String| !members[at].peer_ur_ls.contains(url);
            if peer_urls.iter().filter(is_new).any(has_url) {
                return Err(MemberError::UrlExists);
            }
            members[at].peer_ur_ls.clone_from(peer_urls);
        }
    }
    Ok(Configuration { version, members, joining, marks, birth })
}

/// Whether this member and those for which `runs` is true are a quorum after a change, with and without the votes of
/// joining members.
fn are_started(core: &Core, changed: &Configuration, runs: impl Fn(u64) -> bool) -> bool {
    let is_started = |id: &&u64| **id == core.members.id || runs(**id);
    let have_quorum = |voters: &[u64]| voters.iter().filter(is_started).count() > voters.len() / 2;
    let voters = |of: &Configuration| -> Vec<u64> {
        of.members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
    };
    let (before, after) = (voters(&core.members.configuration), voters(changed));
    // A cluster of one member may grow: the second member can start only after the change.
    let begins = before.len() == 1 && after.len() == 2;
    have_quorum(&Voters::from(changed).voters) && (begins || have_quorum(&after))
}

/// Tells the coordinator which joining members have nearly all entries of this core's lanes.
pub fn tell_caught_up(core: &mut Core, fx: &mut Effects) {
    if !core.leads() || core.members.configuration.joining.is_empty() {
        return;
    }
    for member in core.members.configuration.joining.clone() {
        if core.lanes.iter().all(|state| state.group.has_caught_up(member)) {
            core.send(CoreId(0), Message::CaughtUp { core: core.id, member }, fx);
        }
    }
}

/// On the coordinator: tells operators what a new configuration changes.
pub fn note_changes(core: &Core, configuration: &Configuration, fx: &mut Effects) {
    if !core.is_coordinator() {
        return;
    }
    let before = core.control.known_members(&core.members.configuration);
    let after = core.control.known_members(configuration);
    let find = |list: &Configuration, id| list.members.iter().find(|it| it.id == id).cloned();
    for member in &after.members {
        let urls = || member.peer_ur_ls.clone();
        let has_joined = |list: &Configuration| !list.joining.contains(&member.id);
        let change = match find(&before, member.id) {
            None => ListChange::Added { urls: urls(), is_learner: member.is_learner },
            Some(known) if known.is_learner && !member.is_learner => ListChange::Promoted,
            Some(known) if known.peer_ur_ls != urls() => ListChange::Updated { urls: urls() },
            Some(_) if has_joined(&after) && !has_joined(&before) => ListChange::Votes,
            Some(_) => continue,
        };
        fx.notes.push(Note::Member { member: Named::of(member), change });
    }
    for member in before.members.iter().filter(|member| find(&after, member.id).is_none()) {
        fx.notes.push(Note::Member { member: Named::of(member), change: ListChange::Removed });
    }
}

/// On the coordinator: passes the list of members to the drive loop, which manages the connections to
/// them.
pub fn tell_members(core: &Core, fx: &mut Effects) {
    if core.is_coordinator() {
        let known = core.control.known_members(&core.members.configuration);
        fx.members = Some(Arc::new(known));
    }
}

/// The newest configuration in `entries` of lane 0. A configuration is the first record of its
/// entry.
pub fn newest_configuration(entries: &[Committed]) -> Option<Configuration> {
    entries.iter().rev().find_map(|entry| match Reader::new(&entry.data).record() {
        Ok(Some(Seen::Other(Record::Members(configuration)))) => Some(configuration),
        _ => None,
    })
}

/// Sends a committed configuration to all cores, if it is new.
pub fn send_configuration(core: &mut Core, configuration: Configuration, fx: &mut Effects) {
    if !configuration.replaces(&core.members.configuration) {
        return;
    }
    let configuration = Arc::new(configuration);
    core.send_to_all(|| Message::Switch { configuration: Arc::clone(&configuration) }, fx);
}

/// Asks the other members for their list of members, if this one has no vote and has not heard from
/// a leader for some time: it may have been removed. A voter need not ask. It stands for election,
/// and the others tell it then.
pub fn ask_whether_removed(core: &Core, fx: &mut Effects) {
    let is_voter = core.members.has_vote();
    if !is_voter && core.is_coordinator() && core.lanes[0].group.misses_leader() {
        let configuration = &core.members.configuration;
        let known = |to| (to, PeerMessage::Members(Arc::clone(configuration)));
        fx.peers.extend(core.members.others().map(known));
    }
}

/// Processes the list of members of another member. A member that was removed ends only when another
/// one says so: its own log does not show whether the others still need its vote.
pub fn receive_members(core: &mut Core, theirs: &Arc<Configuration>, fx: &mut Effects) {
    let births = (theirs.birth, core.members.configuration.birth);
    if births.0 != births.1 && births.0 != 0 && births.1 != 0 {
        // It is the list of another cluster.
        return;
    }
    // A new member has no marks, but a newer list than members that do not know of it yet.
    let own = &core.members.configuration;
    let is_new = theirs.version >= own.version && !own.replaces(theirs);
    fx.removed |= is_new && theirs.members.iter().all(|it| it.id != core.members.id);
    // A leader changes its quorum only by its own log: it counts acknowledgements that were given while others voted, and the
    // others may have a new leader already.
    if !core.leads() && !core.lanes.first().is_some_and(|lane| lane.group.is_leader()) {
        send_configuration(core, (**theirs).clone(), fx);
    }
}
