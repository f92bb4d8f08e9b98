//! Runs in which the cluster starts as a standby and then takes over from its source. Schedules the
//! replicators, the operator and the source's faults, and delays and duplicates calls.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use cored_engine::request::{Error, Import, Reply, Request};
use cored_follow::{Command, EngineReply};
use cored_proto::coredpb::StandbyReport;
use cored_store::redo::{Change, Chunks};
use cored_store::txn::cost;
use futures_channel::oneshot;

use super::World;
use super::finish::EarlyStop;
use crate::model::Takeover;
use crate::replicator::{Replicator, STRANGER};
use crate::source::{Break, MemberState, Source};
use crate::states::States;
use crate::trace::Actor;
use crate::violation::Violation;

/// How far the replicators' clock advances per step, during faults and afterwards.
const FAULTY_STEP: Duration = Duration::from_millis(5);
const CALM_STEP: Duration = Duration::from_millis(1);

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
    /// The operator's pending command.
    command: Option<(Command, oneshot::Receiver<StandbyReport>)>,
    /// An earlier import, kept to be delivered again as a duplicate.
    imported: Option<Import>,
    has_taken_over: bool,
    /// Whether this run may break the source's history.
    may_break: bool,
    /// Whether another standby follows the same source.
    has_rival: bool,
    /// Whether the standby has said that it has diverged without a reason.
    has_false_divergence: bool,
    has_strangers_users: bool,
}

impl Standby {
    /// Delivers a response to the replicator that waits for it, if any still does.
    pub(super) fn on_reply(&mut self, id: u64, reply: &Result<Reply, Error>) {
        let waiting = self.followers.values_mut().find(|it| it.waits == Some(id));
        if let Some(running) = waiting {
            running.waits = None;
            running.reply = Some(reply.clone());
        }
    }

    pub(super) fn ended(&mut self, member: usize) {
        self.followers.remove(&member);
    }

    /// Checks the final state, after the takeover.
    pub(super) fn finish(&mut self, here: &States, takeover: &Takeover) -> Result<(), Violation> {
        if self.has_false_divergence {
            return Err(Violation::new("the standby has diverged from an intact source"));
        }
        if self.has_strangers_users {
            return Err(Violation::new("the standby has copied the users of another server"));
        }
        if self.source.borrow().has_rival {
            return Err(Violation::new("two standbys have taken over from one source"));
        }
        while !self.source.borrow().alarm_calls.is_empty() {
            self.source.borrow_mut().deliver(0);
        }
        if self.source.borrow().is_serving() {
            return Err(Violation::new("both the source and this cluster accept writes"));
        }
        self.source.borrow().check(here, takeover)
    }
}

impl World {
    pub(super) fn start_source(&mut self) -> Result<(), EarlyStop> {
        self.run_until_idle()?;
        let may_break = self.random.one_in(3) || self.settings.rewrites_source;
        let has_rival = !may_break && self.random.coin();
        self.following = Some(Standby { may_break, has_rival, ..Standby::default() });
        Ok(())
    }

    /// Whether the cluster has taken over, as far as clients can know.
    pub(super) fn has_taken_over(&mut self) -> bool {
        let Some(following) = &mut self.following else { return true };
        let mut cores = self.members.iter().flat_map(|member| &member.cores);
        following.has_taken_over |= cores.any(|core| core.is_open && !core.engine.is_standby());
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
        if queries_source && let Some(following) = &self.following {
            following.source.borrow_mut().serve(&request, self.checker.highest_seen());
            return None;
        }
        Some(request)
    }

    /// Lets the source, the operator and a random replicator take a step.
    pub(super) fn replicator_acts(&mut self) {
        let member = self.any_member();
        self.source_acts();
        let Some(following) = &mut self.following else { return };
        let core = &self.members[member].cores[0];
        if !core.is_open || self.paused.contains(&(member, 0)) {
            return;
        }
        // A replicator's last request can take effect after it is gone.
        if self.faults.is_injecting && self.random.one_in(2000) {
            following.ended(member);
        }
        let running = following.followers.entry(member).or_insert_with(|| RunningReplicator {
            follower: Replicator::new(&following.source, self.random.number()),
            waits: None,
            reply: None,
        });
        if let Some(reply) = running.reply.take() {
            let follows = core.engine.is_standby();
            let epoch = core.engine.term();
            let users = core.engine.auth().cloned();
            let source = Arc::clone(&core.engine.control().standby.source);
            if source.has_diverged() && !following.source.borrow().is_lost {
                following.has_false_divergence |= !following.source.borrow().is_broken();
                // The operator gives the source up.
                following.source.borrow_mut().apply_break(Break::Lost);
            }
            following.has_strangers_users |= core.engine.control().auth.role(STRANGER).is_some();
            running.follower.on_reply(EngineReply { reply, follows, epoch, users, source });
        }
        following.command.take_if(|(_, report)| !matches!(report.try_recv(), Ok(None)));
        if following.command.is_none() && self.random.one_in(100) {
            let command = match self.random.below(8) {
                0 => Command::Status,
                1 => Command::Check,
                _ => Command::TakeOver,
            };
            following.command = Some((command, running.follower.command(command)));
        }
        let Some(mut request) = running.follower.poll() else { return };
        // An operator would restore the copy as a new cluster. The simulation has only one, so it
        // promotes that instead, and can then check what was copied.
        if let Request::Import(import) = &mut request {
            import.is_last |= following.source.borrow().is_lost;
        }
        self.import_again(member, &request);
        let id = self.send_request_to((member, 0), self.clients.len() + member, request);
        let following = self.following.as_mut().expect("as above");
        following.followers.entry(member).and_modify(|it| (it.waits, it.reply) = (Some(id), None));
    }

