//! Streams every change of a cored or etcd cluster, one complete revision at a time, in order and
//! without gaps.
//!
//! This relies on two API guarantees. Every revision has at least one event, so a lost revision
//! shows up as a skipped number. A watch response contains only complete revisions unless
//! `fragment` is set, in which case the next response continues it.
//!
//! A watch starts at the last known revision, and not after it. Compacting at revision 8 removes only
//! some of that revision's events. A watch from 8 would silently start with the remaining ones,
//! whereas a watch from 7 is rejected.
//!
//! It does not reconnect, because another server may have another history. That is up to the feed.

use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use cored_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
pub use cored_proto::history::{ALL, Changes, Error, read_at};
use cored_proto::mvccpb::Event;
use cored_proto::sizes::{NO_MEMORY, TOO_LARGE};
use tokio::time::timeout;

use super::{Client, Error as CallError, Stream};

/// How long `compacted` waits for the server to cancel its watch from revision 1.
const COMPACTED_WAIT: Duration = Duration::from_secs(1);

/// The largest unfragmented watch response accepted. Fragments are requested only after a response
/// was too large, because etcd takes quadratic time to build them: minutes for a deletion of about
/// 100,000 keys.
const UNFRAGMENTED_BYTES_MAX: usize = 512 << 20;

/// Reads a source's revisions. Memory use is bounded by the largest revision or response.
pub struct Revisions {
    client: Rc<Client>,
    /// The last revision that was returned.
    last: i64,
    stream: Option<Stream>,
    /// Events received but not yet returned.
    arrived: VecDeque<Event>,
    /// Whether the last event in `arrived` completes its revision.
    is_complete: bool,
    /// `Some` while fragments are requested: the last revision read before the oversized response.
    fragments_after: Option<i64>,
}

impl Revisions {
    /// Starts watching the revisions after `last`. The source must not have compacted beyond `last`.
    /// `client` must be a [session](Client::session).
    pub async fn after(client: Rc<Client>, last: i64) -> Result<Revisions, CallError> {
        let mut revisions = Revisions {
            client,
            last,
            stream: None,
            arrived: VecDeque::new(),
            is_complete: false,
            fragments_after: None,
        };
        revisions.open().await?;
        Ok(revisions)
    }

    /// Waits for the next revision. Cancel safe. It must not be called again after an error.
    pub async fn next(&mut self) -> Result<Changes, Error> {
        loop {
            while let Some(changes) = self.complete() {
                let expected = self.last + 1;
                if changes.revision == expected {
                    self.last = expected;
                    return Ok(changes);
                }
                if changes.revision != self.last {
                    return Err(Error::Gap { expected, found: changes.revision });
                }
            }
            if let Some(after) = self.fragments_after
                && self.arrived.is_empty()
                && self.last > after
            {
                // The oversized revision has arrived, so watch without fragments again.
                self.fragments_after = None;
                self.stream = None;
            }
            let Some(stream) = &mut self.stream else {
                self.open().await?;
                continue;
            };
            let next = stream.next::<WatchResponse>().await;
            if self.fragments_after.is_none() && is_too_large(&next) {
                self.stream = None;
                self.fragments_after = Some(self.last);
                continue;
            }
            let response = next?.ok_or_else(|| CallError::Broken("the watch was closed".into()))?;
            if response.canceled {
                return Err(match response.compact_revision {
                    0 => Error::Ended(response.cancel_reason),
                    compacted => Error::Compacted { next: self.last + 1, compacted },
                });
            }
            if response.events.iter().any(|it| it.kv.is_none()) {
                return Err(Error::Ended("an event has no key".to_owned()));
            }
            if !response.events.is_empty() {
                self.is_complete = !response.fragment;
                self.arrived.extend(response.events);
            }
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

    async fn open(&mut self) -> Result<(), CallError> {
        let create = WatchCreateRequest {
            range_end: ALL.into(),
            fragment: self.fragments_after.is_some(),
            ..watch_from(self.last)
        };
        let mut stream = self.client.watch(create).await?;
        if self.fragments_after.is_none() {
            stream.accept(UNFRAGMENTED_BYTES_MAX);
        }
        self.stream = Some(stream);
        Ok(())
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
        Err(CallError::Status { message, .. }) => {
            ["message larger than max", TOO_LARGE, NO_MEMORY].iter().any(|it| message.contains(it))
        }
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
