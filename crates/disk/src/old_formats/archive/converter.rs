//! Writes the records of old change files, and the events of the [`Timeline`] between them, as linked
//! files of version 3. A gap or a corrupt file begins a new run, across which no restore reads.

use std::collections::{BTreeMap, VecDeque};

use sha2::{Digest as _, Sha256};

use super::file::{self, Hash, Moment, OldFile};
use super::timeline::{END_OF_REVISION, Event, Timeline};

const VERSION: u32 = 3;

// The kinds of records that are new in version 3, or have another content.
const LINK: u32 = 6;
const USERS_CHANGED: u32 = 7;
const SNAPSHOT: u32 = 8;

/// An object of the converted archive. `number` and `revision` are those in its name.
#[derive(Debug, PartialEq, Eq)]
pub enum Object {
    Changes {
        number: i64,
        bytes: Vec<u8>,
    },
    /// Takes the place of the changes that are corrupt or missing, for this reason.
    Corrupt {
        number: i64,
        why: String,
    },
    /// The old archive's snapshot at `revision`.
    Snapshot {
        number: i64,
        revision: i64,
    },
}

pub struct Converter {
    cluster: u64,
    events: VecDeque<(Moment, Event)>,
    users_hashes: BTreeMap<i64, Option<Hash>>,
    /// The moment after which the users are unknown, until the next copy.
    unknown_after: Option<Moment>,
    /// The hash of the previous old file, unless that was corrupt.
    previous: Option<Hash>,
    /// The number of the last file that was begun.
    number: i64,
    run: Option<Run>,
    done: Vec<Object>,
}

/// The file that is being written.
struct Run {
    bytes: Vec<u8>,
    /// The last revision, and the time of the last record.
    at: Moment,
    /// The number of the file in which that revision has begun.
    began_in: i64,
}

impl Converter {
    /// `cluster` is the ID of the source.
    pub fn new(cluster: u64, mut timeline: Timeline) -> Converter {
        Converter {
            cluster,
            events: timeline.take_events(),
            users_hashes: timeline.hashes,
            unknown_after: None,
            previous: None,
            number: 0,
            run: None,
            done: Vec::new(),
        }
    }

    /// Adds the next change file. Fails if a users file that it has seen is missing or replaced. It is
    /// converted even then, and the users are unknown until the next copy.
    pub fn add(&mut self, old: &OldFile) -> Result<(), String> {
        let previous = self.previous.replace(old.hash());
        if old.previous.zip(previous).is_some_and(|(link, previous)| link != previous) {
            self.add_gap("the change file before it is missing or replaced".into());
        }
        if self.run.as_ref().is_some_and(|run| run.at.revision == old.start.revision) {
            self.next_file();
        } else {
            self.end_run();
            self.skip_events_before(old.start.revision);
            self.begin_run(old.start);
        }
        let mut result = Ok(());
        for record in old.records() {
            if ![file::CHANGES, file::LATEST, file::LEASE, file::LATEST_USERS]
                .contains(&record.kind)
            {
                continue;
            }
            self.write_events(Some(record.at.time_ms), record.kind == file::CHANGES);
            let mut at = record.at;
            if record.kind == file::LATEST_USERS {
                if let Some((number, hash)) = record.reference()
                    && !self.has_users_file(number, hash)
                {
                    result = Err(format!("the users file {number} is missing or replaced"));
                    let now = self.run().at;
                    self.note_change(now);
                }
                continue;
            }
            // Version 1 recorded a key's lease at some later time. A record from before every snapshot
            // likewise supplies only the TTL.
            if record.kind == file::LEASE && old.previous.is_none() {
                at.revision = 0;
            }
            let number = self.number;
            let run = self.run();
            file::put_record(&mut run.bytes, record.kind, at, record.content);
            run.at.time_ms = at.time_ms;
            if record.kind == file::CHANGES {
                run.at.revision = at.revision;
                run.began_in = number;
            }
        }
        result
    }

    /// Notes that the next changes are corrupt.
    pub fn add_corrupt(&mut self, why: String) {
        self.previous = None;
        self.add_gap(why);
    }

    /// Completes the last file, after all old ones were added.
    pub fn finish(&mut self) {
        self.end_run();
        self.skip_events_before(i64::MAX);
    }

    /// Returns the objects that were completed since the last call.
    pub fn take_objects(&mut self) -> Vec<Object> {
        std::mem::take(&mut self.done)
    }

    fn add_gap(&mut self, why: String) {
        self.end_run();
        self.number += 1;
        self.done.push(Object::Corrupt { number: self.number, why });
    }

