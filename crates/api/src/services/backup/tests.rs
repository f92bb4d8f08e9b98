use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use cored_engine::request::Error;

use super::*;
use crate::Caller;
use crate::tests::double::{Stream, World};
use crate::tests::memory::TestMemory;

const PATH: &str = "etcdserverpb.Maintenance/Snapshot";

/// An in-memory backup that counts how many chunks were read.
#[derive(Clone, Default)]
struct ChunkedBackup {
    chunks: Rc<RefCell<VecDeque<io::Result<Bytes>>>>,
    len_bytes: u64,
    read: Rc<Cell<usize>>,
}

impl ChunkedBackup {
    fn new(chunks: Vec<Bytes>) -> ChunkedBackup {
        let len_bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
        let chunks = chunks.into_iter().map(Ok).collect();
        ChunkedBackup { chunks: Rc::new(RefCell::new(chunks)), len_bytes, read: Rc::default() }
    }
}

impl BackupProvider for ChunkedBackup {
    fn open(&self, _: Format) -> BoxFuture<'_, io::Result<Box<dyn Backup>>> {
        let backup: Box<dyn Backup> = Box::new(self.clone());
        Box::pin(async { Ok(backup) })
    }
}

impl Backup for ChunkedBackup {
    fn len_bytes(&self) -> u64 {
        self.len_bytes
    }

    fn read(&mut self) -> BoxFuture<'_, io::Result<Bytes>> {
        self.read.set(self.read.get() + 1);
        let next = self.chunks.borrow_mut().pop_front().unwrap_or(Ok(Bytes::new()));
        Box::pin(async { next })
    }
}

/// A byte pattern that exposes wrong offsets.
fn bytes(len: usize) -> Bytes {
    (0..len).map(|at| (at * 31 % 251) as u8).collect::<Vec<_>>().into()
}

fn world(chunks: &ChunkedBackup) -> (World, Stream) {
    let mut world = World::with_backups(Some(Rc::new(chunks.clone())));
    let mut stream = world.open(PATH, Caller::default());
    world.send(&stream, &pb::SnapshotRequest::default());
    world.close_send(&mut stream);
    (world, stream)
}

fn receive_all(world: &mut World, stream: &mut Stream) -> Vec<pb::SnapshotResponse> {
    std::iter::from_fn(|| world.receive_or_end(stream)).collect()
}

#[test]
fn a_backup_is_streamed_in_blobs_and_ends_with_its_digest() {
    let whole = bytes(200 << 10);
    let offsets = [0, 1 << 10, (1 << 10) + 1, 150 << 10, 200 << 10];
    let chunks = offsets.windows(2).map(|cut| whole.slice(cut[0]..cut[1])).collect();
    let (mut world, mut stream) = world(&ChunkedBackup::new(chunks));
    let requests = [Request::ReadIndex, Request::Checkpoint, Request::Watermark];
    assert_eq!(world.model.requests, requests, "has acknowledged writes, and is still permitted");
    let responses = receive_all(&mut world, &mut stream);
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
    let chunks = ChunkedBackup::new(vec![bytes(64 << 10); 100]);
    let (mut world, mut stream) = world(&chunks);
    assert!(chunks.read.get() <= 6, "{} chunks of 64 KiB", chunks.read.get());
    for _ in 0..20 {
        world.receive::<pb::SnapshotResponse>(&mut stream).expect("a blob");
    }
    assert!((10..=17).contains(&chunks.read.get()), "{}", chunks.read.get());
    // The handler exits when the client disconnects.
    stream.responses = None;
    world.run();
    assert!(!world.serves(&stream));
    assert!(chunks.read.get() <= 17);
}

#[test]
fn a_backup_can_stall_until_its_client_has_received_it() {
    for is_received in [false, true] {
        let mut world = World::with_backups(Some(Rc::new(ChunkedBackup::new(vec![bytes(512)]))));
        let memory = TestMemory::new(1 << 20, Duration::ZERO);
        let account = memory.account();
        let mut stream = world.open(PATH, Caller { memory: account.clone(), ..Caller::default() });
        world.send(&stream, &pb::SnapshotRequest::default());
        if is_received {
            assert_eq!(receive_all(&mut world, &mut stream).len(), 2);
        }
        assert_eq!(memory.closes(&account), !is_received);
    }
}

#[test]
fn a_read_error_fails_the_stream_without_a_digest() {
    let corrupt = io::Error::new(io::ErrorKind::InvalidData, "block 7 is corrupt");
    let chunks = ChunkedBackup::new(vec![bytes(512), bytes(512)]);
    chunks.chunks.borrow_mut()[1] = Err(corrupt);
    let (mut world, mut stream) = world(&chunks);
    assert_eq!(receive_all(&mut world, &mut stream).len(), 1);
    let end = stream.end.expect("an error");
    assert_eq!((end.code, &*end.message), (Code::Unknown, "block 7 is corrupt"));
}

#[test]
fn a_backup_with_the_wrong_length_fails_the_stream() {
    for wrong in [768_u64, 1536] {
        let chunks =
            ChunkedBackup { len_bytes: wrong, ..ChunkedBackup::new(vec![bytes(512), bytes(512)]) };
        let (mut world, mut stream) = world(&chunks);
        let blobs = receive_all(&mut world, &mut stream);
        assert!(blobs.iter().all(|response| response.blob.len() == 512), "no digest");
        assert_eq!(stream.end.map(|end| end.code), Some(Code::Unknown));
    }
}

#[test]
fn without_a_leader_nothing_is_sent() {
    let mut world = World::with_backups(Some(Rc::new(ChunkedBackup::new(vec![bytes(512)]))));
    world.model.rejects = Some(Error::NoLeader);
    let mut stream = world.open(PATH, Caller::default());
    world.send(&stream, &pb::SnapshotRequest::default());
    assert_eq!(receive_all(&mut world, &mut stream), []);
    assert_eq!(stream.end, Some(Status::NO_LEADER));
}
