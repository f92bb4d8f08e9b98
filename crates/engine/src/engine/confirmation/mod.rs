//! Leadership confirmation for linearizable reads (R4), like Raft's ReadIndex.
//!
//! A deposed leader may not know yet that it was replaced, so a reply that logged nothing could be
//! stale. Such a reply is held until a quorum confirms this member's leadership. The confirmation
//! is requested after the request arrives, and one round covers all pending requests. A
//! single-member cluster needs no confirmation.
//!
//! ```text
//! each core   Confirm ─▶ core 0       for its requests up to a sequence number
//! core 0      queries the other members, in one round for all cores; one round at a time
//! core 0      Confirmed ─▶ each core  releases the replies to these requests
//! ```

pub mod pending;
pub mod rounds;

use cored_store::types::CoreId;

use crate::engine::{Effects, Engine};

/// Both messages are valid only within their epoch.
#[derive(Debug)]
pub enum Message {
    /// Asks the coordinator to confirm this member's leadership.
    Confirm {
        /// Covers the sender's requests up to this sequence number.
        upto: u64,
    },
    /// The reply to [`Message::Confirm`]: this member was the leader when those requests arrived.
    Confirmed { upto: u64 },
}

pub fn receive(engine: &mut Engine, from: CoreId, message: Message, fx: &mut Effects) {
    match message {
        Message::Confirm { upto } => {
            engine.coordinate(|it, core| it.leading.rounds.request(core, from, upto));
        }
        Message::Confirmed { upto } => engine.core.replies.confirmed(upto, fx),
    }
}
