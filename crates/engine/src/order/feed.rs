//! Carries control records to all of a member's cores, which apply them when W has reached their
//! positions (R13).
//!
//! The feed is a linked list that only grows at its end. Appending costs the same for any number of
//! cores and wakes none of them. A record is freed once every core has passed it.

use std::sync::{Arc, OnceLock};

use cored_store::redo::Control;
use cored_store::types::Position;

/// A cursor in the feed. It points to the record that its owner has read or appended last.
#[derive(Clone)]
pub struct Feed(Arc<Node>);

struct Node {
    at: Position,
    control: Control,
    next: OnceLock<Arc<Node>>,
}

impl Default for Feed {
    fn default() -> Feed {
        Feed(Node::new(Position::default(), Control::NoOp))
    }
}

impl Feed {
    pub fn control(&self) -> &Control {
        &self.0.control
    }

    /// Appends the record with position `at`. The caller must do so before W can reach `at`. Only
    /// one cursor, the coordinator's, may append.
    pub fn append(&mut self, at: Position, control: Control) {
        let node = Node::new(at, control);
        let linked = self.0.next.set(Arc::clone(&node));
        assert!(linked.is_ok(), "only the coordinator appends");
        self.0 = node;
    }

    /// Advances to the next record if its position is at most `upto`, and returns a cursor that
    /// points to that record.
    pub fn next(&mut self, upto: Position) -> Option<Feed> {
        let next = self.0.next.get()?;
        if next.at > upto {
            return None;
        }
        self.0 = Arc::clone(next);
        Some(self.clone())
    }
}

impl std::fmt::Debug for Feed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Feed").field(&self.0.at).finish()
    }
}

impl Node {
    fn new(at: Position, control: Control) -> Arc<Node> {
        Arc::new(Node { at, control, next: OnceLock::new() })
    }
}

/// Frees the rest of the list in a loop, because recursion could overflow the stack.
impl Drop for Node {
    fn drop(&mut self) {
        let mut next = self.next.take();
        while let Some(mut node) = next.and_then(Arc::into_inner) {
            next = node.next.take();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reader_gets_the_records_up_to_its_own_bound() {
        let mut writer = Feed::default();
        let (mut fast, mut slow) = (writer.clone(), writer.clone());
        let first = Position::START.next_control();
        writer.append(first, Control::Revoke(Vec::new()));
        writer.append(first.next_control(), Control::NoOp);
        assert!(slow.next(Position::START).is_none());
        assert_eq!(std::iter::from_fn(|| fast.next(Position::MAX)).count(), 2);
        assert_eq!(slow.next(first).expect("reached").control(), &Control::Revoke(Vec::new()));
        assert!(slow.next(first).is_none());
    }

    #[test]
    fn a_long_unread_feed_can_be_dropped() {
        let mut writer = Feed::default();
        let unread = writer.clone();
        (0..300_000).for_each(|_| writer.append(Position::START, Control::NoOp));
        drop(unread);
    }
}
