//! Determines the membership on a member's first startup. It comes from `--initial-cluster`,
//! validated as in etcd, or with `--initial-cluster-state existing` from the running members. Later
//! startups read it from the data directory.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs as _};

use cored_proto::etcdserverpb as pb;

use super::discovery;
use crate::cluster::Members;
use crate::config::{Config, Url};
use crate::peer::{self, Found};
use crate::redo::Configuration;

/// A bootstrap error. Those that also exist in etcd use etcd's wording.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("couldn't find local name {0:?} in the initial cluster configuration")]
    NotInCluster(String),
    /// `--initial-cluster` lists a URL for this member that the member does not advertise.
    #[error(
        "--initial-cluster has {listed} but missing from --initial-advertise-peer-urls={advertised}"
    )]
    NotAdvertised { listed: String, advertised: String },
    /// This member advertises a URL that `--initial-cluster` does not list.
    #[error(
        "--initial-advertise-peer-urls has {advertised} but missing from --initial-cluster={listed}"
    )]
    NotListed { advertised: String, listed: String },
    #[error("initial cluster {0} has duplicate url")]
    DuplicateUrl(String),
    /// `--initial-cluster` lists no other member to query about the existing cluster.
    #[error("--initial-cluster-state existing: --initial-cluster has no other member")]
    NoOthers,
    /// No member of the existing cluster responded.
    #[error("could not retrieve cluster information from the given URLs: {0}")]
    NoAnswer(String),
    /// The other members belong to a cluster that these flags do not describe.
    #[error(
        "the members in --initial-cluster already belong to cluster {0:016x}. To join it, add this member with \
         `etcdctl member add`, and start it with --initial-cluster-state existing"
    )]
    OtherCluster(u64),
    /// This member has not been added to the existing cluster.
    #[error(
        "the cluster has no member at {0}: add it first, with `etcdctl member add`, and give it the same URLs by \
         --initial-advertise-peer-urls"
    )]
    NotAdded(String),
    /// This member has participated before with a different data directory. Entries that it
    /// acknowledged are missing now, so letting it vote could lose data.
    #[error(
        "member {0:016x} has already been bootstrapped, with a data directory that is not here. If that is lost, remove \
         the member and add it as a new one: `etcdctl member remove`, `etcdctl member add`. Then start it again"
    )]
    TookPart(u64),
    #[error(transparent)]
    Discovery(#[from] discovery::Error),
}

/// Returns the membership of the cluster that this member creates or joins and, when joining, the
/// cluster's lane count.
pub(crate) fn begin(config: &Config) -> Result<(Members, Option<u16>), Error> {
    let config = &*discovery::find(config)?;
    let members = members(config)?;
    let answers = members.others().map(|member| peer::ask(&member.peer_ur_ls, &config.peer_tls));
    let (mut found, mut errors) = (Vec::new(), Vec::new());
    for answer in answers {
        match answer {
            Ok(answer) => found.push(answer),
            Err(error) => errors.push(error.to_string()),
        }
    }
    if !config.joins {
        if let Some(other) = found.iter().find(|found| found.cluster_id != members.cluster_id) {
            return Err(Error::OtherCluster(other.cluster_id));
        }
        let has_own = |list: &Configuration| list.members.iter().any(|it| it.id == members.own_id);
        if found.iter().all(|found| has_own(&found.configuration)) {
            found
                .iter()
                .try_for_each(|found| refuse_known(&found.configuration, members.own_id))?;
            return Ok((members, None));
        }
        // This member was removed after losing its data directory. It joins as the member that was
        // added to replace it.
    }
    if members.others().next().is_none() {
        return Err(Error::NoOthers);
    }
    let newest = found.into_iter().max_by_key(|found| found.configuration.version);
    let found = newest.ok_or_else(|| Error::NoAnswer(errors.join("; ")))?;
    let own_urls = &members.own().expect("checked with the flags").peer_ur_ls;
    let own = found.configuration.members.iter().find(|it| it.peer_ur_ls == *own_urls);
    let own_id = own.ok_or_else(|| Error::NotAdded(own_urls.join(",")))?.id;
    refuse_known(&found.configuration, own_id)?;
    let Found { cluster_id, lanes, configuration } = found;
    Ok((Members { cluster_id, own_id, mark: 0, configuration }, Some(lanes)))
}

/// Rejects a fresh data directory for a member that has participated before, as shown by its
/// published client URLs or its recorded directory ID.
fn refuse_known(list: &Configuration, own_id: u64) -> Result<(), Error> {
    let has_urls = |member: &pb::Member| member.id == own_id && !member.client_ur_ls.is_empty();
    let took_part = list.marks.contains_key(&own_id) || list.members.iter().any(has_urls);
    if took_part { Err(Error::TookPart(own_id)) } else { Ok(()) }
}