    /// Advances the source's clock, delivers alarm calls, and changes the state of a member.
    fn source_acts(&mut self) {
        let has_taken_over = self.has_taken_over();
        let Some(following) = &self.following else { return };
        let shared = Rc::clone(&following.source);
        let is_faulty = self.faults.is_injecting;
        let mut source = shared.borrow_mut();
        source.now += if is_faulty { FAULTY_STEP } else { CALM_STEP };
        if !source.alarm_calls.is_empty() && self.random.one_in(20) {
            let at = self.random.index(source.alarm_calls.len());
            // During faults, every eighth call arrives long after its caller has given up.
            let is_slow = is_faulty && source.alarm_calls[at].number % 8 == 7;
            if !is_slow || self.random.one_in(100) {
                source.deliver(at);
            }
        }
        if is_faulty && self.random.one_in(200) {
            source.change_users();
        }
        // The rival often wins between the checks of a takeover and its fence.
        let is_racing = is_faulty && following.has_rival && !source.alarm_calls.is_empty();
        if !has_taken_over && (is_racing || source.has_rival) && self.random.one_in(100) {
            source.toggle_rival();
        }
        // Not during a command: nothing can protect a takeover from a restore of its fenced source.
        let may_break = following.may_break && following.command.is_none() && source.is_serving();
        if is_faulty && may_break && !source.is_broken() && self.random.one_in(100) {
            let lost = self.random.below(6) as i64;
            let kinds = [
                Break::Forced(lost),
                Break::Forced(lost),
                Break::Restored(lost),
                Break::Compacted,
                Break::Lost,
            ];
            let kind = if self.settings.rewrites_source {
                Break::Rewritten(lost)
            } else {
                kinds[self.random.index(kinds.len())]
            };
            source.apply_break(kind);
            self.log(Actor::Network, format_args!("the source is {kind:?}"));
        }
        if is_faulty && !source.is_lost && self.random.one_in(400) {
            let states = [MemberState::Up, MemberState::Up, MemberState::Cut, MemberState::Silent];
            let member = self.random.index(3);
            let state = states[self.random.index(states.len())];
            source.members[member] = state;
            self.log(
                Actor::Network,
                format_args!("member {} of the source is {state:?}", member + 1),
            );
        }
    }

    /// Sometimes delivers a duplicate of an earlier import before a new one.
    fn import_again(&mut self, member: usize, request: &Request) {
        let Request::Import(import) = request else { return };
        let is_repeated = self.random.one_in(4);
        let is_kept = self.random.one_in(4);
        let following = self.following.as_mut().expect("a replicator is running");
        if is_repeated && let Some(earlier) = following.imported.clone() {
            // Only revisions have numbers. The other state relies on the order of the requests.
            let Import { first, revisions, leases, .. } = earlier;
            let earlier =
                Import { epoch: import.epoch, first, revisions, leases, ..Import::default() };
            let client = self.clients.len() + member;
            self.send_request_to((member, 0), client, Request::Import(Box::new(earlier)));
        }
        if is_kept && !import.revisions.is_empty() && has_all_leases(import) {
            self.following.as_mut().expect("as above").imported = Some((**import).clone());
        }
    }

    /// The takeover must complete once failures stop, if it has not in the random phase.
    pub(super) fn take_over(&mut self) -> Result<(), EarlyStop> {
        let Some(following) = &self.following else { return Ok(()) };
        // The first endpoint never recovers, except that a standby must see all to know of a restore.
        let first =
            if following.source.borrow().is_broken() { MemberState::Up } else { MemberState::Cut };
        if !following.source.borrow().is_lost {
            following.source.borrow_mut().members = [first, MemberState::Up, MemberState::Up];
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

/// Whether `import` has every lease to which it attaches a key. That of a closing feed omits the
/// standby's own, and so is valid only until the next revocation.
fn has_all_leases(import: &Import) -> bool {
    import.revisions.iter().flat_map(Chunks::to_vec).all(|write| match write.change {
        Change::Put { lease, .. } if lease.is_some() => {
            import.leases.iter().any(|(id, _)| *id == lease)
        }
        _ => true,
    })
}
