use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use cored_engine::request::Error;

use super::*;
use crate::Caller;
use crate::memory::Memory;
use crate::tests::double::{Stream, World};

const PATH: &str = "etcdserverpb.Maintenance/Snapshot";

/// An in-memory backup that counts how many chunks were read.
#[derive(Clone, Default)]
struct Pieces {
    pieces: Rc<RefCell<VecDeque<io::Result<Bytes>>>>,
    len_bytes: u64,
    read: Rc<Cell<usize>>,
}

impl Pieces {
    fn new(pieces: Vec<Bytes>) -> Pieces {
        let len_bytes = pieces.iter().map(|piece| piece.len() as u64).sum();
        let pieces = pieces.into_iter().map(Ok).collect();
        Pieces { pieces: Rc::new(RefCell::new(pieces)), len_bytes, read: Rc::default() }
    }
}

impl Source for Pieces {
    fn open(&self, _: Format) -> Later<'_, io::Result<Box<dyn Backup>>> {
        let backup: Box<dyn Backup> = Box::new(self.clone());
        Box::pin(async { Ok(backup) })
    }
}

impl Backup for Pieces {
    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn read(&mut self) -> Later<'_, io::Result<Bytes>> {
        self.read.set(self.read.get() + 1);
        let next = self.pieces.borrow_mut().pop_front().unwrap_or(Ok(Bytes::new()));
        Box::pin(async { next })
    }
}

/// A byte pattern that exposes wrong offsets.
fn bytes(len: usize) -> Bytes {
    (0..len).map(|at| (at * 31 % 251) as u8).collect::<Vec<_>>().into()
}

fn world(pieces: &Pieces) -> (World, Stream) {
    let mut world = World::with_source(Some(Rc::new(pieces.clone())));
    let mut stream = world.open(PATH, Caller::default());
    world.send(&stream, &pb::SnapshotRequest::default());
    world.close_send(&mut stream);
    (world, stream)
}

fn all(world: &mut World, stream: &mut Stream) -> Vec<pb::SnapshotResponse> {
    std::iter::from_fn(|| world.receive_or_end(stream)).collect()
}

#[test]
fn a_backup_is_streamed_in_blobs_and_ends_with_its_digest() {
    let whole = bytes(200 << 10);
    let offsets = [0, 1 << 10, (1 << 10) + 1, 150 << 10, 200 << 10];
    let pieces = offsets.windows(2).map(|cut| whole.slice(cut[0]..cut[1])).collect();
    let (mut world, mut stream) = world(&Pieces::new(pieces));
    assert_eq!(world.model.asked, [Request::Checkpoint], "must include acknowledged writes");
    let responses = all(&mut world, &mut stream);
    assert_eq!(stream.end, None);
    let (last, blobs) = responses.split_last().expect("at least the digest");
    let mut got = Vec::new();
    for response in blobs {
        assert!(response.blob.len() <= 32 << 10 && response.header.is_none());
        got.extend_from_slice(&response.blob);
        assert_eq!(response.remaining_bytes, (whole.len() - got.len()) as u64);
        assert_eq!(response.version, "3.7.0");
    }
    assert!(got == whole);
    assert_eq!(last.remaining_bytes, 0);
    assert_eq!(last.blob[..], Sha256::digest(&whole)[..]);
}

#[test]
fn a_slow_client_applies_backpressure_to_reads() {
    let pieces = Pieces::new(vec![bytes(64 << 10); 100]);
    let (mut world, mut stream) = world(&pieces);
    assert!(pieces.read.get() <= 6, "{} chunks of 64 KiB", pieces.read.get());
    for _ in 0..20 {
        world.receive::<pb::SnapshotResponse>(&mut stream).expect("a blob");
    }
    assert!((10..=17).contains(&pieces.read.get()), "{}", pieces.read.get());
    // The handler exits when the client disconnects.
    stream.responses = None;
    world.run();
    assert!(!world.serves(&stream));
    assert!(pieces.read.get() <= 17);
}

/// The "sending" state is what closes the connection of a client that stalls.
#[test]
fn a_backup_is_being_sent_until_its_client_has_received_it() {
    let mut world = World::with_source(Some(Rc::new(Pieces::new(vec![bytes(512)]))));
    let memory = Memory::new(1 << 20, 256 << 20, Duration::MAX).account();
    let mut stream = world.open(PATH, Caller { memory: memory.clone(), ..Caller::default() });
    world.send(&stream, &pb::SnapshotRequest::default());
    assert!(memory.is_sending() && world.serves(&stream));
    assert_eq!(all(&mut world, &mut stream).len(), 2);
    assert!(!memory.is_sending());
}

#[test]
fn a_read_error_fails_the_stream_without_a_digest() {
    let damaged = io::Error::new(io::ErrorKind::InvalidData, "block 7 is corrupt");
    let pieces = Pieces::new(vec![bytes(512), bytes(512)]);
    pieces.pieces.borrow_mut()[1] = Err(damaged);
    let (mut world, mut stream) = world(&pieces);
    assert_eq!(all(&mut world, &mut stream).len(), 1);
    let end = stream.end.expect("an error");
    assert_eq!((end.code, &*end.message), (Code::Unknown, "block 7 is corrupt"));
}

#[test]
fn a_backup_with_the_wrong_length_fails_the_stream() {
    for wrong in [768_u64, 1536] {
        let pieces = Pieces { len_bytes: wrong, ..Pieces::new(vec![bytes(512), bytes(512)]) };
        let (mut world, mut stream) = world(&pieces);
        let blobs = all(&mut world, &mut stream);
        assert!(blobs.iter().all(|response| response.blob.len() == 512), "no digest");
        assert_eq!(stream.end.map(|end| end.code), Some(Code::Unknown));
    }
}

#[test]
fn without_a_leader_nothing_is_sent() {
    let mut world = World::with_source(Some(Rc::new(Pieces::new(vec![bytes(512)]))));
    world.model.refuses = Some(Error::NoLeader);
    let mut stream = world.open(PATH, Caller::default());
    world.send(&stream, &pb::SnapshotRequest::default());
    assert_eq!(all(&mut world, &mut stream), []);
    assert_eq!(stream.end, Some(Status::NO_LEADER));
}
