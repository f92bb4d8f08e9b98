//! Checks R4 where it holds: a response that took no position needs a confirmation of leadership
//! that began after its request. A client would notice a missing one only if it asked a deposed
//! leader for something that the new leader has changed.
//!
//! Confirmations are read from the messages between members, not from the engine's state. A round
//! begins with the first heartbeat that carries its context. It counts once another member has
//! responded; whether that makes a quorum is left to Raft.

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

impl Confirmations {
    /// Records a Raft message that a member sends before any client sends `next_request`.
    pub(super) fn on_send(&mut self, message: &Message, next_request: u64) {
        if message.context.is_empty() {
            return;
        }
        let round = Round { term: message.term, context: message.context.clone() };
        match message.msg_type {
            MessageType::MsgHeartbeat => {
                self.rounds.entry(round).or_insert(next_request);
            }
            MessageType::MsgHeartbeatResponse => {
                if let Some(first_later) = self.rounds.get(&round) {
                    self.confirmed_below = self.confirmed_below.max(*first_later);
                }
            }
            _ => {}
        }
    }

    pub(super) fn covers(&self, request: u64) -> bool {
        request < self.confirmed_below
    }
}

/// Whether this response to a linearizable request shows the store's state, but took no position.
pub(super) fn is_read(request: &Request, reply: &Result<Reply, Error>) -> bool {
    match (request, reply) {
        // It reads at a revision that its caller has chosen.
        (Request::Slice(_), _) => false,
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
