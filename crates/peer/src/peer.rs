//! The state that the cores share with the thread that dials one peer.

use std::io;
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cored_proto::etcdserverpb as pb;
use cored_store::cluster::MemberLabel;

use super::error::Error;
use super::fallback::Fallback;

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
    /// Our fallback connection is open, and a thread waits on this socket.
    FallbackOpened(WaitingFallback),
    /// The peer has taken our fallback connection.
    FallbackTaken,
    /// Our fallback connection has closed, or could not be opened.
    FallbackLost,
    /// The peer was removed, and has not been heard for a while.
    Abandoned,
}

/// A second handle of a fallback connection's socket. Dropping it ends the wait on that socket.
#[derive(Debug)]
pub(super) struct WaitingFallback(Option<TcpStream>);

impl WaitingFallback {
    pub(super) fn of(socket: &TcpStream) -> io::Result<WaitingFallback> {
        Ok(WaitingFallback(Some(socket.try_clone()?)))
    }

    pub(super) fn leave_open(mut self) {
        self.0 = None;
    }
}

impl Drop for WaitingFallback {
    fn drop(&mut self) {
        if let Some(socket) = &self.0 {
            // This fails only if it is closed already.
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

/// A peer's name and the ways to reach it, shared with its connector thread and the acceptor.
#[derive(Debug)]
pub(super) struct Addresses {
    member: Mutex<pb::Member>,
    /// The addresses that its URLs resolved to, most recent last.
    resolved: Mutex<Vec<IpAddr>>,
    /// The session ID from its latest hello. A change means that it has restarted.
    session: Mutex<Option<u64>>,
    pub(super) fallback: Arc<Fallback>,
    /// The peer was removed from the cluster. Existing connections stay open until it exits or
    /// falls silent, and the thread then stops.
    is_removed: AtomicBool,
    /// Why the latest dial has failed, unless it has succeeded.
    failure: Mutex<Option<DialFailure>>,
    /// Likewise for the fallback, which is dialed only while the cores have their connections.
    fallback_failure: Mutex<Option<String>>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DialFailure {
    pub(super) text: String,
    /// See [`Error::is_rejection`].
    pub(super) is_rejection: bool,
}

impl Peer {
    /// Updates the peer's name and URLs, or marks it as removed if `None`.
    pub(super) fn update(&self, member: Option<&pb::Member>) {
        match member {
            Some(member) => *self.addresses.member() = member.clone(),
            None => self.addresses.is_removed.store(true, SeqCst),
        }
    }
}

impl Addresses {
    pub(super) fn new(member: &pb::Member) -> Addresses {
        Addresses {
            member: Mutex::new(member.clone()),
            resolved: Mutex::default(),
            session: Mutex::default(),
            fallback: Arc::default(),
            is_removed: AtomicBool::new(false),
            failure: Mutex::new(None),
            fallback_failure: Mutex::new(None),
        }
    }

    pub(super) fn is_removed(&self) -> bool {
        self.is_removed.load(SeqCst)
    }

    fn member(&self) -> MutexGuard<'_, pb::Member> {
        self.member.lock().unwrap_or_else(PoisonError::into_inner)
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
        self.resolved.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn session(&self) -> MutexGuard<'_, Option<u64>> {
        self.session.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn failure(&self) -> MutexGuard<'_, Option<DialFailure>> {
        self.failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn fallback_failure(&self) -> MutexGuard<'_, Option<String>> {
        self.fallback_failure.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn urls(&self) -> Vec<String> {
        self.member().peer_ur_ls.clone()
    }

    pub(super) fn name(&self) -> String {
        MemberLabel::of(&self.member()).to_string()
    }
}
