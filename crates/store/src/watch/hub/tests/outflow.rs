//! Streams that are not read must not affect other streams.

use std::rc::Rc;

use super::*;
use crate::pool::{Account, Budget, Pool};

const BUDGET_BYTES: usize = 4 << 20;

/// A hub with several connections, each of another owner. The history has 100 events of 1,000 bytes.
struct Clients {
    hub: Hub,
    pool: Pool,
    accounts: BTreeMap<u64, Rc<Account>>,
    responses: BTreeMap<u64, Vec<pb::WatchResponse>>,
}

impl Clients {
    fn new() -> Clients {
        let hub = Hub::new(CoreId(0), HubConfig::default());
        let pool = Pool::new(&Budget::new(BUDGET_BYTES, 1));
        Clients { hub, pool, accounts: BTreeMap::new(), responses: BTreeMap::new() }
    }

    fn open(&mut self, client: u64, stream: u64, window_bytes: usize) {
        let account =
            self.accounts.entry(client).or_insert_with(|| self.pool.account(client).into());
        let connection = Connection::new(client, client, Some(Rc::clone(account)));
        self.input(stream, WatchInput::Open(connection));
        self.input(stream, WatchInput::Sent { bytes: 0, window_bytes });
    }

    fn create(&mut self, stream: u64, start_revision: i64) {
        let create = pb::WatchCreateRequest { start_revision, ..on("a") };
        let request_union = Some(RequestUnion::CreateRequest(create));
        self.input(stream, WatchInput::Request(pb::WatchRequest { request_union }));
    }

    fn input(&mut self, stream: u64, input: WatchInput) {
        let now = Now { watermark: Revision(100), compacted: Revision(0), now_ms: 0 };
        let mut out = Vec::new();
        self.hub.input(StreamId(stream), input, &auth::Store::default(), now, &mut out);
        self.hub.advance(now, &mut out);
        while !out.is_empty() {
            match out.remove(0) {
                Action::History { watcher, from: (from, _), .. } => {
                    let events = (from.0..=100).map(|at| put("a", at, &"x".repeat(1000))).collect();
                    self.hub.history(watcher, events, (Revision(101), 0), &mut out);
                }
                Action::Register { watcher, .. } => self.hub.registered(watcher, vec![], &mut out),
                Action::Send { stream, responses } => {
                    let decode = |it| pb::WatchResponse::decode(it).expect("well-formed");
                    let all = self.responses.entry(stream.0).or_default();
                    all.extend(responses.into_messages().map(decode));
                }
                Action::Unregister { .. } => {}
                other => unreachable!("{other:?}"),
            }
        }
    }

    fn events(&self, stream: u64) -> Vec<i64> {
        self.responses[&stream].iter().flat_map(revisions).collect()
    }

    /// Reads a stream until it has all events.
    fn read_all(&mut self, stream: u64) {
        for _ in 0..100 {
            self.input(stream, WatchInput::Sent { bytes: usize::MAX, window_bytes: 20_000 });
        }
        assert_eq!(self.events(stream), Vec::from_iter(1..=100));
    }
}

#[test]
fn a_stream_that_is_not_read_holds_only_its_window() {
    let mut clients = Clients::new();
    clients.open(1, 1, 20_000);
    clients.create(1, 1);
    assert!((20..30).contains(&clients.events(1).len()));
    assert!(clients.pool.held() < 30_000 + HubConfig::UNREAD_BYTES);
    clients.read_all(1);
    clients.input(1, WatchInput::Close);
    assert_eq!(clients.pool.held(), 0);
}

#[test]
fn streams_with_huge_windows_that_are_not_read_block_no_other_stream() {
    let mut clients = Clients::new();
    for stream in 0..50 {
        clients.open(stream % 10, stream, usize::MAX / 2);
        clients.create(stream, 1);
    }
    assert!(clients.pool.held() <= BUDGET_BYTES, "{}", clients.pool.held());
    for (client, stream) in [(0, 100), (10, 101)] {
        clients.open(client, stream, 20_000);
        clients.create(stream, 1);
        clients.read_all(stream);
    }
}

#[test]
fn watchers_are_charged_to_their_connection() {
    let mut clients = Clients::new();
    let mut fill = |client| {
        let before = clients.hub.counts().watchers;
        clients.open(client, client, 0);
        for _ in 0..3000 {
            clients.create(client, 0);
            clients.input(client, WatchInput::Sent { bytes: usize::MAX, window_bytes: 0 });
        }
        assert_eq!(clients.responses[&client][2999].cancel_reason, TOO_MANY);
        (clients.hub.counts().watchers - before) / 100
    };
    assert_eq!([fill(1), fill(2)], [26, 8], "two thirds of what is left");
}

#[test]
fn the_unread_responses_of_a_failed_stream_stay_charged_until_it_is_closed() {
    let mut clients = Clients::new();
    clients.open(1, 1, 20_000);
    clients.create(1, 1);
    clients.hub.fail(StreamId(1), StreamError::Corrupt, &mut Vec::new());
    assert!(clients.pool.held() > 20_000);
    clients.input(1, WatchInput::Close);
    assert_eq!(clients.pool.held(), 0);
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
