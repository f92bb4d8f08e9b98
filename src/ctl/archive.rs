//! `archive`: keeps snapshots of a cluster and all changes between them, so that every revision can be restored. It reads
//! the source as any client does, and works with cored and with etcd.
//!
//! ```text
//! archive     follows the source, saves snapshots, removes old files
//! changes     the files of changes
//! directory   the names of the files, and the lock
//! moment      finds the files for a restore
//! ```
//!
//! Changes are written before the snapshot to which they belong is complete: a snapshot of a large store takes minutes,
//! and the source may remove its history meanwhile. After a write error the process ends, because the state of the disk is
//! unknown; the next start goes on after the last valid record.

mod changes;
mod directory;
mod moment;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::Args;
use cored::client::revisions::{Changes, Error, Known, Revisions, Step, newest};
use cored::client::snapshot::Format;
use cored_proto::etcdserverpb::LeaseTimeToLiveRequest;
use futures_lite::future::or;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::client::Client;
use crate::failure::Failure;
use crate::file::{BackupFile, Kind};
use crate::flags::Context;
use crate::print::{Printed, Printer};
use crate::{etcd, go, process, save};
use changes::Writer;
use directory::Directory;
pub use moment::{Later, Moment, When};

/// Changes are durable after this time at most.
const TICK: Duration = Duration::from_secs(1);
/// If nothing changes, the archive notes that after each such time.
const IDLE: Duration = Duration::from_secs(10);
/// A file of changes is completed after this time, or with this size.
const FILE_TIME: Duration = Duration::from_secs(60);
const FILE_BYTES: u64 = 64 << 20;
/// A new snapshot is made when the changes since the last one have more bytes than it, and more than this. So a restore
/// never has to sort many more changes than there are keys.
const CHANGES_BYTES: u64 = 1 << 30;
/// Pause after a failed attempt to save a snapshot.
const SNAPSHOT_PAUSE: Duration = Duration::from_secs(60);
/// Pause after the source did not answer.
const PAUSE: Duration = Duration::from_secs(1);
/// New leases whose time to live is asked for in a tick. A restore gives others the time [`moment`] says.
const LEASES_ASKED_MAX: usize = 1000;
/// Leases that are remembered, so that they are asked for once.
const LEASES_KNOWN_MAX: usize = 100_000;

/// Keeps snapshots and all changes of a cluster in a directory, for `snapshot restore --archive`.
///
/// It runs until it is stopped, and goes on where it was when it is started again. Files whose name ends with .snapshot or
/// .changes never change, so they can be copied to another place at any time. Needs a user with the role root, if
/// authentication is enabled.
#[derive(Args, Debug)]
pub struct Archive {
    /// The directory of the archive.
    #[arg(value_name = "DIR")]
    path: PathBuf,
    /// Keep what is needed to restore any moment of this time, such as 7d or 12h [default: keep everything].
    #[arg(long, value_parser = days, value_name = "DURATION")]
    keep: Option<Duration>,
    /// Time between two snapshots. There are more if much is written.
    #[arg(long, value_parser = days, default_value = "1d", value_name = "DURATION")]
    snapshot_every: Duration,
}

/// Reads a duration, also in days.
fn days(text: &str) -> Result<Duration, String> {
    match text.strip_suffix('d').and_then(|days| days.parse::<u32>().ok()) {
        Some(days) => Ok(Duration::from_secs(86_400) * days),
        None => go::parse_duration(text),
    }
}

impl Archive {
    /// Archives until the process is told to stop.
    ///
    /// # Errors
    /// The source refuses the user or was restored, or a file cannot be written.
    pub async fn run(self, context: Context) -> Printed {
        let directory = Directory::open(&self.path)?;
        let client = Rc::new(context.client()?);
        let mut archiver = Archiver {
            options: self,
            directory,
            client,
            out: context.out,
            saving: None,
            save_after: Instant::now(),
            is_connected: false,
            leases: HashSet::new(),
            new_leases: Vec::new(),
        };
        archiver.run().await
    }
}

/// A saved snapshot.
struct Saved {
    revision: i64,
    bytes: u64,
}

struct Archiver {
    options: Archive,
    directory: Directory,
    client: Rc<Client>,
    out: Printer,
    /// The snapshot that is being saved.
    saving: Option<JoinHandle<Result<Saved, Failure>>>,
    /// No snapshot is begun before.
    save_after: Instant,
    /// Whether the source has answered the last time.
    is_connected: bool,
    /// Leases that were asked for.
    leases: HashSet<i64>,
    new_leases: Vec<i64>,
}

/// Revisions without a gap, up to the newest one.
struct Chain {
    writer: Writer,
    cluster: u64,
    /// The first revision.
    first: i64,
    /// Size and time of the snapshot from which the newest revision can be restored, if there is one.
    snapshot: Option<(u64, SystemTime)>,
    /// Bytes of the changes since then.
    changes_bytes: u64,
    /// When the file of the writer was begun.
    file_begun: Instant,
    /// When something was written for the last time.
    written: Instant,
}

