//! The memory of the requests that have arrived on a bidirectional stream, and wait for its handler.
//!
//! If a connection has no room for the request of a unary call, only that call fails. A stream would
//! fail with all that it has set up. Suppose that a client's watchers have taken its connection's
//! share, and that it then sends 100 requests together. It must get 100 responses, and keep its
//! watchers: the requests may even be cancellations. The input of streams may therefore exceed the
//! share by a fixed amount, as long as the budget has that much free.

use std::rc::Rc;

use super::{Account, Class, EXHAUSTED, Holder, UNCHARGED_BYTES};
use crate::shares::Charge;
use crate::status::Status;

/// How much input a connection's streams may hold whatever its share: a stream's flow-control window
/// and a request of the default maximum size. That is half of what flow control lets it send unread.
const INPUT_BYTES_MAX: usize = 2 << 20;

/// The charge for received bytes that a call keeps, released on drop.
#[derive(Debug)]
pub struct HeldInput {
    charge: Charge,
    /// The connection, if the bytes count as the input of its streams.
    of_stream: Option<Rc<Holder>>,
}

impl From<Charge> for HeldInput {
    fn from(charge: Charge) -> HeldInput {
        HeldInput { charge, of_stream: None }
    }
}

impl Account {
    /// Like [`Account::hold_request`], for the input of a bidirectional stream.
    pub(crate) fn hold_stream_input(&self, bytes: usize) -> Result<Option<HeldInput>, Status> {
        let Some(holder) = &self.0 else { return Ok(None) };
        if bytes <= UNCHARGED_BYTES {
            return Ok(None);
        }
        let input_bytes = holder.stream_input_bytes.get() + bytes;
        // Strangers have no watchers.
        let may_exceed_share = input_bytes <= INPUT_BYTES_MAX
            && bytes <= holder.memory.shares.pools.connections.free()
            && !holder.share.owner().is_strangers;
        if !may_exceed_share && !holder.account(Class::Connection).may_hold(bytes) {
            return Err(EXHAUSTED);
        }
        holder.stream_input_bytes.set(input_bytes);
        let charge = holder.charge(Class::Connection, bytes);
        Ok(Some(HeldInput { charge, of_stream: Some(Rc::clone(holder)) }))
    }
}

impl Drop for HeldInput {
    fn drop(&mut self) {
        if let Some(holder) = &self.of_stream {
            holder.stream_input_bytes.update(|bytes| bytes - self.charge.amount());
        }
    }
}
