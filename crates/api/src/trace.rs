//! What the running call has last begun to wait for. A call's timer [takes](take) it after each poll
//! of the call, so the code that waits needs no reference to the timer.

use std::cell::Cell;

use cored_engine::request::Needs;
use cored_metrics::waits::Wait;
use cored_store::types::Revision;

/// One step of a call. It lasts until the next one begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trace {
    Request(RequestTrace),
    /// A wait outside the engine.
    Blocked(Wait),
}

/// Identifies an engine request, so that its latency can be broken down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestTrace {
    /// Its `RequestId::number`.
    pub number: u64,
    pub needs: Needs,
    /// The reply's revision, or `None` if there is no successful reply yet.
    pub revision: Option<Revision>,
}

thread_local! {
    static LATEST: Cell<Option<Trace>> = const { Cell::new(None) };
}

/// Notes that the running call has submitted an engine request, or has read its reply.
#[inline]
pub(crate) fn request(request: RequestTrace) {
    LATEST.set(Some(Trace::Request(request)));
}

/// Notes that the running call is about to wait.
pub(crate) fn blocked(wait: Wait) {
    LATEST.set(Some(Trace::Blocked(wait)));
}

#[inline]
pub(crate) fn take() -> Option<Trace> {
    LATEST.take()
}
