//! Cluster membership and membership changes (R14). A *configuration* is one version of the
//! membership. W is the watermark. The leader also makes changes by itself, to match the roster,
//! the members that the cluster should have (R18; see `roster`).
//!
//! ```text
//! who         steps of a change
//! core 0      validates ─▶ begins a round ─▶ a quorum of the new configuration has responded
//! core 0      logs the new configuration in lane 0 ─▶ it is committed
//! any member  switches all its lanes to the new configuration
//! leader      logs a no-op in each lane ─▶ W passes them ─▶ responds, and starts the next change
//! ```
//!
//! A member that is added as a voter, or promoted to one, is first *joining*: it has no vote. It
//! may have to copy a checkpoint, and writes would wait for that if the quorum depended on it. The
//! leader checks every turn whether the member has caught up and its directory ID is known. Once
//! both hold, it begins a round, and then logs a configuration in which the member votes.
//!
//! The membership records each member's directory ID, so that an empty data directory cannot take
//! the place of a lost one (`cluster::check_data_identity`). The first membership with directory
//! IDs is committed before the cluster serves clients.
//!
//! Members are added, removed or promoted one at a time, so that old and new quorums overlap. A
//! configuration takes effect as soon as it is committed in lane 0, regardless of the epoch.
//!
//! A configuration has no position, but the no-ops do. Linearizable reads wait for the no-ops, and
//! so see the change on any member. The response waits for them too, because a member that has
//! logged lane 0's no-op has also logged that the change is committed. A quorum therefore remembers
//! the change after a restart, and the operator may move or stop the member that it concerns.

pub mod removal;
pub mod roster;
mod round;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use cored_proto::etcdserverpb as pb;
use cored_store::cluster::MemberLabel;
use cored_store::probe::{probe, probe_if};
use cored_store::redo::{Configuration, Control, Reader, Record, RecordRef};
use cored_store::types::CoreId;

use crate::engine::core::Core;
use crate::engine::message::members::Message;
use crate::engine::turn::{Application, Effect, Effects, LogEvent, MembershipChange};
use crate::engine::{message::Origin, peer_message::PeerMessage};
use crate::lane::{CommittedEntry, Voters};
use crate::request::{Error, MemberChange, MemberError, Reply, ReplyBody};
use round::Round;

/// The default of etcd's `--max-learners`.
const LEARNERS_MAX: usize = 1;

/// How often the leader compares the membership with the roster.
const ROSTER_INTERVAL_MS: u64 = 500;

/// The coordinator's queue of membership changes.
///
/// Invariants:
/// - A configuration is logged only when no change is in progress.
/// - Its voters differ from the current ones by at most one member, so that quorums overlap.
#[derive(Default)]
pub struct MemberChanges {
    /// The directory IDs of this member and its connected peers.
    pub directory_ids: BTreeMap<u64, u64>,
    /// The number of lanes that have not yet committed an entry under the latest configuration. A
    /// change is in progress while there are any.
    pending_lanes: u16,
    /// The version of that configuration.
    pending_version: u64,
    waiting: VecDeque<WaitingChange>,
    /// Clients waiting for their change to take effect.
    requesters: Vec<Requester>,
    /// Pairs of a joining member and a core on whose lanes it has caught up.
    caught_up: BTreeSet<(u64, CoreId)>,
    roster_due_ms: u64,
    /// The round for the next change of the voters that the leader makes by itself: a joining
    /// member's vote, or the removal of a member that is not in the roster.
    own_round: Option<Round>,
}

struct WaitingChange {
    origin: Origin,
    change: MemberChange,
    /// Begun once the change is the next one, and valid.
    round: Option<Round>,
}

struct Requester {
    origin: Origin,
    /// The member that the change promotes. The response waits until that member can vote.
    promoted: Option<u64>,
}

impl MemberChanges {
    /// Drops the pending changes when the epoch ends.
    pub fn leave(&mut self) {
        let directory_ids = std::mem::take(&mut self.directory_ids);
        *self = MemberChanges { directory_ids, ..MemberChanges::default() };
    }

