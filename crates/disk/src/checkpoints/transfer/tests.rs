//! Tests of both sides of a transfer, on real files.

use std::sync::Arc;

use cored_engine::order::Order;
use cored_store::format_version::Release;
use cored_store::types::{LaneId, Position};

use super::*;
use crate::checkpoints::tests::{
    SEGMENT_1, SEGMENT_FILE_BYTES, TestDirectory, latest, rewrite, scrub, value, write,
};

const JOIN: Purpose = Purpose::Join { must_lead: false };

fn sender_of(checkpoints: &Checkpoints) -> CheckpointSender {
    checkpoints.sender(Arc::new(Order::new(2, 1, Position::START)))
}

/// The whole response, if no build completes in time.
fn response(sender: &CheckpointSender, request: &Request) -> Vec<u8> {
    let (mut upload, mut now_ms) = (sender.upload(request.clone(), Release::OWN, 0), 0);
    let mut sent = Vec::new();
    loop {
        match upload.step(now_ms).expect("it is all there") {
            UploadStep::Wait { until_ms } => now_ms = until_ms,
            UploadStep::Send(bytes) => sent.extend(bytes),
            UploadStep::Done => return sent,
        }
    }
}

#[test]
fn a_request_round_trips_and_corruption_is_detected() {
    let (disk, mut checkpoints) = TestDirectory::with_segments(100);
    disk.change(SEGMENT_1, |bytes| bytes[10] ^= 1);
    scrub(&checkpoints).expect_err("a bit has flipped");
    let catch_up = Purpose::CatchUp { lane: LaneId(1), index: u64::MAX };
    let purposes = [JOIN, Purpose::Join { must_lead: true }, catch_up, Purpose::Repair];
    for purpose in purposes {
        let request = checkpoints.request(purpose).expect("needed");
        let bytes = request.encode();
        assert_eq!(Request::read(&mut &bytes[..]).ok(), Some(request));
        for at in 0..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 4;
            assert!(Request::read(&mut &corrupt[..]).is_err(), "byte {at}");
            assert!(Request::read(&mut &bytes[..at]).is_err(), "{at} bytes");
        }
    }
}

#[test]
fn a_checkpoint_is_sent_only_if_it_is_useful() {
    let (_from, mut checkpoints) = TestDirectory::with(10);
    let hurry = checkpoints.hurry();
    let order = Arc::new(Order::new(2, 1, Position::START));
    let sender = checkpoints.sender(Arc::clone(&order));
    let mut sends = |purpose| {
        let request = checkpoints.request(purpose).expect("needed");
        response(&sender, &request) != [NO_CHECKPOINT]
    };
    assert!(!sends(Purpose::Join { must_lead: true }));
    let further = Purpose::CatchUp { lane: LaneId(1), index: u64::MAX };
    assert!(!sends(further) && !order.checkpoints().take_request());
    let _other = hurry.await_checkpoint();
    assert!(!sends(further));
    assert!(order.checkpoints().take_request(), "a newer one is requested for a waiting peer");
    order.lanes().set_evicted(LaneId(1), u64::MAX);
    assert!(!sends(JOIN), "the entries after it are gone");
    order.lanes().set_evicted(LaneId(1), 0);
    assert!(sends(JOIN));
    assert!(order.checkpoints().is_copied(0), "these entries are kept");
}

#[test]
fn a_member_resumes_from_a_peers_checkpoint() {
    let (_from, checkpoints) = TestDirectory::with(3000);
    let (to, mut own) = TestDirectory::with_corrupt_block(10);
    let request = own.request(Purpose::Repair).expect("needed");
    let bytes = response(&sender_of(&checkpoints), &request);
    assert!(matches!(own.receive(&request, &mut &[NO_CHECKPOINT][..]), Ok(None)));
    for torn in [0, 10, HEAD_BYTES + 10, bytes.len() - 1] {
        own.receive(&request, &mut &bytes[..torn]).expect_err("cut short");
    }
    let mut corrupt = bytes.clone();
    let last = corrupt.len() - 5000;
    corrupt[last] ^= 1;
    own.receive(&request, &mut &corrupt[..]).expect_err("a flipped bit");
    drop(own);
    let mut own = to.open_for_repair();
    own.receive(&request, &mut &bytes[..]).expect("valid").expect("a checkpoint");
    assert!(own.request(Purpose::Repair).is_none());
    own.tidy_up();
    drop(own);
    let keys = |of: &Checkpoints| of.latest().expect("a checkpoint").checkpoint.keys();
    assert_eq!(keys(&to.open()), keys(&checkpoints));
}

