//! Determines the membership on a member's first startup. It comes from `--initial-cluster`,
//! validated as in etcd, or with `--initial-cluster-state existing` from the running members. Later
//! startups read it from the data directory.

use std::io;

use cored_config::Config;
use cored_disk::data_dir::Identity;
use cored_disk::initial_cluster;
use cored_peer::ClusterInfo;
use cored_proto::etcdserverpb as pb;
use cored_store::cluster::Members;
use cored_store::redo::Configuration;

use super::{discovery, peers};

/// A bootstrap error. Those that also exist in etcd use etcd's wording.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(transparent)]
    Flags(#[from] initial_cluster::Error),
    /// `--initial-cluster` lists no other member to query about the existing cluster.
    #[error("--initial-cluster-state existing: --initial-cluster has no other member")]
    NoOthers,
    #[error("could not retrieve cluster information from the given URLs: {0}")]
    NoResponse(String),
    /// A member in `--initial-cluster` is etcd.
    #[error("cannot form a cluster with {urls}: {source}")]
    Etcd { urls: String, source: io::Error },
    /// The other members belong to a cluster that these flags do not describe.
    #[error(
        "the members in --initial-cluster already belong to cluster {0:016x}. To join it, add this \
         member with `etcdctl member add`, and start it with --initial-cluster-state existing"
    )]
    OtherCluster(u64),
    /// This member has not been added to the existing cluster.
    #[error(
        "the cluster has no member at {0}: add it first, with `etcdctl member add`, and pass the \
         same URLs in --initial-advertise-peer-urls"
    )]
    NotAdded(String),
    /// This member has participated before with a different data directory. Entries that it
    /// acknowledged are missing now, so letting it vote could lose data.
    #[error(
        "member {0:016x} has already been bootstrapped, with a different data directory. If that \
         directory is lost, remove the member and add it as a new one: `etcdctl member remove`, \
         `etcdctl member add`. Then start it again"
    )]
    AlreadyBootstrapped(u64),
    #[error(transparent)]
    Discovery(#[from] discovery::Error),
}

/// Returns the membership of the cluster that this member creates or joins and, when joining, the
/// cluster's lane count.
pub(crate) fn begin(config: &Config) -> Result<(Members, Option<u16>), Error> {
    let config = &*discovery::find(config)?;
    let members = initial_cluster::members(config)?;
    let mut found = Vec::new();
    let mut errors = Vec::new();
    let mut etcd = None;
    for member in members.others() {
        let urls = member.peer_ur_ls.join(",");
        match peers::cluster_info(config, &member.peer_ur_ls) {
            Ok(response) => found.push(response),
            Err(source) if cored_peer::has_met_etcd(&source) => {
                etcd = Some(Error::Etcd { urls, source });
            }
            Err(error) => errors.push(format!("{urls}: {error}")),
        }
    }
    // If a cored responds too, the flags may only name an address that etcd has taken over.
    if let Some(etcd) = etcd
        && found.is_empty()
    {
        return Err(etcd);
    }
    if !config.joins && found.is_empty() {
        // Silence does not show that the cluster is new, but the first founder can hear nothing else.
        // So this only chooses an ID. The member serves nothing until a quorum has accepted its
        // directory ID, which a cluster that knows it with another one never does (R14).
        if !errors.is_empty() {
            tracing::info!(
                errors = errors.join("; "),
                "no other member has returned a membership; assuming that the cluster is new"
            );
        }
        return Ok((members, None));
    }
    if !config.joins {
        if let Some(other) = found.iter().find(|found| found.cluster_id != members.cluster_id) {
            return Err(Error::OtherCluster(other.cluster_id));
        }
        let has_own = |list: &Configuration| list.members.iter().any(|it| it.id == members.own_id);
        if found.iter().all(|found| has_own(&found.configuration)) {
            found
                .iter()
                .try_for_each(|found| reject_known(&found.configuration, members.own_id))?;
            return Ok((members, None));
        }
        // The running cluster no longer has this member's ID, so the member was removed after
        // losing its data directory. Fall through and join under the ID that was added to replace
        // it.
    }
    if members.others().next().is_none() {
        return Err(Error::NoOthers);
    }
    let latest = found.into_iter().max_by_key(|found| found.configuration.version);
    let found = latest.ok_or_else(|| Error::NoResponse(errors.join("; ")))?;
    let own_urls = &members.own().expect("checked with the flags").peer_ur_ls;
    let own = found.configuration.members.iter().find(|it| it.peer_ur_ls == *own_urls);
    let own_id = own.ok_or_else(|| Error::NotAdded(own_urls.join(",")))?.id;
    reject_known(&found.configuration, own_id)?;
    let ClusterInfo { cluster_id, lanes, configuration } = found;
    Ok((Members { cluster_id, own_id, directory_id: 0, configuration }, Some(lanes)))
}

/// Whether an earlier start without data reached no peer and assumed a new cluster, and the operator
/// has since replaced that ID in the real one. Such a directory holds nothing but the wrong ID.
pub(crate) fn has_taken_a_former_id(
    config: &Config,
    identity: &Identity,
    members: &Members,
) -> bool {
    if identity.checkpoint || members.configuration.version > 0 {
        return false;
    }
    let own = members.own().expect("a member is in its own membership");
    let is_successor = |it: &pb::Member| it.peer_ur_ls == own.peer_ur_ls && it.id != own.id;
    let mut found = members.others().flat_map(|it| peers::cluster_info(config, &it.peer_ur_ls));
    found.any(|it| {
        it.cluster_id == members.cluster_id && it.configuration.members.iter().any(is_successor)
    })
}

/// Rejects a fresh data directory for a member that has participated before, as shown by its
/// published client URLs or its recorded directory ID.
fn reject_known(list: &Configuration, own_id: u64) -> Result<(), Error> {
    let has_urls = |member: &pb::Member| member.id == own_id && !member.client_ur_ls.is_empty();
    let took_part = list.directory_ids.contains_key(&own_id) || list.members.iter().any(has_urls);
    if took_part { Err(Error::AlreadyBootstrapped(own_id)) } else { Ok(()) }
}
