//! Checks R4 where it holds: a response that took no position needs a confirmation of leadership
//! that began after its request. A client would notice a missing one only if it asked a deposed
//! leader for something that the new leader has changed.
//!
//! Confirmations are read from the messages between members, not from the engine's state. A round
//! begins with the first heartbeat that carries its context. It counts once another member's
//! response has arrived; whether that makes a quorum is left to Raft.

use std::collections::BTreeMap;

use bytes::Bytes;
use cored_engine::request::{Error, Reply, Request};
use raft::eraftpb::{Message, MessageType};

use crate::checker::has_written;

#[derive(Default)]
pub(super) struct Confirmations {
    /// For each round, the ID of the first request that was sent after it began.
    rounds: BTreeMap<Round, u64>,
    /// The requests with lower IDs were sent before a round that another member has responded to.
    confirmed_below: u64,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Round {
    term: u64,
    context: Bytes,
}

impl Round {
    fn of(message: &Message) -> Round {
        Round { term: message.term, context: message.context.clone() }
    }
}

impl Confirmations {
    /// Records a Raft message that a member sends before any client sends `next_request`.
    pub(super) fn on_send(&mut self, message: &Message, next_request: u64) {
        if message.msg_type == MessageType::MsgHeartbeat && !message.context.is_empty() {
            self.rounds.entry(Round::of(message)).or_insert(next_request);
        }
    }

    pub(super) fn on_arrival(&mut self, message: &Message) {
        if message.msg_type == MessageType::MsgHeartbeatResponse
            && let Some(first_later) = self.rounds.get(&Round::of(message))
        {
            self.confirmed_below = self.confirmed_below.max(*first_later);
        }
    }

    pub(super) fn covers(&self, request: u64) -> bool {
        request < self.confirmed_below
    }
}

/// Whether this response to a linearizable request shows the store's state, but took no position.
pub(super) fn is_read(request: &Request, reply: &Result<Reply, Error>) -> bool {
    match (request, reply) {
        (
            Request::LeaseGrant { .. }
            | Request::LeaseRevoke { .. }
            | Request::Compact { .. }
            | Request::Members(_),
            Ok(_),
        ) => false,
        (_, Ok(reply)) => !has_written(reply),
        (_, Err(error)) => matches!(error, Error::Rejected(_) | Error::LeaseExists),
    }
}
