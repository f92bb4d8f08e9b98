//! The state that the cores share with the thread that dials one peer.

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Weak};

use cored_proto::etcdserverpb as pb;
use cored_store::cluster::MemberLabel;
use parking_lot::{Mutex, MutexGuard};

use super::error::{Diagnosis, Error};
use super::fallback::Fallback;
use super::socket::Connection;

const RESOLVED_MAX: usize = 16;

#[derive(Clone, Debug)]
pub(super) struct Peer {
    pub(super) id: u64,
    pub(super) noticed: Arc<Sender<ConnectorEvent>>,
    pub(super) addresses: Arc<Addresses>,
    /// Until when, by the monotonic clock, some core's data connection counts as stalled.
    pub(super) stalled_until_ms: Arc<AtomicU64>,
}

#[derive(Debug)]
pub(super) enum ConnectorEvent {
    /// The connection with this value of `Hello::core` has closed.
    Ended(u16),
    /// The peer has connected to us, so it is reachable.
    Reachable,
    /// The dial for this value of `Hello::core` is over.
    Dialed(u16, Result<(), Error>),
    /// The peer has taken our fallback connection.
    FallbackTaken,
    /// Our fallback connection has closed, or could not be opened.
    FallbackLost,
    /// The peer is no longer a member.
    Removed,
}

/// A peer's name and the ways to reach it, shared with its connector thread and the acceptor.
#[derive(Debug)]
pub(super) struct Addresses {
    member: Mutex<pb::Member>,
    /// The addresses that its URLs resolved to, most recent last.
    resolved: Mutex<Vec<IpAddr>>,
    /// The session ID from its latest hello. A change means that it has restarted.
    session: Mutex<Option<u64>>,
    pub(super) fallback: Fallback,
    /// Set once the peer is no longer a member, or this member stops. It is never cleared.
    is_removed: AtomicBool,
    /// The connections with the peer that no core owns; see [`Addresses::register`].
    registered: Mutex<Vec<Weak<TcpStream>>>,
    /// Why the latest dial has failed, unless it has succeeded.
    failure: Mutex<Option<Diagnosis>>,
    /// Likewise for the fallback, which is dialed only while the cores have their connections.
    fallback_failure: Mutex<Option<Diagnosis>>,
}

impl Peer {
    /// Updates the peer's name and URLs, or marks it as removed if `None`.
    pub(super) fn update(&self, member: Option<&pb::Member>) {
        match member {
            Some(member) => *self.addresses.member.lock() = member.clone(),
            None => {
                self.addresses.remove();
                // Its thread has stopped if this is not the first call.
                let _ = self.noticed.send(ConnectorEvent::Removed);
            }
        }
    }
}

impl Addresses {
    pub(super) fn new(member: &pb::Member) -> Addresses {
        Addresses {
            member: Mutex::new(member.clone()),
            resolved: Mutex::default(),
            session: Mutex::default(),
            fallback: Fallback::default(),
            is_removed: AtomicBool::new(false),
            registered: Mutex::default(),
            failure: Mutex::new(None),
            fallback_failure: Mutex::new(None),
        }
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(SeqCst)
    }

    /// Marks the peer as removed, and shuts down its registered connections.
    pub(super) fn remove(&self) {
        let mut registered = self.registered.lock();
        self.is_removed.store(true, SeqCst);
        for socket in registered.drain(..).filter_map(|socket| socket.upgrade()) {
            // This fails only if it is closed already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }

    /// Has the peer's removal shut `connection` down. Every connection that outlasts its handshake must
    /// be either registered or handed to a core. Fails if the peer is already removed.
    pub(super) fn register(&self, connection: &mut Connection) -> io::Result<()> {
        let mut registered = self.registered.lock();
        if self.is_removed() {
            return Err(io::Error::other("the member was removed"));
        }
        registered.retain(|socket| socket.strong_count() > 0);
        registered.push(connection.shutdown_handle()?);
        Ok(())
    }

    pub(super) fn add_resolved(&self, addresses: &[SocketAddr]) {
        let mut known = self.resolved();
        for address in addresses.iter().map(|address| address.ip().to_canonical()) {
            known.retain(|other| *other != address);
            known.push(address);
        }
        let excess = known.len().saturating_sub(RESOLVED_MAX);
        known.drain(..excess);
    }

    pub(super) fn resolved(&self) -> MutexGuard<'_, Vec<IpAddr>> {
        self.resolved.lock()
    }

    pub(super) fn session(&self) -> MutexGuard<'_, Option<u64>> {
        self.session.lock()
    }

    pub(super) fn failure(&self) -> MutexGuard<'_, Option<Diagnosis>> {
        self.failure.lock()
    }

    pub(super) fn fallback_failure(&self) -> MutexGuard<'_, Option<Diagnosis>> {
        self.fallback_failure.lock()
    }

    pub(super) fn urls(&self) -> Vec<String> {
        self.member.lock().peer_ur_ls.clone()
    }

    pub(super) fn name(&self) -> String {
        MemberLabel::of(&self.member.lock()).to_string()
    }
}
