//! Transcript tests of a single stream. [`model`] has the randomized test.

use std::collections::VecDeque;

use bytes::Bytes;
use prost::Message as _;

use super::super::Event;
use super::*;
use crate::mvcc::{Value, VersionRef};
use crate::types::LeaseId;

mod grouping;
mod model;
mod outflow;
mod pin;
mod runs;
mod suspension;
mod transfer;

const S: StreamId = StreamId(7);

pub(super) fn put(key: &str, revision: i64, value: &str) -> Event {
    Event::put(&version(key, revision, value), None)
}

pub(super) fn version<'a>(key: &'a str, revision: i64, value: &'a str) -> VersionRef<'a> {
    let (key, value, at) = (key.as_bytes(), Value::Loaded(value.as_bytes()), Revision(revision));
    VersionRef { key, value, create: at, modified: at, sub: 0, version: 1, lease: LeaseId::NONE }
}

struct Harness {
    hub: Hub,
    now: Now,
    actions: VecDeque<Action>,
}

impl Harness {
    fn at(w: i64) -> Harness {
        Harness::with(w, HubConfig { cluster_id: 1, member_id: 2, ..HubConfig::default() })
    }

    fn with(w: i64, config: HubConfig) -> Harness {
        let mut hub = Hub::new(CoreId(3), config);
        hub.set_leader(3, 4);
        let now = Now { watermark: Revision(w), compacted: Revision(0), now_ms: 0 };
        let mut harness = Harness { hub, now, actions: VecDeque::new() };
        harness.input(WatchInput::Open(Connection::new(1, 1, None)));
        harness.sent(0, usize::MAX / 2);
        harness.advance(w);
        harness
    }

    fn sent(&mut self, bytes: usize, window_bytes: usize) {
        self.input(WatchInput::Sent { bytes, window_bytes });
    }

    fn call<T>(&mut self, f: impl FnOnce(&mut Hub, Now, &mut Vec<Action>) -> T) -> T {
        let mut out = Vec::new();
        let result = f(&mut self.hub, self.now, &mut out);
        self.actions.extend(out);
        result
    }

    fn input(&mut self, input: WatchInput) {
        self.call(|hub, now, out| hub.input(S, input, &crate::auth::Store::default(), now, out));
    }

    fn create(&mut self, request: pb::WatchCreateRequest) {
        let request_union = Some(RequestUnion::CreateRequest(request));
        self.input(WatchInput::Request(pb::WatchRequest { request_union }));
    }

    fn cancel(&mut self, watch_id: i64) {
        let cancel = pb::WatchCancelRequest { watch_id };
        let request_union = Some(RequestUnion::CancelRequest(cancel));
        self.input(WatchInput::Request(pb::WatchRequest { request_union }));
    }

    fn request_progress(&mut self) {
        let request_union = Some(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        self.input(WatchInput::Request(pb::WatchRequest { request_union }));
    }

    fn advance(&mut self, w: i64) {
        self.now.watermark = Revision(w);
        self.call(|hub, now, out| hub.advance(now, out));
        self.hub.update_pin(self.now.compacted, Pin::new);
    }

    fn matched(&mut self, event: &Event, watchers: &[WatcherId]) {
        let watchers = watchers.iter().map(|watcher| watcher.number).collect();
        self.hub.matched(vec![MatchedEvent { event: event.clone(), watchers }]);
    }

    /// Creates and registers a watcher that starts at the current revision.
    fn live(&mut self, request: pb::WatchCreateRequest) -> WatcherId {
        self.create(request);
        self.response();
        let watcher = self.expect_register();
        self.call(|hub, _, out| hub.registered(watcher, Vec::new(), out));
        watcher
    }

    fn action(&mut self) -> Action {
        self.actions.pop_front().expect("expected an action")
    }

    fn response(&mut self) -> pb::WatchResponse {
        match self.action() {
            Action::Send { stream, responses } => {
                assert_eq!(stream, S);
                let (bytes, others) = responses.split_first();
                if let Some(responses) = others {
                    self.actions.push_front(Action::Send { stream, responses });
                }
                pb::WatchResponse::decode(bytes).expect("well-formed")
            }
            other => panic!("not a response: {other:?}"),
        }
    }

    fn expect_register(&mut self) -> WatcherId {
        match self.action() {
            Action::Register { watcher, .. } => watcher,
            other => panic!("not a registration: {other:?}"),
        }
    }

    fn expect_history(&mut self) -> (WatcherId, Revision) {
        match self.action() {
            Action::History { watcher, from: (from, 0), .. } => (watcher, from),
            other => panic!("not a history read: {other:?}"),
        }
    }

    fn assert_idle(&self) {
        assert_eq!(self.actions, [], "expected no more actions");
    }
}

fn on(key: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.as_bytes().to_vec().into(),
        ..pb::WatchCreateRequest::default()
    }
}

