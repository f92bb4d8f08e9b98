//! Divides two budgets of a member between its clients: the number of watchers, and the memory for
//! watch responses. A [`Pool`] defines each client's share. A client is a connection with all its
//! streams, and its *unread* bytes are the responses that it has not received yet.
//!
//! A client that does not read delays only its own watchers. Watchers that need to read history
//! wait in a queue here until their client is within its share. The size of a read is known only
//! afterwards. One that exceeds the share *borrows* the member's unused memory, and so leaves the
//! budget to the other clients.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use super::response::ResponseMemory;
use super::round_robin::{ClientId, RoundRobin};
use crate::pool::{Account, Budget, Pool};
use crate::types::{CoreId, KeyRange};

/// A client may always use `1 / SMALL_PARTS` of the memory (16 KiB by default), so small events
/// never wait for other clients.
const SMALL_PARTS: usize = 1 << 13;

/// A revision of up to this size is delivered however little memory is unused.
const GUARANTEED_BYTES: usize = 2 << 20;

/// The memory that the response to a history read needs.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    /// What earlier reads of the same revision have added to it.
    pub assembled_bytes: usize,
    pub read_bytes: usize,
    /// For a copy while it is sent.
    pub copy_bytes: usize,
}

/// Where a [`Demand`] is met from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Funding {
    /// The client's share of the budget.
    Share,
    /// The member's unused memory.
    Unused,
    /// Nowhere yet, because other responses have borrowed that.
    Later,
    /// It would not fit even alone.
    Never,
}

/// What the hubs of a member share.
#[derive(Debug)]
pub struct WatchBudgets {
    pub(super) memory: ResponseMemory,
    unread_bytes: Budget,
    /// Only counts, because the unused memory varies.
    borrowed_bytes: Budget,
    watchers: Budget,
    /// For each core, whether one of its clients waits for other clients to release memory.
    is_waiting: Arc<[AtomicBool]>,
}

