//! The handshake between members: who may connect, and what each side learns about the other.
//!
//! **Invariant.** Two members of a cluster can connect however old the membership of one of them
//! is (R14). **It must not know** about sockets, threads or clocks, so that the simulation can run
//! it.
//!
//! A member that was offline must accept a leader that was added in the meantime, and find one that
//! has moved. So after the [hellos](Hello), the side with the newer membership sends it, even if
//! the connection is rejected with "unknown member":
//!
//! ```text
//! new leader    hello, version 7 ─▶              ─▶ membership 7           retries ─▶ accepted
//! was away              unknown member, version 4 ─┘      the engine adopts it
//! ```
//!
//! The membership is sent as a [`ClusterInfo`], which is empty if the peer may not see it.

#![forbid(unsafe_code)]

mod applicant;
mod cluster_info;
mod hello;
mod init;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use cored_engine::PeerMessage;
use cored_store::cluster::{self, Members};
use cored_store::format_version::Release;
use cored_store::probe::probe_if;
use cored_store::redo::Configuration;

pub use applicant::{Applicant, check_application};
pub use cluster_info::{CLUSTER_INFO_BYTES_MAX, ClusterInfo};
pub use hello::{CORES_MAX, HELLO_BYTES, Hello, Kind, Rejection};
pub use init::{InitAction, InitError, PeerState};

/// One member's side of all its handshakes.
#[derive(Clone, Debug)]
pub struct Greeter {
    own: Hello,
    /// The latest membership that the engine has reported.
    list: Configuration,
    /// The version of the latest membership that this member would still know after a power loss.
    durable_version: u64,
    /// The cluster version.
    version: Release,
    /// The latest membership received after the hellos, with each of its senders: the last one, and
    /// the earlier ones that it lists. A removed member counts them.
    received: VecDeque<(u64, Arc<Configuration>)>,
    /// Lane 0's term, once the engine has reported it.
    term: Option<u64>,
}

/// What one side concludes from the two hellos.
#[derive(Debug)]
pub struct Greeting {
    pub own: Hello,
    pub theirs: Hello,
    /// This side's verdict on the peer.
    pub checked: Result<(), Rejection>,
    /// The peer's release, to report to the engine.
    pub release: Option<Release>,
    /// The peer's directory ID, to report to the engine because the membership lacks it. A leader
    /// then logs a membership with that ID.
    pub directory_id: Option<u64>,
    pub exchange: Exchange,
}

/// What follows the hellos, even if the connection is then closed.
#[derive(Debug, PartialEq, Eq)]
pub enum Exchange {
    Nothing,
    Send(Vec<u8>),
    /// Pass the peer's bytes to [`Greeter::receive`].
    Receive,
}

impl Greeter {
    /// `session` must be different on every startup, so that peers can detect a restart.
    pub fn new(members: &Members, lanes: u16, session: u64) -> Greeter {
        let list = members.configuration.clone();
        Greeter {
            own: Hello::of(members, lanes, session),
            durable_version: list.version,
            list,
            version: Release::PREVIOUS,
            received: VecDeque::new(),
            term: None,
        }
    }

    pub fn list(&self) -> &Configuration {
        &self.list
    }

    pub fn set_list(&mut self, list: &Configuration) {
        self.list.clone_from(list);
    }

    /// Reports that the membership with this version, and all earlier ones, survive a power loss.
    pub fn note_durable(&mut self, version: u64) {
        self.durable_version = self.durable_version.max(version);
    }

    /// Peers older than [`Release::PREVIOUS`] are rejected whatever the cluster version is.
    pub fn set_version(&mut self, version: Release) {
        self.version = version.max(Release::PREVIOUS);
    }

    /// Must be called before any message of that term is sent.
    pub fn set_term(&mut self, term: u64) {
        self.term = Some(term);
    }

