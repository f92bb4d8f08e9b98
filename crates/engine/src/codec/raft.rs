//! The encoding of Raft messages. Most fields are usually zero or empty, and are then omitted. A
//! bit mask says which fields are present.

use cored_store::redo::fields::{Field, number, string};
use cored_store::redo::{DecodeError, Reader};
use raft::eraftpb::{Entry, MessageType};

use crate::lane::{CommittedEntry, RaftMessage};

/// The Raft message types sent between members. A type is encoded as its index here, so the order
/// must never change.
pub(super) const KINDS: [MessageType; 9] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTimeoutNow,
];

/// Bits 0 to 8 of the mask select the integer fields. The next three bits hold the `reject` flag,
/// and say whether a context and entries are present.
const REJECT: u64 = 1 << 9;
const CONTEXT: u64 = 1 << 10;
const ENTRIES: u64 = 1 << 11;

/// Whether the message's type is one that members exchange.
pub(super) fn is_sent(message: &RaftMessage) -> bool {
    KINDS.contains(&message.msg_type)
}

pub(super) fn put(message: &RaftMessage, out: &mut Vec<u8>) {
    let kind = KINDS.iter().position(|kind| *kind == message.msg_type);
    out.push(kind.expect("local messages are never encoded") as u8);
    let numbers = [
        message.term,
        message.log_term,
        message.index,
        message.commit,
        message.commit_term,
        message.request_snapshot,
        message.reject_hint,
        message.deprecated_priority,
        message.priority as u64,
    ];
    let mut mask = 0;
    for (bit, value) in numbers.iter().enumerate() {
        mask |= u64::from(*value != 0) << bit;
    }
    if message.reject {
        mask |= REJECT;
    }
    if !message.context.is_empty() {
        mask |= CONTEXT;
    }
    if !message.entries.is_empty() {
        mask |= ENTRIES;
    }
    number(out, mask);
    for &value in &numbers {
        if value != 0 {
            number(out, value);
        }
    }
    if mask & CONTEXT != 0 {
        string(out, &message.context);
    }
    if mask & ENTRIES != 0 {
        number(out, message.entries.len() as u64);
        for entry in &message.entries {
            number(out, entry.index);
            number(out, entry.term);
            string(out, &entry.data);
        }
    }
}

pub(super) fn get(from: &mut Reader<'_>) -> Result<RaftMessage, DecodeError> {
    let kind = KINDS.get(usize::from(from.byte()?)).ok_or_else(|| from.malformed())?;
    let mask = from.number()?;
    // Reject unknown bits: `ENTRIES` is the highest one.
    if mask >= 2 * ENTRIES {
        return Err(from.malformed());
    }
    let mut number = |bit: u32| if mask & (1 << bit) != 0 { from.number() } else { Ok(0) };
    let mut message = RaftMessage {
        msg_type: *kind,
        term: number(0)?,
        log_term: number(1)?,
        index: number(2)?,
        commit: number(3)?,
        commit_term: number(4)?,
        request_snapshot: number(5)?,
        reject_hint: number(6)?,
        deprecated_priority: number(7)?,
        priority: number(8)? as i64,
        reject: mask & REJECT != 0,
        ..RaftMessage::default()
    };
    if mask & CONTEXT != 0 {
        message.context = Field::get(from)?;
    }
    if mask & ENTRIES != 0 {
        // `get` copies the data, so that a long-lived entry does not keep its frame in memory.
        message.entries = Vec::<CommittedEntry>::get(from)?.into_iter().map(Entry::from).collect();
    }
    Ok(message)
}
