//! Decides when a removed member exits (R14).
//!
//! One notice of the removal is not enough. Suppose that `d` is removed from the voters `a`, `b`,
//! `c` and `d`, and exits as soon as one of them tells it:
//!
//! ```text
//! a (leader)   commits the removal, tells d, and is lost before b and c learn of the commit
//! d            exits
//! b and c      believe that they are two of four voters, and can never elect a leader
//! ```
//!
//! Instead, `d` keeps running, and sends `b` and `c` the new membership. That also holds after a
//! restart: a removal in its own log does not show that the others have logged it.
//!
//! A member that was down during its removal may know only peers that are gone too. If the leader
//! invites an applicant at that member's URLs (R18) and finds the former member there, it tells it
//! of the removal. The former member then dials the other voters for their notices.

use std::collections::BTreeSet;

use cored_proto::etcdserverpb as pb;
use cored_store::probe::probe;
use cored_store::redo::Configuration;

use super::roster;
use crate::engine::core::Core;
use crate::engine::turn::{Effect, Effects};
use crate::lane::Voters;

pub(super) fn receive_notice(core: &mut Core, from: u64, theirs: &Configuration, fx: &mut Effects) {
    let own = core.members.configuration.members.iter().find(|it| it.id == core.members.id);
    if count_removal_notice(&mut core.removal_notices, own, from, theirs) {
        fx.rare.push(Effect::Removed);
    } else {
        probe("a removed member waits for more notices");
    }
}

/// Adds `from`, whose membership `theirs` omits this member, to `notices`. Returns whether this member
/// must exit. `own` is its former entry, if it still knows that.
///
/// It exits once half of the remaining voters have told it of its removal. Each has logged that the
/// removal is committed, so every quorum of them includes one that knows. Until then, those that know
/// could be lost, and the others would still count this member toward their quorum. It therefore
/// keeps running, and passes the new configuration on to them (R14).
///
/// A member whose address belongs to a successor exits immediately, because it keeps that one out.
/// Either its removal was complete before the successor was added, or it was replaced as lost.
pub fn count_removal_notice(
    notices: &mut BTreeSet<u64>,
    own: Option<&pb::Member>,
    from: u64,
    theirs: &Configuration,
) -> bool {
    let has_successor =
        own.is_some_and(|own| theirs.members.iter().any(|it| roster::shares_url(it, own)));
    let voters = Voters::from(theirs).voters;
    notices.insert(from);
    notices.retain(|member| voters.contains(member));
    has_successor || 2 * notices.len() >= voters.len()
}
