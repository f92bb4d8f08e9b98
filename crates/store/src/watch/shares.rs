//! Fair sharing of a core's watch response memory among its clients. A client is a connection with
//! all its streams, and its *unread* bytes are the responses that it has not received yet.
//!
//! **No client may have more unread bytes than remain free for the others.** A client that does not
//! read therefore gets at most half of the memory, and only its own watchers wait. An eighth is
//! reserved for clients with almost no unread bytes, so they make progress even if many others do
//! not read. Watchers that need history queue here until their client is within its share, and
//! clients are served round-robin.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::rc::Rc;

use super::response::ResponseMemory;
use crate::types::KeyRange;

/// A client may always use `1 / SMALL_PARTS` of the memory (16 KiB by default), so small events
/// never wait for other clients.
const SMALL_PARTS: usize = 1 << 13;

/// How many clients one call to [`Shares::next`] examines.
const EXAMINED_MAX: usize = 64;

/// A client's unread response bytes and watcher count, with the totals over all clients.
#[derive(Debug, Default)]
pub(super) struct ClientAccount {
    client: u64,
    bytes: Cell<usize>,
    all_bytes: Rc<Cell<usize>>,
    /// The client's watchers, each counted by its [`weight`].
    watchers: Cell<usize>,
    all_watchers: Rc<Cell<usize>>,
    watchers_max: usize,
}

/// How much a watcher of `keys` counts toward the watcher limit. A watcher takes about 1 KiB plus
/// five copies of its range, so each further KiB counts as one more watcher.
fn weight(keys: &KeyRange) -> usize {
    1 + 5 * (keys.start.len() + keys.end.as_ref().map_or(0, Vec::len)) / 1024
}

impl ClientAccount {
    pub(super) fn add(&self, bytes: usize) {
        self.bytes.update(|unread| unread + bytes);
        self.all_bytes.update(|unread| unread + bytes);
    }

    pub(super) fn remove(&self, bytes: usize) {
        self.bytes.update(|unread| unread - bytes);
        self.all_bytes.update(|unread| unread - bytes);
    }

    /// Accounts for a new watcher. Returns false if the client would have more watchers than remain
    /// free for the others.
    pub(super) fn add_watcher(&self, keys: &KeyRange) -> bool {
        let (weight, all) = (weight(keys), self.all_watchers.get());
        let is_allowed = self.watchers.get() + weight <= self.watchers_max.saturating_sub(all);
        if is_allowed {
            self.watchers.update(|watchers| watchers + weight);
            self.all_watchers.set(all + weight);
        }
        is_allowed
    }

    pub(super) fn remove_watcher(&self, keys: &KeyRange) {
        self.watchers.update(|watchers| watchers - weight(keys));
        self.all_watchers.update(|watchers| watchers - weight(keys));
    }
}

#[derive(Debug)]
pub(super) struct Shares {
    bytes_max: usize,
    watchers_max: usize,
    /// Counts each response once, even if many clients get it.
    memory: ResponseMemory,
    /// Counts each response once per client, until that client has received it.
    unread_bytes: Rc<Cell<usize>>,
    watchers: Rc<Cell<usize>>,
    clients: BTreeMap<u64, Rc<ClientAccount>>,
    /// Waiting watcher numbers, by client.
    waiting: BTreeMap<u64, VecDeque<u64>>,
    /// The client served last.
    last: u64,
}

impl Shares {
    pub(super) fn new(bytes_max: usize, watchers_max: usize, memory: ResponseMemory) -> Shares {
        Shares {
            bytes_max,
            watchers_max,
            memory,
            unread_bytes: Rc::default(),
            watchers: Rc::default(),
            clients: BTreeMap::new(),
            waiting: BTreeMap::new(),
            last: 0,
        }
    }

    /// Returns the client's account for a new stream.
    pub(super) fn open(&mut self, client: u64) -> Rc<ClientAccount> {
        let account = self.clients.entry(client).or_insert_with(|| {
            let (all_bytes, all_watchers) =
                (Rc::clone(&self.unread_bytes), Rc::clone(&self.watchers));
            Rc::new(ClientAccount {
                client,
                all_bytes,
                all_watchers,
                watchers_max: self.watchers_max,
                ..ClientAccount::default()
            })
        });
        Rc::clone(account)
    }

    pub(super) fn close(&mut self, account: Rc<ClientAccount>) {
        let client = account.client;
        drop(account);
        if self.clients.get(&client).is_some_and(|account| Rc::strong_count(account) == 1) {
            self.clients.remove(&client);
            self.waiting.remove(&client);
        }
    }

    /// Whether a client may have `more` additional unread bytes.
    pub(super) fn has_room(&self, account: &ClientAccount, more: usize) -> bool {
        let (used, own, small) = (self.used(), account.bytes.get(), self.bytes_max / SMALL_PARTS);
        let reserved = if own <= small { 0 } else { self.bytes_max / 8 };
        used == 0 || own + more <= small || used + own + more + reserved <= self.bytes_max
    }

    /// The memory charged to clients: the smaller of the allocated and the unread bytes. A
    /// partially received response can stay allocated in its connection's buffers although it no
    /// longer counts as unread, and other clients must not be charged for it.
    fn used(&self) -> usize {
        self.memory.used().min(self.unread_bytes.get())
    }

    /// Queues a watcher until its client has room.
    pub(super) fn wait(&mut self, account: &ClientAccount, watcher: u64) {
        self.waiting.entry(account.client).or_default().push_back(watcher);
    }

    /// Dequeues the next watcher whose client has room for `more` bytes.
    pub(super) fn next(&mut self, more: usize) -> Option<u64> {
        let used = self.used();
        if used > 0 && used + more > self.bytes_max {
            return None;
        }
        let later = self.waiting.range((Excluded(self.last), Unbounded));
        let clients = later.chain(self.waiting.range(..=self.last)).map(|(client, _)| *client);
        let clients: Vec<u64> = clients.take(EXAMINED_MAX).collect();
        let client = clients.iter().find(|client| self.has_room(&self.clients[client], more));
        self.last = *client.or(clients.last())?;
        let watchers = self.waiting.get_mut(client?).expect("the client is waiting");
        let next = watchers.pop_front();
        if watchers.is_empty() {
            self.waiting.remove(client?);
        }
        next
    }
}
