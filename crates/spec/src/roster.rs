//! A specification of `--membership auto` (R18), for four hosts whose flags name the first three.
//!
//! Raft and the lanes are reduced to quorums: a write or a change reaches a quorum in one step. Any
//! host may be silent at any time, so an applicant asks the others one by one. `cluster init` reaches
//! any applicant, disks are wiped and the roster changes between any two steps. One founder always
//! keeps its data, because after the loss of all three, `cluster init` is meant to create a cluster.

use stateright::{Model, Property};

const HOSTS: usize = 4;

/// A set of hosts, one bit each.
type Hosts = u8;

const FOUNDERS: Hosts = 0b0111;

/// The model, optionally without one of its rules.
#[derive(Clone, Copy, Debug)]
pub struct RosterSpec {
    pub wipes: u8,
    pub rosters: u8,
    pub without: Option<Rule>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// An applicant obeys `cluster init` only if every other founder has responded.
    AllRespond,
    /// A founder that has taken part in an election makes it reject that.
    NoneHasVoted,
    /// An applicant gets a new ID, and not the vote of the member that it replaces.
    NewId,
    /// A change needs a quorum of the current voters.
    ChangeNeedsQuorum,
    /// The next change waits until a quorum of the new voters has all writes.
    OneChangeAtATime,
    /// A member is removed only once all members of the roster run and vote.
    RemoveLast,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
enum Process {
    /// With the founders that were empty, or had seen no election, when it asked them.
    Applicant(Hosts),
    /// It has obeyed `cluster init`, and has seen no election.
    Founder,
    Member,
    /// It has the data of a removed member, and rejects `cluster init`.
    Removed,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
pub struct State {
    processes: [Process; HOSTS],
    /// How many clusters have elected a leader. The fields below describe the first.
    incarnations: u8,
    roster: Hosts,
    voters: Hosts,
    joining: Hosts,
    /// The listed members whose directory ID is recorded.
    recorded: Hosts,
    is_changing: bool,
    is_acknowledged: bool,
    /// The hosts whose disk has the one write of the model.
    copies: Hosts,
    /// Whether a step of the leader has left the cluster without a quorum.
    has_given_up_quorum: bool,
    wipes: u8,
    rosters: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    Wipe(usize),
    Apply(Hosts),
    Write(Hosts),
    Ask {
        host: usize,
        other: usize,
    },
    /// It creates the cluster or joins a founder's. The model leaves out which data that has.
    Init(usize),
    /// The first election of these founders.
    Elect(Hosts),
    Admit(usize),
    Promote(usize),
    Remove(usize),
    /// This quorum commits the no-ops that follow a change.
    CompleteChange(Hosts),
}

fn bit(host: usize) -> Hosts {
    1 << host
}

fn each(hosts: Hosts) -> impl Iterator<Item = usize> {
    (0..HOSTS).filter(move |host| hosts & bit(*host) != 0)
}

/// The majorities of `voters` that consist of `available` hosts.
fn quorums(voters: Hosts, available: Hosts) -> impl Iterator<Item = Hosts> {
    let subsets = (0..bit(HOSTS)).filter(move |set| set & !(voters & available) == 0);
    subsets.filter(move |set| 2 * set.count_ones() > voters.count_ones())
}

impl State {
    fn running(&self, process: Process) -> Hosts {
        (0..HOSTS).filter(|host| self.processes[*host] == process).map(bit).sum()
    }

    fn quorums(&self) -> impl Iterator<Item = Hosts> {
        quorums(self.voters, self.running(Process::Member))
    }

    fn has_quorum(&self) -> bool {
        self.quorums().next().is_some()
    }

    fn has_reached_roster(&self) -> bool {
        self.voters == self.roster && self.running(Process::Member) == self.roster
    }
}

impl RosterSpec {
    fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }

    fn startup_actions(&self, state: &State, actions: &mut Vec<Action>) {
        for host in each(FOUNDERS) {
            let Process::Applicant(asked) = state.processes[host] else { continue };
            let missing = FOUNDERS & !asked & !bit(host);
            if missing == 0 || !self.has(Rule::AllRespond) {
                actions.push(Action::Init(host));
            }
            for other in each(missing) {
                let is_empty =
                    matches!(state.processes[other], Process::Applicant(_) | Process::Founder);
                if is_empty || !self.has(Rule::NoneHasVoted) {
                    actions.push(Action::Ask { host, other });
                }
            }
        }
        actions.extend(quorums(FOUNDERS, state.running(Process::Founder)).map(Action::Elect));
    }

    fn leader_actions(&self, state: &State) -> Vec<Action> {
        let mut actions = Vec::new();
        if state.incarnations == 0 || !state.has_quorum() && self.has(Rule::ChangeNeedsQuorum) {
            return actions;
        }
        if state.is_changing && state.has_quorum() {
            actions.extend(state.quorums().map(Action::CompleteChange));
            if self.has(Rule::OneChangeAtATime) {
                return actions;
            }
        }
        let listed = state.voters | state.joining;
        let members = state.running(Process::Member);
        actions.extend(each((listed | state.roster) & !members).map(Action::Admit));
        actions.extend(each(state.joining & members).map(Action::Promote));
        let leaving = listed & !state.roster;
        if state.roster & !(state.voters & members) == 0 || !self.has(Rule::RemoveLast) {
            let silent = leaving & !members;
            actions.extend(each(if silent != 0 { silent } else { leaving }).map(Action::Remove));
        }
        actions
    }

