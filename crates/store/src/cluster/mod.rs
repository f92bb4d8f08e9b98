//! Cluster membership, member and cluster IDs, and the identity checks between peers.
//!
//! IDs are computed as in etcd: an initial member's ID is a hash of its peer URLs and the cluster
//! token, and the cluster ID is a hash of the initial member IDs. All members therefore derive the
//! same IDs from the same flags without communicating.
//!
//! Two random IDs detect a replaced disk or a recreated cluster (R14): each data directory has a
//! *directory ID*, and one of the first directory IDs is the cluster's *incarnation ID*.

use std::fmt;

use cored_proto::etcdserverpb as pb;
use sha1::{Digest as _, Sha1};

use crate::redo::Configuration;

/// One member's view of the cluster membership.
#[derive(Clone, Debug, PartialEq)]
pub struct Members {
    pub cluster_id: u64,
    pub own_id: u64,
    /// This member's directory ID, or 0 if none has been chosen yet.
    pub directory_id: u64,
    /// All members, including this one unless it has been removed.
    pub configuration: Configuration,
}

impl Members {
    /// The initial membership of a new cluster, from the names and peer URLs in
    /// `--initial-cluster`. Returns `None` if `own_name` is not among them.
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
        Some(Members { cluster_id: hash(&ids), own_id, directory_id: 0, configuration })
    }

    /// This member, or `None` if it has been removed from the cluster.
    pub fn own(&self) -> Option<&pb::Member> {
        self.configuration.members.iter().find(|member| member.id == self.own_id)
    }

    pub fn others(&self) -> impl Iterator<Item = &pb::Member> {
        self.configuration.members.iter().filter(|member| member.id != self.own_id)
    }
}

/// Formats a member for log messages: `m2 (8211f1d0f64f3269)`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberLabel {
    pub id: u64,
    /// Empty until the member's first startup.
    pub name: String,
}

impl MemberLabel {
    pub fn of(member: &pb::Member) -> MemberLabel {
        MemberLabel { id: member.id, name: member.name.clone() }
    }
}

impl fmt::Display for MemberLabel {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.name {
            "" => write!(out, "{:016x}", self.id),
            name => write!(out, "{name} ({:016x})", self.id),
        }
    }
}

/// Identifies a member's data. Both sides send it on every peer connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DataIdentity {
    /// The directory ID.
    pub own: u64,
    /// The incarnation ID ([`Configuration::incarnation`]) in the latest membership that the member
    /// knows to be committed, or 0 if there is none.
    pub incarnation: u64,
}

/// Why a member must not participate: counting its votes or acknowledgements could lose data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum IdentityError {
    /// Its data belongs to another cluster that was created with the same flags.
    OtherIncarnation,
    /// It previously participated with a different data directory.
    Replaced,
    /// It is a voter without data (its incarnation ID is 0), and the membership has no directory ID
    /// for it. If this is the voter's first start, the leader will record its directory ID.
    ///
    /// The checking member cannot recognize a first start on its own. While it was down, the others
    /// may have admitted the same voter with another directory, which has since been lost (R14).
    Unlisted,
}

/// Checks `member`'s identity against the local membership `list`. Every member does this on every
/// peer connection (R14).
pub fn check_data_identity(
    list: &Configuration,
    member: u64,
    theirs: DataIdentity,
) -> Result<(), IdentityError> {
    if list.incarnation == 0 {
        // This member has no data yet, or its data predates directory IDs.
        return Ok(());
    }
    let is_of_cluster = theirs.incarnation == list.incarnation;
    if theirs.incarnation != 0 && !is_of_cluster {
        return Err(IdentityError::OtherIncarnation);
    }
    let is_voter = |listed: &pb::Member| listed.id == member && !listed.is_learner;
    let votes = list.members.iter().any(is_voter) && !list.joining.contains(&member);
    match list.directory_ids.get(&member) {
        Some(directory_id) if *directory_id != theirs.own => Err(IdentityError::Replaced),
        None if votes && !is_of_cluster => Err(IdentityError::Unlisted),
        _ => Ok(()),
    }
}

/// Whether the local membership `list` may be sent to `member`, whose membership is older.
///
/// It must not be sent in two cases:
///
/// - `member` fails [`check_data_identity`]. If it has no data, it would adopt the incarnation ID
///   in `list`, and then be treated as part of the cluster.
/// - `member` has an incarnation ID and `list` has none. That check then cannot tell whether the
///   two belong to the same cluster.
pub fn may_share(list: &Configuration, member: u64, theirs: DataIdentity) -> bool {
    (list.incarnation != 0 || theirs.incarnation == 0)
        && check_data_identity(list, member, theirs).is_ok()
}

/// Creates a member that joins an existing cluster. As in etcd, its ID also depends on the Unix
/// time, so a removed member can be replaced by one with the same URLs. etcd uses seconds; with
/// nanoseconds, the replacement gets a new ID even within the same second. `peer_urls` must be
/// sorted.
pub fn joining(peer_urls: Vec<String>, is_learner: bool, now_ns: u128) -> pb::Member {
    let id = member_id(&peer_urls, &now_ns.to_string());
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
        Members::first(&cluster, token, &cluster[0].0).expect("the name is in the list")
    }

    #[test]
    fn ids_match_etcd() {
        let alone = first(&[("default", "http://localhost:2380")], "etcd-cluster");
        assert_eq!(
            (alone.own_id, alone.cluster_id),
            (0x8e9e_05c5_2164_694d, 0xcdf8_1819_4e3a_8c32)
        );
    }

    #[test]
    fn members_with_data_reject_an_empty_member() {
        let members = [1, 2, 3, 4].map(|id| pb::Member { id, ..Default::default() });
        let directory_ids = [(1, 10), (2, 20)].into();
        let (members, joining) = (members.into(), vec![4]);
        let list = Configuration { version: 5, members, joining, directory_ids, incarnation: 10 };
        let new =
            Configuration { directory_ids: Default::default(), incarnation: 0, ..list.clone() };
        for (member, own, incarnation, expected) in [
            (2, 20, 10, Ok(())),
            (2, 20, 0, Ok(())),
            (2, 21, 0, Err(IdentityError::Replaced)),
            (2, 21, 10, Err(IdentityError::Replaced)),
            (2, 20, 21, Err(IdentityError::OtherIncarnation)),
            // Member 3 is either new, or lost its disk while the checking member was offline.
            (3, 30, 0, Err(IdentityError::Unlisted)),
            (3, 30, 10, Ok(())),
            (3, 30, 21, Err(IdentityError::OtherIncarnation)),
            // Member 4 is still joining, so it is not a voter yet.
            (4, 40, 0, Ok(())),
        ] {
            let theirs = DataIdentity { own, incarnation };
            assert_eq!(check_data_identity(&list, member, theirs), expected, "{member} {theirs:?}");
            assert_eq!(
                check_data_identity(&new, member, theirs),
                Ok(()),
                "a new member cannot know"
            );
            assert_eq!(may_share(&list, member, theirs), expected.is_ok());
            assert_eq!(may_share(&new, member, theirs), incarnation == 0);
        }
    }
}
