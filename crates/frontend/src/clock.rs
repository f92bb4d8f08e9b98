//! Connection timers. hyper requires sleeps that are `Send` and `Sync`. Executor timers are
//! neither, and we want few of them. So a core keeps all its deadlines in one ordered map and arms
//! a single timer for the earliest. With no deadlines, the core is not woken.

use std::collections::BTreeMap;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use cored_net::runtime;
use futures_lite::future::or;
use parking_lot::Mutex;

/// Deadlines may fire this much late, so that many can share one wakeup.
pub(super) const TICK: Duration = Duration::from_millis(50);

/// One core's clock, shared by its clones. The mutex exists only because hyper requires `Send`; it
/// is never contended.
#[derive(Clone, Debug, Default)]
pub(super) struct Clock(Arc<Mutex<Deadlines>>);

#[derive(Debug, Default)]
struct Deadlines {
    /// One entry per polled sleep. A connection has two or three.
    waiting: BTreeMap<(Instant, u64), Waker>,
    next: u64,
    /// Wakes [`Clock::run`] when an earlier deadline is added.
    runner: Option<Waker>,
    /// The deadline that [`Clock::run`] is sleeping until.
    armed: Option<Instant>,
}

impl Clock {
    pub(super) fn sleep(&self, duration: Duration) -> Sleep {
        self.sleep_until(Instant::now() + duration)
    }

    pub(super) fn sleep_until(&self, deadline: Instant) -> Sleep {
        Sleep { clock: self.clone(), deadline, key: None }
    }

    /// Wakes sleeps at their deadlines. Runs forever as a separate task.
    pub(super) async fn run(&self) {
        loop {
            let first = self.0.lock().waiting.keys().next().map(|key| key.0);
            self.0.lock().armed = first;
            match first {
                None => self.wait_for_earlier_deadline().await,
                Some(deadline) => {
                    let wait = deadline.saturating_duration_since(Instant::now()) + TICK;
                    or(runtime::sleep(wait), self.wait_for_earlier_deadline()).await;
                }
            }
            self.fire(Instant::now());
        }
    }

    /// Waits until a deadline earlier than `armed` is added.
    async fn wait_for_earlier_deadline(&self) {
        poll_fn(|cx| {
            let mut deadlines = self.0.lock();
            let first = deadlines.waiting.keys().next().map(|key| key.0);
            match (first, deadlines.armed) {
                (Some(_), None) => return Poll::Ready(()),
                (Some(first), Some(armed)) if first < armed => return Poll::Ready(()),
                _ => deadlines.runner = Some(cx.waker().clone()),
            }
            Poll::Pending
        })
        .await;
    }

    fn fire(&self, now: Instant) {
        let due = {
            let mut deadlines = self.0.lock();
            let later = deadlines.waiting.split_off(&(now, u64::MAX));
            std::mem::replace(&mut deadlines.waiting, later)
        };
        due.into_values().for_each(Waker::wake);
    }
}

impl hyper::rt::Timer for Clock {
    fn sleep(&self, duration: Duration) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Clock::sleep(self, duration))
    }

    fn sleep_until(&self, deadline: Instant) -> Pin<Box<dyn hyper::rt::Sleep>> {
        Box::pin(Clock::sleep_until(self, deadline))
    }
}

#[derive(Debug)]
pub(super) struct Sleep {
    clock: Clock,
    deadline: Instant,
    /// Key of the waker in `waiting`; `None` before the first poll.
    key: Option<(Instant, u64)>,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if Instant::now() >= self.deadline {
            return Poll::Ready(());
        }
        let deadline = self.deadline;
        let clock = self.clock.clone();
        let mut deadlines = clock.0.lock();
        let key = *self.key.get_or_insert_with(|| {
            deadlines.next += 1;
            (deadline, deadlines.next)
        });
        deadlines.waiting.insert(key, cx.waker().clone());
        if deadlines.armed.is_none_or(|armed| deadline < armed)
            && let Some(runner) = deadlines.runner.take()
        {
            runner.wake();
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some(key) = self.key {
            self.clock.0.lock().waiting.remove(&key);
        }
    }
}

impl hyper::rt::Sleep for Sleep {}

/// Wakes a task that is polled often, and whose deadline changes often. It touches the clock only
/// if the deadline has moved closer, or the last one has passed.
#[derive(Default)]
pub(super) struct Alarm(Option<Sleep>);

impl Alarm {
    /// Makes sure that the task is woken at `due`, or earlier.
    #[inline]
    pub(super) fn set(&mut self, clock: &Clock, due: Instant, now: Instant, cx: &mut Context<'_>) {
        let is_set = self.0.as_ref().is_some_and(|it| now < it.deadline && it.deadline <= due);
        if !is_set && Pin::new(self.0.insert(clock.sleep_until(due))).poll(cx).is_ready() {
            cx.waker().wake_by_ref();
        }
    }
}
