//! Queues that deliver connections and other events from this module's threads to the cores.
//!
//! A new event replaces any older one that it makes obsolete. This bounds the queue of a busy core
//! to a few events per possible peer connection.

use std::sync::Arc;
use std::task::{Poll, Waker};

use atomic_waker::AtomicWaker;
use cored_engine::Application;
use cored_handshake::CORES_MAX;
use cored_store::format_version::Release;
use cored_store::redo::Configuration;
use parking_lot::Mutex;

use super::error::Cause;
use super::peer::Peer;
use super::socket::Connection;

/// An event for a core. A leading `u64` is the ID of the member concerned.
#[derive(Debug)]
pub(super) enum Event {
    /// A member was added, and is about to be dialed.
    Joined(Peer),
    /// An outgoing connection to the member, with the value of `Hello::core` that identifies it.
    Connected(u64, u16, Connection),
    /// An incoming connection from the member, likewise.
    Accepted(u64, u16, Connection),
    /// The membership, as reported by the member.
    Members(u64, Arc<Configuration>),
    DirectoryId(u64, u64),
    Release(u64, Release),
    /// The response to an invitation.
    Application(Box<Application>),
    /// The member rejected us because it knows us with a different data directory.
    Replaced(u64),
    /// A connection with the member closed or could not be opened. Messages may be lost.
    Disconnected(u64, Cause),
    /// The core closes its connections with a removed member, and forgets it.
    Removed(u64),
}

impl Event {
    /// Whether this report makes an `older` one obsolete.
    fn replaces(&self, older: &Event) -> bool {
        match (self, older) {
            (Event::Members(member, _), Event::Members(of, _))
            | (Event::DirectoryId(member, _), Event::DirectoryId(of, _))
            | (Event::Release(member, _), Event::Release(of, _)) => member == of,
            _ => matches!((self, older), (Event::Replaced(_), Event::Replaced(_))),
        }
    }

    /// Whether this event opens or closes a connection with `member`.
    fn is_connection_of(&self, member: u64) -> bool {
        use Event::{Accepted, Connected, Disconnected};
        matches!(self, Connected(of, ..) | Accepted(of, ..) | Disconnected(of, _) if *of == member)
    }
}

#[derive(Debug, Default)]
struct EventQueue {
    events: Mutex<Vec<Event>>,
    waker: AtomicWaker,
}

/// One queue per core, which drains it on every turn.
#[derive(Debug)]
pub(super) struct EventQueues(Box<[EventQueue]>);

impl EventQueues {
    pub(super) fn new(cores: u16) -> EventQueues {
        EventQueues((0..cores).map(|_| EventQueue::default()).collect())
    }

    pub(super) fn cores(&self) -> u16 {
        self.0.len() as u16
    }

    pub(super) fn push(&self, core: u16, event: Event) {
        let queue = &self.0[usize::from(core)];
        let mut events = queue.events.lock();
        if let Event::Disconnected(member, cause) = &event {
            let latest = events.iter().rev().find(|it| it.is_connection_of(*member));
            if matches!(latest, Some(Event::Disconnected(_, known)) if known >= cause) {
                return;
            }
        }
        events.retain(|older| !event.replaces(older));
        events.push(event);
        drop(events);
        queue.waker.wake();
    }

    /// Hands a connection from the peer's core `from` to a local core. If both members have the
    /// same core count, that core owns the same lanes.
    pub(super) fn accepted(&self, member: u64, from: u16, connection: Connection) {
        let core = from % CORES_MAX % self.cores();
        let mut events = self.0[usize::from(core)].events.lock();
        let count = events.len();
        events
            .retain(|it| !matches!(it, Event::Accepted(of, at, _) if (*of, *at) == (member, from)));
        let has_lost = events.len() < count;
        drop(events);
        self.push(core, Event::Accepted(member, from, connection));
        if has_lost {
            // The replaced connection was never read, so its messages are lost.
            self.disconnected(member, Cause::Unknown);
        }
    }

    pub(super) fn disconnected(&self, member: u64, cause: Cause) {
        for core in 0..self.cores() {
            self.push(core, Event::Disconnected(member, cause));
        }
    }

    pub(super) fn joined(&self, peer: &Peer) {
        for core in 0..self.cores() {
            self.push(core, Event::Joined(peer.clone()));
        }
    }

    pub(super) fn take(&self, core: u16) -> Vec<Event> {
        let queue = &self.0[usize::from(core)];
        std::mem::take(&mut *queue.events.lock())
    }

    /// Ready if there are events. Otherwise registers `waker`.
    pub(super) fn poll(&self, core: u16, waker: &Waker) -> Poll<()> {
        let queue = &self.0[usize::from(core)];
        queue.waker.register(waker);
        if queue.events.lock().is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_queue_of_a_busy_core_stays_small() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let connect = || {
            let socket = TcpStream::connect(address).expect("it listens");
            drop(listener.accept().expect("connected"));
            Connection::new(socket, None, Default::default()).expect("a socket")
        };
        let queues = EventQueues::new(2);
        for _ in 0..100 {
            queues.disconnected(2, Cause::Exit);
            queues.disconnected(2, Cause::Unknown);
            queues.push(0, Event::Members(2, Arc::default()));
        }
        let shown = |core| format!("{:?}", queues.take(core));
        assert_eq!(shown(1), "[Disconnected(2, Exit)]");
        assert_eq!(queues.take(0).len(), 2);
        for core in [0, 1, 2, 2, 2] {
            queues.accepted(2, core, connect());
        }
        queues.disconnected(3, Cause::Unknown);
        // Messages on the replaced connections are lost.
        let events = queues.take(0);
        let is = |wanted: fn(&Event) -> bool| events.iter().filter(|it| wanted(it)).count();
        assert_eq!(is(|it| matches!(it, Event::Accepted(2, 0 | 2, _))), 2);
        assert_eq!(is(|it| matches!(it, Event::Disconnected(2, _))), 2);
        assert!(matches!(events[..], [.., Event::Disconnected(2, _), Event::Disconnected(3, _)]));
    }
}
