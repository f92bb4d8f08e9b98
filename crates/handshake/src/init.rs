//! How an [`Applicant`] decides on `coredctl cluster init` (R18). It asks every other member of its
//! `--initial-cluster`, and each must be empty, or a *founder*: a member of the new cluster that has
//! seen no election. None of them has then voted or logged anything together with a directory that
//! this one has lost.
//!
//! ```text
//! init ─▶ a   b and c are empty              creates the cluster of a, b and c, empty or from a backup
//! init ─▶ b   a is a founder, c is empty     joins a's cluster; the two elect a leader
//! init ─▶ c   a is a member                  waits for the leader's invitation
//! ```
//!
//! Only the member whose name sorts first creates the cluster, so concurrent commands cannot choose
//! different data. The cluster needs a majority of its members from the start, and so does one whose
//! volumes were only hidden. The two can therefore never accept writes at the same time.

use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::redo::Configuration;

use super::hello::{Hello, Kind};
use super::{Applicant, ClusterInfo};

/// What the process at a member's address replies to a [`Kind::Join`] hello.
#[derive(Clone, Debug, PartialEq)]
pub enum PeerState {
    /// An empty applicant, with the IDs that its flags yield.
    Empty {
        cluster: u64,
        member: u64,
    },
    /// An applicant with files of an earlier member.
    Used,
    /// It has its cluster's first membership, and is a founder if that cluster began in this term.
    Early {
        term: u64,
        info: ClusterInfo,
    },
    Member {
        cluster: u64,
    },
    /// It will know soon: it has yet to read its term, or its volume may yet be mounted.
    Starting,
    /// Why it cannot tell now, as the rest of a sentence that starts with the member's name.
    Unknown(String),
}

/// What an applicant does for `cluster init`.
#[derive(Clone, Debug, PartialEq)]
pub enum InitAction {
    Create,
    /// Takes its place in a founder's cluster, which has this many lanes.
    Join(Members, u16),
}

/// Why it does nothing, with a sentence for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InitError {
    Exists(String),
    /// The same request may succeed later.
    Pending(String),
    Rejected(String),
}

cored_store::variants!(InitError { 0 Exists(why), 1 Pending(why), 2 Rejected(why), });

impl PeerState {
    /// `info` is what follows the reply, unless that is an applicant's.
    pub fn of(reply: &Hello, info: Option<ClusterInfo>) -> PeerState {
        match (reply.kind, info) {
            (Kind::Empty, _) => PeerState::Empty { cluster: reply.cluster, member: reply.from },
            (Kind::Used, _) => PeerState::Used,
            (Kind::Dialed, _) => {
                PeerState::Unknown("is being dialed by a member of an existing cluster".into())
            }
            (Kind::Starting, _) => PeerState::Starting,
            (Kind::InTermZero, Some(info)) => PeerState::Early { term: 0, info },
            (Kind::InTermOne, Some(info)) => PeerState::Early { term: 1, info },
            _ => PeerState::Member { cluster: reply.cluster },
        }
    }
}

impl Applicant {
    /// Decides on `cluster init`. `ask` is called for each member of the flags, including this one.
    pub fn decide(
        &self,
        mut ask: impl FnMut(&pb::Member) -> PeerState,
    ) -> Result<InitAction, InitError> {
        let first = &self.first;
        let mut founded: Option<(Members, u16)> = None;
        let mut rejected = Vec::new();
        let mut pending = Vec::new();
        for member in &first.configuration.members {
            let name = &member.name;
            let exists =
                |cluster: u64| InitError::Exists(format!("{name} is in cluster {cluster:x}"));
            match ask(member) {
                PeerState::Member { cluster } => return Err(exists(cluster)),
                PeerState::Early { term, info } => {
                    // The ID of a restored cluster also depends on its backup.
                    let first_term = u64::from(info.cluster_id != first.cluster_id);
                    let is_other = |it: &(Members, u16)| it.0.cluster_id != info.cluster_id;
                    let place = if term == first_term { self.place_in(&info) } else { None };
                    let Some(place) = place else { return Err(exists(info.cluster_id)) };
                    if founded.as_ref().is_some_and(is_other) {
                        rejected.push(format!("{name} has begun with other data than its peers"));
                    }
                    founded = Some((place, info.lanes));
                }
                PeerState::Empty { cluster, member: id } => {
                    if cluster != first.cluster_id || id != member.id {
                        let flags = "--name, --initial-cluster or --initial-cluster-token";
                        rejected.push(format!("{name} has another {flags}"));
                    }
                }
                PeerState::Used => rejected.push(format!("{name} has files of an earlier member")),
                PeerState::Starting => pending.push(format!("{name} is starting")),
                PeerState::Unknown(why) => pending.push(format!("{name} {why}")),
            }
        }
        if !rejected.is_empty() {
            return Err(InitError::Rejected(rejected.join(", and ")));
        }
        if !pending.is_empty() {
            return Err(InitError::Pending(pending.join(", and ")));
        }
        if let Some((members, lanes)) = founded {
            return Ok(InitAction::Join(members, lanes));
        }
        let creator = first.configuration.members.iter().min_by_key(|it| &it.name);
        match creator.expect("it is listed itself") {
            creator if creator.id == first.own_id => Ok(InitAction::Create),
            creator => Err(InitError::Pending(format!("{} has yet to begin", creator.name))),
        }
    }

