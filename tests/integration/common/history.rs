//! A linearizability checker for recorded client operations.
//!
//! Every etcd response carries a revision, which makes the check simple and complete. The history
//! is the list of all changes by revision, as returned by a watch from the first revision. A write
//! takes effect at its revision, and a read at the revision in its header, after the write with
//! that revision. The operations are linearizable if and only if:
//!
//! - each acknowledged write is in the history at its revision, and the history has only writes
//!   that clients have attempted, each at most once;
//! - each read returns the latest version up to its revision;
//! - this order is consistent with real time: an operation that completed before another one
//!   started does not take effect after it. This holds across all keys, since they share one
//!   revision counter.

use std::collections::{BTreeMap, HashMap};

/// A version of a key, with its revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Version {
    pub revision: i64,
    pub value: String,
}

#[derive(Clone, Debug)]
pub enum Action {
    Get {
        key: String,
        /// A serializable read may return stale data, but only data that once existed.
        serializable: bool,
    },
    /// Every value is written only once.
    Put { key: String, value: String },
    /// Writes `value` to all `keys` if the first one has not changed since revision `known`.
    /// Otherwise, reads all of them.
    Swap { keys: Vec<String>, known: i64, value: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Wrote {
        revision: i64,
    },
    Read {
        revision: i64,
        /// The version of each key, in request order.
        found: Vec<Option<Version>>,
    },
    /// The server definitely did not execute the operation.
    Rejected,
    /// The operation may have been executed, or may still be.
    Unknown,
}

#[derive(Clone, Debug)]
pub struct Operation {
    /// Readings of a logical clock that all clients share.
    pub began: u64,
    pub ended: u64,
    pub action: Action,
    pub outcome: Outcome,
}

/// All changes by revision: keys with their new values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct History(pub BTreeMap<i64, BTreeMap<String, String>>);

impl Action {
    /// The keys that are read or written.
    pub fn keys(&self) -> &[String] {
        match self {
            Action::Get { key, .. } | Action::Put { key, .. } => std::slice::from_ref(key),
            Action::Swap { keys, .. } => keys,
        }
    }

    /// The value that is written, and the keys.
    fn writes(&self) -> Option<(&String, &[String])> {
        match self {
            Action::Get { .. } => None,
            Action::Put { value, .. } | Action::Swap { value, .. } => Some((value, self.keys())),
        }
    }
}

impl History {
    /// Returns the first contradiction that it finds.
    pub fn check(&self, operations: &[Operation]) -> Result<(), String> {
        let revisions = self.check_writes(operations)?;
        self.check_reads(operations)?;
        check_times(operations, &revisions)
    }

    /// The latest version of a key at or below a revision.
    fn latest(&self, key: &str, upto: i64) -> Option<Version> {
        let mut changes = self.0.range(..=upto).rev();
        changes.find_map(|(revision, change)| {
            let value = change.get(key)?.clone();
            Some(Version { revision: *revision, value })
        })
    }

    /// Returns the revisions of all writes that happened, by value.
    fn check_writes(&self, operations: &[Operation]) -> Result<HashMap<String, i64>, String> {
        let mut attempts = HashMap::new();
        for operation in operations {
            let Some((value, keys)) = operation.action.writes() else { continue };
            let before = attempts.insert(value, (keys, operation));
            assert!(before.is_none(), "{value} is written twice: the test is wrong");
            if let Outcome::Wrote { revision } = operation.outcome
                && self.0.get(&revision).is_none_or(|change| change.get(&keys[0]) != Some(value))
            {
                let found = self.0.get(&revision);
                return Err(format!("acknowledged and lost: {operation:?}; there is {found:?}"));
            }
        }
        let mut happened = HashMap::new();
        for (revision, change) in &self.0 {
            let wrong = |why| Err(format!("{why} at revision {revision}: {change:?}"));
            let value = change.values().next().expect("each revision changes a key");
            let Some((keys, operation)) = attempts.get(value) else {
                return wrong("a write that nobody made");
            };
            let is_whole =
                change.len() == keys.len() && keys.iter().all(|key| change.get(key) == Some(value));
            if !is_whole {
                return wrong("a part of a transaction");
            }
            if happened.insert(value.clone(), *revision).is_some() {
                return wrong("a write that happened before");
            }
            match &operation.outcome {
                Outcome::Wrote { revision: acknowledged } if acknowledged == revision => {}
                Outcome::Unknown => {}
                outcome => return wrong(&format!("a write whose client was told {outcome:?}")),
            }
            if let Action::Swap { known, .. } = operation.action
                && self.latest(&keys[0], revision - 1).map_or(0, |it| it.revision) != known
            {
                return wrong(&format!("a comparison with revision {known} that does not hold"));
            }
        }
        Ok(happened)
    }

    fn check_reads(&self, operations: &[Operation]) -> Result<(), String> {
        for operation in operations {
            let Outcome::Read { revision, found } = &operation.outcome else { continue };
            if let Action::Swap { known, .. } = &operation.action
                && found[0].as_ref().map_or(0, |it| it.revision) == *known
            {
                return Err(format!("a comparison that does hold: {operation:?}"));
            }
            let keys = operation.action.keys().iter();
            let latest: Vec<_> = keys.map(|key| self.latest(key, *revision)).collect();
            if *found != latest {
                return Err(format!("{operation:?} should have found {latest:?}"));
            }
        }
        Ok(())
    }
}

/// Checks that no operation takes effect before one that had completed when it started.
fn check_times(operations: &[Operation], revisions: &HashMap<String, i64>) -> Result<(), String> {
    let mut events = Vec::new();
    for (number, operation) in operations.iter().enumerate() {
        if !matches!(operation.action, Action::Get { serializable: true, .. }) {
            // On a tie, starts sort before ends, so the operations count as concurrent.
            events.extend([(operation.began, false, number), (operation.ended, true, number)]);
        }
    }
    events.sort_unstable();
    // The highest revision of any completed operation, and that operation.
    let mut latest: (i64, Option<&Operation>) = (0, None);
    for (_, is_end, number) in events {
        let operation = &operations[number];
        let written = operation.action.writes().and_then(|(value, _)| revisions.get(value));
        let (revision, is_write) = match (&operation.outcome, written) {
            (_, Some(revision)) => (*revision, true),
            (Outcome::Read { revision, .. }, None) => (*revision, false),
            _ => continue,
        };
        if is_end {
            // A write without a response may take effect after its client gave up.
            if operation.outcome != Outcome::Unknown && revision > latest.0 {
                latest = (revision, Some(operation));
            }
        } else if revision < latest.0 || (is_write && revision == latest.0) {
            let before = latest.1;
            return Err(format!("{operation:?} (revision {revision}) began after {before:?}"));
        }
    }
    Ok(())
}
