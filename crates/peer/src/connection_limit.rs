//! Limits the connections that occupy a thread. At the limit, the oldest connection of the owner
//! with the most connections is closed, so an owner that opens many idle connections barely affects
//! others.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;

use cored_net::fair_queue::FairQueue;
use parking_lot::Mutex;

/// The open connections, grouped by their owner `O`: a client address or a member ID.
#[derive(Debug)]
pub(super) struct ConnectionLimit<O> {
    max: usize,
    open: Mutex<ConnectionTable<O>>,
}

#[derive(Debug)]
struct ConnectionTable<O> {
    next: u64,
    connections: FairQueue<O, Reverse<u64>, TcpStream>,
    /// The owner of each slot, by its number.
    owners: BTreeMap<u64, O>,
}

/// A connection counts toward the limit until this guard is dropped.
#[derive(Debug)]
pub(super) struct ConnectionSlot<O: Copy + Ord> {
    limit: Arc<ConnectionLimit<O>>,
    owner: O,
    number: u64,
}

impl<O: Copy + Ord> ConnectionLimit<O> {
    pub(super) fn new(max: usize) -> Arc<ConnectionLimit<O>> {
        let open = Mutex::new(ConnectionTable {
            next: 0,
            connections: FairQueue::default(),
            owners: BTreeMap::new(),
        });
        Arc::new(ConnectionLimit { max, open })
    }

    /// Adds a connection. If that exceeds the limit, shuts one down so that its thread exits.
    pub(super) fn add(
        self: &Arc<ConnectionLimit<O>>,
        owner: O,
        socket: &TcpStream,
    ) -> io::Result<ConnectionSlot<O>> {
        let socket = socket.try_clone()?;
        let mut open = self.open.lock();
        let number = open.next;
        open.next += 1;
        open.owners.insert(number, owner);
        open.connections.add(&[owner], Reverse(number), socket);
        if open.connections.len() > self.max
            && let Some((_, socket)) = open.connections.take_excess()
        {
            // This fails if the connection is already closed.
            let _ = socket.shutdown(Shutdown::Both);
        }
        Ok(ConnectionSlot { limit: Arc::clone(self), owner, number })
    }

    pub(super) fn contains(&self, owner: O) -> bool {
        self.open.lock().owners.values().any(|other| *other == owner)
    }
}

impl<O: Copy + Ord> Drop for ConnectionSlot<O> {
    fn drop(&mut self) {
        let mut open = self.limit.open.lock();
        open.connections.remove(&[self.owner], Reverse(self.number));
        open.owners.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{ErrorKind, Read as _};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn the_oldest_connection_of_the_busiest_owner_is_evicted() {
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
        // Now both owners have two connections.
        let _next = add(6, 'd');
        assert_eq!([0, 2, 4, 5, 6].map(is_open), [false, true, true, true, true]);
    }
}