    /// Returns `None` unless the founder's cluster has exactly the members of the flags.
    fn place_in(&self, founder: &ClusterInfo) -> Option<Members> {
        let theirs = &founder.configuration.members;
        let mut members = self.first.configuration.members.clone();
        let mut own_id = None;
        for member in &mut members {
            let id = theirs.iter().find(|it| it.peer_ur_ls == member.peer_ur_ls)?.id;
            if member.id == self.first.own_id {
                own_id = Some(id);
            }
            member.id = id;
        }
        if members.len() != theirs.len() {
            return None;
        }
        members.sort_by_key(|member| member.id);
        Some(Members {
            cluster_id: founder.cluster_id,
            own_id: own_id.expect("it is listed itself"),
            directory_id: self.first.directory_id,
            configuration: Configuration { members, ..Configuration::default() },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Greeter;

    fn first(name: &str, token: &str) -> Members {
        let cluster = ["a", "b"].map(|it| (it.to_owned(), vec![format!("http://{it}:1")]));
        Members { directory_id: 7, ..Members::first(&cluster, token, name).expect("listed") }
    }

    fn applicant(name: &str, token: &str, is_empty: bool) -> PeerState {
        let applicant = Applicant::new(first(name, token), is_empty);
        PeerState::of(&applicant.accept(&Hello::without_id(Kind::Join)), None)
    }

    fn member(name: &str, token: &str, term: Option<u64>) -> PeerState {
        let mut greeter = Greeter::new(&first(name, token), 4, 0);
        term.into_iter().for_each(|term| greeter.set_term(term));
        let info = ClusterInfo::decode(&greeter.cluster_info()).expect("valid");
        PeerState::of(&greeter.reply_to_join(&Hello::without_id(Kind::Join)), Some(info))
    }

    fn decide(name: &str, other: PeerState) -> Result<InitAction, InitError> {
        let own = applicant(name, "", true);
        let ask = |it: &pb::Member| if it.name == name { own.clone() } else { other.clone() };
        Applicant::new(first(name, ""), true).decide(ask)
    }

    #[test]
    fn only_the_first_member_creates_a_cluster_and_only_if_the_others_are_empty() {
        assert_eq!(decide("a", applicant("b", "", true)), Ok(InitAction::Create));
        assert!(matches!(decide("b", applicant("a", "", true)), Err(InitError::Pending(_))));
        assert!(matches!(
            decide("a", PeerState::Unknown(String::new())),
            Err(InitError::Pending(_))
        ));
        for other in
            [applicant("b", "", false), applicant("b", "x", true), applicant("a", "", true)]
        {
            assert!(matches!(decide("a", other), Err(InitError::Rejected(_))));
        }
    }

    #[test]
    fn a_founder_is_joined_until_its_first_election() {
        for (token, first_term) in [("", 0), ("of a backup", 1)] {
            let decide = |term| decide("a", member("b", token, term));
            assert!(matches!(decide(None), Err(InitError::Pending(_))));
            assert_eq!(decide(Some(first_term)), Ok(InitAction::Join(first("a", token), 4)));
            assert!(matches!(decide(Some(first_term + 1)), Err(InitError::Exists(_))));
        }
    }
}
