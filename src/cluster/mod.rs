//! The members of a cluster, and the IDs of the members and of the cluster.
//!
//! The IDs are computed as in etcd. The ID of an initial member is a hash of its peer URLs and the cluster token. The
//! cluster ID is a hash of the initial members. So all members compute the same IDs from the same flags, without
//! communication.

use std::fmt;

use cored_proto::etcdserverpb as pb;
use sha1::{Digest as _, Sha1};

use crate::redo::Configuration;

/// The members of a cluster, from the view of one member.
#[derive(Clone, Debug, PartialEq)]
pub struct Members {
    /// The cluster's number.
    pub cluster_id: u64,
    /// The number of the member that knows this.
    pub own_id: u64,
    /// The mark of its data directory.
    pub mark: u64,
    /// All members, including this one.
    pub configuration: Configuration,
}

impl Members {
    /// The first members of a new cluster: names and peer URLs as `--initial-cluster` has them. `None` if `own_name`
    /// is not among them.
    #[must_use]
    pub fn first(
        cluster: &[(String, Vec<String>)],
        token: &str,
        own_name: &str,
    ) -> Option<Members> {
        let member = |(name, peer_urls): &(String, Vec<String>)| {
            let mut peer_ur_ls = peer_urls.clone();
            peer_ur_ls.sort();
            let id = member_id(&peer_ur_ls, token);
            pb::Member { id, name: name.clone(), peer_ur_ls, ..pb::Member::default() }
        };
        let mut members: Vec<pb::Member> = cluster.iter().map(member).collect();
        members.sort_by_key(|member| member.id);
        let own_id = members.iter().find(|member| member.name == own_name)?.id;
        let ids: Vec<u8> = members.iter().flat_map(|member| member.id.to_be_bytes()).collect();
        let configuration = Configuration { members, ..Configuration::default() };
        Some(Members { cluster_id: hash(&ids), own_id, mark: 0, configuration })
    }

    /// The member to which this list belongs, unless it was removed from the cluster.
    #[must_use]
    pub fn own(&self) -> Option<&pb::Member> {
        self.configuration.members.iter().find(|member| member.id == self.own_id)
    }

    /// All members but this one.
    pub fn others(&self) -> impl Iterator<Item = &pb::Member> {
        self.configuration.members.iter().filter(|member| member.id != self.own_id)
    }
}

/// A member as it is named in the log: `m2 (8211f1d0f64f3269)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Named {
    /// Its number.
    pub id: u64,
    /// Its name, which is empty until it has started for the first time.
    pub name: String,
}

impl Named {
    /// The name of `member`.
    #[must_use]
    pub fn of(member: &pb::Member) -> Named {
        Named { id: member.id, name: member.name.clone() }
    }
}

impl fmt::Display for Named {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.name {
            "" => write!(out, "{:016x}", self.id),
            name => write!(out, "{name} ({:016x})", self.id),
        }
    }
}

/// What a member tells about its data, on each connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Marks {
    /// The mark of its data directory.
    pub own: u64,
    /// [`Configuration::birth`] of the newest list of members that it knows to be committed. 0 if it has none.
    pub birth: u64,
}

/// Why a member must not take part: its votes and acknowledgements could lose data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unfit {
    /// It has data of another cluster, which was made with the same flags.
    OtherBirth,
    /// It has taken part with another data directory.
    Replaced,
    /// It has no data, and its mark is not in the list. If it really is new, the leader adds the mark.
    Unlisted,
}

