//! Connects this core's watch hub to the shards. The hub owns the watch streams of the core's
//! clients and requests their events from the shards.
//!
//! Two markers can stand in for events. A *placeholder event* replaces the events of a large
//! revision (R12), which its watchers read from the history. An *overflow marker* tells its
//! watchers that there are too many events to queue, so they must catch up from the history and
//! register again.

use std::collections::BTreeMap;

use cored_store::auth::Principal;
use cored_store::probe::probe;
use cored_store::tenants::{Kind, WatcherQuota};
use cored_store::types::{CoreId, Revision};
use cored_store::watch::{
    Action, Event, Hub, MatchedEvent, Now, StreamError, StreamId, WatchInput, WatcherId,
};

use crate::engine::message::reads::ShardRead;
use crate::engine::message::watches::Message;
use crate::engine::reads::merging::WatcherRead;
use crate::engine::reads::sharded::{ShardedReads, WatcherResult};
use crate::engine::{
    core::Core,
    turn::{Effect, Effects},
};

/// Limits the deliveries (one per event and watcher) that are queued in the hub until the
/// watermark reaches them. The limit is this many times `Limits::turn_deliveries`, the budget of
/// one turn. Events with few watchers are queued even above the limit.
const PENDING_TURNS: usize = 4;

pub(super) struct Watches {
    pub(super) hub: Hub,
    /// Stream inputs that arrived before this core could serve clients.
    early: Vec<(StreamId, WatchInput)>,
    registered: BTreeMap<WatcherId, Registration>,
}

/// Where a watcher was registered.
struct Registration {
    map_version: u64,
    /// The cores that owned the watcher's keys in that version of the range map.
    owners: Vec<CoreId>,
}

fn hub_now(core: &Core, watermark: Revision) -> Now {
    Now { watermark, compacted: core.control.compacted, now_ms: core.now_ms() }
}

impl Watches {
    pub(super) fn new(hub: Hub) -> Watches {
        Watches { hub, early: Vec::new(), registered: BTreeMap::new() }
    }

    /// Passes the shards' events to the hub. If too many deliveries are queued, an event with many
    /// watchers is replaced by an overflow marker.
    pub(super) fn matched(&mut self, core: &Core, mut events: Vec<MatchedEvent>) {
        // `exceeds_deliveries` compares with the budget of one turn, so scale the count down.
        let queued = self.hub.pending_deliveries() / PENDING_TURNS;
        for MatchedEvent { event, watchers } in &mut events {
            if core.limits.exceeds_deliveries(queued, watchers.len()) && !event.is_placeholder() {
                probe("too many events wait for the watermark");
                *event = Event::overflow(event.revision);
            }
        }
        self.hub.matched(events);
    }

    pub(super) fn input(
        &mut self,
        core: &mut Core,
        reads: &mut ShardedReads,
        stream: StreamId,
        input: WatchInput,
        fx: &mut Effects,
    ) {
        if !core.is_open() {
            // This core does not know the current revision yet, so defer the input. If the stream
            // closes first, its deferred inputs are dropped.
            if let WatchInput::Close = input {
                return self.early.retain(|(other, _)| *other != stream);
            }
            return self.early.push((stream, input));
        }
        let principal = match &input {
            WatchInput::Identified(principal) => Some(principal),
            WatchInput::Resume { state, .. } => state.principal.as_ref(),
            _ => None,
        };
        if let Some(Principal { user, .. }) = principal {
            let max =
                core.tenants.get(user.as_bytes()).and_then(|tenant| tenant.max(Kind::Watchers));
            let meters = core.order.usage().meters.of(user.as_bytes());
            self.hub.set_quota(stream, WatcherQuota { user: user.clone(), max, meters });
        }
        self.set_leader(core);
        let now = hub_now(core, core.revision());
        let mut actions = Vec::new();
        self.hub.input(stream, input, &core.control.auth, now, &mut actions);
        self.update_pin(core);
        self.run_actions(core, reads, actions, fx);
    }

    /// Lets garbage collection have the history that no watcher needs.
    #[inline]
    pub(super) fn update_pin(&mut self, core: &Core) {
        let pins = core.order.pins();
        let pin = |at| pins.pin(at).unwrap_or_else(|| pins.pin_history());
        self.hub.update_pin(core.control.compacted, pin);
    }

    /// Called when permissions are revoked.
    pub(super) fn check_permissions(
        &mut self,
        core: &mut Core,
        reads: &mut ShardedReads,
        fx: &mut Effects,
    ) {
        let mut actions = Vec::new();
        self.hub.check_access(&core.control.auth, &mut actions);
        self.run_actions(core, reads, actions, fx);
    }

    fn set_leader(&mut self, core: &Core) {
        self.hub.set_leader(core.order.leader().id().unwrap_or(0), core.control.epoch.number);
    }

    /// Starts serving clients and processes the deferred stream inputs. Idempotent.
    pub(super) fn open(&mut self, core: &mut Core, reads: &mut ShardedReads, fx: &mut Effects) {
        if core.is_open() {
            return;
        }
        core.open(fx);
        for (stream, input) in std::mem::take(&mut self.early) {
            self.input(core, reads, stream, input, fx);
        }
    }

