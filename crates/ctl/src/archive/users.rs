//! The history of the source's users, roles and limits.
//!
//! They have no revisions, and a watch does not report them. Before the archiver records a revision, it
//! therefore checks that the source still has the users on record. Otherwise it records that they have
//! changed, and then copies them from a snapshot, the only place that has the password hashes:
//!
//! ```text
//! last check without a change ─────── the change ─────── the snapshot is taken
//! a restore has:  the earlier ones │  the operator's choice  │ the later ones
//! ```
//!
//! In between, either choice can expose data. Suppose that a user is deleted, and a secret is written
//! then. With the earlier users, the deleted one can read it. The later ones may include an intruder's.
//!
//! The archiver also records a change if its source rejects it, which a wrong password can cause. A copy that
//! equals the earlier one settles that doubt. Both include the auth revision, so they differ if a user was
//! added and deleted again in between.

use clap::ValueEnum;
use cored_disk::backup::Backup;
use cored_engine::control_state::ControlState;
use cored_proto::coredpb::Limit;
use cored_store::auth::Store;
use cored_store::types::Revision;

use super::changes::{ChangeFile, Kind, Moment, Record, SnapshotName, show_time};
use super::target::RestoreTarget;
use crate::failure::Failure;

/// Users, roles and limits. The rest of the control state is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Users(ControlState);

/// What an archive says about the users of a restore point.
#[derive(Clone, Debug)]
pub struct RestoredUsers {
    /// The latest that are known to precede the point.
    pub users: Users,
    /// The revision during which they were copied.
    copied_at: i64,
    /// The last moment at which the source is known to have had them.
    pub confirmed: Moment,
    /// Set unless they are known to be those of the point.
    pub doubt: Option<Doubt>,
}

/// Why the users of a point are unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// The files end before a check that follows the point.
    Unchecked,
    /// They have changed, and the files end before a copy.
    NotCopied,
    /// They have changed, and these are the next ones.
    Changed { later: Box<Users>, copied: Moment },
}

/// The value of `--take-users`.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum TakeUsers {
    /// The last ones before the point. They may include a deleted user or an old password.
    Earlier,
    /// The first ones after the point. They may include what an intruder has added.
    Later,
}

/// An archiver polls every second, and records nothing while a poll is due.
const POLLED_WITHIN_MS: i64 = 2000;

impl Users {
    pub fn of(backup: &Backup) -> Users {
        let mut users = Users::default();
        Users::copy(&backup.control, &mut users.0);
        users
    }

    /// Reads a record of users in `file`.
    pub fn decode(file: &ChangeFile, record: &Record<'_>) -> Result<Users, Failure> {
        let backup = Backup::of_control(record.content, Revision::FIRST, Revision::NEVER);
        let backup = backup.map_err(|error| Failure::corrupt(&file.path, error.to_string()))?;
        backup.check().map_err(|why| Failure::corrupt(&file.path, why))?;
        Ok(Users::of(&backup))
    }

    pub fn encode(&self) -> Vec<u8> {
        Backup { revision: Revision::FIRST, control: self.0.clone() }.records()
    }

    pub fn apply_to(&self, backup: &mut Backup) {
        Users::copy(&self.0, &mut backup.control);
    }

    fn copy(from: &ControlState, to: &mut ControlState) {
        to.auth.clone_from(&from.auth);
        to.limits.clone_from(&from.limits);
    }

    pub fn auth(&self) -> &Store {
        &self.0.auth
    }

    /// Tells two sets apart, even if they were copied during the same revision.
    fn describe(&self) -> String {
        let auth = self.auth();
        format!(
            "authentication {}, auth revision {}, users: {}, roles: {}, limits: {}",
            if auth.is_enabled() { "enabled" } else { "disabled" },
            auth.revision(),
            auth.users().count(),
            auth.roles().count(),
            self.0.limits.limits().len(),
        )
    }

    /// Whether these are the limits that a source has listed.
    pub fn has_limits(&self, listed: Vec<Limit>) -> bool {
        let without_use = |limit| Limit { used: 0, rejected: 0, ..limit };
        listed.into_iter().map(without_use).eq(self.0.limits.limits())
    }

