//! Checks that a peer's certificate is for the address from which its connection comes, by etcd's rules
//! (`checkCertSAN` in `client/pkg/transport`).

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::certificate::Certificate;
use super::fault::{CertificateFault, Check, list};
use super::hosts::is_host_name;
use super::names::Name;
use crate::dns;

/// The number of checks that may wait for DNS concurrently. Each blocks a thread, which closing its
/// connection does not interrupt.
const LOOKUPS_MAX: usize = 128;

static LOOKUPS: AtomicUsize = AtomicUsize::new(0);

/// Accepts a certificate that has no addresses and no host names, or lists `address`, or has a host
/// name that [matches it](match_names). May block on DNS.
pub(super) fn check(
    certificate: &Certificate<'_>,
    address: IpAddr,
) -> Result<(), CertificateFault> {
    let address = address.to_canonical();
    let hosts = certificate.names.iter().filter_map(|name| match name {
        Name::Dns(host) => Some(*host),
        _ => None,
    });
    let hosts: Vec<&str> = hosts.collect();
    let addresses: Vec<IpAddr> = certificate.names.iter().filter_map(Name::address).collect();
    if addresses.is_empty() && hosts.is_empty() || addresses.contains(&address) {
        return Ok(());
    }
    let mut detail = format!("it does not match the source address {address}");
    if !hosts.is_empty() {
        let matched = if LOOKUPS.fetch_add(1, Relaxed) < LOOKUPS_MAX {
            match_names(&hosts, address, resolve, reverse)
        } else {
            Err("its names were not looked up, because too many lookups are pending".to_owned())
        };
        LOOKUPS.fetch_sub(1, Relaxed);
        let Err(lookups) = matched else { return Ok(()) };
        detail += &format!(" ({lookups})");
    }
    Err(CertificateFault::new(Check::SourceAddress, certificate, detail))
}

/// The result of a lookup. It is sorted, because a nameserver rotates its records, and a message that
/// changes would be logged again.
type Lookup<T> = Result<BTreeSet<T>, String>;

/// Succeeds if one of `hosts` resolves to `address`, or is one of its reverse names, or is a wildcard
/// for one. Otherwise returns what the lookups gave.
fn match_names(
    hosts: &[&str],
    address: IpAddr,
    resolve: impl Fn(&str) -> Lookup<IpAddr>,
    reverse: impl Fn(IpAddr) -> Lookup<String>,
) -> Result<(), String> {
    let mut forward = Vec::new();
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let name = Name::Dns(host);
        forward.push(match resolve(host) {
            Ok(found) if found.contains(&address) => return Ok(()),
            Ok(found) => format!("{name} resolves to {}", list(&Vec::from_iter(found))),
            Err(error) => format!("{name} does not resolve: {error}"),
        });
    }
    let is_covered = |name: &String| {
        hosts.iter().any(|host| {
            if host.starts_with("*.") { name.ends_with(&host[1..]) } else { name == host }
        })
    };
    let backward = match reverse(address) {
        Ok(found) if found.iter().any(is_covered) => return Ok(()),
        Ok(found) if found.is_empty() => "it has no valid reverse name".to_owned(),
        Ok(found) => format!("its reverse names are {}", list(&Vec::from_iter(found))),
        Err(error) => format!("its reverse lookup fails: {error}"),
    };
    Err(if forward.is_empty() { backward } else { format!("{backward}; {}", list(&forward)) })
}

fn resolve(host: &str) -> Lookup<IpAddr> {
    let found = (host, 0).to_socket_addrs().map_err(|error| error.to_string())?;
    Ok(found.map(|address| address.ip().to_canonical()).collect())
}

fn reverse(address: IpAddr) -> Lookup<String> {
    let found = dns::reverse_lookup(address).map_err(|error| error.to_string())?;
    Ok(found.into_iter().filter(|name| is_host_name(name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matched(hosts: &[&str]) -> Result<(), String> {
        let resolve = |host: &str| match host {
            "both.test" => Ok([[10, 0, 0, 1].into(), [10, 0, 0, 2].into()].into()),
            "other.test" => Ok([[10, 0, 0, 9].into()].into()),
            _ => Err("no such host".to_owned()),
        };
        let reverse = |_| Ok(["a.clients.test", "a.peers.test"].map(String::from).into());
        match_names(hosts, [10, 0, 0, 2].into(), resolve, reverse)
    }

    #[test]
    fn any_result_of_any_lookup_is_enough() {
        for host in ["both.test", "*.clients.test", "*.peers.test", "*.test", "a.peers.test"] {
            assert_eq!(matched(&["gone.test", host]), Ok(()), "{host}");
        }
        for host in ["*.eers.test", "*.a.peers.test", "peers.test"] {
            assert!(matched(&[host]).is_err(), "{host}");
        }
    }

    #[test]
    fn a_mismatch_says_what_each_lookup_gave() {
        let expected = "its reverse names are a.clients.test, a.peers.test; other.test resolves to \
                        10.0.0.9, gone.test does not resolve: no such host";
        assert_eq!(matched(&["*.x.test", "other.test", "gone.test"]), Err(expected.to_owned()));
    }
}