#[test]
fn a_corrupt_delta_is_replaced_by_a_peers_checkpoint_with_deltas() {
    let [(_from, peer), (to, own)] = [3, 2].map(|last_value| {
        let (disk, mut checkpoints) = TestDirectory::with(3000);
        for value in 2..=last_value {
            write(&mut checkpoints, [0, 1500], value).expect("a checkpoint");
        }
        (disk, checkpoints)
    });
    let delta = latest(&own).manifest.contents.deltas[0].blocks[0].file_id().to_string();
    to.change(&delta, |bytes| bytes[100] ^= 1);
    scrub(&own).expect_err("a bit has flipped");
    drop(own);
    let mut own = to.open_for_repair();
    let request = own.request(Purpose::Repair).expect("needed");
    let bytes = response(&sender_of(&peer), &request);
    own.receive(&request, &mut &bytes[..]).expect("valid").expect("a checkpoint");
    drop(own);
    let own = to.open();
    assert_eq!(latest(&own).manifest.contents.deltas.len(), 2);
    assert_eq!([0, 1, 1500].map(|number| value(latest(&own), number)), [3, 1, 3].map(Some));
}

#[test]
fn an_upload_does_not_keep_an_outdated_index_in_memory() {
    let (_from, own) = TestDirectory::with(10);
    let (_other, newer) = TestDirectory::with(20);
    let order = Arc::new(Order::new(2, 1, Position::START));
    let request = Request::new(JOIN, Position::START);
    let mut upload = own.sender(order).upload(request, Release::OWN, 0);
    assert!(matches!(upload.step(0), Ok(UploadStep::Send(_))));
    let outdated = Arc::downgrade(own.checkpoint().expect("a checkpoint"));
    own.shared().set(newer.shared().get(), false);
    drop(own);
    assert_eq!(outdated.strong_count(), 0);
    while upload.step(0).expect("its files are open") != UploadStep::Done {}
}

#[test]
fn a_member_of_the_older_release_waits_for_a_checkpoint_in_its_format() {
    let (_disk, mut own) = TestDirectory::with(10);
    let request = Request::new(JOIN, Position::START);
    let mut upload = sender_of(&own).upload(request, Release::PREVIOUS, 0);
    assert!(matches!(upload.step(0), Ok(UploadStep::Wait { .. })));
    rewrite(&mut own, [0], 2).expect("a checkpoint");
    let Ok(UploadStep::Send(head)) = upload.step(0) else { panic!("it still waits") };
    assert_eq!(head[0], CHECKPOINT_FOLLOWS);
}

#[test]
fn a_checkpoint_is_never_replaced_by_an_older_one() {
    let (_from, mut older) = TestDirectory::with(10);
    let (_to, mut own) = TestDirectory::with_corrupt_block(20);
    let sender = sender_of(&older);
    let request = own.request(Purpose::Repair).expect("needed");
    assert_eq!(response(&sender, &request), [NO_CHECKPOINT]);
    let unrequested = response(&sender, &older.request(JOIN).expect("needed"));
    let error = own.receive(&request, &mut &unrequested[..]).expect_err("it is older");
    assert!(error.to_string().contains("older than requested"), "{error}");

    let cut = own.manifest().expect("made").cuts[1].index;
    let mut needs = |index| own.request(Purpose::CatchUp { lane: LaneId(1), index }).is_some();
    assert!(!needs(cut) && needs(cut + 1));
}

/// Copies the latest checkpoint of `from`, and returns the size of the segments that were omitted.
fn copy(from: &Checkpoints, to: &mut Checkpoints, purpose: Purpose) -> usize {
    let request = to.request(purpose).expect("needed");
    let bytes = response(&sender_of(from), &request);
    let mut rest = &bytes[..];
    to.receive(&request, &mut rest).expect("valid").expect("a checkpoint");
    assert!(rest.is_empty());
    1 + Snapshot::of(&latest(from).manifest).bytes as usize - bytes.len()
}

