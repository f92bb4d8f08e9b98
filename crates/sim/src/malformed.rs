//! Corrupts single fields of peer messages, as a buggy member might.

use std::sync::Arc;

use bytes::Bytes;
use cored_engine::lane::{CommittedEntry, Cut, RaftMessage};
use cored_engine::request::{Reply, ReplyBody};
use cored_engine::{Frontier, PeerMessage};
use cored_store::redo::Reader;
use cored_store::types::{LaneId, Revision};

use super::Random;

/// Corrupts one field of a message.
pub(super) fn corrupt_message(message: &mut PeerMessage, random: &mut Random) {
    match message {
        PeerMessage::Raft(lane, message) => match random.below(12) {
            0 => corrupt_lane(lane, random),
            _ => corrupt_raft(message, random),
        },
        PeerMessage::FetchEntries { lane, term, commit, last } => match random.below(4) {
            0 => corrupt_lane(lane, random),
            1 => number(term, random),
            2 => number(commit, random),
            _ => cut(last, random),
        },
        PeerMessage::SendEntries { lane, term, previous, entries, last } => match random.below(8) {
            0 => corrupt_lane(lane, random),
            1 => number(term, random),
            2 => cut(previous, random),
            3 => cut(last, random),
            _ => corrupt_entries(entries, random),
        },
        PeerMessage::NeedsCheckpoint { lane, kept } => match random.below(3) {
            0 => corrupt_lane(lane, random),
            _ => number(kept, random),
        },
        PeerMessage::Members(list) => number(&mut Arc::make_mut(list).version, random),
        PeerMessage::Frontier(frontier) => corrupt_frontier(frontier, random),
        PeerMessage::Forward { requester, .. } => match random.below(3) {
            0 => number(&mut requester.session, random),
            1 => requester.core.0 = random.number() as u16,
            _ => number(&mut requester.id.number, random),
        },
        PeerMessage::Reply { requester, reply, .. } => match (random.below(5), reply) {
            (0, _) => number(&mut requester.session, random),
            (1, _) => requester.core.0 = random.number() as u16,
            (2, _) => number(&mut requester.id.number, random),
            (3, Ok(Reply { revision, .. })) => corrupt_revision(revision, random),
            (_, Ok(Reply { body, .. })) => *body = ReplyBody::Ttl(7),
            (_, reply) => *reply = Ok(Reply { revision: Revision(3), body: ReplyBody::Done }),
        },
        PeerMessage::Load { busy_us, .. } if random.one_in(2) => number(busy_us, random),
        PeerMessage::Load { load, .. } => number(&mut load.operations, random),
        PeerMessage::Space { is_disk_full: is_full, .. } => *is_full = !*is_full,
        PeerMessage::Priority { chosen_ms, .. } => number(chosen_ms, random),
        // Every number is a valid quota, and the leader believes its voters.
        PeerMessage::Quota(_)
        | PeerMessage::Token(_)
        | PeerMessage::Ping(_)
        | PeerMessage::Pong(_) => {}
    }
}

fn number(of: &mut u64, random: &mut Random) {
    *of = match random.below(8) {
        0 => 0,
        1 => of.wrapping_add(1),
        2 => of.wrapping_sub(1),
        3 => *of / 2,
        4 => of.wrapping_mul(2),
        5 => u64::MAX,
        6 => random.number(),
        _ => of.wrapping_add(random.below(1000)),
    };
}

fn corrupt_revision(of: &mut Revision, random: &mut Random) {
    let mut at = of.0 as u64;
    number(&mut at, random);
    *of = Revision(at as i64);
}

fn corrupt_lane(lane: &mut LaneId, random: &mut Random) {
    *lane = LaneId(random.below(6) as u16);
}

fn cut(of: &mut Cut, random: &mut Random) {
    number(if random.one_in(2) { &mut of.index } else { &mut of.term }, random);
}

fn corrupt_frontier(frontier: &mut Frontier, random: &mut Random) {
    let Frontier { epoch, at, commits, replicated } = frontier;
    let list = if random.one_in(2) { commits } else { replicated };
    let mut changed = list.to_vec();
    let place = random.index(changed.len());
    match random.below(5) {
        0 => return number(epoch, random),
        1 => return corrupt_revision(&mut at.revision, random),
        2 => drop(changed.pop()),
        3 => changed.push(1),
        _ => number(&mut changed[place], random),
    }
    *list = changed.into();
}

fn corrupt_raft(message: &mut RaftMessage, random: &mut Random) {
    let mut entries: Vec<_> = message.entries.iter().cloned().collect();
    match random.below(12) {
        0 => number(&mut message.term, random),
        1 => number(&mut message.log_term, random),
        2 => number(&mut message.index, random),
        3 => number(&mut message.commit, random),
        4 => number(&mut message.reject_hint, random),
        5 => message.reject = !message.reject,
        _ if entries.is_empty() => {}
        at => {
            let place = random.index(entries.len());
            match at {
                6 => drop(entries.remove(place)),
                7 => number(&mut entries[place].index, random),
                8 => number(&mut entries[place].term, random),
                _ => entries[place].data = corrupt_data(&entries[place].data, random),
            }
        }
    }
    message.entries = entries.into();
}

fn corrupt_entries(entries: &mut Vec<CommittedEntry>, random: &mut Random) {
    if entries.is_empty() {
        return;
    }
    let place = random.index(entries.len());
    match random.below(5) {
        0 => drop(entries.remove(place)),
        1 => number(&mut entries[place].index, random),
        2 => number(&mut entries[place].term, random),
        _ => entries[place].data = corrupt_data(&entries[place].data, random),
    }
}

/// Makes an entry's records undecodable. A well-formed record with different content would be
/// undetectable.
fn corrupt_data(data: &Bytes, random: &mut Random) -> Bytes {
    let mut corrupted = data.to_vec();
    match random.below(3) {
        0 => corrupted.truncate(random.index(data.len() + 1)),
        1 => corrupted.push(random.number() as u8),
        _ => corrupted.iter_mut().for_each(|byte| *byte = random.number() as u8),
    }
    let mut reader = Reader::new(&corrupted);
    let mut records = std::iter::from_fn(|| reader.record().transpose());
    if records.any(|record| record.is_err()) { corrupted.into() } else { data.clone() }
}
