//! The clients of watch streams, the moves of streams between cores, and the checks of all streams
//! once the cluster is idle.

use std::collections::BTreeMap;

use bytes::Bytes;
use cored_engine::Input;
use cored_proto::etcdserverpb as pb;
use cored_store::auth::ROOT;
use cored_store::tenants::Kind;
use cored_store::types::Revision;
use cored_store::watch::{
    Connection, Counts, MessageRun, StreamError, StreamId, SuspendedStream, WatchInput,
};
use pb::watch_request::RequestUnion;

use super::finish::EarlyStop;
use super::{CoreIndex, World};
use crate::client;
use crate::member::{Member, Phase};
use crate::stream_checker::StreamRequest;
use crate::trace::{Actor, Brief};
use crate::users::Users;
use crate::violation::{Violation, expect_equal};

/// More open streams, or more watchers on one, would cost time without adding new cases.
const STREAMS_MAX: usize = 8;
const WATCHERS_MAX: usize = 3;

/// A client sends no further request while this many on its stream have no response.
const PENDING_MAX: usize = 12;

/// The streams whose IDs are multiples of this have slow clients.
const SLOW_EVERY: u64 = 3;

#[derive(Clone, Copy)]
pub(super) struct Stream {
    /// The core that serves it.
    pub(super) place: CoreIndex,
    /// Whether the server has authorized its user with users that have changed since.
    is_forbidden: bool,
    /// Whether it is about to move to another core, and accepts no requests.
    is_suspending: bool,
}

impl World {
    /// Opens or closes a stream, or sends a few requests on one, which may then move.
    pub(super) fn watcher_acts(&mut self) {
        let count = self.streams.len();
        let is_new = count < STREAMS_MAX && self.random.index(count + 1) < 2;
        let id = if is_new {
            self.open_stream()
        } else {
            *self.streams.keys().nth(self.random.index(count)).expect("an index below the length")
        };
        if self.streams[&id].is_suspending {
            return;
        }
        if !is_new && self.random.one_in(5) {
            self.send_on_stream(id, WatchInput::Close);
            return self.forget_stream(id);
        }
        for _ in 0..self.random.below(4) {
            self.send_any_watch_request(id);
            // A request may find the stream with part of its backlog read.
            if let Some(at) = self.unreceived.iter().position(|(_, of, _)| of.0 == id)
                && self.random.coin()
            {
                self.receive_watch_response(at);
            }
        }
        if self.random.one_in(3) {
            self.send_on_stream(id, WatchInput::Suspend);
            self.streams.entry(id).and_modify(|stream| stream.is_suspending = true);
        }
    }

    fn open_stream(&mut self) -> u64 {
        let id = self.next;
        self.next += 1;
        let place = self.any_core();
        let has_auth = self.members[place.0].cores[place.1].engine.control().auth.is_enabled();
        let is_forbidden = has_auth && self.random.one_in(4);
        self.streams.insert(id, Stream { place, is_forbidden, is_suspending: false });
        self.send_on_stream(id, open(id));
        self.create_watcher(id);
        id
    }

    fn send_any_watch_request(&mut self, id: u64) {
        if self.checker.stream(id).pending_requests() >= PENDING_MAX {
            return;
        }
        let watch_ids = self.checker.stream(id).watch_ids();
        let (expected, input) = match self.random.below(12) {
            0..=3 if watch_ids.len() < WATCHERS_MAX => return self.create_watcher(id),
            0..=5 => {
                // Sometimes the watcher does not exist, or not yet.
                let known = watch_ids.get(self.random.index(watch_ids.len() + 1));
                let watch_id = known.copied().unwrap_or(self.random.below(4) as i64);
                let cancel = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
                (StreamRequest::Cancel(watch_id), request(cancel))
            }
            6 => (StreamRequest::Rejected, WatchInput::Rejected("by admission".to_owned())),
            _ => {
                let reached = reached_by_all_turns(&self.members[self.streams[&id].place.0]);
                let progress = RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                (StreamRequest::Progress(reached), request(progress))
            }
        };
        self.checker.stream(id).on_request(expected);
        self.send_on_stream(id, input);
    }

