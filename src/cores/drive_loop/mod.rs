//! A core's drive loop, which connects the engine to the log, other cores, peers and clients.
//!
//! Each turn collects the inputs that arrived since the last one (completed I/O, messages from
//! cores and peers, requests), calls [`Engine::step`] for each, and executes the [`Effects`].
//! Between turns the loop waits in [`DriveLoop::arrived`]. It never interprets requests or records.

mod disk_timeout;
mod pauses;

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use cored_api::auth::tokens::Issuer;
use cored_api::request_queue::{Inbox, RequestQueue};
use cored_disk::disk_reserve::LogReserve;
use cored_disk::logs::CoreLog;
use cored_disk::pacing::DiskPacer;
use cored_engine::request::{Error, Request, RequestId};
use cored_engine::{CoreMessage, Effect, Effects, Engine, Input, PeerMessage};
use cored_net::runtime::{self, EventFd, Timer};
use cored_os::{Clock, thread_cpu_time};
use cored_peer::Links;
use cored_store::watch::{StreamId, WatchInput};
use cored_wal::Disk;

use super::log_writes::LogWrites;
use crate::background::readers::Readers;
use crate::background::worker::Background;
use crate::memory::governor::MemoryGauge;
use crate::monitoring::conditions::CoordinatorWatch;
use crate::monitoring::event_log;
use crate::monitoring::load::{self, LoadTracker};
use crate::monitoring::metrics_sampler::{MetricsSampler, count_done};
use crate::shared::Event;
use crate::shared::barrier::{Barrier, Closed};
use crate::shared::mesh::Mesh;
use crate::shared::shutdown::Shutdown;
use disk_timeout::DiskTimeout;

/// A turn stops taking requests after this long, so that with the remaining work it lasts about a
/// millisecond. Messages from other cores are always taken: watchers may be sent a revision only
/// once all its events have left the queue (R11).
const TURN_BUDGET: Duration = Duration::from_micros(500);

/// The turn's elapsed time is checked once per this many client inputs.
const INPUTS_PER_TIME_CHECK: usize = 8;

/// After this much work without waiting, the loop calls [`runtime::pause`], so that the connections'
/// tasks can run and the executor can poll for I/O.
const PAUSE_AFTER: Duration = Duration::from_micros(300);

/// The time of the turns is reported whenever this much has accumulated.
const REPORTED_TIME: Duration = Duration::from_millis(5);

/// The timer of an idle core fires up to this late.
const TIMER_SLACK_MS: u64 = 2;

const SLOW_TURN: Duration = Duration::from_millis(1);

pub(super) struct Parts<D> {
    pub engine: Engine,
    pub log: CoreLog<D>,
    /// The log's disk, if it has a limit.
    pub disk: Option<&'static DiskPacer>,
    pub mesh: Mesh<CoreMessage>,
    pub links: Links,
    /// Receives the tokens that other members issue.
    pub issuer: Arc<Issuer>,
    pub queue: Rc<RequestQueue>,
    /// Only on core 0, which schedules checkpoints.
    pub background: Option<Background>,
    /// Only on core 0.
    pub memory: Option<MemoryGauge>,
    pub reserve: LogReserve,
    /// Only on core 0.
    pub conditions: Option<CoordinatorWatch>,
    pub clock: Clock,
    pub shutdown: Arc<Shutdown>,
    /// Where all cores wait for each other to change their role.
    pub barrier: Arc<Barrier>,
    pub core: usize,
    pub metrics: Arc<cored_metrics::CoreMetrics>,
    /// The metrics of all cores.
    pub all_metrics: Arc<[Arc<cored_metrics::CoreMetrics>]>,
    /// Gets the time that turns take, for the placement of connections.
    pub report_time: Box<dyn Fn(Duration)>,
    /// Whether this core accepts client connections before the engine serves.
    pub accepts_early: bool,
    /// Whether it invites applicants while it leads, which it does with `--membership auto`.
    pub invites: bool,
    /// Called once, when the engine starts serving, with the live keys of its shards.
    pub serves: Option<Box<dyn FnOnce(usize)>>,
    /// Called once, when the process must exit: the member was removed from the cluster
    /// ([`Event::Removed`]), or its data is unusable ([`Event::Failed`]).
    pub on_exit: Option<Box<dyn FnOnce(Event)>>,
}

