//! The proxy's connections to the source. Each client connection with calls in progress has its own,
//! so that the source's limits on streams and resets hit only the client that exceeds them.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use cored_api::upstream::STREAM_WINDOW_BYTES;
use cored_client::{Avoided, Client, ClusterPin, Settings};
use tokio::sync::Semaphore;

/// Beyond this many clients, later ones share connections, if possible with their own address.
const CLIENTS_MAX: usize = 128;

/// The file descriptors of the proxy, with some for the replicator and its probes.
pub const FILES_MAX: usize = 2 * CLIENTS_MAX + 32;

/// One client's share of the memory for large responses. A single response may exceed it.
pub(super) const SHARE_BYTES: usize = 32 << 20;

/// One client's connections, which open on first use.
struct Pair {
    unary: Client,
    /// With a small window, because streams may stay unread.
    streams: Client,
}

pub(super) struct Connections {
    settings: Settings,
    pin: ClusterPin,
    avoided: Avoided,
    /// By the client's address, which is `None` for Unix sockets and for this member's own calls.
    sessions: RefCell<HashMap<Option<SocketAddr>, Weak<Session>>>,
    idle: RefCell<Vec<Pair>>,
}

/// The use of a pair by one client's calls.
pub(super) struct Session {
    connections: Rc<Connections>,
    client: Option<SocketAddr>,
    pair: Option<Pair>,
    has_canceled: Cell<bool>,
    /// What is left of [`SHARE_BYTES`].
    pub(super) share: Arc<Semaphore>,
}

impl Connections {
    pub(super) fn new(settings: Settings, pin: ClusterPin, avoided: Avoided) -> Rc<Connections> {
        Rc::new(Connections {
            settings,
            pin,
            avoided,
            sessions: RefCell::default(),
            idle: RefCell::default(),
        })
    }

    pub(super) fn session(self: &Rc<Self>, client: Option<SocketAddr>) -> Rc<Session> {
        let mut sessions = self.sessions.borrow_mut();
        let mut shared = sessions.get(&client);
        if shared.is_none() && sessions.len() >= CLIENTS_MAX {
            let is_neighbor =
                |other: &Option<SocketAddr>| other.map(|it| it.ip()) == client.map(|it| it.ip());
            let best =
                sessions.iter().min_by_key(|(other, it)| (!is_neighbor(other), it.strong_count()));
            shared = best.map(|(_, session)| session);
        }
        if let Some(session) = shared.and_then(Weak::upgrade) {
            return session;
        }
        let new =
            || Client::new(self.settings.clone()).pinned(&self.pin).avoiding(self.avoided.clone());
        let new = || Pair { unary: new(), streams: new().with_window(STREAM_WINDOW_BYTES) };
        let pair = Some(self.idle.borrow_mut().pop().unwrap_or_else(new));
        let session = Rc::new(Session {
            connections: Rc::clone(self),
            client,
            pair,
            has_canceled: false.into(),
            share: Arc::new(Semaphore::new(SHARE_BYTES)),
        });
        sessions.insert(client, Rc::downgrade(&session));
        session
    }
}

impl Session {
    pub(super) fn unary(&self) -> &Client {
        &self.pair.as_ref().expect("taken only on drop").unary
    }

    pub(super) fn streams(&self) -> &Client {
        &self.pair.as_ref().expect("taken only on drop").streams
    }

    /// Notes that a call was reset. The source counts that against the connection, so no other
    /// client may inherit it.
    pub(super) fn note_canceled(&self) {
        self.has_canceled.set(true);
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.connections.sessions.borrow_mut().remove(&self.client);
        if let Some(pair) = self.pair.take()
            && !self.has_canceled.get()
        {
            self.connections.idle.borrow_mut().push(pair);
        }
    }
}