/// Decides whether `member` can take part, with what the member that knows `list` has. All members check that on all
/// connections (R15).
///
/// # Errors
/// [`Unfit`]
pub fn check_marks(list: &Configuration, member: u64, theirs: Marks) -> Result<(), Unfit> {
    if list.birth == 0 {
        // This member has no data either, or only data of a release without marks.
        return Ok(());
    }
    let is_of_cluster = theirs.birth == list.birth;
    if theirs.birth != 0 && !is_of_cluster {
        return Err(Unfit::OtherBirth);
    }
    let is_voter = |it: &pb::Member| it.id == member && !it.is_learner;
    let votes = list.members.iter().any(is_voter) && !list.joining.contains(&member);
    match list.marks.get(&member) {
        Some(mark) if *mark != theirs.own => Err(Unfit::Replaced),
        None if votes && !is_of_cluster => Err(Unfit::Unlisted),
        _ => Ok(()),
    }
}

/// Whether `list` may be sent to `member`, which has an older one. A member without data adopts the birth of the list
/// and then counts as part of the cluster, so it must have passed [`check_marks`].
#[must_use]
pub fn may_share(list: &Configuration, member: u64, theirs: Marks) -> bool {
    (list.birth != 0 || theirs.birth == 0) && check_marks(list, member, theirs).is_ok()
}

/// Creates a member that joins an existing cluster. As in etcd, its ID also depends on the time `now_s`, in seconds
/// since 1970. So a removed member can be replaced by a new one with the same URLs. `peer_urls` are sorted.
#[must_use]
pub fn joining(peer_urls: Vec<String>, is_learner: bool, now_s: u64) -> pb::Member {
    let id = member_id(&peer_urls, &now_s.to_string());
    pb::Member { id, peer_ur_ls: peer_urls, is_learner, ..pb::Member::default() }
}

fn member_id(peer_urls: &[String], salt: &str) -> u64 {
    hash((peer_urls.concat() + salt).as_bytes())
}

/// The first eight bytes of the SHA-1.
fn hash(bytes: &[u8]) -> u64 {
    let hash = Sha1::digest(bytes);
    u64::from_be_bytes(hash[..8].try_into().expect("eight of twenty bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(cluster: &[(&str, &str)], token: &str) -> Members {
        let cluster: Vec<(String, Vec<String>)> = cluster
            .iter()
            .map(|(name, urls)| ((*name).to_owned(), urls.split(' ').map(str::to_owned).collect()))
            .collect();
        Members::first(&cluster, token, &cluster[0].0).expect("the first is among them")
    }

    #[test]
    fn numbers_are_etcds() {
        let alone = first(&[("default", "http://localhost:2380")], "etcd-cluster");
        assert_eq!(
            (alone.own_id, alone.cluster_id),
            (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32)
        );
    }

    #[test]
    fn an_empty_member_is_refused_by_all_that_have_data() {
        let members = [1, 2, 3, 4].map(|id| pb::Member { id, ..Default::default() });
        let marks = [(1, 10), (2, 20)].into();
        let (members, joining) = (members.into(), vec![4]);
        let list = Configuration { version: 5, members, joining, marks, birth: 10 };
        let new = Configuration { marks: Default::default(), birth: 0, ..list.clone() };
        for (member, own, birth, expected) in [
            (2, 20, 10, Ok(())),
            (2, 20, 0, Ok(())),
            (2, 21, 0, Err(Unfit::Replaced)),
            (2, 21, 10, Err(Unfit::Replaced)),
            (2, 20, 21, Err(Unfit::OtherBirth)),
            // Either it is new, or it has lost its disk while this member was away.
            (3, 30, 0, Err(Unfit::Unlisted)),
            (3, 30, 10, Ok(())),
            (3, 30, 21, Err(Unfit::OtherBirth)),
            // It has no vote yet.
            (4, 40, 0, Ok(())),
        ] {
            let theirs = Marks { own, birth };
            assert_eq!(check_marks(&list, member, theirs), expected, "{member} {theirs:?}");
            assert_eq!(check_marks(&new, member, theirs), Ok(()), "a new member cannot know");
            assert_eq!(may_share(&list, member, theirs), expected.is_ok());
            assert_eq!(may_share(&new, member, theirs), birth == 0);
        }
    }
}
