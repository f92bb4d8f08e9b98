//! An *applicant* is a process with `--membership auto` that has no usable data. It has no member ID
//! until a leader admits it, or `coredctl cluster init` creates a cluster (R18).
//!
//! ```text
//! leader      invitation, membership 7 ─▶     logs membership 8 ─▶ invitation, membership 8 ─▶
//! applicant       name, URLs, directory ID ─┘                          finds its directory ID in it
//! ```
//!
//! An invitation is a [`Kind::Join`] hello from a member. The leader dials, and not the
//! applicant, so only the process at a member's own address can cause its replacement.

use cored_engine::Invitation;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::redo::Reader;
use cored_store::redo::fields::Field;

use super::ClusterInfo;
use super::hello::{Hello, Kind, Rejection};

#[derive(Clone, Debug)]
pub struct Applicant {
    /// The cluster that its flags describe, and the ID that its data directory will have.
    pub(super) first: Members,
    /// Whether its directories have no trace of an earlier member.
    is_empty: bool,
    /// The membership that has admitted it, and that cluster's lane count.
    admission: Option<(Members, u16)>,
}

impl Applicant {
    pub fn new(first: Members, is_empty: bool) -> Applicant {
        assert!(first.directory_id != 0 && first.own().is_some());
        Applicant { first, is_empty, admission: None }
    }

    pub fn first(&self) -> &Members {
        &self.first
    }

    /// Returns the reply to any hello.
    pub fn accept(&self, theirs: &Hello) -> Hello {
        let kind = if self.is_empty { Kind::Empty } else { Kind::Used };
        let own = Hello { kind, ..Hello::of(&self.first, 0, 0) };
        own.with_verdict(own.check_version(theirs).and(Err(Rejection::Applicant)))
    }

    /// Whether an invitation would have this applicant replace a member that had data.
    pub fn would_replace(&self, info: &ClusterInfo) -> bool {
        let own = self.first.own().expect("checked when it was created");
        let list = &info.configuration;
        let at_same_urls = list.members.iter().find(|it| it.peer_ur_ls == own.peer_ur_ls);
        let directory_id = at_same_urls.and_then(|it| list.directory_ids.get(&it.id));
        directory_id.is_some_and(|id| *id != self.first.directory_id)
    }

    /// Returns the application to send.
    pub fn receive_invitation(&mut self, info: ClusterInfo) -> Vec<u8> {
        let ClusterInfo { cluster_id, lanes, configuration } = info;
        let directory_id = self.first.directory_id;
        let is_own =
            |it: &&pb::Member| configuration.directory_ids.get(&it.id) == Some(&directory_id);
        if let Some(own) = configuration.members.iter().find(is_own) {
            let members = Members { cluster_id, own_id: own.id, directory_id, configuration };
            assert!(members.own().is_some(), "admitted to a membership that lacks it");
            self.admission = Some((members, lanes));
        }
        let mut application = Vec::new();
        self.first.own().expect("checked when it was created").put(&mut application);
        application
    }

    /// The committed membership that has admitted it, and that cluster's lane count.
    pub fn admission(&self) -> Option<&(Members, u16)> {
        self.admission.as_ref()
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
    use super::*;

    #[test]
    fn an_applicant_does_not_replace_itself() {
        let cluster = [("a".to_owned(), vec!["http://a:1".to_owned()])];
        let first =
            Members { directory_id: 7, ..Members::first(&cluster, "", "a").expect("listed") };
        let would_replace = |directory_id: Option<u64>| {
            let mut configuration = first.configuration.clone();
            configuration.directory_ids.extend(directory_id.map(|id| (first.own_id, id)));
            let info = ClusterInfo { cluster_id: 1, lanes: 1, configuration };
            Applicant::new(first.clone(), true).would_replace(&info)
        };
        assert_eq!([None, Some(7), Some(8)].map(would_replace), [false, false, true]);
    }

    #[test]
    fn an_application_must_have_the_invited_name_and_urls() {
        let cluster = [("a".to_owned(), vec!["http://a:1".to_owned()])];
        let first =
            Members { directory_id: 7, ..Members::first(&cluster, "", "a").expect("listed") };
        let info = ClusterInfo { cluster_id: 1, lanes: 1, configuration: <_>::default() };
        let bytes = Applicant::new(first, true).receive_invitation(info);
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
