//! The proxy's connections to the source. Each client connection with calls in progress has its own,
//! so that the source's limits on streams and resets hit only the client that exceeds them.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::net::SocketAddr;
use std::rc::{Rc, Weak};
use std::sync::Arc;

use cored_api::upstream::STREAM_WINDOW_BYTES;
use cored_client::{Avoided, Client, ClusterPin, Settings, Turns};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Beyond this many clients, later ones share connections, if possible with their own address.
const CLIENTS_MAX: usize = 128;

/// How many connections open at the same time. A Kubernetes API server that starts needs all of them.
const DIALS_MAX: usize = 16;

/// One client's large responses may take this fraction (1/n) of the budget for responses.
const SHARE_DIVISOR: usize = 8;

/// The file descriptors of the proxy, with some for the replicator and its probes.
pub const FILES_MAX: usize = 2 * CLIENTS_MAX + 32;

/// Memory for large responses. A single response may exceed it, and then takes all of it.
pub(super) struct ResponseBudget {
    free: Arc<Semaphore>,
    bytes_max: usize,
}

impl ResponseBudget {
    pub(super) fn new(bytes_max: usize) -> ResponseBudget {
        ResponseBudget { free: Arc::new(Semaphore::new(bytes_max)), bytes_max }
    }

    pub(super) async fn reserve(&self, bytes: usize) -> OwnedSemaphorePermit {
        let reserved = Arc::clone(&self.free).acquire_many_owned(self.permits(bytes)).await;
        reserved.expect("the semaphore is never closed")
    }

    pub(super) fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free).try_acquire_many_owned(self.permits(bytes)).ok()
    }

    fn permits(&self, bytes: usize) -> u32 {
        bytes.min(self.bytes_max) as u32
    }
}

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
    turns: Turns,
    /// One client's share of the memory for large responses. A single response may exceed it.
    share_bytes: usize,
    /// By the client's address, which is `None` for Unix sockets and for this member's own calls.
    sessions: RefCell<HashMap<Option<SocketAddr>, Weak<Session>>>,
    /// `None` after the takeover.
    idle: RefCell<Option<Vec<Pair>>>,
}

/// The use of a pair by one client's calls.
pub(super) struct Session {
    connections: Rc<Connections>,
    client: Option<SocketAddr>,
    pair: Option<Pair>,
    has_canceled: Cell<bool>,
    /// What is left of its share of the memory for large responses.
    pub(super) share: ResponseBudget,
}

impl Connections {
    pub(super) fn new(
        settings: Settings,
        pin: ClusterPin,
        avoided: Avoided,
        responses_bytes: usize,
    ) -> Rc<Connections> {
        Rc::new(Connections {
            // Each call has the token of its own client.
            settings: Settings { credentials: None, ..settings },
            pin,
            avoided,
            turns: Turns::new(DIALS_MAX),
            share_bytes: responses_bytes / SHARE_DIVISOR,
            sessions: RefCell::default(),
            idle: RefCell::new(Some(Vec::new())),
        })
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.settings.tls.as_ref().is_some_and(|tls| tls.pair.is_some())
    }

    /// Closes the idle connections, and the others as soon as their calls have finished.
    pub(super) fn stop_reusing(&self) {
        self.idle.take();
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
        let new = || {
            let client = Client::new(self.settings.clone()).pinned(&self.pin);
            client.avoiding(self.avoided.clone()).taking(&self.turns)
        };
        let new = || Pair { unary: new(), streams: new().with_window(STREAM_WINDOW_BYTES) };
        let pair = Some(self.idle.borrow_mut().as_mut().and_then(Vec::pop).unwrap_or_else(new));
        let session = Rc::new(Session {
            connections: Rc::clone(self),
            client,
            pair,
            has_canceled: false.into(),
            share: ResponseBudget::new(self.share_bytes),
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
            && let Some(idle) = &mut *self.connections.idle.borrow_mut()
        {
            idle.push(pair);
        }
    }
}
