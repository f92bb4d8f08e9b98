//! A fair queue of watchers, with two levels. Owners (users or addresses) are served round-robin,
//! and so are the clients (connections) of each owner. Unlike `FairQueue` in the `net` crate, it
//! can skip the clients that are not ready.

use std::collections::{BTreeMap, VecDeque};

/// Bounds the work of one call to [`RoundRobin::next`]. The call examines at most this many clients
/// per owner, and moves on to no further owner once it has examined more than this many in total.
const EXAMINED_MAX: usize = 64;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct ClientId {
    /// The user or address that the connection belongs to.
    pub(super) owner: u64,
    /// The connection.
    pub(super) client: u64,
}

/// The waiting watchers, by owner and client.
///
/// Invariant: an owner or a client is in the queue exactly once if it has a waiting watcher, and
/// otherwise not at all.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    /// The owners that have waiting watchers, the next one first.
    owners: VecDeque<u64>,
    /// Each owner's clients that have waiting watchers, the next one first.
    clients: BTreeMap<u64, VecDeque<u64>>,
    /// Watcher numbers by owner and client.
    watchers: BTreeMap<ClientId, VecDeque<u64>>,
}

impl RoundRobin {
    pub(super) fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    pub(super) fn push(&mut self, id: ClientId, watcher: u64) {
        let ClientId { owner, client } = id;
        let watchers = self.watchers.entry(id).or_default();
        if watchers.is_empty() {
            let clients = self.clients.entry(owner).or_default();
            if clients.is_empty() {
                self.owners.push_back(owner);
            }
            clients.push_back(client);
        }
        watchers.push_back(watcher);
    }

    /// Dequeues a watcher of the next client that `is_ready`. Skipped clients move to the back. May
    /// return `None` although a client is ready, because the search is bounded by `EXAMINED_MAX`.
    pub(super) fn next(&mut self, is_ready: impl Fn(u64) -> bool) -> Option<u64> {
        let mut examined = 0;
        for _ in 0..self.owners.len() {
            let owner = self.owners[0];
            self.owners.rotate_left(1);
            let clients = self.clients.get_mut(&owner).expect("the owner is waiting");
            for _ in 0..clients.len().min(EXAMINED_MAX) {
                let client = clients[0];
                clients.rotate_left(1);
                if is_ready(client) {
                    return self.take(owner, client);
                }
                examined += 1;
            }
            if examined > EXAMINED_MAX {
                break;
            }
        }
        None
    }

    /// Dequeues the client's next watcher if it `is_wanted`, bypassing the round-robin order. Never
    /// takes the client's last watcher, so the client stays in the queue and keeps its place.
    pub(super) fn next_of(
        &mut self,
        client: ClientId,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        let watchers = self.watchers.get_mut(&client)?;
        if watchers.len() <= 1 {
            return None;
        }
        watchers.pop_front_if(|watcher| is_wanted(*watcher))
    }

    /// Dequeues the client's next watcher. The caller has just rotated the client and its owner to
    /// the back of their queues, so `pop_back` removes them if they have no watchers left.
    fn take(&mut self, owner: u64, client: u64) -> Option<u64> {
        debug_assert_eq!(self.owners.back(), Some(&owner), "the owner was not rotated");
        let id = ClientId { owner, client };
        let watchers = self.watchers.get_mut(&id)?;
        let watcher = watchers.pop_front();
        if watchers.is_empty() {
            self.watchers.remove(&id);
            let clients = self.clients.get_mut(&owner)?;
            clients.pop_back();
            if clients.is_empty() {
                self.clients.remove(&owner);
                self.owners.pop_back();
            }
        }
        watcher
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_clients_and_watchers_do_not_get_an_owner_more_turns() {
        let mut queue = RoundRobin::default();
        for (owner, client, watcher) in [(1, 1, 10), (1, 1, 11), (1, 2, 20), (1, 3, 30)] {
            queue.push(ClientId { owner, client }, watcher);
        }
        for watcher in [40, 41] {
            queue.push(ClientId { owner: 2, client: 4 }, watcher);
        }
        let order = Vec::from_iter(std::iter::from_fn(|| queue.next(|client| client != 3)));
        assert_eq!(order, [10, 40, 20, 41, 11]);
        assert_eq!([queue.next(|_| true), queue.next(|_| true)], [Some(30), None]);
        assert!(queue.owners.is_empty() && queue.clients.is_empty() && queue.watchers.is_empty());
    }
}
