//! Chooses the users, roles and limits of a restore point from the archive's copies of them.

use cored_disk::backup::Backup;

use super::directory::Files;
use super::target::RestoreTarget;
use super::users::{Moment, Users, UsersChange};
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
    let mut restored = find_saved(files, target, snapshot)?;
    let path = files.unsaved_users();
    // A running archiver may remove the file at any time.
    match UsersChange::read(&path) {
        Ok(UsersChange { after, .. }) if after.is_reached_by(target) => {
            let state = if restored.users.is_enabled() { "enabled" } else { "disabled" };
            restored.warning = Some(format!(
                "users, roles or limits changed after {}, but the archive has only the earlier \
                 ones, with authentication {state}",
                after.time()
            ));
        }
        Err(failure) if path.exists() => return Err(failure),
        _ => {}
    }
    Ok(restored)
}

fn find_saved(
    files: &Files,
    target: RestoreTarget,
    snapshot: &Backup,
) -> Result<RestoredUsers, Failure> {
    let mut changes = Vec::new();
    let mut has_later = false;
    for number in files.users.iter().rev() {
        let change = UsersChange::read(&files.users_file(*number))?;
        if !change.after.is_reached_by(target) {
            has_later = true;
            continue;
        }
        changes.push(change);
        if changes.len() == 2 {
            break;
        }
    }
    let certain = |users| Ok(RestoredUsers { users, warning: None });
    let mut changes = changes.into_iter();
    let Some(UsersChange { after, before, users }) = changes.next() else {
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
    Ok(RestoredUsers { users, warning: Some(warning) })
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
