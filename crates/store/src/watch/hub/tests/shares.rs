//! Clients that do not read must not affect other clients.

use super::*;

const STALLED: u64 = 1;
const HEALTHY: u64 = 2;

/// A hub with several clients. Each history read returns one event.
struct Clients {
    hub: Hub,
    now: Now,
    value_bytes: usize,
    /// Response bytes sent to each stream.
    sent_bytes: BTreeMap<StreamId, usize>,
    responses: Vec<Bytes>,
}

impl Clients {
    fn new() -> Clients {
        Clients::sharing(100_000)
    }

    fn sharing(responses_bytes_max: usize) -> Clients {
        let config = HubConfig {
            responses_bytes_max,
            history_bytes: 1000,
            watchers_max: 4000,
            ..HubConfig::default()
        };
        let now = Now { watermark: Revision(5), compacted: Revision(0), now_ms: 0 };
        let (sent_bytes, responses) = (BTreeMap::new(), Vec::new());
        Clients { hub: Hub::new(CoreId(0), config), now, value_bytes: 1000, sent_bytes, responses }
    }

    fn watch_from_the_first_revision(&mut self, client: u64, stream: u64) {
        self.input(stream, WatchInput::Open { client, owner: client });
        self.create(stream);
    }

    fn create(&mut self, stream: u64) {
        let create = pb::WatchCreateRequest { start_revision: 1, ..on("a") };
        let request_union = Some(RequestUnion::CreateRequest(create));
        self.input(stream, WatchInput::Request(pb::WatchRequest { request_union }));
    }

    fn input(&mut self, stream: u64, input: WatchInput) {
        let mut out = Vec::new();
        self.hub.input(StreamId(stream), input, &crate::auth::Store::default(), self.now, &mut out);
        self.hub.advance(self.now, &mut out);
        while let Some(action) = out.pop() {
            match action {
                Action::Suspended { .. } | Action::Failed { .. } => unreachable!("{action:?}"),
                Action::History { watcher, .. } => {
                    let events = vec![put("a", 5, &"x".repeat(self.value_bytes))];
                    self.hub.history(watcher, events, (Revision(6), 0), &mut out);
                }
                Action::Register { watcher, .. } => {
                    self.hub.registered(watcher, Vec::new(), &mut out);
                }
                Action::Send { stream, responses } => {
                    *self.sent_bytes.entry(stream).or_default() += responses.len_bytes();
                    self.responses.extend(responses.into_messages());
                }
                Action::Unregister { .. } => {}
            }
        }
    }

    fn has_history(&self, stream: u64) -> bool {
        self.sent_bytes.get(&StreamId(stream)).is_some_and(|bytes| *bytes > 1000)
    }
}

#[test]
fn a_client_that_does_not_read_leaves_half_of_the_memory_to_others() {
    let mut clients = Clients::new();
    for stream in 0..1000 {
        clients.watch_from_the_first_revision(STALLED, stream);
    }
    let bytes: usize = clients.responses.iter().map(Bytes::len).sum();
    assert!((40_000..90_000).contains(&bytes), "{bytes}");
    let served = |clients: &Clients| (0..1000).filter(|it| clients.has_history(*it)).count();
    assert!(served(&clients) < 60);

    clients.watch_from_the_first_revision(HEALTHY, 1000);
    assert!(clients.has_history(1000), "it must not wait for the other client");

    // Once the first client reads, all its watchers get their history.
    while served(&clients) < 1000 {
        let sent = std::mem::take(&mut clients.sent_bytes);
        clients.responses.clear();
        for (StreamId(stream), bytes) in sent.clone() {
            clients.input(stream, WatchInput::Sent { bytes });
        }
        assert!(!clients.sent_bytes.is_empty(), "the others still wait");
        for (stream, bytes) in sent {
            *clients.sent_bytes.entry(stream).or_default() += bytes;
        }
    }
}