    /// Starts a membership change, or queues it behind the one in progress.
    pub fn change(
        &mut self,
        core: &mut Core,
        origin: Origin,
        change: MemberChange,
        fx: &mut Effects,
    ) {
        self.waiting.push_back(WaitingChange { origin, change, round: None });
        // The request may change the roster.
        self.own_round = None;
        probe_if("a membership change waits for another", self.pending_lanes > 0);
        self.proceed(core, fx);
    }

    pub fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Starts the next queued change, unless one is in progress. Called every turn.
    pub fn proceed(&mut self, core: &mut Core, fx: &mut Effects) {
        while self.pending_lanes == 0
            && let Some(WaitingChange { origin, change, round }) = self.waiting.pop_front()
        {
            // Check the permit again: users or roles may have changed while the change was queued.
            if let Err(error) = core.control.auth.admit(origin.id.permit) {
                core.respond(origin, Err(error.into()), fx);
                continue;
            }
            // The API has rejected this. A roster is pursued only once the cluster has a version.
            if matches!(change, MemberChange::Apply(_)) && !core.release().is_supported() {
                core.respond(origin, Err(Error::Timeout), fx);
                continue;
            }
            let changed = match changed(core, &change) {
                Ok(changed) => changed,
                Err(error) => {
                    core.respond(origin, Err(Error::Member(error)), fx);
                    continue;
                }
            };
            let has_responded = |member| match round {
                Some(round) => round.has_responded(core, member),
                None => member == core.members.id,
            };
            // A new roster needs no live quorum: it changes no voter by itself, and may be needed
            // to correct a wrong roster.
            let is_roster = matches!(change, MemberChange::Apply(_));
            let may_respond = |member| !core.members.voters.excludes(member);
            if is_roster || has_live_quorum(core, &changed, has_responded) {
                self.begin(core, origin, &change, changed, fx);
            } else if round.is_some_and(|round| round.has_expired(core))
                || !has_live_quorum(core, &changed, may_respond)
            {
                core.respond(origin, Err(Error::Member(MemberError::NotEnoughStarted)), fx);
            } else {
                probe("a membership change waits to hear from a member");
                let round = Some(round.unwrap_or_else(|| Round::begin(core)));
                return self.waiting.push_front(WaitingChange { origin, change, round });
            }
        }
        self.remove_leaving_member(core);
    }

    /// Removes a member that is not in the roster, once a quorum of the other voters has responded.
    fn remove_leaving_member(&mut self, core: &mut Core) {
        self.expire_own_round(core);
        let Some(round) = self.own_round else { return };
        let has_responded = |member| round.has_responded(core, member);
        let Some(roster::Step::Remove(member)) = roster::next_step(core, has_responded) else {
            return;
        };
        let changed = changed(core, &MemberChange::Remove(member)).expect("it is a member");
        if !is_quorum(&Voters::from(&changed).voters, has_responded) {
            return;
        }
        self.own_round = None;
        if member == core.members.id {
            probe("a leader is not in the roster");
            core.order.leader().hand_to(None);
            core.want_turn();
        } else {
            self.log(core, changed);
        }
    }

    fn expire_own_round(&mut self, core: &Core) {
        if self.own_round.take_if(|round| round.has_expired(core)).is_some() {
            // A member that has not responded may have fallen behind again.
            self.caught_up.clear();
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
            // A leader does not remove itself: it transfers leadership, and the next leader makes
            // the change. A member that forwarded the request resends it to that leader.
            probe("a leader is asked to remove itself");
            core.order.leader().hand_to(None);
            core.want_turn();
            return core.respond(origin, Err(Error::NoLeader), fx);
        }
        let promoted = match change {
            MemberChange::Promote(id) => Some(*id),
            _ => None,
        };
        self.requesters.push(Requester { origin, promoted });
        // The roster record precedes this change's no-ops, so it is in effect before the next
        // change starts.
        if let Some(roster) = roster::after(core, change) {
            core.log_control(Control::Roster(roster));
        }
        self.log(core, changed);
    }

