//! Revisions that are sent in parts.

use cored_proto::authpb::{Permission, Role, User};
use cored_random::Random;

use super::*;
use crate::auth::{self, Principal};
use crate::redo::Auth;

/// A watcher of revision 5, which has `events`.
struct Transferred {
    harness: Harness,
    events: Vec<Event>,
    /// The most events that a read returns.
    read_events: usize,
    partial: Vec<u8>,
    responses: Vec<pb::WatchResponse>,
    failure: Option<StreamError>,
}

/// Every third event is a deletion.
fn events(values: &[usize], with_previous: bool) -> Vec<Event> {
    let event = |(sub, bytes): (u32, &usize)| {
        let value = "v".repeat(*bytes);
        let before = version("a", 4, &value);
        let before = with_previous.then_some(&before);
        if sub % 3 == 2 {
            return Event::delete(b"a", Revision(5), sub, before);
        }
        Event::put(&VersionRef { sub, create: Revision(4), ..version("a", 5, &value) }, before)
    };
    (0..).zip(values).map(event).collect()
}

impl Transferred {
    fn new(request: pb::WatchCreateRequest, events: Vec<Event>, read_events: usize) -> Transferred {
        let config = HubConfig { max_request_bytes: 0, unread_bytes: 200, ..HubConfig::default() };
        let mut harness = Harness::with(5, config);
        harness.sent(0, 0);
        harness.create(pb::WatchCreateRequest { start_revision: 5, watch_id: 300, ..request });
        harness.response();
        let responses = Vec::new();
        Transferred { harness, events, read_events, partial: Vec::new(), responses, failure: None }
    }

    /// Lets the client receive once. Returns how many bytes it gets.
    fn receive(&mut self, window_bytes: usize) -> usize {
        self.harness.sent(usize::MAX, window_bytes);
        let mut received_bytes = 0;
        loop {
            self.harness.advance(5);
            let Some(action) = self.harness.actions.pop_front() else { return received_bytes };
            match action {
                Action::History { watcher, from, .. } => {
                    let mut rest = self.events.iter().filter(|event| event.id() >= from).cloned();
                    let events = rest.by_ref().take(self.read_events).collect();
                    let next = rest.next().map_or((Revision(6), 0), |event| event.id());
                    self.harness.call(|hub, _, out| hub.history(watcher, events, next, out));
                }
                Action::Send { responses, .. } => {
                    received_bytes += responses.len_bytes();
                    self.add(responses);
                }
                Action::Failed { error, .. } => self.failure = Some(error),
                _ => {}
            }
        }
    }

    fn add(&mut self, run: MessageRun) {
        let part = run.part();
        assert_eq!(part.map_or(0, |part| part.offset as usize), self.partial.len());
        self.partial.extend(run.split_first().0);
        if part.is_none_or(|part| part.message_bytes as usize == self.partial.len()) {
            let message = std::mem::take(&mut self.partial);
            self.responses.push(pb::WatchResponse::decode(&message[..]).expect("well-formed"));
        }
    }
}

#[test]
fn any_revision_arrives_whole_through_any_window() {
    for seed in 0..100 {
        let mut random = Random::new(seed);
        let value_bytes = [10, 3000, 200_000][random.index(3)];
        let values = Vec::from_iter((0..=random.index(12)).map(|_| random.index(value_bytes)));
        let filter = [vec![], vec![FilterType::Noput as i32], vec![0, 1]][random.index(3)].clone();
        let (prev_kv, fragment) = (random.coin(), random.coin());
        let request =
            pb::WatchCreateRequest { prev_kv, fragment, filters: filter.clone(), ..on("a") };
        let all = events(&values, true);
        let mut watcher = Transferred::new(request, all.clone(), 1 + random.index(5));
        loop {
            let window_bytes = random.index(value_bytes);
            match watcher.receive(window_bytes) {
                0 => break,
                bytes => assert!(bytes <= 2 * (window_bytes + 400), "seed {seed}"),
            }
        }
        let wanted = all.iter().filter(|event| !filter.contains(&i32::from(event.delete)));
        let mut expected = bytes::BytesMut::new();
        wanted.for_each(|event| event.put_field(&mut expected, prev_kv));
        let expected = pb::WatchResponse::decode(expected).expect("well-formed").events;
        let responses = &watcher.responses;
        assert!(responses.iter().flat_map(|it| &it.events).eq(&expected), "seed {seed}");
        assert!(fragment || responses.len() <= 1);
        for (at, response) in responses.iter().enumerate() {
            assert_eq!((response.watch_id, response.fragment), (300, at + 1 < responses.len()));
            let fits = response.encoded_len() < cored_proto::sizes::message_bytes(0);
            assert!(fits || !fragment || response.events.len() == 1);
        }
        assert_eq!(watcher.harness.hub.sent_events(), expected.len() as u64, "seed {seed}");
    }
}

