//! Messages between shards and watch hubs, each of which serves one core's watch streams. The
//! messages are delivered even if the role changes.

use cored_store::watch::{MatchedEvent, WatcherId};

#[derive(Debug)]
pub enum Message {
    /// Events for the receiver's watchers.
    Events(Vec<MatchedEvent>),
    /// Removes a watcher from all of the receiver's shards.
    Unregister { watcher: WatcherId },
}
