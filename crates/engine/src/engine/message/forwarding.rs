//! Messages between cores about forwarding requests (see `engine::forwarding`). They are delivered
//! even if the role changes.

use crate::engine::peer_message::RemoteOrigin;

#[derive(Debug)]
pub enum Message {
    /// Another member is shutting down and accepts no more requests.
    StopNotice {
        from: u64,
        /// Identifies the notice on member `from`. The acknowledgement repeats it.
        requester: RemoteOrigin,
    },
}
