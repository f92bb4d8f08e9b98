//! The latest known membership and the members' addresses, shared with the connector and accept
//! threads.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use cored_conditions::{Finding, Kind, of_member};
use cored_engine::timeouts::Timeouts;
use cored_handshake::{Exchange, Greeter, Greeting, Rejection};
use cored_proto::etcdserverpb as pb;
use parking_lot::{Mutex, MutexGuard};

use super::events::{Event, EventQueues};
use super::peer::Addresses;
use super::socket::Connection;

#[derive(Debug)]
pub(super) struct MemberList {
    greeter: Mutex<Greeter>,
    /// The other members, and removed ones until their connections are closed.
    peers: Mutex<BTreeMap<u64, Arc<Addresses>>>,
    foreign_handshakes: AtomicU64,
    pub(super) timeouts: Timeouts,
}

impl MemberList {
    pub(super) fn new(greeter: Greeter, timeouts: Timeouts) -> Arc<MemberList> {
        Arc::new(MemberList {
            greeter: Mutex::new(greeter),
            peers: Mutex::default(),
            foreign_handshakes: AtomicU64::new(0),
            timeouts,
        })
    }

    /// Counts a failed handshake, in either direction, if the other side is the same cluster with
    /// other data.
    pub(super) fn note_rejection(&self, rejection: Rejection) {
        if rejection == Rejection::OtherIncarnation {
            self.foreign_handshakes.fetch_add(1, Relaxed);
            let own = of_member().member();
            let cause =
                format!("{own} has met a member of a cluster with the same name and other data");
            of_member().note(Finding::new(Kind::SecondCluster, cause));
        }
    }

    pub(super) fn foreign_handshakes(&self) -> u64 {
        self.foreign_handshakes.load(Relaxed)
    }

    /// Must not be held during I/O, because the cores use it too.
    pub(super) fn greeter(&self) -> MutexGuard<'_, Greeter> {
        self.greeter.lock()
    }

    /// What the threads share about a peer, from the first call until [`MemberList::forget_peer`].
    pub(super) fn add_peer(&self, member: &pb::Member) -> Arc<Addresses> {
        let new = || Arc::new(Addresses::new(member));
        Arc::clone(self.peers.lock().entry(member.id).or_insert_with(new))
    }

    pub(super) fn forget_peer(&self, member: u64) {
        self.peers.lock().remove(&member);
    }

    pub(super) fn peer(&self, member: u64) -> Option<Arc<Addresses>> {
        self.peers.lock().get(&member).cloned()
    }

    /// Whether a connection from this address probably comes from a member.
    pub(super) fn is_address(&self, address: IpAddr) -> bool {
        self.peers.lock().values().any(|peer| peer.resolved().contains(&address.to_canonical()))
    }

    /// Reports to the engine what the hellos have revealed, and sends or receives the newer
    /// membership.
    pub(super) fn follow_up(
        &self,
        connection: &mut Connection,
        greeting: &Greeting,
        events: &EventQueues,
    ) -> io::Result<()> {
        let member = greeting.theirs.from;
        if let Some(release) = greeting.release {
            events.push(0, Event::Release(member, release));
        }
        if let Some(directory_id) = greeting.directory_id {
            events.push(0, Event::DirectoryId(member, directory_id));
        }
        match &greeting.exchange {
            Exchange::Nothing => Ok(()),
            Exchange::Send(bytes) => connection.write_framed(bytes),
            Exchange::Receive => {
                let bytes = connection.read_framed()?;
                self.greeter().receive(member, &bytes)
            }
        }
    }
}
