//! Limits the connections that occupy a thread. At the limit, the oldest connection of the source
//! with the most connections is closed, so a source that opens many idle connections barely affects
//! others.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use cored_net::fair_queue::FairQueue;

/// The open connections, grouped by source `S`.
#[derive(Debug)]
pub(super) struct ConnectionLimit<S> {
    max: usize,
    open: Mutex<ConnectionTable<S>>,
}

#[derive(Debug)]
struct ConnectionTable<S> {
    next: u64,
    connections: FairQueue<S, Reverse<u64>, TcpStream>,
    /// The source of each slot, by its number.
    sources: BTreeMap<u64, S>,
}

/// A connection counts toward the limit until this guard is dropped.
#[derive(Debug)]
pub(super) struct ConnectionSlot<S: Copy + Ord> {
    served: Arc<ConnectionLimit<S>>,
    of: S,
    number: u64,
}

impl<S: Copy + Ord> ConnectionLimit<S> {
    pub(super) fn new(max: usize) -> Arc<ConnectionLimit<S>> {
        let (connections, sources) = (FairQueue::default(), BTreeMap::new());
        let open = Mutex::new(ConnectionTable { next: 0, connections, sources });
        Arc::new(ConnectionLimit { max, open })
    }

    /// Adds a connection. If that exceeds the limit, shuts one down so that its thread exits.
    pub(super) fn add(
        self: &Arc<ConnectionLimit<S>>,
        of: S,
        socket: &TcpStream,
    ) -> io::Result<ConnectionSlot<S>> {
        let socket = socket.try_clone()?;
        let mut open = self.open();
        let number = open.next;
        open.next += 1;
        open.sources.insert(number, of);
        open.connections.add(&[of], Reverse(number), socket);
        if open.connections.len() > self.max
            && let Some((_, socket)) = open.connections.take_excess()
        {
            // This fails if the connection is already closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
        Ok(ConnectionSlot { served: Arc::clone(self), of, number })
    }

    pub(super) fn contains(&self, source: S) -> bool {
        self.open().sources.values().any(|of| *of == source)
    }

    fn open(&self) -> MutexGuard<'_, ConnectionTable<S>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl<S: Copy + Ord> Drop for ConnectionSlot<S> {
    fn drop(&mut self) {
        let mut open = self.served.open();
        open.connections.remove(&[self.of], Reverse(self.number));
        open.sources.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read as _};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_oldest_connection_of_the_busiest_source_is_evicted() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let connect = |_| {
            let theirs = TcpStream::connect(address).expect("it listens");
            theirs.set_nonblocking(true).expect("a socket");
            (theirs, listener.accept().expect("connected").0)
        };
        let sockets: Vec<_> = (0..7).map(connect).collect();
        let is_open = |at: usize| match (&sockets[at].0).read(&mut [0]) {
            Err(error) => error.kind() == ErrorKind::WouldBlock,
            Ok(_) => false,
        };
        let served = ConnectionLimit::new(4);
        let add = |at: usize, of| served.add(of, &sockets[at].1).expect("a descriptor");
        let [_one, _noisy, _noisy_too, left] = [add(0, 'a'), add(1, 'b'), add(2, 'b'), add(3, 'c')];
        drop(left);
        let _last = add(4, 'b');
        assert!((0..5).all(is_open));
        let _next = add(5, 'a');
        assert_eq!([0, 1, 2, 4, 5].map(is_open), [true, false, true, true, true]);
        // Now both sources have two connections.
        let _next = add(6, 'd');
        assert_eq!([0, 2, 4, 5, 6].map(is_open), [false, true, true, true, true]);
    }
}
