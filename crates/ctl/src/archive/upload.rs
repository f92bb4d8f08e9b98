//! Stores the complete files of a recorder, and deletes the expired ones. They wait
//! [on disk](super::spool) while a bucket is unreachable, so it does not matter what the source compacts
//! meanwhile.
//!
//! A second archiver cannot corrupt the chain, although there is no lock:
//!
//! - A change file is created only if its name is free. Each one thus has a single successor, and an
//!   archiver that finds another file under its next name exits.
//! - A snapshot is named after a change file of its archiver, and is uploaded after that one.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::rc::Rc;
use std::time::Duration;

use futures_channel::mpsc::{self, Receiver, Sender, UnboundedReceiver, UnboundedSender};
use futures_lite::StreamExt as _;
use futures_lite::future::try_zip;
use tokio::time::{Instant, sleep};

use super::chain::{self, Chain};
use super::changes::{ChangeFile, Kind, SnapshotName};
use super::spool::Spool;
use crate::failure::Failure;
use crate::file;
use crate::print::{Outcome, Printer};

const RETRY_DELAY: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// At least 40 hours of an outage, unless files are completed for their size. Each file is mapped, and
/// Linux allows 65,530 mappings.
const QUEUED_MAX: usize = 30_000;

/// `--keep` and `--snapshot-every`.
#[derive(Clone, Copy)]
pub struct Schedule {
    pub keep: Option<Duration>,
    pub snapshot_every: Duration,
}

/// A complete change file, and the snapshot to which it refers, if any.
pub struct Upload {
    pub changes: ChangeFile,
    pub snapshot: Option<(SnapshotName, File)>,
}

/// What the archive is known to have.
#[derive(Default)]
pub struct Stored {
    /// The last revision of its last change file.
    pub revision: Cell<i64>,
    pub snapshot: Cell<Option<SnapshotName>>,
    /// Whether the download or the upload of a later snapshot has failed.
    pub lacks_snapshot: Cell<bool>,
}

/// The recorder's end of the uploads.
pub struct Queue {
    sender: RefCell<Sender<Upload>>,
    /// The number of the last file that is stored or queued, and the highest revision that it knows of.
    pub last_number: Cell<i64>,
    pub last_revision: Cell<i64>,
    pub stored: Rc<Stored>,
    pub spool: Option<Rc<Spool>>,
}

impl Queue {
    #[cfg(test)]
    pub fn without_uploads() -> (Queue, Receiver<Upload>) {
        let (sender, uploads) = mpsc::channel(QUEUED_MAX);
        let sender = sender.into();
        let queue = Queue {
            sender,
            last_number: 0.into(),
            last_revision: 0.into(),
            stored: Rc::default(),
            spool: None,
        };
        (queue, uploads)
    }

    pub fn push(&self, upload: Upload) -> Outcome {
        let number = upload.changes.number;
        let known = upload.changes.known();
        assert_eq!(number, self.last_number.get() + 1, "the numbers have no gaps");
        if let Some(spool) = &self.spool {
            spool.add_changes(&upload.changes)?;
        }
        if self.sender.borrow_mut().try_send(upload).is_err() {
            return Err(Failure::Rejected(format!("{QUEUED_MAX} files could not be uploaded")));
        }
        self.last_number.set(number);
        self.last_revision.set(known);
        Ok(())
    }
}

/// Returns a queue that continues `chain`, and the uploads from it. They must be polled, and complete
/// once the queue is dropped and empty.
pub fn start(
    chain: Chain<'_>,
    schedule: Schedule,
    out: Printer,
) -> Result<(Queue, impl Future<Output = Outcome>), Failure> {
    let spool = Spool::create(chain.bucket)?.map(Rc::new);
    let (sender, uploads) = mpsc::channel(QUEUED_MAX);
    let stored = Rc::new(Stored::default());
    let queue = Queue {
        sender: sender.into(),
        last_number: chain.last_number().into(),
        last_revision: 0.into(),
        stored: Rc::clone(&stored),
        spool: spool.clone(),
    };
    let uploader = Uploader { chain, schedule, out, stored, spool };
    let uploads = async move {
        // Changes do not wait for a snapshot. A recorder has at most one per run waiting.
        let (sender, snapshots) = mpsc::unbounded();
        try_zip(uploader.changes(uploads, sender), uploader.snapshots(snapshots)).await.map(drop)
    };
    Ok((queue, uploads))
}

/// A snapshot whose reference is stored.
struct PendingSnapshot {
    name: SnapshotName,
    file: File,
    /// The number of the change file with that reference. It stays in the spool as long as the snapshot.
    referenced_in: i64,
}

struct Uploader<'a> {
    chain: Chain<'a>,
    schedule: Schedule,
    out: Printer,
    stored: Rc<Stored>,
    spool: Option<Rc<Spool>>,
}

