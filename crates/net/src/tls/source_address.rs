//! Checks that a peer's certificate is for the address from which its connection comes, by etcd's rules
//! (`checkCertSAN` in `client/pkg/transport`).
//!
//! DNS can take longer than a peer waits for the reply to its hello. If each of the peer's retries
//! started anew, it could never connect. So the lookups outlive the connection that has started them:
//!
//! ```text
//! 0.0 s  a peer connects, and a thread starts the lookups
//! 1.0 s  the peer is told that its certificate could not be checked
//! 1.1 s  it connects again, and waits for the same thread
//! 1.8 s  the lookups succeed. Later connections use this outcome if their own lookups are too slow
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{SHA256, digest};
use parking_lot::{Condvar, Mutex};

use super::certificate::Certificate;
use super::fault::{CertificateFault, Check, list};
use super::hosts::is_host_name;
use super::names::Name;
use crate::dns;

/// The number of addresses that may wait for DNS concurrently. Each blocks one thread.
const PENDING_MAX: usize = 128;

/// For how long an outcome can stand in for lookups that are too slow.
const OUTCOME_LIFETIME: Duration = Duration::from_secs(60);

/// Beyond this number, the oldest outcome is dropped.
const OUTCOMES_MAX: usize = 1024;

/// The shortest timeout that `resolv.conf` allows. `getaddrinfo` has no error for a timeout, so a
/// failure that has taken this long counts as one.
const RESOLVER_TIMEOUT_MIN: Duration = Duration::from_secs(1);

static LOOKUPS: LazyLock<Arc<Lookups>> = LazyLock::new(Arc::default);

/// Accepts a certificate that has no addresses and no host names, or lists `address`, or has a host
/// name that [matches it](match_names). Blocks on DNS for at most `wait`.
pub(super) fn check(
    certificate: &Certificate<'_>,
    address: IpAddr,
    wait: Duration,
) -> Result<(), CertificateFault> {
    let address = address.to_canonical();
    let hosts = certificate.names.iter().filter_map(|name| match name {
        Name::Dns(host) => Some((*host).to_owned()),
        _ => None,
    });
    let hosts: Vec<String> = hosts.collect();
    let addresses: Vec<IpAddr> = certificate.names.iter().filter_map(Name::address).collect();
    if addresses.is_empty() && hosts.is_empty() || addresses.contains(&address) {
        return Ok(());
    }
    let mut check = Check::SourceAddress;
    let mut detail = format!("it does not match the source address {address}");
    if !hosts.is_empty() {
        let key = Key::new(address, &hosts);
        let look_up = move || match_names(&hosts, address, resolve, reverse);
        let Err(failure) = LOOKUPS.run(key, wait, look_up) else { return Ok(()) };
        if failure.is_inconclusive {
            check = Check::SourceLookup;
            detail = format!("it could not be checked against the source address {address}");
        }
        detail += &format!(" ({})", failure.text);
    }
    Err(CertificateFault::new(check, certificate, detail))
}

/// Why one lookup has failed, or why none has matched.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Failure {
    text: String,
    /// A lookup has timed out, or was not made. The certificate may therefore be correct.
    is_inconclusive: bool,
}

impl Failure {
    fn inconclusive(text: &str) -> Failure {
        Failure { text: text.to_owned(), is_inconclusive: true }
    }
}

type Outcome = Result<(), Failure>;

/// All that an outcome depends on, besides DNS.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    address: IpAddr,
    /// A SHA-256 digest, because a certificate can have thousands of names.
    hosts: Vec<u8>,
}

impl Key {
    fn new(address: IpAddr, hosts: &[String]) -> Key {
        Key { address, hosts: digest(&SHA256, format!("{hosts:?}").as_bytes()).as_ref().to_vec() }
    }
}

#[derive(Default)]
struct Lookups {
    state: Mutex<State>,
    finished: Condvar,
}

#[derive(Default)]
struct State {
    /// An address has at most one thread, so one whose lookups stall delays only its own connections.
    pending: BTreeSet<IpAddr>,
    /// The latest outcomes, and when they arrived.
    outcomes: BTreeMap<Key, (Instant, Outcome)>,
}