/// Runs the loop until the member stops, then closes the log. Fails only if the log does;
/// acknowledged writes are durable either way.
pub(super) async fn drive<D: Disk>(parts: Parts<D>) -> Result<(), cored_wal::Error> {
    let mut drive = DriveLoop::new(parts);
    let result = drive.run().await;
    drive.parts.barrier.close();
    result?;
    // Blocking is fine here: the core has no other work left.
    drive.parts.log.close()
}

struct DriveLoop<D> {
    parts: Parts<D>,
    effects: Effects,
    /// Client inputs that no turn has taken yet. At most `IN_FLIGHT_MAX` are requests; the rest
    /// belong to watch streams.
    backlog: Backlog,
    readers: Readers,
    writes: LogWrites,
    disk_timeout: DiskTimeout,
    load: LoadTracker,
    sampler: MetricsSampler,
    /// Signals completed log writes. Without it, the loop polls the log.
    log_event: Option<EventFd>,
    timer: Timer,
    timer_due_ms: u64,
    /// When the turn after the last one was due at the latest.
    turn_due_ms: u64,
    /// When the last turn began.
    turned_ms: u64,
    /// When the engine last ticked.
    ticked_ms: Option<u64>,
    /// The log's byte counter at the last tick.
    logged_bytes: u64,
    /// This thread's CPU time at the last tick.
    cpu_time: Duration,
    /// Time spent in turns since the loop last yielded to the executor.
    worked: Duration,
    /// Likewise since it was last reported.
    unreported: Duration,
    /// What has been reported since the last tick.
    reported: Duration,
    stopping: bool,
}

impl<D: Disk> DriveLoop<D> {
    fn new(parts: Parts<D>) -> DriveLoop<D> {
        let writes = LogWrites::new(&parts.log.stats(), parts.disk);
        let log_event = parts.log.wake_fd().map(EventFd::new);
        let waker = parts.mesh.core_waker();
        let core = parts.core;
        DriveLoop {
            readers: Readers::new(move || waker.wake(core)),
            effects: Effects::default(),
            backlog: Backlog::default(),
            writes,
            disk_timeout: DiskTimeout::default(),
            load: LoadTracker::default(),
            sampler: MetricsSampler::default(),
            log_event,
            timer: Timer::new(),
            timer_due_ms: 0,
            turn_due_ms: u64::MAX,
            turned_ms: parts.clock.now_ms(),
            ticked_ms: None,
            logged_bytes: 0,
            cpu_time: thread_cpu_time(),
            worked: Duration::ZERO,
            unreported: Duration::ZERO,
            reported: Duration::ZERO,
            stopping: false,
            parts,
        }
    }

    async fn run(&mut self) -> Result<(), cored_wal::Error> {
        while !self.is_over() {
            let began = Instant::now();
            let now_ms = self.parts.clock.ms_at(began);
            self.turn(began, now_ms)?;
            self.measure(began, now_ms);
            let changes_role = self.parts.engine.wants_role_change();
            if changes_role && self.change_role().await.is_err() {
                // Another core has exited, because the member is stopping or has failed.
                break;
            }
            let pauses = self.worked >= PAUSE_AFTER;
            if pauses {
                self.pause().await;
            }
            if !self.wants_turn() {
                // The timer fires only while this task yields, so the turn's time is recent enough
                // until it does.
                let mut turn_ms = if changes_role || pauses { None } else { Some(now_ms) };
                poll_fn(|cx| self.arrived(turn_ms.take(), cx)).await;
            }
        }
        Ok(())
    }

    /// Starts leading or following, together with all other cores (R7). After the first barrier no
    /// core sends messages, and after the second none of the old role is left. The next turn
    /// executes the effects.
    async fn change_role(&mut self) -> Result<(), Closed> {
        self.wait_for_cores().await?;
        let mut messages = Vec::new();
        self.parts.mesh.take(|from, batch| messages.extend(batch.into_iter().map(|it| (from, it))));
        let change = self.parts.engine.leave_role(messages, &mut self.effects);
        self.wait_for_cores().await?;
        self.parts.engine.enter_role(change, self.parts.clock.now_ms(), &mut self.effects);
        Ok(())
    }

