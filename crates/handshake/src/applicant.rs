//! An *applicant* is a process with `--membership auto` that has no usable data. It has no member ID
//! until a leader admits it, or until it knows that there is no cluster (R18).
//!
//! ```text
//! leader      invitation, membership 7 ─▶     logs membership 8 ─▶ invitation, membership 8 ─▶
//! applicant       name, URLs, directory ID ─┘                          finds its directory ID in it
//! ```
//!
//! An invitation is a [`JOIN`](super::JOIN) hello from a member. The leader dials, and not the
//! applicant, so only the process at a member's own address can cause its replacement.

use std::io;

use cored_engine::Invitation;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::redo::Reader;
use cored_store::redo::fields::Field;

use super::ClusterInfo;
use super::hello::{FOUNDER, Hello, JOINER, Rejection};

#[derive(Clone, Debug)]
pub struct Applicant {
    /// The cluster that its flags describe, and the ID that its data directory will have.
    first: Members,
    intent: Intent,
    /// The membership that has admitted it, and that cluster's lane count.
    admission: Option<(Members, u16)>,
}

/// How an applicant expects to become a member. It accepts an invitation in any case.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Intent {
    /// It is empty, and bootstraps an empty cluster if all others have this intent too.
    Bootstrap,
    /// It is empty, and has `--initial-cluster-state existing`. If all others have this intent, the
    /// first member may restore a backup.
    Join,
    /// It has evidence of a cluster that the members in its flags may not know of.
    Rejoin,
}

/// Why another member of `--initial-cluster` prevents a new cluster, whether empty or restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Obstacle {
    #[error("does not respond")]
    Silent,
    #[error("belongs to an existing cluster")]
    HasCluster,
    #[error("has another --initial-cluster or --initial-cluster-token")]
    OtherFlags,
    #[error("has --initial-cluster-state existing")]
    WouldJoin,
    #[error("needs --initial-cluster-state existing, or it could bootstrap an empty cluster")]
    WouldBootstrap,
}

impl Applicant {
    pub fn new(first: Members, intent: Intent) -> Applicant {
        assert!(first.directory_id != 0 && first.own().is_some());
        Applicant { first, intent, admission: None }
    }

    /// Returns the reply to any hello.
    pub fn accept(&mut self, theirs: &Hello) -> Hello {
        // A member that was added later is not asked before bootstrapping, but it dials this address.
        let is_asked = self.first.others().any(|it| it.id == theirs.from);
        if theirs.data_identity.incarnation != 0 && !is_asked {
            self.intent = Intent::Rejoin;
        }
        let core = match self.intent {
            Intent::Bootstrap => FOUNDER,
            Intent::Join => JOINER,
            Intent::Rejoin => 0,
        };
        let own = Hello { core, ..Hello::of(&self.first, 0, 0) };
        own.with_verdict(own.check_version(theirs).and(Err(Rejection::Applicant)))
    }

    /// Takes the encoded [`ClusterInfo`] of an invitation, and returns the application to send.
    pub fn receive_invitation(&mut self, bytes: &[u8]) -> io::Result<Vec<u8>> {
        let ClusterInfo { cluster_id, lanes, configuration } = ClusterInfo::decode(bytes)?;
        let directory_id = self.first.directory_id;
        let is_own =
            |it: &&pb::Member| configuration.directory_ids.get(&it.id) == Some(&directory_id);
        if let Some(own) = configuration.members.iter().find(is_own) {
            let members = Members { cluster_id, own_id: own.id, directory_id, configuration };
            self.admission = Some((members, lanes));
        }
        let mut application = Vec::new();
        self.first.own().expect("checked when it was created").put(&mut application);
        Ok(application)
    }

    /// The committed membership that has admitted it, and that cluster's lane count.
    pub fn admission(&self) -> Option<&(Members, u16)> {
        self.admission.as_ref()
    }

    /// Whether it bootstraps once no other member of its flags is an [`Obstacle`].
    pub fn may_bootstrap(&self) -> bool {
        self.intent == Intent::Bootstrap
    }
}

impl Obstacle {
    /// Judges the `reply` to a [`JOIN`](super::JOIN) hello at the address of `member` of `first`.
    /// That member must be empty, and have the `required` intent.
    pub fn of(
        first: &Members,
        member: u64,
        required: Intent,
        reply: Option<&Hello>,
    ) -> Option<Obstacle> {
        let Some(reply) = reply else { return Some(Obstacle::Silent) };
        let has_other_flags = reply.cluster != first.cluster_id || reply.from != member;
        match (reply.core, required) {
            (FOUNDER | JOINER, _) if has_other_flags => Some(Obstacle::OtherFlags),
            (FOUNDER, Intent::Bootstrap) | (JOINER, Intent::Join) => None,
            (FOUNDER, _) => Some(Obstacle::WouldBootstrap),
            (JOINER, _) => Some(Obstacle::WouldJoin),
            _ => Some(Obstacle::HasCluster),
        }
    }
}