#[test]
fn unread_responses_that_exceed_the_budget_borrow_and_delay_no_small_ones() {
    let mut clients = Clients::new();
    clients.hub.set_unused_memory_bytes(1_000_000);
    clients.value_bytes = 250_000;
    for client in 10..20 {
        clients.watch_from_the_first_revision(client, client);
    }
    let served = |clients: &Clients| (10..20).filter(|it| clients.has_history(*it)).count();
    assert_eq!(served(&clients), 2, "the budget and half of the unused memory");

    clients.value_bytes = 1000;
    clients.watch_from_the_first_revision(HEALTHY, 0);
    assert!(clients.has_history(0));

    clients.value_bytes = 250_000;
    clients.responses.clear();
    clients.input(10, WatchInput::Close);
    assert_eq!(served(&clients), 4, "the others have waited");
}

#[test]
fn an_owner_that_does_not_read_leaves_unused_memory_to_others() {
    let mut clients = Clients::new();
    clients.hub.set_unused_memory_bytes(1_000_000);
    clients.value_bytes = 200_000;
    for client in 10..50 {
        clients.input(client, WatchInput::Open { client, owner: STALLED });
        clients.create(client);
    }
    clients.watch_from_the_first_revision(HEALTHY, 0);
    assert!(clients.has_history(0));
}

#[test]
fn closed_streams_release_their_memory() {
    let mut clients = Clients::new();
    for stream in 0..100 {
        clients.watch_from_the_first_revision(STALLED, stream);
    }
    assert!(!clients.has_history(99));
    clients.responses.clear();
    for stream in 0..99 {
        clients.input(stream, WatchInput::Close);
        clients.responses.clear();
    }
    assert!(clients.has_history(99));
}

#[test]
fn a_client_may_use_only_two_thirds_of_the_watcher_limit() {
    let mut clients = Clients::new();
    clients.now.watermark = Revision(0);
    clients.watch_from_the_first_revision(STALLED, 1);
    (1..2767).for_each(|_| clients.create(1));
    let rejected = |clients: &Clients| {
        let responses = clients.responses.iter().map(|it| pb::WatchResponse::decode(it.clone()));
        responses.filter(|it| it.as_ref().is_ok_and(|it| it.cancel_reason == TOO_MANY)).count()
    };
    assert_eq!(rejected(&clients), 100);
    clients.watch_from_the_first_revision(HEALTHY, 2);
    assert_eq!(rejected(&clients), 100);
    clients.input(1, WatchInput::Close);
    assert_eq!(clients.hub.counts().watchers, 1);
    clients.watch_from_the_first_revision(STALLED, 1);
    assert_eq!(rejected(&clients), 100);
}

#[test]
fn many_clients_that_do_not_read_leave_memory_to_a_new_one() {
    let mut clients = Clients::sharing(1_000_000);
    for stream in 0..3000 {
        clients.watch_from_the_first_revision(10 + stream % 10, stream);
    }
    assert!(!clients.has_history(2999));
    clients.watch_from_the_first_revision(HEALTHY, 3000);
    assert!(clients.has_history(3000));
}

#[test]
fn an_owner_leaves_watchers_to_others_however_many_connections_it_has() {
    let mut clients = Clients::sharing(usize::MAX / 2);
    let mut fill = |client, owner| {
        let before = clients.hub.counts().watchers;
        clients.input(client, WatchInput::Open { client, owner });
        (0..2500).for_each(|_| clients.create(client));
        clients.hub.counts().watchers - before
    };
    assert_eq!((1..20).map(|client| fill(client, 1)).sum::<usize>(), 3001);
    assert_eq!(fill(20, 2), 667);
}

#[test]
fn watchers_of_a_stream_that_need_the_same_history_share_a_read() {
    let mut harness = Harness::at(9);
    let from = |start_revision| pb::WatchCreateRequest { start_revision, ..on("a") };
    // The first ones take all reads, so the others queue.
    let starts = [5; 18].into_iter().chain([6, 5]);
    starts.for_each(|start| harness.create(from(start)));
    let is_read = |action: &Action| matches!(action, Action::History { .. });
    harness.actions.retain(is_read);
    let (watcher, _) = harness.expect_history();
    harness.actions.clear();
    let events = vec![put("a", 5, "x")];
    harness.call(|hub, _, out| hub.history(watcher, events, (Revision(6), 0), out));
    for watch_id in [0, 16, 17] {
        let response = harness.response();
        assert_eq!((response.watch_id, revisions(&response)), (watch_id, vec![5]));
    }
    assert_eq!(harness.expect_history().1, Revision(6), "this one starts elsewhere");
    harness.assert_idle();
}

