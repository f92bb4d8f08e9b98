//! Validates peer messages before the engine sees them, so that a buggy member cannot crash the
//! others. Checks that need a lane's state are in `lane::validate`. A plausible but wrong value
//! cannot be detected.

use cored_store::redo::{Control, DecodeError, Reader, Record, RecordRef};
use cored_store::types::{LaneId, Position, Revision};

use super::{Frontier, PeerMessage};
use crate::lane::{Cut, RaftMessage};
use crate::request::validate::{self, InvalidRequest, Sender};
use crate::route::load::{Load, SAMPLE_BYTES_MAX, SAMPLES_MAX};

/// An upper bound on terms, indexes, versions and counts of records, so that arithmetic on them cannot
/// overflow.
const NUMBER_MAX: u64 = 1 << 60;

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidMessage {
    #[error("a message for nonexistent lane {0}")]
    Lane(u16),
    #[error("a list with the wrong number of lanes")]
    Lanes,
    #[error("the number {0}, which is out of range")]
    Number(u64),
    #[error("entry {index} of term {term}")]
    Term { index: u64, term: u64 },
    #[error("entry {commit} is committed, but the receiver's last entry is {matched}")]
    Commit { commit: u64, matched: u64 },
    #[error("entry {index} of lane {lane} cannot be read: {source}")]
    Entry { lane: u16, index: u64, source: DecodeError },
    #[error("entry {index} of lane {lane} has a record that belongs in lane 0")]
    Control { lane: u16, index: u64 },
    #[error("a load report with too many or too long keys")]
    Samples,
    #[error("an invalid request: {0}")]
    Request(#[from] InvalidRequest),
}

impl PeerMessage {
    /// Validates a peer message, which must not reach the engine if this fails. All members have
    /// the same number of lanes.
    pub fn check(&self, lanes: u16) -> Result<(), InvalidMessage> {
        if let PeerMessage::Raft(lane, _)
        | PeerMessage::FetchEntries { lane, .. }
        | PeerMessage::SendEntries { lane, .. }
        | PeerMessage::NeedsCheckpoint { lane, .. } = self
            && lane.0 >= lanes
        {
            return Err(InvalidMessage::Lane(lane.0));
        }
        match self {
            PeerMessage::Raft(lane, message) => check_raft(*lane, lanes, message),
            PeerMessage::FetchEntries { term, commit, last, .. } => {
                check_numbers([term, commit])?;
                check_cut(*last)
            }
            PeerMessage::SendEntries { lane, term, previous, entries, last } => {
                check_numbers([term])?;
                check_cut(*previous)?;
                check_cut(*last)?;
                for entry in entries {
                    check_entry(*lane, lanes, entry.index, entry.term, &entry.data)?;
                }
                Ok(())
            }
            PeerMessage::NeedsCheckpoint { kept, .. } => check_numbers([kept]),
            PeerMessage::Frontier(Frontier { epoch, at, commits, replicated }) => {
                if commits.len() != usize::from(lanes) || replicated.len() != usize::from(lanes) {
                    return Err(InvalidMessage::Lanes);
                }
                // `replicated` is not checked: a leader sends `u64::MAX` if no follower needs
                // entries.
                check_numbers([epoch])?;
                check_position(*at)?;
                check_numbers(&**commits)
            }
            PeerMessage::Load { load: Load { operations, keys }, .. } => {
                if keys.len() > SAMPLES_MAX || keys.iter().any(|key| key.len() > SAMPLE_BYTES_MAX) {
                    return Err(InvalidMessage::Samples);
                }
                check_numbers([operations])
            }
            PeerMessage::Members(list) => check_numbers([&list.version]),
            PeerMessage::Reply { reply: Ok(reply), others, .. } => {
                check_position(Position { revision: reply.revision, others: *others })
            }
            PeerMessage::Forward { request, .. } => Ok(validate::request(request, Sender::Peer)?),
            PeerMessage::Reply { .. }
            | PeerMessage::Space { .. }
            | PeerMessage::Quota(_)
            | PeerMessage::Priority { .. }
            | PeerMessage::Token(_)
            | PeerMessage::Ping(_)
            | PeerMessage::Pong(_) => Ok(()),
        }
    }
}

fn check_numbers<'a>(all: impl IntoIterator<Item = &'a u64>) -> Result<(), InvalidMessage> {
    for &number in all {
        if number > NUMBER_MAX {
            return Err(InvalidMessage::Number(number));
        }
    }
    Ok(())
}

