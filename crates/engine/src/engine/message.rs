//! Messages between a member's cores, and their dispatch. Each protocol module defines its own
//! message enum, next to the function that handles it.
//!
//! Messages between two cores arrive in order. Sending never blocks: the number of client requests
//! in flight is bounded, and so is the number of messages per request.

use cored_store::types::CoreId;

use super::peer_message::PeerMessage;
use super::turn::Effects;
use super::{
    Engine, checkpoint, confirmation, control, epoch, forwarding, members, moves, operations,
    reads, requests, transfer, watches,
};
use crate::request::RequestId;

/// Where to send a request's reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Origin {
    pub core: CoreId,
    pub id: RequestId,
}

/// A message between cores, tagged with the sender's epoch, or 0 if there was none.
#[derive(Debug)]
pub struct CoreMessage {
    pub(super) epoch: u64,
    pub(super) message: Message,
}

impl CoreMessage {
    /// The approximate memory size of a message that came from another member; 0 for all others.
    pub fn peer_bytes(&self) -> usize {
        /// The size of a message without entries.
        const BASE_BYTES: usize = 256;
        match &self.message {
            Message::Peer { message, .. } => BASE_BYTES + message.entry_bytes(),
            Message::Epoch(epoch::Message::Frontier { by: Some(_), .. }) => BASE_BYTES,
            _ => 0,
        }
    }
}

/// The payload of a [`CoreMessage`], by protocol.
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

from_protocols!(
    Requests(requests),
    Operations(operations),
    Reads(reads),
    Watches(watches),
    Forwarding(forwarding),
    Epoch(epoch),
    Confirmation(confirmation),
    Transfer(transfer),
    Members(members),
    Control(control),
    Moves(moves),
    Checkpoint(checkpoint)
);

impl Message {
    /// Whether the message is valid only in the epoch in which it was sent. When an epoch ends,
    /// each core fails its pending requests, and a reply that arrives later can no longer be
    /// confirmed (R4).
    pub(super) fn is_epoch_scoped(&self) -> bool {
        match self {
            Message::Requests(_) | Message::Operations(_) | Message::Confirmation(_) => true,
            Message::Transfer(message) => message.is_epoch_scoped(),
            Message::Members(message) => message.is_epoch_scoped(),
            Message::Control(message) => message.is_epoch_scoped(),
            Message::Moves(message) => message.is_epoch_scoped(),
            Message::Reads(_)
            | Message::Watches(_)
            | Message::Forwarding(_)
            | Message::Epoch(_)
            | Message::Checkpoint(_)
            | Message::Peer { .. } => false,
        }
    }
}

impl Engine {
    pub(super) fn core_message(&mut self, from: CoreId, message: CoreMessage, fx: &mut Effects) {
        if let Some(message) = self.core.accept(from, message) {
            self.message(from, message, fx);
        }
    }

    pub(super) fn run_local(&mut self, fx: &mut Effects) {
        for count in 0_u64.. {
            let Some(message) = self.core.next_local() else { return };
            // Fail instead of looping forever, so that the simulation reports the seed.
            assert!(count < 1 << 32, "the turn does not terminate");
            self.message(self.core.id, message, fx);
        }
    }

    pub(super) fn message(&mut self, from: CoreId, message: Message, fx: &mut Effects) {
        match message {
            Message::Requests(message) => requests::receive(self, from, message, fx),
            Message::Operations(message) => operations::receive(self, message, fx),
            Message::Reads(message) => reads::receive(self, from, message, fx),
            Message::Watches(message) => watches::receive(self, message),
            Message::Forwarding(message) => forwarding::receive(self, message, fx),
            Message::Epoch(message) => epoch::receive(self, message, fx),
            Message::Confirmation(message) => confirmation::receive(self, from, message, fx),
            Message::Transfer(message) => transfer::receive(self, message, fx),
            Message::Members(message) => members::receive(self, message, fx),
            Message::Control(message) => control::receive(self, from, message, fx),
            Message::Moves(message) => moves::receive(self, from, message, fx),
            Message::Checkpoint(message) => checkpoint::receive(self, from, message, fx),
            Message::Peer { from, message } => self.peer_message(from, *message, fx),
        }
    }
}