    /// The reply to a [`Kind::Join`] hello.
    pub fn reply_to_join(&self, theirs: &Hello) -> Hello {
        let kind = match (self.list.version, self.term) {
            // It needs no election, and never logs a membership.
            _ if self.list.members.len() == 1 => Kind::Core(0),
            (0, None) => Kind::Starting,
            (0, Some(0)) => Kind::InTermZero,
            (0, Some(1)) => Kind::InTermOne,
            _ => Kind::Core(0),
        };
        let own = self.hello(0, kind);
        own.with_verdict(own.check_version(theirs))
    }

    /// The hello with which this member dials member `to`.
    pub fn hello(&self, to: u64, kind: Kind) -> Hello {
        Hello { to, kind, ..self.own.with(&self.list, self.version) }
    }

    /// Decides on an incoming connection. The reply to send is [`Greeting::own`].
    pub fn accept(&self, theirs: Hello) -> Greeting {
        let own = self.hello(theirs.from, Kind::Core(0));
        let checked = own.check(&theirs, &self.list);
        let own = own.with_verdict(checked);
        let may_exchange = theirs.kind.is_data() && own.allows_exchange();
        self.greeting(own, theirs, checked, may_exchange)
    }

    /// Decides on an outgoing connection, given the reply to `own`. Fails if the peer has rejected
    /// it and closes it immediately. Otherwise it is established only if both [`Hello::verdict`] of
    /// the reply and [`Greeting::checked`] agree.
    pub fn conclude(&self, own: Hello, theirs: Hello) -> Result<Greeting, Rejection> {
        if !theirs.allows_exchange() {
            theirs.verdict()?;
        }
        let checked = theirs.check_data_identity(&self.list);
        Ok(self.greeting(own, theirs, checked, own.kind.is_data()))
    }

    fn greeting(
        &self,
        own: Hello,
        theirs: Hello,
        checked: Result<(), Rejection>,
        may_exchange: bool,
    ) -> Greeting {
        let release = checked.is_ok().then(|| Release::from_number(theirs.latest));
        let is_new = !self.list.directory_ids.contains_key(&theirs.from)
            && matches!(checked, Ok(()) | Err(Rejection::Unlisted));
        let directory_id = is_new.then_some(theirs.data_identity.own);
        let exchange = if may_exchange { self.exchange(&own, &theirs) } else { Exchange::Nothing };
        Greeting { own, theirs, checked, release, directory_id, exchange }
    }

    fn exchange(&self, own: &Hello, theirs: &Hello) -> Exchange {
        // A member that rejects a peer as unknown sends its membership even if the versions are
        // equal. The peer may have been removed, and exits only when the others tell it so.
        let sends = |from: &Hello, to: &Hello| {
            from.has_newer_list(to) || from.list == to.list && from.is_unknown_member()
        };
        if sends(own, theirs) {
            // A removed member may exit on receiving it, so its vote must not be needed again (R14).
            let is_safe = self.durable_version >= self.list.version
                || self.list.members.iter().any(|member| member.id == theirs.from);
            probe_if("a handshake withholds a removal that is not durable", !is_safe);
            let may_share =
                is_safe && cluster::may_share(&self.list, theirs.from, theirs.data_identity);
            if may_share {
                let bytes = self.cluster_info();
                // An oversized membership must not break the connection.
                if bytes.len() <= CLUSTER_INFO_BYTES_MAX {
                    return Exchange::Send(bytes);
                }
            }
            Exchange::Send(Vec::new())
        } else if sends(theirs, own) {
            Exchange::Receive
        } else {
            Exchange::Nothing
        }
    }

    /// The encoded [`ClusterInfo`] of this member.
    pub fn cluster_info(&self) -> Vec<u8> {
        let Hello { cluster: cluster_id, lanes, .. } = self.own;
        ClusterInfo { cluster_id, lanes, configuration: self.list.clone() }.encode(self.version)
    }