fn check_position(at: Position) -> Result<(), InvalidMessage> {
    // A restore can start the revisions far above 0.
    let revision = at.revision.0 as u64;
    if revision > Revision::RESTORE_LIMIT.0 as u64 + NUMBER_MAX {
        return Err(InvalidMessage::Number(revision));
    }
    check_numbers([&at.others])
}

/// Checks an entry's index and term. Term 0 is valid only at index 0, the place before the first
/// entry. raft-rs would mistake a real entry with term 0 for one that it already has.
fn check_cut(Cut { index, term }: Cut) -> Result<(), InvalidMessage> {
    check_numbers([&index, &term])?;
    if (index == 0) == (term == 0) { Ok(()) } else { Err(InvalidMessage::Term { index, term }) }
}

fn check_raft(lane: LaneId, lanes: u16, message: &RaftMessage) -> Result<(), InvalidMessage> {
    use raft::eraftpb::MessageType::{MsgAppend, MsgHeartbeat};
    let RaftMessage { msg_type, term, index, log_term, commit, reject_hint, .. } = *message;
    check_numbers([&term, &index, &log_term, &commit, &reject_hint])?;
    if matches!(msg_type, MsgAppend | MsgHeartbeat) {
        check_cut(Cut { index, term: log_term })?;
    }
    // A heartbeat's `index` is the last entry that the receiver has acknowledged, or 0 if there is
    // none or the leader no longer knows its term. Unless `index` is 0, the heartbeat's commit
    // index must not exceed it.
    if msg_type == MsgHeartbeat && index > 0 && commit > index {
        return Err(InvalidMessage::Commit { commit, matched: index });
    }
    for entry in &message.entries {
        check_entry(lane, lanes, entry.index, entry.term, &entry.data)?;
    }
    Ok(())
}

