//! The io_uring executor. glommio runs the tasks, but never puts the core to sleep. One task, the
//! *poller*, is always runnable, and sleeps in the core's [`Ring`] when no other task is.
//!
//! glommio's own sleep costs about ten system calls, one of which (`membarrier`) interrupts all
//! cores, and it can oversleep (glommio/glommio#53). Its wakers take a global lock on other
//! threads. Tasks therefore get a [`TaskWaker`], and glommio's wakers never leave the thread.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst, fence};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use concurrent_queue::ConcurrentQueue;
use futures_lite::future::yield_now;
use glommio::{GlommioError, LocalExecutorBuilder, Placement};
use pin_project_lite::pin_project;
use rustix::event::{EventfdFlags, eventfd};
use rustix::thread::{MembarrierCommand, membarrier};
use slab::Slab;

use super::ring::{EventFd, Ring};

/// A century. glommio's preempt timer is set to this, because glommio may sleep when it fires.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// glommio's own rings and I/O buffers are unused, so they are as small as it allows: three rings of
/// two pages, with each of which it registers 64 KiB if the limit on locked memory permits that.
const UNUSED_RING_ENTRIES: usize = 8;

/// While tasks keep each other runnable, the poller checks for I/O and timers at this interval.
/// Checking more often would split the clients' requests into smaller batches.
const BUSY_POLL_INTERVAL: Duration = Duration::from_micros(300);

thread_local! {
    static EXECUTOR: RefCell<Option<Rc<Executor>>> = const { RefCell::new(None) };
}

struct Executor {
    ring: Rc<Ring>,
    inbox: Arc<Inbox>,
    /// glommio's waker of each task, once it has run.
    tasks: RefCell<Slab<Option<Waker>>>,
    /// The [`TaskWaker`] of each ID. Later tasks reuse it, for which an earlier task's wake-up is
    /// merely spurious.
    wakers: RefCell<Vec<Waker>>,
    /// Whether a task has become runnable since the poller last ran.
    has_woken: Cell<bool>,
    /// Wakers by deadline and timer ID.
    timers: RefCell<BTreeMap<(Instant, u64), Waker>>,
    timer_ids: Cell<u64>,
    /// Tasks that wait for the next poll of the ring, and the number of polls so far.
    paused: RefCell<Vec<Waker>>,
    polls: Cell<u64>,
    is_stopping: Cell<bool>,
}

/// Wake-ups from other threads.
struct Inbox {
    /// Holds each task at most once.
    woken: ConcurrentQueue<Arc<TaskWaker>>,
    is_asleep: AtomicBool,
    eventfd: OwnedFd,
}

struct TaskWaker {
    task: usize,
    is_queued: AtomicBool,
    inbox: Arc<Inbox>,
}

/// Registers the process for `membarrier`, as glommio does when it creates an executor. Call this
/// before spawning threads: registration is instant then, but later takes tens of milliseconds.
pub fn prepare() {
    // An old kernel may reject this, but glommio works without it.
    let _ = membarrier(MembarrierCommand::RegisterPrivateExpedited);
}

pub(super) fn run<F: Future>(main: F) -> io::Result<F::Output> {
    // To pin the thread itself, glommio would read `/sys`, and panic if that is not mounted.
    let glommio = LocalExecutorBuilder::new(Placement::Unbound)
        .preempt_timer(NEVER)
        .io_memory(0)
        .ring_depth(UNUSED_RING_ENTRIES)
        .make()
        .map_err(|error| to_io_error(&error))?;
    let executor = Rc::new(Executor::new()?);
    let signal = EventFd::new(&executor.ring, executor.inbox.eventfd.try_clone()?);
    EXECUTOR.set(Some(Rc::clone(&executor)));
    let output = glommio.run(async {
        enqueue(Rc::clone(&executor).run_poller(signal));
        let output = Task::new(main).await;
        executor.stop();
        output
    });
    EXECUTOR.set(None);
    Ok(output.expect("the executor stops after its main task"))
}

fn executor() -> Rc<Executor> {
    EXECUTOR.with_borrow(Option::clone).expect("must be called by a task of an executor")
}

