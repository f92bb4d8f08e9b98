//! Randomized test of one hub with three shards and several clients, some of which read slowly or
//! not at all. The model is a list of all changes.
//!
//! Shards apply their part of a revision after a random delay, and their messages to the hub are
//! delayed too. The watermark trails what all shards have applied, and keys move between shards.
//! Each watcher must always have received a prefix of its events: in order, exactly once, in whole
//! revisions and with the right `prev_kv`. At the end it must have all of them.

use std::collections::VecDeque;
use std::ops::Range;

use cored_random::Random;

use super::super::super::{Event, Registry};
use super::*;
use crate::types::LeaseId;

const SHARDS: usize = 3;
const KEYS: u8 = 12;
const STREAMS: u64 = 4;

#[derive(Clone, PartialEq, Debug)]
struct Change {
    revision: i64,
    sub: u32,
    key: u8,
    /// `None` is a deletion.
    value: Option<Vec<u8>>,
    /// List index of the live version that it replaced.
    before: Option<usize>,
}

fn view<'a>(change: &'a Change, key: &'a [u8]) -> VersionRef<'a> {
    VersionRef {
        key,
        value: Value::Loaded(change.value.as_deref().unwrap_or_default()),
        create: Revision(change.revision),
        modified: Revision(change.revision),
        sub: change.sub,
        version: i64::from(change.value.is_some()),
        lease: LeaseId::NONE,
    }
}

fn event(all: &[Change], at: usize, prev_kv: bool) -> Event {
    let change = &all[at];
    let key = [change.key];
    let before = change.before.filter(|_| prev_kv).map(|before| view(&all[before], &key));
    match change.value {
        Some(_) => {
            // Only a key that existed before this revision has a previous value.
            let create = Revision(if change.before.is_some() { 1 } else { change.revision });
            Event::put(&VersionRef { create, ..view(change, &key) }, before.as_ref())
        }
        None => Event::delete(&key, Revision(change.revision), change.sub, before.as_ref()),
    }
}

#[derive(Clone)]
enum ToShard {
    Read { op: u64, range: KeyRange, from: i64, prev_kv: bool, kind: ReadKind },
    Unregister(WatcherId),
}

#[derive(Clone, Copy)]
enum ReadKind {
    Register(WatcherId),
    History { through: i64, max_bytes: usize },
}

enum ToHub {
    Events(MatchedEvent),
    Part { op: u64, part: Part },
}

enum Part {
    Events(Vec<Event>, i64),
    TooFar,
    Compacted(i64),
}

#[derive(Default)]
struct Shard {
    registry: Registry,
    /// Indexes of the changes still to apply, ascending.
    due: VecDeque<usize>,
    /// Indexes of the applied changes.
    applied: Vec<usize>,
    compacted: i64,
    inbox: VecDeque<ToShard>,
}

struct Gather {
    watcher: WatcherId,
    register: bool,
    missing: usize,
    events: Vec<Event>,
    through: i64,
    failed: Option<Part>,
}

/// The client's view of a watcher.
struct ClientWatcher {
    range: KeyRange,
    start: i64,
    request: pb::WatchCreateRequest,
    /// How many events were received.
    seen: usize,
    fragments: bool,
}

#[derive(Default)]
struct Client {
    open: bool,
    queue: VecDeque<MessageRun>,
    /// The parts that have been read of a message.
    partial: Vec<u8>,
    /// Create requests that have no `created` response yet.
    pending_creates: VecDeque<pb::WatchCreateRequest>,
    watching: BTreeMap<i64, ClientWatcher>,
    /// IDs of compacted watchers that the client has not canceled yet.
    compacted_ids: BTreeSet<i64>,
    /// All IDs that the client has canceled.
    canceled: BTreeSet<i64>,
}

