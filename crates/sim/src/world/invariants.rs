//! Compares the members' internal state with the [history](crate::history) during the run. Clients
//! would notice a violation only if they asked the right member at the right moment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use cored_engine::control_state::ControlState;
use cored_engine::lane::Voters;
use cored_engine::order::{Order, Role};
use cored_engine::replay::CheckpointState;
use cored_engine::request::{Error, Reply, ReplyBody, Request, RequestId};
use cored_engine::{BackgroundWork, CheckpointBuild, Effect, PeerMessage};
use cored_store::auth::Permit;
use cored_store::mvcc::checkpoint::Checkpoint;
use cored_store::redo::Configuration;
use cored_store::tenants::{Kind, Tenants};
use cored_store::types::{LaneId, Position, Revision};

use super::finish::EarlyStop;
use super::{CoreIndex, World};
use crate::confirmations::{self, Confirmations};
use crate::history::{History, LoggedEntry, Point, Revocation};
use crate::member::{Core, Member, Phase};
use crate::model::ControlModel;
use crate::shards::{compare_blocks, compare_shard};
use crate::trace::Brief;
use crate::verdicts::{Window, needs_leader};
use crate::violation::{Violation, expect_equal};

/// The end of a run waits for the expiry of leases with at most this TTL.
const AWAITED_TTL_MAX_S: i64 = 10;

pub(super) struct Invariants {
    pub(super) history: History,
    pub(super) confirmations: Confirmations,
    /// Set after a forced start, until it is known which branch of the history the member has.
    /// Holds the entries that it has logged since.
    pub(super) unplaced: Option<Vec<LoggedEntry>>,
    /// The compactions that checkpoints have included before their positions. The retry of a failed
    /// build does that, to fit on a full disk.
    pub(super) early_compactions: BTreeSet<Revision>,
    /// The highest watermark of any leader.
    published: Option<Position>,
    /// The same, including leaders that are about to step down.
    led: Position,
    /// The latest epoch in which a leader has served.
    served_epoch: u64,
    /// What each core had when it was last compared with the history.
    compared: BTreeMap<CoreIndex, Comparison>,
    requests: BTreeMap<u64, RequestStart>,
}

impl Invariants {
    pub(super) fn new(history: History) -> Invariants {
        Invariants {
            history,
            confirmations: Confirmations::default(),
            unplaced: None,
            early_compactions: BTreeSet::new(),
            published: None,
            led: Position::default(),
            served_epoch: 0,
            compared: BTreeMap::new(),
            requests: BTreeMap::new(),
        }
    }

    pub(super) fn reset(&mut self, history: History) {
        // The member that continues still has its checkpoint.
        let early_compactions = std::mem::take(&mut self.early_compactions);
        *self = Invariants { early_compactions, ..Invariants::new(history) };
    }
}

#[derive(Default)]
struct Comparison {
    /// The addresses identify the process and its checkpoint.
    order: Weak<Order>,
    checkpoint: Weak<Checkpoint>,
    at: Position,
    /// The lanes whose keys have been compared at that position.
    lanes: Vec<LaneId>,
}

/// The earliest state in which a request may be evaluated.
struct RequestStart {
    at: Position,
    epoch: u64,
    membership: Configuration,
    permit: Permit,
    revocations: Vec<Revocation>,
}

impl World {
    /// Called after each step of a core. Extends the history and, at the end of a turn, compares
    /// the core with it.
    pub(super) fn check_step(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        if !self.is_checked() {
            return Ok(());
        }
        let records = self.members[member].cores[core].written.iter().flat_map(|(_, all)| all);
        let entries: Vec<_> = records.filter_map(|(lane, it)| LoggedEntry::of(*lane, it)).collect();
        self.update_wal_model((member, core))?;
        if let Some(unplaced) = &mut self.invariants.unplaced {
            unplaced.extend(entries);
        } else {
            self.extend_history(member, &entries)?;
            let stepped = &self.members[member].cores[core];
            if stepped.phase == Phase::Acting {
                let who = stepped.who;
                let compared = self.compare_core((member, core));
                compared.map_err(|what| Violation::new(format!("{who}: {what}")))?;
            }
        }
        Ok(())
    }

    /// Like [`World::check_step`], for all cores of an idle member.
    pub(super) fn compare_member(
        &mut self,
        member: usize,
        entries: &[LoggedEntry],
    ) -> Result<(), Violation> {
        self.extend_history(member, entries)?;
        (0..self.members[member].cores.len()).try_for_each(|core| self.compare_core((member, core)))
    }

