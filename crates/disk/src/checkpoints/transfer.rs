//! Transfers checkpoints between members (R16). The sender streams its latest checkpoint in the
//! backup format. The receiver publishes it as its own latest checkpoint and loads it after a
//! restart.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use cored_engine::checkpoint_format::{ALIGN_BYTES, HEAD, Manifest, Needs, Snapshot};
use cored_engine::order::Order;
use cored_engine::replay::CheckpointState;
use cored_os::Clock;
use cored_store::format_version::Release;

use super::latest::LatestCheckpoint;
use super::{
    BLOCKS, BuildError, Checkpoints, MappedCheckpoint, ThrottleOverride, block_file, failed_in,
    read_block,
};
use crate::file_system::{Access, Advice, File, FileSystem};

/// Maximum accepted manifest size. A manifest has about 100 bytes per 256 KiB block, so this covers
/// terabytes.
const MANIFEST_BYTES_MAX: usize = 1 << 30;

/// How long a peer's request waits for a new checkpoint before the peer has to retry.
pub const BUILD_TIMEOUT: Duration = Duration::from_secs(10);

/// How long the log entries that follow the checkpoint are retained after each block is sent. This
/// gives the peer time to receive the next block, or to restart from the checkpoint.
const ENTRY_RETENTION_MS: u64 = 30_000;

/// Sends the latest checkpoint to peers.
pub struct OutgoingCheckpoint {
    pub fs: Arc<dyn FileSystem>,
    pub path: PathBuf,
    pub latest: LatestCheckpoint,
    pub order: Arc<Order>,
    pub clock: Clock,
    /// How long a request waits for a new checkpoint.
    pub build_timeout: Duration,
    pub hurry: ThrottleOverride,
    /// Wakes the core that schedules checkpoints.
    pub ring: Box<dyn Fn() + Send + Sync>,
}

impl OutgoingCheckpoint {
    /// Returns a checkpoint that satisfies `needs` and that a peer running `release` can read. This
    /// member must also still have all log entries after it. Requests a new checkpoint if the
    /// latest does not qualify.
    fn checkpoint(&self, needs: &Needs, release: Release) -> Option<MappedCheckpoint> {
        let awaited = self.hurry.await_checkpoint();
        let found = self.latest.wait_for(self.build_timeout, |found| {
            let is_enough = found.is_some_and(|found| {
                let cuts = found.manifest.cuts.iter().map(|cut| cut.index);
                found.manifest.has(needs, self.order.watermark())
                    && found.manifest.release() <= release
                    && self.order.has_all_after(cuts)
            });
            if !is_enough {
                self.order.request_checkpoint();
                (self.ring)();
            }
            is_enough
        });
        drop(awaited);
        if !self.hurry.is_awaited() {
            // No peer is waiting any more, so withdraw the request for another checkpoint.
            let _ = self.order.take_checkpoint_request();
        }
        found
    }

    fn keep_entries(&self) {
        self.order.keep_for_copy(self.clock.now_ms() + ENTRY_RETENTION_MS);
    }
}

impl fmt::Debug for OutgoingCheckpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutgoingCheckpoint").field("path", &self.path).finish_non_exhaustive()
    }
}

impl OutgoingCheckpoint {
    /// Writes the byte 1, followed by a checkpoint that satisfies `needs` to `to`. Returns false,
    /// having written nothing, if there is none within `build_timeout`, or if `must_lead` is set
    /// and this member does not lead.
    pub fn send(
        &self,
        needs: &Needs,
        release: Release,
        must_lead: bool,
        to: &mut dyn Write,
    ) -> io::Result<bool> {
        if must_lead && self.order.epoch() == 0 {
            return Ok(false);
        }
        self.keep_entries();
        let Some(found) = self.checkpoint(needs, release) else { return Ok(false) };
        tracing::info!(revision = found.manifest.at.0, "sending a checkpoint to another member");
        to.write_all(&[1])?;
        to.write_all(&Snapshot::of(&found.manifest).head())?;
        let mut open: Option<(u64, Box<dyn File>)> = None;
        for row in &found.manifest.blocks {
            let path = block_file(&self.path, row.file);
            let file = match open.take().filter(|(number, _)| *number == row.file) {
                Some((_, file)) => file,
                None => self.fs.open(&path, Access::Read)?,
            };
            to.write_all(&read_block(&*file, &path, row).map_err(io::Error::other)?)?;
            self.keep_entries();
            open = Some((row.file, file));
        }
        Ok(true)
    }
}

impl Checkpoints {
    /// What a peer's checkpoint must contain to be useful to this member.
    pub fn needs(&self) -> Needs {
        self.latest().map_or_else(Needs::default, |found| found.manifest.needs())
    }

    /// Receives a peer's checkpoint, merges it with the local one ([`Manifest::join`]), and
    /// publishes the result. Returns its revision.
    pub fn receive(&mut self, from: &mut impl Read) -> Result<i64, BuildError> {
        self.check_in_place().map_err(failed_in(&self.data_dir))?;
        // Do not throttle: the longer the transfer takes, the further behind this member falls.
        self.hurry.until(100);
        let number = self.next;
        self.next += 1;
        let manifest = self.receive_as(number, from).inspect_err(|_| {
            if let Err(error) = self.discard(number) {
                tracing::warn!(%error, number, "cannot remove an incomplete checkpoint");
            }
        })?;
        self.record_in_identity()?;
        Ok(manifest.at.0)
    }