impl WatchBudgets {
    /// The first two arguments are those in [`HubConfig`](super::HubConfig).
    pub fn new(responses_bytes_max: usize, watchers_max: usize, cores: usize) -> WatchBudgets {
        WatchBudgets {
            memory: ResponseMemory::default(),
            unread_bytes: Budget::new(responses_bytes_max, cores),
            borrowed_bytes: Budget::new(0, cores),
            watchers: Budget::new(watchers_max, cores),
            is_waiting: (0..cores).map(|_| AtomicBool::new(false)).collect(),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ClientAccount {
    id: ClientId,
    unread_bytes: Account,
    /// Further unread bytes, beyond the share. The client gets no more events while it has any.
    borrowed_bytes: Account,
    /// Of a read that was discarded for lack of memory. The client's next one waits until it can be met.
    pub awaited: Cell<Option<Demand>>,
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
        let repaid_bytes = bytes.min(self.borrowed_bytes.held());
        if repaid_bytes > 0 {
            self.borrowed_bytes.change(repaid_bytes, 0);
        }
        self.unread_bytes.change(bytes - repaid_bytes, 0);
    }

    /// The unread bytes that count toward the share.
    pub(super) fn charged_bytes(&self) -> usize {
        self.unread_bytes.held()
    }

    pub(super) fn borrowed_bytes(&self) -> usize {
        self.borrowed_bytes.held()
    }

    /// Counts these unread bytes as borrowed instead.
    pub(super) fn mark_borrowed(&self, bytes: usize) {
        self.unread_bytes.change(bytes, 0);
        self.borrowed_bytes.change(0, bytes);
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
    borrowed_bytes: Pool,
    /// What the member can lend.
    pub unused_bytes: usize,
    watchers: Pool,
    core: CoreId,
    /// See [`WatchBudgets::is_waiting`].
    is_waiting: Arc<[AtomicBool]>,
    /// Since the last call of [`Shares::wake_waiting`].
    pub has_released: bool,
    clients: BTreeMap<u64, Rc<ClientAccount>>,
    waiting: RoundRobin,
}

impl Shares {
    pub(super) fn new(core: CoreId, budgets: &WatchBudgets) -> Shares {
        Shares {
            memory: budgets.memory.clone(),
            unread_bytes: Pool::new(&budgets.unread_bytes),
            borrowed_bytes: Pool::new(&budgets.borrowed_bytes),
            watchers: Pool::new(&budgets.watchers),
            core,
            is_waiting: Arc::clone(&budgets.is_waiting),
            unused_bytes: usize::MAX,
            ..Shares::default()
        }
    }

    fn cores(&self) -> usize {
        self.is_waiting.len()
    }

    #[cfg(test)]
    pub(super) fn watchers_weight(&self) -> usize {
        self.watchers.held()
    }

    /// Returns the client's account for a new stream.
    pub(super) fn open(&mut self, client: u64, owner: u64) -> Rc<ClientAccount> {
        let account = self.clients.entry(client).or_insert_with(|| {
            Rc::new(ClientAccount {
                id: ClientId { owner, client },
                unread_bytes: self.unread_bytes.account(owner),
                borrowed_bytes: self.borrowed_bytes.account(owner),
                awaited: Cell::new(None),
                watchers: self.watchers.account(owner),
            })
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

    /// Whether `more` unread bytes are within a client's share.
    #[inline]
    pub(super) fn has_room(&self, account: &ClientAccount, more: usize) -> bool {
        let size = self.unread_bytes.size();
        let needs = account.unread_bytes.needs_to_proceed(more, 0, size / SMALL_PARTS);
        account.borrowed_bytes.held() == 0 && (needs == 0 || needs + self.used() <= size)
    }

    /// Whether a client may start a read of about `more` bytes. In an unused budget, any size may.
    fn may_read(&self, account: &ClientAccount, more: usize) -> bool {
        if let Some(demand) = account.awaited.get()
            && self.funding_beside(account, demand, self.memory.used()) == Funding::Later
        {
            return false;
        }
        self.has_room(account, more) || (self.used() == 0 && account.borrowed_bytes.held() == 0)
    }

    /// For a response that is being built.
    pub(super) fn funding(&self, account: &ClientAccount, demand: Demand) -> Funding {
        self.funding_beside(account, demand, self.memory.used() - demand.assembled_bytes)
    }

    /// Responses may borrow half of the unused memory together, and a single one all of it. An owner that
    /// has borrowed already leaves most of that half to others.
    fn funding_beside(
        &self,
        account: &ClientAccount,
        demand: Demand,
        other_bytes: usize,
    ) -> Funding {
        let Demand { assembled_bytes, read_bytes, copy_bytes } = demand;
        let budget_bytes = self.unread_bytes.size();
        let bytes = assembled_bytes + read_bytes;
        // The shares do not count assemblies, of which each core can have one.
        let is_small = assembled_bytes <= budget_bytes / self.cores();
        if bytes == 0 || (is_small && self.has_room(account, bytes)) {
            return Funding::Share;
        }
        let borrowed_bytes = (other_bytes + bytes).saturating_sub(budget_bytes);
        let fits = borrowed_bytes + copy_bytes <= self.unused_bytes;
        let has_borrowed = account.borrowed_bytes.held_by_owner() > 0;
        if fits && borrowed_bytes <= self.unused_bytes / if has_borrowed { 8 } else { 2 } {
            Funding::Unused
        } else if has_borrowed || other_bytes > budget_bytes {
            Funding::Later
        } else if fits || assembled_bytes <= GUARANTEED_BYTES {
            Funding::Unused
        } else {
            Funding::Never
        }
    }

    /// The memory that counts as used: the smaller of the allocated bytes and the unread bytes,
    /// because each can overstate it. The unread bytes count a shared response once per client. The
    /// allocated bytes include responses that no longer count as unread but are still in a
    /// connection's buffers, and other clients must not wait because of those.
    fn used(&self) -> usize {
        self.memory.used().saturating_sub(self.borrowed_bytes.held()).min(self.unread_bytes.held())
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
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
    /// have room for them, or have disconnected. Each core may have an equal part of the free
    /// memory in flight, and at least one read. `reads` are in flight, each counted as `more` bytes.
    pub(super) fn next(&mut self, more: usize, reads: usize) -> Option<u64> {
        if reads > 0 && self.used() + (reads + 1) * more * self.cores() > self.unread_bytes.size() {
            return None;
        }
        // The queue is moved out so that the predicate can borrow `self`.
        let mut waiting = std::mem::take(&mut self.waiting);
        let next = waiting.next(|client| match self.clients.get(&client) {
            Some(account) => self.admit_or_wait(account, more),
            None => true,
        });
        self.waiting = waiting;
        next
    }

    /// Like [`Shares::may_read`], but if the client may not, the next release wakes this core.
    fn admit_or_wait(&self, account: &ClientAccount, more: usize) -> bool {
        if self.may_read(account, more) {
            return true;
        }
        // Such a client wakes its core by reading. If it never does, it must not cost any turns.
        if account.charged_bytes() + account.borrowed_bytes() > 0 {
            return false;
        }
        // A hub that shares nothing has only one flag.
        self.is_waiting[usize::from(self.core.0) % self.cores()].store(true, SeqCst);
        // Another core may have released memory before it could see the flag.
        self.may_read(account, more)
    }

    pub(super) fn wake_waiting(&mut self, wake: &mut Vec<CoreId>) {
        if !std::mem::take(&mut self.has_released) {
            return;
        }
        for (core, is_waiting) in (0..).map(CoreId).zip(&*self.is_waiting) {
            if core != self.core && is_waiting.load(SeqCst) && is_waiting.swap(false, SeqCst) {
                wake.push(core);
            }
        }
    }
}
