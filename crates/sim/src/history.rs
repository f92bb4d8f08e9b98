//! The one history of a run: the records that took effect, in order, and the state after each.
//!
//! It is built from the entries that members log, without the engine's merging or voiding. A record
//! is only *proposed* until some member's watermark covers it. It then joins the history, and if
//! several epochs have proposed a record for that place, the latest epoch's does:
//!
//! ```text
//! epoch 2 logs   5  6     8
//! epoch 3 logs         7  8      a watermark reaches 8: the history is 5 and 6 of epoch 2, 7 and 8 of epoch 3
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use cored_engine::lane::LogRecord;
use cored_store::redo::{Control, Reader, Record, RecordRef, Write, Writes};
use cored_store::types::{LaneId, LeaseId, Revision};

use crate::checker::{States, Violation, expect_equal, keys_of_lease};

/// A Raft entry that a member has appended to its log.
pub(super) struct LoggedEntry {
    lane: LaneId,
    term: u64,
    index: u64,
    data: Bytes,
}

impl LoggedEntry {
    pub(super) fn of(lane: LaneId, record: &LogRecord) -> Option<LoggedEntry> {
        let index = record.entry_index()?;
        let [term, ..] = record.fields();
        Some(LoggedEntry { lane, term, index, data: record.body.clone() })
    }
}

#[derive(Default)]
struct Proposal {
    writes: Vec<Write>,
    /// The lease whose revocation caused the writes.
    revoked: Option<LeaseId>,
    /// False while parts of a large revision are missing.
    is_complete: bool,
}

#[derive(Default)]
pub(super) struct History {
    /// The last entry seen of each lane and term. Its leader logs an entry first, and in order.
    last_seen: BTreeMap<(LaneId, u64), u64>,
    /// By revision and epoch.
    proposals: BTreeMap<(Revision, u64), Proposal>,
    /// The epoch of the last record in the history.
    epoch: u64,
    /// The highest resume revision of any epoch.
    resumed: Revision,
    states: States,
}

impl History {
    pub(super) fn states(&self) -> &States {
        &self.states
    }

    pub(super) fn resumed(&self) -> Revision {
        self.resumed
    }

    /// Records the proposals in an entry. Fails if a new epoch would void a part of the history.
    pub(super) fn logged(&mut self, entry: &LoggedEntry) -> Result<(), Violation> {
        let last_seen = self.last_seen.entry((entry.lane, entry.term)).or_default();
        if entry.index <= *last_seen {
            return Ok(());
        }
        *last_seen = entry.index;
        let mut reader = Reader::new(&entry.data);
        while let Some(record) = reader.record().expect("an entry of a correct member") {
            match record {
                RecordRef::Write { at, ends, writes } => {
                    self.propose((at.revision, entry.term), ends, writes)?;
                }
                RecordRef::Other(Record::Control { control: Control::Epoch(epoch), .. }) => {
                    let (epoch, resume_revision) = (epoch.number, epoch.resume.revision);
                    self.resumed = self.resumed.max(resume_revision);
                    let latest = self.states.latest();
                    if epoch > self.epoch && resume_revision < latest {
                        let text =
                            format!("resumes at {resume_revision}, but {latest} was exposed");
                        return Err(Violation::new(format!("epoch {epoch} {text}")));
                    }
                }
                RecordRef::Other(_) => {}
            }
        }
        Ok(())
    }

    fn propose(
        &mut self,
        (at, epoch): (Revision, u64),
        revoked: Option<LeaseId>,
        writes: Writes<'_>,
    ) -> Result<(), Violation> {
        let proposal = self.proposals.entry((at, epoch)).or_default();
        if proposal.is_complete {
            return Err(Violation::new(format!("epoch {epoch} logs revision {at} twice")));
        }
        proposal.revoked = revoked;
        proposal.is_complete = writes.is_last_part();
        proposal.writes.extend(writes.to_vec());
        Ok(())
    }

    /// Extends the history up to a member's watermark.
    pub(super) fn extend_to(&mut self, watermark: Revision) -> Result<(), Violation> {
        while self.states.latest() < watermark {
            let (before, at) = (self.states.latest(), self.states.latest().next());
            let latest = self.proposals.range((at, self.epoch)..=(at, u64::MAX)).next_back();
            let Some((&(_, epoch), proposal)) = latest.filter(|(_, it)| it.is_complete) else {
                return Err(Violation::new(format!(
                    "a watermark covers {at}, which is not logged"
                )));
            };
            if let Some(lease) = proposal.revoked {
                let gone: Vec<&Bytes> = proposal.writes.iter().map(|write| &write.key).collect();
                let held = keys_of_lease(self.states.at(before)?, lease).collect();
                expect_equal("keys deleted with their lease", &gone, &held)?;
            }
            self.epoch = epoch;
            self.states.push(proposal.writes.clone());
        }
        Ok(())
    }
}
