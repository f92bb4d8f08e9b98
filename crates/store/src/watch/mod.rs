//! Watches. Each shard's [`Registry`] indexes the watchers of its keys. Each core's [`Hub`] owns
//! its clients' watch streams and delivers events in revision order.
//!
//! ```text
//! a key changes:  Registry::matching ─▶ MatchedEvent ─▶ the watcher's core ─▶ Hub::matched
//! a client asks:  Hub::input ─▶ Action::History ─▶ shards ─▶ Hub::history      (past events)
//!                 and then ───▶ Action::Register ─▶ shards ─▶ Hub::registered  (future events)
//! in each turn:   Hub::advance(watermark) ─▶ Action::Send ─▶ client
//! ```
//!
//! A watcher gets each event up to the watermark exactly once, in whole revisions.

mod event;
mod hub;
mod outflow;
mod registry;
mod response;
mod round_robin;
mod run;
mod slots;
mod transfer;
mod watcher;

pub use event::{Encode, Event};
pub use hub::{Action, Counts, Hub, HubConfig, Now, SuspendedStream};
pub use outflow::Connection;
pub use registry::{MovedWatchers, Registry};
pub use run::{MessagePart, MessageRun};

use cored_proto::etcdserverpb as pb;

use crate::auth::Principal;
use crate::types::CoreId;

/// Identifies a watch stream on its connection's core. Never reused.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamId(pub u64);

/// Identifies a watcher for the duration of one registration with the shards, or of one history
/// read. The watcher gets a new number for each, so that messages about an earlier one are ignored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WatcherId {
    /// The core that serves the client's connection.
    pub core: CoreId,
    /// The watcher number, unique on that core and never reused. Unrelated to the client's watch
    /// ID.
    pub number: u64,
}

/// Why the hub has ended a stream.
///
/// etcd's Go client closes a watcher that the server cancels without any error, and never retries it.
/// So only a compaction cancels one. The client resumes the watchers of a stream that has failed for a
/// transient reason, and reports any other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamError {
    /// The stream's login is no longer valid, or its user may not read the rest of a message.
    AccessChanged,
    /// A watcher needs a value that is corrupt on this member.
    Corrupt,
    /// A compaction has removed a revision of which the client has received only a part.
    Compacted,
    /// The events of one revision do not fit in a message.
    TooLarge,
}

/// An event and its recipients on one core.
#[derive(Clone, Debug)]
pub struct MatchedEvent {
    pub event: Event,
    /// The [`WatcherId::number`]s of the recipients.
    pub watchers: Vec<u64>,
}

/// An input from a client's watch stream. The transport must pass on no requests while it has sent
/// only some [parts](MessagePart) of a revision, and none while it has many responses to send.
#[derive(PartialEq, Debug)]
pub enum WatchInput {
    Open(Connection),
    /// The client authenticated as this user.
    Identified(Principal),
    Request(pb::WatchRequest),
    /// A create request was rejected with this etcd error text.
    Rejected(String),
    /// From the hub to itself: the watcher with this ID was removed for lack of a permission, while its
    /// client could not be told.
    Denied(i64),
    Sent {
        /// The [memory](MessageRun::memory_bytes) of the responses that have been sent.
        bytes: usize,
        /// How much more the client would accept. It is 0 until the first such input.
        window_bytes: usize,
    },
    /// The stream's connection moves to another core. No request follows; see [`Hub::suspend`].
    Suspend,
    /// Continues a stream that was suspended on another core. Sent right after `Open`.
    Resume {
        state: Box<SuspendedStream>,
        /// The memory of the earlier responses that have not been sent yet.
        unread_bytes: usize,
    },
    /// The stream was closed. Nothing more may be sent on it.
    Close,
}