    /// Waits at the barrier. Meanwhile, the last turn's messages to peers are still being sent.
    async fn wait_for_cores(&mut self) -> Result<(), Closed> {
        let Parts { barrier, links, .. } = &mut self.parts;
        let mut wait = pin!(barrier.wait());
        poll_fn(|cx| {
            let _ = links.poll_arrived(cx, false);
            wait.as_mut().poll(cx)
        })
        .await
    }

    fn turn(&mut self, began: Instant, now_ms: u64) -> Result<(), cored_wal::Error> {
        self.parts.engine.begin();
        if now_ms > self.turned_ms + pauses::PAUSE_MS_MIN {
            self.skip_pause(began, now_ms);
        }
        self.turned_ms = now_ms;
        self.take_durable(began, now_ms)?;
        let Parts { engine, mesh, links, issuer, .. } = &mut self.parts;
        let fx = &mut self.effects;
        mesh.take(|from, messages| engine.step_messages(from, messages, now_ms, fx));
        links.take(|input| match input {
            Input::Peer(_, PeerMessage::Token(credentials)) => issuer.learn(credentials, now_ms),
            input => engine.step(input, now_ms, fx),
        });
        while let Some(read) = self.readers.take(&self.parts.metrics) {
            self.parts.engine.step(read, now_ms, &mut self.effects);
        }
        if let Some(built) = self.parts.background.as_ref().and_then(Background::take) {
            self.parts.engine.step(Input::Built(built), now_ms, &mut self.effects);
        }
        if let Some(memory) = self.parts.memory.as_ref().and_then(MemoryGauge::take_change) {
            self.parts.engine.step(Input::Memory(memory), now_ms, &mut self.effects);
        }
        let is_tick_due = now_ms >= self.tick_due_ms();
        let mut may_be_changed = is_tick_due;
        let Parts { engine, reserve, background, .. } = &mut self.parts;
        if background.is_some()
            && let Some(space) = reserve.take_change()
        {
            engine.step(Input::Disk(space), now_ms, &mut self.effects);
            may_be_changed = true;
        }
        if is_tick_due {
            self.tick(now_ms);
        }
        let Parts { engine, metrics, queue, links, .. } = &mut self.parts;
        let fx = &mut self.effects;
        let mut inbox = queue.take(self.backlog.watch.is_empty());
        links.send_tokens(&inbox.issued_tokens);
        if !inbox.is_empty() {
            self.disk_timeout.reject_new(queue, &mut inbox);
            self.backlog.add(inbox);
        }
        let mut taken = 0;
        while let Some(input) = self.backlog.next() {
            if taken % Engine::PREFETCH_REQUESTS == 0 && !self.backlog.requests.is_empty() {
                engine.prefetch(self.backlog.requests.iter().map(|(_, request)| request));
            }
            self.load.count(metrics, &input);
            // These may read or delete many keys.
            let may_be_large =
                matches!(input, Input::Request(_, Request::Txn(_) | Request::DeleteRange(_)));
            engine.step(input, now_ms, fx);
            taken += 1;
            if (may_be_large || taken % INPUTS_PER_TIME_CHECK == 0)
                && began.elapsed() >= TURN_BUDGET
            {
                break;
            }
        }
        self.advance_shutdown(now_ms);
        self.parts.engine.flush(now_ms, &mut self.effects);
        self.report_conditions(may_be_changed, now_ms);
        self.carry_out(now_ms)
    }

    fn tick(&mut self, now_ms: u64) {
        let Parts { engine, log, metrics, queue, reserve, links, .. } = &mut self.parts;
        let fx = &mut self.effects;
        self.ticked_ms = Some(now_ms);
        let logged = log.stats().bytes;
        let logged_bytes = logged - std::mem::replace(&mut self.logged_bytes, logged);
        let cpu_time = thread_cpu_time();
        let busy_us =
            (cpu_time - std::mem::replace(&mut self.cpu_time, cpu_time)).as_micros() as u64;
        let turns_us = std::mem::take(&mut self.reported).as_micros() as u64;
        engine.step(Input::Tick { logged_bytes, busy_us, turns_us }, now_ms, fx);
        self.load.adapt(metrics, now_ms);
        let is_in_flight = |number| queue.is_in_flight(number);
        metrics.delayed.lock().retain(is_in_flight);
        let stats = engine.stats();
        self.sampler.tick(engine, &stats, metrics, now_ms);
        reserve.set_new_recovery_bytes(stats.recovery_bytes);
        self.disk_timeout.tick(engine, queue, now_ms);
        links.tick();
        crate::memory::allocator::release_own_pages();
        metrics.foreign_handshakes.set(links.foreign_handshakes());
        *metrics.peers.lock() = links.counts();
    }