    /// Sends invitations to the URLs of silent and absent members, and takes the next step toward
    /// the roster. Does nothing while a change is in progress. Called on the leader's ticks.
    pub fn follow_roster(&mut self, core: &mut Core, fx: &mut Effects) {
        if core.now_ms() < self.roster_due_ms || self.pending_lanes > 0 {
            return;
        }
        self.roster_due_ms = core.now_ms() + ROSTER_INTERVAL_MS;
        for invitation in roster::vacancies(core) {
            fx.rare.push(Effect::Invite(Box::new(invitation)));
        }
        if self.own_round.is_some() || self.has_waiting() {
            return;
        }
        match roster::next_step(core, |_| false) {
            None => {}
            Some(roster::Step::Remove(_)) => self.own_round = Some(Round::begin(core)),
            Some(roster::Step::Finish) => {
                // Clear the roster. Logging the unchanged membership makes the next change wait for
                // no-ops, and thus until the empty roster is in effect.
                core.log_control(Control::Roster(Vec::new()));
                self.log(core, (*core.members.configuration).clone());
            }
        }
    }

    /// Admits an applicant, a process without data, at the peer URLs to which it was invited (R18).
    /// Does nothing if a member now responds there, the membership has changed since the
    /// invitation, or a change is in progress.
    pub fn admit(&mut self, core: &mut Core, application: Application) {
        let Application { member: new, directory_id, version } = application;
        let current = Arc::clone(&core.members.configuration);
        let is_vacant =
            || roster::vacancies(core).iter().any(|place| place.peer_urls == new.peer_ur_ls);
        if !core.is_leading()
            || self.pending_lanes > 0
            || version != current.version
            || !is_vacant()
        {
            return;
        }
        let id = new.id;
        let old = current.members.iter().find(|member| member.peer_ur_ls == new.peer_ur_ls);
        let change = match old.map(|old| (old.id, current.directory_ids.get(&old.id))) {
            None => MemberChange::Add(new),
            // The applicant is already admitted, and learns that from the membership that was sent
            // with the invitation.
            Some((_, Some(recorded))) if *recorded == directory_id => return,
            Some((old, Some(_))) => {
                probe("a member that has lost its data is replaced");
                MemberChange::Replace { old, new }
            }
            // The member at these URLs has no directory ID, so it has never taken part in the
            // cluster. The applicant can use its member ID.
            Some((old, None)) => {
                self.directory_ids.entry(old).or_insert(directory_id);
                return self.log_directory_ids(core);
            }
        };
        // The commit of this change is its round: the new member has no vote yet and the old one is
        // lost, so the voters that commit it are also a quorum afterward.
        if let Ok(mut changed) = changed(core, &change) {
            changed.directory_ids.insert(id, directory_id);
            self.log(core, changed);
        }
    }

    fn log(&mut self, core: &mut Core, mut configuration: Configuration) {
        assert_eq!(self.pending_lanes, 0, "a membership change began during another");
        let before = BTreeSet::from_iter(core.members.voters.voters.iter().copied());
        let after = BTreeSet::from_iter(Voters::from(&configuration).voters);
        assert!(before.symmetric_difference(&after).count() <= 1, "the quorums might not overlap");
        self.add_directory_ids(core, &mut configuration);
        configuration.version += 1;
        self.pending_lanes = core.lane_count;
        self.pending_version = configuration.version;
        // A change can take long, so the responses before it prove nothing for the next one.
        self.own_round = None;
        self.waiting.iter_mut().for_each(|waiting| waiting.round = None);
        core.log_members(configuration);
    }

    /// On the leader, logs directory IDs that the membership is missing, unless a change is in
    /// progress.
    pub fn log_directory_ids(&mut self, core: &mut Core) {
        if !core.is_leading() || self.pending_lanes != 0 {
            return;
        }
        let mut configuration = (*core.members.configuration).clone();
        let has_added = self.add_directory_ids(core, &mut configuration);
        if has_added {
            self.log(core, configuration);
        }
    }

