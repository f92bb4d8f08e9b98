//! The memory of one connection, whatever its protocol.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use cored_api::shares::memory::Account;
use cored_api::shares::{Charge, Share};

/// Maximum size of a request's headers: enough for a token and some metadata. grpc-go allows far
/// more by default, but no client needs it.
pub(super) const HEAD_BYTES_MAX: usize = 64 << 10;

/// What an idle connection and an idle stream take for their tasks and state, as measured.
pub const CONNECTION_BYTES: usize = 14 << 10;
pub const STREAM_BYTES: usize = 7 << 10;

/// Charges all that the frontend and the kernel hold for a connection. That memory exists already, so
/// the charge never fails: [`eviction`](crate::eviction) enforces the budget.
pub(super) struct Footprint {
    account: Account,
    own: RefCell<Charge>,
    /// The part of `own` that is in the socket's send queue.
    kernel_bytes: Cell<usize>,
}

impl Footprint {
    pub(super) fn new(account: &Account) -> Footprint {
        let mut own = super::share(account).accounts.connections.charge();
        own.set(CONNECTION_BYTES);
        Footprint { account: account.clone(), own: RefCell::new(own), kernel_bytes: Cell::new(0) }
    }

    pub(super) fn share(&self) -> &Rc<Share> {
        super::share(&self.account)
    }

    /// What the connection holds of the budget for connections.
    pub(super) fn connection_bytes(&self) -> usize {
        self.share().accounts.connections.held()
    }

    /// The memory that closing the connection would free.
    pub(super) fn bytes(&self) -> usize {
        self.connection_bytes() + self.account.held_bytes()
    }

    /// Records the connection's open streams, and the `bytes` of all its buffers and tables.
    #[inline]
    pub(super) fn report(&self, streams: usize, bytes: usize) {
        let own_bytes = CONNECTION_BYTES + streams * STREAM_BYTES + bytes;
        self.own.borrow_mut().set(own_bytes + self.kernel_bytes.get());
    }

    pub(super) fn kernel_bytes(&self) -> usize {
        self.kernel_bytes.get()
    }

    pub(super) fn report_kernel(&self, bytes: usize) {
        let mut own = self.own.borrow_mut();
        let own_bytes = own.amount() - self.kernel_bytes.replace(bytes);
        own.set(own_bytes + bytes);
    }

    /// Whether the connection is within its share with `bytes` more.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.share().accounts.connections.has_room(bytes)
    }
}