    fn receive_as(&self, number: u64, from: &mut impl Read) -> Result<Manifest, BuildError> {
        let path = self.name(number, BLOCKS);
        let corrupt =
            |what: String| failed_in(&path)(io::Error::new(io::ErrorKind::InvalidData, what));
        let mut head = vec![0; HEAD];
        from.read_exact(&mut head).map_err(failed_in(&path))?;
        let (begin, len) = Snapshot::manifest_bytes(&head).map_err(|e| corrupt(e.to_string()))?;
        if len > MANIFEST_BYTES_MAX {
            return Err(corrupt(format!("its manifest has {len} bytes")));
        }
        head.resize((begin + len).next_multiple_of(ALIGN_BYTES as usize), 0);
        from.read_exact(&mut head[HEAD..]).map_err(failed_in(&path))?;
        let Snapshot { manifest, .. } =
            Snapshot::decode(&head).map_err(|error| corrupt(error.to_string()))?;
        if manifest.cluster != self.identity.cluster
            || manifest.cuts.len() != usize::from(self.identity.lanes)
        {
            return Err(corrupt("it belongs to another cluster".to_owned()));
        }
        // Check that the control state decodes, because `Manifest::join` would silently drop all
        // records after one that it cannot decode.
        CheckpointState::of(&manifest).map_err(|error| corrupt(error.to_string()))?;
        let own = self.latest().map(|found| &*found.manifest);
        let (joined, is_theirs) = Manifest::join(own, manifest);
        let mut manifest = Manifest { number, member: self.identity.member, ..joined };
        if !is_theirs {
            self.publish(&manifest)?;
            return Ok(manifest);
        }
        // Store the whole stream as the block file, because the manifest's offsets refer to the
        // stream.
        let file = self.fs.open(&path, Access::Create).map_err(failed_in(&path))?;
        file.write_at(&head, 0).map_err(failed_in(&path))?;
        let (mut block, mut written) = (Vec::new(), head.len() as u64);
        for row in &mut manifest.blocks {
            row.file = number;
            block.resize((row.len as usize).next_multiple_of(ALIGN_BYTES as usize), 0);
            from.read_exact(&mut block).map_err(failed_in(&path))?;
            if crc32c::crc32c(&block[..row.len as usize]) != row.crc {
                return Err(corrupt(format!("the block at {} is corrupt", row.offset)));
            }
            file.write_at(&block, written).map_err(failed_in(&path))?;
            file.advise(Advice::WriteBack { offset: written, len_bytes: block.len() });
            written += block.len() as u64;
        }
        // Skip the read-back: it would double the transfer time, and a corrupt block can be
        // repaired from a peer.
        file.sync().map_err(failed_in(&path))?;
        self.publish(&manifest)?;
        Ok(manifest)
    }
}

#[cfg(test)]
mod tests {
    use cored_store::types::LaneId;

    use super::super::tests::TestDirectory;
    use super::*;

    #[test]
    fn a_member_resumes_from_a_peers_checkpoint() {
        let (from, checkpoints) = TestDirectory::with(3000);
        let latest = LatestCheckpoint::default();
        latest.set(checkpoints.latest().cloned());
        let order = Arc::new(Order::new(2, 1));
        let source = OutgoingCheckpoint {
            fs: Arc::new(crate::file_system::OsFileSystem),
            path: from.file(""),
            latest,
            order: Arc::clone(&order),
            clock: Clock::start(),
            build_timeout: Duration::ZERO,
            hurry: ThrottleOverride::default(),
            ring: Box::new(|| ()),
        };
        let sent = |needs: &Needs| {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
            let mut to = std::net::TcpStream::connect(listener.local_addr().expect("bound"))
                .expect("it listens");
            let (mut socket, _) = listener.accept().expect("connected");
            let reader = std::thread::spawn(move || {
                let mut bytes = Vec::new();
                socket.read_to_end(&mut bytes).map(|_| bytes).expect("it is closed in the end")
            });
            let sent = source.send(needs, Release::OWN, false, &mut to).expect("it is all there");
            drop(to);
            (sent, reader.join().expect("no panic"))
        };
        let further = Needs { at: cored_store::types::Revision(i64::MAX), ..Needs::default() };
        assert_eq!(sent(&further), (false, Vec::new()));
        let _other = source.hurry.await_checkpoint();
        assert_eq!(sent(&further), (false, Vec::new()));
        assert!(order.take_checkpoint_request(), "a newer one is requested for a waiting peer");
        order.set_evicted(LaneId(1), u64::MAX);
        assert!(!sent(&Needs::default()).0, "the entries after it are gone");
        order.set_evicted(LaneId(1), 0);

        let (sent, bytes) = sent(&Needs::default());
        assert!(sent);
        assert!(order.is_copied(source.clock.now_ms()), "these entries are kept");
        let (to, mut own) = TestDirectory::with(10);
        let before = own.latest().expect("made").manifest.number;
        for torn in [10, HEAD + 10, bytes.len() - 1] {
            own.receive(&mut &bytes[1..torn]).expect_err("cut short");
        }
        let mut corrupt = bytes.clone();
        let last = corrupt.len() - 5000;
        corrupt[last] ^= 1;
        own.receive(&mut &corrupt[1..]).expect_err("a flipped bit");
        drop(own);
        let mut own = to.open();
        assert_eq!(own.latest().expect("still there").manifest.number, before);
        own.receive(&mut &bytes[1..]).expect("valid");
        drop(own);
        let keys = |found: Option<&super::super::MappedCheckpoint>| {
            found.expect("a checkpoint").base.keys()
        };
        assert_eq!(keys(to.open().latest()), keys(checkpoints.latest()));
    }
}
