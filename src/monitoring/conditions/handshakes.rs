//! Finds out whether this member could still connect to its peers and to its source.
//!
//! Certificates are checked only when a connection opens. Suppose that an operator removes the old CA
//! from the bundles while the members still have its certificates. The cluster keeps working, until a
//! restart or a network fault closes its connections weeks later. A member's own files cannot show every
//! such fault, because the other side's count too. So it opens a new connection now and then.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use cored_conditions::{Finding, Kind, of_member};
use cored_config::Config;
use cored_engine::Health;
use cored_proto::etcdserverpb::Member;
use parking_lot::{Mutex, MutexGuard};

use crate::cluster::{discovery, peers};
use crate::standby;

/// A round costs one handshake for each peer.
const INTERVAL: Duration = Duration::from_secs(15);

/// After a finding, the next round must come before its condition clears itself.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone)]
struct Targets {
    /// The peers with TLS to which this member is connected. Its links report the others.
    peers: Vec<Member>,
    is_standby: bool,
}

fn targets() -> MutexGuard<'static, Targets> {
    static TARGETS: Mutex<Targets> = Mutex::new(Targets { peers: Vec::new(), is_standby: false });
    TARGETS.lock()
}

/// Tells the thread whom to connect to. Core 0 calls it.
pub(super) fn set_targets(health: &Health, unreachable: &BTreeSet<u64>, is_standby: bool) {
    let is_target = |member: &&Member| {
        let has_tls = member.peer_ur_ls.iter().any(|url| url.starts_with("https://"));
        has_tls && member.id != health.id && !unreachable.contains(&member.id)
    };
    let peers = health.members.iter().filter(is_target).cloned().collect();
    *targets() = Targets { peers, is_standby };
}

/// Whether this member has any connection whose certificates can be rejected.
pub(super) fn are_needed(config: &Config) -> bool {
    let has_secure_source = |source| discovery::settings(source).tls.is_some();
    config.peer_tls.pair.is_some() || config.follow.as_deref().is_some_and(has_secure_source)
}

pub(super) fn run(config: &Config) {
    let mut interval = RETRY_INTERVAL;
    loop {
        thread::sleep(interval);
        interval = INTERVAL;
        let Targets { peers, is_standby } = targets().clone();
        let of_peers = peers.iter().filter_map(|peer| of_peer(config, peer));
        let source = if is_standby { of_source(config) } else { None };
        if is_standby && standby::handshake::is_proxy_blocked() {
            interval = RETRY_INTERVAL;
        }
        for finding in source.into_iter().chain(of_peers) {
            of_member().note(finding);
            interval = RETRY_INTERVAL;
        }
    }
}

fn of_peer(config: &Config, peer: &Member) -> Option<Finding> {
    let name = if peer.name.is_empty() { format!("{:x}", peer.id) } else { peer.name.clone() };
    let context = format!("{} could not connect to {name} again", of_member().member());
    cored_peer::recheck_certificates(peer, &config.peer_tls, peers::timeouts(config), &context)
}

fn of_source(config: &Config) -> Option<Finding> {
    let settings = discovery::settings(config.follow.as_deref()?);
    let error = standby::handshake::check(&settings, &config.client_tls).err()?;
    let own = of_member().member();
    Some(match error {
        // A bundle may have a user's own certificate, whose name a condition must not reveal.
        standby::Error::ForeignAuthority { bundle, .. } => {
            let bundle = bundle.display();
            let cause = format!("{own}'s {bundle} has a CA that its source does not trust");
            Finding::new(Kind::AccessUnrestricted, cause)
        }
        error => Finding::new(Kind::SourceHandshakeFails, format!("on {own}, {error}")),
    })
}
