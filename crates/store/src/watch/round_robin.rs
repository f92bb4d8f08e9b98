//! The streams that may read history. Owners (users or addresses) are served round-robin, and so
//! are the clients (connections) of each owner.

use std::collections::{BTreeMap, VecDeque};

use super::StreamId;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(super) struct ClientId {
    /// The user or address that the connection belongs to.
    pub(super) owner: u64,
    /// The connection.
    pub(super) client: u64,
}

/// Invariant: an owner or a client is in the queue exactly once if it has a stream there, and
/// otherwise not at all. Each `VecDeque` has the next one first.
#[derive(Debug, Default)]
pub(super) struct RoundRobin {
    owners: VecDeque<u64>,
    clients: BTreeMap<u64, VecDeque<u64>>,
    streams: BTreeMap<ClientId, VecDeque<StreamId>>,
}

impl RoundRobin {
    pub(super) fn push(&mut self, id: ClientId, stream: StreamId) {
        let streams = self.streams.entry(id).or_default();
        if streams.is_empty() {
            let clients = self.clients.entry(id.owner).or_default();
            if clients.is_empty() {
                self.owners.push_back(id.owner);
            }
            clients.push_back(id.client);
        }
        streams.push_back(stream);
    }

    pub(super) fn pop(&mut self) -> Option<StreamId> {
        let owner = self.owners.pop_front()?;
        let clients = self.clients.get_mut(&owner).expect("the owner has a client");
        let id = ClientId { owner, client: clients.pop_front().expect("the owner has a client") };
        let streams = self.streams.get_mut(&id).expect("the client has a stream");
        let stream = streams.pop_front();
        if streams.is_empty() {
            self.streams.remove(&id);
        } else {
            clients.push_back(id.client);
        }
        if clients.is_empty() {
            self.clients.remove(&owner);
        } else {
            self.owners.push_back(owner);
        }
        stream
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_clients_and_streams_do_not_get_an_owner_more_turns() {
        let mut queue = RoundRobin::default();
        let all = [(1, 1, 10), (1, 1, 11), (1, 2, 20), (1, 3, 30), (2, 4, 40), (2, 4, 41)];
        for (owner, client, stream) in all {
            queue.push(ClientId { owner, client }, StreamId(stream));
        }
        let order = Vec::from_iter(std::iter::from_fn(|| queue.pop()).map(|stream| stream.0));
        assert_eq!(order, [10, 40, 20, 41, 30, 11]);
        assert!(queue.owners.is_empty() && queue.clients.is_empty() && queue.streams.is_empty());
    }
}
