//! A member accepts only the revisions that fit in its memory. In a cluster, it is member 1 of three.

use cored_store::format_version::Release;
use cored_store::redo::{self, Chunk, Control, Part};
use cored_store::txn::TxnError;
use raft::eraftpb::{Entry, MessageType};

use super::follower::{LEADER, following, three};
use super::*;
use crate::lane::RaftMessage;
use crate::memory::{MemoryPlan, memory_to_start};

const EPOCH: u64 = 5;

/// Each deletion is charged with about three times this.
const KEY_BYTES: usize = 10_000;

/// The position of the epoch's write with this number, counted from 1.
fn write_at(number: usize) -> Position {
    (0..number).fold(Position::START.next_control(), |at, _| at.next_write())
}

fn deletion(at: Position, part: Option<Part>) -> Vec<u8> {
    let sub = part.map_or(0, |part| part.first_sub);
    let mut chunk = Chunk::default();
    chunk.delete(format!("{sub:0KEY_BYTES$}").as_bytes());
    let mut data = Vec::new();
    chunk.begin_record(&mut data, at, part);
    data.extend_from_slice(chunk.bytes());
    data
}

/// A follower that has begun the epoch, and has the memory for three deletions.
fn small_follower(lanes: u16) -> Node {
    let mut node = Node::start_among(three(), 1, lanes, vec![Vec::new(); lanes.into()], None);
    for lane in 0..lanes {
        node.append(lane, Vec::new());
    }
    let barriers = vec![1; lanes.into()];
    let epoch = Control::Epoch(redo::Epoch { number: EPOCH, resume: Position::START, barriers });
    let mut data = Vec::new();
    redo::encode_control(&mut data, write_at(0), &epoch, Release::OWN);
    node.append(0, data);
    node.hear_watermark(write_at(0));
    node.set_headroom(10 * KEY_BYTES);
    node
}

impl Node {
    fn set_headroom(&mut self, bytes: usize) {
        let usable_bytes = memory_to_start(0, 0) + bytes as u64;
        self.turn(0, vec![Input::Memory(Memory { usable_bytes, ..Memory::ample(8 << 20) })]);
        self.settle();
    }

    fn last_index(&self, lane: u16) -> u64 {
        self.engines[0].core.lanes[usize::from(lane)].group.last_index()
    }

    /// Has the leader send the next entry of `lane`, which is committed. Returns whether it was taken.
    fn append(&mut self, lane: u16, data: Vec<u8>) -> bool {
        let index = self.last_index(lane) + 1;
        let entry = Entry { index, term: EPOCH, data: data.into(), ..Entry::default() };
        let message = RaftMessage {
            msg_type: MessageType::MsgAppend,
            from: LEADER,
            to: 1,
            term: EPOCH,
            index: index - 1,
            log_term: if index > 1 { EPOCH } else { 0 },
            commit: index,
            entries: vec![entry].into(),
            ..RaftMessage::default()
        };
        self.hear(LEADER, PeerMessage::Raft(LaneId(lane), message));
        self.last_index(lane) == index
    }

    /// Offers one of the `count` parts of the first write.
    fn append_part(&mut self, first_sub: u32, count: u32) -> bool {
        let part = Part { first_sub, is_last: first_sub + 1 == count };
        self.append(0, deletion(write_at(1), Some(part)))
    }

    fn hear_watermark(&mut self, at: Position) {
        let lanes = self.log.len();
        let commits = vec![u64::from(u32::MAX); lanes].into();
        let frontier = Frontier { epoch: EPOCH, at, commits, replicated: vec![0; lanes].into() };
        self.hear(LEADER, PeerMessage::Frontier(frontier));
    }

    /// Offers the fourth of ten parts with each heartbeat, for three seconds.
    fn resend_fourth_part(&mut self) {
        for _ in 0..30 {
            assert!(!self.append_part(3, 10));
            self.tick(100);
        }
    }

    fn full_memory(&self) -> Option<&'static str> {
        self.engines[0].health().expect("core 0").full_memory
    }
}

#[test]
fn a_follower_copies_a_checkpoint_instead_of_a_revision_that_does_not_fit() {
    let mut node = small_follower(1);
    assert_eq!([0, 1, 2, 3].map(|part| node.append_part(part, 10)), [true, true, true, false]);
    node.tick(100);
    assert_eq!(node.full_memory(), None, "it may fit in a moment");
    node.resend_fourth_part();
    assert_eq!(node.full_memory(), Some("the leader's next revision does not fit"));
    assert_eq!(node.copies, [], "no checkpoint can have the revision yet");

    node.hear_watermark(write_at(1));
    node.resend_fourth_part();
    let copy = NeedsCheckpoint { member: LEADER, lane: LaneId(0), kept: node.last_index(0) + 1 };
    assert_eq!(node.copies.first(), Some(&copy));
    assert_eq!(node.order.position(), write_at(0));
}