    /// Records that a joining member has caught up on the lanes of core `from`. Makes it a voter
    /// once that holds on all cores, and a quorum of the new voters has responded to a round.
    pub fn caught_up(&mut self, core: &mut Core, from: CoreId, member: u64) {
        self.expire_own_round(core);
        self.caught_up.insert((member, from));
        let cores = self.caught_up.iter().filter(|(id, _)| *id == member).count();
        if self.pending_lanes > 0 || cores < usize::from(core.core_count) {
            return;
        }
        let mut changed = (*core.members.configuration).clone();
        self.add_directory_ids(core, &mut changed);
        // A member stays joining until the membership has its directory ID. Otherwise the others
        // could reject it after a restart, even though they need its vote (R14). The cores keep
        // sending `CaughtUp`, so this check is repeated. Incarnation 0 means that directory IDs are
        // not in use.
        let is_listed = changed.incarnation == 0 || changed.directory_ids.contains_key(&member);
        if !is_listed || !changed.joining.contains(&member) {
            return self.caught_up.clear();
        }
        changed.joining.retain(|joining| *joining != member);
        // A member that has stopped still counts as caught up until the log has grown by a tenth.
        let round = *self.own_round.get_or_insert_with(|| Round::begin(core));
        if is_quorum(&Voters::from(&changed).voters, |voter| round.has_responded(core, voter)) {
            self.caught_up.clear();
            self.log(core, changed);
        }
    }

    /// Counts a lane that has committed an entry under the latest configuration. After the last
    /// one, responds and starts the next change. The response to a promotion waits until the member
    /// can vote.
    pub fn lane_configured(&mut self, core: &mut Core, version: u64, fx: &mut Effects) {
        // Ignore a report for any other configuration. Such a report can arrive if a configuration
        // was logged just before the epoch record, and a core switched to it only after this member
        // became leader.
        if version != self.pending_version {
            return;
        }
        self.pending_lanes = self.pending_lanes.saturating_sub(1);
        if self.pending_lanes > 0 {
            return;
        }
        let configuration = Arc::clone(&core.members.configuration);
        let done = |requester: &mut Requester| {
            requester.promoted.is_none_or(|promoted| !configuration.joining.contains(&promoted))
        };
        for Requester { origin, .. } in self.requesters.extract_if(.., done) {
            let members = core.control.known_members(&configuration).members;
            let revision = core.revision();
            let body = ReplyBody::Members(members);
            core.respond(origin, Ok(Reply { revision, body }), fx);
        }
        forget_published(core);
        self.proceed(core, fx);
    }

    /// Adds the known directory IDs that `configuration` is missing, and returns whether there were
    /// any. A recorded ID never changes. If `configuration` has no incarnation ID yet, this
    /// member's directory ID becomes it. A single-member cluster records no IDs.
    pub fn add_directory_ids(&self, core: &Core, configuration: &mut Configuration) -> bool {
        let Some(own) = self.directory_ids.get(&core.members.id) else { return false };
        if configuration.members.len() <= 1 {
            return false;
        }
        if configuration.incarnation == 0 {
            configuration.incarnation = *own;
        }
        let before = configuration.directory_ids.len();
        for member in &configuration.members {
            if let Some(directory_id) = self.directory_ids.get(&member.id) {
                configuration.directory_ids.entry(member.id).or_insert(*directory_id);
            }
        }
        configuration.directory_ids.len() > before
    }
}

/// Drops what former members have published. A configuration cannot do that, because it has no
/// position, and the control state must be the same on all members at each position (R13).
fn forget_published(core: &mut Core) {
    let published = core.control.published.keys().copied();
    let former: Vec<u64> = published.filter(|id| core.members.voters.excludes(*id)).collect();
    if !former.is_empty() {
        core.log_control(Control::Forget(former));
    }
}