pub(super) fn ring() -> Rc<Ring> {
    Rc::clone(&executor().ring)
}

pub(super) fn spawn(future: impl Future<Output = ()> + 'static) {
    enqueue(Task::new(future));
}

/// Queues a task. `spawn_local` is not used because it runs the task immediately, and each response
/// would then be sent with its own system call.
fn enqueue(task: impl Future + 'static) {
    let queue = glommio::executor().current_task_queue();
    let task = glommio::spawn_local_into(task, queue);
    task.expect("the queue of a running task exists").detach();
}

pub(super) async fn pause() {
    let executor = executor();
    let polls = executor.polls.get();
    poll_fn(|cx| {
        if executor.polls.get() > polls {
            return Poll::Ready(());
        }
        let mut paused = executor.paused.borrow_mut();
        if !paused.iter().any(|waker| waker.will_wake(cx.waker())) {
            paused.push(cx.waker().clone());
        }
        Poll::Pending
    })
    .await;
}

pub(super) async fn sleep(duration: Duration) {
    let mut timer = Timer::new();
    let deadline = Instant::now() + duration.min(NEVER);
    poll_fn(|cx| {
        if Instant::now() >= deadline {
            return Poll::Ready(());
        }
        timer.set_deadline(deadline, cx);
        Poll::Pending
    })
    .await;
}

impl Executor {
    fn new() -> io::Result<Executor> {
        let inbox = Inbox {
            woken: ConcurrentQueue::unbounded(),
            is_asleep: AtomicBool::new(false),
            eventfd: eventfd(0, EventfdFlags::CLOEXEC)?,
        };
        Ok(Executor {
            ring: Rc::new(Ring::new()?),
            inbox: Arc::new(inbox),
            tasks: RefCell::default(),
            wakers: RefCell::default(),
            has_woken: Cell::new(false),
            timers: RefCell::default(),
            timer_ids: Cell::new(0),
            paused: RefCell::default(),
            polls: Cell::new(0),
            is_stopping: Cell::new(false),
        })
    }

    /// glommio's queue is FIFO. So if no task was woken during a yield, none is runnable.
    async fn run_poller(self: Rc<Executor>, mut signal: EventFd) {
        let mut polled = Instant::now();
        while !self.is_stopping.get() {
            self.take_inbox();
            let now = Instant::now();
            let is_busy = self.has_woken.get();
            if !is_busy || now - polled >= BUSY_POLL_INTERVAL {
                // Restarts the read, if the last signal has completed it.
                let _ = signal.poll_event(&mut Context::from_waker(Waker::noop()));
                let is_idle = !is_busy && self.paused.borrow().is_empty();
                if is_idle {
                    self.sleep(now);
                } else {
                    self.ring.poll(Duration::ZERO);
                }
                polled = Instant::now();
                self.wake_due(polled);
            }
            self.has_woken.set(false);
            yield_now().await;
        }
    }

    /// Blocks until I/O completes, a timer is due, or another thread wakes a task.
    fn sleep(&self, now: Instant) {
        let deadline = self.timers.borrow().first_key_value().map(|((deadline, _), _)| *deadline);
        self.inbox.is_asleep.store(true, SeqCst);
        // Pairs with the fence in `wake_by_ref`: either this thread sees the task, or the other one
        // sees `is_asleep`.
        fence(SeqCst);
        // Restarting the signal's read can collect completions, if the submission queue is full.
        if self.inbox.woken.is_empty() && !self.has_woken.get() {
            self.ring.poll(deadline.map_or(NEVER, |deadline| deadline - now));
        }
        self.inbox.is_asleep.store(false, SeqCst);
        self.take_inbox();
    }

    fn take_inbox(&self) {
        for waker in self.inbox.woken.try_iter().take(self.inbox.woken.len()) {
            // A swap, so that the task sees the writes of every thread that found the flag set.
            waker.is_queued.swap(false, SeqCst);
            self.wake(waker.task);
        }
    }

    /// Wakes the tasks whose timers have expired, and those that waited for this poll.
    fn wake_due(&self, now: Instant) {
        let mut timers = self.timers.borrow_mut();
        while let Some(timer) = timers.first_entry().filter(|timer| timer.key().0 <= now) {
            timer.remove().wake();
        }
        self.polls.set(self.polls.get() + 1);
        self.paused.borrow_mut().drain(..).for_each(Waker::wake);
    }

