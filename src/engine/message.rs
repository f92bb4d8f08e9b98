//! Messages between the cores of a member, and which subject gets them. Each subject has an enum of its own in its
//! folder, beside the function that processes it.
//!
//! Two cores get each other's messages in the order in which they were sent. Sending never waits: the number of client
//! requests in flight is limited, and so is the number of messages that each of them causes.

use super::peer_message::PeerMessage;
use super::turn::Effects;
use super::{
    Engine, checkpoint, confirmation, control, epoch, forwarding, members, moves, operations,
    reads, requests, transfer, watches,
};
use crate::keys::CoreId;
use crate::request::RequestId;

/// Identifies the request that an answer belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Origin {
    /// The core of the client's connection.
    pub core: CoreId,
    /// The request on that core.
    pub id: RequestId,
}

/// A message between cores, with the epoch in which it was sent; 0 if there was none.
#[derive(Debug)]
pub struct CoreMessage {
    pub(super) epoch: u64,
    pub(super) message: Message,
}

impl CoreMessage {
    /// About how much memory the message needs, if another member has sent it; otherwise 0.
    #[must_use]
    pub fn peer_bytes(&self) -> usize {
        /// For a message without entries.
        const LEAST: usize = 256;
        match &self.message {
            Message::Peer { message, .. } => LEAST + message.entry_bytes(),
            Message::Epoch(epoch::Message::Frontier { by: Some(_), .. }) => LEAST,
            _ => 0,
        }
    }
}

/// The content of a [`CoreMessage`]: a message of one subject.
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
    /// A message of another member, which another core has received.
    Peer {
        /// The member.
        from: u64,
        message: Box<PeerMessage>,
    },
}

/// So that the code of a subject sends its own messages as they are.
macro_rules! from_subjects {
    ($($variant:ident($subject:ident)),*) => {$(
        impl From<$subject::Message> for Message {
            fn from(message: $subject::Message) -> Message {
                Message::$variant(message)
            }
        }
    )*};
}

from_subjects!(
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
    /// Whether the message belongs to an epoch. Then it is valid only in the epoch in which it was
    /// sent. All others are valid in every epoch. When an epoch ends, each core answers its waiting
    /// requests with an error. An answer that arrives later cannot be confirmed any more (R7).
    pub(super) fn is_of_epoch(&self) -> bool {
        match self {
            Message::Requests(_) | Message::Operations(_) | Message::Confirmation(_) => true,
            Message::Transfer(message) => message.is_of_epoch(),
            Message::Members(message) => message.is_of_epoch(),
            Message::Control(message) => message.is_of_epoch(),
            Message::Moves(message) => message.is_of_epoch(),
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
    /// Processes a message of another core.
    pub(super) fn core_message(&mut self, from: CoreId, message: CoreMessage, fx: &mut Effects) {
        if let Some(message) = self.core.accept(from, message) {
            self.message(from, message, fx);
        }
    }

    /// Processes the messages of this core to itself.
    pub(super) fn run_local(&mut self, fx: &mut Effects) {
        for count in 0_u64.. {
            let Some(message) = self.core.next_local() else { return };
            // So the simulation tells the seed, and does not hang.
            assert!(!cfg!(any(test, feature = "sim")) || count < 1 << 20, "a turn never ends");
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
