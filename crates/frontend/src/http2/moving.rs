//! The task of a streaming gRPC call, which can end with the call suspended, so that its connection
//! can move to another core. [`cored_api::handover`] has the protocol.
//!
//! A connection moves between two calls. Its watch and keep-alive streams move with it, together with
//! the responses that the client has not read. A watcher continues after its last event. The client
//! notices at most a pause of about 0.2 s, while the unary calls in progress finish. A connection
//! stays on its core while any of these applies:
//!
//! - It has another kind of stream, such as a backup, or any stream on a standby.
//! - It has a call that waits for long, such as for a lock.
//! - It has more than `STREAMS_MAX` streams, or a stream with more than 4,096 watchers.
//! - One of its watch streams is in the middle of sending a revision.
//! - The output that waits for its client has reached 1 MiB.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Instant;

use cored_api::handover::{Handover, MovedCall};
use cored_api::shares::MovedOwner;
use cored_api::stream::MessageRun;
use cored_http2::Suspended;
use cored_proto::Method;

use super::Exchange;
use crate::body::Body;
use crate::chunk::MovedChunk;
use crate::relay::Relay;

/// A connection with more streams stays where it is, because all of them pause together.
const STREAMS_MAX: usize = 1024;

/// An HTTP/2 connection on its way to another core.
pub(crate) struct MovedConnection {
    pub(super) state: Suspended<MovedChunk>,
    pub(super) owner: MovedOwner,
    pub(super) calls: Vec<SuspendedCall>,
}

pub(crate) struct SuspendedCall {
    pub(crate) stream: u32,
    pub(crate) options: CallOptions,
    /// When the call began, if durations are measured.
    pub(crate) began: Option<Instant>,
    pub(crate) state: Box<MovedCall>,
    /// The responses that the connection has not begun to send.
    pub(crate) unsent: Vec<MessageRun>,
}

/// What the transport needs of a call's request headers.
#[derive(Clone, Copy)]
pub(crate) struct CallOptions {
    pub(crate) method: Method,
    pub(crate) is_gzip: bool,
    pub(crate) due: Option<Instant>,
}

/// The streaming calls of a connection.
#[derive(Default)]
pub(super) struct StreamingCalls {
    /// By stream ID.
    running: RefCell<BTreeMap<u32, Rc<Handover>>>,
    pub(super) suspended: RefCell<Vec<SuspendedCall>>,
}

impl StreamingCalls {
    /// The number of running calls, unless one of them cannot move.
    pub(super) fn movable(&self) -> Option<usize> {
        let running = self.running.borrow();
        let can_move =
            running.len() <= STREAMS_MAX && running.values().all(|call| call.is_possible());
        can_move.then_some(running.len())
    }

    pub(super) fn request_handovers(&self) {
        for call in self.running.borrow().values() {
            call.request();
        }
    }

    pub(super) fn withdraw_handovers(&self) {
        for call in self.running.borrow().values() {
            call.withdraw();
        }
    }

    /// Whether the stream's input has ended only for the call's current task.
    pub(super) fn is_suspending(&self, stream: u32) -> bool {
        self.running.borrow().get(&stream).is_some_and(|call| call.has_begun())
    }
}

impl Exchange {
    /// Returns the task that sends a streaming call's responses, after their headers.
    pub(crate) fn relay(
        self,
        relay: Relay,
        options: CallOptions,
        handover: Rc<Handover>,
    ) -> impl Future<Output = ()> {
        self.wire.streaming.running.borrow_mut().insert(self.id, Rc::clone(&handover));
        let mut body = Body::Stream(Box::new(relay));
        async move {
            let mut is_first = true;
            poll_fn(|cx| {
                // Usually the handler runs only once its responses have been sent. But a handover must
                // not wait for the client, and after one the handler must account for them again.
                let must_run = handover.is_requested(cx) | std::mem::take(&mut is_first);
                if must_run && let Body::Stream(relay) = &mut body {
                    relay.poll_handler(cx);
                }
                let has_ended =
                    !handover.is_suspended() && self.poll_send(&mut body, cx).is_ready();
                if has_ended || handover.is_suspended() { Poll::Ready(()) } else { Poll::Pending }
            })
            .await;
            let calls = &self.wire.streaming;
            calls.running.borrow_mut().remove(&self.id);
            if let Some(state) = handover.take_call()
                && self.wire.connection.borrow().is_open(self.id)
                && let Body::Stream(relay) = body
                && let Some((began, unsent)) = relay.suspend()
            {
                let call = SuspendedCall { stream: self.id, options, began, state, unsent };
                calls.suspended.borrow_mut().push(call);
                self.wire.wake();
            }
        }
    }
}