    /// Applies one of the leader's changes.
    fn change(&self, state: &mut State, action: Action) {
        match action {
            Action::Admit(host) => {
                let is_late_founder = state.voters & !state.recorded & bit(host) != 0;
                let keeps_id =
                    is_late_founder || state.voters & bit(host) != 0 && !self.has(Rule::NewId);
                if !keeps_id {
                    state.voters &= !bit(host);
                    state.joining |= bit(host);
                }
                state.processes[host] = Process::Member;
                state.recorded |= bit(host);
                state.copies &= !bit(host);
            }
            // It has nearly all entries, which need not include the write.
            Action::Promote(host) => {
                state.joining &= !bit(host);
                state.voters |= bit(host);
            }
            Action::Remove(host) => {
                state.voters &= !bit(host);
                state.joining &= !bit(host);
                if state.processes[host] == Process::Member {
                    state.processes[host] = Process::Removed;
                }
            }
            _ => unreachable!("{action:?} is no change"),
        }
        state.is_changing = true;
    }
}

impl Model for RosterSpec {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            processes: [Process::Applicant(0); HOSTS],
            incarnations: 0,
            roster: FOUNDERS,
            voters: FOUNDERS,
            joining: 0,
            recorded: 0,
            is_changing: false,
            is_acknowledged: false,
            copies: 0,
            has_given_up_quorum: false,
            wipes: 0,
            rosters: 0,
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<Action>) {
        self.startup_actions(state, actions);
        actions.extend(self.leader_actions(state));
        if !state.is_acknowledged {
            actions.extend(state.quorums().map(Action::Write));
        }
        if state.rosters < self.rosters && state.has_quorum() {
            actions.extend((1..bit(HOSTS)).map(Action::Apply));
        }
        if state.wipes < self.wipes {
            // Host 0 is the founder that keeps its data.
            actions.extend((1..HOSTS).map(Action::Wipe));
        }
    }

    fn next_state(&self, before: &State, action: Action) -> Option<State> {
        let mut state = before.clone();
        match action {
            Action::Wipe(host) => {
                state.processes[host] = Process::Applicant(0);
                state.copies &= !bit(host);
                state.wipes += 1;
            }
            Action::Apply(roster) => {
                state.roster = roster;
                state.rosters += 1;
            }
            Action::Write(quorum) => {
                state.copies = quorum;
                state.is_acknowledged = true;
            }
            Action::Ask { host, other } => {
                let Process::Applicant(asked) = &mut state.processes[host] else { return None };
                *asked |= bit(other);
            }
            Action::Init(host) => state.processes[host] = Process::Founder,
            // The first cluster must give host 0 some data to keep.
            Action::Elect(quorum) if state.incarnations == 0 && quorum & bit(0) == 0 => {
                return None;
            }
            Action::Elect(quorum) => {
                each(quorum).for_each(|host| state.processes[host] = Process::Member);
                state.recorded = quorum;
                state.incarnations += 1;
            }
            Action::CompleteChange(quorum) => {
                if state.copies & state.running(Process::Member) != 0 {
                    state.copies |= quorum;
                }
                state.is_changing = false;
            }
            Action::Admit(_) | Action::Promote(_) | Action::Remove(_) => {
                self.change(&mut state, action);
                state.has_given_up_quorum |= before.has_quorum() && !state.has_quorum();
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<RosterSpec>> {
        vec![
            Property::always("one incarnation", |_, state: &State| state.incarnations <= 1),
            // Any quorum can elect a leader, which has only what that quorum has.
            Property::always("nothing acknowledged is lost", |_, state: &State| {
                !state.is_acknowledged || state.quorums().all(|quorum| quorum & state.copies != 0)
            }),
            Property::always("no change costs the quorum", |_, state: &State| {
                !state.has_given_up_quorum
            }),
            // Each of the leader's changes brings a host closer to its place, so they are finite.
            Property::always("the membership converges", |spec: &RosterSpec, state: &State| {
                !state.has_quorum()
                    || state.has_reached_roster()
                    || !spec.leader_actions(state).is_empty()
            }),
            Property::sometimes(
                "another roster is reached after all wipes",
                |spec: &RosterSpec, state: &State| {
                    state.wipes == spec.wipes
                        && state.roster != FOUNDERS
                        && state.has_reached_roster()
                },
            ),
            Property::sometimes("a majority is wiped during a change", |_, state: &State| {
                state.is_acknowledged && state.is_changing && !state.has_quorum()
            }),
        ]
    }
}

#[cfg(test)]
mod tests {
    use stateright::{Checker, HasDiscoveries};

    use super::*;

    const SPEC: RosterSpec = RosterSpec { wipes: 4, rosters: 2, without: None };

    #[test]
    fn all_properties_hold_with_wiped_disks_and_new_rosters() {
        let checker = SPEC.checker().spawn_bfs().join();
        println!("{SPEC:?}: {} states", checker.unique_state_count());
        checker.assert_properties();
    }

    #[test]
    fn every_rule_is_necessary() {
        for (rule, property) in [
            (Rule::AllRespond, "one incarnation"),
            (Rule::NoneHasVoted, "one incarnation"),
            (Rule::NewId, "nothing acknowledged is lost"),
            (Rule::ChangeNeedsQuorum, "nothing acknowledged is lost"),
            (Rule::OneChangeAtATime, "nothing acknowledged is lost"),
            (Rule::RemoveLast, "no change costs the quorum"),
        ] {
            let checker = RosterSpec { without: Some(rule), ..SPEC }.checker();
            let checker = checker.finish_when(HasDiscoveries::AnyOf([property].into()));
            let path = checker.spawn_bfs().join().discovery(property);
            assert!(path.is_some(), "\"{property}\" holds without {rule:?}");
        }
    }
}
