//! Chooses the users, roles and limits of a restore point from the archive's copies of them.

use cored_disk::backup::Backup;

use super::directory::Files;
use super::target::RestoreTarget;
use super::users::{Moment, Users, UsersFile};
use crate::failure::Failure;

/// The users of a restore point.
#[derive(Debug)]
pub struct RestoredUsers {
    pub users: Users,
    /// Set if they changed around that point, so that others may have been current.
    pub warning: Option<String>,
}

/// Finds the users at `target`. `snapshot` is the one from which that point is restored.
pub fn find(
    files: &Files,
    target: RestoreTarget,
    snapshot: &Backup,
) -> Result<RestoredUsers, Failure> {
    // The last two copies whose change may have happened by then, latest first.
    let mut copies = Vec::new();
    let mut has_later = false;
    let mut unsaved_since = None;
    for number in files.users.iter().rev() {
        let file = files.read_users(*number)?;
        let is_notice = file.is_notice();
        let UsersFile { after, before, users, .. } = file;
        if !after.is_reached_by(target) {
            has_later |= users.is_some();
        } else if let Some(users) = users {
            copies.push(UsersCopy { after, before, users });
        } else if is_notice && copies.is_empty() {
            unsaved_since = Some(after);
        }
        if copies.len() == 2 {
            break;
        }
    }
    let mut restored = choose(copies, has_later, target, snapshot);
    if let Some(after) = unsaved_since {
        restored.warning = Some(format!(
            "users, roles or limits changed after {}, but the archive has only the earlier ones",
            after.time()
        ));
    }
    Ok(restored)
}

struct UsersCopy {
    after: Moment,
    before: Moment,
    users: Users,
}

fn choose(
    copies: Vec<UsersCopy>,
    has_later: bool,
    target: RestoreTarget,
    snapshot: &Backup,
) -> RestoredUsers {
    let certain = |users| RestoredUsers { users, warning: None };
    let mut changes = copies.into_iter();
    let Some(UsersCopy { after, before, users }) = changes.next() else {
        return certain(Users::of(snapshot));
    };
    // An archiver of 0.4 may have continued the archive, and saved only snapshots.
    if !has_later && snapshot.revision.0 > before.revision {
        return certain(Users::of(snapshot));
    }
    let earlier = match changes.next() {
        Some(change) => change.users,
        None => Users::of(snapshot),
    };
    if before.is_reached_by(target) || earlier == users {
        return certain(users);
    }
    // In doubt, keep the data protected.
    let is_disabling = earlier.is_enabled() && !users.is_enabled();
    let (users, which) = if is_disabling { (earlier, "earlier") } else { (users, "later") };
    let warning = format!(
        "users, roles or limits changed at some time between {} and {}. These are the {which} ones",
        after.time(),
        before.time()
    );
    RestoredUsers { users, warning: Some(warning) }
}

impl Moment {
    /// A revision stands for the whole time until the next one.
    fn is_reached_by(self, target: RestoreTarget) -> bool {
        match target {
            RestoreTarget::End => true,
            RestoreTarget::Time(time_ms) => self.time_ms <= time_ms,
            RestoreTarget::Revision(revision) => self.revision <= revision,
        }
    }
}
