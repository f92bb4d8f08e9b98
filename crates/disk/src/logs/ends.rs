//! The file `log-ends`, which says how far each log was durable. A log cannot show that it has lost
//! its own end, or that it is an older copy, so this fact is kept outside of its segments.
//!
//! Each end is a *lower bound*. It is written only after the log has reported it durable, and the
//! durable end of a log never moves back: whatever discards records writes a new generation. An
//! outdated file, such as one that release 0.8 has left alone, therefore proves less, but nothing
//! false. A file that is missing, torn, or about other logs proves nothing.
//!
//! ```text
//! offset  size  field
//!      0     8  magic         "coredend"
//!      8     4  version       1
//!     12     2  first_log     the generation, as in the identity file
//!     14     2  end_log
//!     16     8  cluster
//!     24     8  member
//!     32     8  directory_id
//!     40   8 n  ends          for each log, the sequence of a durable record, or 0
//! 40 + 8 n   4  crc32c        over all bytes before it
//! ```
//!
//! The file is overwritten in place, which takes one sync and no free space.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread;
use std::time::Duration;

use cored_wal::Sequence;

use crate::file_system::FileSystem;
use crate::files::{FILE_MODE, sync_directory};
use crate::identity::Identity;
use crate::pacing::{self, Operation};

/// The name of the file in `member`.
pub(crate) const LOG_ENDS: &str = "log-ends";

const MAGIC: &[u8] = b"coredend";
const VERSION: u32 = 1;

/// The pause between two writes of the file.
const INTERVAL: Duration = Duration::from_secs(1);

/// How long a stopping member waits for the last write, in case the disk has stalled.
const FINISH_TIMEOUT: Duration = Duration::from_secs(5);

/// What the file proves about the logs in use. The default is a missing file.
#[derive(Debug, Default)]
pub struct LogEnds {
    has_file: bool,
    first_log: u16,
    ends: Vec<Sequence>,
}

impl LogEnds {
    /// Reads the file in the locked `member` directory `path`.
    pub(crate) fn read(path: &Path, identity: &Identity) -> LogEnds {
        let file = path.join(LOG_ENDS);
        let ends = match fs::read(&file).and_then(|bytes| decode(&bytes, identity)) {
            Ok(ends) => ends,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return LogEnds::default(),
            Err(error) => {
                let path = file.display();
                tracing::warn!(%path, %error, "cannot check whether the WAL has lost its end");
                Vec::new()
            }
        };
        LogEnds { has_file: true, first_log: identity.logs.start, ends }
    }

    /// A record that this log must have, or 0.
    pub(crate) fn of(&self, log: u16) -> Sequence {
        let Some(index) = log.checked_sub(self.first_log) else { return Sequence(0) };
        self.ends.get(usize::from(index)).copied().unwrap_or_default()
    }

    /// Durably removes the file from `path`.
    pub(super) fn remove(&self, fs: &dyn FileSystem, path: &Path) -> io::Result<()> {
        if !self.has_file {
            return Ok(());
        }
        fs.remove_if_exists(&path.join(LOG_ENDS))?;
        fs.sync_directory(path)
    }
}

/// The bytes before the ends.
fn header(identity: &Identity) -> Vec<u8> {
    let mut bytes = MAGIC.to_vec();
    bytes.extend(VERSION.to_le_bytes());
    bytes.extend(identity.logs.start.to_le_bytes());
    bytes.extend(identity.logs.end.to_le_bytes());
    for id in [identity.cluster, identity.member, identity.directory_id] {
        bytes.extend(id.to_le_bytes());
    }
    bytes
}