struct World {
    random: Random,
    all: Vec<Change>,
    /// Index of each key's latest version.
    latest: BTreeMap<u8, usize>,
    counter: i64,
    w: i64,
    compacted: i64,
    hub_compacted: i64,
    owner: Vec<usize>,
    shards: Vec<Shard>,
    to_hub: Vec<VecDeque<ToHub>>,
    gathers: BTreeMap<u64, Gather>,
    next_op: u64,
    hub: Hub,
    clients: BTreeMap<StreamId, Client>,
    next_stream: u64,
    delivered: usize,
    compactions: usize,
    stalls: usize,
    progress: usize,
    history_bytes: Range<usize>,
}

impl World {
    fn new(seed: u64) -> World {
        let config = HubConfig {
            unread_bytes: 600,
            history_bytes: 200,
            progress_notify_ms: 1000,
            max_request_bytes: 100,
            ..HubConfig::default()
        };
        World {
            random: Random::new(seed),
            all: Vec::new(),
            latest: BTreeMap::new(),
            counter: 1,
            w: 1,
            compacted: 0,
            hub_compacted: 0,
            owner: (0..usize::from(KEYS)).map(|key| key % SHARDS).collect(),
            shards: (0..SHARDS).map(|_| Shard::default()).collect(),
            to_hub: (0..SHARDS).map(|_| VecDeque::new()).collect(),
            gathers: BTreeMap::new(),
            next_op: 0,
            hub: Hub::new(CoreId(0), config),
            clients: BTreeMap::new(),
            next_stream: 0,
            delivered: 0,
            compactions: 0,
            stalls: 0,
            progress: 0,
            history_bytes: 1..201,
        }
    }

    /// Writes one to three keys at the next revision.
    fn write(&mut self) {
        self.counter += 1;
        let mut keys: Vec<u8> =
            (0..1 + self.random.below(3)).map(|_| self.random.below(KEYS.into()) as u8).collect();
        keys.sort_unstable();
        keys.dedup();
        for (sub, key) in (0..).zip(keys) {
            let before = self.latest.get(&key).copied();
            let before = before.filter(|at| self.all[*at].value.is_some());
            let delete = before.is_some() && self.random.one_in(3);
            let value = (!delete).then(|| vec![b'v'; self.random.below(60) as usize]);
            let at = self.all.len();
            self.all.push(Change { revision: self.counter, sub, key, value, before });
            self.latest.insert(key, at);
            self.shards[self.owner[usize::from(key)]].due.push_back(at);
        }
    }

    fn apply(&mut self, shard: usize) {
        let Some(at) = self.shards[shard].due.pop_front() else { return };
        let key = [self.all[at].key];
        let mut matching = Vec::new();
        self.shards[shard].registry.matching(&key, &mut matching);
        if !matching.is_empty() {
            let prev_kv = matching.iter().any(|(_, prev_kv)| *prev_kv);
            let watchers = matching.iter().map(|(watcher, _)| watcher.number).collect();
            let matched = MatchedEvent { event: event(&self.all, at, prev_kv), watchers };
            self.to_hub[shard].push_back(ToHub::Events(matched));
        }
        // Keep `applied` sorted: a key that moved to this shard may have brought newer changes.
        let applied = &mut self.shards[shard].applied;
        let place = applied.partition_point(|other| *other < at);
        applied.insert(place, at);
    }

    /// Advances the watermark, at most to the revision that all shards have fully applied.
    fn publish(&mut self) {
        let due = self.shards.iter().filter_map(|shard| shard.due.front());
        let covered = due.map(|at| self.all[*at].revision - 1).min().unwrap_or(self.counter);
        self.w += self.random.below((covered - self.w + 1) as u64) as i64;
    }

    /// A shard handles one message.
    fn serve(&mut self, shard: usize) {
        let Some(message) = self.shards[shard].inbox.pop_front() else { return };
        match message {
            ToShard::Unregister(watcher) => self.shards[shard].registry.remove(watcher),
            ToShard::Read { op, range, from, prev_kv, kind } => {
                let part = self.read(shard, &range, from, prev_kv, kind);
                self.to_hub[shard].push_back(ToHub::Part { op, part });
            }
        }
    }