    fn report_conditions(&mut self, may_be_changed: bool, now_ms: u64) {
        let Parts { conditions: Some(watch), engine, links, .. } = &mut self.parts else { return };
        if may_be_changed || watch.may_have_changed(engine, &self.effects) {
            watch.update(engine, links, now_ms);
        }
    }

    /// Tells the engine which records have become durable, or else that the disk has not stalled.
    fn take_durable(&mut self, now: Instant, now_ms: u64) -> Result<(), cored_wal::Error> {
        let is_paced = self.writes.begin_turn(&mut self.parts.log, now);
        let durable = self.parts.log.take_durable(now_ms)?;
        // That may have started the next write.
        let has_written = self.writes.note(&mut self.parts.log, &self.parts.metrics, || now);
        if let Some(input) = durable {
            self.parts.engine.step(input, now_ms, &mut self.effects);
        } else if is_paced || has_written {
            self.parts.log.note_progress(now_ms);
            self.parts.engine.step(Input::LogProgress { is_paced }, now_ms, &mut self.effects);
        }
        Ok(())
    }

    /// Executes a turn's effects. Writes are submitted first, because they take longest. Responses
    /// and messages never depend on writes from the same turn.
    fn carry_out(&mut self, now_ms: u64) -> Result<(), cored_wal::Error> {
        if self.effects.turn.is_some() {
            self.load.logged();
        }
        self.parts.log.write_turn(&mut self.effects, now_ms)?;
        self.effects.reads.drain(..).for_each(|(id, read)| self.readers.submit(id, read));
        self.send_messages();
        self.maintain_log(now_ms)?;
        self.deliver();
        if let Some(member) = self.parts.links.rejected_by() {
            self.exit(Event::Rejected(member));
        }
        for effect in std::mem::take(&mut self.effects.rare) {
            self.carry_out_rare(effect)?;
        }
        let queue = &self.parts.queue;
        let fx = &mut self.effects;
        fx.watch.drain(..).for_each(|(id, response)| queue.deliver_watch(id, response));
        fx.log_events.drain(..).for_each(event_log::log);
        Ok(())
    }

    fn carry_out_rare(&mut self, effect: Effect) -> Result<(), cored_wal::Error> {
        let invites = self.parts.invites;
        let Parts { engine, log, links, queue, metrics, reserve, background, serves, .. } =
            &mut self.parts;
        match effect {
            Effect::Serve => {
                queue.open();
                if let Some(serves) = serves.take() {
                    serves(engine.stats().keys);
                }
            }
            Effect::Fail(upto, error) => queue.fail(upto, error),
            Effect::FailedWatch(stream, error) => queue.fail_watch(stream, error),
            Effect::SuspendedWatch(stream, state) => queue.deliver_suspended_watch(stream, state),
            Effect::Recycle(cuts) => {
                reserve.end_cycle(log)?;
                log.recycle(&cuts)?;
            }
            Effect::Contradiction(contradiction) => self.exit(Event::Failed(contradiction.into())),
            Effect::Members(configuration) => {
                links.configure(&configuration);
                metrics.note_members(queue.identity().member_id, &configuration.members);
            }
            Effect::Invite(invitation) if invites => links.invite(*invitation),
            Effect::Invite(_) => {}
            Effect::Removed => self.exit(Event::Removed),
            Effect::Background(work) => {
                if let Some(background) = background {
                    background.start_work(work, links);
                }
            }
        }
        Ok(())
    }

    /// Tells the main thread that the process must exit. Only the first reason counts.
    fn exit(&mut self, reason: Event) {
        if let Some(on_exit) = self.parts.on_exit.take() {
            on_exit(reason);
        }
    }

    /// Sends messages to other cores and peers.
    fn send_messages(&mut self) {
        let Parts { engine, mesh, links, .. } = &mut self.parts;
        let fx = &mut self.effects;
        // Send to cores before peers. When a peer's response reaches another local core, that core
        // must already know this turn's changes, for example that this member is now the leader.
        mesh.send(&mut fx.mesh);
        fx.wake.drain(..).for_each(|core| mesh.poke(core));
        links.set_version(engine.version().release);
        links.set_term(engine.term());
        if let Some(version) = engine.durable_members_version() {
            links.note_durable(version);
        }
        links.send(&mut fx.peers);
    }

