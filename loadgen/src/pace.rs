//! Decides when a client may send its next request. In a closed loop, that is as soon as it has
//! its previous response. In an open loop, a schedule gives each request a *due time*; an overdue
//! request is sent immediately, and its latency is measured from the due time. The
//! *measurement window* is the measured part of a run, after the warm-up.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Notify;

use crate::schedule::Schedule;

/// The phases of a run, shared by all threads.
#[derive(Clone, Copy, Debug)]
pub struct Timeline {
    pub load_start: Instant,
    /// The end of the warm-up. Only requests due from this time on are measured.
    pub window_start: Instant,
    /// No request is due after this. In the far future if the run is limited by a request count.
    pub window_end: Instant,
}

/// Tells clients when to send, and when each request was due.
#[derive(Clone, Debug)]
pub enum Pace {
    /// Each client sends as soon as it has its previous response.
    Closed {
        timeline: Timeline,
        /// The remaining request budget, shared by all threads and counted from `window_start`.
        left: Option<Arc<AtomicI64>>,
        /// Stops the load early.
        stop: Arc<AtomicBool>,
    },
    /// Clients follow a schedule.
    Open(Rc<Pacer>),
}

impl Pace {
    /// Waits until a request may be sent. Returns its due time, or `None` once the load is over.
    pub async fn next(&self) -> Option<Instant> {
        match self {
            Pace::Closed { timeline, left, stop } => {
                let now = Instant::now();
                let over = now >= timeline.window_end || stop.load(Ordering::Relaxed);
                if over || (now >= timeline.window_start && !take_one(left.as_deref())) {
                    return None;
                }
                Some(now)
            }
            Pace::Open(pacer) => pacer.next().await,
        }
    }
}

fn take_one(left: Option<&AtomicI64>) -> bool {
    left.is_none_or(|left| left.fetch_sub(1, Ordering::Relaxed) > 0)
}

/// The open loop of one thread: a schedule that its idle clients share.
///
/// Requests that are due while all clients are busy stay in the schedule, so a backlog needs no
/// memory.
#[derive(Debug)]
pub struct Pacer {
    timeline: Timeline,
    left: Option<Arc<AtomicI64>>,
    stop: Arc<AtomicBool>,
    schedule: RefCell<Schedule>,
    idle: Notify,
}

/// The pacer's poll interval while all clients are busy. A client that becomes free takes a due
/// request without waiting for the pacer.
const BACKLOG_PAUSE: Duration = Duration::from_micros(500);

/// Limit on the pacer's sleep, so that it also notices a stop between the requests of a low rate.
const SLEEP_MAX: Duration = Duration::from_secs(1);

impl Pacer {
    /// A pacer that follows `schedule` from `load_start`, and stops early once `stop` is set.
    pub fn new(
        timeline: Timeline,
        left: Option<Arc<AtomicI64>>,
        stop: Arc<AtomicBool>,
        schedule: Schedule,
    ) -> Rc<Pacer> {
        Rc::new(Pacer {
            timeline,
            left,
            stop,
            schedule: RefCell::new(schedule),
            idle: Notify::new(),
        })
    }

    fn next_due(&self) -> Instant {
        self.timeline.load_start + Duration::from_nanos(self.schedule.borrow().next_due_ns())
    }

    fn is_over(&self) -> bool {
        Instant::now() >= self.timeline.window_end
            || self.stop.load(Ordering::Relaxed)
            || self.left.as_ref().is_some_and(|left| left.load(Ordering::Relaxed) <= 0)
    }

    /// Waits until a request is due. Returns its due time, or `None` once the load is over.
    pub async fn next(&self) -> Option<Instant> {
        loop {
            if self.is_over() {
                return None;
            }
            let now = Instant::now();
            let now_ns = (now - self.timeline.load_start).as_nanos() as u64;
            let taken = self.schedule.borrow_mut().take(now_ns);
            let Some(due_ns) = taken else {
                self.idle.notified().await;
                continue;
            };
            if self.schedule.borrow().next_due_ns() <= now_ns {
                // The pacer wakes one client at a time; each client wakes the next while requests
                // are due.
                self.idle.notify_one();
            }
            let due = self.timeline.load_start + Duration::from_nanos(due_ns);
            if due >= self.timeline.window_start && !take_one(self.left.as_deref()) {
                return None;
            }
            return Some(due);
        }
    }

    /// Wakes clients as requests become due, until the load is over. Must run concurrently with the
    /// clients.
    pub async fn run(&self) -> io::Result<()> {
        let timer = Timer::new()?;
        while !self.is_over() {
            let wait = self.next_due().saturating_duration_since(Instant::now());
            if wait.is_zero() {
                self.idle.notify_one();
                timer.wait(BACKLOG_PAUSE).await?;
            } else {
                let until_end = self.timeline.window_end.saturating_duration_since(Instant::now());
                timer.wait(wait.min(until_end).min(SLEEP_MAX)).await?;
                self.idle.notify_one();
            }
        }
        self.idle.notify_waiters();
        Ok(())
    }

