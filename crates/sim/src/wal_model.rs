//! A model of one member's logs: what its cores have written, and what of that is durable.
//!
//! A member that relies on a record too early is caught only if it crashes at the right moment. The
//! model catches it immediately, because it knows at every moment what a crash could leave (R15).
//! It does not know how records are laid out on a disk.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use cored_engine::lane::{Cut, LogRecord, RaftMessage, RecoveredLane};
use cored_store::redo::{self, Control, Record, RecordRef};
use cored_store::types::{LaneId, Position};
use raft::eraftpb::MessageType;

/// What a record means to the protocols. Triggers wait for these.
#[derive(Clone, Debug)]
pub(super) enum Logged {
    Term,
    Vote,
    Commit,
    /// An entry that replaces others.
    Overwrite,
    Barrier,
    Write,
    /// A part of a large revision, other than the last.
    Part,
    Members,
    Control(#[expect(dead_code, reason = "statistics read its name from `Debug`")] Control),
}

#[derive(Default)]
pub(super) struct WalModel {
    /// By lane.
    written: Vec<LaneLog>,
    durable: Vec<LaneLog>,
    /// By core, the turns that are not durable yet.
    turns: BTreeMap<usize, VecDeque<Turn>>,
    /// The membership version at startup.
    first_version: u64,
}

struct Turn {
    number: u64,
    records: Vec<(LaneId, LogRecord)>,
    kinds: Vec<Logged>,
}

#[derive(Clone)]
struct LaneLog {
    /// That of the checkpoint at startup.
    cut: Cut,
    /// The entries after it.
    entries: Vec<Entry>,
    term: u64,
    vote: u64,
    commit: u64,
    watermark: Option<Position>,
    /// The indexes and versions of the memberships in `entries`.
    memberships: Vec<(u64, u64)>,
}

#[derive(Clone, Copy)]
struct Entry {
    term: u64,
    /// The entry is in this segment or an earlier one.
    segment: u64,
}

impl WalModel {
    /// The logs at startup, when the membership has this `version`.
    pub(super) fn recovered(lanes: &[RecoveredLane], version: u64) -> WalModel {
        let written: Vec<_> = lanes.iter().map(LaneLog::recovered).collect();
        let durable = written.clone();
        WalModel { written, durable, turns: BTreeMap::new(), first_version: version }
    }

    /// Checks that a restart has kept everything that was durable `before` it.
    pub(super) fn check_recovery(&self, before: &WalModel) -> Result<(), String> {
        for (lane, (found, durable)) in
            (0..).map(LaneId).zip(self.durable.iter().zip(&before.durable))
        {
            let wrong = |what: &str| Err(format!("recovery of lane {} {what}", lane.0));
            if !found.has_vote(durable.term, Some(durable.vote).filter(|vote| *vote != 0)) {
                return wrong("has lost a term or a vote");
            }
            if found.commit < durable.commit {
                return wrong("has lost a commit index");
            }
            if found.cut.index < durable.cut.index {
                return wrong("starts from an older checkpoint");
            }
            if found.entries.first().is_some_and(|first| first.term < found.cut.term) {
                return wrong("has entries that cannot follow its checkpoint");
            }
            // Records in flight may have replaced entries, and a copied checkpoint all of them.
            let in_flight = before.turns.values().flatten().flat_map(|turn| &turn.records);
            let in_flight = in_flight.filter(|(of, _)| *of == lane);
            let replaced = in_flight.filter_map(|(_, record)| record.entry_index()).min();
            let mut kept =
                found.cut.index + 1..replaced.unwrap_or(u64::MAX).min(durable.last() + 1);
            if durable.has(found.cut) && kept.any(|at| found.term_at(at) != durable.term_at(at)) {
                return wrong("has lost a durable entry");
            }
        }
        Ok(())
    }

