//! Merges a checkpoint and the lanes of 0.1 or 0.2 into one state, as those releases did at startup:
//! it has every revision up to the first gap, and the control records up to there.
//!
//! ```text
//! lane 0:  2     5  grant(5)  6  epoch(6)        merged:  2 3 4 5 grant 6 7
//! lane 1:     3 4           8            7       the epoch resumes at 6, so 8 is void
//! ```

use std::collections::BTreeMap;

use cored_engine::checkpoint_format::Manifest;
use cored_engine::control_state::ControlState;
use cored_engine::lane::CorruptLane;
use cored_engine::replay::RecoverError;
use cored_store::mvcc::{Value, VersionRef};
use cored_store::redo::{ChangeRef, Configuration, Control, Writes};
use cored_store::types::Revision;

use super::blocks::tombstone;
use super::lanes::OldLane;
use super::records::{self, OldEpoch, OldRecord};

/// A record, with the place of its entry.
struct LoggedRecord<'a> {
    lane: u16,
    index: u64,
    term: u64,
    record: OldRecord<'a>,
}

pub(super) struct History<'a> {
    manifest: &'a Manifest,
    lanes: &'a [OldLane],
    /// The records of the checkpoint.
    saved: Vec<OldRecord<'a>>,
    logged: Vec<LoggedRecord<'a>>,
    /// In ascending order. The first is the latest one of the checkpoint, or an earlier one.
    epochs: Vec<OldEpoch>,
}

/// The state at the end of the gap-free history.
pub(super) struct MergedState<'a> {
    pub epoch: u64,
    pub revision: Revision,
    pub control: ControlState,
    /// The versions after the checkpoint, sorted by key and revision.
    pub later: Vec<VersionRef<'a>>,
}

impl<'a> History<'a> {
    /// `saved` is the control state of `manifest`.
    pub(super) fn new(
        manifest: &'a Manifest,
        saved: Vec<OldRecord<'a>>,
        lanes: &'a [OldLane],
    ) -> Result<History<'a>, RecoverError> {
        let mut logged = Vec::new();
        for (lane, old) in (0..).zip(lanes) {
            for entry in &old.entries {
                let index = entry.index;
                let term = entry.term;
                let records = records::decode(&entry.data);
                for record in
                    records.map_err(|source| RecoverError::Entry { lane, index, source })?
                {
                    logged.push(LoggedRecord { lane, index, term, record });
                }
            }
        }
        let mut epochs = vec![OldEpoch::default()];
        for record in saved.iter().chain(logged.iter().map(|it| &it.record)) {
            if let OldRecord::Epoch(epoch) = record {
                epochs.push(epoch.clone());
            }
        }
        epochs.sort_by_key(|epoch| epoch.number);
        Ok(History { manifest, lanes, saved, logged, epochs })
    }

    /// The memberships, each with whether it is known to be committed.
    pub(super) fn memberships(&self) -> impl Iterator<Item = (&Configuration, bool)> {
        let saved = self.saved.iter().map(|record| (record, true));
        let logged = self.logged.iter().map(|it| (&it.record, it.index <= self.lanes[0].commit));
        saved.chain(logged).filter_map(|(record, is_committed)| match record {
            OldRecord::Members(members) => Some((members, is_committed)),
            _ => None,
        })
    }

    /// For a cluster's only member. Fails if it lacks a revision that clients may have seen.
    pub(super) fn merge_all(&self) -> Result<MergedState<'a>, RecoverError> {
        for (lane, (old, cut)) in (0..).zip(self.lanes.iter().zip(&self.manifest.cuts)) {
            if let Some(found) = old.conflict {
                let source =
                    CorruptLane::Term { index: cut.index, term: found.term, expected: cut.term };
                return Err(RecoverError::Lane { lane, source });
            }
        }
        self.merge(&self.epochs, u64::MAX)
    }

    /// For a member whose peers may have what it lacks. Omits the epochs that have begun after a gap.
    pub(super) fn merge_usable(&self) -> Result<MergedState<'a>, RecoverError> {
        let mut epochs = &self.epochs[..];
        loop {
            let (last, earlier) = epochs.split_last().expect("the first epoch resumes at 0");
            match self.merge(epochs, last.number) {
                Err(RecoverError::Lost { .. }) => epochs = earlier,
                merged => return merged,
            }
        }
    }

    fn merge(&self, epochs: &[OldEpoch], term_max: u64) -> Result<MergedState<'a>, RecoverError> {
        let valid = self.logged.iter().filter(|it| it.term <= term_max && !it.is_void(epochs));
        let mut writes = BTreeMap::new();
        for logged in valid.clone() {
            if let OldRecord::Write { at, writes: changes } = logged.record
                && at > self.manifest.at
                && writes.insert(at, changes).is_some()
            {
                let LoggedRecord { lane, index, .. } = *logged;
                return Err(RecoverError::Order { lane, index, at: at.into() });
            }
        }
        let mut revision = self.manifest.at;
        let mut later = Vec::new();
        while let Some(changes) = writes.remove(&revision.next()) {
            revision = revision.next();
            later.extend(versions(revision, changes));
        }
        let last = epochs.last().expect("there is an epoch");
        if revision < last.resume {
            return Err(RecoverError::Lost { served: last.resume.into(), held: revision.into() });
        }
        // The sort is stable, so the versions of a key keep their order.
        later.sort_by_key(|version| version.key);

        let mut state = ControlState { compacted: self.manifest.compacted, ..Default::default() };
        for record in &self.saved {
            if let OldRecord::Control { control, .. } = record {
                apply(&mut state, control);
            }
        }
        for logged in valid {
            if let OldRecord::Control { at, control } = &logged.record
                && *at <= revision
            {
                apply(&mut state, control);
            }
        }
        state.compacted = state.compacted.min(revision);
        Ok(MergedState { epoch: last.number, revision, control: state, later })
    }
}

impl LoggedRecord<'_> {
    /// Whether the first epoch after the record's own has resumed below it.
    fn is_void(&self, epochs: &[OldEpoch]) -> bool {
        let (OldRecord::Write { at, .. } | OldRecord::Control { at, .. }) = self.record else {
            return false;
        };
        let is_later = |epoch: &&OldEpoch| {
            epoch.barriers.get(usize::from(self.lane)).is_some_and(|(_, term)| *term > self.term)
        };
        epochs.iter().find(is_later).is_some_and(|epoch| at > epoch.resume)
    }
}

fn versions(at: Revision, writes: Writes<'_>) -> impl Iterator<Item = VersionRef<'_>> {
    writes.numbered().map(move |(sub, (key, change))| match change {
        ChangeRef::Put { value, create, version, lease } => {
            let value = Value::Loaded(value);
            VersionRef { key, value, create, modified: at, sub, version, lease }
        }
        ChangeRef::Delete => tombstone(key, at, sub),
    })
}

/// A checkpoint could already contain control records that follow its cut. Applying them again does no
/// harm, except that earlier users must not replace later ones.
fn apply(state: &mut ControlState, control: &Control) {
    match control {
        // A standby has the auth revision of its source, which can fall.
        Control::Auth(change)
            if !state.standby.is_active
                && (change.revision.max(1), change.enabled)
                    < (state.auth.revision(), state.auth.is_enabled()) => {}
        // The converted checkpoint has the version of this release.
        Control::Version(_) => {}
        control => state.change(control),
    }
}