    fn read(
        &mut self,
        shard: usize,
        range: &KeyRange,
        from: i64,
        prev_kv: bool,
        kind: ReadKind,
    ) -> Part {
        let (through, max_bytes) = match kind {
            ReadKind::Register(_) => (i64::MAX, 1000),
            ReadKind::History { through, max_bytes } => (through, max_bytes),
        };
        if from < self.shards[shard].compacted {
            return Part::Compacted(self.shards[shard].compacted);
        }
        let (mut events, mut bytes, mut until) = (Vec::<Event>::new(), 0, through);
        for &at in &self.shards[shard].applied {
            let change = &self.all[at];
            if !(from..=through).contains(&change.revision) || !range.contains(&[change.key]) {
                continue;
            }
            let begins = events.last().is_none_or(|last| last.revision.0 != change.revision);
            if begins && bytes > max_bytes {
                until = change.revision - 1;
                break;
            }
            let event = event(&self.all, at, prev_kv);
            bytes += event.bytes();
            events.push(event);
        }
        if let ReadKind::Register(watcher) = kind {
            if until < through {
                return Part::TooFar;
            }
            // Each shard adds only the keys that it owns.
            for key in 0..KEYS {
                let own = KeyRange { start: vec![key], end: Some(vec![key + 1]) };
                if self.owner[usize::from(key)] == shard
                    && let Some(own) = own.intersect(range)
                {
                    self.shards[shard].registry.add(watcher, own, prev_kv);
                }
            }
        }
        Part::Events(events, until)
    }

    /// Moves a key with its history and watchers to another shard, if none of its changes is in
    /// flight.
    fn move_key(&mut self) {
        let key = self.random.below(KEYS.into()) as u8;
        let (from, to) = (self.owner[usize::from(key)], self.random.below(SHARDS as u64) as usize);
        let in_flight = self.shards[from].due.iter().any(|at| self.all[*at].key == key);
        // The engine retries reads of a moving key. Here the move waits for the reads instead.
        let busy = self.shards.iter().any(|shard| !shard.inbox.is_empty());
        if in_flight || busy || from == to {
            return;
        }
        self.owner[usize::from(key)] = to;
        let range = KeyRange { start: vec![key], end: Some(vec![key + 1]) };
        let chunks = self.shards[from].registry.export(&range);
        self.shards[to].registry.import(chunks);
        let (moving, staying) = std::mem::take(&mut self.shards[from].applied)
            .into_iter()
            .partition::<Vec<_>, _>(|at| self.all[*at].key == key);
        self.shards[from].applied = staying;
        self.shards[to].applied.extend(moving);
        self.shards[to].applied.sort_unstable();
    }

    /// Occasionally compacts. The shards and the hub learn of it later, in any order.
    fn compact(&mut self) {
        if self.random.one_in(8) {
            self.compacted += self.random.below((self.w - self.compacted + 1) as u64) as i64 / 2;
        }
        match self.random.below(SHARDS as u64 + 1) as usize {
            SHARDS => self.hub_compacted = self.compacted,
            shard => self.shards[shard].compacted = self.compacted,
        }
    }

    fn now(&self, w: i64, now_ms: u64) -> Now {
        Now { watermark: Revision(w), compacted: Revision(self.hub_compacted), now_ms }
    }

    /// One turn of the hub's core.
    fn turn(&mut self, now_ms: u64) {
        // Load the watermark before draining the queues (R11). Writes can happen in between.
        let w = self.w;
        if self.random.one_in(2) {
            self.write();
            let shard = self.random.below(SHARDS as u64) as usize;
            self.apply(shard);
            self.publish();
        }
        let mut out = Vec::new();
        self.deliver(&mut out);
        self.execute(&mut out, w);
        for _ in 0..self.random.below(3) {
            self.client(now_ms, &mut out);
            self.execute(&mut out, w);
        }
        self.hub.advance(self.now(w, now_ms), &mut out);
        self.execute(&mut out, w);
    }

