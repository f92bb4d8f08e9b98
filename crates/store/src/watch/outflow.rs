//! How much a stream may be sent, and what it is charged to its connection.
//!
//! A stream's *unread bytes* are the memory of the responses that the transport has not sent yet.
//! They stay within the send window, as far as the connection has [spare](Account::spare) memory for
//! that. A small amount is always allowed, so a stream waits for nothing but its own client.

use std::rc::Rc;

use super::round_robin::ClientId;
use crate::pool::{Account, Charge, UNREAD_BYTES_MAX};
use crate::types::KeyRange;

/// The memory of a watcher, without its keys.
const WATCHER_BYTES: usize = 1 << 10;

/// A watcher has this many copies of its key range, in the hub and in the shards.
const KEY_COPIES: usize = 5;

/// The part of [`WATCHER_BYTES`] that is for the watcher's unread responses.
const UNREAD_BYTES_PER_WATCHER: usize = 128;

/// The connection of a stream.
#[derive(Clone, Debug, Default)]
pub struct Connection {
    id: ClientId,
    account: Option<Rc<Account>>,
}

impl Connection {
    /// `owner` identifies the user or address that connection `client` belongs to. Without an
    /// account, the stream's memory is unlimited.
    pub fn new(client: u64, owner: u64, account: Option<Rc<Account>>) -> Connection {
        Connection { id: ClientId { owner, client }, account }
    }
}

impl PartialEq for Connection {
    fn eq(&self, other: &Connection) -> bool {
        self.id == other.id
    }
}

/// Invariant: `charge` is `watchers_bytes + unread_bytes`.
#[derive(Debug, Default)]
pub(super) struct Outflow {
    pub(super) client: ClientId,
    charge: Option<Charge>,
    watchers_bytes: usize,
    unread_bytes: usize,
    /// What may be unread whatever the window and the memory.
    allowed_bytes: usize,
    /// As last reported by the transport.
    window_bytes: usize,
}

fn watcher_bytes(keys: &KeyRange) -> usize {
    WATCHER_BYTES + KEY_COPIES * (keys.start.len() + keys.end.as_ref().map_or(0, Vec::len))
}

impl Outflow {
    pub(super) fn new(connection: Connection, allowed_bytes: usize) -> Outflow {
        let charge = connection.account.map(|account| account.charge());
        Outflow { client: connection.id, charge, allowed_bytes, ..Outflow::default() }
    }

    /// The most that may be unread.
    pub(super) fn limit(&self) -> usize {
        let taken_bytes = self.unread_bytes.saturating_sub(self.allowed_bytes);
        let spare_bytes = match &self.charge {
            Some(charge) => {
                let account = charge.account();
                account.spare().min(UNREAD_BYTES_MAX.saturating_sub(account.held())) + taken_bytes
            }
            None => usize::MAX,
        };
        self.allowed_bytes + self.window_bytes.min(spare_bytes)
    }

    pub(super) fn room(&self) -> usize {
        self.limit().saturating_sub(self.unread_bytes)
    }

    #[inline]
    pub(super) fn fits(&self, bytes: usize) -> bool {
        self.unread_bytes + bytes <= self.allowed_bytes || bytes <= self.room()
    }

    /// Whether there is enough room to be worth a read. That is so at the latest once at most half of
    /// the allowed bytes are unread.
    pub(super) fn is_open(&self) -> bool {
        self.fits(self.allowed_bytes / 2)
    }

    #[inline]
    pub(super) fn add(&mut self, bytes: usize) {
        self.unread_bytes += bytes;
        self.update_charge();
    }

    pub(super) fn sent(&mut self, bytes: usize, window_bytes: usize) {
        self.unread_bytes = self.unread_bytes.saturating_sub(bytes);
        self.window_bytes = window_bytes;
        self.update_charge();
    }

    /// Whether the connection has memory for a watcher of `keys`.
    pub(super) fn admits_watcher(&self, keys: &KeyRange) -> bool {
        self.charge.as_ref().is_none_or(|charge| charge.account().may_hold(watcher_bytes(keys)))
    }

    pub(super) fn add_watcher(&mut self, keys: &KeyRange) {
        self.watchers_bytes += watcher_bytes(keys);
        self.allowed_bytes += UNREAD_BYTES_PER_WATCHER;
        self.update_charge();
    }

    pub(super) fn remove_watcher(&mut self, keys: &KeyRange) {
        self.watchers_bytes -= watcher_bytes(keys);
        self.allowed_bytes -= UNREAD_BYTES_PER_WATCHER;
        self.update_charge();
    }

    #[inline]
    fn update_charge(&mut self) {
        if let Some(charge) = &mut self.charge {
            charge.set(self.watchers_bytes + self.unread_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::{Budget, Pool};

    #[test]
    fn unread_streams_hold_a_bounded_amount_however_much_is_spare() {
        let account = Rc::new(Pool::new(&Budget::new(16 << 30, 1)).account(1));
        let mut streams = Vec::new();
        for _ in 0..1000 {
            let mut outflow = Outflow::new(Connection::new(1, 1, Some(Rc::clone(&account))), 1000);
            outflow.sent(0, 1 << 20);
            assert!(outflow.is_open());
            outflow.add(outflow.room());
            streams.push(outflow);
        }
        assert!(account.held() <= UNREAD_BYTES_MAX + 1000 * streams.len());
    }
}
