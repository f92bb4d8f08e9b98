//! Reads the changes of a whole cluster, of cored or of etcd: one complete revision after another, in order and without
//! gaps. It does not know what the caller does with them.
//!
//! The API promises what is needed. Each revision has at least one event, so a missing revision is a missing number. A
//! response of a watch has complete revisions, unless `fragment` is set: then the next response continues it.
//!
//! A source can be restored from an older backup while the connection is broken. Then its revisions have the same
//! numbers, but other changes. So a watch always begins with the last revision that is known already, and its events are
//! compared:
//!
//! ```text
//! the caller has 7 ─▶ the newest revision of the source is at least 7 ─▶ watch from 7 ─▶ 7 is the same ─▶ 8, 9, …
//! ```
//!
//! There is a second reason. A compaction of revision 8 removes some events of 8, but not all. A watch from 8 would begin
//! with those that are left, while a watch from 7 is refused.

use std::collections::VecDeque;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use cored_proto::etcdserverpb::watch_request::RequestUnion;
use cored_proto::etcdserverpb::{
    RangeRequest, ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse,
};
use cored_proto::mvccpb::Event;
use futures_lite::future::or;
use prost::Message as _;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{Call as _, Client, Error as CallError, Stream};

/// Pause before a broken watch is opened again.
const PAUSE: Duration = Duration::from_millis(200);

/// Time to wait for the end of a watch of revision 1.
const COMPACTED_WAIT: Duration = Duration::from_secs(1);

/// The largest response that is accepted whole. Fragments are the exception, because etcd needs quadratic time to make them:
/// minutes for a deletion of some 100,000 keys.
const WHOLE_BYTES_MAX: usize = 512 << 20;

/// The key and the end of the range of all keys. It is also a key that nobody has.
pub const ALL: &[u8] = &[0];

/// Why no next revision can be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The source does not answer, or refuses the user. [`Revisions::next`] can be called again.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The source has removed the next revision from its history.
    #[error(
        "the source has compacted its history up to revision {compacted}; revision {next} is needed"
    )]
    Compacted {
        /// The revision that is missing.
        next: i64,
        /// The compacted revision of the source.
        compacted: i64,
    },
    /// The source has lost revisions.
    #[error(
        "the newest revision of the source is {newest}, but it had revision {last} before; was it restored?"
    )]
    WentBack {
        /// The last revision that was read.
        last: i64,
        /// The newest revision of the source.
        newest: i64,
    },
    /// The source has another revision with the same number.
    #[error("revision {revision} of the source has other changes than before; was it restored?")]
    Differs {
        /// The revision.
        revision: i64,
    },
    /// The source is another cluster than before.
    #[error("the source is cluster {found:x}, expected {expected:x}")]
    OtherCluster {
        /// The ID of the cluster that was read until now.
        expected: u64,
        /// The ID of the cluster that answers.
        found: u64,
    },
    /// A revision is missing. This is a bug of the source.
    #[error("the source sent revision {found}, expected {expected}")]
    Gap {
        /// The next revision.
        expected: i64,
        /// The revision that has arrived.
        found: i64,
    },
    /// The source has ended the watch.
    #[error("the source has ended the watch: {0}")]
    Ended(String),
}

/// A revision that is known already, with checksums of its events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Known {
    revision: i64,
    /// Empty if only the number is known. Then the events are not compared.
    events: Vec<u32>,
}

impl Known {
    /// A revision of which only the number is known, such as that of a backup.
    #[must_use]
    pub fn number(revision: i64) -> Known {
        Known { revision, events: Vec::new() }
    }

    /// A revision that was read before.
    #[must_use]
    pub fn new(changes: &Changes) -> Known {
        let events = changes.events.iter().map(checksum).collect();
        Known { revision: changes.revision, events }
    }

    /// Whether `changes` can be what is left of this revision. A compaction may have removed some of its events.
    fn has(&self, changes: &Changes) -> bool {
        let mut known = self.events.iter();
        self.events.is_empty()
            || changes.events.iter().map(checksum).all(|event| known.any(|known| *known == event))
    }
}

fn checksum(event: &Event) -> u32 {
    crc32c::crc32c(&event.encode_to_vec())
}

/// All changes of one revision.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Changes {
    /// The revision.
    pub revision: i64,
    /// The events in their order: the index of an event is its sub-revision. A deletion has only key and revision.
    pub events: Vec<Event>,
}

/// What [`Revisions::next`] returns.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// The watch was opened, at first or again. The source had this newest revision then. So changes up to this one may
    /// be older than their arrival.
    Opened {
        /// The newest revision.
        newest: i64,
    },
    /// The next revision.
    Changes(Changes),
}

/// Reads the revisions of a source. It needs memory for the largest revision or response.
pub struct Revisions {
    client: Rc<Client>,
    cluster: Option<u64>,
    /// The last revision that was returned.
    last: Known,
    stream: Option<Stream>,
    /// Events that have arrived and were not returned.
    arrived: VecDeque<Event>,
    /// Whether the last of them completes its revision.
    is_complete: bool,
    /// Set while the watch asks for fragments: the last revision before the response that was too large.
    fragments_after: Option<i64>,
}

