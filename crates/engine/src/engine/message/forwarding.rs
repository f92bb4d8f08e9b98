//! Messages between a follower's cores. Valid in every epoch.

use crate::engine::peer_message::RemoteOrigin;

#[derive(Debug)]
pub enum Message {
    /// Another member is shutting down and accepts no more requests.
    StopNotice {
        from: u64,
        /// Identifies the notice on that member.
        requester: RemoteOrigin,
    },
}