#[test]
fn requests_get_their_responses_after_the_last_part() {
    let mut watcher = Transferred::new(on("a"), events(&[5000; 4], false), 2);
    assert!(watcher.receive(1000) > 0);
    watcher.harness.cancel(300);
    watcher.harness.input(WatchInput::Rejected("no".into()));
    while watcher.receive(1000) > 0 {}
    let summary = |it: &pb::WatchResponse| (it.events.len(), it.watch_id);
    assert!(watcher.responses.iter().map(summary).eq([(4, 300), (0, 300), (0, NO_WATCH_ID)]));
}

#[test]
fn a_lost_permission_interrupts_only_a_message_of_its_own_watcher() {
    for readable in ["a", "b"] {
        let mut watcher = Transferred::new(on("a"), events(&[5000; 4], false), 2);
        watcher.harness.create(pb::WatchCreateRequest { watch_id: 7, ..on("b") });
        let ann = Principal { user: "ann".into(), revision: 2 };
        watcher.harness.input(WatchInput::Identified(ann));
        assert!(watcher.receive(1000) > 0);
        let key_permission = vec![Permission { key: readable.into(), ..Default::default() }];
        let roles = vec![("r".into(), Some(Role { name: "r".into(), key_permission }))];
        let user = User { name: "ann".into(), roles: vec!["r".into()], ..Default::default() };
        let users = vec![("ann".into(), Some(user))];
        let mut auth = auth::Store::default();
        auth.apply(&Auth { enabled: true, revision: 2, users, roles });
        watcher.harness.call(|hub, _, out| hub.check_access(&auth, out));
        while watcher.receive(1000) > 0 {}
        let summary = |it: &pb::WatchResponse| (it.watch_id, it.events.len(), it.canceled);
        let later = Vec::from_iter(watcher.responses[1..].iter().map(summary));
        if readable == "a" {
            assert_eq!((later, watcher.failure), (vec![(300, 4, false), (7, 0, true)], None));
        } else {
            assert_eq!((later, watcher.failure), (vec![], Some(StreamError::AccessChanged)));
        }
    }
}

#[test]
fn a_stream_fails_if_a_compaction_takes_the_previous_values_of_a_begun_response() {
    let request = pb::WatchCreateRequest { prev_kv: true, ..on("a") };
    let mut watcher = Transferred::new(request, events(&[5000; 4], true), 2);
    assert!(watcher.receive(7000) > 0);
    watcher.events = events(&[5000; 4], false);
    while watcher.receive(1000) > 0 {}
    assert_eq!((watcher.responses.len(), watcher.failure), (0, Some(StreamError::Compacted)));
}

#[test]
fn a_turn_reads_few_large_events() {
    let value = "v".repeat(1 << 20);
    let mut harness = Harness::at(1000);
    harness.create(pb::WatchCreateRequest { start_revision: 5, ..on("a") });
    harness.response();
    let mut reads = 0;
    while !harness.actions.is_empty() {
        let (watcher, from) = harness.expect_history();
        let events = vec![put("a", from.0, &value)];
        harness.call(|hub, _, out| hub.history(watcher, events, (from.next(), 0), out));
        harness.response();
        reads += 1;
    }
    assert_eq!(reads, 2);
    assert!(harness.hub.is_out_of_budget());
    harness.advance(1000);
    harness.expect_history();
}