    /// Finds the users of `target`, which has `revision`. `self` are those of `snapshot`, and `changes` is
    /// its run.
    pub fn at(
        self,
        target: RestoreTarget,
        revision: i64,
        snapshot: SnapshotName,
        changes: &[ChangeFile],
    ) -> Result<RestoredUsers, Failure> {
        // The snapshot's download began after its first file did.
        let time_ms = changes.first().map_or(0, |file| file.created_ms);
        let copied = Moment { revision: snapshot.revision, time_ms };
        let mut found = RestoredUsers::copied(self, copied);
        let mut polls = InferredPolls::default();
        let mut is_after_snapshot = false;
        for (file, record) in
            changes.iter().flat_map(|file| file.records().map(move |it| (file, it)))
        {
            let polled = if file.confirms_users { None } else { polls.note(file, &record) };
            if !is_after_snapshot {
                is_after_snapshot = record.reference().is_some_and(|it| it.name == snapshot);
                continue;
            }
            match record.kind {
                Kind::UsersChanged if found.doubt.is_none() => {
                    found.confirmed = record.users_confirmed();
                    if revision <= found.confirmed.revision && !target.is_after(found.confirmed) {
                        return Ok(found);
                    }
                    found.doubt = Some(Doubt::NotCopied);
                }
                Kind::Users => {
                    let users = Users::decode(file, &record)?;
                    if !target.is_after(record.moment()) && users != found.users {
                        return Ok(found.changed_to(users, record.moment()));
                    }
                    let copied = Moment { time_ms: found.confirmed.time_ms, ..record.moment() };
                    found = RestoredUsers::copied(users, copied);
                }
                Kind::UsersConfirmed => found.confirm(record.users_confirmed()),
                _ => found.confirm(polled.unwrap_or_default()),
            }
        }
        if found.confirmed.revision < revision {
            found.doubt.get_or_insert(Doubt::Unchecked);
        }
        Ok(found)
    }
}

impl RestoredUsers {
    fn copied(users: Users, at: Moment) -> RestoredUsers {
        RestoredUsers { users, copied_at: at.revision, confirmed: at, doubt: None }
    }

    /// For a point that lies between these users and `later` ones that differ.
    pub fn changed_to(self, later: Users, copied: Moment) -> RestoredUsers {
        assert!(later != self.users, "equal users leave no choice");
        RestoredUsers { doubt: Some(Doubt::Changed { later: Box::new(later), copied }), ..self }
    }

    fn confirm(&mut self, moment: Moment) {
        if self.doubt.is_none() {
            self.confirmed = self.confirmed.max(moment);
        }
    }

    /// The users to restore at `revision`. Fails if they are unknown, unless `choice` says which to take.
    pub fn choose(self, revision: i64, choice: Option<TakeUsers>) -> Result<Users, Failure> {
        match (self.explain(revision), choice, self.doubt) {
            (None, ..) | (_, Some(TakeUsers::Earlier), _) => Ok(self.users),
            (_, Some(TakeUsers::Later), Some(Doubt::Changed { later, .. })) => Ok(*later),
            (Some(text), ..) => Err(Failure::Rejected(text)),
        }
    }

    /// Says why the users at `revision` are unknown, and lists the operator's choices.
    pub fn explain(&self, revision: i64) -> Option<String> {
        let doubt = self.doubt.as_ref()?;
        let last = self.confirmed.revision.min(revision);
        let why = match doubt {
            Doubt::Unchecked => format!("the archive has no check of them after revision {last}"),
            Doubt::NotCopied => {
                format!("they changed during revision {last} or later, and were not copied")
            }
            Doubt::Changed { copied, .. } => format!(
                "they changed between a check during revision {last} ({}) and their copy during \
                 revision {} ({})",
                show_time(self.confirmed.time_ms),
                copied.revision,
                show_time(copied.time_ms)
            ),
        };
        let mut text = format!(
            "the users, roles and limits at this point (revision {revision}) are unknown: {why}. \
             A restore needs one of these flags:"
        );
        if last > self.copied_at {
            text += &format!("\n  --revision={last}  the last revision with the earlier ones");
        }
        text += &format!(
            "\n  --take-users=earlier  this point, with those of revision {last} ({}). They may \
             include a deleted user or an old password",
            self.users.describe()
        );
        if let Doubt::Changed { later, copied: Moment { revision: next, .. } } = doubt {
            text += &format!(
                "\n  --take-users=later  this point, with those of revision {next} ({}). They may \
                 include what an intruder has added",
                later.describe()
            );
        }
        Some(text)
    }
}

/// Change files of version 3 do not confirm the users. But each poll of their archiver has checked the
/// users, and has recorded any change, so a trace of a poll confirms the revisions before it.
#[derive(Default)]
struct InferredPolls {
    /// The last revision so far.
    recorded: i64,
    /// The arrival of a revision that waits for the trace of a poll.
    awaited: Option<Moment>,
}

impl InferredPolls {
    /// Returns the moment that `record` confirms, if any.
    fn note(&mut self, file: &ChangeFile, record: &Record<'_>) -> Option<Moment> {
        self.recorded = self.recorded.max(file.first - 1);
        match record.kind {
            // A poll leaves no record of its own if a revision follows it.
            Kind::Changes => {
                self.recorded = record.revision;
                let is_polled =
                    |it: &mut Moment| record.time_ms.saturating_sub(it.time_ms) > POLLED_WITHIN_MS;
                let polled = self.awaited.take_if(is_polled);
                self.awaited.get_or_insert(record.moment());
                polled
            }
            Kind::Latest
                if record.is_poll_ahead()
                    || record.ends_absence() && record.revision == self.recorded =>
            {
                Some(Moment { revision: self.recorded, time_ms: record.time_ms })
            }
            // Other users in a snapshot are recorded as a change.
            Kind::Snapshot => Some(Moment { revision: record.revision, time_ms: 0 }),
            _ => None,
        }
    }
}
