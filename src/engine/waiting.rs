//! Everything that waits until the watermark reaches a revision, in one list. What must happen then is a closed enum, so
//! nothing that waits can be forgotten.
//!
//! Two parts are not in the list, because they follow every step of the watermark: the watch hub and the frontier for the
//! followers. They get another turn.

use std::collections::VecDeque;

use super::Engine;
use super::message::Origin;
use super::moves;
use super::turn::Effects;
use crate::keys::{CoreId, Revision};
use crate::request::{Answer, Error, RequestId};

/// What happens when the watermark has reached a revision.
#[derive(Debug)]
pub(super) enum Then {
    /// A request is answered (R1).
    Answer(Origin, Result<Answer, Error>),
    /// While another member leads: a client gets the answer of the leader (R7).
    Forwarded(RequestId, Result<Answer, Error>),
    /// While another member leads: this one reads for a client (R7).
    Read(RequestId),
    /// All writes in a range that is to move are committed (R10).
    Settled,
    /// On core 0: the control record with this number takes effect (R13).
    TakeEffect(u64),
    /// The core needs a turn: to apply a large revision, or for work that waited for one (R16).
    Turn,
    /// On core 0: the epoch can begin, or the shards can be frozen for a checkpoint. [`Engine::flush`] does both, if
    /// nothing else is in the way.
    Proceed,
}

/// See the module's documentation. In ascending order of revisions; what came first for a revision happens first.
#[derive(Default)]
pub(super) struct Waiting {
    list: VecDeque<(Revision, Then)>,
    /// How many of these are [`Then::Answer`].
    answers: usize,
}

impl Waiting {
    /// Nearly all revisions are higher than those before, or as low as the watermark. So the list moves few entries.
    pub(super) fn push(&mut self, at: Revision, then: Then) {
        self.answers += usize::from(matches!(then, Then::Answer(..)));
        match self.list.back() {
            Some((last, _)) if *last > at => {
                let place = self.list.partition_point(|(other, _)| *other <= at);
                self.list.insert(place, (at, then));
            }
            _ => self.list.push_back((at, then)),
        }
    }

    /// Removes and returns what is next, if `watermark` has reached it.
    fn next(&mut self, watermark: Revision) -> Option<Then> {
        let (_, then) = self.list.pop_front_if(|(at, _)| *at <= watermark)?;
        self.answers -= usize::from(matches!(then, Then::Answer(..)));
        Some(then)
    }

    /// Number of answers that wait.
    pub(super) fn answers(&self) -> usize {
        self.answers
    }

    /// The highest revision for which an answer waits.
    pub(super) fn newest_answer(&self) -> Option<Revision> {
        let is_answer = |(_, then): &&(Revision, Then)| matches!(then, Then::Answer(..));
        self.list.iter().rev().find(is_answer).map(|(at, _)| *at)
    }

    /// The requests that wait because another member leads.
    pub(super) fn as_follower(&self) -> impl Iterator<Item = RequestId> {
        self.list.iter().filter_map(|(_, then)| match then {
            Then::Forwarded(id, _) | Then::Read(id) => Some(*id),
            _ => None,
        })
    }

    /// This member leads now: removes the requests that waited because another one did. Returns those with an answer.
    pub(super) fn take_over(&mut self) -> Vec<(RequestId, Result<Answer, Error>)> {
        let mut answered = Vec::new();
        for (at, then) in std::mem::take(&mut self.list) {
            match then {
                Then::Forwarded(id, answer) => answered.push((id, answer)),
                Then::Read(_) => {}
                then => self.list.push_back((at, then)),
            }
        }
        answered
    }

    /// The epoch has ended: forgets everything that belongs to it.
    pub(super) fn leave(&mut self) {
        self.list.retain(|(_, then)| matches!(then, Then::Forwarded(..) | Then::Read(_)));
        self.answers = 0;
    }

    /// Asserts what holds between two turns.
    #[cfg(any(test, feature = "sim"))]
    pub(super) fn check(&self) {
        assert!(self.list.iter().is_sorted_by_key(|(at, _)| *at));
    }
}

impl Engine {
    /// Continues everything that waited for a revision up to `watermark`.
    pub(super) fn release(&mut self, watermark: Revision, fx: &mut Effects) {
        if self.is_between_epochs() {
            return;
        }
        while let Some(then) = self.core.waiting.next(watermark) {
            match then {
                Then::Answer(origin, answer) => self.core.respond(origin, answer, fx),
                Then::Forwarded(id, answer) => {
                    self.core.answers.answer_as_follower(id, answer, fx);
                }
                Then::Read(id) => {
                    if let Some(request) = self.core.answers.run_as_follower(id) {
                        self.dispatch(id, request, fx);
                    }
                }
                Then::Settled => self.core.send(CoreId(0), moves::Message::Settled, fx),
                Then::TakeEffect(number) => {
                    self.coordinate(|it, core| it.leading.records.release(core, number, fx));
                }
                Then::Turn => self.core.want_turn(),
                Then::Proceed => {}
            }
        }
        if let Some(coordinator) = &mut self.coordinator {
            let epochs = self.follower.epochs();
            coordinator.epoch_start.release(&mut self.core, epochs, watermark, fx);
        }
    }

    /// Publishes the lowest revision that this core waits for, then loads the watermark again.
    /// Returns whether [`Engine::release`] would have nothing to do.
    pub(super) fn update_awaited(&mut self) -> bool {
        let core = &mut self.core;
        let coordinator = self.coordinator.as_deref();
        let here = core.waiting.list.front().map(|(at, _)| *at);
        let watches = self.watches.awaits();
        let frontier = coordinator.and_then(|it| it.leading.frontier.awaits(core));
        let awaited = here.into_iter().chain(watches).chain(frontier).min();
        core.order.await_from(core.id, awaited);
        let watermark = core.order.watermark();
        if watches.is_some_and(|revision| revision <= watermark && revision > core.turn_watermark())
        {
            // The hub gets only the watermark of the beginning of a turn, so it needs another turn.
            core.want_turn();
        }
        core.want_turn_if(frontier.is_some_and(|revision| revision <= watermark));
        here.is_none_or(|revision| revision > watermark) || self.is_between_epochs()
    }

    /// Whether this core is leaving an epoch, or one has begun or ended and it does not know that yet. Then nothing is
    /// released, until a message tells it how to go on. Must be called after the watermark was loaded: an answer leaves
    /// only if the epoch in which it was made has not ended (R1).
    fn is_between_epochs(&self) -> bool {
        self.core.leaves() || self.core.order.epoch() != self.core.epoch()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_waits_goes_on_in_the_order_of_revisions_and_then_of_arrival() {
        let mut waiting = Waiting::default();
        for (at, number) in [(5, 1), (3, 2), (5, 3), (4, 4), (3, 5)] {
            waiting.push(Revision(at), Then::TakeEffect(number));
        }
        let mut next = |watermark| match waiting.next(Revision(watermark)) {
            Some(Then::TakeEffect(number)) => number,
            _ => 0,
        };
        assert_eq!([2, 3, 3, 3, 9, 9, 9, 9].map(&mut next), [0, 2, 5, 0, 4, 1, 3, 0]);
    }
}