    fn wake(&self, task: usize) {
        if let Some(Some(waker)) = self.tasks.borrow().get(task) {
            self.has_woken.set(true);
            waker.wake_by_ref();
        }
    }

    /// Makes every task exit, which drops its future.
    fn stop(&self) {
        self.is_stopping.set(true);
        self.tasks.borrow().iter().for_each(|(task, _)| self.wake(task));
        self.inbox.woken.close();
        self.take_inbox();
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<TaskWaker>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<TaskWaker>) {
        let is_local = EXECUTOR.try_with(|executor| match &*executor.borrow() {
            Some(executor) if Arc::ptr_eq(&executor.inbox, &self.inbox) => {
                executor.wake(self.task);
                true
            }
            _ => false,
        });
        if is_local == Ok(true) || self.is_queued.swap(true, SeqCst) {
            return;
        }
        // This fails only if the executor has stopped.
        let _ = self.inbox.woken.push(Arc::clone(self));
        fence(SeqCst);
        if self.inbox.is_asleep.swap(false, SeqCst) {
            // This fails only if the counter is full, which also wakes the core.
            let _ = rustix::io::write(&self.inbox.eventfd, &1_u64.to_ne_bytes());
        }
    }
}

pin_project! {
    /// Polls a future with a [`TaskWaker`]. Its output is `None` if the executor stops first. An
    /// `async fn` would store the future twice.
    struct Task<F> {
        #[pin]
        future: F,
        registration: Registration,
    }
}

struct Registration {
    executor: Rc<Executor>,
    task: usize,
    waker: Waker,
}

impl<F> Task<F> {
    fn new(future: F) -> Task<F> {
        let executor = executor();
        executor.has_woken.set(true);
        let task = executor.tasks.borrow_mut().insert(None);
        let mut wakers = executor.wakers.borrow_mut();
        if task == wakers.len() {
            let waker = TaskWaker {
                task,
                is_queued: AtomicBool::new(false),
                inbox: Arc::clone(&executor.inbox),
            };
            wakers.push(Arc::new(waker).into());
        }
        let waker = wakers[task].clone();
        drop(wakers);
        Task { future, registration: Registration { executor, task, waker } }
    }
}

impl<F: Future> Future for Task<F> {
    type Output = Option<F::Output>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let Registration { executor, task, waker } = this.registration;
        if executor.is_stopping.get() {
            return Poll::Ready(None);
        }
        executor.tasks.borrow_mut()[*task].get_or_insert_with(|| cx.waker().clone());
        this.future.poll(&mut Context::from_waker(waker)).map(Some)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let waker = self.executor.tasks.borrow_mut().remove(self.task);
        drop(waker);
    }
}

pub(super) struct Timer {
    executor: Rc<Executor>,
    id: u64,
    deadline: Option<Instant>,
}

impl Timer {
    pub(super) fn new() -> Timer {
        let executor = executor();
        let id = executor.timer_ids.replace(executor.timer_ids.get() + 1);
        Timer { executor, id, deadline: None }
    }

    pub(super) fn set(&mut self, wait: Duration, cx: &mut Context<'_>) {
        self.set_deadline(Instant::now() + wait.min(NEVER), cx);
    }

    fn set_deadline(&mut self, deadline: Instant, cx: &mut Context<'_>) {
        self.clear();
        self.deadline = Some(deadline);
        self.executor.timers.borrow_mut().insert((deadline, self.id), cx.waker().clone());
    }

    fn clear(&mut self) {
        if let Some(deadline) = self.deadline.take() {
            self.executor.timers.borrow_mut().remove(&(deadline, self.id));
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.clear();
    }
}

fn to_io_error(error: &GlommioError<()>) -> io::Error {
    match error {
        GlommioError::IoError(source) => io::Error::new(source.kind(), source.to_string()),
        GlommioError::EnhancedIoError { source, .. } => {
            io::Error::new(source.kind(), error.to_string())
        }
        other => io::Error::other(other.to_string()),
    }
}