    fn extend_history(&mut self, member: usize, entries: &[LoggedEntry]) -> Result<(), Violation> {
        let Member { id, order, cores, .. } = &self.members[member];
        let known = self.invariants.history.memberships().len();
        entries.iter().try_for_each(|entry| self.invariants.history.logged(*id, entry))?;
        for membership in &self.invariants.history.memberships()[known..] {
            self.check_quorum_is_kept(member, membership)?;
        }
        let Invariants { history, published, led, served_epoch, .. } = &mut self.invariants;
        let watermark = order.position();
        if cores[0].engine.is_serving() {
            *published = Some(watermark).max(*published);
            *served_epoch = order.epoch().max(*served_epoch);
            // Otherwise it could acknowledge a write, lose its disk, and vote again (R14).
            let is_recorded = |it: &Configuration| it.directory_ids.contains_key(id);
            let has_peers = self.plan.members > 1 && self.members[member].list().members.len() > 1;
            if has_peers && !history.memberships().iter().any(is_recorded) {
                return Err(Violation::new(format!("member {id} leads without a directory ID")));
            }
        }
        if cores[0].engine.role() != Role::Following {
            *led = watermark.max(*led);
        }
        history.extend_to(watermark)?;
        self.checker.leases.check_logged(&history.latest().control, self.now_ms)
    }

    /// Checks that a core's control state, keys and checkpoints are those of the history (R13).
    fn compare_core(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        let Member { order, cores, wal, .. } = &self.members[member];
        let stepped = &cores[core];
        self.check_behind_leader((member, core))?;
        let Invariants { history, compared, early_compactions, .. } = &mut self.invariants;
        let engine = &stepped.engine;
        let last = compared.entry((member, core)).or_default();
        if last.order.as_ptr() != Arc::as_ptr(order) {
            *last = Comparison { order: Arc::downgrade(order), ..Comparison::default() };
        }
        let at = engine.position();
        let control = engine.control();
        if last.at != at {
            last.at = at;
            last.lanes.clear();
            compare_control("the control state", at, control, history, early_compactions)?;
            compare_tenants(engine.tenants(), history.control_at(at)?)?;
            if !wal.is_durable(&history.cuts(at)?) {
                return Err(Violation::new(format!(
                    "position {at} is not durable in its own logs"
                )));
            }
        }
        for effect in &stepped.fx.rare {
            let Effect::Background(BackgroundWork::Build(build)) = effect else { continue };
            compare_manifest(build, history, early_compactions)?;
        }
        // Reading a lost value would start its repair.
        if self.is_corrupt {
            return Ok(());
        }
        for (lane, shard) in engine.settled_shards() {
            // The balancer and the triggers of checkpoints rely on it, and no response shows it.
            let published = order.lanes().sealed_layers(lane);
            expect_equal("the count of sealed layers", &published, &shard.store().sealed_count())?;
            let is_new =
                |checkpoint: &&Arc<Checkpoint>| last.checkpoint.as_ptr() != Arc::as_ptr(checkpoint);
            if let Some(checkpoint) = shard.store().checkpoint().filter(is_new) {
                last.checkpoint = Arc::downgrade(checkpoint);
                last.lanes.clear();
                // A partial checkpoint is a state only with the frozen layers, as compared below.
                if !checkpoint.is_partial() {
                    compare_blocks(checkpoint, history.states().at(checkpoint.at())?)?;
                }
            }
            if last.lanes.contains(&lane) {
                continue;
            }
            last.lanes.push(lane);
            compare_shard(shard, lane, control, at, history.states())?;
        }
        Ok(())
    }

    /// Records that a request is sent to the core at `place`.
    pub(super) fn record_request(&mut self, place: CoreIndex, id: RequestId, request: &Request) {
        let at = if needs_leader(request) {
            self.invariants.published.unwrap_or(Position::START)
        } else {
            self.members[place.0].cores[place.1].engine.position()
        };
        let epoch = if needs_leader(request) { self.invariants.served_epoch } else { 0 };
        let membership = self.configuration.clone();
        let history = &self.invariants.history;
        let revocations = if request.is_renewal() { history.revocations() } else { Vec::new() };
        let start = RequestStart { at, epoch, membership, permit: id.permit, revocations };
        self.invariants.requests.insert(id.number, start);
    }

