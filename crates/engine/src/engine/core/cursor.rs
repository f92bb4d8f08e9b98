//! A core's place in the history: its position, and how far it has read the feed of control records
//! (R13). Applying those records is left to the caller.

use cored_store::redo::Control;
use cored_store::types::Position;

use crate::order::{Feed, Order};

/// One core's position, and its place in the feed.
///
/// Invariants:
/// - `position` is a value that the watermark W has had, so it never decreases.
/// - Each control record is returned at most once, in order, and only once `position` has reached
///   it.
/// - Only the coordinator appends to the feed.
pub struct Cursor {
    /// W when this core last loaded it.
    position: Position,
    /// The last control record that this core has applied or skipped. A `Feed` points to one
    /// record of the feed, which is a linked list.
    feed: Feed,
    /// Coordinator only: the last control record appended to the feed.
    feed_end: Option<Feed>,
}

impl Cursor {
    pub fn new(order: &Order, is_coordinator: bool) -> Cursor {
        let feed = order.take_feed();
        let feed_end = if is_coordinator { Some(feed.clone()) } else { None };
        Cursor { position: order.position(), feed, feed_end }
    }

    pub fn position(&self) -> Position {
        self.position
    }

    pub(super) fn advance_to(&mut self, watermark: Position) {
        debug_assert!(watermark >= self.position, "the watermark has decreased");
        self.position = watermark;
    }

    /// Moves to the next control record if the position has reached it, and returns that record.
    #[inline]
    pub fn next_record(&mut self) -> Option<Feed> {
        self.feed.next(self.position)
    }

    /// Skips all remaining records when a leader steps down, because they may become void. Those
    /// that survive are appended again when the member applies them as a follower.
    pub fn skip_unapplied(&mut self) {
        while self.feed.next(Position::MAX).is_some() {}
    }

    /// Appends a record to the feed. On any core other than the coordinator, this does nothing.
    pub(super) fn append(&mut self, at: Position, control: Control) {
        if let Some(end) = &mut self.feed_end {
            end.append(at, control);
        }
    }
}