/// Validates the flags and returns the membership they describe.
pub(crate) fn members(config: &Config) -> Result<Members, Error> {
    let Config { name, initial_cluster: cluster, advertise_peer_urls: advertised, .. } = config;
    let not_in_cluster = || Error::NotInCluster(name.clone());
    let own = cluster.iter().find(|(member, _)| member == name);
    let (_, listed) = own.ok_or_else(not_in_cluster)?;
    if let Some(url) = first_missing(listed, advertised) {
        let advertised = text(advertised);
        return Err(Error::NotAdvertised { listed: format!("{name}={url}"), advertised });
    }
    if let Some(url) = first_missing(advertised, listed) {
        let listed = format_cluster(std::slice::from_ref(&(name.clone(), listed.clone())));
        return Err(Error::NotListed { advertised: url.to_string(), listed });
    }
    let mut urls = BTreeSet::new();
    if !cluster.iter().flat_map(|(_, urls)| urls).all(|url| urls.insert(url)) {
        return Err(Error::DuplicateUrl(format_cluster(cluster)));
    }
    let strings = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
    let cluster: Vec<_> =
        cluster.iter().map(|(name, urls)| (name.clone(), strings(urls))).collect();
    Members::first(&cluster, &config.cluster_token, name).ok_or_else(not_in_cluster)
}

/// Returns the first of `urls` that is not in `others`. Host names that resolve to the same address
/// are equal.
fn first_missing<'a>(urls: &'a [Url], others: &[Url]) -> Option<&'a Url> {
    let has = |url: &&Url| {
        others.contains(url)
            || address(url).is_some_and(|at| {
                others.iter().any(|other| other.scheme == url.scheme && address(other) == Some(at))
            })
    };
    urls.iter().find(|url| !has(url))
}

fn address(url: &Url) -> Option<SocketAddr> {
    url.address().or_else(|| (url.host.as_str(), url.port).to_socket_addrs().ok()?.next())
}

fn text(urls: &[Url]) -> String {
    urls.iter().map(Url::to_string).collect::<Vec<_>>().join(",")
}

/// Formats a cluster like `--initial-cluster`.
fn format_cluster(cluster: &[(String, Vec<Url>)]) -> String {
    let pair = |(name, urls): &(String, Vec<Url>)| {
        urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>()
    };
    cluster.iter().flat_map(pair).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(arguments: &[&str]) -> Result<Members, String> {
        let arguments = arguments.iter().map(|text| (*text).to_owned());
        let config = crate::config::read(arguments, [], 2).expect("valid flags").0;
        members(&config).map_err(|error| error.to_string())
    }

    #[test]
    fn flags_yield_the_same_ids_as_etcd() {
        let urls = "--initial-advertise-peer-urls=http://127.0.0.1:17381";
        let cluster = "--initial-cluster=m1=http://127.0.0.1:17381,m2=http://127.0.0.1:17382,\
                       m3=http://127.0.0.1:17383";
        let flags = ["--name=m1", urls, cluster, "--initial-cluster-token=tok"];
        let members = of(&flags).expect("a cluster");
        assert_eq!(members.cluster_id, 18_149_839_683_817_685_449);
        assert_eq!(members.own_id, 5_294_786_796_828_016_999);
        let listed =
            members.configuration.members.iter().map(|member| (member.id, member.name.as_str()));
        let expected = [
            (5_188_251_129_948_431_135, "m2"),
            (5_294_786_796_828_016_999, "m1"),
            (8_278_894_374_723_263_100, "m3"),
        ];
        assert_eq!(listed.collect::<Vec<_>>(), expected);
        // Without `--initial-cluster`, the cluster is just this member at its advertised URLs.
        let alone = of(&flags[..2]).expect("a cluster");
        let alone = alone.configuration.members;
        assert_eq!((alone.len(), alone[0].name.as_str()), (1, "m1"));
    }

    #[test]
    fn inconsistent_flags_are_rejected_with_etcds_messages() {
        let urls = "--initial-advertise-peer-urls=http://127.0.0.1:1";
        let refused = |more: &[&str]| {
            let flags = [&["--name=a", urls][..], more].concat();
            of(&flags).expect_err("no cluster")
        };
        assert_eq!(
            refused(&["--initial-cluster=b=http://127.0.0.1:1"]),
            "couldn't find local name \"a\" in the initial cluster configuration"
        );
        assert_eq!(
            refused(&["--initial-cluster=a=http://127.0.0.1:2"]),
            "--initial-cluster has a=http://127.0.0.1:2 but missing from \
             --initial-advertise-peer-urls=http://127.0.0.1:1"
        );
        assert_eq!(
            refused(&["--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:1"]),
            "initial cluster a=http://127.0.0.1:1,b=http://127.0.0.1:1 has duplicate url"
        );
        let more = [
            "--name=a",
            "--initial-cluster=a=http://127.0.0.1:1",
            "--initial-advertise-peer-urls=http://127.0.0.1:1,http://127.0.0.1:3",
        ];
        assert_eq!(
            of(&more).expect_err("one too many"),
            "--initial-advertise-peer-urls has http://127.0.0.1:3 but missing from \
             --initial-cluster=a=http://127.0.0.1:1"
        );
        // An alias of the same host.
        let local = "--initial-cluster=a=http://localhost:1";
        assert!(of(&["--name=a", urls, local]).is_ok());
    }
}