    /// Checks a response of the core at `place`.
    pub(super) fn check_response(
        &mut self,
        place: CoreIndex,
        id: u64,
        reply: &Result<Reply, Error>,
    ) -> Result<(), Violation> {
        let Invariants { history, requests, confirmations, .. } = &mut self.invariants;
        let RequestStart { at, epoch, membership, permit, revocations } =
            requests.remove(&id).expect("it was sent");
        let request = self.checker.request(id).expect("it was sent");
        let later = history.memberships().iter().filter(|it| it.version > membership.version);
        let mut points = history.since(at)?;
        let memberships = later.chain([&membership]).collect();
        // The client's next request at this member must see the effect, even if it is serializable.
        // A renewal or a confirmation waits for no entries, and a removed member gets no more.
        let is_waiting = !matches!(request, Request::ConfirmPermit | Request::Members(_))
            && !request.is_renewal();
        if reply.is_ok() && is_waiting {
            let reached = self.members[place.0].order.position();
            points = &points[..points.partition_point(|point| point.at <= reached).max(1)];
        }
        let mut concurrent = Vec::new();
        if matches!(request, Request::CheckLeaseKeys { .. } | Request::CheckedKeepAlive { .. }) {
            concurrent.extend(requests.keys().filter_map(|id| self.checker.request(*id)));
        }
        let window = Window {
            request,
            permit,
            points,
            history,
            memberships,
            revocations,
            concurrent,
            lanes: self.lanes.into(),
            was_impaired: self.was_full
                || self.has_lacked_memory
                || self.is_corrupt
                || self.has_failed_read,
        };
        if !window.allows(reply) {
            let request = Brief(request);
            let reply = Brief(reply);
            let last = &points[points.len() - 1];
            return Err(Violation::new(format!(
                "no state allows \"{reply}\" for request {id}, {request}, with {permit:?}: \
                 from {at} {:?} to {} {:?}",
                points[0].control, last.at, last.control
            )));
        }
        // The only voter cannot be deposed.
        let has_other_voters = |it: &&Configuration| Voters::from(*it).voters.len() > 1;
        if needs_leader(request)
            && !confirmations.covers(id)
            && confirmations::is_read(request, reply)
            && window.memberships.iter().all(has_other_voters)
        {
            let text = "took no position, and no confirmation began after it (R4)";
            return Err(Violation::new(format!("request {id}, {}, {text}", Brief(request))));
        }
        let member = &self.members[place.0];
        let role = member.cores[place.1].engine.role();
        let is_replaced = matches!(role, Role::Leading(own) if own < epoch);
        match request {
            _ if reply.is_err() => {}
            // The state may not have changed since, but the new leader's leases run out (R4).
            _ if is_replaced => {
                let text = format!("request {id} succeeds at a leader that had been replaced");
                return Err(Violation::new(text));
            }
            Request::Range(_) if needs_leader(request) => self.check_behind_leader(place)?,
            // A standby takes its users, and their revision, from the source.
            Request::Range(_) if !self.plan.follows => {
                self.restarts.served(place.0, &member.cores[place.1].engine)?;
            }
            _ if matches!(reply, Ok(Reply { body: ReplyBody::CheckpointFailed, .. })) => {}
            Request::Checkpoint
                if member.checkpoints.latest().is_none_or(|it| it.manifest.position() < at) =>
            {
                return Err(Violation::new(format!("request {id} gets no checkpoint of {at}")));
            }
            _ => {}
        }
        match reply {
            // Its revision is the member's own, and no client sees it.
            _ if *request == Request::ConfirmPermit => Ok(()),
            Ok(reply) => self.check_published(place, reply.revision),
            Err(_) => Ok(()),
        }
    }

    /// No member may expose a revision before a leader does, or a later read there could go back.
    pub(super) fn check_published(&self, place: CoreIndex, at: Revision) -> Result<(), Violation> {
        // A new leader publishes its resume revision with the epoch record, before it serves.
        let published = self.invariants.published.unwrap_or_default();
        let published = published.max(self.invariants.history.resumed()).revision;
        if at <= published {
            return Ok(());
        }
        let text = format!("responds at revision {at}, but no leader has published more than");
        Err(Violation::new(format!("member {} {text} {published}", place.0 + 1)))
    }