/// Returns no ends if the file is about other logs, or was created and never written.
fn decode(bytes: &[u8], identity: &Identity) -> io::Result<Vec<Sequence>> {
    if bytes.is_empty() {
        return Ok(Vec::new());
    }
    let corrupt = || io::Error::new(io::ErrorKind::InvalidData, "the file is corrupt");
    let (checked, crc) = bytes.split_last_chunk::<4>().ok_or_else(corrupt)?;
    if !checked.starts_with(MAGIC) || crc32c::crc32c(checked) != u32::from_le_bytes(*crc) {
        return Err(corrupt());
    }
    let Some(ends) = checked.strip_prefix(header(identity).as_slice()) else {
        return Ok(Vec::new());
    };
    let (ends, _) = ends.as_chunks::<8>();
    Ok(ends
        .iter()
        .take(identity.logs.len())
        .map(|end| Sequence(u64::from_le_bytes(*end)))
        .collect())
}

/// Keeps the file up to date, on a thread that exits when this is dropped.
pub struct EndRecorder {
    finish: Sender<()>,
    /// Disconnects when the thread exits.
    exited: Receiver<()>,
}

impl EndRecorder {
    /// `durable` has the latest durable sequence of each log that `identity` names.
    pub(super) fn start(
        path: &Path,
        identity: &Identity,
        durable: Vec<Arc<AtomicU64>>,
    ) -> io::Result<EndRecorder> {
        assert_eq!(durable.len(), identity.logs.len(), "each log has an end");
        let mut writer = EndWriter {
            directory: path.to_owned(),
            header: header(identity),
            durable,
            file: None,
            written: Vec::new(),
            is_failing: false,
        };
        let (finish, finishes) = mpsc::channel();
        let (running, exited) = mpsc::channel::<()>();
        let run = move || {
            let _running = running;
            loop {
                writer.update();
                match finishes.recv_timeout(INTERVAL) {
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                    Ok(()) => return writer.update(),
                }
            }
        };
        thread::Builder::new().name("log-ends".into()).spawn(run)?;
        Ok(EndRecorder { finish, exited })
    }

    /// Records the final ends. Call it once the cores have stopped.
    pub fn finish(&self) {
        if self.finish.send(()).is_ok()
            && self.exited.recv_timeout(FINISH_TIMEOUT) == Err(RecvTimeoutError::Timeout)
        {
            tracing::warn!("the disk did not record the end of the WAL in time");
        }
    }
}

struct EndWriter {
    directory: PathBuf,
    header: Vec<u8>,
    durable: Vec<Arc<AtomicU64>>,
    /// Stays open, because clients can use up the descriptors.
    file: Option<File>,
    /// The content of the last successful write.
    written: Vec<u8>,
    is_failing: bool,
}

impl EndWriter {
    /// Writes the file if an end has moved. After a failure, the next call tries again.
    fn update(&mut self) {
        let mut bytes = self.header.clone();
        for end in &self.durable {
            bytes.extend(end.load(Relaxed).to_le_bytes());
        }
        let crc = crc32c::crc32c(&bytes);
        bytes.extend(crc.to_le_bytes());
        if bytes == self.written {
            return;
        }
        let result = self.write(&bytes);
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        let file = self.directory.join(LOG_ENDS);
        let path = file.display();
        match result {
            Ok(()) => {
                self.written = bytes;
                if was_failing {
                    tracing::info!(%path, "recording the end of the WAL again");
                }
            }
            Err(_) if was_failing => {}
            Err(error) => {
                tracing::warn!(%path, %error, "cannot record the end of the WAL; retrying")
            }
        }
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let len_bytes = bytes.len() as u64;
        pacing::wait_for(Operation::DurableWrite(len_bytes));
        if let Some(file) = &self.file {
            file.write_all_at(bytes, 0)?;
            return file.sync_data();
        }
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(FILE_MODE);
        let file = options.open(self.directory.join(LOG_ENDS))?;
        file.write_all_at(bytes, 0)?;
        // An earlier generation may have had more logs.
        file.set_len(len_bytes)?;
        file.sync_data()?;
        sync_directory(&self.directory)?;
        self.file = Some(file);
        Ok(())
    }
}
