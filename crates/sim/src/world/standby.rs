//! Runs in which the cluster starts as a standby and then takes over from its source. Schedules the
//! replicators (see `source.rs`), and delays and duplicates their calls.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use cored_engine::request::{Error, Import, Reply, ReplyBody, Request};
use cored_proto::etcdserverpb as pb;
use cored_store::redo::FOLLOWS;
use cored_store::txn::cost;
use cored_store::types::Revision;

use super::World;
use super::finish::EarlyStop;
use crate::checker::{States, Violation};
use crate::source::{Call, Replicator, Source};
use crate::trace::Actor;

/// A replicator, with the ID of the call it waits for, or that call's response.
struct RunningReplicator {
    follower: Replicator,
    waits: Option<u64>,
    reply: Option<Result<Reply, Error>>,
}

#[derive(Default)]
pub(super) struct Standby {
    source: Rc<RefCell<Source>>,
    /// By member index.
    followers: BTreeMap<usize, RunningReplicator>,
    /// In-flight calls that raise or clear an alarm at the source.
    calls: Vec<(u64, Option<(u64, bool)>)>,
    /// An earlier import, kept to be delivered again as a duplicate.
    imported: Option<Import>,
    has_taken_over: bool,
}

impl Standby {
    /// Delivers a response to the replicator that waits for it, if any still does.
    pub(super) fn on_reply(&mut self, id: u64, reply: &Result<Reply, Error>) {
        let waiting = self.followers.values_mut().find(|it| it.waits == Some(id));
        if let Some(running) = waiting {
            (running.waits, running.reply) = (None, Some(reply.clone()));
        }
    }

    pub(super) fn ended(&mut self, member: usize) {
        self.followers.remove(&member);
    }

    /// Delivers a call to the source, or its response to the replicator.
    fn advance_call(&mut self, at: usize) {
        if let Some((fence, on)) = self.calls[at].1.take() {
            return self.source.borrow_mut().set_fence(fence, on);
        }
        let (id, _) = self.calls.remove(at);
        self.on_reply(id, &Ok(Reply { revision: Revision::ZERO, body: ReplyBody::Done }));
    }

    /// Checks the final state, after the takeover.
    pub(super) fn finish(&mut self, here: &States) -> Result<(), Violation> {
        while !self.calls.is_empty() {
            self.advance_call(0);
        }
        if self.source.borrow().is_serving() {
            return Err(Violation::new("both the source and this cluster accept writes"));
        }
        self.source.borrow().check(here)
    }
}

impl World {
    pub(super) fn become_standby(&mut self) -> Result<(), EarlyStop> {
        let follows = pb::AlarmRequest { action: 1, member_id: 0, alarm: FOLLOWS };
        while !self.members.iter().flat_map(|it| &it.cores).all(|core| core.engine.follows()) {
            self.run_until_idle()?;
            self.send_request(0, Request::Alarm(follows));
            self.run_until_idle()?;
            self.tick_all(100);
        }
        self.following = Some(Standby::default());
        Ok(())
    }

    /// Whether the cluster has taken over, as far as clients can know.
    pub(super) fn has_taken_over(&mut self) -> bool {
        let Some(following) = &mut self.following else { return true };
        let mut cores = self.members.iter().flat_map(|member| &member.cores);
        following.has_taken_over |= cores.any(|core| core.is_open && !core.engine.follows());
        following.has_taken_over
    }

    /// Routes a request, and returns it if it is for this cluster. Before the takeover, most
    /// requests go to the source, and the standby must reject the remaining writes. Afterwards,
    /// some clients still use the source.
    pub(super) fn route_request(&mut self, request: Request) -> Option<Request> {
        let queries_source = match &request {
            _ if self.following.is_none() => false,
            _ if self.has_taken_over() => self.random.one_in(8),
            Request::Range(_) | Request::HashKv { .. } => false,
            // The server proxies read-only transactions to the source too. Here they would latch
            // their keys, and imports ignore latches.
            Request::Txn(txn) if cost::is_read_only(txn) => true,
            Request::Put(_) | Request::DeleteRange(_) | Request::Txn(_) => !self.random.one_in(8),
            _ => true,
        };
        let Some(following) = self.following.as_ref().filter(|_| queries_source) else {
            return Some(request);
        };
        following.source.borrow_mut().serve(&request, self.checker.highest_seen());
        None
    }

    /// Lets a random replicator take a step, or give up.
    pub(super) fn replicator_acts(&mut self) {
        let member = self.any_member();
        let takes_over = self.random.one_in(500);
        let Some(following) = &mut self.following else { return };
        following.source.borrow_mut().is_takeover_requested |= takes_over;
        if !following.calls.is_empty() && self.random.one_in(20) {
            let at = self.random.index(following.calls.len());
            let id = Some(following.calls[at].0);
            let is_awaited = following.followers.values().any(|it| it.waits == id);
            // A call that its replicator no longer waits for can arrive much later.
            if is_awaited || self.random.one_in(50) {
                following.advance_call(at);
            }
        }
        let core = &self.members[member].cores[0];
        if !core.is_open || self.paused.contains(&(member, 0)) {
            return;
        }
        let running = following.followers.remove(&member);
        let mut running = match running {
            Some(running) if running.waits.is_none() => running,
            Some(running) if !self.random.one_in(500) => {
                following.followers.insert(member, running);
                return;
            }
            // The replicator, if any, is abandoned, but its last call can still take effect. A new
            // one starts only if the cluster is still a standby.
            _ if !core.engine.follows() => return,
            _ => RunningReplicator {
                follower: Replicator::new(&following.source, &self.members[member].order),
                waits: None,
                reply: None,
            },
        };
        let Some(call) = running.follower.resume(running.reply.take()) else { return };
        let id = match call {
            Call::Own(request) => {
                self.import_again(member, &request);
                self.send_request_to((member, 0), self.clients.len() + member, request)
            }
            Call::Fence { id: fence, on } => {
                let id = self.next;
                self.next += 1;
                self.log(
                    Actor::Member(member as u64 + 1),
                    format_args!("sets alarm {fence} of the source: {on}"),
                );
                let following = self.following.as_mut().expect("as above");
                following.calls.push((id, Some((fence, on))));
                id
            }
        };
        running.waits = Some(id);
        let following = self.following.as_mut().expect("as above");
        following.followers.insert(member, running);
    }

    /// Sometimes delivers a duplicate of an earlier import before a new one.
    fn import_again(&mut self, member: usize, request: &Request) {
        let Request::Import(import) = request else { return };
        let (is_repeated, is_kept) = (self.random.one_in(4), self.random.one_in(4));
        let following = self.following.as_mut().expect("a replicator is running");
        if let Some(earlier) = following.imported.clone().filter(|_| is_repeated) {
            let earlier = Import { epoch: import.epoch, ..earlier };
            let client = self.clients.len() + member;
            self.send_request_to((member, 0), client, Request::Import(Box::new(earlier)));
        }
        if is_kept && !import.is_last {
            self.following.as_mut().expect("as above").imported = Some((**import).clone());
        }
    }

    /// The takeover must complete once failures stop, if it has not in the random phase.
    pub(super) fn take_over(&mut self) -> Result<(), EarlyStop> {
        if self.following.is_none() {
            return Ok(());
        }
        for _ in 0..2000 {
            if self.has_taken_over() {
                return self.run_until_idle();
            }
            self.tick_all(20);
            (0..100).for_each(|_| self.replicator_acts());
            self.run_until_idle()?;
        }
        Err(self.stuck("the cluster does not take over").into())
    }
}
