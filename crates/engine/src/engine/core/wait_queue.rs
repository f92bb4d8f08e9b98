//! A single queue of everything that waits for the watermark to reach a position. The actions form
//! a closed enum, so that no kind of waiter can be overlooked.
//!
//! Two waiters are not in the queue, because they react to every advance of the watermark: the
//! watch hub, and the leader's frontier messages to followers (R8).

use std::collections::VecDeque;

use cored_store::types::Position;

use crate::engine::message::{Message, Origin};
use crate::request::{Error, Reply, RequestId};

/// An action to run when the watermark reaches a position.
#[derive(Debug)]
pub enum WaitAction {
    /// Reply to a request (R1).
    Reply(Origin, Result<Reply, Error>),
    /// On a follower: deliver the leader's reply to a client (R4).
    Forwarded(RequestId, Result<Reply, Error>),
    /// On a follower: serve a client's read (R4).
    Read(RequestId),
    /// On the leader: send this message to the coordinator.
    Notify(Box<Message>),
    /// Request a turn, to apply a control record promptly or to resume work.
    Turn,
}

/// Invariants:
/// - `list` ascends by position. Actions for the same position are in arrival order.
/// - `replies` is the number of [`WaitAction::Reply`] in `list`.
#[derive(Default)]
pub struct WaitQueue {
    list: VecDeque<(Position, WaitAction)>,
    replies: usize,
}

impl WaitQueue {
    /// Queues `action` for position `at`. Nearly all actions belong at the back of the queue or
    /// near its front, so an insertion moves few entries.
    #[inline]
    pub fn push(&mut self, at: Position, action: WaitAction) {
        self.replies += usize::from(matches!(action, WaitAction::Reply(..)));
        if self.list.back().is_some_and(|(last, _)| *last > at) {
            self.insert(at, action);
        } else {
            self.list.push_back((at, action));
        }
    }

    #[inline(never)]
    fn insert(&mut self, at: Position, action: WaitAction) {
        let place = self.list.partition_point(|(other, _)| *other <= at);
        self.list.insert(place, (at, action));
    }

    /// The lowest position that an action is waiting for.
    pub fn first(&self) -> Option<Position> {
        self.list.front().map(|(at, _)| *at)
    }

    /// Pops the next action if `watermark` has reached it.
    pub fn next(&mut self, watermark: Position) -> Option<WaitAction> {
        let (_, action) = self.list.pop_front_if(|(at, _)| *at <= watermark)?;
        self.replies -= usize::from(matches!(action, WaitAction::Reply(..)));
        Some(action)
    }

    pub fn replies(&self) -> usize {
        self.replies
    }

    /// The highest position that a reply is waiting for.
    pub fn latest_reply(&self) -> Option<Position> {
        let is_reply =
            |(_, action): &&(Position, WaitAction)| matches!(action, WaitAction::Reply(..));
        self.list.iter().rev().find(is_reply).map(|(at, _)| *at)
    }

    /// The IDs of the queued requests that this member received as a follower.
    pub fn as_follower(&self) -> impl Iterator<Item = RequestId> {
        self.list.iter().filter_map(|(_, action)| match action {
            WaitAction::Forwarded(id, _) | WaitAction::Read(id) => Some(*id),
            _ => None,
        })
    }

    /// Called on becoming leader. Removes the actions for the requests that this member received as
    /// a follower, and returns the replies that the previous leader has already sent for them. The
    /// reads are dropped here, because the caller restarts them as the leader.
    pub fn take_over(&mut self) -> Vec<(RequestId, Result<Reply, Error>)> {
        let mut replied = Vec::new();
        for (at, action) in std::mem::take(&mut self.list) {
            match action {
                WaitAction::Forwarded(id, reply) => replied.push((id, reply)),
                WaitAction::Read(_) => {}
                action => self.list.push_back((at, action)),
            }
        }
        replied
    }

    /// Called when this member steps down as leader. Drops all actions, except those for the
    /// requests that it received as a follower, which do not depend on its epoch.
    pub fn leave(&mut self) {
        self.list.retain(|(_, action)| {
            matches!(action, WaitAction::Forwarded(..) | WaitAction::Read(_))
        });
        self.replies = 0;
    }

    pub fn check(&self) {
        assert!(self.list.iter().is_sorted_by_key(|(at, _)| *at), "positions ascend");
        let replies =
            self.list.iter().filter(|(_, action)| matches!(action, WaitAction::Reply(..)));
        assert_eq!(self.replies, replies.count(), "the replies are miscounted");
    }
}

#[cfg(test)]
mod tests {
    use cored_store::types::Revision;

    use super::*;

    #[test]
    fn actions_run_in_position_order_then_arrival_order() {
        let mut waiting = WaitQueue::default();
        for (at, number) in [(5, 1), (3, 2), (5, 3), (4, 4), (3, 5)] {
            waiting.push(Revision(at).into(), WaitAction::Read(RequestId::of_member(number)));
        }
        let mut next = |watermark| match waiting.next(Revision(watermark).into()) {
            Some(WaitAction::Read(id)) => id.number,
            _ => 0,
        };
        assert_eq!([2, 3, 3, 3, 9, 9, 9, 9].map(&mut next), [0, 2, 5, 0, 4, 1, 3, 0]);
    }
}
