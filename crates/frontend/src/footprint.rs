//! The memory of one connection, whatever its protocol.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use cored_api::shares::response_memory::Account;
use cored_api::shares::{Charge, Share};

use super::close_reason::CloseReason;

/// Maximum size of a request's headers: enough for a token and some metadata. grpc-go allows far
/// more by default, but no client needs it.
pub(super) const HEAD_BYTES_MAX: usize = 64 << 10;

/// This much of hyper's read buffer is covered by the limit on connections, besides what every
/// connection may buffer.
pub(super) const HYPER_BYTES: usize = 16 << 10;

/// Buffers up to this size are covered by the limit on connections.
const UNCHARGED_BUFFER_BYTES: usize = 32 << 10;

/// What an idle connection and an idle stream take for their tasks and state, as measured.
const CONNECTION_BYTES: usize = 14 << 10;
const STREAM_BYTES: usize = 7 << 10;

pub(super) struct Footprint {
    account: Account,
    /// All that the frontend holds for the connection, charged or not.
    own_bytes: Cell<usize>,
    /// Covers the data that no call has read, and the output that the client has not.
    buffers: RefCell<Charge>,
}

impl Footprint {
    pub(super) fn new(account: &Account) -> Footprint {
        let share = super::share(account);
        Footprint {
            account: account.clone(),
            own_bytes: Cell::new(CONNECTION_BYTES),
            buffers: RefCell::new(share.accounts.buffers.charge()),
        }
    }

    pub(super) fn share(&self) -> &Rc<Share> {
        super::share(&self.account)
    }

    /// The memory that closing the connection would free, except for its watchers.
    pub(super) fn bytes(&self) -> usize {
        self.own_bytes.get() + self.account.held_bytes()
    }

    /// Records the connection's open streams, and the `bytes` of all its buffers and tables.
    #[inline]
    pub(super) fn report(&self, streams: usize, bytes: usize) {
        self.own_bytes.set(CONNECTION_BYTES + streams * STREAM_BYTES + bytes);
    }

    /// Whether the charge suffices for buffers with a capacity of `bytes`.
    #[inline]
    pub(super) fn covers(&self, bytes: usize) -> bool {
        bytes <= UNCHARGED_BUFFER_BYTES + self.buffers.borrow().amount()
    }

    /// Charges buffers with a capacity of `bytes`. Fails if that exceeds the connection's share.
    #[inline]
    pub(super) fn charge_buffers(&self, bytes: usize) -> Result<(), CloseReason> {
        if self.buffers.borrow_mut().resize(bytes.saturating_sub(UNCHARGED_BUFFER_BYTES)) {
            return Ok(());
        }
        Err(CloseReason::Buffers)
    }
}