    /// Sends clients the events up to the watermark that was loaded at the start of this turn. All
    /// those events had reached this core's queue by then, so none is skipped (R11).
    pub(super) fn advance(&mut self, core: &mut Core, reads: &mut ShardedReads, fx: &mut Effects) {
        if !core.is_open() {
            return;
        }
        self.set_leader(core);
        let now = hub_now(core, core.turn_watermark());
        let mut actions = Vec::new();
        self.hub.check_denied(&core.control.auth, &mut actions);
        self.hub.advance(now, &mut actions);
        self.run_actions(core, reads, actions, fx);
        if self.hub.has_streams_to_suspend() {
            let mut actions = Vec::new();
            self.hub.suspend(&mut actions);
            self.run_actions(core, reads, actions, fx);
        }
        self.update_pin(core);
        core.want_turn_if(self.hub.is_out_of_budget() || self.hub.has_streams_to_suspend());
    }

    /// Passes a watcher's completed history read or registration, if any, to the hub.
    pub(super) fn read_done(
        &mut self,
        core: &mut Core,
        reads: &mut ShardedReads,
        result: WatcherResult,
        fx: &mut Effects,
    ) {
        let Some((watcher, read)) = result else { return };
        let mut actions = Vec::new();
        match read {
            WatcherRead::History(events, next) => {
                self.hub.history(watcher, events, next, &mut actions)
            }
            WatcherRead::Registered(events) => self.hub.registered(watcher, events, &mut actions),
            WatcherRead::TooFar => self.hub.too_far(watcher, &mut actions),
            WatcherRead::Compacted(at) => self.hub.compacted(watcher, at, &mut actions),
            WatcherRead::Corrupt => {
                self.hub.unreadable(watcher, StreamError::Corrupt, &mut actions)
            }
        }
        self.run_actions(core, reads, actions, fx);
    }

    fn run_actions(
        &mut self,
        core: &mut Core,
        reads: &mut ShardedReads,
        actions: Vec<Action>,
        fx: &mut Effects,
    ) {
        for action in actions {
            match action {
                Action::Register { watcher, range, from, prev_kv, pin } => {
                    let map = &core.control.map;
                    let lanes = map.split(&range).into_iter();
                    let mut owners: Vec<_> = lanes.map(|(_, lane)| core.core_of(lane)).collect();
                    owners.sort_unstable();
                    owners.dedup();
                    self.registered
                        .insert(watcher, Registration { map_version: map.version(), owners });
                    let read = ShardRead::Register { watcher, from, previous: prev_kv, pin };
                    let result = reads.begin(core, watcher, &range, read, fx);
                    self.read_done(core, reads, result, fx);
                }
                Action::Unregister { watcher } => self.unregister(core, watcher, fx),
                Action::History {
                    watcher,
                    range,
                    from,
                    through,
                    prev_kv,
                    max_bytes,
                    encode,
                    pin,
                } => {
                    let through = through.min(core.turn_watermark());
                    // The shards divide the size limit among them.
                    let max_bytes = max_bytes / core.control.map.split(&range).len().max(1);
                    let read = ShardRead::History {
                        from,
                        through,
                        previous: prev_kv,
                        max_bytes,
                        encode,
                        pin,
                    };
                    let result = reads.begin(core, watcher, &range, read, fx);
                    self.read_done(core, reads, result, fx);
                }
                Action::Send { stream, responses } => fx.watch.push((stream, responses)),
                Action::Failed { stream, error } => {
                    fx.rare.push(Effect::FailedWatch(stream, error))
                }
                Action::Suspended { stream, state } => {
                    probe("a watch stream is suspended");
                    fx.rare.push(Effect::SuspendedWatch(stream, state));
                }
            }
        }
    }

    /// Removes a watcher from the shards that it was registered with. Watchers move with their
    /// ranges, so if the range map has changed since the registration, all cores are told.
    fn unregister(&mut self, core: &mut Core, watcher: WatcherId, fx: &mut Effects) {
        let owners = match self.registered.remove(&watcher) {
            Some(Registration { map_version, owners })
                if map_version == core.control.map.version() =>
            {
                owners
            }
            _ => core.all_cores().collect(),
        };
        for owner in owners {
            core.send(owner, Message::Unregister { watcher }, fx);
        }
    }

    /// Called when a leader steps down. Drops the hub's events above revision `at`, because they
    /// may become void.
    pub(super) fn drop_above(&mut self, at: Revision) {
        self.hub.drop_above(at);
    }

    /// Sends the events of applied writes to the cores whose clients watch the keys.
    pub(super) fn send_events(&mut self, core: &mut Core, fx: &mut Effects) {
        let mut per_core: Vec<Vec<MatchedEvent>> = Vec::new();
        for (to, matched) in core.turn.outgoing.events.drain(..) {
            let index = usize::from(to.0);
            if per_core.len() <= index {
                per_core.resize_with(index + 1, Vec::new);
            }
            per_core[index].push(matched);
        }
        for (to, events) in (0..).map(CoreId).zip(per_core) {
            if events.is_empty() {
                continue;
            }
            if to == core.id {
                self.matched(core, events);
            } else {
                core.post(to, Message::Events(events), fx);
            }
        }
    }
}