    /// Reacts to a full disk, and lets an idle log write its seal.
    fn maintain_log(&mut self, now_ms: u64) -> Result<(), cored_wal::Error> {
        let Parts { log, metrics, reserve, .. } = &mut self.parts;
        reserve.turn(log, now_ms)?;
        log.tick(now_ms)?;
        // Must run after `submit` and `tick`, which can both start a write. A write whose start is
        // missed here would be recorded with zero latency.
        self.writes.note(log, metrics, Instant::now);
        Ok(())
    }

    /// Delivers replies to this core's client tasks.
    fn deliver(&mut self) {
        let Parts { queue, metrics, .. } = &mut self.parts;
        let fx = &mut self.effects;
        for (id, reply) in fx.replies.drain(..) {
            match &reply {
                Ok(reply) => count_done(metrics, &reply.body),
                Err(Error::NoLeader | Error::Stopped | Error::Timeout) => {
                    metrics.proposals_failed.add(1);
                }
                Err(_) => {}
            }
            queue.deliver(id, reply);
        }
    }

    fn tick_due_ms(&self) -> u64 {
        self.ticked_ms.map_or(0, |ticked_ms| ticked_ms + self.parts.engine.tick_interval_ms())
    }

    fn wants_turn(&self) -> bool {
        let polls = self.log_event.is_none() && self.parts.log.pending();
        let Parts { engine, links, .. } = &self.parts;
        let wants_turn = engine.wants_turn() || links.wants_turn();
        polls || wants_turn || !self.backlog.is_empty() || self.is_over()
    }

    /// Lets the other tasks run, and receives what has arrived meanwhile.
    async fn pause(&mut self) {
        runtime::pause().await;
        // Client connections were read during the pause. Now read the peer connections.
        poll_fn(|cx| {
            let _ = self.parts.links.poll_arrived(cx, self.parts.mesh.may_read_peers());
            Poll::Ready(())
        })
        .await;
        self.worked = Duration::ZERO;
    }

    /// Polls for new work. Every source that wakes this loop is registered here. Reads the clock
    /// unless it gets `now_ms`.
    fn arrived(&mut self, now_ms: Option<u64>, cx: &mut Context<'_>) -> Poll<()> {
        self.arm_timer(cx);
        let mut arrived = self.parts.queue.poll_arrived(cx.waker()).is_ready();
        if let Some(event) = &mut self.log_event
            && self.parts.log.is_busy()
        {
            arrived |= event.poll_event(cx).is_ready();
        }
        arrived |= self.writes.poll_due(&self.parts.log, cx).is_ready();
        arrived |= self.parts.mesh.poll_arrived(cx.waker()).is_ready();
        // Must follow the mesh poll: the mesh wakes this core when backpressure on peer reads is
        // lifted.
        arrived |= self.parts.links.poll_arrived(cx, self.parts.mesh.may_read_peers()).is_ready();
        if arrived {
            return Poll::Ready(());
        }
        if now_ms.unwrap_or_else(|| self.parts.clock.now_ms()) >= self.timer_due_ms {
            self.timer_due_ms = u64::MAX;
            return Poll::Ready(());
        }
        self.worked = Duration::ZERO;
        Poll::Pending
    }

    /// Arms the timer for the engine's next turn or tick, or the log's next tick, whichever is first.
    fn arm_timer(&mut self, cx: &mut Context<'_>) {
        let seal_ms = self.parts.log.next_tick_ms().unwrap_or(u64::MAX);
        let due_ms = self.tick_due_ms().min(seal_ms).min(self.parts.engine.turn_due_ms());
        // Setting the timer is costly, so do not postpone it during a write: when that completes,
        // the log needs a timer for its seal again.
        if due_ms < self.timer_due_ms || due_ms > self.timer_due_ms && !self.parts.log.pending() {
            self.timer_due_ms = due_ms;
            let wait_ms = due_ms.saturating_sub(self.parts.clock.now_ms());
            // The timer may fire up to a millisecond early.
            self.timer.set(Duration::from_millis(wait_ms + 1), cx);
        }
    }

