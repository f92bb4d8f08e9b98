//! Notifies a core's connections of shutdown, and reports when all have closed.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stage {
    #[default]
    Serving,
    /// No new calls are accepted, but in-flight calls may finish.
    Draining,
    /// All connections are closed immediately.
    Closing,
}

/// A core's shutdown stage and the connections watching it. Clones share the state.
#[derive(Clone, Debug, Default)]
pub(super) struct Shutdown(Rc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    stage: Cell<Stage>,
    next: Cell<u64>,
    /// One entry per connection, with its waker once it has been polled.
    live: RefCell<HashMap<u64, Option<Waker>>>,
    empty: RefCell<Option<Waker>>,
}

impl Shutdown {
    /// Registers a connection until its ticket is dropped.
    pub(super) fn join(&self) -> Ticket {
        let id = self.0.next.replace(self.0.next.get() + 1);
        self.0.live.borrow_mut().insert(id, None);
        Ticket { shared: Rc::clone(&self.0), id, registered: None }
    }

    pub(super) fn poll_empty(&self, cx: &Context<'_>) -> Poll<()> {
        if self.0.live.borrow().is_empty() {
            return Poll::Ready(());
        }
        *self.0.empty.borrow_mut() = Some(cx.waker().clone());
        Poll::Pending
    }

    pub(super) fn advance(&self, stage: Stage) {
        self.0.stage.set(stage);
        for waker in self.0.live.borrow_mut().values_mut().filter_map(Option::take) {
            waker.wake();
        }
    }
}

/// A connection's or stream's registration. Shutdown waits until all tickets are dropped.
#[derive(Debug)]
pub(super) struct Ticket {
    shared: Rc<Shared>,
    id: u64,
    /// The stage at which the waker was last registered.
    registered: Option<Stage>,
}

impl Ticket {
    /// Returns the current stage, and wakes `cx`'s task when it changes. Only one task polls a
    /// ticket, so the waker is registered once per stage.
    pub(super) fn stage(&mut self, cx: &Context<'_>) -> Stage {
        let stage = self.shared.stage.get();
        if self.registered != Some(stage) {
            self.registered = Some(stage);
            self.shared.live.borrow_mut().insert(self.id, Some(cx.waker().clone()));
        }
        stage
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let mut live = self.shared.live.borrow_mut();
        live.remove(&self.id);
        if live.is_empty()
            && let Some(waker) = self.shared.empty.borrow_mut().take()
        {
            waker.wake();
        }
    }
}
