//! Streams every change of a cored or etcd cluster, one complete revision at a time, in order and
//! without gaps.
//!
//! This relies on two API guarantees. Every revision has at least one event, so a lost revision
//! shows up as a skipped number. A watch response contains only complete revisions unless
//! `fragment` is set, in which case the next response continues it.
//!
//! The source may be restored from an older backup while we are disconnected, and then reuse
//! revision numbers for different changes. To detect this, a watch always starts at the last known
//! revision and compares its events:
//!
//! ```text
//! the caller has 7 ─▶ the source is at 7 or later ─▶ watch from 7 ─▶ 7 matches ─▶ 8, 9, …
//! ```
//!
//! Starting at the last known revision also protects against compaction. Compacting at revision 8
//! removes only some of that revision's events. A watch from 8 would silently start with the
//! remaining ones, whereas a watch from 7 is rejected.

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use cored_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
pub use cored_proto::history::{ALL, Changes, Error, Step, read_at};
use cored_proto::mvccpb::Event;
use cored_proto::sizes::{NO_MEMORY, TOO_LARGE};
use futures_lite::future::or;
use prost::Message as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Client, Error as CallError, Stream};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// How long `compacted` waits for the server to cancel its watch from revision 1.
const COMPACTED_WAIT: Duration = Duration::from_secs(1);

/// The largest unfragmented watch response accepted. Fragments are requested only after a response
/// was too large, because etcd takes quadratic time to build them: minutes for a deletion of about
/// 100,000 keys.
const UNFRAGMENTED_BYTES_MAX: usize = 512 << 20;

/// A revision that was already read, with checksums of its events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownRevision {
    revision: i64,
    /// Empty if only the revision number is known, in which case events are not compared.
    events: Vec<u32>,
}

impl KnownRevision {
    /// A revision known only by number, such as a backup's.
    pub fn number(revision: i64) -> KnownRevision {
        KnownRevision { revision, events: Vec::new() }
    }

    pub fn new(changes: &Changes) -> KnownRevision {
        let events = changes.events.iter().map(checksum).collect();
        KnownRevision { revision: changes.revision, events }
    }

    /// Whether `changes` matches this revision, allowing for events removed by compaction.
    fn has(&self, changes: &Changes) -> bool {
        let mut known = self.events.iter();
        self.events.is_empty()
            || changes.events.iter().map(checksum).all(|event| known.any(|known| *known == event))
    }
}

fn checksum(event: &Event) -> u32 {
    crc32c::crc32c(&event.encode_to_vec())
}

/// Reads a source's revisions. Memory use is bounded by the largest revision or response.
pub struct Revisions {
    client: Rc<Client>,
    cluster: Option<u64>,
    last: KnownRevision,
    stream: Option<Stream>,
    /// Events received but not yet returned.
    arrived: VecDeque<Event>,
    /// Whether the last event in `arrived` completes its revision.
    is_complete: bool,
    /// `Some` while fragments are requested: the last revision read before the oversized response.
    fragments_after: Option<i64>,
}

impl Revisions {
    /// Reads the revisions after `last`. The source must not have compacted beyond `last`.
    pub fn after(client: Rc<Client>, last: KnownRevision) -> Revisions {
        let arrived = VecDeque::new();
        Revisions {
            client,
            cluster: None,
            last,
            stream: None,
            arrived,
            is_complete: false,
            fragments_after: None,
        }
    }

    /// Requires the source to have this cluster ID. By default, the first ID seen is pinned.
    pub fn of_cluster(mut self, id: u64) -> Revisions {
        self.cluster = Some(id);
        self
    }