    /// The same for the position of a core, also after a restart, since reads also see users and
    /// compactions (R8, R15).
    fn check_behind_leader(&self, (member, core): CoreIndex) -> Result<(), Violation> {
        let at = self.members[member].cores[core].engine.position();
        let led = self.invariants.led.max(self.invariants.history.resumed());
        if at <= led {
            return Ok(());
        }
        Err(Violation::new(format!("member {} serves at {at}, ahead of {led}", member + 1)))
    }

    /// Called when a member exits because a peer has told it to.
    pub(super) fn check_removal(&self, member: usize) -> Result<(), Violation> {
        let id = self.members[member].id;
        let first = self.members[member].first_version();
        let removes =
            |it: &Configuration| it.version > first && it.members.iter().all(|it| it.id != id);
        if !self.is_checked() || self.invariants.history.memberships().iter().any(removes) {
            return Ok(());
        }
        Err(Violation::new(format!("member {id} exits, although it was never removed")))
    }

    /// If none of a member's cores has work, gives one an extra turn at the same time. That turn must
    /// have nothing for a client. Otherwise a wake-up was lost, which the next tick would hide.
    pub(super) fn check_wake_ups(&mut self, member: usize) -> Result<(), Violation> {
        let Member { cores, release, .. } = &mut self.members[member];
        let sleeps =
            |it: &Core| it.phase == Phase::Resting && !it.wants_turn() && !it.is_at_barrier();
        if !cores.iter().all(sleeps) {
            return Ok(());
        }
        let at = self.random.index(cores.len());
        // A core with throttled writes wakes by its own timer. Another core may have granted their
        // bytes just before that fires.
        let has_timer = cores[at].engine.turn_due_ms() < u64::MAX;
        if has_timer || self.paused.contains(&(member, at)) {
            return Ok(());
        }
        let Core { who, engine, fx, phase, .. } = &mut cores[at];
        engine.begin();
        // The engine's time never goes backward.
        release.run(|| engine.flush(0, fx));
        *phase = Phase::Stepped;
        if fx.replies.is_empty() && fx.watch.is_empty() {
            return Ok(());
        }
        let replies = &fx.replies;
        let events = fx.watch.len();
        let text = format!("{replies:?} and {events} responses to watches");
        Err(Violation::new(format!("{who} sleeps, although it has {text}")))
    }

    /// Lets time pass without requests. Each lease must expire within its TTL, counted from the
    /// start of the last epoch. A revocation in batches sets the TTL to 0, which counts from then.
    pub(super) fn check_leases_expire(&mut self) -> Result<(), EarlyStop> {
        let mut epoch = 0;
        let mut since_ms = 0;
        let mut revoking = BTreeMap::new();
        loop {
            let leader = &self.members[self.leader().expect("there is a leader after all work")];
            if leader.order.epoch() != epoch {
                epoch = leader.order.epoch();
                since_ms = self.now_ms;
            }
            let control = leader.cores[0].engine.control();
            let short = control.leases.iter().filter(|(_, it)| it.ttl_s <= AWAITED_TTL_MAX_S);
            let Some((id, lease)) = short.min_by_key(|(_, it)| it.ttl_s) else { return Ok(()) };
            if control.suspends_lease_expiry() {
                return Ok(());
            }
            let due_ms = match lease.ttl_s {
                0 => since_ms.max(*revoking.entry(id).or_insert(self.now_ms)),
                ttl_s => since_ms + 1200 * ttl_s as u64,
            };
            // The margin covers a slow clock and a few ticks.
            if self.now_ms > due_ms + 1500 {
                return Err(self.stuck(&format!("{id:?} does not expire")).into());
            }
            self.tick_all(500);
            self.run_until_idle()?;
        }
    }

    /// Called when a core sends another a message of this `kind`. No keys may change shards while
    /// only some of the shards have frozen, or switched to a new checkpoint (R10).
    pub(super) fn check_core_message(
        &mut self,
        member: usize,
        kind: &str,
    ) -> Result<(), Violation> {
        let Member { id, checkpoint_steps: steps, .. } = &mut self.members[member];
        match kind {
            "Checkpoint::Freeze" | "Checkpoint::Swap" => *steps += 1,
            "Checkpoint::Frozen" | "Checkpoint::Swapped" => *steps -= 1,
            "Moves::HandOver" | "Moves::Chunk" if *steps > 0 => {
                let text = "hands over keys between shards that may have different layers";
                return Err(Violation::new(format!("member {id} {text}")));
            }
            _ => {}
        }
        Ok(())
    }

