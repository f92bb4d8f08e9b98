//! Watches. The [`Registry`] of a shard has the watchers of its keys. The [`Hub`] of a core has the watch
//! streams of the core's clients, and sends the events in the order of revisions.
//!
//! ```text
//! shard: change ─▶ Registry::matching ─▶ Matched ──(queue of the core)──▶ Hub::matched
//! client: request ─▶ Hub::input ─▶ Action::{History, Register} ─▶ shards ─▶ Hub::{history, registered}
//! each turn: Hub::advance(W) ─▶ Action::Send, every event ≤ W once, whole revisions, in order
//! ```

mod event;
mod hub;
mod registry;
mod response;
mod shares;
mod slots;
mod watcher;

pub use event::Event;
pub use hub::{Action, Counts, Hub, HubConfig, Now};
pub use registry::{Registry, WatcherPiece};

use cored_proto::etcdserverpb as pb;

use crate::auth::Principal;
use crate::keys::CoreId;

/// The number of a client's watch stream on the core of its connection; never used twice.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct StreamId(pub u64);

/// Identifies one registration of a watcher with the shards, or one read of its history. A watcher that
/// registers again gets a new number, so messages for the old registration are ignored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct WatcherId {
    /// The core of the client's connection.
    pub core: CoreId,
    /// The number on that core; never used twice.
    pub number: u64,
}

/// One event, and the watchers of one core that get it.
#[derive(Clone, Debug)]
pub struct Matched {
    /// The event.
    pub event: Event,
    /// Numbers of [`WatcherId`]s.
    pub watchers: Vec<u64>,
}

/// What happens on a client's watch stream.
#[derive(Clone, PartialEq, Debug)]
pub enum WatchInput {
    /// The stream begins.
    Open {
        /// The number of the client's connection.
        client: u64,
    },
    /// The client was identified as this user.
    Identified(Principal),
    /// A message of the client.
    Request(pb::WatchRequest),
    /// A request for a watcher was refused, with etcd's text.
    Refused(String),
    /// The client has received this many bytes of responses.
    Sent {
        /// Bytes.
        bytes: usize,
    },
    /// The stream has ended; nothing more may be sent to it.
    Close,
}

/// Why a watcher is canceled if a revision does not fit into a gRPC message.
pub const TOO_LARGE: &str =
    "the events of one revision exceed 2 GiB; watch with the option fragment";
