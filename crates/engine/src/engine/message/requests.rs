//! Requests and replies between cores. They are discarded when the role changes.

use cored_store::types::LaneId;

use crate::request::{Command, Error, Reply, Request, RequestId};

#[derive(Debug)]
pub enum Message {
    /// A request for the shard of `lane`.
    Request { id: RequestId, lane: LaneId, request: Request },
    /// A request for the coordinator, with its [`Request::cost_bytes`], which determines whether an
    /// alarm rejects it.
    Command { id: RequestId, command: Command, cost_bytes: Option<u64> },
    /// The reply to one of the receiver's requests.
    Reply { id: RequestId, reply: Result<Reply, Error> },
    /// Sends a request back because another shard owns the keys.
    WrongOwner { id: RequestId, request: Request },
}
