//! The latest known membership and the members' addresses, shared with the connector and accept
//! threads.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cored_conditions::{Finding, Kind, of_member};
use cored_engine::timeouts::Timeouts;
use cored_handshake::{Exchange, Greeter, Greeting, Rejection};

use super::events::{Event, EventQueues};
use super::socket::Connection;
use super::spare::Spare;

#[derive(Debug)]
pub(super) struct MemberList {
    greeter: Mutex<Greeter>,
    /// The addresses that each peer's URLs resolved to, most recent last.
    addresses: Mutex<BTreeMap<u64, Vec<IpAddr>>>,
    /// For the peers that have a connector.
    spares: Mutex<BTreeMap<u64, Arc<Spare>>>,
    foreign_handshakes: AtomicU64,
    pub(super) timeouts: Timeouts,
}

const ADDRESSES_MAX: usize = 16;

impl MemberList {
    pub(super) fn new(greeter: Greeter, timeouts: Timeouts) -> Arc<MemberList> {
        Arc::new(MemberList {
            greeter: Mutex::new(greeter),
            addresses: Mutex::default(),
            spares: Mutex::default(),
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
        self.greeter.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn add_addresses(&self, member: u64, addresses: &[SocketAddr]) {
        let mut known = self.addresses();
        let known = known.entry(member).or_default();
        for address in addresses.iter().map(|address| address.ip().to_canonical()) {
            known.retain(|other| *other != address);
            known.push(address);
        }
        known.drain(..known.len().saturating_sub(ADDRESSES_MAX));
    }

    /// Whether a connection from this address probably comes from a member.
    pub(super) fn is_address(&self, address: IpAddr) -> bool {
        self.addresses().values().flatten().any(|known| *known == address.to_canonical())
    }

    fn addresses(&self) -> MutexGuard<'_, BTreeMap<u64, Vec<IpAddr>>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where the spare connections from `member` are kept, until [`MemberList::forget_spare`].
    pub(super) fn add_spare(&self, member: u64) -> Arc<Spare> {
        Arc::clone(self.spares().entry(member).or_default())
    }

    pub(super) fn forget_spare(&self, member: u64) {
        self.spares().remove(&member);
    }

    pub(super) fn spare(&self, member: u64) -> Option<Arc<Spare>> {
        self.spares().get(&member).cloned()
    }

    fn spares(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<Spare>>> {
        self.spares.lock().unwrap_or_else(PoisonError::into_inner)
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