impl Chain {
    fn new(writer: Writer, cluster: u64) -> Chain {
        let (now, first) = (Instant::now(), writer.first);
        let (snapshot, changes_bytes) = (None, 0);
        Chain { writer, cluster, first, snapshot, changes_bytes, file_begun: now, written: now }
    }
}

impl Archiver {
    async fn run(&mut self) -> Printed {
        let mut stopped = pin!(process::stopped());
        let mut found = self.resume()?;
        loop {
            let (mut chain, last) = match found.take() {
                Some(found) => found,
                None => self.begin().await?,
            };
            let revisions = Revisions::after(Rc::clone(&self.client), last);
            let revisions = revisions.of_cluster(chain.cluster);
            let follow = async { self.follow(&mut chain, revisions).await.map(Some) };
            let stop = async {
                stopped.as_mut().await.map_err(Failure::from)?;
                Ok(None)
            };
            let ended: Result<Option<Infallible>, Stop> = or(stop, follow).await;
            // What has arrived is kept, whatever the reason of the end.
            chain.writer.sync()?;
            match ended {
                Ok(_) => return Ok(()),
                Err(Stop::Source(error @ Error::Compacted { .. })) => {
                    self.warn(&format!("{error}. The archive has a gap there"));
                    self.directory.end(&mut chain.writer)?;
                }
                Err(Stop::Source(Error::Call(error))) => return Err(error.into()),
                Err(Stop::Source(error)) => {
                    let text = format!("the archive needs a new directory: {error}");
                    return Err(Failure::Refused(text));
                }
                Err(Stop::Failed(failure)) => return Err(failure),
            }
        }
    }

    /// Continues the files of an earlier run, if there are any.
    fn resume(&self) -> Result<Option<(Chain, Known)>, Failure> {
        let files = self.directory.files()?;
        let mut found: Vec<_> = files.changes_from(i64::MAX).collect::<Result<_, _>>()?;
        let last = found.iter().rev().find_map(|file| file.last_changes());
        let Some(newest) = found.pop() else { return Ok(None) };
        let last = match last {
            Some(changes) if changes.revision == newest.extent.last => Known::new(&changes),
            _ => Known::number(newest.extent.last),
        };
        let writer = match files.open {
            Some(_) => Writer::resume(&newest)?,
            None => self.directory.begin(newest.cluster, newest.extent.last + 1, now_ms())?,
        };
        let mut chain = Chain::new(writer, newest.cluster);
        // Without it, for example because the first snapshot was not completed, a new one is made.
        if let Ok(moment) = Moment::find(&self.options.path, When::End) {
            chain.first = 0;
            let saved = moment.snapshot.metadata().ok();
            chain.snapshot = saved.and_then(|saved| Some((saved.len(), saved.modified().ok()?)));
            chain.changes_bytes = moment.changes_bytes();
        }
        Ok(Some((chain, last)))
    }

    /// Begins with the newest revision of the source.
    async fn begin(&self) -> Result<(Chain, Known), Failure> {
        let header = newest(&self.client).await?;
        let writer = self.directory.begin(header.cluster_id, header.revision + 1, now_ms())?;
        Ok((Chain::new(writer, header.cluster_id), Known::number(header.revision)))
    }

