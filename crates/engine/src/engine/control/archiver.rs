//! Logs the reports of an archiver. Each member thus knows that one is expected and when it was last
//! heard, also after a restart, and even if the archiver reaches only another member.

use cored_store::redo::{ArchiverReport, Control};

use super::cluster_version::VersionChanges;
use crate::engine::{core::Core, message::Origin};
use crate::request::{Error, ReplyBody};

/// Logs `report`, or with `None`, that no archiver is expected.
pub fn log(
    core: &mut Core,
    versions: &VersionChanges,
    origin: Origin,
    report: Option<ArchiverReport>,
) {
    // The API has checked the cluster version, but a downgrade may have begun since.
    if !versions.writable_release(core).has_archiver_record() {
        return core.reply_state(origin, Err(Error::Timeout));
    }
    let at = core.log_control(Control::Archiver(report));
    core.reply_at(at, origin, Ok(ReplyBody::Done));
}