#[test]
fn an_interrupted_copy_resumes_after_the_completed_segments() {
    let (_from, checkpoints) = TestDirectory::with_segments(256);
    for restarts in [false, true] {
        let to = TestDirectory::new();
        let mut own = to.open();
        let request = own.request(JOIN).expect("needed");
        let bytes = response(&sender_of(&checkpoints), &request);
        let torn = bytes.len() - SEGMENT_FILE_BYTES - 100;
        own.receive(&request, &mut &bytes[..torn]).expect_err("cut short in the third segment");
        own.tidy_up();
        assert_eq!(own.copied_segments(), 2);
        if restarts {
            own = to.open();
        }
        assert_eq!(copy(&checkpoints, &mut own, JOIN), 2 * SEGMENT_FILE_BYTES);
        to.open().tidy_up();
        let own = to.open();
        assert!((0..256).all(|number| value(latest(&own), number) == Some(1)));
    }
}

#[test]
fn a_local_checkpoint_does_not_make_a_copy_start_over() {
    let (_from, checkpoints) = TestDirectory::with_segments(256);
    let (_to, mut own) = TestDirectory::with_segments(10);
    let catch_up = Purpose::CatchUp { lane: LaneId(0), index: 257 };
    let request = own.request(catch_up).expect("needed");
    let bytes = response(&sender_of(&checkpoints), &request);
    let torn = bytes.len() - SEGMENT_FILE_BYTES - 100;
    own.receive(&request, &mut &bytes[..torn]).expect_err("cut short in the third segment");
    write(&mut own, [1], 2).expect("a checkpoint");
    assert_eq!(copy(&checkpoints, &mut own, catch_up), 2 * SEGMENT_FILE_BYTES);
}

#[test]
fn a_sender_defragments_if_its_checkpoint_would_then_fit() {
    let (_from, mut checkpoints) = TestDirectory::with_segments(256);
    write(&mut checkpoints, (0..256).step_by(4), 2).expect("a checkpoint");
    let to = TestDirectory::new();
    let mut request = to.open().request(JOIN).expect("needed");
    let needed_bytes = request.response_bytes(&latest(&checkpoints).manifest.contents);
    for (space_bytes, defragments) in [(needed_bytes, false), (0, false), (needed_bytes - 1, true)]
    {
        request.space_bytes = space_bytes;
        response(&sender_of(&checkpoints), &request);
        assert_eq!(latest(&checkpoints).checkpoint.is_defragmentation_requested(), defragments);
    }
}

#[test]
fn a_second_copy_omits_the_segments_that_the_receiver_has() {
    // The last segment has padding.
    let (_from, mut checkpoints) = TestDirectory::with_segments(191);
    let to = TestDirectory::new();
    assert_eq!(copy(&checkpoints, &mut to.open(), JOIN), 0);
    let index = write(&mut checkpoints, 0..64, 2).expect("a checkpoint").manifest.cuts[0].index;
    let catch_up = Purpose::CatchUp { lane: LaneId(0), index };
    assert_eq!(copy(&checkpoints, &mut to.open(), catch_up), 2 * SEGMENT_FILE_BYTES - 4096);
    to.open().tidy_up();
    assert!(!to.file(SEGMENT_1).exists());
    let own = to.open();
    scrub(&own).expect("intact");
    assert_eq!([0, 64, 190].map(|number| value(latest(&own), number)), [2, 1, 1].map(Some));
}

#[test]
fn a_copy_never_keeps_another_segment_with_the_same_number_and_size() {
    let (_from, mut checkpoints) = TestDirectory::with_segments(0);
    let (to, _) = TestDirectory::with_segments(64);
    let index = write(&mut checkpoints, 0..100, 2).expect("a checkpoint").manifest.cuts[0].index;
    let catch_up = Purpose::CatchUp { lane: LaneId(0), index };
    assert_eq!(copy(&checkpoints, &mut to.open(), catch_up), 0);
    let own = to.open();
    assert!((0..100).all(|number| value(latest(&own), number) == Some(2)));
}