    /// A file before the oldest one has expired.
    fn has_users_file(&self, number: i64, hash: Hash) -> bool {
        self.users_hashes.first_key_value().is_some_and(|(oldest, _)| number < *oldest)
            || self.users_hashes.get(&number) == Some(&Some(hash))
    }

    /// Passes the events that no run contains. Each snapshot among them becomes a run without changes.
    fn skip_events_before(&mut self, revision: i64) {
        while let Some((at, event)) = self.events.pop_front_if(|(at, _)| at.revision < revision) {
            match event {
                Event::Users(_) => self.unknown_after = None,
                Event::UsersChanged => _ = self.unknown_after.get_or_insert(at),
                Event::Snapshot { saved_ms, .. } => {
                    self.begin_run(Moment { revision: at.revision, time_ms: saved_ms });
                    self.write_event(at, event, saved_ms);
                    self.end_run();
                }
            }
        }
    }

    /// Writes the events that precede the next record, which has the time `next_ms` unless the run ends.
    fn write_events(&mut self, next_ms: Option<i64>, ends_revision: bool) {
        let revision = self.run().at.revision;
        let time_ms = match next_ms {
            Some(next_ms) if !ends_revision => next_ms,
            _ => END_OF_REVISION,
        };
        let until = Moment { revision, time_ms };
        while let Some((at, event)) = self.events.pop_front_if(|(at, _)| *at <= until) {
            let now_ms = self.run().at.time_ms;
            let is_timed = at.time_ms != END_OF_REVISION;
            if matches!(event, Event::UsersChanged) && !is_timed && next_ms.is_none() {
                // The run ends with the snapshot that has these users.
                self.unknown_after.get_or_insert(at);
                continue;
            }
            // Times that fall would look like a clock that was set back.
            let own_ms = if is_timed { at.time_ms } else { now_ms };
            self.write_event(at, event, own_ms.min(next_ms.unwrap_or(own_ms)).max(now_ms));
        }
    }

    fn write_event(&mut self, at: Moment, event: Event, time_ms: i64) {
        let run = self.run();
        run.at.time_ms = time_ms;
        let Run { at: now, began_in: number, .. } = *run;
        match event {
            Event::Users(users) => {
                file::put_record(&mut run.bytes, file::USERS, now, &users);
                self.unknown_after = None;
            }
            Event::UsersChanged => self.note_change(at),
            Event::Snapshot { checksum, .. } => {
                self.done.push(Object::Snapshot { number, revision: now.revision });
                let Some(checksum) = checksum else { return };
                let content = [&number.to_le_bytes()[..], &checksum].concat();
                file::put_record(&mut self.run().bytes, SNAPSHOT, now, &content);
                // A restore from this snapshot reads no earlier record.
                if let Some(after) = self.unknown_after {
                    self.note_change(after);
                }
                // The search for a snapshot's record ends with the first file that has any.
                self.next_file();
            }
        }
    }

    fn note_change(&mut self, after: Moment) {
        let run = self.run();
        let at = Moment { revision: after.revision, time_ms: run.at.time_ms };
        let after_ms = after.time_ms.min(at.time_ms);
        file::put_record(&mut run.bytes, USERS_CHANGED, at, &after_ms.to_le_bytes());
        self.unknown_after.get_or_insert(after);
    }

    fn run(&mut self) -> &mut Run {
        self.run.as_mut().expect("a run has begun")
    }

    fn begin_run(&mut self, start: Moment) {
        let bytes = self.begin_file(start, &Hash::default());
        self.run = Some(Run { bytes, at: start, began_in: self.number });
    }

    fn end_run(&mut self) {
        if self.run.is_some() {
            self.write_events(None, true);
            self.end_file();
            self.run = None;
        }
    }

    fn next_file(&mut self) {
        let hash = self.end_file();
        let start = self.run().at;
        self.run().bytes = self.begin_file(start, &hash);
    }

    fn begin_file(&mut self, start: Moment, previous: &Hash) -> Vec<u8> {
        self.number += 1;
        let mut bytes = file::header(VERSION, self.cluster, start.revision + 1, [self.number, 0]);
        file::put_record(&mut bytes, LINK, start, previous);
        bytes
    }

    fn end_file(&mut self) -> Hash {
        let run = self.run();
        let mut bytes = std::mem::take(&mut run.bytes);
        file::put_record(&mut bytes, file::END, run.at, &[]);
        let hash = Sha256::digest(&bytes).into();
        self.done.push(Object::Changes { number: self.number, bytes });
        hash
    }
}
