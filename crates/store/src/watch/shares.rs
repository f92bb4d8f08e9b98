//! Fair sharing of a core's watch response memory among its clients. A client is a connection with
//! all its streams, and its *unread* bytes are the responses that it has not received yet.
//!
//! **No client may have more unread bytes than remain free for the others.** A client that does not
//! read therefore gets at most half of the memory, and only its own watchers wait. An eighth is
//! reserved for clients with almost no unread bytes, so they make progress even if many others do
//! not read. Watchers that need history queue here until their client is within its share.
//!
//! All clients of one *owner*, a user or else an address, are limited together as well; see
//! [`fair_share`](crate::sizes::fair_share).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use super::response::ResponseMemory;
use super::round_robin::RoundRobin;
use crate::sizes::fair_share;
use crate::types::KeyRange;

/// A client may always use `1 / SMALL_PARTS` of the memory (16 KiB by default), so small events
/// never wait for other clients.
const SMALL_PARTS: usize = 1 << 13;

/// Unread response bytes and watchers, each of which counts by its [`weight`].
#[derive(Debug, Default)]
struct Usage {
    bytes: Cell<usize>,
    watchers: Cell<usize>,
}

/// A client's usage, with the totals of its owner and of all clients.
#[derive(Debug, Default)]
pub(super) struct ClientAccount {
    client: u64,
    owner_id: u64,
    own: Usage,
    owner: Rc<Usage>,
    all: Rc<Usage>,
    watchers_max: usize,
}

/// How much a watcher of `keys` counts toward the watcher limit. A watcher takes about 1 KiB plus
/// five copies of its range, so each further KiB counts as one more watcher.
fn weight(keys: &KeyRange) -> usize {
    1 + 5 * (keys.start.len() + keys.end.as_ref().map_or(0, Vec::len)) / 1024
}

impl ClientAccount {
    /// The IDs of the owner and the client.
    pub(super) fn id(&self) -> (u64, u64) {
        (self.owner_id, self.client)
    }

    pub(super) fn add(&self, bytes: usize) {
        self.levels().iter().for_each(|usage| usage.bytes.update(|unread| unread + bytes));
    }

    pub(super) fn remove(&self, bytes: usize) {
        self.levels().iter().for_each(|usage| usage.bytes.update(|unread| unread - bytes));
    }

    /// Accounts for a new watcher. Returns false if that would exceed the client's share.
    pub(super) fn add_watcher(&self, keys: &KeyRange) -> bool {
        let (weight, [own, owner, all]) = (weight(keys), self.levels().map(|it| it.watchers.get()));
        let needs = fair_share(own + weight, owner + weight);
        let is_allowed = needs <= self.watchers_max.saturating_sub(all);
        if is_allowed {
            self.levels().iter().for_each(|usage| usage.watchers.update(|it| it + weight));
        }
        is_allowed
    }

    pub(super) fn remove_watcher(&self, keys: &KeyRange) {
        self.levels().iter().for_each(|usage| usage.watchers.update(|it| it - weight(keys)));
    }

    fn levels(&self) -> [&Usage; 3] {
        [&self.own, &self.owner, &self.all]
    }
}

#[derive(Debug)]
pub(super) struct Shares {
    bytes_max: usize,
    watchers_max: usize,
    /// Counts each response once, even if many clients get it.
    memory: ResponseMemory,
    /// Counts each response once per client, until that client has received it.
    all: Rc<Usage>,
    owners: BTreeMap<u64, Weak<Usage>>,
    clients: BTreeMap<u64, Rc<ClientAccount>>,
    waiting: RoundRobin,
}

impl Shares {
    pub(super) fn new(bytes_max: usize, watchers_max: usize, memory: ResponseMemory) -> Shares {
        Shares {
            bytes_max,
            watchers_max,
            memory,
            all: Rc::default(),
            owners: BTreeMap::new(),
            clients: BTreeMap::new(),
            waiting: RoundRobin::default(),
        }
    }

    /// Returns the client's account for a new stream.
    pub(super) fn open(&mut self, client: u64, owner_id: u64) -> Rc<ClientAccount> {
        let account = self.clients.entry(client).or_insert_with(|| {
            let known = self.owners.entry(owner_id).or_default();
            let owner = known.upgrade().unwrap_or_default();
            *known = Rc::downgrade(&owner);
            let (all, watchers_max) = (Rc::clone(&self.all), self.watchers_max);
            Rc::new(ClientAccount {
                client,
                owner_id,
                own: Usage::default(),
                owner,
                all,
                watchers_max,
            })
        });
        Rc::clone(account)
    }

    pub(super) fn close(&mut self, account: Rc<ClientAccount>) {
        let (client, owner_id) = (account.client, account.owner_id);
        drop(account);
        if self.clients.get(&client).is_some_and(|account| Rc::strong_count(account) == 1) {
            self.clients.remove(&client);
        }
        if self.owners.get(&owner_id).is_some_and(|owner| owner.strong_count() == 0) {
            self.owners.remove(&owner_id);
        }
    }

    /// Whether a client may have `more` additional unread bytes.
    pub(super) fn has_room(&self, account: &ClientAccount, more: usize) -> bool {
        let (used, own, small) =
            (self.used(), account.own.bytes.get(), self.bytes_max / SMALL_PARTS);
        let reserved = if own <= small { 0 } else { self.bytes_max / 8 };
        let needs = fair_share(own + more, account.owner.bytes.get() + more);
        used == 0 || own + more <= small || used + needs + reserved <= self.bytes_max
    }

    /// The memory charged to clients: the smaller of the allocated and the unread bytes. A
    /// partially received response can stay allocated in its connection's buffers although it no
    /// longer counts as unread, and other clients must not be charged for it.
    fn used(&self) -> usize {
        self.memory.used().min(self.all.bytes.get())
    }

    /// Queues a watcher until its client has room.
    pub(super) fn wait(&mut self, account: &ClientAccount, watcher: u64) {
        self.waiting.push(account.id(), watcher);
    }

    /// Dequeues the next watcher whose client has room for `more` bytes, or is gone.
    pub(super) fn next(&mut self, more: usize) -> Option<u64> {
        let used = self.used();
        if used > 0 && used + more > self.bytes_max {
            return None;
        }
        let mut waiting = std::mem::take(&mut self.waiting);
        let next =
            waiting.next(|id| self.clients.get(&id).is_none_or(|it| self.has_room(it, more)));
        self.waiting = waiting;
        next
    }
}