    /// Adds the records of a core's turn, and returns their kinds. Fails if the log would be invalid
    /// after any of them, since a crash can lose the rest.
    pub(super) fn write(
        &mut self,
        core: usize,
        number: u64,
        records: Vec<(LaneId, LogRecord)>,
    ) -> Result<&[Logged], String> {
        let mut kinds = Vec::new();
        for (lane, record) in &records {
            let log = &mut self.written[usize::from(lane.0)];
            log.describe(record, &mut kinds);
            log.check(record).map_err(|what| format!("lane {} {what}", lane.0))?;
            log.add(record, u64::MAX);
        }
        let turns = self.turns.entry(core).or_default();
        turns.push_back(Turn { number, records, kinds });
        Ok(&turns.back().expect("just added").kinds)
    }

    /// Notes that a core's turns up to `number` are durable, in `segment` or earlier ones. Returns
    /// the kinds of their records.
    pub(super) fn persist(&mut self, core: usize, number: u64, segment: u64) -> Vec<Logged> {
        let turns = self.turns.entry(core).or_default();
        let mut kinds = Vec::new();
        while let Some(turn) = turns.pop_front_if(|turn| turn.number <= number) {
            for (lane, record) in &turn.records {
                self.durable[usize::from(lane.0)].add(record, segment);
            }
            kinds.extend(turn.kinds);
        }
        kinds
    }

    /// Whether everything that a Raft message promises is durable.
    pub(super) fn backs(&self, lane: LaneId, message: &RaftMessage) -> bool {
        let log = &self.durable[usize::from(lane.0)];
        match message.msg_type {
            _ if message.reject => true,
            MessageType::MsgRequestVote => log.has_vote(message.term, Some(message.from)),
            MessageType::MsgRequestVoteResponse => log.has_vote(message.term, Some(message.to)),
            MessageType::MsgHeartbeatResponse => log.term >= message.term,
            MessageType::MsgAppendResponse => {
                log.term > message.term || log.last() >= message.index
            }
            _ => true,
        }
    }

    /// Whether an acknowledgement names the entry that its `leader` has there, as far as both logs
    /// still tell.
    pub(super) fn agrees_with(
        &self,
        leader: &WalModel,
        lane: LaneId,
        message: &RaftMessage,
    ) -> bool {
        let logs = [&self.durable, &leader.written].map(|lanes| &lanes[usize::from(lane.0)]);
        let terms = logs
            .map(|log| if log.term == message.term { log.term_at(message.index) } else { None });
        let is_acknowledgement =
            message.msg_type == MessageType::MsgAppendResponse && !message.reject;
        !is_acknowledgement || terms.contains(&None) || terms[0] == terms[1]
    }

    /// Whether each lane is durable up to its entry in `cuts`.
    pub(super) fn is_durable(&self, cuts: &[Cut]) -> bool {
        self.durable.iter().zip(cuts).all(|(log, cut)| log.has(*cut))
    }

    /// Whether the logs say that the watermark has reached `at`, and that its `cuts` are committed.
    pub(super) fn proves(&self, at: Position, cuts: &[Cut]) -> bool {
        self.durable.iter().any(|log| log.watermark >= Some(at))
            && self.durable.iter().zip(cuts).all(|(log, cut)| log.commit >= cut.index)
    }

    /// Whether a recovery from `cut` may need one of the lane's segments below `segment`.
    pub(super) fn needs_segment_below(&self, lane: usize, cut: Cut, segment: u64) -> bool {
        let log = &self.durable[lane];
        let next = log.entries.get(cut.index.saturating_sub(log.cut.index) as usize);
        next.is_some_and(|entry| entry.segment < segment)
    }

    /// The latest membership version that the member has logged as committed.
    pub(super) fn written_version(&self) -> u64 {
        self.written[0].committed_version().max(self.first_version)
    }

    /// The latest membership version that the member has logged, committed or not.
    pub(super) fn latest_version(&self) -> u64 {
        let logged = self.written[0].memberships.last().map_or(0, |(_, version)| *version);
        logged.max(self.first_version)
    }