    /// Records that a member has reported this membership version as committed.
    pub(super) fn record_committed_membership(&mut self, version: u64) {
        let first_cores = self.members.iter().filter_map(|member| member.cores.first());
        let term = first_cores.map(|core| core.engine.term()).max().unwrap_or(0);
        let latest = self.lists.entry(term).or_default();
        *latest = version.max(*latest);
    }

    /// Called after each turn of a core, before its effects are carried out.
    pub(super) fn check_knowledge(&mut self, (member, core): CoreIndex) -> Result<(), Violation> {
        if self.plan.malformed {
            return Ok(());
        }
        let core = &self.members[member].cores[core];
        // A standby takes its users, and their revision, from the source.
        if core.is_open && !self.plan.follows {
            self.restarts.served(member, &core.engine)?;
        }
        if !self.plan.follows {
            self.restarts.authorizes(member, &core.engine)?;
        }
        if core.is_open {
            let at = core.engine.position();
            let recovered = self.members[member].recovered;
            self.restarts.opened_at(member, at)?;
            // It cannot know how much of its log clients have seen (R15).
            if (core.engine.control().epoch.number, at) < recovered {
                let text = format!("serves at {at}, but has started with {}", recovered.1);
                return Err(Violation::new(format!("member {} {text}", member + 1)));
            }
        }
        let known = core.engine.membership().version;
        for (_, message) in &core.fx.peers {
            // A new leader must know the latest committed membership before it takes over a lane.
            // Otherwise the quorum that it fetches entries from could miss committed ones (R5).
            if let PeerMessage::FetchEntries { term, .. } = message
                && let Some((_, newer)) = self.lists.range(..term).find(|(_, it)| **it > known)
            {
                let text =
                    format!("takes a lane with membership {known}, but {newer} is committed");
                return Err(Violation::new(format!("member {} {text}", member + 1)));
            }
        }
        Ok(())
    }
}

/// Checks a checkpoint's control state and cuts. Both are a function of its position, so all
/// members agree on them (R16).
fn compare_manifest(
    build: &CheckpointBuild,
    history: &History,
    early_compactions: &mut BTreeSet<Revision>,
) -> Result<(), Violation> {
    let at = build.at;
    let manifest = build.manifest(0, 0, 0, Default::default());
    let CheckpointState { control, members, .. } =
        CheckpointState::of(&manifest).expect("just encoded");
    if members.map(|it| it.version) < history.membership_version_at(manifest.cuts[0]) {
        return Err(Violation::new(format!(
            "the checkpoint at {at} omits a membership below its cut"
        )));
    }
    // A retry includes a later compaction, as far as the pinned revisions allow.
    let is_later = |point: &Point| control.compacted <= point.control.compacted.min(at.revision);
    if control.compacted > history.control_at(at)?.compacted
        && history.since(at)?.iter().any(is_later)
    {
        early_compactions.insert(control.compacted);
    }
    compare_control(
        "the control state of the checkpoint",
        at,
        &control,
        history,
        early_compactions,
    )?;
    let mut cuts = history.cuts(at)?;
    cuts.resize(manifest.cuts.len(), Default::default());
    expect_equal(&format!("the cuts of the checkpoint at {at}"), &manifest.cuts, &cuts)
}

fn compare_control(
    what: &str,
    at: Position,
    found: &ControlState,
    history: &History,
    early_compactions: &BTreeSet<Revision>,
) -> Result<(), Violation> {
    let mut found = ControlModel::of(found);
    let expected = history.control_at(at)?;
    if early_compactions.contains(&found.compacted) {
        found.compacted = found.compacted.min(expected.compacted);
    }
    expect_equal("it differs from the history", &found, expected)
        .map_err(|why| Violation::new(format!("{what} at {at}: {why}")))
}

/// Checks the limits that a core enforces for each user.
fn compare_tenants(found: &Tenants, control: &ControlModel) -> Result<(), Violation> {
    for user in control.auth.users() {
        for kind in [Kind::Leases, Kind::Watchers] {
            let max = found.get(&user.name).and_then(|tenant| tenant.max(kind));
            expect_equal("a user's limit", &max, &control.limit_of(&user.name, kind))?;
        }
    }
    Ok(())
}
