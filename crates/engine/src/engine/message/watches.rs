//! Messages between shards and watch hubs. They are delivered even if the role changes.

use cored_store::watch::{MatchedEvent, WatcherId};

#[derive(Debug)]
pub enum Message {
    /// Events for the receiver's watchers.
    Events(Vec<MatchedEvent>),
    /// Removes a watcher from all of the receiver's shards.
    Unregister { watcher: WatcherId },
}