fn header(revision: i64) -> Option<pb::ResponseHeader> {
    Some(pb::ResponseHeader { cluster_id: 1, member_id: 2, revision, raft_term: 4, leader_id: 3 })
}

fn revisions(response: &pb::WatchResponse) -> Vec<i64> {
    response.events.iter().map(|event| event.kv.as_ref().expect("kv is set").mod_revision).collect()
}

#[test]
fn a_watcher_is_created_receives_events_and_is_canceled() {
    let mut harness = Harness::at(5);
    harness.create(on("a"));
    let created =
        pb::WatchResponse { header: header(5), created: true, ..pb::WatchResponse::default() };
    assert_eq!(harness.response(), created);
    let Action::Register { watcher, range, from, prev_kv, .. } = harness.action() else {
        panic!("expected a registration")
    };
    assert_eq!((range, from, prev_kv), (KeyRange::single(b"a"), Revision(6), false));
    harness.call(|hub, _, out| hub.registered(watcher, Vec::new(), out));

    harness.matched(&put("a", 7, "x"), &[watcher]);
    harness.matched(&put("a", 6, "w"), &[watcher]);
    assert_eq!(harness.hub.awaits(), Some(Revision(6)));
    harness.assert_idle();
    harness.advance(6);
    let response = harness.response();
    assert_eq!(
        (response.header, &*response.events[0].kv.as_ref().unwrap().value),
        (header(6), &b"w"[..])
    );
    harness.advance(6);
    harness.assert_idle();
    harness.advance(9);
    assert_eq!(revisions(&harness.response()), [7]);

    harness.cancel(0);
    assert_eq!(harness.action(), Action::Unregister { watcher });
    let canceled =
        pb::WatchResponse { header: header(9), canceled: true, ..pb::WatchResponse::default() };
    assert_eq!(harness.response(), canceled);
    harness.cancel(0);
    harness.matched(&put("a", 10, "late"), &[watcher]);
    harness.advance(10);
    assert_eq!(harness.action(), Action::Unregister { watcher }, "a shard still has it");
    harness.assert_idle();
}

#[test]
fn automatic_ids_count_from_zero_and_skip_ids_in_use() {
    let mut harness = Harness::at(5);
    let mut ids = Vec::new();
    for watch_id in [1, 0, 0, -7, 0] {
        harness.create(pb::WatchCreateRequest { watch_id, ..on("a") });
        ids.push(harness.response().watch_id);
        harness.expect_register();
    }
    assert_eq!(ids, [1, 0, 2, -7, 3]);
    harness.cancel(2);
    assert_eq!(harness.response().watch_id, 2);
    harness.create(on("a"));
    assert_eq!(harness.response().watch_id, 4, "IDs are not reused");
}