    async fn follow(
        &mut self,
        chain: &mut Chain,
        mut revisions: Revisions,
    ) -> Result<Infallible, Stop> {
        let mut tick = Instant::now();
        loop {
            let due = (&mut tick, TICK);
            match revisions.next_ticking(due, async || self.tick(chain).await).await? {
                Ok(Step::Opened { newest }) => {
                    if !self.is_connected {
                        self.say(&format!(
                            "Archiving from revision {}",
                            chain.writer.extent.last + 1
                        ))?;
                    }
                    self.is_connected = true;
                    chain.writer.newest(newest, now_ms())?;
                }
                Ok(Step::Changes(changes)) => self.add(chain, &changes)?,
                Err(Error::Call(error)) if !error.is_refusal() => {
                    if std::mem::take(&mut self.is_connected) {
                        self.warn(&format!("the source does not answer: {error}; trying again"));
                    }
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(Stop::Source(error)),
            }
        }
    }

    fn add(&mut self, chain: &mut Chain, changes: &Changes) -> Printed {
        let before = chain.writer.bytes;
        chain.writer.changes(changes, now_ms())?;
        chain.changes_bytes += chain.writer.bytes - before;
        chain.written = Instant::now();
        for event in &changes.events {
            let lease = event.kv.as_ref().map_or(0, |kv| kv.lease);
            if lease != 0 && self.new_leases.len() < LEASES_ASKED_MAX && self.leases.insert(lease) {
                self.new_leases.push(lease);
            }
        }
        Ok(())
    }

    /// Does what is due each second.
    async fn tick(&mut self, chain: &mut Chain) -> Printed {
        chain.writer.sync()?;
        if self.is_connected {
            self.ask_for_leases(chain).await?;
            if chain.written.elapsed() >= IDLE {
                let (time_ms, last) = (now_ms(), chain.writer.extent.last);
                if newest(&self.client).await.is_ok_and(|header| header.revision == last) {
                    chain.writer.newest(last, time_ms)?;
                }
                chain.written = Instant::now();
            }
        }
        let has_changes = chain.writer.extent.last >= chain.writer.first;
        let is_full = chain.writer.bytes >= FILE_BYTES || chain.file_begun.elapsed() >= FILE_TIME;
        if has_changes && is_full {
            let next = chain.writer.extent.last + 1;
            // After a crash in between, the next start begins the next file.
            self.directory.end(&mut chain.writer)?;
            chain.writer = self.directory.begin(chain.cluster, next, now_ms())?;
            chain.file_begun = Instant::now();
        }
        self.save_snapshot(chain).await
    }

    async fn ask_for_leases(&mut self, chain: &mut Chain) -> Printed {
        for id in std::mem::take(&mut self.new_leases) {
            let request = LeaseTimeToLiveRequest { id, keys: false };
            // A lease that has ended has no time to live.
            if let Ok(answer) = self.client.call(&request).await
                && answer.granted_ttl > 0
            {
                chain.writer.lease(id, answer.granted_ttl, now_ms())?;
            }
        }
        if self.leases.len() > LEASES_KNOWN_MAX {
            self.leases.clear();
        }
        Ok(())
    }

    /// Begins a snapshot if one is due, and completes one that has arrived.
    async fn save_snapshot(&mut self, chain: &mut Chain) -> Printed {
        if let Some(saving) = self.saving.take_if(|saving| saving.is_finished()) {
            return match saving.await.expect("it does not panic") {
                Ok(saved) if saved.revision + 1 >= chain.first => self.keep(chain, &saved),
                Ok(Saved { revision, .. }) => {
                    self.try_later(&format!("its revision {revision} is too old"));
                    Ok(())
                }
                Err(Failure::Server { source, .. }) if !source.is_refusal() => {
                    self.try_later(&source.to_string());
                    Ok(())
                }
                Err(failure) => Err(failure),
            };
        }
        let every = self.options.snapshot_every;
        let is_due = chain.snapshot.is_none_or(|(bytes, saved_at)| {
            // The time is unknown if the clock was set back.
            chain.changes_bytes > bytes.max(CHANGES_BYTES)
                || saved_at.elapsed().map_or(true, |age| age >= every)
        });
        if self.saving.is_none() && is_due && self.is_connected && Instant::now() >= self.save_after
        {
            let client = Client::new(self.client.settings().clone());
            let path = self.directory.new_snapshot();
            self.saving = Some(tokio::task::spawn_local(async move {
                save::save(&client, Format::Native, &path).await?;
                saved(&path)
            }));
        }
        Ok(())
    }

    fn try_later(&mut self, why: &str) {
        self.save_after = Instant::now() + SNAPSHOT_PAUSE;
        self.warn(&format!("no snapshot could be saved: {why}; trying again"));
    }

    fn keep(&mut self, chain: &mut Chain, saved: &Saved) -> Printed {
        let (Saved { revision, bytes }, now) = (saved, SystemTime::now());
        self.directory.name_snapshot(*revision)?;
        (chain.snapshot, chain.changes_bytes, chain.first) = (Some((*bytes, now)), 0, 0);
        self.say(&format!("Snapshot saved at revision {revision}"))?;
        match self.options.keep.and_then(|keep| now.checked_sub(keep)) {
            Some(time) => self.directory.remove_before(time),
            None => Ok(()),
        }
    }

    fn say(&self, text: &str) -> Printed {
        self.out.line(format_args!("{text}"))?;
        self.out.flush()
    }

    fn warn(&self, text: &str) {
        eprintln!("Warning: {text}");
    }
}

/// Why the archiver does not follow the source any more.
enum Stop {
    Source(Error),
    Failed(Failure),
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Stop {
        Stop::Failed(failure)
    }
}

/// Reads the revision of a backup.
fn saved(path: &Path) -> Result<Saved, Failure> {
    let file = BackupFile::open(path)?;
    let backup = match file.kind() {
        Kind::Own => file.own()?.backup,
        Kind::Etcd => etcd::Snapshot::open(file.bytes()).map_err(Failure::etcd(path))?.backup,
    };
    Ok(Saved { revision: backup.revision.0, bytes: file.bytes().len() as u64 })
}

/// The time of the system's clock, in milliseconds since 1970.
fn now_ms() -> i64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_1970.as_millis()).unwrap_or(i64::MAX)
}