/// The configuration after `change`, with the version not yet incremented.
fn changed(core: &Core, change: &MemberChange) -> Result<Configuration, MemberError> {
    let configuration = (*core.members.configuration).clone();
    let Configuration { version, mut members, mut joining, mut directory_ids, incarnation } =
        configuration;
    let find = |id: u64| members.iter().position(|member| member.id == id);
    let has_url = |url: &String| members.iter().any(|member| member.peer_ur_ls.contains(url));
    match change {
        MemberChange::Add(member) => {
            check_addition(&members, member)?;
            if !member.is_learner {
                joining.push(member.id);
            }
            members.push(member.clone());
            members.sort_by_key(|member| member.id);
        }
        MemberChange::Remove(id) => {
            members.remove(find(*id).ok_or(MemberError::NotFound)?);
            joining.retain(|member| member != id);
            directory_ids.remove(id);
        }
        MemberChange::Promote(id) => {
            let index = find(*id).ok_or(MemberError::NotFound)?;
            if !members[index].is_learner {
                return Err(MemberError::NotLearner);
            }
            if !core.has_caught_up(*id) {
                return Err(MemberError::LearnerNotReady);
            }
            members[index].is_learner = false;
            joining.push(*id);
        }
        MemberChange::Update(pb::Member { id, peer_ur_ls: peer_urls, .. }) => {
            let index = find(*id).ok_or(MemberError::NotFound)?;
            let is_new = |url: &&String| !members[index].peer_ur_ls.contains(url);
            if peer_urls.iter().filter(is_new).any(has_url) {
                return Err(MemberError::UrlExists);
            }
            members[index].peer_ur_ls.clone_from(peer_urls);
        }
        MemberChange::Replace { old, new } => {
            let index = find(*old).ok_or(MemberError::NotFound)?;
            if find(new.id).is_some() {
                return Err(MemberError::Exists);
            }
            if members.iter().any(|member| member.id != *old && roster::shares_url(member, new)) {
                return Err(MemberError::UrlExists);
            }
            let had_directory = directory_ids.remove(old).is_some();
            let has_taken_part = had_directory || core.members.is_voter(*old);
            // A member with neither a directory ID nor a vote has never taken part. It keeps its
            // member ID, unless its URLs change.
            if has_taken_part || members[index].peer_ur_ls != new.peer_ur_ls {
                let is_learner = members[index].is_learner;
                members[index] = pb::Member { is_learner, ..new.clone() };
                members.sort_by_key(|member| member.id);
                joining.retain(|member| member != old);
                if !is_learner {
                    joining.push(new.id);
                }
            }
        }
        MemberChange::Apply(roster) if roster::splits_a_member(roster, &members) => {
            return Err(MemberError::UrlExists);
        }
        MemberChange::Apply(_) => {}
    }
    Ok(Configuration { version, members, joining, directory_ids, incarnation })
}

fn check_addition(members: &[pb::Member], new: &pb::Member) -> Result<(), MemberError> {
    if members.iter().any(|member| member.id == new.id) {
        return Err(MemberError::Exists);
    }
    if members.iter().any(|member| roster::shares_url(member, new)) {
        return Err(MemberError::UrlExists);
    }
    let learners = members.iter().filter(|member| member.is_learner).count();
    if new.is_learner && learners >= LEARNERS_MAX {
        return Err(MemberError::TooManyLearners);
    }
    Ok(())
}

/// Whether the members for which `runs` is true form a quorum after the change. This must hold both
/// before and after the joining members get their votes.
fn has_live_quorum(core: &Core, changed: &Configuration, runs: impl Fn(u64) -> bool) -> bool {
    let voters = |list: &Configuration| -> Vec<u64> {
        list.members.iter().filter(|member| !member.is_learner).map(|member| member.id).collect()
    };
    let before = voters(&core.members.configuration);
    let after = voters(changed);
    // A single-member cluster may always add a second voter. A quorum of two needs both members
    // running, but a new member can start only after the change.
    let is_addition = changed.members.len() > core.members.configuration.members.len();
    let adds_second_voter = is_addition && before.len() == 1 && after.len() == 2;
    is_quorum(&Voters::from(changed).voters, &runs)
        && (adds_second_voter || is_quorum(&after, &runs))
}

fn is_quorum(voters: &[u64], runs: impl Fn(u64) -> bool) -> bool {
    voters.iter().filter(|voter| runs(**voter)).count() > voters.len() / 2
}

/// Reports to the coordinator which joining members have caught up on this core's lanes.
pub fn report_caught_up(core: &mut Core, fx: &mut Effects) {
    if !core.is_leading() || core.members.configuration.joining.is_empty() {
        return;
    }
    for member in core.members.configuration.joining.clone() {
        if core.lanes.iter().all(|state| state.group.has_caught_up(member)) {
            core.send(CoreId(0), Message::CaughtUp { core: core.id, member }, fx);
        }
    }
}

