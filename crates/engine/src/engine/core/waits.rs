//! Tells the drive loop when a request is set aside, and when it continues, so that a slow request
//! can say what it waited for. A request that waits only for its commit or its confirmation is not
//! reported: that time is derived from the cores' [progress](crate::Progress).

use super::replies::is_forwarded;
use crate::engine::message::Origin;
use crate::engine::turn::{Effects, RequestWait, WaitCause};

pub fn begin(origin: Origin, cause: WaitCause, fx: &mut Effects) {
    report(origin, Some(cause), fx);
}

pub fn end(origin: Origin, fx: &mut Effects) {
    report(origin, None, fx);
}

#[cold]
fn report(Origin { core, id }: Origin, cause: Option<WaitCause>, fx: &mut Effects) {
    // Only the member that has the client times a request.
    if !is_forwarded(id) {
        fx.waits.push(RequestWait { core, number: id.number, cause });
    }
}
