//! The memory of one connection, whatever its protocol.

use std::cell::RefCell;
use std::rc::Rc;

use cored_api::shares::{Charge, Share};

use super::connection::CloseReason;

/// Buffers up to this size are covered by the limit on connections.
const UNCHARGED_BUFFER_BYTES: usize = 32 << 10;

pub(super) struct Footprint {
    /// Covers the data that no call has read, and the output that the client has not.
    buffers: RefCell<Charge>,
}

impl Footprint {
    pub(super) fn new(share: &Rc<Share>) -> Footprint {
        Footprint { buffers: RefCell::new(share.accounts.buffers.charge()) }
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