    fn deliver(&mut self, out: &mut Vec<Action>) {
        for shard in 0..SHARDS {
            while let Some(message) = self.to_hub[shard].pop_front() {
                match message {
                    ToHub::Events(matched) => self.hub.matched(vec![matched]),
                    ToHub::Part { op, part } => self.part(op, part, out),
                }
            }
        }
    }

    fn part(&mut self, op: u64, part: Part, out: &mut Vec<Action>) {
        let gather = self.gathers.get_mut(&op).expect("each part is requested once");
        gather.missing -= 1;
        match part {
            Part::Events(events, through) => {
                gather.events.extend(events);
                gather.through = gather.through.min(through);
            }
            Part::TooFar if matches!(gather.failed, Some(Part::Compacted(_))) => {}
            failed => gather.failed = Some(failed),
        }
        if gather.missing > 0 {
            return;
        }
        let mut gather = self.gathers.remove(&op).expect("just looked up");
        gather.events.sort_by_key(Event::id);
        match gather.failed {
            Some(Part::Compacted(at)) => self.hub.compacted(gather.watcher, Revision(at), out),
            Some(_) => self.hub.too_far(gather.watcher, out),
            None if gather.register => self.hub.registered(gather.watcher, gather.events, out),
            None => {
                let next = (Revision(gather.through + 1), 0);
                self.hub.history(gather.watcher, gather.events, next, out);
            }
        }
    }

    fn execute(&mut self, out: &mut Vec<Action>, w: i64) {
        for action in std::mem::take(out) {
            match action {
                Action::Send { stream, responses } => self.send(stream, responses),
                Action::Suspended { .. } | Action::Failed { .. } => unreachable!("{action:?}"),
                Action::Unregister { watcher } => {
                    self.stalls += 1;
                    for shard in &mut self.shards {
                        shard.inbox.push_back(ToShard::Unregister(watcher));
                    }
                }
                Action::Register { watcher, range, from, prev_kv, .. } => {
                    self.read_from_shards(
                        watcher,
                        range,
                        from,
                        prev_kv,
                        ReadKind::Register(watcher),
                    );
                }
                Action::History { watcher, range, from: (from, _), prev_kv, max_bytes, .. } => {
                    assert!(self.history_bytes.contains(&max_bytes));
                    let kind = ReadKind::History { through: w, max_bytes };
                    self.read_from_shards(watcher, range, from, prev_kv, kind);
                }
            }
        }
    }

    fn read_from_shards(
        &mut self,
        watcher: WatcherId,
        range: KeyRange,
        from: Revision,
        prev_kv: bool,
        kind: ReadKind,
    ) {
        let op = self.next_op;
        self.next_op += 1;
        self.gathers.insert(
            op,
            Gather {
                watcher,
                register: matches!(kind, ReadKind::Register(_)),
                missing: SHARDS,
                events: Vec::new(),
                through: i64::MAX,
                failed: None,
            },
        );
        for shard in &mut self.shards {
            let range = range.clone();
            shard.inbox.push_back(ToShard::Read { op, range, from: from.0, prev_kv, kind });
        }
    }

    fn send(&mut self, stream: StreamId, responses: MessageRun) {
        let client = self.clients.get_mut(&stream).expect("the stream was opened");
        assert!(client.open, "a response on a closed stream");
        client.queue.push_back(responses);
        let waiting: usize = client.queue.iter().map(MessageRun::memory_bytes).sum();
        assert!(waiting < 40_000, "{waiting} bytes wait for a client");
    }