impl Lookups {
    /// Returns the next outcome for `key`, or the previous one if the next takes longer than `wait`.
    /// Runs `look_up` on a thread, unless another call provides the outcome.
    fn run(
        self: &Arc<Lookups>,
        key: Key,
        wait: Duration,
        look_up: impl FnOnce() -> Outcome + Send + 'static,
    ) -> Outcome {
        let began = Instant::now();
        let mut look_up = Some(look_up);
        let mut state = self.state.lock();
        let reason = loop {
            if state.outcomes.get(&key).is_some_and(|(at, _)| *at > began) {
                return state.outcomes[&key].1.clone();
            }
            if !state.pending.contains(&key.address)
                && let Some(look_up) = look_up.take()
            {
                if state.pending.len() >= PENDING_MAX {
                    break "too many DNS lookups are pending";
                }
                let lookups = Arc::clone(self);
                let own_key = key.clone();
                let work = move || lookups.finish(own_key, look_up());
                if thread::Builder::new().name("look-up-peer".into()).spawn(work).is_err() {
                    break "no thread is available for the DNS lookups";
                }
                state.pending.insert(key.address);
            }
            let left = wait.saturating_sub(began.elapsed());
            if left.is_zero() {
                break "DNS has not responded yet";
            }
            self.finished.wait_for(&mut state, left);
        };
        match state.outcomes.get(&key) {
            Some((at, outcome)) if at.elapsed() < OUTCOME_LIFETIME => outcome.clone(),
            _ => Err(Failure::inconclusive(reason)),
        }
    }

    fn finish(&self, key: Key, outcome: Outcome) {
        let mut state = self.state.lock();
        if state.outcomes.len() >= OUTCOMES_MAX {
            let oldest = state.outcomes.values().map(|(at, _)| *at).min();
            state.outcomes.retain(|_, (at, _)| Some(*at) != oldest);
        }
        state.pending.remove(&key.address);
        state.outcomes.insert(key, (Instant::now(), outcome));
        self.finished.notify_all();
    }
}

/// The result of a lookup. It is sorted, because a nameserver rotates its records, and a message that
/// changes would be logged again.
type Lookup<T> = Result<BTreeSet<T>, Failure>;

/// Succeeds if one of `hosts` is a reverse name of `address`, or is a wildcard for one, or resolves to
/// `address`. Otherwise returns what the lookups gave.
///
/// The reverse lookup comes first, as in etcd. A certificate may also have names for clients, which the
/// members' nameserver cannot resolve.
fn match_names(
    hosts: &[String],
    address: IpAddr,
    resolve: impl Fn(&str) -> Lookup<IpAddr>,
    reverse: impl Fn(IpAddr) -> Lookup<String>,
) -> Outcome {
    let is_covered = |name: &String| {
        hosts.iter().any(|host| {
            if host.starts_with("*.") { name.ends_with(&host[1..]) } else { name == host }
        })
    };
    let mut is_inconclusive = false;
    let backward = match reverse(address) {
        Ok(found) if found.iter().any(is_covered) => return Ok(()),
        Ok(found) if found.is_empty() => "it has no valid reverse name".to_owned(),
        Ok(found) => format!("its reverse names are {}", list(&Vec::from_iter(found))),
        Err(failure) => {
            is_inconclusive |= failure.is_inconclusive;
            format!("its reverse lookup fails: {}", failure.text)
        }
    };
    let mut forward = Vec::new();
    for host in hosts.iter().filter(|host| !host.starts_with("*.")) {
        let name = Name::Dns(host);
        forward.push(match resolve(host) {
            Ok(found) if found.contains(&address) => return Ok(()),
            Ok(found) => format!("{name} resolves to {}", list(&Vec::from_iter(found))),
            Err(failure) => {
                is_inconclusive |= failure.is_inconclusive;
                format!("{name} does not resolve: {}", failure.text)
            }
        });
    }
    let text =
        if forward.is_empty() { backward } else { format!("{backward}; {}", list(&forward)) };
    Err(Failure { text, is_inconclusive })
}

fn resolve(host: &str) -> Lookup<IpAddr> {
    let began = Instant::now();
    let found = (host, 0).to_socket_addrs().map_err(|error| Failure {
        text: error.to_string(),
        is_inconclusive: began.elapsed() >= RESOLVER_TIMEOUT_MIN,
    })?;
    Ok(found.map(|address| address.ip().to_canonical()).collect())
}

