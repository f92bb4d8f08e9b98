//! Sends messages to cores. A core's messages to itself bypass the drive loop, and are handled in
//! the same turn.

use std::collections::VecDeque;

use cored_store::types::CoreId;

use super::Core;
use crate::engine::message::{CoreMessage, Message};
use crate::engine::turn::Effects;

/// The messages that this turn has yet to handle or send. Empty between turns.
#[derive(Default)]
pub struct Mailbox {
    /// Messages from this core to itself.
    local: VecDeque<Message>,
    /// Messages that must be sent after this turn's watch events. Their receiver may let the
    /// watermark pass the events' revisions, and by then the events must be in their queues (R11).
    after_events: Vec<(CoreId, Message)>,
}

impl Core {
    /// Sends a message to any core, including this one.
    pub fn send(&mut self, to: CoreId, message: impl Into<Message>, fx: &mut Effects) {
        if to == self.id {
            self.mailbox.local.push_back(message.into());
        } else {
            self.post(to, message, fx);
        }
    }

    pub fn send_to_all<M: Into<Message>>(&mut self, message: impl Fn() -> M, fx: &mut Effects) {
        for core in self.all_cores() {
            self.send(core, message(), fx);
        }
    }

    /// Sends a message to another core.
    pub fn post(&self, to: CoreId, message: impl Into<Message>, fx: &mut Effects) {
        fx.mesh.push((to, CoreMessage { message: message.into() }));
    }

    /// Like [`Core::send`], but if `to` is another core, the message is sent only after this turn's
    /// watch events (R11).
    pub fn send_after_events(&mut self, to: CoreId, message: impl Into<Message>) {
        if to == self.id {
            self.mailbox.local.push_back(message.into());
        } else {
            self.mailbox.after_events.push((to, message.into()));
        }
    }

    /// Called at the end of a turn, once the watch events are in `fx`. Groups the messages in `fx`
    /// by receiver, so that each receiver gets one batch; the sort is stable, and keeps each
    /// receiver's messages in order. Then appends the messages that had to wait for the events.
    pub fn events_sent(&mut self, fx: &mut Effects) {
        fx.mesh.sort_by_key(|(to, _)| to.0);
        for (core, message) in std::mem::take(&mut self.mailbox.after_events) {
            self.post(core, message, fx);
        }
    }

    pub fn next_local(&mut self) -> Option<Message> {
        self.mailbox.local.pop_front()
    }

    /// Whether no message remains for this turn to process or send.
    pub fn has_sent_all(&self) -> bool {
        self.mailbox.local.is_empty() && self.mailbox.after_events.is_empty()
    }

    /// Discards the *epoch-scoped* messages, which do not outlive a role change (R7). This covers
    /// this core's messages to itself, those in `fx`, and those that wait for a range move.
    pub fn discard_epoch_scoped(&mut self, fx: &mut Effects) {
        self.mailbox.local.retain(|message| !message.is_epoch_scoped());
        fx.mesh.retain(|(_, sent)| !sent.message.is_epoch_scoped());
        for state in &mut self.lanes {
            state.awaiting_keys.retain(|(_, message)| !message.is_epoch_scoped());
        }
    }
}