    /// Performs a random action for one client.
    fn client(&mut self, now_ms: u64, out: &mut Vec<Action>) {
        let now = self.now(self.w, now_ms);
        let open = self.clients.iter().filter(|(_, client)| client.open).count() as u64;
        if open < STREAMS || self.random.one_in(200) {
            let id = StreamId(self.next_stream);
            self.next_stream += 1;
            self.clients.insert(id, Client { open: true, ..Client::default() });
            return self.hub.input(
                id,
                WatchInput::Open(Connection::new(id.0 / 2, id.0 / 4, None)),
                &auth::Store::default(),
                now,
                out,
            );
        }
        let nth = self.random.below(open) as usize;
        let mut ids = self.clients.iter().filter(|(_, client)| client.open).map(|(id, _)| *id);
        let id = ids.nth(nth).expect("counted");
        let roll = self.random.below(20);
        let client = self.clients.get_mut(&id).expect("just looked up");
        let waiting: usize = client.queue.iter().map(MessageRun::memory_bytes).sum();
        let union = match roll {
            // The transport stops reading the requests of a client that does not read.
            0..6 if waiting > 1_000 => return,
            0..3 if client.watching.len() < 6 => {
                let request = create(&mut self.random, self.w);
                client.pending_creates.push_back(request.clone());
                RequestUnion::CreateRequest(request)
            }
            3 => {
                // etcd's client also cancels compacted watchers.
                let compacted_id = client.compacted_ids.first().copied();
                let watch_id = compacted_id.unwrap_or_else(|| self.random.below(8) as i64);
                client.canceled.insert(watch_id);
                RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id })
            }
            4 => RequestUnion::ProgressRequest(pb::WatchProgressRequest {}),
            5 if self.random.one_in(20) => {
                client.open = false;
                return self.hub.input(id, WatchInput::Close, &auth::Store::default(), now, out);
            }
            // Odd streams read slowly.
            _ if id.0 % 2 == 1 && !self.random.one_in(6) => return,
            _ => {
                self.read_response(id, now, out);
                return self.read_response(id, now, out);
            }
        };
        let request = pb::WatchRequest { request_union: Some(union) };
        self.hub.input(id, WatchInput::Request(request), &auth::Store::default(), now, out);
    }

    fn read_response(&mut self, id: StreamId, now: Now, out: &mut Vec<Action>) {
        let client = self.clients.get_mut(&id).expect("known");
        let Some(run) = client.queue.pop_front() else { return };
        let sent = WatchInput::Sent { bytes: run.memory_bytes(), window_bytes: 0 };
        self.hub.input(id, sent, &auth::Store::default(), now, out);
        let part = run.part();
        assert_eq!(part.map_or(0, |part| part.offset as usize), client.partial.len());
        for bytes in run.into_messages() {
            let partial = &mut self.clients.get_mut(&id).expect("known").partial;
            partial.extend(bytes);
            if part.is_none_or(|part| part.message_bytes as usize == partial.len()) {
                let response = pb::WatchResponse::decode(&std::mem::take(partial)[..]);
                self.check(id, &response.expect("well-formed"));
            }
        }
    }

    /// Checks one response against the model.
    fn check(&mut self, id: StreamId, response: &pb::WatchResponse) {
        let revision = response.header.as_ref().expect("header is set").revision;
        assert!(revision <= self.w, "a header above the watermark");
        let client = self.clients.get_mut(&id).expect("known");
        if response.created {
            let request = client.pending_creates.pop_front().expect("a create request is pending");
            if response.canceled {
                assert!(response.watch_id == -1 && !response.cancel_reason.is_empty());
                return;
            }
            let start = match request.start_revision {
                0 => revision + 1,
                start => start,
            };
            let range = KeyRange::from_request(&request.key, &request.range_end);
            let watching = ClientWatcher { range, start, request, seen: 0, fragments: false };
            let before = client.watching.insert(response.watch_id, watching);
            assert!(before.is_none(), "duplicate watch ID");
        } else if response.canceled && client.compacted_ids.remove(&response.watch_id) {
            assert_eq!(response.compact_revision, 0, "the compaction is reported only once");
        } else if response.canceled {
            let gone = client.watching.remove(&response.watch_id).expect("known to the client");
            if response.compact_revision > 0 {
                self.compactions += 1;
                client.compacted_ids.insert(response.watch_id);
                assert_eq!(revision, 0);
                let next = gone.next(&self.all);
                assert!(next < response.compact_revision, "it could still have been served");
            } else {
                assert!(client.canceled.contains(&response.watch_id), "unrequested cancellation");
            }
        } else if response.events.is_empty() {
            self.progress += 1;
            for (watch_id, watching) in &client.watching {
                if response.watch_id == -1 || response.watch_id == *watch_id {
                    let missing = watching.expected(&self.all).nth(watching.seen);
                    assert!(
                        missing.is_none_or(|at| self.all[at].revision > revision),
                        "progress to {revision} ahead of {:?}",
                        missing.map(|at| &self.all[at])
                    );
                }
            }
        } else {
            let watching = client.watching.get_mut(&response.watch_id).expect("created first");
            self.delivered += response.events.len();
            watching.check_events(&self.all, response, revision);
        }
    }

    /// Runs without new writes until all messages are handled and every client has read all
    /// responses.
    fn settle(&mut self, mut now_ms: u64) {
        for _ in 0..100_000 {
            for shard in 0..SHARDS {
                while !self.shards[shard].due.is_empty() {
                    self.apply(shard);
                }
                while !self.shards[shard].inbox.is_empty() {
                    self.serve(shard);
                }
                self.shards[shard].compacted = self.compacted;
            }
            (self.w, self.hub_compacted) = (self.counter, self.compacted);
            let mut out = Vec::new();
            let open = self.clients.iter().filter(|(_, client)| client.open);
            let ids: Vec<StreamId> = open.map(|(id, _)| *id).collect();
            let now = self.now(self.w, now_ms);
            for id in ids {
                while !self.clients[&id].queue.is_empty() {
                    self.read_response(id, now, &mut out);
                }
            }
            self.execute(&mut out, self.w);
            self.deliver(&mut out);
            self.hub.advance(self.now(self.w, now_ms), &mut out);
            now_ms += 1;
            let quiet = out.is_empty()
                && self.gathers.is_empty()
                && self.shards.iter().all(|shard| shard.inbox.is_empty())
                && self.clients.values().all(|client| !client.open || client.queue.is_empty());
            self.execute(&mut out, self.w);
            if quiet {
                return self.check_end();
            }
        }
        panic!("the messages never settled");
    }

    fn check_end(&mut self) {
        let mut live = BTreeSet::new();
        for client in self.clients.values().filter(|client| client.open) {
            assert!(client.pending_creates.is_empty(), "a request got no response");
            for watching in client.watching.values() {
                assert!(!watching.fragments, "the last fragment is missing");
                let rest = watching.expected(&self.all).nth(watching.seen);
                assert_eq!(rest.map(|at| &self.all[at]), None, "it was never sent");
            }
            live.extend(client.watching.values().map(|watching| watching.start));
        }
        let counts = self.hub.counts();
        assert_eq!((counts.slow, counts.pending), (0, 0));
        let open = self.clients.values().filter(|client| client.open);
        let watchers: usize =
            open.map(|client| client.watching.len() + client.compacted_ids.len()).sum();
        assert_eq!(counts.watchers, watchers);
        let most = self.shards.iter_mut().map(|shard| shard.registry.len()).max().unwrap_or(0);
        assert!(most <= watchers, "{most} are registered, {watchers} are watching");
    }
}

