//! Messages between cores for transferring leadership to another member (see `engine::transfer`).

use std::collections::BTreeSet;

use cored_store::types::CoreId;

#[derive(Debug)]
pub enum Message {
    /// A transfer is starting. The receiver holds back new requests and reports when all others
    /// have been replied to (R7).
    HoldRequests,
    /// The sender has replied to all requests that it is not holding back.
    Drained,
    /// To the coordinator, which leads in `term`: this member's disk is much slower than those of a
    /// quorum of the other voters.
    DiskBehind {
        term: u64,
        /// Whether no write has completed within an election timeout.
        is_stalled: bool,
        /// The members that are candidates to take over.
        faster: Vec<u64>,
    },
    /// To the coordinator: these members lag far behind in the lanes of `core`, so they could not
    /// take over quickly.
    Behind { core: CoreId, members: BTreeSet<u64> },
}

impl Message {
    pub fn is_epoch_scoped(&self) -> bool {
        matches!(self, Message::HoldRequests | Message::Drained | Message::Behind { .. })
    }
}