#[test]
fn a_stream_has_one_large_read_in_flight() {
    let mut harness = Harness::at(9);
    let large = "x".repeat(harness.hub.config().history_bytes / 2);
    let reply = |harness: &mut Harness, (watcher, from): (WatcherId, Revision)| {
        let events = vec![put("a", from.0, &large)];
        harness.call(|hub, _, out| hub.history(watcher, events, (from.next(), 0), out));
        let responses =
            harness.actions.iter().filter(|it| matches!(it, Action::Send { .. })).count();
        harness.actions.retain(|action| matches!(action, Action::History { .. }));
        responses
    };
    let create = |harness: &mut Harness| {
        harness.create(pb::WatchCreateRequest { start_revision: 6, ..on("a") });
        assert!(harness.response().created);
    };
    harness.create(pb::WatchCreateRequest { start_revision: 5, ..on("a") });
    harness.response();
    let first = harness.expect_history();
    assert_eq!(reply(&mut harness, first), 1);
    let second = harness.expect_history();
    (0..4).for_each(|_| create(&mut harness));
    harness.assert_idle();
    assert_eq!(reply(&mut harness, second), 4, "three others share it");
    harness.expect_history();
    harness.assert_idle();
}

#[test]
fn a_request_that_cannot_be_deferred_fails_its_stream() {
    let mut hub = Hub::new(CoreId(0), HubConfig { waiting_bytes_max: 0, ..HubConfig::default() });
    let stream = StreamId(1);
    let now = Now { watermark: Revision::FIRST, compacted: Revision::ZERO, now_ms: 0 };
    let mut input = |input| {
        let mut out = Vec::new();
        hub.input(stream, input, &auth::Store::default(), now, &mut out);
        out
    };
    let request = || WatchInput::Rejected("no".into());
    input(WatchInput::Open { client: 1, owner: 1 });
    assert!(matches!(input(request())[..], [Action::Send { .. }]));
    for _ in 0..DEFERRED_MAX {
        assert_eq!(input(request()), []);
    }
    assert_eq!(input(request()), [Action::Failed { stream, error: StreamError::TooManyRequests }]);
}

#[test]
fn a_client_that_reads_wakes_the_core_whose_watcher_waits_for_its_memory() {
    let config =
        || HubConfig { responses_bytes_max: 1000, history_bytes: 900, ..HubConfig::default() };
    let budgets = WatchBudgets::new(1000, 100, 2);
    let [mut holder, mut waiter] = [0, 1].map(|core| {
        let hub = Hub::sharing(CoreId(core), config(), &budgets);
        let mut harness = Harness { hub, ..Harness::at(5) };
        harness.input(WatchInput::Open { client: core.into(), owner: core.into() });
        harness.advance(5);
        harness
    });
    let read_all = |harness: &mut Harness| {
        harness.actions.clear();
        harness.input(WatchInput::Sent { bytes: harness.hub.streams[&S].waiting_bytes });
        let mut woken = Vec::new();
        harness.hub.wake_waiting(&mut woken);
        woken
    };
    let request = pb::WatchCreateRequest { key: "a".into(), ..<_>::default() };
    let watcher = holder.live(request.clone());
    holder.matched(&put("a", 6, &"v".repeat(100)), &[watcher]);
    holder.advance(6);

    waiter.create(pb::WatchCreateRequest { start_revision: 2, ..request });
    assert_eq!(read_all(&mut waiter), []);
    waiter.assert_idle();
    assert_eq!(read_all(&mut holder), [CoreId(1)]);
    waiter.advance(6);
    waiter.expect_history();
    assert_eq!(read_all(&mut holder), []);
}