    /// Stores the membership that member `from` sent after the hellos. Fails if it is invalid.
    pub fn receive(&mut self, from: u64, bytes: &[u8]) -> io::Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let list = Arc::new(ClusterInfo::decode(bytes)?.configuration);
        let checked = PeerMessage::Members(Arc::clone(&list)).check(self.own.lanes);
        checked.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
        let is_older =
            |held: &Configuration| held.incarnation == list.incarnation && held.replaces(&list);
        if self.received.iter().any(|(_, held)| is_older(held)) {
            return Ok(());
        }
        let is_listed = |id: u64| list.members.iter().any(|member| member.id == id);
        // The names and client URLs in one version can differ between its senders.
        let is_same = |held: &Configuration| {
            held.incarnation == list.incarnation && held.version == list.version
        };
        self.received.retain(|(sender, held)| is_same(held) && is_listed(*sender));
        if self.received.iter().all(|(sender, _)| *sender != from) {
            self.received.push_back((from, list));
        }
        Ok(())
    }

    /// Returns the latest membership received, and its next sender, to pass to the engine. The calls
    /// return it again until the engine has adopted it, because a deposed leader ignores it until
    /// it steps down.
    pub fn offer_received(&mut self) -> Option<(u64, Arc<Configuration>)> {
        let offered = self.received.pop_front()?;
        if offered.1.replaces(&self.list) {
            self.received.push_back(offered.clone());
        }
        Some(offered)
    }
}

#[cfg(test)]
mod tests {
    use cored_proto::etcdserverpb as pb;

    use super::*;

    fn greeter(own_id: u64) -> Greeter {
        let members = [1, 2].map(|id| pb::Member { id, ..pb::Member::default() }).into();
        let configuration = Configuration { version: 3, members, ..Configuration::default() };
        Greeter::new(&Members { cluster_id: 7, own_id, directory_id: own_id, configuration }, 1, 0)
    }

    #[test]
    fn a_member_that_has_logged_its_own_removal_is_still_told() {
        let (mut one, mut two) = (greeter(1), greeter(2));
        let members = one.list().members[..1].to_vec();
        let list = Configuration { version: 4, members, ..Configuration::default() };
        one.set_list(&list);
        two.set_list(&list);
        one.note_durable(4);
        assert_eq!(
            one.accept(two.hello(1, Kind::Core(0))).exchange,
            Exchange::Send(one.cluster_info())
        );
    }

    #[test]
    fn the_newer_membership_is_sent_however_high_the_versions_are() {
        for old in [5, (1 << 23) - 1, (1 << 24) - 1, 1 << 24, (1 << 40) - 1] {
            let (mut one, mut two) = (greeter(1), greeter(2));
            one.set_list(&Configuration { version: old + 1, ..one.list().clone() });
            for version in [0, old] {
                two.set_list(&Configuration { version, ..two.list().clone() });
                let hello = |from: &Greeter, to| {
                    Hello::decode(&from.hello(to, Kind::Core(0)).encode()).expect("a hello")
                };
                assert_eq!(one.accept(hello(&two, 1)).exchange, Exchange::Send(one.cluster_info()));
                assert_eq!(two.accept(hello(&one, 2)).exchange, Exchange::Receive);
            }
        }
    }

    #[test]
    fn each_member_that_has_sent_the_membership_is_reported_once() {
        let mut removed = greeter(9);
        let bytes = greeter(1).cluster_info();
        for from in [7, 1, 8, 2, 1] {
            removed.receive(from, &bytes).expect("a valid membership");
        }
        let offers = std::iter::from_fn(|| removed.offer_received());
        assert_eq!(offers.map(|(from, _)| from).take(5).collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn a_removed_member_is_told_only_of_a_durable_removal() {
        let (mut one, hello) = (greeter(1), greeter(2).hello(1, Kind::Core(0)));
        let members = one.list().members[..1].to_vec();
        one.set_list(&Configuration { version: 4, members, ..Configuration::default() });
        assert_eq!(one.accept(hello).exchange, Exchange::Send(Vec::new()));
        one.note_durable(4);
        assert_eq!(one.accept(hello).exchange, Exchange::Send(one.cluster_info()));
    }
}