    fn create_watcher(&mut self, id: u64) {
        let create = client::watch(&mut self.random, self.checker.highest_seen().0);
        let (user, expected) = if self.streams[&id].is_forbidden {
            (Users::former(), StreamRequest::Forbidden)
        } else {
            (Users::root(), StreamRequest::Create(create.clone()))
        };
        self.checker.stream(id).on_request(expected);
        self.send_on_stream(id, WatchInput::Identified(user));
        self.send_on_stream(id, request(RequestUnion::CreateRequest(create)));
    }

    fn send_on_stream(&mut self, id: u64, input: WatchInput) {
        let place = self.streams[&id].place;
        let core = self.members[place.0].cores[place.1].who;
        self.log(Actor::Watch(id), format_args!("sends to {core}: {}", Brief(&input)));
        self.input(place, Input::Watch(StreamId(id), input));
    }

    /// Checks that the hub had a reason to end a stream.
    pub(super) fn watch_failed(&mut self, id: u64, error: StreamError) -> Result<(), Violation> {
        self.log(Actor::Watch(id), format_args!("fails: {error:?}"));
        let has_cause = match error {
            StreamError::AccessChanged => self.checker.stream(id).is_forbidden(),
            StreamError::Corrupt => self.is_corrupt || self.has_failed_read,
            StreamError::Compacted => self.may_lose_history(id),
            StreamError::TooLarge => false,
        };
        if !has_cause && self.is_checked() {
            return Err(Violation::new(format!("watch {id} fails without a reason: {error:?}")));
        }
        self.forget_stream(id);
        Ok(())
    }

    /// Whether a stream's client is slow, or a lack of room may have revoked the pins.
    fn may_lose_history(&self, id: u64) -> bool {
        id.is_multiple_of(SLOW_EVERY) || self.was_full || self.has_lacked_memory
    }

    /// A compaction must not cancel a watcher that was live, and whose client has kept up.
    pub(super) fn check_cancellation(
        &mut self,
        id: u64,
        response: &pb::WatchResponse,
    ) -> Result<(), Violation> {
        if response.compact_revision > 0
            && !self.may_lose_history(id)
            && self.checker.stream(id).has_started_live(response.watch_id)
        {
            return Err(Violation::new(format!(
                "a compaction cancels a live watcher of watch {id}"
            )));
        }
        Ok(())
    }

    fn forget_stream(&mut self, id: u64) {
        self.streams.remove(&id);
        self.unreceived.retain(|(_, of, _)| of.0 != id);
        self.checker.stream(id).close();
    }

    pub(super) fn receive_a_watch_response(&mut self) {
        if !self.unreceived.is_empty() {
            let at = self.random.index(self.unreceived.len());
            self.receive_watch_response(at);
        }
    }

    fn receive_watch_response(&mut self, at: usize) {
        let (place, stream, bytes) = self.unreceived.remove(at);
        let window_bytes = [0, 100, 4000, 1 << 20][(stream.0 / SLOW_EVERY % 4) as usize];
        self.input(place, Input::Watch(stream, WatchInput::Sent { bytes, window_bytes }));
    }

    /// Acts as the transport for a turn's responses. Returns the messages that are complete.
    pub(super) fn send_watch_responses(
        &mut self,
        place: CoreIndex,
        runs: Vec<(StreamId, MessageRun)>,
    ) -> Result<Vec<(StreamId, Bytes)>, Violation> {
        let mut messages = Vec::new();
        for (stream, run) in runs {
            self.unreceived.push((place, stream, run.memory_bytes()));
            if !stream.0.is_multiple_of(SLOW_EVERY) {
                self.receive_watch_response(self.unreceived.len() - 1);
            }
            let mut message = self.partial_messages.remove(&stream.0).unwrap_or_default();
            let offset = run.part().map_or(0, |part| part.offset as usize);
            expect_equal("the offset of a watch response", &offset, &message.len())?;
            let Some(part) = run.part() else {
                messages.extend(run.into_messages().map(|message| (stream, message)));
                continue;
            };
            message.extend(run.split_first().0);
            if message.len() < part.message_bytes as usize {
                self.partial_messages.insert(stream.0, message);
            } else {
                expect_equal("a message's length", &message.len(), &(part.message_bytes as usize))?;
                messages.push((stream, message.into()));
            }
        }
        Ok(messages)
    }

