//! Puts an old archive's snapshots and copies of the users in order, and finds the stretches in which
//! the users are unknown.
//!
//! Since 0.5, the archiver polled the users, so a copy says until when the previous one was current.
//! Before that, only the snapshots have users:
//!
//! ```text
//! snapshot ── known ── snapshot with the same users ── unknown ── snapshot with others ── unknown
//! ```

use std::collections::{BTreeMap, VecDeque};

use cored_engine::control_state::ControlState;
use cored_store::types::Revision;

use super::file::{Hash, Moment, OldFile, OldName, SNAPSHOT, USERS};
use crate::backup::Backup;

/// The times of an event of which only the revision is known.
pub(super) const START_OF_REVISION: i64 = i64::MIN;
pub(super) const END_OF_REVISION: i64 = i64::MAX;

/// Users, roles and limits, as redo records. Equal users have equal records.
type Users = Vec<u8>;

pub struct SavedSnapshot {
    /// The SHA-256 at its end, which the caller has verified.
    pub checksum: [u8; 32],
    pub backup: Backup,
}

pub(super) enum Event {
    /// The users were these.
    Users(Users),
    /// The users may have changed from now on.
    UsersChanged,
    /// A snapshot, with its checksum unless it is unusable, and the time at which it was stored.
    Snapshot { checksum: Option<Hash>, saved_ms: i64 },
}

/// What the archiver has learned about the users at some moment.
struct Observation {
    at: Moment,
    /// `None` if it has only learned that they change after this moment.
    users: Option<Users>,
    /// The last moment at which a poll has confirmed the previous users. `None` for a snapshot.
    confirmed: Option<Moment>,
}

#[derive(Default)]
pub struct Timeline {
    /// From the users files, in ascending order.
    copies: Vec<Observation>,
    /// From the snapshots whose users no copy has.
    unpolled: Vec<Observation>,
    snapshots: Vec<(Moment, Event)>,
    /// The hash of each users file, or `None` if it is corrupt.
    pub(super) hashes: BTreeMap<i64, Option<Hash>>,
    /// The revisions and checksums of the snapshots that 0.6 has saved, or inherited without a checksum.
    references: Vec<(i64, Hash)>,
    has_links: bool,
}

impl Timeline {
    /// Adds the next users file, or `None` if it is corrupt. Fails if it is not the one that was
    /// written there. The users are then unknown until the next copy.
    pub fn add_users(&mut self, name: OldName, file: Option<&OldFile>) -> Result<(), String> {
        let mut follows = true;
        if let OldName::Users(number) = name {
            if let Some((last, hash)) = self.hashes.last_key_value() {
                let link = file.and_then(|file| file.previous).zip(*hash);
                follows = number == last + 1 && link.is_none_or(|(link, hash)| link == hash);
            }
            self.hashes.insert(number, file.map(OldFile::hash));
        }
        let decoded = file.map(|file| observation(name, file)).transpose();
        let mut at = self.copies.last().map(|last| last.at).unwrap_or_default();
        if !follows || !matches!(decoded, Ok(Some(_))) {
            self.copies.push(Observation { at, users: None, confirmed: Some(at) });
        }
        if let Some(file) = file {
            self.has_links |= file.previous.is_some();
            let snapshots = file.records().filter(|record| record.kind == SNAPSHOT);
            self.references.extend(snapshots.filter_map(|record| record.reference()));
        }
        if let Some(Some(found)) = decoded? {
            // The archiver's clock may have been set back.
            at = at.max(found.at);
            self.copies.push(Observation { at, ..found });
        }
        if follows { Ok(()) } else { Err("the users file before it is missing or replaced".into()) }
    }

    /// Adds a snapshot, or `None` if it is corrupt, after all users files. A restore will reject one
    /// that this archive has not saved.
    pub fn add_snapshot(&mut self, revision: i64, saved_ms: i64, snapshot: Option<SavedSnapshot>) {
        let is_own = |it: &SavedSnapshot| {
            let is_named = |hash| self.references.contains(&(revision, hash));
            it.backup.revision.0 == revision
                && (!self.has_links || is_named(it.checksum) || is_named(Hash::default()))
        };
        let mut at = Moment { revision, time_ms: END_OF_REVISION };
        let mut checksum = None;
        if let Some(snapshot) = snapshot.filter(is_own) {
            checksum = Some(snapshot.checksum);
            let users = Some(users_of(&snapshot.backup));
            let copies = || self.copies.iter().filter(|copy| copy.users.is_some());
            let before = copies().rfind(|copy| copy.at.revision < revision);
            let during = copies().filter(|copy| copy.at.revision == revision);
            match before.into_iter().chain(during).find(|copy| copy.users == users) {
                Some(copy) => at = copy.at.max(Moment { revision, time_ms: START_OF_REVISION }),
                None => self.unpolled.push(Observation { at, users, confirmed: None }),
            }
        }
        self.snapshots.push((at, Event::Snapshot { checksum, saved_ms }));
    }

    /// All events, in ascending order.
    pub(super) fn take_events(&mut self) -> VecDeque<(Moment, Event)> {
        let mut observations = std::mem::take(&mut self.copies);
        observations.append(&mut self.unpolled);
        observations.sort_by_key(|it| it.at);
        let mut events = Vec::new();
        let mut previous: Option<&Observation> = None;
        for next in &observations {
            let Some(users) = &next.users else {
                events.push((next.at, Event::UsersChanged));
                continue;
            };
            if let Some(previous) = previous.filter(|previous| previous.users != next.users) {
                let confirmed = previous.confirmed.and(next.confirmed).unwrap_or(previous.at);
                events.push((confirmed.clamp(previous.at, next.at), Event::UsersChanged));
            }
            events.push((next.at, Event::Users(users.clone())));
            previous = Some(next);
        }
        if let Some(last) = previous.filter(|last| last.confirmed.is_none()) {
            events.push((last.at, Event::UsersChanged));
        }
        events.append(&mut self.snapshots);
        // The sort is stable, so the events of one moment keep their order. But the users become
        // unknown only after the snapshot from which they were known.
        events.sort_by_key(|(at, event)| {
            (*at, at.time_ms == END_OF_REVISION && matches!(event, Event::UsersChanged))
        });
        events.into()
    }
}

/// Returns `None` for a file that only names snapshots.
fn observation(name: OldName, file: &OldFile) -> Result<Option<Observation>, String> {
    let record = file.records().find(|record| record.kind == USERS).ok_or("it has no users")?;
    let confirmed = Some(file.start);
    if record.content.is_empty() && file.records().any(|record| record.kind == SNAPSHOT) {
        return Ok(None);
    }
    if record.content.is_empty() || name == OldName::UnsavedUsers {
        return Ok(Some(Observation { at: file.start, users: None, confirmed }));
    }
    let backup = Backup::of_control(record.content, Revision::FIRST, Revision::NEVER);
    let backup = backup.map_err(|error| error.to_string())?;
    backup.check()?;
    Ok(Some(Observation { at: record.at, users: Some(users_of(&backup)), confirmed }))
}

fn users_of(backup: &Backup) -> Users {
    let ControlState { auth, limits, .. } = &backup.control;
    let control = ControlState { auth: auth.clone(), limits: limits.clone(), ..Default::default() };
    Backup { revision: Revision::FIRST, control }.records()
}