#[test]
fn invalid_requests_get_etcds_errors_and_keep_the_stream_open() {
    let mut harness = Harness::at(5);
    harness.create(pb::WatchCreateRequest { watch_id: 3, ..on("a") });
    harness.response();
    harness.expect_register();
    let rejected = [
        (
            pb::WatchCreateRequest { start_revision: -1, ..on("a") },
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (
            pb::WatchCreateRequest { range_end: b"a".to_vec().into(), ..on("b") },
            "mvcc: watcher range is empty",
        ),
        (
            pb::WatchCreateRequest { range_end: b"b".to_vec().into(), ..on("b") },
            "mvcc: watcher range is empty",
        ),
        (
            pb::WatchCreateRequest { watch_id: 3, ..on("b") },
            "mvcc: duplicate watch ID provided on the WatchStream",
        ),
    ];
    for (request, reason) in rejected {
        harness.create(request);
        let expected = pb::WatchResponse {
            header: header(5),
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason: reason.to_owned(),
            ..pb::WatchResponse::default()
        };
        assert_eq!(harness.response(), expected);
        harness.assert_idle();
    }
    harness.input(WatchInput::Request(pb::WatchRequest::default()));
    harness.assert_idle();
    harness.create(pb::WatchCreateRequest { range_end: vec![0].into(), ..on("") });
    harness.response();
    let Action::Register { range, .. } = harness.action() else { panic!("expected Register") };
    assert_eq!(range, KeyRange::all(), "no key and range_end \\0 is everything");
}

#[test]
fn a_compacted_start_is_created_and_then_canceled_without_revision_or_reason() {
    let mut harness = Harness::at(9);
    harness.now.compacted = Revision(6);
    harness.create(pb::WatchCreateRequest { start_revision: 5, ..on("a") });
    assert!(harness.response().created);
    let canceled = pb::WatchResponse {
        header: header(0),
        canceled: true,
        compact_revision: 6,
        ..pb::WatchResponse::default()
    };
    assert_eq!(harness.response(), canceled);
    harness.assert_idle();
    harness.create(pb::WatchCreateRequest { start_revision: 6, ..on("a") });
    assert!(harness.response().created);
    assert_eq!(harness.expect_history().1, Revision(6), "the compacted revision itself is legal");
}

#[test]
fn a_compaction_that_a_shard_saw_first_cancels_the_watcher() {
    let mut harness = Harness::at(9);
    harness.create(pb::WatchCreateRequest { start_revision: 5, ..on("a") });
    harness.response();
    let (watcher, _) = harness.expect_history();
    harness.call(|hub, _, out| hub.compacted(watcher, Revision(8), out));
    assert_eq!(harness.response().compact_revision, 8);
    harness.assert_idle();
}

#[test]
fn a_registration_that_one_shard_finds_compacted_is_undone_in_the_others() {
    let mut harness = Harness::at(9);
    harness.create(on("a"));
    harness.response();
    let watcher = harness.expect_register();
    harness.call(|hub, _, out| hub.compacted(watcher, Revision(12), out));
    assert_eq!(harness.action(), Action::Unregister { watcher });
    assert_eq!(harness.response().compact_revision, 12);
}

#[test]
fn a_stream_without_watchers_has_no_progress() {
    let mut harness = Harness::at(5);
    harness.request_progress();
    harness.live(on("a"));
    harness.advance(6);
    harness.assert_idle();
}

#[test]
fn a_compacted_watcher_keeps_its_id_until_the_client_cancels_it() {
    let mut harness = Harness::at(9);
    harness.now.compacted = Revision(8);
    let own = pb::WatchCreateRequest { start_revision: 5, watch_id: 7, ..on("a") };
    harness.create(own.clone());
    assert!(harness.response().created);
    assert_eq!(harness.response().compact_revision, 8);

    harness.create(own.clone());
    assert_eq!(harness.response().cancel_reason, DUPLICATE_ID);
    harness.request_progress();
    harness.advance(9);
    harness.assert_idle();

    harness.cancel(7);
    assert!(harness.response().canceled);
    harness.create(pb::WatchCreateRequest { start_revision: 0, ..own });
    assert_eq!(harness.response().watch_id, 7);
}

#[test]
fn a_watcher_catches_up_in_chunks_then_registers_and_goes_live() {
    let mut harness = Harness::at(10);
    harness.create(pb::WatchCreateRequest { start_revision: 3, ..on("a") });
    assert!(harness.response().created);
    let (read, from) = harness.expect_history();
    assert_eq!(from, Revision(3));
    harness.call(|hub, _, out| hub.history(read, vec![put("a", 3, "")], (Revision(7), 0), out));
    let response = harness.response();
    assert_eq!((response.header, revisions(&response)), (header(6), vec![3]));
    let (read, from) = harness.expect_history();
    assert_eq!(from, Revision(7), "the first chunk was incomplete");
    harness.call(|hub, _, out| hub.history(read, vec![put("a", 8, "")], (Revision(11), 0), out));
    assert_eq!(revisions(&harness.response()), [8]);
    let watcher = harness.expect_register();

    // One shard has replied and is sending events. The other has not.
    harness.matched(&put("a", 12, ""), &[watcher]);
    harness.advance(12);
    harness.matched(&put("a", 14, ""), &[watcher]);
    harness.assert_idle();
    let had = vec![put("a", 11, ""), put("a", 13, "")];
    harness.call(|hub, _, out| hub.registered(watcher, had, out));
    assert_eq!([(); 2].map(|()| revisions(&harness.response())), [[11], [12]]);
    harness.advance(14);
    assert_eq!([(); 2].map(|()| revisions(&harness.response())), [[13], [14]]);
    harness.assert_idle();
}

/// APISIX and Cilium resume after the header's revision, and APISIX takes a repeated one for a restart.
#[test]
fn a_header_has_the_revision_through_which_its_watcher_has_all_events() {
    let mut harness = Harness::at(20);
    harness.create(pb::WatchCreateRequest { start_revision: 2, ..on("a") });
    harness.response();
    let (watcher, _) = harness.expect_history();
    let value = "v".repeat(600_000);
    let events = [2, 4, 6].map(|revision| put("a", revision, &value)).to_vec();
    harness.call(|hub, _, out| hub.history(watcher, events, (Revision(10), 0), out));
    assert_eq!([(); 2].map(|()| harness.response().header.expect("set").revision), [4, 9]);
}

#[test]
fn an_oversized_registration_falls_back_to_history() {
    let mut harness = Harness::at(10);
    harness.create(on("a"));
    harness.response();
    let watcher = harness.expect_register();
    harness.advance(20);
    harness.call(|hub, _, out| hub.too_far(watcher, out));
    assert_eq!(harness.action(), Action::Unregister { watcher });
    let (read, from) = harness.expect_history();
    assert_eq!(from, Revision(11));
    assert_ne!(read, watcher);
    // A reply for the stale watcher number is ignored, and that number is unregistered.
    harness.call(|hub, _, out| hub.registered(watcher, vec![put("a", 12, "")], out));
    assert_eq!(harness.action(), Action::Unregister { watcher });
    harness.assert_idle();
}

#[test]
fn an_oversized_registration_above_the_watermark_waits_for_it() {
    let mut harness = Harness::at(10);
    harness.create(on("a"));
    harness.response();
    let watcher = harness.expect_register();
    harness.call(|hub, _, out| hub.too_far(watcher, out));
    assert_eq!(harness.action(), Action::Unregister { watcher });
    assert_eq!(harness.hub.awaits(), Some(Revision(11)));
    harness.advance(10);
    harness.assert_idle();
    harness.advance(12);
    let (read, from) = harness.expect_history();
    assert_eq!(from, Revision(11));
    harness.call(|hub, _, out| hub.history(read, vec![put("a", 12, "")], (Revision(13), 0), out));
    assert_eq!(revisions(&harness.response()), [12]);

    // The epoch ends, which voids the events above the watermark.
    let watcher = harness.expect_register();
    harness.call(|hub, _, out| hub.too_far(watcher, out));
    assert_eq!(harness.action(), Action::Unregister { watcher });
    harness.hub.drop_above(Revision(12));
    harness.advance(12);
    assert_eq!(harness.expect_history().1, Revision(13));
}

#[test]
fn a_watcher_that_is_canceled_while_it_registers_leaves_nothing_behind() {
    let mut harness = Harness::at(10);
    harness.create(on("a"));
    harness.response();
    let watcher = harness.expect_register();
    harness.cancel(0);
    assert!(harness.response().canceled);
    harness.assert_idle();
    harness.call(|hub, _, out| hub.registered(watcher, Vec::new(), out));
    assert_eq!(harness.action(), Action::Unregister { watcher });
    harness.input(WatchInput::Close);
    harness.sent(1, 0);
    harness.create(on("a"));
    harness.assert_idle();
}

#[test]
fn a_future_start_revision_skips_earlier_events() {
    let mut harness = Harness::at(5);
    harness.create(pb::WatchCreateRequest { start_revision: 8, ..on("a") });
    assert_eq!(harness.response().header, header(5));
    let watcher = harness.expect_register();
    harness.call(|hub, _, out| hub.registered(watcher, Vec::new(), out));
    harness.request_progress();
    harness.matched(&put("a", 6, ""), &[watcher]);
    harness.advance(6);
    harness.assert_idle();
    harness.matched(&put("a", 8, ""), &[watcher]);
    harness.advance(8);
    assert_eq!(revisions(&harness.response()), [8]);
    harness.assert_idle();
    harness.request_progress();
    harness.advance(8);
    let progress = harness.response();
    assert_eq!((progress.watch_id, progress.header), (-1, header(8)));
}

#[test]
fn filters_and_prev_kv_apply_per_watcher() {
    let mut harness = Harness::at(5);
    let filter =
        |kind: FilterType| pb::WatchCreateRequest { filters: vec![kind as i32], ..on("a") };
    let no_put = harness.live(filter(FilterType::Noput));
    let no_delete = harness.live(filter(FilterType::Nodelete));
    let previous = harness.live(pb::WatchCreateRequest { prev_kv: true, ..on("a") });
    let all = [no_put, no_delete, previous];
    let old = version("a", 5, "old");
    let new = VersionRef { create: Revision(5), ..version("a", 6, "new") };
    harness.matched(&Event::put(&new, Some(&old)), &all);
    harness.advance(6);
    let response = harness.response();
    assert_eq!((response.watch_id, response.events[0].prev_kv.is_none()), (1, true));
    let response = harness.response();
    assert_eq!(response.watch_id, 2);
    assert_eq!(response.events[0].prev_kv.as_ref().map(|kv| kv.mod_revision), Some(5));
    harness.assert_idle();
    harness.matched(&Event::delete(b"a", Revision(7), 0, None), &all);
    harness.advance(7);
    assert_eq!([harness.response().watch_id, harness.response().watch_id], [0, 2]);
    harness.assert_idle();
}

#[test]
fn a_large_response_is_fragmented_only_on_request() {
    let config = HubConfig { max_request_bytes: 1000, ..HubConfig::default() };
    let mut harness = Harness::with(5, config);
    let limit = cored_proto::sizes::message_bytes(1000);
    let whole = harness.live(on("a"));
    let fragmented = harness.live(pb::WatchCreateRequest { fragment: true, ..on("a") });
    let value = "v".repeat(limit / 2 - 100);
    for sub in 0..5 {
        let version = VersionRef { sub, ..version("a", 6, &value) };
        harness.matched(&Event::put(&version, None), &[whole, fragmented]);
    }
    harness.advance(6);
    assert_eq!(harness.response().events.len(), 5);
    let mut counts = Vec::new();
    while !harness.actions.is_empty() {
        let response = harness.response();
        assert!(response.encoded_len() < limit, "{}", response.encoded_len());
        counts.push((response.events.len(), response.fragment));
    }
    assert_eq!(counts, [(2, true), (2, true), (1, false)]);
}

#[test]
fn progress_is_reported_once_after_all_earlier_events() {
    let mut harness = Harness::at(5);
    harness.request_progress();
    harness.advance(5);
    harness.assert_idle();
    let watcher = harness.live(on("a"));
    harness.create(pb::WatchCreateRequest { start_revision: 2, ..on("b") });
    harness.response();
    let (read, _) = harness.expect_history();
    harness.request_progress();
    harness.request_progress();
    harness.advance(5);
    harness.assert_idle();
    harness.matched(&put("a", 6, ""), &[watcher]);
    harness.call(|hub, _, out| hub.history(read, vec![put("b", 4, "")], (Revision(6), 0), out));
    harness.response();
    let second = harness.expect_register();
    harness.call(|hub, _, out| hub.registered(second, Vec::new(), out));
    harness.assert_idle();
    harness.advance(6);
    assert_eq!(revisions(&harness.response()), [6]);
    let progress = harness.response();
    let expected =
        pb::WatchResponse { header: header(6), watch_id: -1, ..pb::WatchResponse::default() };
    assert_eq!(progress, expected);
    harness.advance(7);
    harness.assert_idle();
}

#[test]
fn a_watcher_created_above_the_released_watermark_is_not_ahead_of_it() {
    let mut harness = Harness::at(5);
    harness.now.watermark = Revision(7);
    harness.create(on("a"));
    assert_eq!(harness.response().header, header(7));
    let watcher = harness.expect_register();
    harness.call(|hub, _, out| hub.registered(watcher, Vec::new(), out));
    harness.request_progress();
    harness.advance(6);
    harness.assert_idle();
    assert_eq!(harness.hub.awaits(), Some(Revision(7)));
    harness.advance(7);
    assert_eq!(harness.response().header, header(7));
}

#[test]
fn idle_watchers_get_periodic_progress_notifications() {
    let config = HubConfig { progress_notify_ms: 1000, ..HubConfig::default() };
    let mut harness = Harness::with(5, config);
    let period_ms = harness.hub.progress_period_ms(S);
    assert!((1000..=1100).contains(&period_ms));
    let notify = pb::WatchCreateRequest { progress_notify: true, ..on("a") };
    let busy = harness.live(notify.clone());
    harness.live(notify);
    harness.live(on("a"));
    harness.matched(&put("a", 6, ""), &[busy]);
    harness.advance(6);
    assert_eq!(harness.response().watch_id, 0);
    harness.now.now_ms = period_ms - 1;
    harness.advance(7);
    harness.assert_idle();
    harness.now.now_ms = period_ms;
    harness.advance(8);
    let progress = harness.response();
    assert_eq!((progress.watch_id, progress.header.map(|h| h.revision)), (1, Some(8)));
    harness.assert_idle();
    harness.now.now_ms = 2 * period_ms;
    harness.advance(8);
    assert_eq!([harness.response().watch_id, harness.response().watch_id], [0, 1]);
    harness.input(WatchInput::Close);
    harness.actions.clear();
    harness.now.now_ms = 9 * period_ms;
    harness.advance(8);
    harness.assert_idle();
}

#[test]
fn a_slow_client_stalls_and_then_catches_up() {
    let config = HubConfig { unread_bytes: 200, ..HubConfig::default() };
    let mut harness = Harness::with(5, config);
    let watcher = harness.live(on("a"));
    harness.sent(usize::MAX, 100);
    let value = "v".repeat(300);
    harness.matched(&put("a", 6, &value), &[watcher]);
    harness.advance(6);
    assert_eq!(revisions(&harness.response()), [6]);
    harness.matched(&put("a", 7, &value), &[watcher]);
    harness.matched(&put("a", 8, &value), &[watcher]);
    harness.advance(8);
    assert_eq!(harness.action(), Action::Unregister { watcher });
    harness.assert_idle();
    assert_eq!(harness.hub.counts(), Counts { streams: 1, watchers: 1, slow: 1, pending: 0 });
    harness.request_progress();
    harness.advance(9);
    harness.assert_idle();

    harness.sent(10, 0);
    harness.assert_idle();
    harness.sent(usize::MAX, 100);
    let (read, from) = harness.expect_history();
    assert_eq!(from, Revision(7));
    let missed = vec![put("a", 7, &value), put("a", 8, &value)];
    harness.call(|hub, _, out| hub.history(read, missed, (Revision(10), 0), out));
    assert_eq!(revisions(&harness.response()), [7], "the other one exceeds the window");
    harness.assert_idle();
    harness.sent(usize::MAX, 100);
    assert_eq!(harness.expect_history().1, Revision(8));
}

#[test]
fn concurrent_history_reads_are_limited() {
    let mut harness = Harness::at(50);
    for _ in 0..100 {
        harness.create(pb::WatchCreateRequest { start_revision: 2, ..on("a") });
    }
    let mut reads: VecDeque<WatcherId> = VecDeque::new();
    let take = |harness: &mut Harness, reads: &mut VecDeque<WatcherId>| {
        let more = harness.actions.drain(..).filter_map(|action| match action {
            Action::History { watcher, .. } => Some(watcher),
            _ => None,
        });
        reads.extend(more);
    };
    take(&mut harness, &mut reads);
    let mut most = reads.len();
    let mut done = 0;
    while let Some(read) = reads.pop_front() {
        // Cancel every third watcher first. Its reply must still let the next read start.
        if done % 3 == 0 {
            harness.cancel(done);
        }
        harness.call(|hub, _, out| hub.compacted(read, Revision(40), out));
        done += 1;
        take(&mut harness, &mut reads);
        most = most.max(reads.len());
    }
    assert!(most <= 16 && harness.hub.counts().slow == 0, "{:?}", harness.hub.counts());
}

#[test]
fn void_events_are_never_sent() {
    let mut harness = Harness::at(5);
    let watcher = harness.live(on("a"));
    harness.matched(&put("a", 6, "kept"), &[watcher]);
    harness.matched(&put("a", 7, "void"), &[watcher]);
    harness.hub.drop_above(Revision(6));
    harness.matched(&put("a", 7, "real"), &[watcher]);
    harness.advance(7);
    let values = [(); 2].map(|()| harness.response().events.remove(0).kv.expect("kv is set").value);
    assert_eq!(values, ["kept", "real"]);
    harness.assert_idle();
}

#[test]
fn an_event_missing_its_prev_kv_is_reread_from_history() {
    let mut harness = Harness::at(5);
    let plain = harness.live(on("a"));
    let with_previous = harness.live(pb::WatchCreateRequest { prev_kv: true, ..on("a") });
    let mut event = put("a", 6, "new");
    event.lacks_previous = true;
    harness.matched(&event, &[plain, with_previous]);
    harness.advance(6);
    assert_eq!(revisions(&harness.response()), [6], "this one does not need it");
    assert_eq!(harness.action(), Action::Unregister { watcher: with_previous });
    let (read, from) = harness.expect_history();
    assert_eq!(from, Revision(6));
    harness.call(|hub, _, out| hub.unreadable(read, StreamError::Corrupt, out));
    let progress = harness.response();
    assert_eq!((progress.watch_id, progress.header.expect("a header").revision), (0, 6));
    assert_eq!(harness.action(), Action::Unregister { watcher: plain });
    assert_eq!(harness.action(), Action::Failed { stream: S, error: StreamError::Corrupt });
    harness.assert_idle();
}