/// On the coordinator, logs for operators what a new configuration changes.
pub fn note_changes(core: &Core, configuration: &Configuration, fx: &mut Effects) {
    if !core.is_coordinator() {
        return;
    }
    let before = core.control.known_members(&core.members.configuration);
    let after = core.control.known_members(configuration);
    let find =
        |list: &Configuration, id| list.members.iter().find(|member| member.id == id).cloned();
    for member in &after.members {
        let urls = || member.peer_ur_ls.clone();
        let has_joined = |list: &Configuration| !list.joining.contains(&member.id);
        let change = match find(&before, member.id) {
            None => MembershipChange::Added { urls: urls(), is_learner: member.is_learner },
            Some(known) if known.is_learner && !member.is_learner => MembershipChange::Promoted,
            Some(known) if known.peer_ur_ls != urls() => MembershipChange::Updated { urls: urls() },
            Some(_) if has_joined(&after) && !has_joined(&before) => MembershipChange::Votes,
            Some(_) => continue,
        };
        fx.log_events.push(LogEvent::Member { member: MemberLabel::of(member), change });
    }
    for member in before.members.iter().filter(|member| find(&after, member.id).is_none()) {
        fx.log_events.push(LogEvent::Member {
            member: MemberLabel::of(member),
            change: MembershipChange::Removed,
        });
    }
}

/// On the coordinator, passes the membership to the drive loop, which manages peer connections.
pub fn publish_members(core: &Core, fx: &mut Effects) {
    if core.is_coordinator() {
        let known = core.control.known_members(&core.members.configuration);
        fx.rare.push(Effect::Members(Arc::new(known)));
    }
}

/// The latest configuration in lane 0's `entries`. A configuration is always the first record of
/// its entry.
pub fn latest_configuration(entries: &[CommittedEntry]) -> Option<Configuration> {
    entries.iter().rev().find_map(|entry| match Reader::new(&entry.data).record() {
        Ok(Some(RecordRef::Other(Record::Members(configuration)))) => Some(configuration),
        _ => None,
    })
}

/// Sends a committed configuration to all cores, if it is new.
pub fn send_configuration(core: &mut Core, configuration: Configuration, fx: &mut Effects) {
    if !configuration.replaces(&core.members.configuration) {
        return;
    }
    let configuration = Arc::new(configuration);
    let group = &core.lanes[0].group;
    let led_term = group.is_leader().then(|| group.term());
    core.send_to_all(
        || Message::Switch { configuration: Arc::clone(&configuration), led_term },
        fx,
    );
}

/// Once per election timeout, sends this member's configuration to silent peers. A member without a
/// leader sends it to all peers, and a leader to each follower that has not responded. A peer may
/// need the configuration to reach this member at a new address.
pub fn share_with_silent_peers(core: &Core, fx: &mut Effects) {
    if core.is_coordinator() {
        let group = &core.lanes[0].group;
        let configuration = &core.members.configuration;
        for peer in core.members.others() {
            if group.misses_leader() || group.misses_follower(peer) {
                fx.peers.push((peer, PeerMessage::Members(Arc::clone(configuration))));
            }
        }
    }
}

/// Adopts the configuration of the peer `from` if it is newer, unless this member leads. One that
/// omits this member is a notice of its removal.
pub fn receive_members(core: &mut Core, from: u64, theirs: &Arc<Configuration>, fx: &mut Effects) {
    let own = Arc::clone(&core.members.configuration);
    if theirs.incarnation != own.incarnation && theirs.incarnation != 0 && own.incarnation != 0 {
        // The configuration belongs to another cluster. Incarnation 0 means not assigned yet.
        return;
    }
    // A configuration from before this member was added omits it too, and must not count as its
    // removal. `replaces` alone would miss that case: a new member's configuration has no directory
    // IDs yet, so it never replaces one that has them. The versions are therefore compared too.
    let is_new = theirs.version >= own.version && !own.replaces(theirs);
    if is_new && theirs.members.iter().all(|member| member.id != core.members.id) {
        removal::receive_notice(core, from, theirs, fx);
    }
    // A leader must not adopt a peer's configuration. It would apply the new quorum to
    // acknowledgements given under the old one, while the others may already have a new leader.
    probe_if("a leader receives a newer membership", core.is_leading() && theirs.replaces(&own));
    if !core.is_leading() && !core.lanes.first().is_some_and(|lane| lane.group.is_leader()) {
        send_configuration(core, (**theirs).clone(), fx);
    }
}
