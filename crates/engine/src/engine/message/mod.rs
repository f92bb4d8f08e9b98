//! Messages between a member's cores, with one module per protocol. They are plain data, so that
//! `Core` can queue them; `dispatch` passes them to their handlers.
//!
//! Messages between two cores arrive in order. Sending never blocks. The queues need no limit,
//! because each of the four sources of messages is bounded: client requests, committed entries,
//! watch events and peer messages (see the server's `src/shared/mesh.rs`).

pub mod checkpoint;
pub mod confirmation;
pub mod control;
pub mod epoch;
pub mod forwarding;
pub mod members;
pub mod moves;
pub mod operations;
pub mod reads;
pub mod requests;
pub mod transfer;
pub mod watches;

use cored_store::types::CoreId;

use crate::engine::peer_message::PeerMessage;
use crate::request::{Request, RequestId};

/// Where to send a request's reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Origin {
    pub core: CoreId,
    pub id: RequestId,
}

/// A message between cores. Opaque to the drive loop.
#[derive(Debug)]
pub struct CoreMessage {
    pub(super) message: Message,
}

impl CoreMessage {
    /// The approximate memory of this message if it passes on data from another member: a peer
    /// message, or a commit index from a frontier. Returns 0 for all other messages. The drive loop
    /// pauses reading from peers while too many of these bytes are queued between the cores.
    pub fn peer_bytes(&self) -> usize {
        /// The size of a message without entries.
        const FIXED_BYTES: usize = 256;
        match &self.message {
            Message::Peer { message, .. } => FIXED_BYTES + message.entry_bytes(),
            Message::Epoch(epoch::Message::Commit { .. }) => FIXED_BYTES,
            _ => 0,
        }
    }

    /// The request that this message passes to a shard, if it does.
    pub(super) fn shard_request(&self) -> Option<&Request> {
        match &self.message {
            Message::Requests(requests::Message::Request { request, .. }) => Some(request),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(super) enum Message {
    Requests(requests::Message),
    Operations(operations::Message),
    Reads(reads::Message),
    Watches(watches::Message),
    Forwarding(forwarding::Message),
    Epoch(epoch::Message),
    Confirmation(confirmation::Message),
    Transfer(transfer::Message),
    Members(members::Message),
    Control(control::Message),
    Moves(moves::Message),
    Checkpoint(checkpoint::Message),
    /// A peer message that another core received.
    Peer {
        from: u64,
        message: Box<PeerMessage>,
    },
}

/// Lets each protocol send its own message type without wrapping it.
macro_rules! from_protocols {
    ($($variant:ident($subject:ident)),*) => {$(
        impl From<$subject::Message> for Message {
            fn from(message: $subject::Message) -> Message {
                Message::$variant(message)
            }
        }
    )*};
}

from_protocols! {
    Requests(requests), Operations(operations), Reads(reads), Watches(watches),
    Forwarding(forwarding), Epoch(epoch), Confirmation(confirmation), Transfer(transfer),
    Members(members), Control(control), Moves(moves), Checkpoint(checkpoint)
}

impl Message {
    /// Whether the message is discarded when the role changes (R7). The request that it belongs to,
    /// if any, then fails or is restarted.
    pub(super) fn is_epoch_scoped(&self) -> bool {
        match self {
            Message::Requests(_) | Message::Operations(_) | Message::Confirmation(_) => true,
            Message::Transfer(message) => message.is_epoch_scoped(),
            Message::Members(message) => message.is_epoch_scoped(),
            Message::Control(message) => message.is_epoch_scoped(),
            Message::Reads(_)
            | Message::Watches(_)
            | Message::Forwarding(_)
            | Message::Epoch(_)
            | Message::Moves(_)
            | Message::Checkpoint(_)
            | Message::Peer { .. } => false,
        }
    }
}