fn reverse(address: IpAddr) -> Lookup<String> {
    let found = dns::reverse_lookup(address).map_err(|error| Failure {
        text: error.to_string(),
        is_inconclusive: error.is_timeout(),
    })?;
    Ok(found.into_iter().filter(|name| is_host_name(name)).collect())
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const LONG: Duration = Duration::from_secs(600);

    fn mismatch(text: &str) -> Failure {
        Failure { text: text.to_owned(), is_inconclusive: false }
    }

    fn matched(hosts: &[&str]) -> Outcome {
        let resolve = |host: &str| match host {
            "both.test" => Ok([[10, 0, 0, 1].into(), [10, 0, 0, 2].into()].into()),
            "other.test" => Ok([[10, 0, 0, 9].into()].into()),
            "slow.test" => Err(Failure::inconclusive("timed out")),
            "unneeded.test" => panic!("a reverse name matches"),
            _ => Err(mismatch("no such host")),
        };
        let reverse = |_| Ok(["a.clients.test", "a.peers.test"].map(String::from).into());
        let hosts: Vec<String> = hosts.iter().copied().map(String::from).collect();
        match_names(&hosts, [10, 0, 0, 2].into(), resolve, reverse)
    }

    #[test]
    fn any_result_of_any_lookup_is_enough() {
        for host in ["both.test", "*.clients.test", "*.peers.test", "*.test", "a.peers.test"] {
            assert_eq!(matched(&["gone.test", "slow.test", host]), Ok(()), "{host}");
        }
        for host in ["*.eers.test", "*.a.peers.test", "peers.test"] {
            assert!(matched(&[host]).is_err(), "{host}");
        }
        assert_eq!(matched(&["unneeded.test", "*.peers.test"]), Ok(()));
    }

    #[test]
    fn a_mismatch_says_what_each_lookup_gave() {
        let expected = "its reverse names are a.clients.test, a.peers.test; other.test resolves to \
                        10.0.0.9, gone.test does not resolve: no such host";
        assert_eq!(matched(&["*.x.test", "other.test", "gone.test"]), Err(mismatch(expected)));
        assert!(matched(&["slow.test", "gone.test"]).is_err_and(|it| it.is_inconclusive));
    }

    fn key(address: u8, host: &str) -> Key {
        Key::new([10, 0, 0, address].into(), &[host.to_owned()])
    }

    /// Connects without waiting. The lookups succeed when the sender is dropped.
    fn stall(lookups: &Arc<Lookups>, key: Key) -> (Outcome, mpsc::Sender<()>) {
        let (sender, receiver) = mpsc::channel();
        (lookups.run(key, Duration::ZERO, move || receiver.recv().or(Ok(()))), sender)
    }

    #[test]
    fn slow_lookups_let_a_retry_pass_but_no_other_certificate_or_address() {
        let lookups = Arc::<Lookups>::default();
        let unchecked = Err(Failure::inconclusive("DNS has not responded yet"));
        let (outcome, sender) = stall(&lookups, key(1, "a"));
        assert_eq!(outcome, unchecked);
        drop(sender);
        lookups.finished.wait_while(&mut lookups.state.lock(), |it| !it.pending.is_empty());
        let retries = [key(1, "a"), key(1, "b"), key(2, "a")].map(|key| stall(&lookups, key));
        assert_eq!(retries.map(|(outcome, _)| outcome), [Ok(()), unchecked.clone(), unchecked]);
    }

    #[test]
    fn lookups_that_finish_in_time_replace_the_previous_outcome() {
        let lookups = Arc::<Lookups>::default();
        assert_eq!(lookups.run(key(1, "a"), LONG, || Ok(())), Ok(()));
        assert_eq!(lookups.run(key(1, "a"), LONG, || Err(mismatch("no"))), Err(mismatch("no")));
    }

    #[test]
    fn an_address_whose_lookups_stall_delays_no_other() {
        let lookups = Arc::<Lookups>::default();
        let _stalled: Vec<_> =
            (0..2 * PENDING_MAX).map(|at| stall(&lookups, key(1, &at.to_string()))).collect();
        assert_eq!(lookups.state.lock().pending.len(), 1);
        assert_eq!(lookups.run(key(2, "a"), LONG, || Ok(())), Ok(()));
    }

    #[test]
    fn the_outcomes_are_bounded() {
        let lookups = Lookups::default();
        for at in 0..OUTCOMES_MAX + 9 {
            lookups.finish(key(1, &at.to_string()), Ok(()));
        }
        assert!(lookups.state.lock().outcomes.len() <= OUTCOMES_MAX);
    }
}