#[test]
fn a_lost_value_is_fetched_from_a_peer() {
    let (_from, checkpoints) = TestDirectory::with_segments(100);
    let (to, mut own) = TestDirectory::with_segments(100);
    assert!(own.request(Purpose::Repair).is_none());
    to.change(SEGMENT_1, |bytes| bytes[1_000] ^= 1);
    scrub(&own).expect_err("a bit has flipped");
    write(&mut own, [], 0).expect("the other values move");
    assert!(latest(&own).checkpoint.fault().is_some() && !latest(&own).checkpoint.needs_repair());

    let request = own.request(Purpose::Repair).expect("needed");
    assert_eq!(request.values, [((Revision(5), 0), "key-00000003".into())]);
    let bytes = response(&sender_of(&checkpoints), &request);
    assert!(matches!(own.receive(&request, &mut &bytes[..]), Ok(None)), "no restart is needed");
    assert_eq!(value(latest(&own), 3), Some(1));
    assert!(latest(&own).checkpoint.needs_repair());

    assert_eq!(write(&mut own, [], 0).expect("a checkpoint").checkpoint.fault(), None);
    assert!(!to.file(SEGMENT_1).exists());
    let own = to.open();
    scrub(&own).expect("intact");
    assert!((0..100).all(|number| value(latest(&own), number) == Some(1)));
}

#[test]
fn the_values_of_a_truncated_or_missing_segment_are_fetched_from_a_peer() {
    let (_from, checkpoints) = TestDirectory::with_segments(100);
    for is_removed in [false, true] {
        let (to, _) = TestDirectory::with_segments(100);
        to.change(SEGMENT_1, |bytes| bytes.truncate(8192));
        if is_removed {
            std::fs::remove_file(to.file(SEGMENT_1)).expect("removed");
        }
        let mut own = to.open();
        assert!(latest(&own).checkpoint.fault().is_some());
        assert_eq!(value(latest(&own), 99), Some(1), "other segments are readable");
        write(&mut own, [], 0).expect("the lost values keep their places");

        let request = own.request(Purpose::Repair).expect("needed");
        let bytes = response(&sender_of(&checkpoints), &request);
        own.receive(&request, &mut &bytes[..]).expect("valid");
        assert_eq!(write(&mut own, [], 0).expect("a checkpoint").checkpoint.fault(), None);
        let own = to.open();
        assert!((0..100).all(|number| value(latest(&own), number) == Some(1)));
    }
}

#[test]
fn a_repair_holds_no_more_values_than_its_memory_allows() {
    const MEMORY_BYTES: usize = 8 << 10;
    let (_from, checkpoints) = TestDirectory::with_segments(100);
    let (to, _) = TestDirectory::with_segments(100);
    std::fs::remove_file(to.file(SEGMENT_1)).expect("removed");
    let mut own = to.open();
    let mut rounds = 0;
    while let Some(request) = own.request_within(Purpose::Repair, MEMORY_BYTES as u64) {
        let bytes = response(&sender_of(&checkpoints), &request);
        own.receive(&request, &mut &bytes[..]).expect("valid");
        let held_bytes = latest(&own).checkpoint.supplied_bytes();
        assert!(held_bytes - held_bytes / request.values.len() < MEMORY_BYTES, "{held_bytes}");
        let again = own.request_within(Purpose::Repair, MEMORY_BYTES as u64);
        assert!(again.is_none(), "no checkpoint has stored the values yet");
        assert_eq!(write(&mut own, [], 0).expect("a checkpoint").checkpoint.supplied_bytes(), 0);
        rounds += 1;
    }
    assert!(rounds > 1 && latest(&own).checkpoint.fault().is_none(), "{rounds} rounds");
    let own = to.open();
    assert!((0..100).all(|number| value(latest(&own), number) == Some(1)));
}

#[test]
fn a_peer_that_cannot_send_is_not_asked_forever() {
    let mut senders = Senders::default();
    let mut attempt = |offers_meanwhile: &[u64]| {
        let chosen = senders.offer(7, false).expect("no copy is in progress");
        assert!(offers_meanwhile.iter().all(|peer| senders.offer(*peer, true).is_none()));
        chosen
    };
    assert_eq!([(); 4].map(|()| attempt(&[7, 3, 9])), [7, 9, 3, 7]);
    assert_eq!([(); 3].map(|()| attempt(&[])), [9, 7, 7]);
}