impl ClientWatcher {
    /// Indexes of all changes that this watcher should see, in order.
    fn expected<'a>(&'a self, all: &'a [Change]) -> impl Iterator<Item = usize> + 'a {
        let filters = &self.request.filters;
        let (no_put, no_delete) = (filters.contains(&0), filters.contains(&1));
        (0..all.len()).filter(move |&at| {
            let change = &all[at];
            change.revision >= self.start
                && self.range.contains(&[change.key])
                && !(if change.value.is_some() { no_put } else { no_delete })
        })
    }

    /// The revision after the last one that it has received.
    fn next(&self, all: &[Change]) -> i64 {
        let last = self.seen.checked_sub(1).and_then(|last| self.expected(all).nth(last));
        last.map_or(self.start, |at| all[at].revision + 1)
    }

    fn check_events(&mut self, all: &[Change], response: &pb::WatchResponse, revision: i64) {
        let expected: Vec<usize> =
            self.expected(all).skip(self.seen).take(response.events.len() + 1).collect();
        assert!(expected.len() >= response.events.len(), "more events than expected");
        for (found, &at) in response.events.iter().zip(&expected) {
            let kv = found.kv.as_ref().expect("kv is set");
            let change = &all[at];
            assert_eq!((kv.mod_revision, &kv.key[..]), (change.revision, &[change.key][..]));
            assert_eq!(found.r#type == 1, change.value.is_none());
            assert_eq!(&kv.value[..], change.value.as_deref().unwrap_or_default());
            let before = change.before.filter(|_| self.request.prev_kv);
            let prev = found.prev_kv.as_ref().map(|prev| prev.mod_revision);
            assert_eq!(prev, before.map(|before| all[before].revision));
        }
        let last = all[expected[response.events.len() - 1]].revision;
        assert!(last <= revision, "an event above the header");
        let next = expected.get(response.events.len()).map(|at| all[*at].revision);
        assert!(response.fragment || next != Some(last), "half of revision {last}");
        assert!(!response.fragment || self.request.fragment, "unrequested fragment");
        self.fragments = response.fragment;
        self.seen += response.events.len();
    }
}

fn create(random: &mut Random, w: i64) -> pb::WatchCreateRequest {
    let key = random.below(KEYS.into()) as u8;
    let range_end = match random.below(3) {
        0 => vec![],
        1 => vec![0],
        _ => vec![key + random.below(5) as u8],
    };
    let start_revision = match random.below(6) {
        0 => w + random.below(8) as i64,
        1 | 2 => random.below(w as u64 + 1) as i64,
        3 if random.one_in(5) => -1,
        _ => 0,
    };
    pb::WatchCreateRequest {
        // Key 0 means the same as an empty key.
        key: vec![key].into(),
        range_end: range_end.into(),
        start_revision,
        progress_notify: random.one_in(2),
        filters: if random.one_in(4) { vec![random.below(2) as i32] } else { vec![] },
        prev_kv: random.one_in(2),
        watch_id: if random.one_in(3) { random.below(8) as i64 } else { 0 },
        fragment: random.one_in(3),
    }
}

#[test]
fn every_watcher_receives_exactly_its_events() {
    let (mut delivered, mut compactions, mut progress, mut stalls) = (0, 0, 0, 0);
    for seed in 0..60 {
        let mut world = World::new(seed);
        let pace = 1 + world.random.below(4);
        for step in 0..1_500 {
            for _ in 0..world.random.below(pace) {
                world.write();
            }
            for shard in 0..SHARDS {
                for _ in 0..world.random.below(3) {
                    world.apply(shard);
                    world.serve(shard);
                }
            }
            world.publish();
            match world.random.below(12) {
                0 => world.compact(),
                1 => world.move_key(),
                _ => world.turn(step * 10),
            }
        }
        world.settle(1_500 * 10);
        delivered += world.delivered;
        compactions += world.compactions;
        progress += world.progress;
        stalls += world.stalls;
    }
    // Check that the random runs covered each case often enough.
    assert!(delivered > 50_000, "{delivered} events");
    assert!(compactions > 100, "{compactions} canceled by compactions");
    assert!(progress > 150, "{progress} progress notifications");
    assert!(stalls > 500, "{stalls} unregistered");
}