/// Checks that all records of an entry decode, belong in `lane`, and refer to existing lanes.
fn check_entry(
    lane: LaneId,
    lanes: u16,
    index: u64,
    term: u64,
    data: &[u8],
) -> Result<(), InvalidMessage> {
    check_cut(Cut { index, term })?;
    let mut reader = Reader::new(data);
    let malformed = |source| InvalidMessage::Entry { lane: lane.0, index, source };
    while let Some(record) = reader.record().map_err(malformed)? {
        // Only no-ops and writes that revoke no lease (`ends: None`) may be outside lane 0.
        let has_valid_lanes = match record {
            RecordRef::Write { ends: None, .. }
            | RecordRef::Other(Record::Control { control: Control::NoOp, .. }) => continue,
            _ if lane != LaneId(0) => return Err(InvalidMessage::Control { lane: lane.0, index }),
            RecordRef::Other(Record::Control { control, .. }) => match control {
                Control::Epoch(epoch) => {
                    check_numbers([&epoch.number])?;
                    check_position(epoch.resume)?;
                    epoch.barriers.len() == usize::from(lanes)
                }
                Control::Move { to, .. } => to.0 < lanes,
                // A record that replaces the whole range map occurs only in checkpoints, never in a
                // log entry.
                Control::Map { .. } => false,
                _ => continue,
            },
            _ => continue,
        };
        if !has_valid_lanes {
            return Err(InvalidMessage::Lanes);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use cored_store::format_version::Release;
    use cored_store::redo::{self, Configuration, Epoch};
    use cored_store::types::KeyRange;
    use raft::eraftpb::{Entry, MessageType};

    use super::*;

    fn frontier(commits: &[u64], replicated: &[u64], at: i64) -> PeerMessage {
        let (commits, replicated) = (Arc::from(commits), Arc::from(replicated));
        PeerMessage::Frontier(Frontier { epoch: 3, at: Revision(at).into(), commits, replicated })
    }

    /// Builds a message that appends an entry with `record` to a lane.
    fn append(lane: u16, term: u64, record: &Record) -> PeerMessage {
        let mut data = Vec::new();
        redo::encode(&mut data, record, Release::OWN);
        let entry = Entry { index: 8, term, data: data.into(), ..Entry::default() };
        let (msg_type, entries) = (MessageType::MsgAppend, vec![entry].into());
        let (index, log_term) = (7, 1);
        let message =
            RaftMessage { msg_type, term: 3, index, log_term, entries, ..Default::default() };
        PeerMessage::Raft(LaneId(lane), message)
    }

    fn reads(operations: u64, count: usize, key_bytes: usize) -> PeerMessage {
        let load = Load { operations, keys: vec![vec![b'k'; key_bytes].into(); count] };
        PeerMessage::Load { load, busy_us: 0 }
    }

    fn heartbeat(index: u64, commit: u64) -> PeerMessage {
        let (msg_type, log_term) = (MessageType::MsgHeartbeat, index.min(1));
        let message = RaftMessage { msg_type, term: 3, index, log_term, commit, ..<_>::default() };
        PeerMessage::Raft(LaneId(1), message)
    }

    #[test]
    fn invalid_peer_messages_are_rejected() {
        let control = |control| Record::Control { at: Position::START.next_control(), control };
        let map = |to| control(Control::Move { range: KeyRange::single(b"m"), to: LaneId(to) });
        let whole_map = control(Control::Map { version: 2, ranges: vec![("".into(), LaneId(0))] });
        let epoch =
            |lanes| control(Control::Epoch(Epoch { barriers: vec![1; lanes], ..Epoch::default() }));
        let last_epoch = control(Control::Epoch(Epoch { number: u64::MAX, ..Epoch::default() }));
        let no_op = control(Control::NoOp);
        let no_members = Record::Members(Configuration { version: 2, ..Configuration::default() });
        let unreadable = || {
            let source = DecodeError::At { offset_bytes: 4 };
            Err(InvalidMessage::Entry { lane: 0, index: 8, source })
        };
        for (message, expected) in [
            (frontier(&[7, 2], &[1, u64::MAX], 9), Ok(())),
            (frontier(&[7, 2], &[1, 0], Revision::RESTORE_LIMIT.0), Ok(())),
            (frontier(&[7], &[1, 0], 9), Err(InvalidMessage::Lanes)),
            (frontier(&[7, 2], &[1], 9), Err(InvalidMessage::Lanes)),
            (frontier(&[7, 2], &[1, 0], -1), Err(InvalidMessage::Number(u64::MAX))),
            (frontier(&[7, u64::MAX], &[1, 0], 9), Err(InvalidMessage::Number(u64::MAX))),
            (append(1, 1, &no_op), Ok(())),
            (append(2, 1, &no_op), Err(InvalidMessage::Lane(2))),
            (append(1, 0, &no_op), Err(InvalidMessage::Term { index: 8, term: 0 })),
            (append(0, 1, &epoch(2)), Ok(())),
            (append(0, 1, &epoch(1)), Err(InvalidMessage::Lanes)),
            (append(0, 1, &last_epoch), Err(InvalidMessage::Number(u64::MAX))),
            (append(0, 1, &map(1)), Ok(())),
            (append(0, 1, &map(2)), Err(InvalidMessage::Lanes)),
            (append(1, 1, &map(1)), Err(InvalidMessage::Control { lane: 1, index: 8 })),
            (append(0, 1, &whole_map), Err(InvalidMessage::Lanes)),
            (append(0, 1, &no_members), unreadable()),
            (reads(9, SAMPLES_MAX, SAMPLE_BYTES_MAX), Ok(())),
            (reads(9, SAMPLES_MAX + 1, 1), Err(InvalidMessage::Samples)),
            (reads(9, 1, SAMPLE_BYTES_MAX + 1), Err(InvalidMessage::Samples)),
            (reads(u64::MAX, 1, 1), Err(InvalidMessage::Number(u64::MAX))),
            (heartbeat(5, 5), Ok(())),
            (heartbeat(0, 5), Ok(())),
            (heartbeat(5, 6), Err(InvalidMessage::Commit { commit: 6, matched: 5 })),
        ] {
            assert_eq!(message.check(2), expected, "{message:?}");
        }
    }
}