    /// Waits for the next revision, resuming the watch on another endpoint if the connection
    /// breaks. Cancel safe. After [`Error::Call`], calling it again retries.
    pub async fn next(&mut self) -> Result<Step, Error> {
        loop {
            while let Some(changes) = self.complete() {
                let expected = self.last.revision + 1;
                if changes.revision >= expected {
                    if changes.revision > expected {
                        return Err(Error::Gap { expected, found: changes.revision });
                    }
                    self.last = KnownRevision::new(&changes);
                    return Ok(Step::Changes(changes));
                }
                if changes.revision != self.last.revision || !self.last.has(&changes) {
                    return Err(Error::Differs { revision: changes.revision });
                }
            }
            if let Some(after) = self.fragments_after
                && self.arrived.is_empty()
                && self.last.revision > after
            {
                // The oversized revision has arrived, so watch without fragments again.
                self.fragments_after = None;
                self.stream = None;
            }
            let Some(stream) = &mut self.stream else { return self.open().await };
            let error = match stream.next::<WatchResponse>().await {
                next if self.fragments_after.is_none() && is_too_large(&next) => {
                    self.stream = None;
                    self.fragments_after = Some(self.last.revision);
                    continue;
                }
                Ok(Some(response)) if response.canceled => {
                    self.stream = None;
                    return Err(match response.compact_revision {
                        0 => Error::Ended(response.cancel_reason),
                        compacted => Error::Compacted { next: self.last.revision + 1, compacted },
                    });
                }
                Ok(Some(WatchResponse { events, .. }))
                    if events.iter().any(|it| it.kv.is_none()) =>
                {
                    self.stream = None;
                    return Err(Error::Ended("an event has no key".to_owned()));
                }
                Ok(Some(WatchResponse { events, fragment, .. })) => {
                    if !events.is_empty() {
                        self.is_complete = !fragment;
                        self.arrived.extend(events);
                    }
                    continue;
                }
                Ok(None) => None,
                Err(error) => Some(error),
            };
            self.stream = None;
            self.arrived.clear();
            if let Some(error) = error {
                let may_retry = self.client.prepare_retry(&error, true);
                if !may_retry {
                    return Err(error.into());
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Like [`Revisions::next`], but while waiting calls `tick` at `due` and then at intervals of
    /// `every`. The outer `Result` carries an error from `tick`.
    pub async fn next_ticking<E>(
        &mut self,
        due: &mut Instant,
        every: Duration,
        mut tick: impl AsyncFnMut() -> Result<(), E>,
    ) -> Result<Result<Step, Error>, E> {
        let mut next = pin!(self.next());
        loop {
            let later = async {
                sleep_until(*due).await;
                None
            };
            match or(later, async { Some(next.as_mut().await) }).await {
                Some(step) => return Ok(step),
                None => tick().await?,
            }
            *due = Instant::now() + every;
        }
    }

    /// Pops the first buffered revision if all its events have arrived.
    fn complete(&mut self) -> Option<Changes> {
        let revision = revision(self.arrived.front()?);
        if !self.is_complete && revision == self.arrived.back().map_or(0, self::revision) {
            return None;
        }
        let count = self.arrived.partition_point(|event| self::revision(event) <= revision);
        Some(Changes { revision, events: self.arrived.drain(..count).collect() })
    }

    async fn open(&mut self) -> Result<Step, Error> {
        let ResponseHeader { cluster_id, revision: latest, .. } =
            latest_revision(&self.client).await?;
        let expected = *self.cluster.get_or_insert(cluster_id);
        if cluster_id != expected {
            return Err(Error::OtherCluster { expected, found: cluster_id });
        }
        let last = self.last.revision;
        if latest < last {
            return Err(Error::WentBack { last, latest });
        }
        let create = WatchCreateRequest {
            range_end: ALL.into(),
            fragment: self.fragments_after.is_some(),
            ..watch_from(last)
        };
        let mut stream = self.client.watch(create).await?;
        if self.fragments_after.is_none() {
            stream.accept(UNFRAGMENTED_BYTES_MAX);
        }
        self.stream = Some(stream);
        Ok(Step::Opened { latest })
    }
}

/// A watch of the key [`ALL`] alone, unless the caller sets a range end.
fn watch_from(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: ALL.into(), start_revision, ..<_>::default() }
}

/// Whether the watch failed because a response was too large for the source or for this client.
fn is_too_large(next: &Result<Option<WatchResponse>, CallError>) -> bool {
    match next {
        Err(CallError::TooLarge { .. }) => true,
        Err(CallError::Status { message, .. }) => message.contains("message larger than max"),
        Ok(Some(response)) => [TOO_LARGE, NO_MEMORY].contains(&&*response.cancel_reason),
        _ => false,
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns a cluster's latest revision and ID, using a linearizable read.
pub async fn latest_revision(client: &Client) -> Result<ResponseHeader, CallError> {
    Ok(client.call(&read_at(0)).await?.header.unwrap_or_default())
}

/// Returns a cluster's compacted revision, or 0 if it was never compacted or is very slow to
/// respond.
pub async fn compacted(client: &Client) -> Result<i64, CallError> {
    // The server immediately cancels a watch from a compacted revision, and reports the compacted
    // revision.
    let mut stream = client.watch(watch_from(1)).await?;
    let ended = async {
        while let Some(response) = stream.next::<WatchResponse>().await? {
            if response.canceled {
                return Ok(response.compact_revision);
            }
        }
        Ok(0)
    };
    timeout(COMPACTED_WAIT, ended).await.unwrap_or(Ok(0))
}
