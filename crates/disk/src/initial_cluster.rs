//! Derives the first membership of a cluster from `--initial-cluster`, with etcd's checks and
//! error messages.

use std::collections::BTreeSet;
use std::net::{SocketAddr, ToSocketAddrs as _};

use cored_config::{Config, Url};
use cored_store::cluster::Members;

/// The flags do not describe a cluster that contains this member.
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
}

/// Validates the flags and returns the membership they describe.
pub fn members(config: &Config) -> Result<Members, Error> {
    let Config { name, initial_cluster: cluster, advertise_peer_urls: advertised, .. } = config;
    let not_in_cluster = || Error::NotInCluster(name.clone());
    let own = cluster.iter().find(|(member, _)| member == name);
    let (_, listed) = own.ok_or_else(not_in_cluster)?;
    if let Some(url) = first_missing(listed, advertised) {
        let advertised = Url::join(advertised);
        return Err(Error::NotAdvertised { listed: format!("{name}={url}"), advertised });
    }
    if let Some(url) = first_missing(advertised, listed) {
        let listed = Config::format_cluster(&[(name.clone(), listed.clone())]);
        return Err(Error::NotListed { advertised: url.to_string(), listed });
    }
    let mut urls = BTreeSet::new();
    if !cluster.iter().flat_map(|(_, urls)| urls).all(|url| urls.insert(url)) {
        return Err(Error::DuplicateUrl(Config::format_cluster(cluster)));
    }
    let strings = |urls: &[Url]| urls.iter().map(Url::to_string).collect();
    let cluster: Vec<_> =
        cluster.iter().map(|(name, urls)| (name.clone(), strings(urls))).collect();
    Members::first(&cluster, &config.cluster_token, name).ok_or_else(not_in_cluster)
}

/// Returns the first of `urls` that is not in `others`.
fn first_missing<'a>(urls: &'a [Url], others: &[Url]) -> Option<&'a Url> {
    let has = |url: &&Url| others.contains(url) || others.iter().any(|other| is_same(url, other));
    urls.iter().find(|url| !has(url))
}

/// Whether the URLs have an address in common. A name can have several, in any order.
fn is_same(url: &Url, other: &Url) -> bool {
    if url.scheme != other.scheme {
        return false;
    }
    let others = addresses(other);
    addresses(url).iter().any(|address| others.contains(address))
}

/// Empty if the host cannot be resolved.
fn addresses(url: &Url) -> Vec<SocketAddr> {
    if let Some(address) = url.address() {
        return vec![address];
    }
    (url.host.as_str(), url.port).to_socket_addrs().into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(arguments: &[&str]) -> Result<Members, String> {
        let arguments = arguments.iter().map(|text| (*text).to_owned());
        let config = cored_config::read(arguments, [], 2).expect("valid flags").0;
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
        let rejected = |more: &[&str]| {
            let flags = [&["--name=a", urls][..], more].concat();
            of(&flags).expect_err("no cluster")
        };
        assert_eq!(
            rejected(&["--initial-cluster=b=http://127.0.0.1:1"]),
            "couldn't find local name \"a\" in the initial cluster configuration"
        );
        assert_eq!(
            rejected(&["--initial-cluster=a=http://127.0.0.1:2"]),
            "--initial-cluster has a=http://127.0.0.1:2 but missing from \
             --initial-advertise-peer-urls=http://127.0.0.1:1"
        );
        assert_eq!(
            rejected(&["--initial-cluster=a=http://127.0.0.1:1,b=http://127.0.0.1:1"]),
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