/// Returns the applicant's name. Fails unless it is the one that was invited: an outdated DNS record
/// can lead to another.
pub fn check_application(invitation: &Invitation, bytes: &[u8]) -> Result<String, String> {
    let pb::Member { name, peer_ur_ls, .. } =
        Field::get(&mut Reader::new(bytes)).map_err(|error| error.to_string())?;
    if peer_ur_ls != invitation.peer_urls {
        return Err(format!("its own peer URLs are {}", peer_ur_ls.join(",")));
    }
    if name != invitation.name && !invitation.name.is_empty() {
        return Err(format!("it is named {name}, not {}", invitation.name));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use cored_store::cluster::DataIdentity;

    use super::*;
    use crate::{Greeter, JOIN};

    fn first(name: &str, token: &str) -> Members {
        let cluster = ["a", "b"].map(|it| (it.to_owned(), vec![format!("http://{it}:1")]));
        Members { directory_id: 7, ..Members::first(&cluster, token, name).expect("listed") }
    }

    fn obstacle(reply: Option<Hello>) -> Option<Obstacle> {
        Obstacle::of(&first("a", ""), first("b", "").own_id, Intent::Bootstrap, reply.as_ref())
    }

    fn reply(first: Members, intent: Intent) -> Option<Hello> {
        Some(Applicant::new(first, intent).accept(&Hello::without_id(JOIN)))
    }

    #[test]
    fn only_an_empty_peer_that_never_bootstraps_allows_a_restore() {
        let obstacle = |intent| {
            let reply = reply(first("b", ""), intent);
            Obstacle::of(&first("a", ""), first("b", "").own_id, Intent::Join, reply.as_ref())
        };
        assert_eq!(obstacle(Intent::Join), None);
        assert_eq!(obstacle(Intent::Bootstrap), Some(Obstacle::WouldBootstrap));
        assert_eq!(obstacle(Intent::Rejoin), Some(Obstacle::HasCluster));
    }

    #[test]
    fn only_an_empty_peer_with_the_same_flags_allows_bootstrapping() {
        assert_eq!(obstacle(reply(first("b", ""), Intent::Bootstrap)), None);
        assert_eq!(obstacle(None), Some(Obstacle::Silent));
        assert_eq!(obstacle(reply(first("b", ""), Intent::Rejoin)), Some(Obstacle::HasCluster));
        assert_eq!(obstacle(reply(first("b", ""), Intent::Join)), Some(Obstacle::WouldJoin));
        assert_eq!(
            obstacle(reply(first("b", "other"), Intent::Bootstrap)),
            Some(Obstacle::OtherFlags)
        );
        assert_eq!(obstacle(reply(first("a", ""), Intent::Bootstrap)), Some(Obstacle::OtherFlags));
    }

    #[test]
    fn a_peer_that_has_bootstrapped_allows_it_until_its_first_election() {
        let mut peer = Greeter::new(&first("b", ""), 1, 0);
        let reply = |peer: &Greeter| Some(peer.reply_to_join(&Hello::without_id(JOIN)));
        assert_eq!(obstacle(reply(&peer)), Some(Obstacle::HasCluster), "its term is unknown");
        peer.set_term(0);
        assert_eq!(obstacle(reply(&peer)), None);
        peer.set_term(1);
        assert_eq!(obstacle(reply(&peer)), Some(Obstacle::HasCluster));
    }

    #[test]
    fn a_call_from_a_member_outside_the_flags_prevents_bootstrapping() {
        let mut applicant = Applicant::new(first("a", ""), Intent::Bootstrap);
        let data_identity = DataIdentity { own: 1, incarnation: 1 };
        applicant.accept(&Hello { from: 99, data_identity, ..Hello::without_id(0) });
        assert!(!applicant.may_bootstrap());
    }

    #[test]
    fn an_application_must_have_the_invited_name_and_urls() {
        let info = Greeter::new(&first("b", ""), 1, 0).cluster_info();
        let bytes = Applicant::new(first("a", ""), Intent::Bootstrap)
            .receive_invitation(&info)
            .expect("valid");
        let check = |name: &str, url: &str| {
            let invitation =
                Invitation { name: name.into(), peer_urls: vec![url.into()], version: 0 };
            check_application(&invitation, &bytes)
        };
        assert_eq!(check("a", "http://a:1"), Ok("a".into()));
        assert_eq!(check("", "http://a:1"), Ok("a".into()));
        assert_eq!(check("b", "http://a:1"), Err("it is named a, not b".into()));
        assert_eq!(check("a", "http://b:1"), Err("its own peer URLs are http://a:1".into()));
    }
}
