//! A reusable barrier for one task on each of several threads. Waiting suspends only that task, so
//! its executor keeps running the others. It does not know why the tasks wait.

use std::future::poll_fn;
use std::task::{Poll, Waker};

use parking_lot::{Mutex, MutexGuard};

pub(crate) struct Barrier {
    parties: usize,
    /// Held for a few instructions at a time, and never while waking a task.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// How often all parties have arrived.
    round: u64,
    /// The wakers of the parties that have arrived in this round, in order of arrival.
    arrived: Vec<Waker>,
    is_closed: bool,
}

/// A party has exited, so the others would wait forever.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Closed;

impl Barrier {
    pub(crate) fn new(parties: u16) -> Barrier {
        Barrier { parties: usize::from(parties), state: Mutex::default() }
    }

    /// Waits until all parties have called this. Everything that they did before is then visible.
    /// A party that drops the future after polling it must call [`Barrier::close`].
    pub(crate) async fn wait(&self) -> Result<(), Closed> {
        let mut arrival = None;
        poll_fn(|cx| {
            let mut state = self.state.lock();
            if arrival.is_some_and(|(round, _)| round != state.round) {
                return Poll::Ready(Ok(()));
            }
            if state.is_closed {
                return Poll::Ready(Err(Closed));
            }
            if let Some((_, place)) = arrival {
                Waker::clone_from(&mut state.arrived[place], cx.waker());
                return Poll::Pending;
            }
            if state.arrived.len() + 1 == self.parties {
                state.round += 1;
                wake_all(state);
                return Poll::Ready(Ok(()));
            }
            arrival = Some((state.round, state.arrived.len()));
            state.arrived.push(cx.waker().clone());
            Poll::Pending
        })
        .await
    }

    /// Fails all current and future waits. A party must call this when it exits.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        wake_all(state);
    }

    #[cfg(test)]
    pub(crate) fn waiting(&self) -> usize {
        self.state.lock().arrived.len()
    }
}

fn wake_all(mut state: MutexGuard<'_, State>) {
    let wakers = std::mem::take(&mut state.arrived);
    drop(state);
    wakers.into_iter().for_each(Waker::wake);
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
    use std::task::Context;
    use std::thread::{self, JoinHandle};

    use cored_net::runtime;
    use cored_net::testing::driver;

    use super::*;

    /// Runs a task on its own thread and executor.
    fn spawn<T: Send + 'static, F: Future<Output = T>>(
        task: impl FnOnce() -> F + Send + 'static,
    ) -> JoinHandle<T> {
        thread::spawn(|| runtime::run(driver(), None, task()).expect("an executor"))
    }

    #[test]
    fn no_party_is_ever_a_round_ahead() {
        const PARTIES: u16 = 4;
        let shared = Arc::new((Barrier::new(PARTIES), AtomicU64::new(0)));
        let party = |_| {
            let shared = Arc::clone(&shared);
            spawn(move || async move {
                let (barrier, count) = &*shared;
                let mut seen = Vec::new();
                for _ in 0..500 {
                    count.fetch_add(1, Relaxed);
                    barrier.wait().await.expect("open");
                    seen.push(count.load(Relaxed));
                    barrier.wait().await.expect("open");
                }
                // As a core does. The others must still complete the last round.
                barrier.close();
                seen
            })
        };
        let expected: Vec<_> = (1..=500).map(|round| round * u64::from(PARTIES)).collect();
        for party in (0..PARTIES).map(party).collect::<Vec<_>>() {
            assert_eq!(party.join().expect("no panic"), expected);
        }
    }

    #[test]
    fn other_tasks_run_during_a_wait_and_closing_fails_it() {
        let barrier = Arc::new(Barrier::new(3));
        let (waiting, waits) = std::sync::mpsc::channel();
        let party = |_| {
            let (barrier, waiting) = (Arc::clone(&barrier), waiting.clone());
            spawn(move || async move {
                let mut wait = pin!(barrier.wait());
                assert!(wait.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
                runtime::spawn(async move { waiting.send(()).expect("a receiver") });
                wait.await
            })
        };
        let parties: Vec<_> = (0..2).map(party).collect();
        assert_eq!(waits.iter().take(2).count(), 2);
        barrier.close();
        for party in parties {
            assert_eq!(party.join().expect("no panic"), Err(Closed));
        }
        let late = pin!(barrier.wait()).poll(&mut Context::from_waker(Waker::noop()));
        assert_eq!(late, Poll::Ready(Err(Closed)));
    }
}