    /// Continues a stream on any core of its member, after the last responses from its old core.
    pub(super) fn resume_watch(
        &mut self,
        member: usize,
        id: StreamId,
        state: Box<SuspendedStream>,
    ) {
        let place = (member, self.random.index(self.members[member].cores.len()));
        // The clients of a member that shuts down have been disconnected.
        let Some(stream) = self.streams.get_mut(&id.0) else { return };
        stream.place = place;
        stream.is_suspending = false;
        let mut unread_bytes = 0;
        for (at, _, bytes) in self.unreceived.iter_mut().filter(|(_, of, _)| *of == id) {
            *at = place;
            unread_bytes += *bytes;
        }
        self.send_on_stream(id.0, open(id.0));
        self.send_on_stream(id.0, WatchInput::Resume { state, unread_bytes });
    }

    /// Called when the cluster is idle. Every request has had its response, the members hold exactly
    /// the watchers that their clients know of, and those get their progress notifications.
    pub(super) fn check_streams_at_rest(&mut self) -> Result<(), EarlyStop> {
        // A lost message is repeated after a heartbeat, and a progress request may wait for a tick.
        for _ in 0..3 {
            self.tick_all(100);
            self.run_until_idle()?;
        }
        let any = self.present().next().expect("the last one is never removed");
        let watermark = self.members[any].order.watermark();
        self.checker.at_rest(watermark)?;
        for member in self.present() {
            self.count_watchers(member)?;
        }
        let before = self.notified_watchers(watermark);
        if before.is_empty() {
            return Ok(());
        }
        // A watcher must have been idle for a whole interval. The margin covers jitter and drift.
        for _ in 0..2 {
            self.tick_all(self.settings.sizes.hub.progress_notify_ms * 6 / 5);
            self.run_until_idle()?;
        }
        // If a lease has expired meanwhile, a watcher may have been catching up when it was due.
        if self.members[any].order.watermark() != watermark {
            return Ok(());
        }
        let after = self.notified_watchers(watermark);
        if after.iter().any(|(watcher, responses)| before.get(watcher) == Some(responses)) {
            return Err(self.stuck("a watcher gets no progress notification").into());
        }
        Ok(())
    }

    fn count_watchers(&mut self, member: usize) -> Result<(), EarlyStop> {
        let Member { cores, order, .. } = &self.members[member];
        let mut total = 0;
        for (at, core) in cores.iter().enumerate() {
            let mut expected = Counts::default();
            for (id, _) in self.streams.iter().filter(|(_, it)| it.place == (member, at)) {
                expected.streams += 1;
                expected.watchers += self.checker.stream(*id).watch_ids().len();
            }
            expect_equal("the watchers of an idle core", &core.engine.watch_counts(), &expected)?;
            total += expected.watchers as i64;
        }
        let used = order.usage().meters.of(ROOT.as_bytes())[Kind::Watchers].used();
        Ok(expect_equal("the watchers that count toward their user's limit", &used, &total)?)
    }

    /// The number of responses so far, by stream and watch ID.
    fn notified_watchers(&mut self, watermark: Revision) -> BTreeMap<(u64, i64), usize> {
        let mut all = BTreeMap::new();
        for &id in self.streams.keys() {
            let watchers = self.checker.stream(id).notified_watchers(watermark);
            all.extend(watchers.into_iter().map(|(watch_id, count)| ((id, watch_id), count)));
        }
        all
    }
}

/// The lowest revision at which a turn can handle an input that arrives now. A turn that has begun
/// still takes it, but has loaded its watermark.
fn reached_by_all_turns(member: &Member) -> Revision {
    let begun = member.cores.iter().filter(|core| core.phase == Phase::Begun);
    begun.map(|core| core.engine.position().revision).fold(member.order.watermark(), Ord::min)
}

/// Every two streams share a connection.
fn open(id: u64) -> WatchInput {
    WatchInput::Open(Connection::new(id / 2, id / 4, None))
}

fn request(union: RequestUnion) -> WatchInput {
    WatchInput::Request(pb::WatchRequest { request_union: Some(union) })
}