    /// The latest membership version that the member would know after a power loss.
    pub(super) fn durable_version(&self) -> u64 {
        self.durable[0].committed_version().max(self.first_version)
    }
}

impl LaneLog {
    fn recovered(lane: &RecoveredLane) -> LaneLog {
        let cut = lane.cut();
        let mut log = LaneLog {
            cut,
            entries: Vec::new(),
            term: 0,
            vote: 0,
            commit: cut.index,
            watermark: None,
            memberships: Vec::new(),
        };
        lane.records().for_each(|record| log.add(&record, u64::MAX));
        // A copied checkpoint makes the term of its cut durable without a record.
        if log.term < cut.term {
            log.term = cut.term;
            log.vote = 0;
        }
        log
    }

    fn last(&self) -> u64 {
        self.cut.index + self.entries.len() as u64
    }

    fn term_at(&self, index: u64) -> Option<u64> {
        let entry = self.entries.get(index.checked_sub(self.cut.index + 1)? as usize)?;
        Some(entry.term)
    }

    fn has(&self, entry: Cut) -> bool {
        entry.index <= self.cut.index || self.term_at(entry.index) == Some(entry.term)
    }

    /// Whether the member is in `term` with this `vote`, if one is given, or in a later term.
    fn has_vote(&self, term: u64, vote: Option<u64>) -> bool {
        self.term > term || self.term == term && vote.is_none_or(|vote| vote == self.vote)
    }

    fn committed_version(&self) -> u64 {
        self.memberships
            .iter()
            .rfind(|(at, _)| *at <= self.commit)
            .map_or(0, |(_, version)| *version)
    }

    fn check(&self, record: &LogRecord) -> Result<(), String> {
        let [term, vote, commit] = record.fields();
        let last = self.last();
        match record.entry_index() {
            Some(index) if index <= self.commit => {
                Err(format!("overwrites entry {index}, which its log says is committed"))
            }
            None if commit > last => Err(format!("logs commit {commit} after entry {last}")),
            None if term < self.term || term == self.term && ![0, vote].contains(&self.vote) => {
                Err(format!("takes back its term {} or its vote", self.term))
            }
            _ => Ok(()),
        }
    }

    fn add(&mut self, record: &LogRecord, segment: u64) {
        let [term, vote, commit] = record.fields();
        if let Some(index) = record.entry_index() {
            self.entries.truncate((index - self.cut.index - 1) as usize);
            self.entries.push(Entry { term, segment });
            self.memberships.retain(|(at, _)| *at < index);
            self.memberships.extend(membership_version(&record.body).map(|it| (index, it)));
        } else {
            self.term = term;
            self.vote = vote;
            self.watermark = self.watermark.max(record.watermark());
        }
        self.commit = self.commit.max(commit.min(self.last()));
    }

    /// Appends what `record`, the next one, means.
    fn describe(&self, record: &LogRecord, kinds: &mut Vec<Logged>) {
        let [term, vote, _] = record.fields();
        let Some(index) = record.entry_index() else {
            return kinds.push(match (term, vote) {
                same if same == (self.term, self.vote) => Logged::Commit,
                (_, 0) => Logged::Term,
                _ => Logged::Vote,
            });
        };
        kinds.extend((index <= self.last()).then_some(Logged::Overwrite));
        kinds.extend(record.body.is_empty().then_some(Logged::Barrier));
        kinds.extend(redo::records_in(&record.body).map(|record| match record {
            RecordRef::Write { writes, .. } if !writes.is_last_part() => Logged::Part,
            RecordRef::Write { .. } | RecordRef::Other(Record::Write { .. }) => Logged::Write,
            RecordRef::Other(Record::Members(_)) => Logged::Members,
            RecordRef::Other(Record::Control { control, .. }) => Logged::Control(control),
        }));
    }
}

/// A membership is always the first record of its entry.
fn membership_version(entry: &Bytes) -> Option<u64> {
    match redo::records_in(entry).next()? {
        RecordRef::Other(Record::Members(membership)) => Some(membership.version),
        _ => None,
    }
}
