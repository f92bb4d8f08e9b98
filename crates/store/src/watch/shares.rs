//! Divides two budgets of a member between its clients: the number of watchers, and the memory for
//! watch responses. A [`Pool`] defines each client's share. A client is a connection with all its
//! streams, and its *unread* bytes are the responses that it has not received yet.
//!
//! A client that does not read delays only its own watchers. Watchers that need to read history
//! wait in a queue here until their client is within its share.

use std::collections::BTreeMap;
use std::rc::Rc;

use super::response::ResponseMemory;
use super::round_robin::{ClientId, RoundRobin};
use crate::pool::{Account, Budget, Pool};
use crate::types::KeyRange;

/// A client may always use `1 / SMALL_PARTS` of the memory (16 KiB by default), so small events
/// never wait for other clients.
const SMALL_PARTS: usize = 1 << 13;

/// What the hubs of a member share.
#[derive(Debug)]
pub struct WatchBudgets {
    pub(super) memory: ResponseMemory,
    unread_bytes: Budget,
    watchers: Budget,
}

impl WatchBudgets {
    /// The first two arguments are those in [`HubConfig`](super::HubConfig).
    pub fn new(responses_bytes_max: usize, watchers_max: usize, cores: usize) -> WatchBudgets {
        WatchBudgets {
            memory: ResponseMemory::default(),
            unread_bytes: Budget::new(responses_bytes_max, cores),
            watchers: Budget::new(watchers_max, cores),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ClientAccount {
    id: ClientId,
    unread_bytes: Account,
    /// Each watcher counts by its [`weight`].
    watchers: Account,
}

/// How much a watcher of `keys` counts toward the watcher limit: one for each KiB of memory that it
/// uses. A watcher uses about 1 KiB, plus five copies of its key range.
fn weight(keys: &KeyRange) -> usize {
    1 + 5 * (keys.start.len() + keys.end.as_ref().map_or(0, Vec::len)) / 1024
}

impl ClientAccount {
    pub(super) fn id(&self) -> ClientId {
        self.id
    }

    /// Counts response bytes as unread.
    pub(super) fn add(&self, bytes: usize) {
        self.unread_bytes.change(0, bytes);
    }

    pub(super) fn remove(&self, bytes: usize) {
        self.unread_bytes.change(bytes, 0);
    }

    /// Accounts for a new watcher. Returns false if that would exceed the client's share.
    pub(super) fn add_watcher(&self, keys: &KeyRange) -> bool {
        self.watchers.try_add(weight(keys))
    }

    /// Accounts for a watcher that has moved here from another core. It was already admitted there,
    /// so it may exceed the client's share.
    pub(super) fn adopt_watcher(&self, keys: &KeyRange) {
        self.watchers.change(0, weight(keys));
    }

    pub(super) fn remove_watcher(&self, keys: &KeyRange) {
        self.watchers.change(weight(keys), 0);
    }
}

/// The accounts of a core's clients, and the queue for history reads.
#[derive(Debug, Default)]
pub(super) struct Shares {
    /// The *allocated* bytes. Counts each response once, even if many clients get it.
    memory: ResponseMemory,
    /// Counts each response once per client, until that client has received it.
    unread_bytes: Pool,
    watchers: Pool,
    clients: BTreeMap<u64, Rc<ClientAccount>>,
    waiting: RoundRobin,
}

impl Shares {
    pub(super) fn new(budgets: &WatchBudgets) -> Shares {
        Shares {
            memory: budgets.memory.clone(),
            unread_bytes: Pool::new(&budgets.unread_bytes),
            watchers: Pool::new(&budgets.watchers),
            ..Shares::default()
        }
    }

    #[cfg(test)]
    pub(super) fn watchers_weight(&self) -> usize {
        self.watchers.held()
    }

    /// Returns the client's account for a new stream.
    pub(super) fn open(&mut self, client: u64, owner: u64) -> Rc<ClientAccount> {
        let account = self.clients.entry(client).or_insert_with(|| {
            let unread_bytes = self.unread_bytes.account(owner);
            let watchers = self.watchers.account(owner);
            Rc::new(ClientAccount { id: ClientId { owner, client }, unread_bytes, watchers })
        });
        Rc::clone(account)
    }

    pub(super) fn close(&mut self, account: Rc<ClientAccount>) {
        // If the only references are `account` and the one in `clients`, this was the client's last
        // stream.
        if Rc::strong_count(&account) == 2 {
            self.clients.remove(&account.id.client);
        }
    }

    /// Whether a client's unread bytes may grow by `more`. Always true while no memory is in use,
    /// so that even a response larger than the client's share is eventually sent.
    #[inline]
    pub(super) fn has_room(&self, account: &ClientAccount, more: usize) -> bool {
        let size = self.unread_bytes.size();
        let needs = account.unread_bytes.needs_to_proceed(more, 0, size / SMALL_PARTS);
        needs <= size.saturating_sub(self.used()) || self.used() == 0
    }

    /// The memory that counts as used: the smaller of the allocated bytes and the unread bytes,
    /// because each can overstate it. The unread bytes count a shared response once per client. The
    /// allocated bytes include responses that no longer count as unread but are still in a
    /// connection's buffers, and other clients must not wait because of those.
    fn used(&self) -> usize {
        self.memory.used().min(self.unread_bytes.held())
    }

    /// Queues a watcher until its client has room.
    pub(super) fn wait(&mut self, account: &ClientAccount, watcher: u64) {
        self.waiting.push(account.id(), watcher);
    }

    /// Like [`RoundRobin::next_of`], but returns `None` if the client has no room for `more` bytes.
    pub(super) fn next_of(
        &mut self,
        account: &ClientAccount,
        more: usize,
        is_wanted: impl Fn(u64) -> bool,
    ) -> Option<u64> {
        if !self.has_room(account, more) {
            return None;
        }
        self.waiting.next_of(account.id(), is_wanted)
    }

    /// Dequeues the next watcher that may start a history read of `more` bytes. Its client must
    /// have room for them, or have disconnected. The pool as a whole must also have room for this
    /// read and for the `reads` in flight, each counted as `more` bytes. If no memory is in use and
    /// no read is in flight, a read of any size may start.
    pub(super) fn next(&mut self, more: usize, reads: usize) -> Option<u64> {
        let used = self.used() + reads * more;
        if used > 0 && used + more > self.unread_bytes.size() {
            return None;
        }
        // The queue is moved out so that the predicate can borrow `self`.
        let mut waiting = std::mem::take(&mut self.waiting);
        let next = waiting.next(|client| match self.clients.get(&client) {
            Some(account) => self.has_room(account, more),
            None => true,
        });
        self.waiting = waiting;
        next
    }
}
