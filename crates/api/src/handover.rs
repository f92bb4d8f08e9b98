//! Lets a watch or keep-alive stream continue on another core, when its connection moves there.
//!
//! ```text
//! connection  asks for the handover, and stops reading
//! transport   ends the call's input between two messages, as if the client had done that
//! handler     finishes the requests that it has, and returns with its state
//! transport   sends no status. It starts the call again with that state, usually on the other core
//! ```
//!
//! A call that has been resumed is not admitted again: its stream has never closed.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::task::{Context, Waker};

use cored_store::watch::{MessageRun, SuspendedStream};

use crate::{Caller, SignedToken};

/// Shared by a streaming call's connection, transport and handler.
#[derive(Default)]
pub struct Handover {
    stage: Cell<Stage>,
    /// Whether the call can move now. Only a handler that supports it sets this.
    condition: RefCell<Option<Box<dyn Fn() -> bool>>>,
    task: OnceCell<Waker>,
    /// What the call starts with, if it is resumed.
    resumed: RefCell<Option<Box<MovedCall>>>,
    pub(crate) watch: Cell<Option<MovedWatch>>,
    /// Set once the handler has returned.
    suspended: RefCell<Option<Box<MovedCall>>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Serving,
    Requested,
    /// The call's input has ended, so the request can no longer be withdrawn.
    Begun,
}

/// The state of a call that is between two cores.
#[derive(Debug)]
pub struct MovedCall {
    token: Option<String>,
    signed: Option<SignedToken>,
    common_name: Option<Arc<str>>,
    requires_leader: bool,
    watch: Option<MovedWatch>,
}

#[derive(Debug)]
pub(crate) struct MovedWatch {
    pub(crate) state: Box<SuspendedStream>,
    /// The responses that the transport has not got yet.
    pub(crate) responses: VecDeque<MessageRun>,
}

impl MovedCall {
    /// The memory that its metadata takes.
    pub fn metadata_bytes(&self) -> usize {
        self.token.as_ref().map_or(0, String::len)
    }
}

impl fmt::Debug for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Handover").field("stage", &self.stage).finish_non_exhaustive()
    }
}

impl Handover {
    /// For a call that continues `call`.
    pub fn resuming(call: Box<MovedCall>) -> Handover {
        Handover { resumed: Some(call).into(), ..Handover::default() }
    }

    pub fn is_possible(&self) -> bool {
        self.condition.borrow().as_ref().is_some_and(|can_move| can_move())
    }

    /// Asks the call to suspend itself, which must be [possible](Handover::is_possible).
    pub fn request(&self) {
        if self.stage.get() == Stage::Serving {
            self.stage.set(Stage::Requested);
            if let Some(task) = self.task.get() {
                task.wake_by_ref();
            }
        }
    }

    /// Withdraws the request. A call that has begun to suspend itself still completes that.
    pub fn withdraw(&self) {
        if self.stage.get() == Stage::Requested {
            self.stage.set(Stage::Serving);
        }
    }

    /// Whether the call should suspend itself. A request wakes the task of `cx`.
    pub fn is_requested(&self, cx: &Context<'_>) -> bool {
        // A task keeps its waker.
        self.task.get_or_init(|| cx.waker().clone());
        self.stage.get() != Stage::Serving
    }

    /// Commits the call to a handover, if one is requested. Returns whether it is.
    pub fn begin(&self) -> bool {
        if self.stage.get() == Stage::Requested {
            self.stage.set(Stage::Begun);
        }
        self.has_begun()
    }

    pub fn has_begun(&self) -> bool {
        self.stage.get() == Stage::Begun
    }

    /// Takes the call's state, once it is suspended.
    pub fn take_call(&self) -> Option<Box<MovedCall>> {
        self.suspended.take()
    }

    pub fn is_suspended(&self) -> bool {
        self.suspended.borrow().is_some()
    }

    /// Permits handovers while `can_move` returns true.
    pub(crate) fn allow(&self, can_move: impl Fn() -> bool + 'static) {
        *self.condition.borrow_mut() = Some(Box::new(can_move));
    }

    /// Completes the handover of a call whose handler has returned.
    pub(crate) fn suspend(&self, caller: &Caller) {
        let Caller { token, signed, common_name, requires_leader, .. } = caller.clone();
        let call =
            MovedCall { token, signed, common_name, requires_leader, watch: self.watch.take() };
        *self.suspended.borrow_mut() = Some(Box::new(call));
    }

    /// If the call is resumed, returns its caller as it is on this `connection`.
    pub(crate) fn resume(&self, connection: &Caller) -> Option<Caller> {
        let MovedCall { token, signed, common_name, requires_leader, watch } =
            *self.resumed.take()?;
        self.watch.set(watch);
        Some(Caller { token, signed, common_name, requires_leader, ..connection.clone() })
    }
}
