//! Compares the membership with the *roster*, the members that the cluster should have (R18).
//!
//! ```text
//! when                             then
//! a member is silent, or absent    the leader sends an invitation to its peer URLs
//! a process without data responds  it is added with a new ID, in place of any member at those URLs
//! the whole roster has caught up   members outside it are removed one at a time, the leader last
//! ```
//!
//! A *roster entry* is identified by its peer URLs. It is absent if no member has those
//! URLs. A member is *leaving* if the roster has no entry for it, and silent if it does not respond
//! to the leader.
//!
//! The control state holds a roster only until the membership matches it; at all other times, the
//! membership serves as the roster. This file only computes the steps, and the parent module logs
//! them.

use cored_proto::coredpb::RosterEntry;
use cored_proto::coredpb::roster_entry::State;
use cored_proto::etcdserverpb as pb;

use crate::engine::core::Core;
use crate::engine::turn::Invitation;
use crate::request::MemberChange;

/// A step toward the roster that the leader takes by itself. Additions are not among them, because
/// they need an applicant's response.
pub enum Step {
    Remove(u64),
    /// The membership matches the roster, which can now be cleared.
    Finish,
}

/// All members, and then the entries of the roster that have no member yet, with member ID 0.
pub fn entries(core: &Core) -> Vec<RosterEntry> {
    let roster = &core.control.roster;
    let known = core.control.known_members(&core.members.configuration);
    let mut entries = Vec::new();
    for member in &known.members {
        let wanted = roster.iter().find(|entry| entry.peer_ur_ls == member.peer_ur_ls);
        let state = if wanted.is_none() && !roster.is_empty() {
            State::Leaving
        } else if member.is_learner {
            State::Learner
        } else if known.joining.contains(&member.id) {
            State::Joining
        } else {
            State::Voter
        };
        // As in etcd, a member has no name until it has started.
        let name = match wanted {
            Some(wanted) if member.name.is_empty() => wanted.name.clone(),
            _ => member.name.clone(),
        };
        let peer_urls = member.peer_ur_ls.clone();
        entries.push(RosterEntry { name, peer_urls, member_id: member.id, state: state.into() });
    }
    for wanted in roster {
        if known.members.iter().all(|member| member.peer_ur_ls != wanted.peer_ur_ls) {
            entries.push(RosterEntry {
                name: wanted.name.clone(),
                peer_urls: wanted.peer_ur_ls.clone(),
                member_id: 0,
                state: State::Absent.into(),
            });
        }
    }
    entries
}

/// On the leader, an invitation for each absent entry and each silent member. Leaving members are
/// included, because the cluster still needs them if the roster is wrong.
pub fn vacancies(core: &Core) -> Vec<Invitation> {
    let version = core.members.configuration.version;
    let vacant = entries(core).into_iter().filter(|entry| !responds(core, entry.member_id));
    vacant
        .map(|entry| Invitation { name: entry.name, peer_urls: entry.peer_urls, version })
        .collect()
}

/// The leader's next step toward the roster. No member is removed until all of the roster's members
/// have joined and its voters are up to date. A wrong roster therefore costs neither the quorum nor
/// the fault tolerance. `has_responded` decides only which member is removed first.
pub fn next_step(core: &Core, has_responded: impl Fn(u64) -> bool) -> Option<Step> {
    if core.control.roster.is_empty() {
        return None;
    }
    let (leaving, staying): (Vec<_>, Vec<_>) =
        entries(core).into_iter().partition(|entry| entry.state() == State::Leaving);
    let has_joined = |entry: &RosterEntry| matches!(entry.state(), State::Voter | State::Learner);
    if !staying.iter().all(has_joined) {
        return None;
    }
    if leaving.is_empty() {
        // The membership lacks a replacement's name until that member has started and published it.
        // Keep the roster until then, because only the roster has the name.
        let known = core.control.known_members(&core.members.configuration).members;
        let has_names = known.iter().zip(&staying).all(|(member, entry)| member.name == entry.name);
        return if has_names { Some(Step::Finish) } else { None };
    }
    let own = core.members.id;
    let voters: Vec<u64> = staying
        .iter()
        .filter(|entry| entry.state() == State::Voter)
        .map(|entry| entry.member_id)
        .collect();
    let is_current = |id: u64| id == own || (responds(core, id) && core.has_caught_up(id));
    if voters.is_empty() || !voters.into_iter().all(is_current) {
        return None;
    }
    // Remove silent members first. While they count as voters, removing a responsive one could
    // leave too few for a quorum. The leader goes last.
    let order = |id: &u64| (has_responded(*id), *id == own);
    leaving.iter().map(|entry| entry.member_id).min_by_key(order).map(Step::Remove)
}

/// The new roster to log together with `change`, which must be valid, or `None` if the roster stays
/// as it is. While a roster is pending, a request to add, remove or update a member also edits the
/// roster. Otherwise the leader would undo those changes to match the roster. A replacement always
/// yields a roster, which keeps the old member's name for the new one.
pub fn after(core: &Core, change: &MemberChange) -> Option<Vec<pb::Member>> {
    if !core.release().is_supported() {
        return None;
    }
    let (old, new) = match change {
        MemberChange::Apply(roster) => return Some(roster.clone()),
        MemberChange::Replace { old, new } => (Some(*old), Some(new)),
        _ if core.control.roster.is_empty() => return None,
        MemberChange::Promote(_) => return None,
        MemberChange::Add(new) => (None, Some(new)),
        MemberChange::Remove(old) => (Some(*old), None),
        MemberChange::Update(moved) => (Some(moved.id), Some(moved)),
    };
    let mut roster = Vec::new();
    // The name of the entry for `new`. It stays `None` if `old` is leaving, and `new` then gets no
    // entry.
    let mut new_name = if old.is_none() { Some(String::new()) } else { None };
    for entry in entries(core).into_iter().filter(|entry| entry.state() != State::Leaving) {
        let wanted =
            pb::Member { name: entry.name, peer_ur_ls: entry.peer_urls, ..Default::default() };
        if old == Some(entry.member_id) || new.is_some_and(|new| shares_url(new, &wanted)) {
            new_name = Some(wanted.name);
        } else {
            roster.push(wanted);
        }
    }
    if let Some(new) = new
        && let Some(name) = new_name
    {
        roster.push(pb::Member { name, peer_ur_ls: new.peer_ur_ls.clone(), ..Default::default() });
    }
    Some(roster)
}

/// Whether an entry's URLs overlap with a member's without being equal. Such an entry could never
/// be admitted.
pub fn splits_a_member(roster: &[pb::Member], members: &[pb::Member]) -> bool {
    roster.iter().any(|entry| {
        members
            .iter()
            .any(|member| member.peer_ur_ls != entry.peer_ur_ls && shares_url(member, entry))
    })
}

pub fn shares_url(one: &pb::Member, other: &pb::Member) -> bool {
    one.peer_ur_ls.iter().any(|url| other.peer_ur_ls.contains(url))
}

/// Whether `member` is this leader or responds to it. raft-rs marks a newly added member as active
/// before any response, so `member` must also have acknowledged a Raft entry.
fn responds(core: &Core, member: u64) -> bool {
    let lane = &core.lanes[0];
    member == core.members.id || (lane.has_responded(member) && lane.group.matched(member) > 0)
}