impl Uploader<'_> {
    async fn changes(
        &self,
        mut uploads: Receiver<Upload>,
        snapshots: UnboundedSender<PendingSnapshot>,
    ) -> Outcome {
        let mut previous = self.chain.changes.last().copied();
        while let Some(Upload { changes, snapshot }) = uploads.next().await {
            let created = retry(async || create(&self.chain, &changes).await).await;
            if let (Err(Failure::Occupied(_)), Some(spool)) = (&created, &self.spool) {
                // These files can never be uploaded, and no archiver may start here again to delete them.
                spool.discard()?;
            }
            created?;
            retry(async || self.check_predecessors(previous).await).await?;
            previous = Some(changes.number);
            self.stored.revision.set(changes.last);
            for record in changes.records().filter(|record| record.kind == Kind::Users) {
                self.out.line_now(format_args!("Users saved at revision {}", record.revision))?;
            }
            if let Some((name, file)) = snapshot {
                let snapshot = PendingSnapshot { name, file, referenced_in: changes.number };
                snapshots.unbounded_send(snapshot).expect("the receiver outlives this sender");
            } else if let Some(spool) = &self.spool {
                spool.remove(changes.number, None)?;
            }
        }
        Ok(())
    }

    /// Fails if the previous change file or the last snapshot is gone. A name can also be free because
    /// another archiver's file has expired, while this one was paused.
    async fn check_predecessors(&self, previous: Option<i64>) -> Outcome {
        let Uploader { chain, stored, .. } = self;
        let snapshot = stored.snapshot.get();
        let changes = previous.map(|number| chain.changes_object(number));
        for name in changes.into_iter().chain(snapshot.map(|name| chain.snapshot_object(name))) {
            if chain.bucket.has(&name).await? {
                continue;
            }
            // A 404 for a `HEAD` has no body, and may as well come from a proxy or a starting store.
            let listed = chain.bucket.list(|directory| directory == chain.name()).await?;
            // This archiver deletes a snapshot once it has stored a later one.
            if listed.iter().all(|(other, _)| *other != name) && snapshot == stored.snapshot.get() {
                let url = chain.bucket.url_of(&name);
                let text = format!("{url} was deleted, by another archiver or by someone else");
                return Err(Failure::Occupied(text));
            }
        }
        Ok(())
    }

    async fn snapshots(&self, mut snapshots: UnboundedReceiver<PendingSnapshot>) -> Outcome {
        let Uploader { chain, out, stored, .. } = self;
        while let Some(PendingSnapshot { name, file, referenced_in }) = snapshots.next().await {
            chain.bucket.remove_incomplete(&chain.name(), ".snapshot");
            let upload = async || {
                let uploaded = chain.bucket.upload(&chain.snapshot_object(name), &file).await;
                stored.lacks_snapshot.set(uploaded.is_err());
                uploaded
            };
            retry(upload).await?;
            stored.snapshot.set(Some(name));
            if let Some(spool) = &self.spool {
                spool.remove(referenced_in, Some(name.revision))?;
            }
            out.line_now(format_args!("Snapshot saved at revision {}", name.revision))?;
            // The next snapshot removes these objects too.
            if let Err(failure) = self.delete_expired(name).await {
                eprintln!("Warning: cannot delete expired files: {failure}");
            }
        }
        Ok(())
    }

    /// A store deletes the objects of one request in any order, and may fail in between. Changes are
    /// therefore deleted only once no snapshot is left that needs them.
    async fn delete_expired(&self, latest: SnapshotName) -> Outcome {
        let Schedule { keep: Some(keep), snapshot_every } = self.schedule else { return Ok(()) };
        let Chain { bucket, source, .. } = self.chain;
        let chains = chain::list(bucket).await?;
        let Some(own) = chains.iter().find(|chain| chain.source == source) else { return Ok(()) };
        let expired = own.expired(latest, keep, snapshot_every);
        bucket.delete(&expired.snapshots).await?;
        bucket.delete(&expired.changes).await
    }
}

/// Creates a change file, or finds that an earlier attempt has, whose response was lost. Only an object
/// that was read, and differs, proves that another archiver writes.
pub async fn create(chain: &Chain<'_>, changes: &ChangeFile) -> Outcome {
    let bucket = chain.bucket;
    let name = chain.changes_object(changes.number);
    if bucket.create(&name, &changes.bytes).await? {
        return Ok(());
    }
    let why = match bucket.fetch(&name).await {
        Ok(None) => return Err(bucket.retry_later(&name, "it can be neither created nor read")),
        Ok(Some(existing)) if file::map(&existing)? == changes.bytes => return Ok(()),
        Ok(Some(_)) => "only one may run".to_owned(),
        // It has another key, for example.
        Err(failure @ Failure::Rejected(_)) => failure.to_string(),
        Err(failure) => return Err(failure),
    };
    Err(Failure::Occupied(format!("another archiver has written {}; {why}", bucket.url_of(&name))))
}

/// Runs `attempt` until it has no error of a bucket.
pub async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let mut warning_due = Instant::now();
    loop {
        let failure = match attempt().await {
            Err(failure @ Failure::Bucket { .. }) => failure,
            outcome => return outcome,
        };
        if Instant::now() >= warning_due {
            warning_due = Instant::now() + WARNING_INTERVAL;
            eprintln!("Warning: {failure}; retrying");
        }
        sleep(RETRY_DELAY).await;
    }
}
