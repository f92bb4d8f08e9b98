//! Tests of both sides of a transfer, on real files.

use std::sync::Arc;

use cored_engine::order::Order;
use cored_store::format_version::Release;

use super::*;
use crate::checkpoints::tests::TestDirectory;

const JOIN: Purpose = Purpose::Join { must_lead: false };

/// The whole response, if no build completes in time.
fn response(source: &Source, request: Request) -> Vec<u8> {
    let (mut upload, mut now_ms) = (source.upload(request, Release::OWN, 0), 0);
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
    let (_disk, checkpoints) = TestDirectory::with(10);
    let catch_up = Purpose::CatchUp { lane: LaneId(1), index: u64::MAX };
    for purpose in [JOIN, Purpose::Join { must_lead: true }, catch_up, Purpose::Repair] {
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
    let (_from, checkpoints) = TestDirectory::with(10);
    let order = Arc::new(Order::new(2, 1, Position::START));
    let source = checkpoints.source(Arc::clone(&order));
    let sends = |purpose| {
        let request = checkpoints.request(purpose).expect("needed");
        response(&source, request) != [NO_CHECKPOINT]
    };
    assert!(!sends(Purpose::Join { must_lead: true }));
    let further = Purpose::CatchUp { lane: LaneId(1), index: u64::MAX };
    assert!(!sends(further) && !order.take_checkpoint_request());
    let _other = checkpoints.hurry().await_checkpoint();
    assert!(!sends(further));
    assert!(order.take_checkpoint_request(), "a newer one is requested for a waiting peer");
    order.set_evicted(LaneId(1), u64::MAX);
    assert!(!sends(JOIN), "the entries after it are gone");
    order.set_evicted(LaneId(1), 0);
    assert!(sends(JOIN));
    assert!(order.is_copied(0), "these entries are kept");
}

#[test]
fn a_member_resumes_from_a_peers_checkpoint() {
    let (_from, checkpoints) = TestDirectory::with(3000);
    let (to, mut own) = TestDirectory::with(10);
    let request = own.request(Purpose::Repair).expect("needed");
    let bytes = response(&checkpoints.source(Arc::new(Order::new(2, 1, Position::START))), request);
    let before = own.latest().expect("made").manifest.number;
    assert!(matches!(own.receive(&request, &mut &[NO_CHECKPOINT][..]), Ok(None)));
    for torn in [0, 10, HEAD + 10, bytes.len() - 1] {
        own.receive(&request, &mut &bytes[..torn]).expect_err("cut short");
    }
    let mut corrupt = bytes.clone();
    let last = corrupt.len() - 5000;
    corrupt[last] ^= 1;
    own.receive(&request, &mut &corrupt[..]).expect_err("a flipped bit");
    drop(own);
    let mut own = to.open();
    assert_eq!(own.latest().expect("still there").manifest.number, before);
    own.receive(&request, &mut &bytes[..]).expect("valid").expect("a checkpoint");
    assert!(own.is_repaired() && own.request(Purpose::Repair).is_none());
    own.tidy_up();
    drop(own);
    let keys = |of: &Checkpoints| of.latest().expect("a checkpoint").base.keys();
    assert_eq!(keys(&to.open()), keys(&checkpoints));
}

#[test]
fn a_checkpoint_is_never_replaced_by_an_older_one() {
    let (_from, older) = TestDirectory::with(10);
    let (_to, mut own) = TestDirectory::with(20);
    let source = older.source(Arc::new(Order::new(2, 1, Position::START)));
    let request = own.request(Purpose::Repair).expect("needed");
    assert_eq!(response(&source, request), [NO_CHECKPOINT]);
    let unrequested = response(&source, older.request(Purpose::Repair).expect("needed"));
    let error = own.receive(&request, &mut &unrequested[..]).expect_err("it is older");
    assert!(error.to_string().contains("older than requested"), "{error}");

    let cut = own.latest().expect("made").manifest.cuts[1].index;
    let needs = |index| own.request(Purpose::CatchUp { lane: LaneId(1), index }).is_some();
    assert!(!needs(cut) && needs(cut + 1));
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
