//! Messages between cores for transferring leadership to another member (see `engine::transfer`).

use std::collections::BTreeSet;

use cored_store::types::CoreId;

#[derive(Debug)]
pub enum Message {
    /// A transfer is starting (R7). The receiver holds back new requests, and sends
    /// [`Message::Drained`] once it has replied to all the requests that it had already accepted.
    HoldRequests,
    /// To the coordinator: the sender has replied to all the requests that it accepted before
    /// [`Message::HoldRequests`].
    Drained,
    /// To the coordinator: another member should lead, because this member's disk has stalled, or
    /// is much slower than the disks of a quorum of the other voters.
    DiskBehind {
        /// The term in which the sender leads its lanes. The report is ignored in any other term.
        term: u64,
        /// True if no write has completed within an election timeout, and false if the disk is only
        /// slow.
        is_stalled: bool,
        /// The voters that could take over, because they made an entry durable before this member
        /// did.
        faster: Vec<u64>,
    },
    /// To the coordinator: these members lag far behind in the lanes of `core`, so they could not
    /// take over quickly.
    Behind { core: CoreId, members: BTreeSet<u64> },
}

impl Message {
    /// Whether the message is discarded when the role changes (R7).
    pub fn is_epoch_scoped(&self) -> bool {
        matches!(self, Message::HoldRequests | Message::Drained | Message::Behind { .. })
    }
}
