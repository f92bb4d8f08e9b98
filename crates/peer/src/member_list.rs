//! The latest known membership and the members' addresses, shared with the connector and accept
//! threads.
//!
//! A member that was offline must accept a leader that was added in the meantime, and find one that
//! has moved. So after the hellos, the side with the newer membership sends it, even if the
//! connection is rejected with "unknown member":
//!
//! ```text
//! new leader    hello, version 7 ─▶              ─▶ membership 7           retries ─▶ accepted
//! was away              unknown member, version 4 ─┘      the engine adopts it
//! ```
//!
//! The membership is framed like the [`join`](super::join) response, and is empty if the peer may
//! not see it.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cored_engine::PeerMessage;
use cored_store::cluster;
use cored_store::format_version::Release;
use cored_store::redo::Configuration;

use super::events::{Event, EventQueues};
use super::hello::{Hello, Rejection};
use super::join;
use super::socket::Connection;

#[derive(Debug, Default)]
pub(super) struct MemberList {
    list: Mutex<Configuration>,
    /// The cluster version, as a release number.
    version: AtomicU16,
    /// The addresses that each peer's URLs resolved to, most recent last.
    addresses: Mutex<BTreeMap<u64, Vec<IpAddr>>>,
    /// A membership received after the hellos, with its sender.
    received: Mutex<Option<(u64, Arc<Configuration>)>>,
}

const ADDRESSES_MAX: usize = 16;

impl MemberList {
    pub(super) fn new(list: &Configuration) -> Arc<MemberList> {
        let list = MemberList { list: Mutex::new(list.clone()), ..MemberList::default() };
        list.set_version(Release::OLDEST);
        Arc::new(list)
    }

    pub(super) fn get(&self) -> MutexGuard<'_, Configuration> {
        self.list.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn version(&self) -> Release {
        Release::from_number(self.version.load(SeqCst))
    }

    pub(super) fn set_version(&self, version: Release) {
        self.version.store(version.number(), SeqCst);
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

    /// Sends or receives the newer membership after the hellos. Only for core connections that were
    /// accepted, or rejected with "unknown member".
    pub(super) fn exchange(
        &self,
        connection: &mut Connection,
        own: &Hello,
        theirs: &Hello,
    ) -> io::Result<()> {
        // A member that rejects a peer as unknown sends its membership even if the versions are
        // equal. The peer may have been removed, and exits only when another member tells it so.
        let sends = |from: &Hello, to: &Hello| {
            from.list > to.list || from.list == to.list && from.is_unknown_member()
        };
        if sends(own, theirs) {
            let list = self.get().clone();
            let may_share = cluster::may_share(&list, theirs.from, theirs.data_identity);
            let bytes = if may_share { join::encode(own, &list) } else { Vec::new() };
            // An oversized membership must not break the connection.
            let fits = bytes.len() <= join::RESPONSE_BYTES_MAX as usize;
            return join::write_framed(connection, if fits { &bytes } else { &[] });
        }
        if !sends(theirs, own) {
            return Ok(());
        }
        let bytes = join::read_framed(connection)?;
        if bytes.is_empty() {
            return Ok(());
        }
        let list = Arc::new(join::decode(&bytes)?.configuration);
        let checked = PeerMessage::Members(Arc::clone(&list)).check(own.lanes);
        checked.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let is_older =
            |held: &Configuration| held.incarnation == list.incarnation && held.replaces(&list);
        if !received.as_ref().is_some_and(|(_, held)| is_older(held)) {
            *received = Some((theirs.from, list));
        }
        Ok(())
    }

    /// Passes the last membership received from a peer to the engine. Every call repeats this until
    /// the engine adopts it, because a deposed leader ignores it until it steps down.
    pub(super) fn offer_received(&self, events: &EventQueues) {
        let mut received = self.received.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((from, list)) = received.take() else { return };
        if list.replaces(&self.get()) {
            *received = Some((from, Arc::clone(&list)));
        }
        events.push(0, Event::Members(from, list));
    }

    /// Reports the peer's release to the engine, and its directory ID if the membership lacks it. A
    /// leader then logs a membership with that ID. `checked` is our verdict on the connection.
    pub(super) fn report_hello(
        &self,
        theirs: &Hello,
        checked: Result<(), Rejection>,
        events: &EventQueues,
    ) {
        if checked.is_ok() {
            events.push(0, Event::Release(theirs.from, Release::from_number(theirs.latest)));
        }
        let is_new = !self.get().directory_ids.contains_key(&theirs.from);
        if is_new && matches!(checked, Ok(()) | Err(Rejection::Unlisted)) {
            events.push(0, Event::DirectoryId(theirs.from, theirs.data_identity.own));
        }
    }
}
