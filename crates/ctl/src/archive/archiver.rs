//! Keeps a [feed](cored_follow::feed) running into a directory, and decides which cluster may continue
//! the archive.
//!
//! A write error exits the process, since the state of the disk is unknown. The next run resumes after
//! the last valid record.

use std::convert::Infallible;
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use cored_client::ClusterIdentity;
use cored_client::revisions::{self, latest_revision};
use cored_follow::feed::{Downloads, Feed, Session as _, Work};
use cored_follow::{Error, all};
use cored_proto::etcdserverpb::StatusRequest;
use futures_lite::future::or;
use tokio::time::{Instant, sleep};

use super::directory::Directory;
use super::recorder::{Recorder, Schedule, Storage};
use super::report::Freshness;
use crate::client::{Client, Error as CallError};
use crate::failure::Failure;
use crate::print::{Outcome, Printer};
use crate::source::{Source, is_transient};

const RETRY_DELAY: Duration = Duration::from_secs(1);

pub struct Archiver<'a> {
    source: Source,
    recorder: Recorder,
    downloads: Rc<Downloads<crate::source::SavedSnapshot>>,
    freshness: &'a Freshness,
    out: Printer,
    /// Whether the last feed was opened, and whether any was.
    is_connected: bool,
    has_connected: bool,
}

impl<'a> Archiver<'a> {
    /// Resumes the archive in `directory`, or begins one at the source's latest revision.
    pub async fn open(
        directory: Directory,
        storage: Storage,
        schedule: Schedule,
        client: Rc<Client>,
        freshness: &'a Freshness,
        out: Printer,
    ) -> Result<Archiver<'a>, Failure> {
        let source = Source::new(Rc::clone(&client), Some(directory.new_snapshot()));
        let recorder = if directory.files()?.has_changes() {
            Recorder::resume(directory, storage, schedule, out.clone())?
        } else {
            let latest = latest_revision(&client).await?.revision;
            Recorder::create(directory, storage, schedule, out.clone(), client.pin().get(), latest)?
        };
        client.pin().set(recorder.clusters().source);
        Ok(Archiver {
            source,
            recorder,
            downloads: Rc::default(),
            freshness,
            out,
            is_connected: false,
            has_connected: false,
        })
    }

    /// Archives until `stopped` completes.
    pub async fn run(&mut self, stopped: Pin<&mut impl Future<Output = Outcome>>) -> Outcome {
        let outcome = or(stopped, async { match self.archive().await? {} }).await;
        // Persist what was received, whatever the reason for stopping.
        self.recorder.persist()?;
        outcome
    }

    async fn archive(&mut self) -> Result<Infallible, Failure> {
        let mut last_warning = String::new();
        loop {
            let Err(error) = self.follow().await else { continue };
            let was_connected = std::mem::take(&mut self.is_connected);
            self.recorder.persist()?;
            let is_foreign = matches!(error, Error::Source(CallError::OtherCluster { .. }));
            // A watch is canceled when its token is outdated. If the user has lost its permissions, the
            // next feed finds that out.
            let is_canceled = matches!(error, Error::Revisions(revisions::Error::Ended(_)));
            if let Error::Compacted(text) = &error {
                let client = &self.source.client;
                let latest = latest_revision(client).await?.revision;
                eprintln!("Warning: {text}. The archive has a gap there");
                self.downloads = Rc::default();
                self.recorder.skip_to(client.pin().get(), latest)?;
            } else if is_transient(&error) || is_foreign || is_canceled {
                if was_connected {
                    last_warning.clear();
                } else if let Some(successor) = self.find_successor().await {
                    if !self.recorder.clusters().source.admits(successor) {
                        eprintln!(
                            "Warning: the source has a successor. The archive continues with {successor}"
                        );
                    }
                    self.downloads = Rc::default();
                    self.source.client.pin().set(successor);
                    continue;
                }
                if is_foreign && !is_transient(&error) && !self.has_connected {
                    return Err(needs_new_archive(&error));
                }
                let warning = Failure::from(error);
                let warning = warning.advice().unwrap_or_else(|| warning.to_string());
                if warning != last_warning {
                    eprintln!("Warning: cannot read from the source: {warning}; retrying");
                    last_warning = warning;
                }
                if !was_connected || is_canceled {
                    sleep(RETRY_DELAY).await;
                }
            } else if let Error::Diverged(_) = error {
                return Err(needs_new_archive(&error));
            } else {
                if let Error::Source(_) = error
                    && self.has_connected
                {
                    // Authentication was enabled, or the archiver's user has lost its role.
                    self.recorder.note_users_changed()?;
                }
                return Err(error.into());
            }
        }
    }

    /// Runs one feed until it fails, or until its source first states an incarnation ID, as after an
    /// upgrade. The next feed records that.
    async fn follow(&mut self) -> Result<(), Error> {
        let session = self.source.connect().await?;
        let mut feed = Feed::open(session, Rc::clone(&self.downloads), &mut self.recorder).await?;
        self.recorder.note_source(feed.source().identity(), feed.opened_at.0)?;
        self.has_connected = true;
        loop {
            let work = feed.wait().await?;
            if let Work::Poll = work {
                // The poll may wait for a source that has fallen silent.
                self.recorder.tick()?;
            }
            let began = Instant::now();
            let Some(polled) = feed.perform(work, &mut self.recorder).await? else { continue };
            if !std::mem::replace(&mut self.is_connected, true) {
                let next = self.recorder.last() + 1;
                self.out.line_now(format_args!("Archiving from revision {next}"))?;
            }
            self.recorder.note_poll(&polled)?;
            self.freshness.note_source(polled.latest.0, began);
            if let Some(revision) = self.recorder.restorable() {
                self.freshness.note_restorable(revision);
            }
            if feed.source().identity() != self.recorder.clusters().source {
                return Ok(());
            }
        }
    }

    /// Returns the cluster that has taken the source's place, if it may continue the archive. It must
    /// have been restored from this archive, or have been recovered or copied from its source. It must
    /// also have most of the endpoints, because the silence of the others proves nothing.
    async fn find_successor(&self) -> Option<ClusterIdentity> {
        let client = &self.source.client;
        let clusters = self.recorder.clusters();
        let ask = async |endpoint: &String| {
            let member = client.only(endpoint);
            let status = member.probe(&StatusRequest {}).await.ok()?;
            let origin = ClusterIdentity {
                cluster_id: status.cored_origin_cluster,
                incarnation: status.cored_origin_incarnation,
            };
            let identity = member.pin().get();
            // A restore copies `first` exactly, also if that has no incarnation ID.
            let continues = origin == clusters.first || clusters.source.admits(origin);
            // The source itself can return before a feed from its successor has been opened.
            let is_source = clusters.source.admits(identity);
            let may_continue = is_source || origin.cluster_id != 0 && continues;
            let is_new = client.pin().get().contradicts(identity);
            if may_continue && is_new { Some(identity) } else { None }
        };
        let found = all(client.settings().endpoints.iter().map(&ask)).await;
        let has_majority = |it: &&Option<ClusterIdentity>| {
            2 * found.iter().filter(|other| other == it).count() > found.len()
        };
        *found.iter().find(has_majority)?
    }
}

fn needs_new_archive(error: &Error) -> Failure {
    Failure::Rejected(format!("the archive needs a new directory or prefix: {error}"))
}
