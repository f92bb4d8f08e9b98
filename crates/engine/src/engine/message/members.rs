//! Messages between cores for membership changes (R14; see `engine::members`).

use std::sync::Arc;

use cored_store::redo::Configuration;
use cored_store::types::CoreId;

#[derive(Debug)]
pub enum Message {
    /// A newer membership is committed, according to lane 0 or to a peer. All of the receiver's
    /// lanes switch to it. `led_term` is the term in which this member leads lane 0, if it does.
    Switch { configuration: Arc<Configuration>, led_term: Option<u64> },
    /// To the coordinator: the watermark has passed the no-op that one of the sender's lanes logged
    /// after it switched to configuration `version`.
    Configured { version: u64 },
    /// To the coordinator: a joining member has nearly all entries of the lanes of `core`. This
    /// needs no version, because a member joins only once and its ID is never reused.
    CaughtUp { core: CoreId, member: u64 },
}

impl Message {
    pub fn is_epoch_scoped(&self) -> bool {
        matches!(self, Message::Configured { .. } | Message::CaughtUp { .. })
    }
}