impl Revisions {
    /// Reads the revisions after `last`. The source must still have this revision, or its compacted revision must be this
    /// one.
    #[must_use]
    pub fn after(client: Rc<Client>, last: Known) -> Revisions {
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

    /// Refuses another cluster than the one with this ID. Without this, the first one that answers is accepted.
    #[must_use]
    pub fn of_cluster(mut self, id: u64) -> Revisions {
        self.cluster = Some(id);
        self
    }

    /// Waits for the next revision. If the connection breaks, the watch goes on at another endpoint. Nothing is lost if
    /// the future is dropped.
    ///
    /// # Errors
    /// [`Error`]. After [`Error::Call`], the next call tries again.
    pub async fn next(&mut self) -> Result<Step, Error> {
        loop {
            while let Some(changes) = self.complete() {
                let expected = self.last.revision + 1;
                if changes.revision >= expected {
                    if changes.revision > expected {
                        return Err(Error::Gap { expected, found: changes.revision });
                    }
                    self.last = Known::new(&changes);
                    return Ok(Step::Changes(changes));
                }
                if changes.revision != self.last.revision || !self.last.has(&changes) {
                    return Err(Error::Differs { revision: changes.revision });
                }
            }
            let is_past = |after: &mut i64| self.arrived.is_empty() && self.last.revision > *after;
            if self.fragments_after.take_if(is_past).is_some() {
                self.stream = None;
            }
            let Some(stream) = &mut self.stream else { return self.open().await };
            let error = match stream.next::<WatchResponse>().await {
                next if self.fragments_after.is_none() && is_too_large(&next) => {
                    (self.stream, self.fragments_after) = (None, Some(self.last.revision));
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
            if let Some(error) = error.filter(|error| !self.client.can_repeat(error, true)) {
                return Err(error.into());
            }
            sleep(PAUSE).await;
        }
    }

    /// As [`Revisions::next`]. Meanwhile calls `tick` at the given time, and again each time that this long has passed.
    ///
    /// # Errors
    /// Those of `tick`.
    pub async fn next_ticking<E>(
        &mut self,
        (due, every): (&mut Instant, Duration),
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

    /// Removes the first revision from the events that have arrived, if all its events are there.
    fn complete(&mut self) -> Option<Changes> {
        let revision = revision(self.arrived.front()?);
        if !self.is_complete && revision == self.arrived.back().map_or(0, self::revision) {
            return None;
        }
        let count = self.arrived.partition_point(|event| self::revision(event) <= revision);
        Some(Changes { revision, events: self.arrived.drain(..count).collect() })
    }

    async fn open(&mut self) -> Result<Step, Error> {
        let ResponseHeader { cluster_id, revision: newest, .. } = newest(&self.client).await?;
        let expected = *self.cluster.get_or_insert(cluster_id);
        if cluster_id != expected {
            return Err(Error::OtherCluster { expected, found: cluster_id });
        }
        let last = self.last.revision;
        if newest < last {
            return Err(Error::WentBack { last, newest });
        }
        let mut stream = watch(&self.client, ALL, last, self.fragments_after.is_some()).await?;
        if self.fragments_after.is_none() {
            stream.accept(WHOLE_BYTES_MAX);
        }
        self.stream = Some(stream);
        Ok(Step::Opened { newest })
    }
}

async fn watch(
    client: &Client,
    range_end: &'static [u8],
    start_revision: i64,
    fragment: bool,
) -> Result<Stream, CallError> {
    let mut stream = client.open(WatchRequest::PATH).await?;
    let (key, range_end) = (ALL.into(), range_end.into());
    let create = WatchCreateRequest { key, range_end, start_revision, fragment, ..<_>::default() };
    let create = Some(RequestUnion::CreateRequest(create));
    stream.send(&WatchRequest { request_union: create }, false);
    Ok(stream)
}

/// Whether a watch has failed because the source or this client cannot handle a response of that size.
fn is_too_large(next: &Result<Option<WatchResponse>, CallError>) -> bool {
    match next {
        Err(CallError::TooLong { .. }) => true,
        Err(CallError::Status { message, .. }) => message.contains("message larger than max"),
        Ok(Some(response)) => response.cancel_reason == crate::watch::TOO_LARGE,
        _ => false,
    }
}

fn revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

/// Returns the newest revision of a cluster, and its ID, by a linearizable read.
///
/// # Errors
/// The cluster does not answer, or refuses the user.
pub async fn newest(client: &Client) -> Result<ResponseHeader, CallError> {
    let request = RangeRequest { key: ALL.into(), count_only: true, ..<_>::default() };
    Ok(client.call(&request).await?.header.unwrap_or_default())
}

/// Returns the compacted revision of a cluster; 0 if there was no compaction, or if the cluster is very slow.
///
/// # Errors
/// The cluster does not answer, or refuses the user.
pub async fn compacted(client: &Client) -> Result<i64, CallError> {
    // The server ends a watch from a compacted revision at once, and says which one it is.
    let mut stream = watch(client, &[], 1, false).await?;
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
