//! Messages between cores about control records (R13; see `engine::control`).

use cored_store::types::{Position, Revision};

#[derive(Debug)]
pub enum Message {
    /// Requests [`Message::Applied`] once the receiver has reached this position.
    Report { at: Position },
    /// The sender has applied the control record at this position.
    Applied { at: Position },
    /// To the coordinator: the watermark has passed all records of the running lease revocation.
    Revoked,
    /// The sender has counted its keys under the limited prefixes, so their usage may now be known.
    Counted,
    /// The sender has collected garbage up to this revision, except what pinned reads still need.
    Collected { upto: Revision },
}

impl Message {
    /// Whether the message is discarded when the role changes (R7).
    pub fn is_epoch_scoped(&self) -> bool {
        !matches!(self, Message::Collected { .. })
    }
}
