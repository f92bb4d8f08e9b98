//! Fails the calls that wait for a disk that has stalled for a request timeout.
//!
//! A cluster replaces a leader with such a disk, and followers time their requests out. But a single
//! member has no successor, and a backup waits for this member's disk in any case.

use cored_api::request_queue::{Inbox, RequestQueue};
use cored_engine::Engine;
use cored_engine::request::{Error, RequestId};
use cored_store::types::Position;

#[derive(Default)]
pub(super) struct DiskTimeout {
    stall: Option<Stall>,
    has_expired: bool,
}

struct Stall {
    /// The member's position. A disk that lets it advance is only slow.
    at: Position,
    /// When the current timeout began, and the last request at that time.
    began_ms: u64,
    last_request: RequestId,
}

impl DiskTimeout {
    /// During a stall, fails the requests that have waited for one to two request timeouts.
    pub(super) fn tick(&mut self, engine: &Engine, queue: &RequestQueue, now_ms: u64) {
        let at = engine.position();
        if !engine.order().is_stalled(now_ms) {
            *self = DiskTimeout::default();
            return;
        }
        match &self.stall {
            Some(stall) if stall.at == at => {
                if now_ms < stall.began_ms + engine.timeouts().request_ms {
                    return;
                }
                queue.fail(stall.last_request, Error::Timeout);
                self.has_expired = true;
            }
            _ => self.has_expired = false,
        }
        self.stall = Some(Stall { at, began_ms: now_ms, last_request: queue.last_request() });
    }

    /// After the first timeout, fails new requests that need the disk. The engine keeps those that
    /// have failed, so clients that retry would fill its memory.
    #[inline]
    pub(super) fn reject_new(&self, queue: &RequestQueue, inbox: &mut Inbox) {
        if !self.has_expired {
            return;
        }
        for (id, _) in inbox.requests.extract_if(.., |(_, request)| request.writes_to_disk()) {
            queue.deliver(id, Err(Error::Timeout));
        }
    }
}