#[test]
fn a_stalled_follower_continues_once_its_limit_is_raised() {
    let mut node = small_follower(1);
    assert!((0..3).all(|part| node.append_part(part, 10)));
    node.resend_fourth_part();
    node.set_headroom(40 * KEY_BYTES);
    assert!((3..10).all(|part| node.append_part(part, 10)));
    node.hear_watermark(write_at(1));
    node.tick(100);
    assert_eq!(node.order.position(), write_at(1));
    assert_eq!(node.full_memory(), None);
    assert_eq!(node.order.usage().memory.unapplied_bytes(), 0);
}

#[test]
fn a_follower_frees_its_new_versions_before_it_copies_a_checkpoint() {
    let mut node = small_follower(1);
    for number in 1..=3 {
        assert!(node.append(0, deletion(write_at(number), None)));
    }
    node.hear_watermark(write_at(4));
    node.tick(1000);
    node.set_headroom(8 * KEY_BYTES);
    for _ in 0..30 {
        assert!(!node.append(0, deletion(write_at(4), None)));
        node.tick(100);
    }
    assert_eq!(node.copies, []);
    node.finish_build();
    assert!(node.append(0, deletion(write_at(4), None)));
}

#[test]
fn a_restarted_follower_charges_the_parts_in_its_log() {
    let mut node = small_follower(1);
    assert!((0..3).all(|part| node.append_part(part, 10)));
    let mut node = Node::start_among(three(), 1, 1, node.log, None);
    node.hear_watermark(write_at(0));
    node.set_headroom(10 * KEY_BYTES);
    assert!(!node.append_part(3, 10));
    node.set_headroom(13 * KEY_BYTES);
    assert!(node.append_part(3, 10));
}

#[test]
fn the_entries_after_a_gap_are_limited_but_leave_room_to_close_it() {
    let mut node = small_follower(2);
    let taken = [2, 3, 4, 5].map(|number| node.append(1, deletion(write_at(number), None)));
    assert_eq!(taken, [true, true, true, false]);
    assert!(node.append(0, deletion(write_at(1), None)));
    node.hear_watermark(write_at(4));
    assert_eq!(node.order.position(), write_at(4));
}

fn planned(limit_mib: u64) -> Memory {
    MemoryPlan::new(limit_mib << 20, 1).for_engine(false)
}

fn put_of(mib: usize) -> Request {
    let value = vec![0; mib << 20].into();
    Request::Put(pb::PutRequest { key: "key".into(), value, ..Default::default() })
}

fn report_of(limit_mib: u64) -> PeerMessage {
    let index_bytes_max = planned(limit_mib).stored_bytes_max;
    PeerMessage::Space { is_disk_full: false, is_memory_full: false, index_bytes_max }
}

#[test]
fn a_put_is_rejected_if_its_copies_do_not_fit() {
    let mut node = two();
    node.turn(0, vec![Input::Memory(planned(256))]);
    assert_eq!(node.call(1, put_of(16)).err(), Some(TxnError::RecordTooLarge.into()));
    assert!(node.call(1, put_of(3)).is_ok());
}

#[test]
fn a_leader_does_not_take_an_unknown_budget_for_an_unlimited_one() {
    let mut node = following(None);
    node.pretend_to_lead(EPOCH);
    node.engines[0].step(Input::Memory(planned(4096)), 0, &mut Effects::default());
    let check =
        |node: &Node| requests::backpressure::check_size(&node.engines[0].core, &put_of(20));
    assert_eq!(check(&node), Err(Error::TooManyRequests));
    node.engines[0].peer_message(LEADER, report_of(4096), &mut Effects::default());
    assert_eq!(check(&node), Ok(()), "a quorum can take it");
    node.engines[0].peer_message(3, report_of(256), &mut Effects::default());
    assert_eq!(check(&node), Err(TxnError::RecordTooLarge.into()));
}

#[test]
fn a_follower_forwards_no_request_that_its_leader_could_not_receive() {
    let mut node = small_follower(1);
    node.turn(0, vec![Input::Memory(planned(4096))]);
    node.hear(LEADER, report_of(256));
    assert_eq!(node.call(0, put_of(20)).err(), Some(TxnError::RecordTooLarge.into()));
    assert!(node.sent.is_empty());
}