    /// Calls `note` with the age, at the end of the load, of each request that was due in the
    /// window but never sent.
    pub fn drain_unsent(&self, mut note: impl FnMut(Duration)) {
        if self.left.is_some() || self.stop.load(Ordering::Relaxed) {
            return;
        }
        let end_ns = (self.timeline.window_end - self.timeline.load_start).as_nanos() as u64;
        let window_ns = (self.timeline.window_start - self.timeline.load_start).as_nanos() as u64;
        let mut schedule = self.schedule.borrow_mut();
        while let Some(due_ns) = schedule.take(end_ns.saturating_sub(1)) {
            if due_ns >= window_ns {
                note(Duration::from_nanos(end_ns - due_ns));
            }
        }
    }
}

/// A high-resolution timer. tokio's timer has millisecond ticks, which would add to every open-loop
/// latency.
struct Timer {
    timer: TimerFd,
    readable: AsyncFd<File>,
}

impl Timer {
    fn new() -> io::Result<Timer> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = TimerFd::new(ClockId::CLOCK_MONOTONIC, flags)?;
        let file = File::from(timer.as_fd().try_clone_to_owned()?);
        // SAFETY: the file owns its descriptor, belongs to the `AsyncFd`, and is never replaced.
        let readable = unsafe { AsyncFd::register_with_interest(file, Interest::READABLE) }?;
        Ok(Timer { timer, readable })
    }

    async fn wait(&self, time: Duration) -> io::Result<()> {
        // Zero would disarm the timer.
        let time = TimeSpec::from_duration(time.max(Duration::from_nanos(1)));
        self.timer.set(Expiration::OneShot(time), TimerSetTimeFlags::empty())?;
        loop {
            let mut ready = self.readable.readable().await?;
            let read = ready.try_io(|file| file.get_ref().read(&mut [0; 8]));
            if let Ok(count) = read {
                return count.map(drop);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use cored_net::testing::wait::{Stopwatch, hold_fault};
    use cored_random::Random;

    use super::*;
    use crate::schedule::Arrivals;

    fn run<T>(work: impl Future<Output = T>, beside: impl Future<Output = io::Result<()>>) -> T {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (done, paced) = runtime.block_on(async { tokio::join!(work, beside) });
        paced.unwrap();
        done
    }

    fn timeline(length: Duration) -> Timeline {
        let now = Instant::now();
        Timeline { load_start: now, window_start: now, window_end: now + length }
    }

    #[test]
    fn an_idle_client_is_woken_for_each_request_and_never_early() {
        let began = Stopwatch::start();
        let timeline = timeline(Duration::from_secs(3600));
        let schedule = Schedule::new(Arrivals::Even, 1000.0, 0, 1, Random::stream(0, 0));
        let pacer =
            Pacer::new(timeline, Some(Arc::new(AtomicI64::new(100))), Arc::default(), schedule);
        let client = async {
            for offset in (0..100).map(Duration::from_millis) {
                assert_eq!(pacer.next().await, Some(timeline.load_start + offset));
                began.assert_at_least(offset, "the client was woken");
            }
        };
        run(client, pacer.run());
    }

    #[test]
    fn a_busy_client_gets_the_backlog_with_its_due_times_and_the_rest_is_reported() {
        let timeline = timeline(Duration::from_millis(100));
        let schedule = Schedule::new(Arrivals::Even, 1000.0, 0, 1, Random::stream(0, 0));
        let pacer = Pacer::new(timeline, None, Arc::default(), schedule);
        let taken = run(
            async {
                let mut taken = Vec::new();
                while let Some(due) = pacer.next().await {
                    taken.push(due);
                    hold_fault(Duration::from_millis(20));
                }
                taken
            },
            pacer.run(),
        );
        let first = timeline.load_start;
        for (i, due) in taken.iter().enumerate() {
            assert_eq!(*due, first + Duration::from_millis(i as u64));
        }
        let mut ages = Vec::new();
        pacer.drain_unsent(|age| ages.push(age));
        assert_eq!(taken.len() + ages.len(), 100);
        assert_eq!(ages.last(), Some(&Duration::from_millis(1)));
    }

    #[test]
    fn a_request_limit_stops_both_open_and_closed_loops() {
        let forever = timeline(Duration::from_secs(3600));
        let left = || Some(Arc::new(AtomicI64::new(3)));
        let closed = Pace::Closed { timeline: forever, left: left(), stop: Arc::default() };
        let schedule = Schedule::new(Arrivals::Even, 10_000.0, 0, 1, Random::stream(0, 0));
        let pacer = Pacer::new(forever, left(), Arc::default(), schedule);
        let open = Pace::Open(Rc::clone(&pacer));
        for pace in [closed, open] {
            let count = run(
                async {
                    let mut count = 0;
                    while pace.next().await.is_some() {
                        count += 1;
                    }
                    count
                },
                async {
                    match &pace {
                        Pace::Open(pacer) => pacer.run().await,
                        Pace::Closed { .. } => Ok(()),
                    }
                },
            );
            assert_eq!(count, 3);
        }
    }
}