    /// Advances this core through the [`Shutdown`] stages, as far as the other cores allow.
    fn advance_shutdown(&mut self, now_ms: u64) {
        let shutdown = &self.parts.shutdown;
        if !shutdown.is_requested() {
            return;
        }
        let core = self.parts.core;
        if shutdown.fails_in_flight() {
            // Fail waiting requests while their connections are still open.
            self.parts.queue.close(Error::Stopped);
        }
        if self.parts.serves.is_some() && !self.parts.accepts_early {
            // This core never served, so it has no connections to close.
            shutdown.note_front_closed(core);
        }
        if !self.stopping && shutdown.are_fronts_closed() {
            self.stopping = true;
            self.parts.background.iter().for_each(Background::hurry);
            self.parts.engine.step(Input::Stop, now_ms, &mut self.effects);
            self.parts.queue.close(Error::Stopped);
        }
        if self.stopping && self.parts.engine.is_drained() {
            shutdown.note_drained(core);
        }
    }

    fn is_over(&self) -> bool {
        self.parts.shutdown.is_over()
    }

    /// Publishes the outcome of the turn that `began` at `now_ms`, to calls and in the metrics.
    fn measure(&mut self, began: Instant, now_ms: u64) {
        let ended = Instant::now();
        let took = ended - began;
        self.worked += took;
        self.unreported += took;
        if self.unreported >= REPORTED_TIME {
            self.reported += self.unreported;
            (self.parts.report_time)(std::mem::take(&mut self.unreported));
        }
        let Parts { engine, log, queue, metrics, links, .. } = &self.parts;
        queue.publish(|view| {
            view.copy_from(engine);
            view.has_peers = !links.is_alone();
            view.now_ms = now_ms;
            view.turn_ended = Some(ended);
        });
        metrics.in_flight.set(queue.in_flight() as u64);
        // An overdue turn shows that the thread had no CPU, or that its connections kept it busy.
        let overdue = Duration::from_millis(now_ms.saturating_sub(self.turn_due_ms));
        self.turn_due_ms =
            self.tick_due_ms().max(now_ms + took.as_millis() as u64) + TIMER_SLACK_MS;
        self.load.note_turn(metrics, engine, log.unpersisted_turns(), overdue + took, ended);
        for wait in self.effects.waits.drain(..) {
            load::note_wait(&self.parts.all_metrics, wait, ended);
        }
        self.sampler.turn(engine, began, took, ended, metrics);
        metrics.turns.add(1);
        if took > SLOW_TURN {
            metrics.slow_turns.add(1);
        }
        metrics.turn_longest.raise(took);
        let stats = self.parts.log.stats();
        metrics.wal_bytes.set(stats.bytes);
        metrics.wal_groups.set(stats.groups_finished);
        metrics.wal_segment_waits.set(stats.segment_waits);
        metrics.wal_unfinished_ms.set(log.waiting_since_ms().map_or(0, |ms| now_ms - ms));
    }
}

#[derive(Default)]
struct Backlog {
    requests: VecDeque<(RequestId, Request)>,
    watch: VecDeque<(StreamId, WatchInput)>,
    abandoned: VecDeque<RequestId>,
    /// Requests and watch inputs take turns, so that a flood of one kind does not stall the other.
    was_watch: bool,
}

impl Backlog {
    fn add(&mut self, inbox: Inbox) {
        if self.requests.is_empty() {
            // This takes over the buffer, without copying the requests.
            self.requests = inbox.requests.into();
        } else {
            self.requests.extend(inbox.requests);
        }
        self.watch.extend(inbox.watch);
        self.abandoned.extend(inbox.abandoned);
    }

    /// Returns the next input. Cancellations come last, so they never overtake their request.
    #[inline]
    fn next(&mut self) -> Option<Input> {
        self.was_watch = !self.watch.is_empty() && (!self.was_watch || self.requests.is_empty());
        if let Some((stream, input)) = self.watch.pop_front_if(|_| self.was_watch) {
            return Some(Input::Watch(stream, input));
        }
        if let Some((id, request)) = self.requests.pop_front() {
            return Some(Input::Request(id, request));
        }
        self.abandoned.pop_front().map(Input::Abandoned)
    }

    fn is_empty(&self) -> bool {
        self.watch.is_empty() && self.requests.is_empty() && self.abandoned.is_empty()
    }
}

#[cfg(test)]
mod tests;
