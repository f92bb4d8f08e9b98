//! Messages between cores for confirming leadership before a read is served (R4; see
//! `engine::confirmation`). They are discarded when the role changes.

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
